//! This agent's copies in other namespaces than its own. If its namespace has none, the agent was started in the wrong one.
//! Otherwise they were left behind when destination-based mapping was switched off.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SelfSubjectAccessReview, SelfSubjectAccessReviewSpec,
};
use kube::Client;
use kube::api::{Api, ListParams, PostParams};
use kube::core::Request;
use tiphys_core::model::argocd::annotation;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Kind, Mode, Object, ResourceKey, SourceUid};
use tiphys_core::process::retry::{FOREVER, QUICK, retry_with};
use tiphys_core::process::work_queue::WorkQueue;
use tiphys_kube::client::is_transient;
use tiphys_kube::kinds;
use tiphys_kube::lists::{Identity, list_fields};
use tiphys_sync::backend::Backend;
use tiphys_sync::protocol::mirror::{Deletion, Desired};
use tiphys_sync::protocol::ownership;
use tiphys_sync::protocol::resync::digest::Scope;
use tokio_util::sync::CancellationToken;

use super::outbound::Outbound;
use crate::component::Component;

const WORKERS: usize = 4;
/// Pause before a copy is checked again.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// A copy in another namespace.
#[derive(Debug)]
pub(crate) struct OtherCopy {
    /// The agent that it was made for.
    pub(crate) agent: String,
    pub(crate) key: ResourceKey,
    pub(crate) uid: SourceUid,
    pub(crate) control_plane: String,
}

/// The Applications of all namespaces; none if this agent may not list them. Asking for the permission first keeps refusals out of
/// the cluster's audit log, because most agents lack it.
async fn list_everywhere(client: &Client) -> kube::Result<Vec<Identity>> {
    let (group, _, _, resource) = Kind::Application.info().api;
    let [group, resource, verb] = [group, resource, "list"].map(|text| Some(text.to_owned()));
    let attributes = ResourceAttributes { group, resource, verb, ..ResourceAttributes::default() };
    let spec = SelfSubjectAccessReviewSpec { resource_attributes: Some(attributes), ..Default::default() };
    let review = SelfSubjectAccessReview { spec, ..SelfSubjectAccessReview::default() };
    let answer = Api::all(client.clone()).create(&PostParams::default(), &review).await?;
    if !answer.status.is_some_and(|status| status.allowed) {
        return Ok(Vec::new());
    }
    let applications = kinds::api(client, Kind::Application, None);
    Ok(list_fields(&applications, ListParams::default(), Request::list_metadata).await?.0)
}

pub(crate) struct OtherNamespaces {
    outbound: Arc<Outbound>,
    client: Client,
    elsewhere: WorkQueue<ResourceKey, SourceUid>,
}

#[tonic::async_trait]
impl Component for OtherNamespaces {
    /// Deletes queued copies, but not their workloads, as soon as the agent's namespace has a copy of the same original.
    async fn run(&self, cancel: CancellationToken) {
        let backend = &Backend::new(self.client.clone());
        let work = |key: ResourceKey, uid: SourceUid| async move {
            let is_of_same = |copy: &Object| copy.source_uid().as_ref() == Some(&uid);
            let own = ResourceKey::new(key.kind, &*self.outbound.principal.namespaces.own, &*key.name);
            if !self.outbound.reconciler.stores.of(key.kind).get(&own).is_some_and(|own| is_of_same(&own)) {
                return false;
            }
            tracing::warn!(%key, "removing this agent's copy in another namespace without its resources");
            let absent = Desired::Absent(Deletion {
                released: true,
                is_elsewhere: true,
                ..Deletion::keeping_workload(uid.clone())
            });
            let decide = |existing: Option<&Object>| {
                let copy = existing.filter(|copy| is_of_same(copy));
                let policy = self.outbound.reconciler.rules.policy;
                ownership::decide(key.kind, Scope::Spec, copy, Some(&absent), policy, &|| false)
            };
            let deleted = async { backend.reconcile(&key, backend.get(&key).await?, decide).await };
            if let Err(error) = deleted.await {
                tracing::warn!(%key, %error, "cannot remove a copy in another namespace; retrying");
                return false;
            }
            true
        };
        self.elsewhere.run(WORKERS, RETRY_DELAY, cancel, work).await;
    }
}

impl OtherNamespaces {
    pub(crate) fn new(outbound: Arc<Outbound>, client: Client) -> Self {
        Self { outbound, client, elsewhere: WorkQueue::default() }
    }

    /// Lists the copies in other namespaces. Returns none if this agent may not see them, or keeps the namespaces of the
    /// control plane.
    pub(crate) async fn copies_elsewhere(&self) -> Vec<OtherCopy> {
        let namespaces = &self.outbound.principal.namespaces;
        if self.outbound.principal.mode == Mode::Autonomous || namespaces.keep_namespaces {
            return Vec::new();
        }
        let warn = |error: &kube::Error, _| tracing::warn!(%error, "cannot list the Applications of other namespaces; retrying");
        let listed = retry_with(QUICK, FOREVER, is_transient, warn, || list_everywhere(&self.client)).await;
        let listed = listed.unwrap_or_else(|error| {
            tracing::debug!(%error, "this agent may not list the Applications of other namespaces");
            Vec::new()
        });
        let copy = |Identity { metadata }: Identity| {
            let annotation = |name| metadata.annotations.as_ref()?.get(name).cloned();
            let namespace = metadata.namespace.filter(|namespace| *namespace != namespaces.own)?;
            Some(OtherCopy {
                agent: annotation(annotation::AGENT)?,
                key: ResourceKey::new(Kind::Application, namespace, metadata.name),
                uid: SourceUid(annotation(annotation::SOURCE_UID)?),
                control_plane: annotation(annotation::PRINCIPAL_UID)?,
            })
        };
        listed.into_iter().filter_map(copy).collect()
    }

    /// Queues the copies of this agent for their deletion. Call this when the principal has accepted the agent.
    pub(crate) fn queue_copies_elsewhere(&self, copies: Vec<OtherCopy>) {
        let own = self.outbound.principal.agent_name.get();
        for copy in copies.into_iter().filter(|copy| own.as_deref() == Some(&*copy.agent)) {
            tracing::warn!(
                key = %copy.key,
                "keeping a copy from destination-based mapping until this agent's namespace has one of the same original"
            );
            self.elsewhere.enqueue(copy.key, copy.uid);
        }
    }
}
