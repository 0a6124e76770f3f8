//! The agent's part in the edge catalog, besides the keys of the fleet. It meets the catalog only at the API server.

mod exports;
mod link;

use std::sync::Arc;

use kube::Api;
use tiphys_shared::model::catalog::NAMESPACE;
use tiphys_shared::process::tasks::Tasks;
use tiphys_shared::session::pump::SharedOutbox;
use tiphys_shared::session::topic::Topic;
use tokio_util::sync::CancellationToken;

use self::exports::ExportsTopic;
use self::link::LinkTopic;

/// Starts the tasks, and returns their topics.
pub(crate) fn start(
    client: &kube::Client,
    outbox: &Arc<SharedOutbox>,
    tasks: &Tasks,
    stop: &CancellationToken,
) -> [Arc<dyn Topic>; 2] {
    let (link, exports) = (Arc::new(LinkTopic::default()), Arc::new(ExportsTopic::new(Arc::clone(outbox))));
    let renew = link.renew(Api::namespaced(client.clone(), NAMESPACE));
    let follow = Arc::clone(&exports).follow(Api::namespaced(client.clone(), NAMESPACE));
    tasks.spawn(stop.clone().run_until_cancelled_owned(Box::pin(renew)));
    tasks.spawn(stop.clone().run_until_cancelled_owned(Box::pin(follow)));
    [link, exports]
}
