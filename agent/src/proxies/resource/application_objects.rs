//! Checks that an object belongs to an Argo CD application: it, or one of its owners, must name one that exists, by the
//! installation's tracking method.

use std::collections::HashMap;

use http::StatusCode;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::Client;
use kube::api::{Api, ApiResource};
use kube::core::GroupVersionKind;
use kube::discovery::{self, Scope};
use kube::error::DiscoveryError;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tiphys_kube::client::{is_forbidden, is_not_found};
use tiphys_kube::informer::Store;
use tiphys_model::api_request::ResourcePath;
use tiphys_model::argocd::Application;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, ResourceKey};
use tiphys_net::http::refusal::Refusal;
use tiphys_rules::sync::tracking::Tracking;
use tokio::sync::watch;

use super::forbidden;
use super::policy::OPENED_BY;
use super::template::TemplateKind;
use crate::argocd_settings::ArgoCdSettings;

/// The number of levels of owners above an object that are searched for an Application. A CronJob's pod needs two.
const GENERATIONS: usize = 5;
/// The most owner references that are followed from one object, and the most owners that are checked on one level. Further ones
/// are ignored, which bounds the requests for one check.
const OWNERS: usize = 10;
/// The most kinds in the cache of discovery results. A full cache is emptied.
const KINDS: usize = 1000;
const CRD_KIND: &str = "CustomResourceDefinition";

/// Checks for the resource proxy's policy `managed` whether an object belongs to an Application on this cluster. It reads the
/// object and its owners from the API server with the agent's own permissions, and looks for Argo CD's tracking label or
/// annotation.
pub(super) struct ApplicationObjects {
    client: Client,
    /// The namespace of Argo CD.
    namespace: String,
    applications: Store,
    settings: watch::Receiver<Option<ArgoCdSettings>>,
    /// The cache of results from API discovery.
    kinds: Mutex<HashMap<GroupVersionKind, DiscoveredKind>>,
}

/// The result of API discovery for one kind.
#[derive(Clone)]
struct DiscoveredKind {
    resource: ApiResource,
    is_namespaced: bool,
}

/// An object that may belong to an Application: the one in a request, or one of its owners.
struct Candidate {
    /// The API group of the object's kind.
    group: String,
    /// The plural name of the object's kind.
    plural: String,
    metadata: ObjectMeta,
}

impl Candidate {
    fn new(resource: &ApiResource, metadata: ObjectMeta) -> Self {
        Self { group: resource.group.clone(), plural: resource.plural.clone(), metadata }
    }
}

impl ApplicationObjects {
    pub(super) fn new(
        client: Client,
        namespace: String,
        applications: Store,
        settings: watch::Receiver<Option<ArgoCdSettings>>,
    ) -> Self {
        Self { client, namespace, applications, settings, kinds: Mutex::default() }
    }

    /// Reads the object at `path`, and refuses the request unless the object or one of its owners belongs to an Application. If
    /// the API server refuses a read, for example because the object does not exist, the refusal has its status.
    pub(super) async fn check(&self, path: &ResourcePath) -> Result<(), Refusal> {
        let kind = GroupVersionKind::gvk(&path.group, &path.version, "");
        let resource = ApiResource::from_gvk_with_plural(&kind, &path.resource);
        // Paths of Namespace objects repeat the name as the namespace, but the objects are cluster-scoped.
        let namespace = if path.resource == "namespaces" { "" } else { path.namespace.as_str() };
        let tracking = self.tracking()?;
        let api = self.api(&resource, namespace);
        let found = api.get_metadata(&path.name).await.map_err(|error| refused(&error))?;
        if self.belongs(&tracking, Candidate::new(&resource, found.metadata)).await? {
            return Ok(());
        }
        Err(forbidden(format!(
            "{} {} belongs to no application, neither itself nor an owner of it; {OPENED_BY}",
            path.resource, path.name
        )))
    }

    /// Checks an object that is to be created, such as a Job from a CronJob. It needs an owner of one of the kinds in `templates`
    /// that belongs to an Application, and it must have the spec of that owner's template.
    ///
    /// Returns the JSON as it was checked, which is forwarded instead of `new`. If the original JSON repeats a field, the API server
    /// could read another value than the agent.
    pub(super) async fn check_new(
        &self,
        path: &ResourcePath,
        templates: &[TemplateKind],
        new: &[u8],
    ) -> Result<String, Refusal> {
        let tracking = self.tracking()?;
        // Some commands of kubectl send protobuf.
        let mut new: Object = serde_json::from_slice(new).map_err(|_| {
            forbidden(format!(
                "the agent reads the owner of new {} only if they are sent as JSON, as by kubectl create --filename; {OPENED_BY}",
                path.resource
            ))
        })?;
        new.metadata.namespace = Some(path.namespace.clone());
        for owner in new.metadata.owner_references.iter().flatten().take(OWNERS) {
            let group = owner.api_version.split_once('/').map_or("", |(group, _)| group);
            if group != path.group {
                continue;
            }
            let Some(template) = templates.iter().find(|template| template.name() == owner.kind) else {
                continue;
            };
            let Some((resource, api)) =
                self.api_of(&new.metadata, owner).await.map_err(|error| refused(&error))?
            else {
                continue;
            };
            let found = api.get_opt(&owner.name).await.map_err(|error| refused(&error))?;
            if let Some(found) = found
                && found.metadata.uid.as_ref() == Some(&owner.uid)
                && template.makes(&found, &new)
                && self.belongs(&tracking, Candidate::new(&resource, found.metadata)).await?
            {
                return Ok(json!(new).to_string());
            }
        }
        let kinds: Vec<&str> = templates.iter().map(|template| template.name()).collect();
        Err(forbidden(format!(
            "new {} need an owner ({}) that belongs to an application, and the spec of its template; {OPENED_BY}",
            path.resource,
            kinds.join(" or ")
        )))
    }

    /// Returns the method by which Argo CD marks its objects, which is the default one until its settings have been read. Returns
    /// a refusal if `argocd-cm` names a method that this release does not support.
    fn tracking(&self) -> Result<Tracking, Refusal> {
        match self.settings.borrow().clone().unwrap_or_default().tracking {
            Tracking::Unknown(method) => Err(forbidden(format!(
                "argo cd's tracking method {method:?} is unknown to the agent, so it cannot tell which objects belong to an application"
            ))),
            known => Ok(known),
        }
    }

    /// Returns true if this cluster has the Application that a tracking label or annotation calls `name`, which is `NAME` or
    /// `NAMESPACE_NAME`.
    fn is_application(&self, name: &str) -> bool {
        let (namespace, name) = name.split_once('_').unwrap_or((&self.namespace, name));
        self.applications.get(&ResourceKey::new(Kind::Application, namespace, name)).is_some()
    }

    /// Returns true if the object is a CRD that Argo CD manages. Argo CD puts no tracking mark on CRDs, so this searches the status
    /// of all Applications.
    fn is_managed_crd(&self, object: &Candidate) -> bool {
        if object.group != "apiextensions.k8s.io" || object.plural != "customresourcedefinitions" {
            return false;
        }
        let Some(name) = &object.metadata.name else { return false };
        self.is_in_status(&object.group, CRD_KIND, "", name)
    }

    /// Returns true if the status of an Application lists an owner of `object`. This needs no permission to read the owner.
    fn is_listed_owner(&self, object: &Candidate, owner: &OwnerReference) -> bool {
        let group = owner.api_version.split_once('/').map_or("", |(group, _)| group);
        let namespace = object.metadata.namespace.as_deref().unwrap_or_default();
        self.is_in_status(group, &owner.kind, namespace, &owner.name)
    }

    /// Returns true if an Application's status lists this object, in `namespace` or without one, as compared with Git. An object
    /// that the AppProject forbids is listed with another sync status.
    fn is_in_status(&self, group: &str, kind: &str, namespace: &str, name: &str) -> bool {
        self.applications.all().iter().any(|application| {
            // Searching the text is much cheaper than parsing it, and few Applications have the kind.
            let has_kind = application.status.as_ref().is_some_and(|status| status.text().contains(kind));
            has_kind
                && Application::of(application).status().resources().any(|listed| {
                    (listed.group(), listed.kind(), listed.name()) == (group, kind, name)
                        && ["", namespace].contains(&listed.namespace())
                        && listed.sync_status().is_some_and(|sync| sync.is_compared())
                })
        })
    }

    /// Returns true if the object belongs to an Application, or if an owner does, up to [`GENERATIONS`] levels above it. Parents
    /// that Argo CD's tree shows without an owner reference count as owners.
    async fn belongs(&self, tracking: &Tracking, object: Candidate) -> Result<bool, Refusal> {
        let is_managed = |object: &Candidate| {
            tracking.application(&object.metadata).is_some_and(|name| self.is_application(name))
                || self.is_managed_crd(object)
        };
        // The first generation is the object itself.
        let mut generation = vec![object];
        for _ in 0..=GENERATIONS {
            if generation.iter().any(is_managed) {
                return Ok(true);
            }
            let mut owners = Vec::new();
            for object in &generation {
                for owner in object.metadata.owner_references.iter().flatten().take(OWNERS) {
                    match self.owner(object, owner).await {
                        Ok(found) => owners.extend(found),
                        Err(error) if is_forbidden(&error) && self.is_listed_owner(object, owner) => {
                            return Ok(true);
                        }
                        Err(error) => return Err(refused(&error)),
                    }
                }
                owners.extend(self.unnamed_parents(object).await.map_err(|error| refused(&error))?);
            }
            generation = owners;
            generation.truncate(OWNERS);
        }
        Ok(false)
    }

    /// Returns the parents that Argo CD's tree shows although the object does not name them as owners: the Service of Endpoints,
    /// the StatefulSet of a volume claim, and the OperatorGroup of an OLM ClusterServiceVersion.
    async fn unnamed_parents(&self, object: &Candidate) -> Result<Vec<Candidate>, kube::Error> {
        let namespace = object.metadata.namespace.as_deref().unwrap_or_default();
        let name = object.metadata.name.as_deref().unwrap_or_default();
        let mut parents = Vec::new();
        match (object.group.as_str(), object.plural.as_str()) {
            ("", "endpoints") => {
                let resource = ApiResource::erase::<Service>(&());
                let service = self.api(&resource, namespace).get_metadata_opt(name).await?;
                parents.extend(service.map(|service| Candidate::new(&resource, service.metadata)));
            }
            ("", "persistentvolumeclaims") => {
                let resource = ApiResource::erase::<StatefulSet>(&());
                for (template, set) in claim_origins(name).take(OWNERS) {
                    let Some(set) = self.api(&resource, namespace).get_opt(set).await? else { continue };
                    let templates = set.at(&["spec", "volumeClaimTemplates"]).and_then(Value::as_array);
                    if templates.into_iter().flatten().any(|known| known["metadata"]["name"] == template) {
                        parents.push(Candidate::new(&resource, set.metadata));
                    }
                }
            }
            ("operators.coreos.com", "clusterserviceversions") => {
                parents.extend(self.operator_group(&object.metadata, namespace).await?);
            }
            _ => {}
        }
        Ok(parents)
    }

    /// Returns the OperatorGroup that an annotation of a ClusterServiceVersion names, if it exists.
    async fn operator_group(
        &self,
        object: &ObjectMeta,
        namespace: &str,
    ) -> Result<Option<Candidate>, kube::Error> {
        let kind = GroupVersionKind::gvk("operators.coreos.com", "v1", "OperatorGroup");
        let Some(DiscoveredKind { resource, .. }) = self.discover(kind).await? else { return Ok(None) };
        let name = object.annotations.as_ref().and_then(|annotations| annotations.get("olm.operatorGroup"));
        // With one of these characters, the name would be a path to another object.
        let Some(name) = name.filter(|name| !name.contains(['/', '?', '#', '%'])) else { return Ok(None) };
        let group = self.api(&resource, namespace).get_metadata_opt(name).await?;
        Ok(group.map(|group| Candidate::new(&resource, group.metadata)))
    }

    fn api(&self, resource: &ApiResource, namespace: &str) -> Api<Object> {
        if namespace.is_empty() {
            Api::all_with(self.client.clone(), resource)
        } else {
            Api::namespaced_with(self.client.clone(), namespace, resource)
        }
    }

    /// Reads an owner of `object`. Returns `None` if it is gone, or was replaced by another object of the same name.
    async fn owner(
        &self,
        object: &Candidate,
        owner: &OwnerReference,
    ) -> Result<Option<Candidate>, kube::Error> {
        let Some((resource, api)) = self.api_of(&object.metadata, owner).await? else { return Ok(None) };
        let found = api.get_metadata_opt(&owner.name).await?;
        let found = found.filter(|found| found.metadata.uid.as_ref() == Some(&owner.uid));
        Ok(found.map(|found| Candidate::new(&resource, found.metadata)))
    }

    /// Returns the resource and the API with which an owner of `object` can be read, or `None` if the API server lacks its kind.
    async fn api_of(
        &self,
        object: &ObjectMeta,
        owner: &OwnerReference,
    ) -> Result<Option<(ApiResource, Api<Object>)>, kube::Error> {
        let (group, version) = owner.api_version.split_once('/').unwrap_or(("", &owner.api_version));
        let kind = GroupVersionKind::gvk(group, version, &owner.kind);
        let Some(DiscoveredKind { resource, is_namespaced }) = self.discover(kind).await? else {
            return Ok(None);
        };
        let namespace = if is_namespaced { object.namespace.as_deref().unwrap_or_default() } else { "" };
        let api = self.api(&resource, namespace);
        Ok(Some((resource, api)))
    }

    /// Looks a kind up in the cache, or else by API discovery. Returns `None` if the API server does not have the kind.
    async fn discover(&self, kind: GroupVersionKind) -> Result<Option<DiscoveredKind>, kube::Error> {
        if let Some(known) = self.kinds.lock().get(&kind) {
            return Ok(Some(known.clone()));
        }
        let found = match discovery::pinned_kind(&self.client, &kind).await {
            Ok((resource, capabilities)) => {
                DiscoveredKind { resource, is_namespaced: capabilities.scope == Scope::Namespaced }
            }
            Err(kube::Error::Discovery(DiscoveryError::MissingKind(_))) => return Ok(None),
            Err(error) if is_not_found(&error) => return Ok(None),
            Err(error) => return Err(error),
        };
        let mut kinds = self.kinds.lock();
        if kinds.len() >= KINDS {
            kinds.clear();
        }
        kinds.insert(kind, found.clone());
        Ok(Some(found))
    }
}

/// Returns each pair of a template's and a StatefulSet's name from which Kubernetes may have made a volume claim. The claim's name
/// is `TEMPLATE-SET-NUMBER`, and both names can contain hyphens.
fn claim_origins(claim: &str) -> impl Iterator<Item = (&str, &str)> {
    let numbered = claim.rsplit_once('-').filter(|(_, number)| number.parse::<u32>().is_ok());
    let names = numbered.map_or("", |(names, _)| names);
    let parts = names.match_indices('-').map(|(at, _)| names.split_at(at));
    parts.filter_map(|(template, set)| Some((template, set.strip_prefix('-').filter(|set| !set.is_empty())?)))
}

/// Converts an error of the agent's check into a refusal. An answer of the API server is passed on, because the caller's own request
/// would fail in the same way.
fn refused(error: &kube::Error) -> Refusal {
    let (code, why) = match error {
        kube::Error::Api(status) => (StatusCode::from_u16(status.code).ok(), status.message.clone()),
        other => (None, format!("the agent cannot check whether this belongs to an application: {other}")),
    };
    Refusal::new(code.unwrap_or(StatusCode::BAD_GATEWAY), "api_server", why)
}
