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
use tiphys_core::model::api_request::ResourcePath;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::packed_json::PackedJson;
use tiphys_core::model::{Kind, Object, ResourceKey};
use tiphys_kube::informer::Store;
use tiphys_net::http::refusal::Refusal;
use tiphys_sync::protocol::tracking::Tracking;
use tokio::sync::watch;

use super::forbidden;
use super::policy::OPENED_BY;
use super::template::TemplateKind;
use crate::argocd_settings::ArgoCdSettings;

/// Levels of owners that are checked. A CronJob's pod needs three.
const GENERATIONS: usize = 5;
/// Owners that are checked per object and level.
const OWNERS: usize = 10;
/// Limit of cached kinds.
const KINDS: usize = 1000;

/// Checks objects with requests to the API server.
pub(crate) struct ApplicationObjects {
    client: Client,
    /// Argo CD's namespace.
    namespace: String,
    applications: Store,
    settings: watch::Receiver<Option<ArgoCdSettings>>,
    /// Resources from discovery; the flag is true for namespaced ones.
    kinds: Mutex<HashMap<GroupVersionKind, (ApiResource, bool)>>,
}

/// An object whose application is looked for.
struct Found {
    /// API group and plural name of its kind.
    kind: (String, String),
    metadata: ObjectMeta,
}

impl Found {
    fn new(resource: &ApiResource, metadata: ObjectMeta) -> Self {
        Self { kind: (resource.group.clone(), resource.plural.clone()), metadata }
    }
}

impl ApplicationObjects {
    pub(crate) fn new(
        client: Client,
        namespace: String,
        applications: Store,
        settings: watch::Receiver<Option<ArgoCdSettings>>,
    ) -> Self {
        Self { client, namespace, applications, settings, kinds: Mutex::default() }
    }

    /// Refuses an object that does not belong to an application.
    pub(super) async fn check(&self, path: &ResourcePath) -> Result<(), Refusal> {
        let kind = GroupVersionKind::gvk(&path.group, &path.version, "");
        let resource = ApiResource::from_gvk_with_plural(&kind, &path.resource);
        // Paths of Namespace objects repeat the name as the namespace, but the objects are cluster-scoped.
        let namespace = if path.resource == "namespaces" { "" } else { path.namespace.as_str() };
        let tracking = self.tracking()?;
        let api = self.api(&resource, namespace);
        let found = api.get_metadata(&path.name).await.map_err(|error| refused(&error))?;
        if self.belongs(&tracking, Found::new(&resource, found.metadata)).await? {
            return Ok(());
        }
        Err(forbidden(format!(
            "{} {} belongs to no application, neither itself nor an owner of it; {OPENED_BY}",
            path.resource, path.name
        )))
    }

    /// Refuses a new object, unless it is made from an owner that belongs to an application. Returns the object as it was
    /// checked: where the original JSON repeats a field, an API server could read another value.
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
            let template = templates.iter().find(|it| group == path.group && it.name() == owner.kind);
            let Some(template) = template else { continue };
            let Some((resource, api)) =
                self.api_of(&new.metadata, owner).await.map_err(|error| refused(&error))?
            else {
                continue;
            };
            let found = api.get_opt(&owner.name).await.map_err(|error| refused(&error))?;
            if let Some(found) = found.filter(|found| found.metadata.uid.as_ref() == Some(&owner.uid))
                && template.makes(&found, &new)
                && self.belongs(&tracking, Found::new(&resource, found.metadata)).await?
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

    fn tracking(&self) -> Result<Tracking, Refusal> {
        match self.settings.borrow().clone().unwrap_or_default().tracking {
            Tracking::Unknown(method) => Err(forbidden(format!(
                "argo cd's tracking method {method:?} is unknown to the agent, so it cannot tell which objects belong to an application"
            ))),
            known => Ok(known),
        }
    }

    /// True if this cluster has an Application that is called so in the marks of its objects.
    fn is_application(&self, name: &str) -> bool {
        let (namespace, name) = name.split_once('_').unwrap_or((&self.namespace, name));
        self.applications.get(&ResourceKey::new(Kind::Application, namespace, name)).is_some()
    }

    /// True if Argo CD manages this CRD: it does not mark CRDs, but its Applications list them. The status is
    /// another one if the AppProject forbids the CRD.
    fn is_managed_definition(&self, object: &Found) -> bool {
        let (group, resource) = (object.kind.0.as_str(), object.kind.1.as_str());
        let is_listed = |listed: &Value| {
            listed["group"] == group
                && listed["kind"] == "CustomResourceDefinition"
                && listed["name"].as_str() == object.metadata.name.as_deref()
                && (listed["status"] == "Synced" || listed["status"] == "OutOfSync")
        };
        (group, resource) == ("apiextensions.k8s.io", "customresourcedefinitions")
            && self.applications.all().iter().any(|application| {
                let has_any = |status: &PackedJson| status.text().contains("CustomResourceDefinition");
                let status = application.status.as_ref().filter(|status| has_any(status));
                let listed = status.and_then(|status| status.parse(&["resources"]));
                listed.iter().filter_map(Value::as_array).flatten().any(is_listed)
            })
    }

    /// Returns true if the object or one of its owners belongs to an application.
    async fn belongs(&self, tracking: &Tracking, object: Found) -> Result<bool, Refusal> {
        let mut generation = vec![object];
        // The first turn is about the object itself.
        for _ in 0..=GENERATIONS {
            let is_managed = |object: &Found| {
                tracking.application(&object.metadata).is_some_and(|name| self.is_application(name))
                    || self.is_managed_definition(object)
            };
            if generation.iter().any(is_managed) {
                return Ok(true);
            }
            let mut owners = Vec::new();
            for object in &generation {
                for owner in object.metadata.owner_references.iter().flatten().take(OWNERS) {
                    owners.extend(self.owner(object, owner).await.map_err(|error| refused(&error))?);
                }
                owners.extend(self.unnamed_parents(object).await.map_err(|error| refused(&error))?);
            }
            generation = owners;
            generation.truncate(OWNERS);
        }
        Ok(false)
    }

    /// Returns the parents that Argo CD's tree shows although the object does not name them as owners: the Service of
    /// Endpoints, the StatefulSet of a volume claim, and the OperatorGroup of what OLM installs.
    async fn unnamed_parents(&self, object: &Found) -> Result<Vec<Found>, kube::Error> {
        let text = |text: &Option<String>| text.clone().unwrap_or_default();
        let (namespace, name) = (text(&object.metadata.namespace), text(&object.metadata.name));
        let mut parents = Vec::new();
        match (object.kind.0.as_str(), object.kind.1.as_str()) {
            ("", "endpoints") => {
                let resource = ApiResource::erase::<Service>(&());
                let service = self.api(&resource, &namespace).get_metadata_opt(&name).await?;
                parents.extend(service.map(|service| Found::new(&resource, service.metadata)));
            }
            ("", "persistentvolumeclaims") => {
                let resource = ApiResource::erase::<StatefulSet>(&());
                for (template, set) in claim_origins(&name).take(OWNERS) {
                    let Some(set) = self.api(&resource, &namespace).get_opt(set).await? else { continue };
                    let templates = set.at(&["spec", "volumeClaimTemplates"]).and_then(Value::as_array);
                    if templates.into_iter().flatten().any(|known| known["metadata"]["name"] == template) {
                        parents.push(Found::new(&resource, set.metadata));
                    }
                }
            }
            ("operators.coreos.com", "clusterserviceversions") => {
                let annotations = object.metadata.annotations.as_ref();
                let group = annotations.and_then(|annotations| annotations.get("olm.operatorGroup"));
                // It would be a path to another object.
                let group = group.filter(|name| !name.contains(['/', '?', '#', '%']));
                let kind = GroupVersionKind::gvk("operators.coreos.com", "v1", "OperatorGroup");
                if let (Some(group), Some((resource, _))) = (group, self.resource(kind).await?) {
                    let group = self.api(&resource, &namespace).get_metadata_opt(group).await?;
                    parents.extend(group.map(|group| Found::new(&resource, group.metadata)));
                }
            }
            _ => {}
        }
        Ok(parents)
    }

    fn api(&self, resource: &ApiResource, namespace: &str) -> Api<Object> {
        if namespace.is_empty() {
            Api::all_with(self.client.clone(), resource)
        } else {
            Api::namespaced_with(self.client.clone(), namespace, resource)
        }
    }

    /// Returns the owner, unless it was replaced by another object of the same name.
    async fn owner(&self, object: &Found, owner: &OwnerReference) -> Result<Option<Found>, kube::Error> {
        let Some((resource, api)) = self.api_of(&object.metadata, owner).await? else { return Ok(None) };
        let found = api.get_metadata_opt(&owner.name).await?;
        let found = found.filter(|found| found.metadata.uid.as_ref() == Some(&owner.uid));
        Ok(found.map(|found| Found::new(&resource, found.metadata)))
    }

    /// Returns the API of an owner's kind; `None` if the API server has no such kind.
    async fn api_of(
        &self,
        object: &ObjectMeta,
        owner: &OwnerReference,
    ) -> Result<Option<(ApiResource, Api<Object>)>, kube::Error> {
        let (group, version) = owner.api_version.split_once('/').unwrap_or(("", &owner.api_version));
        let kind = GroupVersionKind::gvk(group, version, &owner.kind);
        let Some((resource, is_namespaced)) = self.resource(kind).await? else { return Ok(None) };
        let namespace = object.namespace.as_deref().filter(|_| is_namespaced).unwrap_or_default();
        let api = self.api(&resource, namespace);
        Ok(Some((resource, api)))
    }

    /// Returns the resource of a kind, and true if it is namespaced.
    async fn resource(&self, kind: GroupVersionKind) -> Result<Option<(ApiResource, bool)>, kube::Error> {
        if let Some(known) = self.kinds.lock().get(&kind) {
            return Ok(Some(known.clone()));
        }
        let found = match discovery::pinned_kind(&self.client, &kind).await {
            Ok((resource, capabilities)) => (resource, capabilities.scope == Scope::Namespaced),
            Err(kube::Error::Discovery(DiscoveryError::MissingKind(_))) => return Ok(None),
            Err(kube::Error::Api(status)) if status.code == 404 => return Ok(None),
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

/// Templates and StatefulSets from which Kubernetes may have made a volume claim: its name is `TEMPLATE-SET-NUMBER`.
fn claim_origins(claim: &str) -> impl Iterator<Item = (&str, &str)> {
    let numbered = claim.rsplit_once('-').filter(|(_, number)| number.parse::<u32>().is_ok());
    let names = numbered.map_or("", |(names, _)| names);
    let parts = names.match_indices('-').map(|(at, _)| names.split_at(at));
    parts.filter_map(|(template, set)| Some((template, set.strip_prefix('-').filter(|set| !set.is_empty())?)))
}

/// The caller gets the API server's answer to the agent's check, as its own request would fail in the same way.
fn refused(error: &kube::Error) -> Refusal {
    let (code, why) = match error {
        kube::Error::Api(status) => (StatusCode::from_u16(status.code).ok(), status.message.clone()),
        other => (None, format!("the agent cannot check whether this belongs to an application: {other}")),
    };
    Refusal::new(code.unwrap_or(StatusCode::BAD_GATEWAY), "api_server", why)
}
