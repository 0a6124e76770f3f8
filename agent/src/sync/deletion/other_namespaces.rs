//! Finds and removes this agent's copies in other namespaces than its own.
//!
//! If its own namespace has no copies, the agent was started in the wrong one. Otherwise they were left behind when
//! destination-based mapping was switched off.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SelfSubjectAccessReview, SelfSubjectAccessReviewSpec,
};
use kube::Client;
use kube::api::{Api, ListParams, PostParams};
use kube::core::Request;
use tiphys_core::process::retry::{FOREVER, QUICK, retry_with};
use tiphys_core::process::work_queue::WorkQueue;
use tiphys_kube::client::is_transient;
use tiphys_kube::kinds;
use tiphys_kube::lists::{Identity, list_fields};
use tiphys_model::argocd::annotation;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Mode, Object, ResourceKey, SourceUid};
use tiphys_rules::sync::mirror::{Deletion, Desired};
use tiphys_rules::sync::ownership;
use tiphys_rules::sync::resync::digest::Scope;
use tiphys_sync::backend::Backend;
use tokio_util::sync::CancellationToken;

use crate::component::Component;
use crate::sync::outbound::Outbound;

/// The number of copies that are removed at the same time.
const WORKERS: usize = 4;
/// The delay before a copy that could not be removed yet is checked again.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The copy of an Application in another namespace than the agent's.
#[derive(Debug)]
pub(crate) struct OtherCopy {
    /// The name of the agent that the copy was made for.
    pub(crate) agent: String,
    pub(crate) key: ResourceKey,
    /// The UID of the original.
    pub(crate) uid: SourceUid,
    /// The UID of the control plane that the copy came from.
    pub(crate) control_plane: String,
}

impl OtherCopy {
    /// Reads a listed Application. Returns `None` if it is in `own_namespace`, or lacks the annotations of a copy.
    fn of(Identity { metadata }: Identity, own_namespace: &str) -> Option<Self> {
        let annotation = |name| metadata.annotations.as_ref()?.get(name).cloned();
        let namespace = metadata.namespace.filter(|namespace| namespace != own_namespace)?;
        Some(Self {
            agent: annotation(annotation::AGENT)?,
            key: ResourceKey::new(Kind::Application, namespace, metadata.name),
            uid: SourceUid(annotation(annotation::SOURCE_UID)?),
            control_plane: annotation(annotation::PRINCIPAL_UID)?,
        })
    }
}

/// Lists the metadata of the Applications in all namespaces, or returns an empty list if RBAC does not allow that. It asks for
/// the permission first, which keeps refusals out of the cluster's audit log, because most agents lack it.
async fn list_everywhere(client: &Client) -> kube::Result<Vec<Identity>> {
    let (group, _, _, resource) = Kind::Application.info().api;
    let attributes = ResourceAttributes {
        group: Some(group.to_owned()),
        resource: Some(resource.to_owned()),
        verb: Some("list".to_owned()),
        ..ResourceAttributes::default()
    };
    let spec = SelfSubjectAccessReviewSpec { resource_attributes: Some(attributes), ..Default::default() };
    let review = SelfSubjectAccessReview { spec, ..SelfSubjectAccessReview::default() };
    let answer = Api::all(client.clone()).create(&PostParams::default(), &review).await?;
    if !answer.status.is_some_and(|status| status.allowed) {
        return Ok(Vec::new());
    }
    let applications = kinds::api(client, Kind::Application, None);
    let (listed, _) = list_fields(&applications, ListParams::default(), Request::list_metadata).await?;
    Ok(listed)
}

/// The component that deletes the copies which this agent has left in other namespaces before destination-based mapping was
/// switched off. Their workloads stay, and each copy stays until the agent's own namespace has one of the same original.
pub(crate) struct OtherNamespaces {
    outbound: Arc<Outbound>,
    client: Client,
    /// The copies that wait for their removal, each with the UID of its original.
    elsewhere: WorkQueue<ResourceKey, SourceUid>,
}

#[tonic::async_trait]
impl Component for OtherNamespaces {
    /// Deletes queued copies, but not their workloads, as soon as the agent's namespace has a copy of the same original.
    async fn run(&self, cancel: CancellationToken) {
        let backend = &Backend::new(self.client.clone());
        let work = |key: ResourceKey, uid: SourceUid| self.remove_copy(backend, key, uid);
        self.elsewhere.run(WORKERS, RETRY_DELAY, cancel, work).await;
    }
}

impl OtherNamespaces {
    pub(crate) fn new(outbound: Arc<Outbound>, client: Client) -> Self {
        Self { outbound, client, elsewhere: WorkQueue::default() }
    }

    /// Deletes the copy at `key` of the original `uid`, and keeps its workload. Returns false, so that it is retried, if that
    /// fails or if the agent's own namespace has no copy of the same original yet.
    async fn remove_copy(&self, backend: &Backend, key: ResourceKey, uid: SourceUid) -> bool {
        let reconciler = &self.outbound.reconciler;
        let has_same_original = |copy: &Object| copy.source_uid().as_ref() == Some(&uid);
        let own_key = ResourceKey::new(key.kind, self.outbound.principal.namespaces().own(), &*key.name);
        if !reconciler.stores.of(key.kind).get(&own_key).is_some_and(|own| has_same_original(&own)) {
            return false;
        }

        tracing::warn!(%key, "removing this agent's copy in another namespace without its resources");
        let absent = Desired::Absent(Deletion {
            released: true,
            is_elsewhere: true,
            ..Deletion::keeping_workload(uid.clone())
        });
        let decide = |existing: Option<&Object>| {
            let copy = existing.filter(|copy| has_same_original(copy));
            ownership::decide(key.kind, Scope::Spec, copy, Some(&absent), reconciler.rules.policy, &|| false)
        };
        let deleted = async { backend.reconcile(&key, backend.get(&key).await?, decide).await };
        if let Err(error) = deleted.await {
            tracing::warn!(%key, %error, "cannot remove a copy in another namespace; retrying");
            return false;
        }
        true
    }

    /// Lists the copies of Applications in other namespaces, including those made for other agents. The list is empty if this
    /// agent is autonomous or maps by destination, or if the API server refuses the list. Waits while the API server is
    /// unavailable.
    pub(crate) async fn copies_elsewhere(&self) -> Vec<OtherCopy> {
        let namespaces = self.outbound.principal.namespaces();
        if self.outbound.principal.mode() == Mode::Autonomous || namespaces.are_kept() {
            return Vec::new();
        }
        let warn = |error: &kube::Error, _| tracing::warn!(%error, "cannot list the Applications of other namespaces; retrying");
        let listed = retry_with(QUICK, FOREVER, is_transient, warn, || list_everywhere(&self.client)).await;
        let listed = listed.unwrap_or_else(|error| {
            tracing::debug!(%error, "this agent may not list the Applications of other namespaces");
            Vec::new()
        });
        listed.into_iter().filter_map(|application| OtherCopy::of(application, namespaces.own())).collect()
    }

    /// Queues the copies of this agent for their deletion. Call this when the principal has accepted the agent.
    pub(crate) fn queue_copies_elsewhere(&self, copies: &[OtherCopy]) {
        let own = self.outbound.principal.agent_name();
        for copy in copies.iter().filter(|copy| own.as_deref() == Some(&*copy.agent)) {
            tracing::warn!(
                key = %copy.key,
                "keeping a copy from destination-based mapping until this agent's namespace has one of the same original"
            );
            self.elsewhere.enqueue(copy.key.clone(), copy.uid.clone());
        }
    }
}
