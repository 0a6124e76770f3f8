//! Applies the annotation `manifest-generate-paths` as Argo CD's controller does, without I/O.
//!
//! If a commit has not touched the paths of a source, `UpdateRevisionForPaths` moves the rendering in the repo-server's cache to
//! that commit. The next `GenerateManifest` then renders nothing, and a chart keeps its random values.
//!
//! The paths come from the original. The agent says only from which revisions to move, because the principal remembers none. That
//! lets a cluster read nothing new: the key of the cache has the agent's installation ID, so only a rendering that was made for
//! this agent and this Application can move, and every other revision counts as changed.

use std::collections::BTreeMap;

use tiphys_manifests::schema::{self, Field, Type};
use tiphys_manifests::source::Source;
use tiphys_proto::manifests::Query;
use tiphys_proto::repository::{ManifestRequest, PathsRequest, Ref};

use super::rule::{Planned, Resolver};

/// The number of the field `type` in Argo CD's message `Repository`.
const REPOSITORY_TYPE: u32 = 11;
/// The field of that message which asks for a shallow clone.
const DEPTH: &[Field] = &[Field(27, "depth", Type::Integer)];
/// Length limit in bytes for the version of a chart, or the digest of an image, that an agent sends.
const MAX_VERSION: usize = 200;

/// The revisions under which the repo-server's cache should have the rendering of a source that the agent has, too.
pub(super) struct Cached {
    pub(super) revision: String,
    /// The sources that this one may take files from, with their commits.
    refs: BTreeMap<String, Ref>,
    last_change: String,
}

/// Returns, for each source, the revisions of the agent's newest answer. An entry is `None` if the source has no paths. All are
/// `None` for the revisions of a sync, and unless the query has an exact revision for each source.
pub(super) fn cached(sources: &[Planned], query: &Query) -> Vec<Option<Cached>> {
    let pairs = || sources.iter().zip(&query.previous);
    let is_usable = !query.of_operation
        && query.previous.len() == sources.len()
        && pairs().all(|(source, previous)| is_exact(source, &previous.revision));
    if !is_usable {
        return sources.iter().map(|_| None).collect();
    }

    let mut refs = BTreeMap::new();
    for (source, previous) in pairs() {
        if let Some(name) = &source.reference
            && let Some(target) = source.request.refs.get(name)
        {
            refs.insert(name.clone(), Ref { revision: previous.revision.clone(), ..target.clone() });
        }
    }
    let mut all = Vec::new();
    for (source, previous) in pairs() {
        all.push(has_paths(source).then(|| Cached {
            revision: previous.revision.clone(),
            refs: refs.clone(),
            last_change: previous.last_change.clone(),
        }));
    }
    all
}

impl Cached {
    /// Builds the request that moves the rendering to `revision` and to the refs of `rendering`, the request that will read it.
    /// Returns `None` if it is there already.
    pub(super) fn move_request(
        &self,
        source: &Planned,
        rendering: &ManifestRequest,
        revision: &str,
    ) -> Option<PathsRequest> {
        if self.revision == revision && self.refs == rendering.refs {
            return None;
        }
        // The repo-server compares commits only for the type `git`, and versions differ in the type that they assume for a
        // repository without one. The last occurrence of a field counts.
        let kind = match source.resolver {
            Resolver::Git(_) => "git",
            Resolver::Registry(_) => "helm",
        };
        let mut repository = rendering.repository.to_vec();
        prost::encoding::string::encode(REPOSITORY_TYPE, &kind.to_owned(), &mut repository);

        Some(PathsRequest {
            repository: repository.into(),
            paths: paths_of(source),
            revision: revision.to_owned(),
            refs: rendering.refs.clone(),
            synced_revision: self.revision.clone(),
            synced_refs: self.refs.clone(),
            no_revision_cache: false,
            // The remaining fields are parts of the cache's key.
            application: rendering.application.clone(),
            namespace: rendering.namespace.clone(),
            source: rendering.source.clone(),
            has_several_sources: rendering.has_several_sources,
            label_key: rendering.label_key.clone(),
            tracking_method: rendering.tracking_method.clone(),
            kube_version: rendering.kube_version.clone(),
            api_versions: rendering.api_versions.clone(),
            installation: rendering.installation.clone(),
            source_integrity: rendering.source_integrity.clone(),
        })
    }

    /// Returns the state after the rendering has moved to `revision` and to the refs of `rendering`.
    pub(super) fn moved(self, rendering: &ManifestRequest, revision: String) -> Self {
        Self { revision, refs: rendering.refs.clone(), last_change: self.last_change }
    }
}

/// Returns the field `last_change` for a source that was rendered at `revision` and `refs`. It stays the same while renderings
/// move, so the agent can tell its controller whether any commit between two of them has touched the paths.
pub(super) fn last_change(
    source: &Planned,
    cached: Option<&Cached>,
    revision: &str,
    refs: &BTreeMap<String, Ref>,
) -> String {
    if let Some(cached) = cached
        && cached.revision == revision
        && !cached.last_change.is_empty()
    {
        return cached.last_change.clone();
    }
    if !has_paths(source) {
        return String::new();
    }
    let mut revisions = vec![revision];
    revisions.extend(refs.values().map(|target| target.revision.as_str()));
    revisions.join(",")
}

fn has_paths(source: &Planned) -> bool {
    !paths_of(source).is_empty()
}

/// Returns the paths whose changes concern a source, from the root of its repository. As in Argo CD, a source with a `ref` has
/// none, because the sources that refer to it follow its files, and a shallow clone has none, because it lacks older commits.
fn paths_of(source: &Planned) -> Vec<String> {
    let request = &source.request;
    if request.generate_paths.is_empty() || source.reference.is_some() || is_shallow(&request.repository) {
        return Vec::new();
    }
    let Ok(decoded) = Source::decode(&request.source) else { return Vec::new() };
    let items = request.generate_paths.split(';').map(str::trim).filter(|item| !item.is_empty());
    let from_root = |item: &str| match item.strip_prefix('/') {
        Some(absolute) => absolute.to_owned(),
        None => join(decoded.path(), item),
    };
    items.map(from_root).collect()
}

fn is_shallow(repository: &[u8]) -> bool {
    schema::decode(DEPTH, repository).is_ok_and(|fields| fields.contains_key("depth"))
}

/// Appends a relative path to a directory, and resolves `.` and `..`. The root is `.`.
fn join(directory: &str, relative: &str) -> String {
    let mut parts = Vec::new();
    for part in directory.split('/').chain(relative.split('/')) {
        match part {
            "" | "." => {}
            ".." if parts.last().is_some_and(|last| *last != "..") => {
                parts.pop();
            }
            _ => parts.push(part),
        }
    }
    if parts.is_empty() { ".".to_owned() } else { parts.join("/") }
}

/// Returns true if a revision from an agent may go to the repo-server. Git gets only full commit IDs, so that a cluster can
/// have no branch looked up. The version of a chart or an image becomes only a part of the cache's key.
fn is_exact(source: &Planned, revision: &str) -> bool {
    match source.resolver {
        Resolver::Git(_) => {
            [40, 64].contains(&revision.len()) && revision.bytes().all(|byte| byte.is_ascii_hexdigit())
        }
        Resolver::Registry(_) => {
            (1..=MAX_VERSION).contains(&revision.len())
                && revision.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-+_:".contains(&byte))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tiphys_proto::manifests::Previous;
    use tiphys_proto::repository::RevisionRequest;

    use super::*;

    fn commit(digit: char) -> String {
        digit.to_string().repeat(40)
    }

    fn git(path: &str, annotation: &str) -> Planned {
        let request = ManifestRequest {
            source: tiphys_manifests::source::encode(&json!({"path": path}), "source").unwrap(),
            generate_paths: annotation.to_owned(),
            ..ManifestRequest::default()
        };
        Planned { request, reference: None, resolver: Resolver::Git(Box::default()) }
    }

    fn query(revisions: &[&str]) -> Query {
        let previous =
            |revision: &&str| Previous { revision: (*revision).to_owned(), last_change: "then".to_owned() };
        Query { previous: revisions.iter().map(previous).collect(), ..Query::default() }
    }

    fn type_of(request: &PathsRequest) -> serde_json::Value {
        let fields = [Field(REPOSITORY_TYPE, "type", Type::Text)];
        schema::decode(&fields, &request.repository).unwrap()["type"].clone()
    }

    #[test]
    fn annotation_is_read_as_argo_cd_reads_it() {
        let cases: [(&str, &str, &[&str]); 6] = [
            ("apps/shop", ".", &["apps/shop"]),
            ("./apps/shop/", "../base; /shared/*.yaml ;;", &["apps/base", "shared/*.yaml"]),
            ("shop", "/", &[""]),
            ("", ".", &["."]),
            ("shop", "../../..", &["../.."]),
            ("shop", " ; ", &[]),
        ];
        for (path, annotation, expected) in cases {
            assert_eq!(paths_of(&git(path, annotation)), expected, "{path} with {annotation}");
        }
    }

    #[test]
    fn shallow_clone_has_no_paths() {
        let mut source = git("shop", ".");
        source.request.repository = schema::encode(DEPTH, &json!({"depth": 1}), "data").unwrap().into();
        assert_eq!(last_change(&source, None, &commit('1'), &BTreeMap::new()), "");
    }

    #[test]
    fn only_a_full_commit_for_the_spec_is_moved_from() {
        let is_moved = |query: &Query| cached(&[git("shop", ".")], query)[0].is_some();
        let first = commit('1');
        assert!(is_moved(&query(&[&first])));
        let others: [&[&str]; 5] = [&[], &["secret"], &[&first[..7]], &["--output=a"], &[&first, &first]];
        for revisions in others {
            assert!(!is_moved(&query(revisions)), "{revisions:?}");
        }
        assert!(!is_moved(&Query { of_operation: true, ..query(&[&first]) }));
    }

    #[test]
    fn last_change_stays_while_the_rendering_moves() {
        let source = git("shop", ".");
        let [first, second, third] = ['1', '2', '3'].map(commit);
        let known = cached(std::slice::from_ref(&source), &query(&[&first])).remove(0).unwrap();
        assert!(known.move_request(&source, &source.request, &first).is_none());
        let request = known.move_request(&source, &source.request, &second).unwrap();
        assert_eq!([&request.synced_revision, &request.revision], [&first, &second]);
        assert_eq!(type_of(&request), "git");

        let known = known.moved(&source.request, second.clone());
        let refs = BTreeMap::new();
        assert_eq!(last_change(&source, Some(&known), &second, &refs), "then");
        assert_eq!(last_change(&source, Some(&known), &third, &refs), third);
        assert_eq!(last_change(&source, None, &second, &refs), second);
    }

    #[test]
    fn rendering_moves_under_the_key_of_its_signature_policy() {
        let mut source = git("shop", ".");
        source.request.source_integrity = Some("policies".into());
        let known = cached(std::slice::from_ref(&source), &query(&[&commit('1')])).remove(0).unwrap();
        let request = known.move_request(&source, &source.request, &commit('2')).unwrap();
        assert_eq!(request.source_integrity, source.request.source_integrity);
    }

    #[test]
    fn chart_moves_with_the_commit_of_its_values() {
        let [first, second] = ['1', '2'].map(commit);
        let mut chart =
            Planned { resolver: Resolver::Registry(RevisionRequest::default()), ..git("", "/shop") };
        let mut values = Planned { reference: Some("$values".to_owned()), ..git("", "/shop") };
        let target = Ref { revision: second.clone(), ..Ref::default() };
        chart.request.refs.insert("$values".to_owned(), target);
        values.request.refs.clone_from(&chart.request.refs);

        let all = cached(&[chart.clone(), values], &query(&["1.2.3", &first]));
        assert!(all[1].is_none());
        let request = all[0].as_ref().unwrap().move_request(&chart, &chart.request, "1.2.3").unwrap();
        assert_eq!(request.synced_refs["$values"].revision, first);
        assert_eq!(request.refs["$values"].revision, second);
        assert_eq!(type_of(&request), "helm");
    }
}
