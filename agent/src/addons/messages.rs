//! Messages between clusters: CloudEvents that workloads post to this agent, and those that it posts to its cluster's sink.
//!
//! ```text
//! workload ─▶ port ─▶ outbound ─▶ sender ══ gRPC ══▶ principal ══ tunnel ══▶ sink ─▶ workload
//!                                    ▲                                         │
//!                                    └──────────────── receipt ────────────────┘
//! ```
//!
//! Only the sending agent has queues, one for each receiver. It sends one batch of a queue at a time, and removes messages when
//! their receipt arrives. Neither direction uses the event stream, so messages never wait in front of a spec or a status.

mod cloud_event;
pub(crate) mod metrics;
pub(crate) mod options;
mod outbound;
mod port;
mod principal;
mod queues;
mod sender;
mod sink;

use std::sync::Arc;

use http::Uri;
use parking_lot::Mutex;
use tiphys_core::security::secret::Secret;
use tiphys_sync::session::topic::Topic;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use self::metrics::Metrics;
use self::outbound::Outbound;
use self::port::Port;
use self::principal::PrincipalClient;
use self::sender::Sender;
pub(crate) use self::sink::Sink;
use crate::component::{Component, Context};
use crate::fleet::sessions::Link;

/// The two ends at which workloads meet the agent. The default has neither, which turns messages off.
#[derive(Debug, Default)]
pub struct MessagesConfig {
    /// The port at which workloads post messages, or `None` if they cannot send any.
    pub listener: Option<TcpListener>,
    /// The bearer token that the port requires, or `None` if it requires none.
    pub token: Option<Secret>,
    /// The URL to which received messages are posted, or `None` if this cluster receives none.
    pub sink: Option<Uri>,
}

/// The component that sends and receives messages. An agent with only a sink sends, too: the sink's answers.
pub(crate) struct Messages<L> {
    /// The bound port, until `run` takes it.
    listener: Mutex<Option<TcpListener>>,
    port: Arc<Port<L>>,
    sender: Sender<L>,
    sink: Option<Arc<Sink>>,
}

impl<L: Link> Messages<L> {
    /// Creates the component, or returns `None` if `config` has neither a port nor a sink.
    pub(crate) fn new(
        context: &Context,
        metrics: Metrics,
        config: MessagesConfig,
        link: Arc<L>,
    ) -> Option<Self> {
        let MessagesConfig { listener, token, sink } = config;
        if listener.is_none() && sink.is_none() {
            return None;
        }
        let outbound = Arc::new(Outbound::new(metrics));
        let client =
            Arc::new(PrincipalClient::new(link, context.connected(), Arc::clone(context.principal())));
        Some(Self {
            listener: Mutex::new(listener),
            port: Arc::new(Port::new(token.as_ref(), Arc::clone(&client), Arc::clone(&outbound))),
            sink: sink.map(|url| Arc::new(Sink::new(url, Arc::clone(&outbound)))),
            sender: Sender::new(client, outbound, Arc::clone(context.principal().outbox())),
        })
    }

    /// Returns the handler of the batches that arrive in the tunnel, or `None` if this cluster has no sink.
    pub(crate) fn tunnel_host(&self) -> Option<Arc<Sink>> {
        self.sink.clone()
    }
}

#[tonic::async_trait]
impl<L: Link> Component for Messages<L> {
    async fn run(&self, cancel: CancellationToken) {
        let listener = self.listener.lock().take();
        let serving = async {
            if let Some(listener) = listener {
                Arc::clone(&self.port).serve(listener, &cancel).await;
            }
        };
        tokio::join!(serving, cancel.run_until_cancelled(self.sender.run()));
        self.sender.log_unsent();
    }

    fn topics(self: Arc<Self>) -> Vec<Arc<dyn Topic>> {
        vec![self.sender.topic()]
    }
}
