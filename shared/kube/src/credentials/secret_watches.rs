//! One watch for each Secret, shared by all its users.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client};
use parking_lot::Mutex;
use tiphys_core::process::tasks;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::reflector::Reflector;

/// The data of a watched Secret. It is empty if the Secret does not exist.
pub(super) type Content = Arc<BTreeMap<String, ByteString>>;
/// Receives the current data of a watched Secret, which is `None` until the first list.
pub(super) type SecretReceiver = watch::Receiver<Option<Content>>;

/// The running watches, by the names of their Secrets.
#[derive(Default)]
pub(super) struct SecretWatches(Mutex<BTreeMap<String, SecretReceiver>>);

impl SecretWatches {
    /// Watches a Secret until `cancel`. Further calls for the same Secret share the watch.
    pub(super) fn subscribe(
        &self,
        client: &Client,
        namespace: &str,
        name: &str,
        cancel: &CancellationToken,
    ) -> SecretReceiver {
        let mut followed = self.0.lock();
        // `has_changed` fails if the watch has ended. A new one is started then.
        if let Some(follower) = followed.get(name).filter(|follower| follower.has_changed().is_ok()) {
            return follower.clone();
        }
        let (sender, receiver) = watch::channel(None);
        let api: Api<Secret> = Api::namespaced(client.clone(), namespace);
        tasks::spawn(cancel.clone().run_until_cancelled_owned(run(api, name.to_owned(), sender)));
        followed.insert(name.to_owned(), receiver.clone());
        receiver
    }
}

/// Watches one Secret for ever, and sends its data whenever that changes.
async fn run(api: Api<Secret>, name: String, sender: watch::Sender<Option<Content>>) {
    let mut states = Reflector::one(api, &name);
    loop {
        if let Ok(secret) = states.next_state().await {
            let content = Content::new(secret.and_then(|secret| secret.data).unwrap_or_default());
            sender.send_if_modified(|known| {
                let is_changed = known.as_ref() != Some(&content);
                *known = Some(content);
                is_changed
            });
        }
    }
}
