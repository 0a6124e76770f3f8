//! Explains why an agent gets a resource or not, with the verdict of each mapping rule.

use axum::Json;
use axum::extract::{Query, State};
use http::StatusCode;
use k8s_openapi::api::core::v1::{ConfigMap, Event};
use kube::api::ListParams;
use kube::{Api, Client};
use serde::{Deserialize, Serialize};
use tiphys_admin::held_deletions;
use tiphys_core::process::clock;
use tiphys_kube::client::is_forbidden;
use tiphys_kube::kinds;
use tiphys_model::argocd::{self, AGENT_ERROR, Application, DEPENDENCY_WARNING, ProjectSpec, SETTINGS};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::text::joined;
use tiphys_model::{AgentName, Kind, Object, ResourceKey};
use tiphys_rules::hold_reasons::{self, HoldFacts};

use crate::delivery::rollouts::Rollouts;
use crate::endpoint::{Parts, Refused, Running};
use crate::proxies::repo_server::RepoServer;
use crate::routing::clusters::Destination;
use crate::routing::global_projects::restrict;
use crate::routing::mapping::{Mapping, Rule, project_of_repository};

/// A request to explain whether an agent gets one resource of the control plane.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Question {
    pub agent: AgentName,
    pub kind: Kind,
    /// The resource, as `NAME` or `NAMESPACE/NAME`.
    pub name: String,
}

/// The reason why a question gets no answer: the name is invalid, the control plane has no such resource, or its API server
/// cannot be read. That the agent does not get the resource is no error.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0:?} is not the name of a resource")]
    Name(String),
    #[error("there is no {kind} {name} at the control plane{}", kept.as_ref().map_or_else(String::new, |kept| format!("; {kept}")))]
    Missing {
        kind: Kind,
        name: String,
        /// The reason why the cluster still has a copy of it, if that is so.
        kept: Option<String>,
    },
    #[error("cannot read {what}: {source}")]
    Kube { what: String, source: Box<kube::Error> },
}

#[derive(Debug, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ExplainResponse {
    pub agent: String,
    pub kind: Kind,
    pub namespace: String,
    pub name: String,
    /// True if all rules hold, so that the agent should have the resource.
    pub belongs: bool,
    pub rules: Vec<Verdict>,
    /// Whether the resource exists on the agent's cluster. It is unset if that was not checked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub is_there: Option<bool>,
    /// True if the resource's copy on the cluster has the same namespace as the original.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub keeps_namespace: bool,
    /// The resource's UID. It is set if only Kubernetes Events can tell whether the agent refuses the resource.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub events_of: Option<String>,
    /// True if the agent refuses the resource.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub is_refused: bool,
    pub notes: Vec<String>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Verdict {
    pub rule: String,
    pub holds: bool,
    pub because: String,
}

/// Answers `GET /api/explain`: evaluates the mapping rules, and adds the notes of rollouts and of the repo-server.
pub(super) async fn serve(
    State(parts): State<Parts>,
    Running(rollouts): Running<Rollouts>,
    Running(repo_server): Running<RepoServer>,
    Query(question): Query<Question>,
) -> Result<Json<ExplainResponse>, Refused> {
    let agents = parts.principal.agents.status();
    let mode = agents.iter().find(|status| status.name == question.agent).map(|status| status.mode.as_str());
    let mapping = &parts.principal.applications.mapping;
    let hold_reasons =
        |application: &Object| (parts.principal.applications.hold_reasons)(&question.agent, application);
    let mut answer = explain_with(&parts.client, mapping, mode, &question, hold_reasons)
        .await
        .map_err(|error| refusal(&error))?;

    let key = ResourceKey::new(question.kind, &answer.namespace, &answer.name);
    if key.kind == Kind::Application {
        answer.notes.extend(rollouts.explain(&question.agent, &key));
    }
    if matches!(key.kind, Kind::Application | Kind::Repository) {
        answer.notes.extend(repo_server.explain(&question.agent, &key));
    }
    Ok(Json(answer))
}

fn refusal(error: &Error) -> Refused {
    let status = match error {
        Error::Name(_) => StatusCode::BAD_REQUEST,
        Error::Missing { .. } => StatusCode::NOT_FOUND,
        Error::Kube { .. } => StatusCode::SERVICE_UNAVAILABLE,
    };
    Refused(status, error.to_string())
}

/// Reads the resource of a question from the control plane with `client`, and evaluates each rule that decides whether the
/// agent gets it. The agent's cluster is not asked. `mode` is the agent's mode; if it is `None`, the rule that only managed
/// agents get the resource is left out.
///
/// # Errors
/// If the name is invalid, or the resource does not exist or cannot be read.
pub async fn explain(
    client: &Client,
    mapping: &Mapping,
    mode: Option<&str>,
    question: &Question,
) -> Result<ExplainResponse, Error> {
    explain_with(client, mapping, mode, question, stored_hold_reasons).await
}

/// Returns those reasons for a hold that are known without a principal.
fn stored_hold_reasons(application: &Object) -> Vec<String> {
    hold_reasons::of(application, &HoldFacts::default(), || None, clock::now())
}

async fn explain_with(
    client: &Client,
    mapping: &Mapping,
    mode: Option<&str>,
    question: &Question,
    hold_reasons: impl Fn(&Object) -> Vec<String>,
) -> Result<ExplainResponse, Error> {
    let agent = &question.agent;
    let kind = question.kind;
    let (namespace, name) = namespace_and_name(question, mapping)?;
    let object = match kind {
        Kind::AppProject if namespace == mapping.namespace => find_project(client, mapping, name).await?,
        _ => find(client, kind, namespace, name).await?,
    };
    let held_deletion = held_copy(client, mapping, agent, kind, namespace, name).await;
    let Some(object) = object else {
        let kept = held_deletion.ok().flatten();
        return Err(Error::Missing { kind, name: format!("{namespace}/{name}"), kept });
    };

    let project = match (kind, project_of_repository(&object)) {
        (Kind::Repository, Some(name)) => find_project(client, mapping, &name).await?,
        _ => None,
    };
    let mut rules = verdicts(mapping, kind, &object, agent, project.as_ref());
    if let Some(mode) = mode
        && !kind.info().goes_to_autonomous
    {
        rules.push(managed_mode_verdict(agent, mode));
    }

    // A refused Application has a condition that says so, unless it is too large for a status. Other refusals are only in
    // Kubernetes Events.
    let has_conditions = kind == Kind::Application && object.status.is_some();
    let belongs = rules.iter().all(|verdict| verdict.holds);
    let reasons = if kind == Kind::Application && belongs { hold_reasons(&object) } else { Vec::new() };
    Ok(ExplainResponse {
        agent: agent.to_string(),
        kind,
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        belongs,
        rules,
        is_there: None,
        keeps_namespace: kind == Kind::Application && mapping.by_destination,
        events_of: (!has_conditions).then(|| object.uid().to_owned()),
        is_refused: refusal_message(&object).is_some(),
        notes: notes(kind, &object, held_deletion, reasons),
    })
}

/// Returns the namespace and the name of the resource in a question. If that gives no namespace, it is the one in which the
/// principal looks for such resources of the agent.
fn namespace_and_name<'a>(question: &'a Question, mapping: &'a Mapping) -> Result<(&'a str, &'a str), Error> {
    let Question { agent, kind, name: resource } = question;
    let (namespace, name) = match resource.split_once('/') {
        Some((namespace, name)) => (namespace, name),
        None if *kind == Kind::Application && !mapping.by_destination => (agent.as_str(), resource.as_str()),
        None => (kind.namespace(&mapping.namespace), resource.as_str()),
    };
    if !is_name(namespace) || !is_name(name) {
        return Err(Error::Name(resource.clone()));
    }
    Ok((namespace, name))
}

/// Returns the remarks about a resource that the rules do not cover. `held_deletion` is the result of [`held_copy`]: the
/// reason why the cluster keeps a copy whose deletion is not confirmed, if there is one.
fn notes(
    kind: Kind,
    object: &Object,
    held_deletion: Result<Option<String>, held_deletions::Error>,
    hold_reasons: Vec<String>,
) -> Vec<String> {
    let mut notes = Vec::new();
    match held_deletion {
        Ok(Some(description)) => notes.push(description),
        Ok(None) => {}
        Err(error) => notes.push(format!("cannot check for held deletions: {error}")),
    }
    if let Some(message) = refusal_message(object) {
        notes.push(format!("it is refused: {message}"));
    }
    notes.extend(hold_reasons.into_iter().filter(|reason| refusal_message(object) != Some(reason)));
    notes.extend(Application::of(object).condition(DEPENDENCY_WARNING).map(|it| it.message().to_owned()));
    if object.source_uid().is_some() {
        let note = "this is a copy from an autonomous agent, whose cluster owns the resource; these rules do not apply";
        notes.push(note.to_owned());
    }
    if kind == Kind::FleetKeys {
        notes.push("agent and principal both need --catalog for it".to_owned());
    }
    notes
}

/// Returns a note with the newest Kubernetes Event that says an agent has refused the resource of `answer`. Returns `None` if
/// none exists, if the Events cannot be read, or if `answer` has no UID in `events_of` to look for. The CLI calls this with the
/// user's own `client`, because RBAC does not let principals read Events.
pub async fn last_refusal(client: &Client, answer: &ExplainResponse) -> Option<String> {
    let ExplainResponse { name, namespace, events_of, .. } = answer;
    let fields = format!("involvedObject.name={name},involvedObject.uid={}", events_of.as_ref()?);
    let events: Api<Event> = Api::namespaced(client.clone(), namespace);
    let events = events.list(&ListParams::default().fields(&fields)).await.ok()?;
    let refusals = events.items.into_iter().filter(|event| event.reason.as_deref() == Some("RefusedByAgent"));
    let last = refusals
        .max_by(|one, other| one.metadata.creation_timestamp.cmp(&other.metadata.creation_timestamp))?;
    Some(format!("the last refusal of it: {}", last.message?))
}

/// Returns the message of the condition which says that the agent refuses an Application, if it has one.
fn refusal_message(application: &Object) -> Option<&str> {
    let condition = Application::of(application).condition(AGENT_ERROR)?;
    Some(condition.message())
}

/// Returns the verdict of an additional rule: only managed agents take resources from the control plane.
fn managed_mode_verdict(agent: &AgentName, mode: &str) -> Verdict {
    let holds = mode == "managed";
    let because = if holds {
        format!("agent {agent} runs in managed mode")
    } else {
        format!("agent {agent} runs in {mode} mode: start it with --agent-mode managed")
    };
    Verdict { rule: "agent is managed".to_owned(), holds, because }
}

/// Returns a description of why the agent's cluster keeps its copy of a resource although the copy has no original, or `None`
/// if the control plane's list of such held deletions lacks the resource.
async fn held_copy(
    client: &Client,
    mapping: &Mapping,
    agent: &AgentName,
    kind: Kind,
    namespace: &str,
    name: &str,
) -> Result<Option<String>, held_deletions::Error> {
    let (_, listing) = held_deletions::read(&Api::namespaced(client.clone(), &mapping.namespace)).await?;
    let held = listing.held.iter().find(|held| {
        held.agent == *agent && held.kind == kind && held.namespace == namespace && held.name == name
    });
    Ok(held.map(|held| {
        let since = held.since.strftime("%Y-%m-%dT%H:%M:%SZ");
        format!("its copy on the cluster is kept and not updated since {since}: {}", held.reason.message())
    }))
}

/// Returns true if a text is a valid name of a Kubernetes resource, which is a DNS subdomain.
fn is_name(text: &str) -> bool {
    let is_part = |part: &str| {
        !part.is_empty()
            && !part.starts_with('-')
            && !part.ends_with('-')
            && part.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
    };
    text.len() <= 253 && text.split('.').all(is_part)
}

/// Returns a function that turns an error of the API server into one which names the thing that could not be read.
fn unread(what: String) -> impl FnOnce(kube::Error) -> Error {
    move |source| Error::Kube { what, source: Box::new(source) }
}

/// Reads an AppProject, and adds the restrictions of the global projects that apply to it.
async fn find_project(client: &Client, mapping: &Mapping, name: &str) -> Result<Option<Object>, Error> {
    let projects = kinds::api(client, Kind::AppProject, Some(&mapping.namespace));
    let projects =
        projects.list(&ListParams::default()).await.map_err(unread("the AppProjects".to_owned()))?;
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), &mapping.namespace);
    // The principal may list ConfigMaps but not get this one. A user's role may be the other way round.
    let named = ListParams::default().fields(&format!("metadata.name={SETTINGS}"));
    let settings = match maps.list(&named).await {
        Err(error) if is_forbidden(&error) => maps.get_opt(SETTINGS).await,
        listed => listed.map(|maps| maps.items.into_iter().next()),
    };
    let settings = settings.map_err(unread(format!("ConfigMap {}/{SETTINGS}", mapping.namespace)))?;
    Ok(restrict(projects.items, settings.as_ref()).into_iter().find(|project| project.name() == name))
}

async fn find(client: &Client, kind: Kind, namespace: &str, name: &str) -> Result<Option<Object>, Error> {
    let found = kinds::api(client, kind, Some(namespace)).get_opt(name).await;
    found.map_err(unread(format!("{kind} {namespace}/{name}")))
}

/// Evaluates each rule that decides whether an agent gets `object`, and explains the result. `project` is the AppProject that
/// a repository is scoped to.
fn verdicts(
    mapping: &Mapping,
    kind: Kind,
    object: &Object,
    agent: &AgentName,
    project: Option<&Object>,
) -> Vec<Verdict> {
    let mut verdicts = Vec::new();
    // The principal applies the rules only to objects that its informer selects, so that is a condition too.
    if !kind.info().selector.selects(object) {
        let (labels, fields) = kinds::selectors(kind, None);
        let because =
            format!("the principal reads only those with {}", joined(labels.into_iter().chain(fields), ""));
        verdicts.push(Verdict { rule: "is of this kind".to_owned(), holds: false, because });
    }

    let subject = Subject { mapping, kind, object, agent, project };
    for &rule in mapping.rules(kind) {
        let holds = mapping.rule_allows(rule, kind, object, agent, project);
        verdicts.push(Verdict { rule: title(rule).to_owned(), holds, because: subject.reason(rule, holds) });
    }
    verdicts
}

/// Returns the name under which a rule is shown to users.
fn title(rule: Rule) -> &'static str {
    match rule {
        Rule::Original => "is an original",
        Rule::NotIgnored => "takes part",
        Rule::GitAccess => "has Git access",
        Rule::HasKeys => "has keys",
        Rule::Reader => "may be read",
        Rule::Served => "namespace is served",
        Rule::NamesAgent => "names the agent",
        Rule::Destination => "destination",
        Rule::NotDenied => "not denied",
        Rule::SourceNamespace => "source namespace",
        Rule::ProjectOfRepository => "project",
    }
}

/// The resource and the agent that are being explained.
struct Subject<'a> {
    mapping: &'a Mapping,
    kind: Kind,
    object: &'a Object,
    agent: &'a AgentName,
    /// The AppProject that a repository is scoped to, if it exists.
    project: Option<&'a Object>,
}

impl Subject<'_> {
    /// Returns the sentence that tells a user why a rule holds or does not, by naming the fact that decides it.
    fn reason(&self, rule: Rule, holds: bool) -> String {
        let Self { object, agent, .. } = *self;
        let either =
            |if_holds: &str, otherwise: &str| if holds { if_holds.to_owned() } else { otherwise.to_owned() };
        match rule {
            Rule::Original => either(
                "it was made here",
                "it is a copy of a resource that an autonomous agent's cluster owns",
            ),
            Rule::NotIgnored => {
                either("it has no label ignore-sync: true", "the label ignore-sync is true: remove it")
            }
            Rule::GitAccess => either(
                "the cluster renders its own manifests",
                "the control plane renders the cluster's manifests and keeps the credentials, because of the label \
                 tiphys.io/rendering or of --repo-server-agents: see `tiphys agent upgrade --rendering`",
            ),
            Rule::HasKeys => either("it is not empty", "data and binaryData are empty"),
            Rule::Reader => either(
                "no --export-to excludes the agent",
                "the --export-to of the exporting catalog does not name the agent",
            ),
            Rule::Served => format!("it is in {}; {}", object.namespace(), self.served_namespaces()),
            Rule::NamesAgent => self.named_cluster(),
            Rule::Destination => format!("destinations are {}; the agent is {agent}", destinations(object)),
            Rule::NotDenied => format!("destinations are {}", destinations(object)),
            Rule::SourceNamespace => {
                let sources = joined(ProjectSpec::of(object).source_namespaces(), "nothing");
                format!("sourceNamespaces is {sources}; the agent's namespace is {agent}")
            }
            Rule::ProjectOfRepository => match (project_of_repository(object), self.project) {
                (None, _) => either(
                    "it has no project, and an Application of the agent uses it",
                    "it has no project: with --sync-unscoped-repositories, agents whose Applications use its URL get it",
                ),
                (Some(name), None) => format!("it is for project {name}, which does not exist"),
                (Some(name), Some(_)) if holds => format!("the agent has project {name}"),
                (Some(name), Some(_)) => {
                    format!("the agent does not get project {name}: see `explain {agent} project {name}`")
                }
            },
        }
    }

    /// Describes the namespaces in which the principal reads resources of this kind.
    fn served_namespaces(&self) -> String {
        if self.kind == Kind::Application {
            let allowed = self.mapping.allowed.iter().map(ToString::to_string);
            format!("--allowed-namespaces is {}", joined(allowed, "nothing"))
        } else {
            format!("the principal reads those in {}", self.kind.namespace(&self.mapping.namespace))
        }
    }

    /// Describes the cluster that an Application names by its destination or its namespace.
    fn named_cluster(&self) -> String {
        let by = if self.mapping.by_destination { "spec.destination" } else { "its namespace" };
        match self.mapping.destination(self.object) {
            Destination::Agent(chosen) => format!("{by} names {chosen}"),
            Destination::Other => format!("{by} names a cluster without an agent"),
            Destination::Nowhere(why) => why,
            Destination::Unread => "the cluster Secrets are not known".to_owned(),
        }
    }
}

/// Describes the destinations of an AppProject, each by its name or else by its server.
fn destinations(project: &Object) -> String {
    let describe = |destination: argocd::Destination<'_>| match (destination.name(), destination.server()) {
        ("", "") => "one without name or server".to_owned(),
        ("", server) => format!("server {server}"),
        (name, _) => format!("name {name}"),
    };
    joined(ProjectSpec::of(project).destinations().map(describe), "none")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tiphys_model::pattern::NamePattern;

    use super::*;
    use crate::routing::clusters::Clusters;

    fn object(value: Value) -> Object {
        serde_json::from_value(value).unwrap()
    }

    fn failing(
        mapping: &Mapping,
        kind: Kind,
        object: &Object,
        project: Option<&Object>,
    ) -> Vec<(String, String)> {
        let agent = AgentName::new("edge-1").unwrap();
        let verdicts = verdicts(mapping, kind, object, &agent, project);
        verdicts
            .into_iter()
            .filter(|verdict| !verdict.holds)
            .map(|verdict| (verdict.rule, verdict.because))
            .collect()
    }

    #[test]
    fn wait_for_a_dependency_is_a_note() {
        let conditions = json!([{"type": argocd::WAITING_FOR_DEPENDENCY, "message": "waits for db"}]);
        let waiting = object(json!({"metadata": {}, "status": {"conditions": conditions}}));
        assert_eq!(
            notes(Kind::Application, &waiting, Ok(None), stored_hold_reasons(&waiting)),
            ["waits for db"]
        );
    }

    #[test]
    fn autonomous_agent_gets_no_resources() {
        let agent = AgentName::new("edge-1").unwrap();
        assert!(managed_mode_verdict(&agent, "managed").holds);
        let verdict = managed_mode_verdict(&agent, "autonomous");
        assert!(!verdict.holds && verdict.because.contains("--agent-mode managed"));
    }

    #[test]
    fn refusal_is_read_from_agent_error() {
        let application = |conditions: Value| object(json!({"status": {"conditions": conditions}}));
        let refused = json!([{"type": "SyncError", "message": "a"}, {"type": "AgentError", "message": "b"}]);
        assert_eq!(refusal_message(&application(refused)), Some("b"));
        assert_eq!(refusal_message(&application(json!([]))), None);
    }

    #[test]
    fn names_are_checked_as_in_kubernetes() {
        for good in ["a", "guestbook-1", "a.b-c.d", "0"] {
            assert!(is_name(good), "{good}");
        }
        for bad in ["", "a\nb", "..", "-a", "a-", "A", "a b", "a/b", "a?x=", &"a".repeat(254)] {
            assert!(!is_name(bad), "{bad:?}");
        }
    }

    #[test]
    fn failing_rule_names_its_reason() {
        let allowed = vec![NamePattern::new("edge-*").unwrap()];
        let mapping = Mapping {
            namespace: "argocd".into(),
            allowed,
            by_destination: false,
            ignores_destinations: false,
            used_urls: None,
            rendered: Vec::new(),
            clusters: Clusters::default(),
        };
        let application =
            |namespace: &str| object(json!({"metadata": {"name": "a", "namespace": namespace}}));
        assert_eq!(failing(&mapping, Kind::Application, &application("edge-1"), None), []);
        let other = failing(&mapping, Kind::Application, &application("edge-2"), None);
        assert_eq!(other, [("names the agent".to_owned(), "its namespace names edge-2".to_owned())]);
        let outside = failing(&mapping, Kind::Application, &application("team"), None);
        assert_eq!(outside[0].0, "namespace is served");

        let project = object(json!({
            "metadata": {"name": "p", "namespace": "argocd"},
            "spec": {"sourceNamespaces": ["team-*"], "destinations": [{"name": "edge-*"}, {"name": "!edge-1"}]},
        }));
        let rules: Vec<_> =
            failing(&mapping, Kind::AppProject, &project, None).into_iter().map(|it| it.0).collect();
        assert_eq!(rules, ["not denied", "source namespace"]);

        let mut repository =
            object(json!({"metadata": {"name": "r", "namespace": "argocd"}, "data": {"project": "cA=="}}));
        let unlabelled = failing(&mapping, Kind::Repository, &repository, None);
        assert!(unlabelled[0].1.contains("only those with argocd.argoproj.io/secret-type"), "{unlabelled:?}");
        let labels = [("argocd.argoproj.io/secret-type".to_owned(), "repository".to_owned())];
        repository.metadata.labels = Some(labels.into());
        let absent = failing(&mapping, Kind::Repository, &repository, None);
        assert!(absent[0].1.contains("which does not exist"), "{absent:?}");
        let closed = failing(&mapping, Kind::Repository, &repository, Some(&project));
        assert!(closed[0].1.contains("explain edge-1 project p"), "{closed:?}");
    }
}
