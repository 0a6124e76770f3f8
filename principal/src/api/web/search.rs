//! Finds Applications across clusters.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::extract::{Query, State};
use axum::{Extension, Json};
use http::StatusCode;
use serde::Deserialize;
use tiphys_admin::applications::{
    ApplicationGroup, ApplicationList, ApplicationRow, DEFAULT_LIMIT, RevisionUse,
};
use tiphys_model::argocd::{Application, Deployed, HealthStatus, Source, project_of};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::selector::Selector;
use tiphys_model::{AgentName, Object};

use super::applications::{self, health_status, overview, revisions, set_of, sync_status};
use super::reasons;
use crate::endpoint::access::Credentials;
use crate::endpoint::{Parts, Refused};
use crate::routing::applications::Listed;
use crate::servers::Principal;

/// Limit on the groups of Applications that an answer summarises.
const MAX_GROUPS: usize = 50;
/// Limit on the revisions that are listed for one group.
const MAX_REVISIONS: usize = 5;

/// The query parameters of a search for Applications. A filter that is empty matches every Application.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(in crate::api) struct Search {
    /// Words, separated by spaces, each of which must match. [`search_words`] says how.
    search: String,
    /// If this is true, only Applications that need attention match.
    problems: bool,
    /// A label selector for the cluster Secrets of the agents.
    selector: String,
    /// The name of an ApplicationSet, or of an Application that belongs to none.
    group: String,
    sync: String,
    health: String,
    /// The size of the page. `None` stands for the default size, and 0 for no limit.
    limit: Option<usize>,
    offset: usize,
}

/// Answers with one page of the Applications that match a search, and with a summary of all matches.
pub(in crate::api) async fn serve(
    State(parts): State<Parts>,
    Extension(credentials): Extension<Credentials>,
    Query(search): Query<Search>,
) -> Result<Json<ApplicationList>, Refused> {
    let own = credentials.own_agents(&parts, &search.selector).await?;
    let principal = parts.principal;
    let selector = Selector::parse(own.as_ref().unwrap_or(&search.selector))
        .map_err(|why| Refused(StatusCode::BAD_REQUEST, why.to_string()))?;
    let searched = Arc::clone(&principal);
    // The search of a large fleet would hold up the other tasks of this thread.
    let listing = tokio::task::spawn_blocking(move || {
        let selected = on_selected_clusters(&searched, &selector);
        let mut list = search.list(&selected, |agent| applications::is_connected(&searched, agent));
        applications::add_hold_reasons(&searched, &mut list.items);
        list
    });
    let mut list =
        listing.await.map_err(|error| Refused(StatusCode::SERVICE_UNAVAILABLE, error.to_string()))?;
    reasons::add(&principal, &mut list.items).await;
    Ok(Json(list))
}

/// Returns the Applications of the agents whose cluster labels match `selector`.
fn on_selected_clusters(principal: &Principal, selector: &Selector) -> Vec<Listed> {
    let clusters = &principal.applications.mapping.clusters;
    // The selector is evaluated only once for each agent.
    let mut is_selected = BTreeMap::new();
    let selected = principal.applications.listed().filter(|Listed { agent, .. }| {
        *is_selected.entry(agent.clone()).or_insert_with(|| selector.matches(&clusters.labels(agent)))
    });
    selected.collect()
}

/// An Application that matches a search.
struct Match<'a> {
    listed: &'a Listed,
    /// The images and deployed revisions by which it was found.
    found_by: Vec<&'a str>,
}

impl Search {
    /// Filters and sorts `applications`, and returns the requested page of them with totals and groups over all matches.
    fn list(&self, applications: &[Listed], is_connected: impl Fn(&AgentName) -> bool) -> ApplicationList {
        let mut matches = self.find(applications);
        // Problems come first, and among them those with a known health. Applications of disconnected clusters have an error
        // too, and must not bury those that are known to be broken.
        matches.sort_by_cached_key(|found| {
            let is_unknown = found.listed.has_problem()
                && health_status(&found.listed.application) == HealthStatus::Unknown;
            (!found.listed.has_problem(), is_unknown, found.listed.application.name(), &found.listed.agent)
        });

        let limit = match self.limit {
            None => DEFAULT_LIMIT,
            Some(0) => usize::MAX,
            Some(limit) => limit,
        };
        let page = matches.iter().skip(self.offset).take(limit);
        let items = page.map(|found| found.row(is_connected(&found.listed.agent))).collect();

        let matches: Vec<_> = matches.iter().collect();
        let (groups, total_groups) = groups(&matches);
        ApplicationList {
            total: matches.len(),
            problems: count_problems(&matches),
            unknown: matches
                .iter()
                .filter(|found| overview(&found.listed.application).outage().is_some())
                .count(),
            clusters: count_clusters(&matches),
            items,
            groups,
            total_groups,
        }
    }

    /// Returns the Applications that pass all filters of this search.
    fn find<'a>(&self, applications: &'a [Listed]) -> Vec<Match<'a>> {
        let words = self.search.to_lowercase();
        let mut matches = Vec::new();
        for listed in applications {
            let Listed { agent, application, .. } = listed;
            let passes = (self.group.is_empty() || self.group == group_of(application))
                && (self.sync.is_empty()
                    || self.sync.eq_ignore_ascii_case(sync_status(application).as_str()))
                && (self.health.is_empty()
                    || self.health.eq_ignore_ascii_case(health_status(application).as_str()));
            if !passes {
                continue;
            }
            let Some(found_by) = search_words(agent, application, &words) else { continue };
            if listed.has_problem() || !self.problems {
                matches.push(Match { listed, found_by });
            }
        }
        matches
    }
}

impl Match<'_> {
    fn row(&self, connected: bool) -> ApplicationRow {
        let matches = self.found_by.iter().map(|&found| found.to_owned()).collect();
        ApplicationRow { matches, ..applications::row(self.listed, connected) }
    }
}

/// Returns `None` unless each of `words` describes the Application, or matches something that it runs. Otherwise it returns the
/// images and deployed revisions that have matched, which users would not see in its row. `words` must be in lower case, like the
/// names in Kubernetes.
fn search_words<'a>(agent: &AgentName, application: &'a Object, words: &str) -> Option<Vec<&'a str>> {
    let overview = overview(application);
    let mut found_by = Vec::new();
    for word in words.split_whitespace().filter(|word| !describes(word, agent, application)) {
        let images = overview.images.iter().map(String::as_str).filter(|image| is_in_image(word, image));
        let deployed = overview.deployed.iter().flat_map(Deployed::running);
        let deployed = deployed.filter(|revision| begins(word, revision));
        let tags = overview
            .deployed_targets
            .iter()
            .map(String::as_str)
            .filter(|target| begins_version(word, target));
        let mut matching = images.chain(deployed).chain(tags).peekable();
        matching.peek()?;
        found_by.extend(matching);
    }
    found_by.sort_unstable();
    found_by.dedup();
    Some(found_by)
}

/// Returns true if a word occurs in one of the Application's names, names a source, is its sync status or health, or begins
/// a revision that it was compared with. A word with a slash must be its exact name, after its agent or its namespace.
fn describes(word: &str, agent: &AgentName, application: &Object) -> bool {
    if let Some((place, name)) = word.split_once('/') {
        return name == application.name() && [agent.as_str(), application.namespace()].contains(&place);
    }
    let names = [
        application.name(),
        application.namespace(),
        project_of(application),
        agent.as_str(),
        group_of(application),
    ];
    names.iter().any(|name| name.contains(word))
        || sync_status(application).as_str().eq_ignore_ascii_case(word)
        || health_status(application).as_str().eq_ignore_ascii_case(word)
        || revisions(application).iter().any(|revision| begins(word, revision))
        || Application::of(application).spec().sources().iter().any(|source| names_source(word, source))
}

/// Returns true if a word occurs in the name of a source's chart or OCI artifact, or is a version that begins its
/// `targetRevision`. The status has only a hash for the tag of an OCI artifact or of a commit.
fn names_source(word: &str, source: Source<'_>) -> bool {
    let artifact = source.repo_url().strip_prefix("oci://").and_then(|url| url.rsplit('/').next());
    source.chart().contains(word)
        || artifact.is_some_and(|name| name.contains(word))
        || begins_version(word, source.target_revision())
}

/// Returns true if a word with a dot begins a `targetRevision`. Other words would find every Application on the branch `main`.
fn begins_version(word: &str, target: &str) -> bool {
    word.contains('.') && begins(word, target)
}

/// Returns true if a word begins a revision. It may leave out the algorithm of a digest, as the lists do, and the `v` of a version.
fn begins(word: &str, revision: &str) -> bool {
    let forms = [Some(revision), revision.strip_prefix("sha256:"), revision.strip_prefix('v')];
    forms
        .into_iter()
        .flatten()
        .any(|form| form.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word)))
}

/// Returns true if a word occurs in an image's reference. The registry and the digest count only for a word with `/`, `:` or `@`.
/// Otherwise `east` would find every image of a registry in that region, and `db` a fifth of all digests.
fn is_in_image(word: &str, image: &str) -> bool {
    let image = image.to_lowercase();
    if word.contains(['/', ':', '@']) {
        return image.contains(word);
    }
    let tagged = image.split_once('@').map_or(image.as_str(), |(tagged, _digest)| tagged);
    match tagged.split_once('/') {
        Some((registry, path)) if registry.contains(['.', ':']) => path.contains(word),
        _ => tagged.contains(word),
    }
}

/// Returns the name under which an Application is grouped with its counterparts on other clusters: that of its ApplicationSet,
/// which usually gives it another name for each cluster, or else its own.
pub(in crate::api) fn group_of(application: &Object) -> &str {
    set_of(application).unwrap_or_else(|| application.name())
}

/// Returns the summaries of the first [`MAX_GROUPS`] groups, and the number of all groups. Groups with problems come first, and
/// then larger ones.
fn groups(matches: &[&Match]) -> (Vec<ApplicationGroup>, usize) {
    let mut groups = split_by(matches, group_of);
    groups.sort_by_cached_key(|(_, members)| (count_problems(members) == 0, Reverse(members.len())));
    let summaries = groups.iter().take(MAX_GROUPS).map(|(name, members)| summarise(name, members));
    (summaries.collect(), groups.len())
}

/// Counts the Applications of one group, and lists the revisions that most of them have.
fn summarise(name: &str, members: &[&Match]) -> ApplicationGroup {
    let mut by_revision = split_by(members, running_revisions);
    by_revision.retain(|(revision, _)| !revision.is_empty());
    by_revision.sort_by_key(|(_, users)| Reverse(users.len()));
    let listed = by_revision.iter().take(MAX_REVISIONS).map(|(revision, users)| RevisionUse {
        revision: revision.join(","),
        total: users.len(),
        problems: count_problems(users),
    });
    ApplicationGroup {
        name: name.to_owned(),
        total: members.len(),
        problems: count_problems(members),
        clusters: count_clusters(members),
        revisions: listed.collect(),
        total_revisions: by_revision.len(),
    }
}

/// Returns the revision of each source that an Application runs. One that is not Synced, as after a rollback, does not run the
/// revisions with which it was compared, so those only count if it has never been synced.
fn running_revisions(application: &Object) -> Vec<&str> {
    match &overview(application).deployed {
        Some(deployed) if !overview(application).runs_revisions() => {
            deployed.revision.split(',').filter(|revision| !revision.is_empty()).collect()
        }
        Some(_) | None => revisions(application).iter().map(String::as_str).collect(),
    }
}

/// Groups matches by a key of their Application, and returns the groups in the order of their keys.
fn split_by<'a, K: Ord>(
    matches: &[&'a Match<'a>],
    key: impl Fn(&'a Object) -> K,
) -> Vec<(K, Vec<&'a Match<'a>>)> {
    let mut parts = BTreeMap::<_, Vec<_>>::new();
    for &found in matches {
        parts.entry(key(&found.listed.application)).or_default().push(found);
    }
    parts.into_iter().collect()
}

fn count_problems(matches: &[&Match]) -> usize {
    matches.iter().filter(|found| found.listed.has_problem()).count()
}

fn count_clusters(matches: &[&Match]) -> usize {
    matches.iter().map(|found| &found.listed.agent).collect::<BTreeSet<_>>().len()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tiphys_model::argocd::CLUSTER_UNREACHABLE;

    use super::*;

    const OLD: &str = "0123456789abcdef0123456789abcdef01234567";
    const NEW: &str = "fedcba9876543210fedcba9876543210fedcba98";

    fn list(search: Value) -> ApplicationList {
        let status = |sync: &str, health: &str, revision: &str| json!({"sync": {"status": sync, "revision": revision}, "health": {"status": health}});
        let sources = json!({"sync": {"status": "OutOfSync", "revisions": ["1.2.0-RC1", OLD]}});
        let set = json!([{"apiVersion": "argoproj.io/v1alpha1", "kind": "ApplicationSet", "name": "shop", "uid": "1"}]);
        let applications = [
            ("east", "guestbook", Value::Null, status("Synced", "Healthy", OLD)),
            ("north", "guestbook", Value::Null, status("Synced", "Progressing", OLD)),
            ("west", "guestbook", Value::Null, status("Synced", "Degraded", NEW)),
            ("east", "east-shop", set.clone(), Value::Null),
            ("west", "west-shop", set, sources),
        ];
        let applications = applications.map(|(agent, name, owners, status)| {
            let metadata = json!({"namespace": "teams", "name": name, "ownerReferences": owners});
            let object = json!({"metadata": metadata, "spec": {"project": "retail"}, "status": status});
            Listed::new(
                AgentName::new(agent).unwrap(),
                Arc::new(serde_json::from_value(object).unwrap()),
                None,
            )
        });
        Search::deserialize(search).unwrap().list(&applications, |agent| agent.as_str() != "north")
    }

    fn found(search: Value) -> String {
        let items = list(search).items;
        items.iter().map(|it| format!("{}@{}", it.name, it.agent)).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn filters_select_and_problems_come_first() {
        let all = "guestbook@west west-shop@west east-shop@east guestbook@east guestbook@north";
        for (search, expected) in [
            (json!({}), all),
            (json!({"search": " Retail teams ", "limit": 0}), all),
            (json!({"search": "BOOK east"}), "guestbook@east"),
            (json!({"search": "guestbook degraded"}), "guestbook@west"),
            (json!({"search": "fedcba9"}), "guestbook@west"),
            (json!({"search": "edcba9"}), ""),
            (json!({"search": "1.2.0-rc 0123"}), "west-shop@west"),
            (json!({"search": "é"}), ""),
            (json!({"search": "west/guestbook"}), "guestbook@west"),
            (json!({"search": "teams/east-shop"}), "east-shop@east"),
            (json!({"search": "west/guest"}), ""),
            (json!({"problems": true}), "guestbook@west west-shop@west"),
            (json!({"group": "shop"}), "west-shop@west east-shop@east"),
            (json!({"health": "degraded"}), "guestbook@west"),
            (json!({"sync": "Unknown"}), "east-shop@east"),
            (json!({"offset": 1, "limit": 2}), "west-shop@west east-shop@east"),
        ] {
            assert_eq!(found(search.clone()), expected, "{search}");
        }
    }

    #[test]
    fn offline_application_is_found_by_commit_and_image() {
        let message = format!("off; last known state: OutOfSync, Healthy at revision {NEW}");
        let image = "1.dkr.us-east-1.example.com/team/nginx:1.25-RC@sha256:00db";
        let status = json!({
            "sync": {"status": "Unknown"},
            "conditions": [{"type": CLUSTER_UNREACHABLE, "message": message}],
            "history": [{"revision": "0.9.0"}, {"revision": OLD}],
            "summary": {"images": [image, "redis:7"]},
        });
        let object =
            json!({"metadata": {"name": "a"}, "spec": {"source": {"chart": "ingress"}}, "status": status});
        let application: Object = serde_json::from_value(object).unwrap();
        let agent = AgentName::new("edge").unwrap();
        for (words, expected) in [
            ("fedcba9", Some(vec![])),
            ("ingress", Some(vec![])),
            ("0123456", Some(vec![OLD])),
            ("0.9.0", None),
            ("nginx 1.25-rc", Some(vec![image])),
            ("nginx:1.25 redis", Some(vec![image, "redis:7"])),
            ("nginx:1.26", None),
            ("example.com/team", Some(vec![image])),
            ("sha256:00db", Some(vec![image])),
            ("east", None),
            ("db", None),
        ] {
            assert_eq!(search_words(&agent, &application, words), expected, "{words}");
        }
    }

    #[test]
    fn oci_artifact_is_found_by_name_tag_and_digest() {
        let source =
            json!({"repoURL": "oci://quay.example.com/charts/cert-manager", "targetRevision": "v1.14.2"});
        let history = json!([{"revision": OLD, "source": {"targetRevision": "v1.13.0"}}]);
        let status = json!({"sync": {"revision": format!("sha256:{NEW}")}, "history": history});
        let object = json!({"metadata": {"name": "a"}, "spec": {"source": source}, "status": status});
        let application: Object = serde_json::from_value(object).unwrap();
        let agent = AgentName::new("edge").unwrap();
        for (words, is_found) in [
            ("cert-manager 1.14", true),
            ("v1.14.2", true),
            ("fedcba9", true),
            ("sha256:fedcba9", true),
            ("cert-manager 1.13", true),
            ("1.15", false),
            ("quay", false),
        ] {
            assert_eq!(search_words(&agent, &application, words).is_some(), is_found, "{words}");
        }
    }

    #[test]
    fn counts_and_groups_ignore_the_limit() {
        let list = list(json!({"limit": 1}));
        assert_eq!((list.total, list.problems, list.clusters, list.total_groups), (5, 2, 3, 2));
        let revisions = json!([
            {"revision": OLD, "total": 2, "problems": 0},
            {"revision": NEW, "total": 1, "problems": 1},
        ]);
        let guestbook = json!({
            "name": "guestbook", "total": 3, "problems": 1, "clusters": 3, "revisions": revisions, "totalRevisions": 2,
        });
        assert_eq!(json!(list.groups[0]), guestbook);
        assert_eq!((list.groups[1].name.as_str(), list.groups[1].total_revisions), ("shop", 1));
    }

    #[test]
    fn row_has_all_revisions_and_the_connection() {
        let items = list(json!({})).items;
        assert_eq!(items[1].short_revision(), "1.2.0-RC1,0123456");
        assert_eq!(Vec::from_iter(items.iter().map(|it| it.connected)), [true, true, true, true, false]);
    }

    #[test]
    fn group_counts_what_an_unsynced_application_has_deployed() {
        for (sync, expected) in [("Synced", NEW), ("OutOfSync", OLD), ("Unknown", OLD)] {
            let status = json!({"sync": {"status": sync, "revision": NEW}, "history": [{"revision": OLD}]});
            let application: Object =
                serde_json::from_value(json!({"metadata": {}, "status": status})).unwrap();
            let applications = [Listed::new(AgentName::new("edge").unwrap(), Arc::new(application), None)];
            let list = Search::default().list(&applications, |_| true);
            assert_eq!(list.groups[0].revisions[0].revision, expected, "{sync}");
        }
    }
}
