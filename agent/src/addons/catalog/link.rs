//! Renews the Lease from which the catalog learns whether its fleet-wide keys are current.

use std::time::Duration;

use futures::future::BoxFuture;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::Api;
use kube::api::{ObjectMeta, Patch, PatchParams};
use tiphys_core::process::clock;
use tiphys_kube::client::api_message;
use tiphys_model::catalog::{LINK, LINK_RENEWAL, NAMESPACE};
use tiphys_model::{Event, Target};
use tiphys_sync::session::features::{Feature, Features};
use tiphys_sync::session::topic::{Outcome, Topic};
use tokio::sync::watch;

const FIELD_MANAGER: &str = "tiphys-agent";

/// A topic without events, which notes periodically that the agent is connected. A topic is called only while a session runs, so
/// the Lease's renewals end with the session.
#[derive(Default)]
pub(super) struct LinkTopic {
    /// The last time at which fleet-wide keys could reach this cluster.
    connected: watch::Sender<Timestamp>,
}

impl LinkTopic {
    /// Returns a future that writes each noted time into the Lease. Only the first of several failures in a row is logged.
    pub(super) fn renew(&self, leases: Api<Lease>) -> impl Future<Output = ()> + use<> {
        let mut connected = self.connected.subscribe();
        let mut is_failing = false;
        async move {
            while connected.changed().await.is_ok() {
                let time = *connected.borrow_and_update();
                let written = write(&leases, time).await;
                if let Err(error) = &written
                    && !is_failing
                {
                    tracing::warn!(
                        namespace = NAMESPACE,
                        lease = LINK,
                        error = error.to_string(),
                        "cannot renew a lease, so the catalog reports fleet-wide keys as outdated: create the namespace, and \
                         allow this agent to create and patch leases there"
                    );
                }
                is_failing = written.is_err();
            }
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum WriteError {
    #[error("{}", api_message(.0))]
    Api(kube::Error),
    #[error("no answer within {LINK_RENEWAL:?}")]
    TimedOut,
}

/// Sets the Lease's renewal time by a server-side apply, which creates the Lease if it is missing.
async fn write(leases: &Api<Lease>, time: Timestamp) -> Result<(), WriteError> {
    let lease = Patch::Apply(Lease {
        metadata: ObjectMeta { name: Some(LINK.to_owned()), ..ObjectMeta::default() },
        spec: Some(LeaseSpec { renew_time: Some(MicroTime(time)), ..LeaseSpec::default() }),
    });
    let params = PatchParams::apply(FIELD_MANAGER).force();
    match tokio::time::timeout(LINK_RENEWAL, leases.patch(LINK, &params, &lease)).await {
        Ok(answer) => answer.map(drop).map_err(WriteError::Api),
        Err(_) => Err(WriteError::TimedOut),
    }
}

impl Topic for LinkTopic {
    fn targets(&self) -> &'static [Target] {
        &[]
    }

    /// Notes the present time for the Lease, and asks to be called again. Does neither if the principal sends no fleet-wide keys.
    fn compare(&self, peer: &Features) -> Option<Duration> {
        if !peer.has(Feature::Keys) {
            return None;
        }
        self.connected.send_replace(clock::now());
        Some(LINK_RENEWAL)
    }

    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome> {
        Box::pin(std::future::ready(Outcome::unsupported(&event.kind, &event.target)))
    }
}
