//! Sends the principal this cluster's exports, which are the services and keys that its edge catalog offers to other clusters,
//! and tells the catalog whether the agent is connected.
//!
//! The agent meets the catalog only at the API server. Fleet-wide keys are synchronised like any other kind, in `sync`.

mod datacenter;
mod link;
pub(crate) mod options;
mod reports;

use std::sync::Arc;

use futures::future::{join_all, join3};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use tiphys_model::catalog::NAMESPACE;
use tiphys_sync::session::topic::Topic;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::link::LinkTopic;
use self::reports::{ConfigMapReporter, EXPORTS, USES};
use crate::component::{Component, Context};
use crate::fleet::sessions::principal::Principal;

/// The component that sends the principal the exports and look-ups of this cluster's edge catalog, and renews the Lease that
/// tells the catalog that the agent is connected. It exists only with `--catalog`, and does not receive fleet-wide keys: `sync`
/// does.
pub(crate) struct Catalog {
    client: kube::Client,
    principal: Arc<Principal>,
    /// The value is true while the agent has a session with a principal.
    connected: watch::Receiver<bool>,
    /// Renews the Lease that tells the catalog that the agent is connected.
    link: Arc<LinkTopic>,
    /// Reports the services and keys that this cluster offers to others.
    exports: ConfigMapReporter,
    /// Reports this cluster's look-ups of other clusters.
    uses: ConfigMapReporter,
}

impl Catalog {
    pub(crate) fn new(context: &Context) -> Self {
        let outbox = context.principal().outbox();
        let exports = ConfigMapReporter::new(EXPORTS, Arc::clone(outbox));
        let uses = ConfigMapReporter::new(USES, Arc::clone(outbox));
        Self {
            client: context.client(),
            principal: Arc::clone(context.principal()),
            connected: context.connected(),
            link: Arc::default(),
            exports,
            uses,
        }
    }
}

#[tonic::async_trait]
impl Component for Catalog {
    async fn run(&self, cancel: CancellationToken) {
        let renew = self.link.renew(Api::namespaced(self.client.clone(), NAMESPACE));
        let maps = Api::<ConfigMap>::namespaced(self.client.clone(), NAMESPACE);
        let compare_names = datacenter::follow(maps.clone(), &self.principal, self.connected.clone());
        let follow = join_all([self.exports.follow(maps.clone()), self.uses.follow(maps)]);
        cancel.run_until_cancelled(join3(renew, follow, compare_names)).await;
    }

    fn topics(self: Arc<Self>) -> Vec<Arc<dyn Topic>> {
        vec![self.link.clone(), self.exports.topic.clone(), self.uses.topic.clone()]
    }
}
