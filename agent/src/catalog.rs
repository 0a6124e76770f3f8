//! The agent's part in the edge catalog, besides the keys of the fleet. It meets the catalog only at the API server.

mod exports;
mod link;

use std::sync::Arc;

use kube::Api;
use tiphys_core::model::catalog::NAMESPACE;
use tiphys_sync::session::pump::SharedOutbox;
use tiphys_sync::session::topic::Topic;
use tokio_util::sync::CancellationToken;

use self::exports::ExportsTopic;
use self::link::LinkTopic;
use crate::component::Component;

pub(crate) struct Catalog {
    client: kube::Client,
    link: Arc<LinkTopic>,
    exports: Arc<ExportsTopic>,
}

impl Catalog {
    pub(crate) fn new(client: kube::Client, outbox: Arc<SharedOutbox>) -> Self {
        Self { client, link: Arc::default(), exports: Arc::new(ExportsTopic::new(outbox)) }
    }
}

#[tonic::async_trait]
impl Component for Catalog {
    async fn run(&self, cancel: CancellationToken) {
        let renew = self.link.renew(Api::namespaced(self.client.clone(), NAMESPACE));
        let follow = Arc::clone(&self.exports).follow(Api::namespaced(self.client.clone(), NAMESPACE));
        cancel.run_until_cancelled(futures::future::join(renew, follow)).await;
    }

    fn topics(self: Arc<Self>) -> Vec<Arc<dyn Topic>> {
        vec![self.link.clone(), self.exports.clone()]
    }
}
