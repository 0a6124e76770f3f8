//! Makes the requests for the repo-server from an agent's name and its query. Pure.
//!
//! A cluster controls its query, the status of its Applications, and the operations that are shown from it. None of these may
//! change a source, a revision or a credential in a request:
//!
//! | part of a request | from |
//! |---|---|
//! | sources, namespace | the spec, as a rollout gives it to the cluster |
//! | revisions | the spec, or a sync that a user has requested |
//! | credentials, options of Helm and Kustomize | the control plane's Secrets and `argocd-cm` |
//! | installation ID | the agent's name. The key of the repo-server's cache has it whole, but only a 32-bit sum of the source |
//! | versions of the cluster, tracking | the query, checked by pattern |
//! | use of caches, verification | the query |

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tiphys_core::model::argocd::{annotation, normalize_git_url, project_of};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{AgentName, Kind, Object, ResourceKey};
use tiphys_core::process::options::url_glob;
use tiphys_manifests::source;
use tiphys_proto::manifests::Query;
use tiphys_proto::repository::revision_request::{Application, application};
use tiphys_proto::repository::{ManifestRequest, Ref, RevisionRequest};
use tiphys_sync::protocol::{normalized, operations};

use super::Error;
use super::credentials::Credentials;
use super::settings::Settings;
use crate::routing::holds::Hold;
use crate::routing::mapping::{self, Mapping, permits_namespace, strings};

/// Longest version, API version or label key of a cluster, in bytes.
const MAX_WORD: usize = 400;
const TRACKING_METHODS: [&str; 4] = ["", "label", "annotation", "annotation+label"];

/// The key at the control plane for a name that the cluster's Argo CD uses. Each Application has one such name, because templates
/// and the names of value files can contain it.
pub(super) fn key(mapping: &Mapping, agent: &AgentName, name: &str) -> Option<ResourceKey> {
    let own = if mapping.by_destination { &mapping.namespace } else { agent.as_str() };
    let (namespace, bare) = name.split_once('_').unwrap_or((own, name));
    Some(ResourceKey::new(Kind::Application, namespace, bare))
        .filter(|key| name_on_cluster(mapping, key) == name)
}

pub(super) fn name_on_cluster(mapping: &Mapping, key: &ResourceKey) -> String {
    match mapping.by_destination && key.namespace != mapping.namespace {
        true => format!("{}_{}", key.namespace, key.name),
        false => key.name.clone(),
    }
}

/// An Application of an agent, with all else that decides about its requests.
pub(super) struct Rule<'a> {
    pub(super) mapping: &'a Mapping,
    pub(super) agent: &'a AgentName,
    pub(super) original: &'a Object,
    /// `None` if it does not exist.
    pub(super) project: Option<&'a Object>,
    pub(super) credentials: &'a Credentials,
    pub(super) settings: &'a Settings,
}

/// The requests for all sources of an Application, in their order.
#[derive(Clone)]
pub(super) struct Plan {
    pub(super) sources: Vec<Planned>,
    pub(super) namespace: String,
    pub(super) installation: String,
    credentials: Credentials,
}

impl Plan {
    /// An error of the repo-server without credentials.
    pub(super) fn redact(&self, error: &str) -> String {
        let of_cluster = |Planned { request, .. }: &Planned| {
            let integrity = String::from_utf8_lossy(request.source_integrity.as_deref().unwrap_or_default());
            [&request.kube_version, &request.api_versions.join(" "), &request.label_key, &*integrity]
                .join(" ")
        };
        self.credentials.redact(error, &self.sources.first().map(of_cluster).unwrap_or_default())
    }
}

#[derive(Clone, PartialEq)]
pub(super) struct Planned {
    /// Its `refs` have branches, which the client replaces with commits.
    pub(super) request: ManifestRequest,
    /// `$NAME`, if other sources take files from it.
    pub(super) reference: Option<String>,
    pub(super) resolver: Resolver,
}

/// A request that only finds the revision of a source.
#[derive(Clone, PartialEq)]
pub(super) enum Resolver {
    /// For a source without a path. Unlike `ResolveRevision`, it uses the cache of branches that renderings use.
    Git(Box<ManifestRequest>),
    /// For a chart or an OCI image.
    Registry(RevisionRequest),
}

impl Rule<'_> {
    pub(super) fn plan(&self, hold: &Hold, query: &Query) -> Result<Plan, Error> {
        let spec = self.spec(hold)?;
        let several = spec["sources"].as_array().filter(|sources| !sources.is_empty());
        let sources = several.map_or_else(|| std::slice::from_ref(&spec["source"]), Vec::as_slice);
        let project = self.permitting_project()?;
        let listed = strings(project.at(&["spec", "sourceRepos"]));
        let permitted: Vec<String> =
            listed.chain(self.credentials.urls_of(project.name())).map(str::to_owned).collect();
        let is_permitted = source_filter(&permitted);
        let revisions = match query.of_operation {
            true => self.requested_revisions(hold, sources, several.is_some())?,
            false => sources.iter().map(|source| text(&source["targetRevision"]).to_owned()).collect(),
        };
        let common = ManifestRequest {
            application: name_on_cluster(self.mapping, &self.original.key(Kind::Application)),
            namespace: text(&spec["destination"]["namespace"]).to_owned(),
            has_several_sources: several.is_some(),
            project: project.name().to_owned(),
            permitted_repositories: permitted.clone(),
            installation: format!("tiphys-agent-{}", self.agent),
            generate_paths: self
                .original
                .annotation(annotation::GENERATE_PATHS)
                .unwrap_or_default()
                .to_owned(),
            kustomize: Some(self.settings.kustomize.clone()),
            helm: Some(self.settings.helm.clone()),
            source_types: self.settings.source_types.clone(),
            ..of_cluster(query)?
        };
        let (mut planned, mut refs) = (Vec::new(), BTreeMap::new());
        for (index, (source, revision)) in sources.iter().zip(revisions).enumerate() {
            let path = several.map_or_else(|| "spec.source".to_owned(), |_| format!("spec.sources[{index}]"));
            let url = text(&source["repoURL"]);
            if url.is_empty() || !is_permitted(&normalize_git_url(url)) {
                let project = project.name();
                return Err(Error::Refused(format!(
                    "the sourceRepos of AppProject {project} do not permit {path}.repoURL"
                )));
            }
            let types: &[&str] = if is_oci(source) { &["helm", "oci"] } else { &["helm"] };
            let (helm_repositories, helm_credentials) = self.credentials.for_charts(types, &is_permitted);
            let request = ManifestRequest {
                repository: self.credentials.repository(url, project.name())?,
                source: encode(source, &path)?,
                revision,
                helm_repositories,
                helm_credentials,
                ..common.clone()
            };
            let reference =
                source["ref"].as_str().filter(|name| !name.is_empty()).map(|name| format!("${name}"));
            if let Some(name) = &reference {
                let (repository, revision) = (request.repository.clone(), request.revision.clone());
                refs.insert(
                    name.clone(),
                    Ref { repository, revision, chart: text(&source["chart"]).to_owned() },
                );
            }
            planned.push(Planned { resolver: resolver(source, &request)?, request, reference });
        }
        planned.iter_mut().for_each(|source| source.request.refs.clone_from(&refs));
        let ManifestRequest { namespace, installation, .. } = common;
        Ok(Plan { sources: planned, namespace, installation, credentials: self.credentials.clone() })
    }

    /// The spec that the cluster's controller works with.
    fn spec(&self, hold: &Hold) -> Result<Value, Error> {
        if matches!(hold, Hold::Awaited) {
            return Err(Error::Held("a rollout has yet to decide which spec the cluster gets"));
        }
        let mut seen = self.original.clone();
        hold.apply(&mut seen);
        let mut spec = seen.field("spec").and_then(Value::as_object).cloned().unwrap_or_default();
        normalized::normalize(&mut spec);
        if spec.get("sourceHydrator").is_some_and(Value::is_object) {
            return Err(Error::Unsupported(
                "the source hydrator writes to Git, and this cluster has no Git access: make the hydrated branch the Application's \
                 source"
                    .to_owned(),
            ));
        }
        Ok(spec.into())
    }

    /// No controller at the control plane checks an agent's Applications, and the cluster's own check proves nothing.
    fn permitting_project(&self) -> Result<&Object, Error> {
        let (agent, namespace) = (self.agent, self.original.namespace());
        let refuse = |why: String| Error::Refused(format!("AppProject {} {why}", project_of(self.original)));
        let project = self.project.ok_or_else(|| refuse("does not exist at the control plane".to_owned()))?;
        let rules = [mapping::Rule::Destination, mapping::Rule::NotDenied, mapping::Rule::Original];
        if !rules.into_iter().all(|rule| self.mapping.holds(rule, Kind::AppProject, project, agent, None)) {
            return Err(refuse(format!(
                "at the control plane has no destination that permits the cluster of agent {agent}"
            )));
        }
        if namespace != self.mapping.namespace && !permits_namespace(project, namespace) {
            return Err(refuse(format!("at the control plane lacks {namespace} in its sourceNamespaces")));
        }
        Ok(project)
    }

    fn requested_revisions(
        &self,
        hold: &Hold,
        sources: &[Value],
        has_several: bool,
    ) -> Result<Vec<String>, Error> {
        let mut operation = operations::written_by_user(self.original).cloned().ok_or(Error::NoOperation)?;
        hold.confine(&mut operation);
        let sync = &operation["sync"];
        // In a rollback, Argo CD's server copies sources and revisions from the history, which the cluster writes: so the sources
        // are not used, and a branch is refused. A user's own `--strategy apply` looks the same, with revisions that are resolved.
        let is_rollback = (sync["source"].is_object() || sync["sources"].is_array())
            && sync["syncStrategy"]["apply"].is_object();
        let revision = |(index, source): (usize, &Value)| match text(if has_several {
            &sync["revisions"][index]
        } else {
            &sync["revision"]
        }) {
            "" => Ok(text(&source["targetRevision"]).to_owned()),
            named if is_rollback && named != source["targetRevision"] && !is_exact(source, named) => {
                Err(Error::Failed(
                    "the revision of a rollback must be a full commit ID, a digest or the version of a chart"
                        .to_owned(),
                ))
            }
            named => Ok(named.to_owned()),
        };
        sources.iter().enumerate().map(revision).collect()
    }
}

/// The parts of a request that the cluster decides. Its texts become arguments of Helm and variables of plugins.
fn of_cluster(query: &Query) -> Result<ManifestRequest, Error> {
    let cluster = query.cluster.clone().unwrap_or_default();
    let tracking = query.tracking.clone().unwrap_or_default();
    let verification = query.verification.clone().unwrap_or_default();
    let is_word = |text: &String| {
        text.len() <= MAX_WORD
            && text.bytes().next().is_none_or(|first| first.is_ascii_alphanumeric())
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"./_+-".contains(&byte))
            && !text.contains("..")
    };
    let checks = [
        // Plugins put it into paths.
        (is_word(&cluster.kube_version) && !cluster.kube_version.contains('/'), "version of Kubernetes"),
        (cluster.api_versions.iter().all(is_word), "API version"),
        (is_word(&tracking.label_key), "application.instanceLabelKey"),
        (TRACKING_METHODS.contains(&tracking.method.as_str()), "application.resourceTrackingMethod"),
    ];
    if let Some((_, name)) = checks.iter().find(|(is_valid, _)| !is_valid) {
        return Err(Error::Unsupported(format!("the cluster has an invalid {name}")));
    }
    Ok(ManifestRequest {
        kube_version: cluster.kube_version,
        api_versions: cluster.api_versions,
        label_key: tracking.label_key,
        tracking_method: tracking.method,
        verify_signature: verification.signature,
        source_integrity: verification.source_integrity,
        no_cache: query.no_cache,
        no_revision_cache: query.no_revision_cache,
        ..ManifestRequest::default()
    })
}

/// Returns a test for normalised URLs. As in Argo CD, `!a` permits all but `a`, and overrules other patterns.
fn source_filter(patterns: &[String]) -> impl Fn(&str) -> bool + use<> {
    let compile = |pattern: &String| {
        let denied = pattern.strip_prefix('!');
        (denied.is_some(), url_glob(normalize_git_url(denied.unwrap_or(pattern))))
    };
    let globs: Vec<_> = patterns.iter().map(compile).collect();
    move |url| {
        globs.iter().any(|(denies, matches)| *denies || matches(url))
            && !globs.iter().any(|(denies, matches)| *denies && matches(url))
    }
}

fn resolver(source: &Value, request: &ManifestRequest) -> Result<Resolver, Error> {
    let (repository, revision) = (request.repository.clone(), request.revision.clone());
    if is_oci(source) || is_chart(source) {
        let application = Application { spec: Some(application::Spec { source: request.source.clone() }) };
        return Ok(Resolver::Registry(RevisionRequest {
            repository,
            application: Some(application),
            revision,
        }));
    }
    // With a ref, the repo-server needs no checkout, but ignores the prefix of tags.
    let reference = text(&source["tagPrefix"]).is_empty().then_some("revision");
    let bare = json!({"repoURL": source["repoURL"], "tagPrefix": source["tagPrefix"], "ref": reference});
    Ok(Resolver::Git(Box::new(ManifestRequest {
        repository,
        revision,
        source: encode(&bare, "source")?,
        application: request.application.clone(),
        has_several_sources: true,
        no_cache: request.no_cache,
        no_revision_cache: request.no_revision_cache,
        ..ManifestRequest::default()
    })))
}

fn encode(source: &Value, path: &str) -> Result<bytes::Bytes, Error> {
    source::encode(source, path).map_err(|error| {
        Error::Unsupported(format!(
            "{error}, and this cluster has no Git access: remove the field, or upgrade the principal"
        ))
    })
}

fn is_oci(source: &Value) -> bool {
    text(&source["repoURL"]).starts_with("oci://")
}

fn is_chart(source: &Value) -> bool {
    !text(&source["chart"]).is_empty()
}

/// A commit or a digest, which a cluster knows only if it was told: the start of one could be a branch, or a guess. A chart has
/// nothing but versions, of which a range could name the newest.
fn is_exact(source: &Value, revision: &str) -> bool {
    if is_chart(source) && !is_oci(source) {
        return revision.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-+_".contains(&byte))
            && !revision.split('.').any(|part| matches!(part.trim_start_matches('v'), "x" | "X"));
    }
    let bare = revision.strip_prefix("sha256:").unwrap_or(revision);
    [40, 64].contains(&bare.len()) && bare.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests;
