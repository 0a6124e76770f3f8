//! The Applications at the control plane, which are watched while clusters move.

use std::sync::Arc;
use std::time::Duration;

use kube::api::{ListParams, Patch, PatchParams};
use serde_json::{Value, json};
use tiphys_core::process::tasks;
use tiphys_kube::client::is_not_found;
use tiphys_kube::informer::{Informer, Scope, Store};
use tiphys_kube::kinds;
use tiphys_model::argocd::annotation;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, ResourceKey};
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::cluster::POLL_INTERVAL;
use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::operator::Site;

/// How long the control plane's controller gets to answer a refresh.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(90);
/// After this time a refresh is requested anew. The controller drops one that it sees while it still skips the cluster.
const REFRESH_REPEAT: Duration = Duration::from_secs(10);

pub(super) struct Applications {
    client: kube::Client,
    pub(super) store: Store,
    _watching: DropGuard,
}

/// Returns an Application's name as NAMESPACE/NAME.
pub(super) fn qualified_name(application: &Object) -> String {
    format!("{}/{}", application.namespace(), application.name())
}

impl Applications {
    /// Starts to watch the Applications of all namespaces, and returns once they are listed.
    pub(super) async fn watch(site: &Site) -> Result<Self, Failure> {
        let client = site.client.clone();
        // The informer would retry a refused list for ever.
        let first =
            kinds::api(&client, Kind::Application, None).list_metadata(&ListParams::default().limit(1)).await;
        first
            .or_fail("cannot list the Applications of all namespaces")
            .remedy("you need list, watch and patch on them")?;

        let scope = Scope { kind: Kind::Application, namespace: None, labels: None, fields: None };
        let informer = Informer::new(&client, scope);
        let store = informer.store();
        let stop = CancellationToken::new();
        tasks::spawn(informer.run(stop.clone(), |_| {}));
        store.synced().await;
        Ok(Self { client, store, _watching: stop.drop_guard() })
    }

    /// Reads an Application from the API server. Returns `None` if it is gone.
    pub(super) async fn read(&self, key: &ResourceKey) -> Result<Option<Arc<Object>>, Failure> {
        let found = kinds::api(&self.client, key.kind, Some(&key.namespace)).get_opt(&key.name).await;
        Ok(found.or_fail(format!("cannot read {key}"))?.map(Arc::new))
    }

    /// Changes an Application with a merge patch, unless it is gone.
    pub(super) async fn patch(&self, key: &ResourceKey, patch: &Value) -> Result<(), Failure> {
        let api = kinds::api(&self.client, key.kind, Some(&key.namespace));
        match api.patch(&key.name, &PatchParams::default(), &Patch::Merge(patch)).await {
            Err(error) if is_not_found(&error) => Ok(()),
            patched => patched.map(drop).or_fail(format!("cannot patch {key}")),
        }
    }

    /// Asks for a refresh of an Application, and does not wait for it.
    ///
    /// A request that is there already is reworded, because only a change wakes the controller. It takes any word but `hard` for a
    /// normal refresh.
    pub(super) async fn request_refresh(&self, key: &ResourceKey) -> Result<(), Failure> {
        let Some(application) = self.read(key).await? else { return Ok(()) };
        let word =
            if application.annotation(annotation::REFRESH) == Some("normal") { "true" } else { "normal" };
        self.patch(key, &json!({"metadata": {"annotations": {annotation::REFRESH: word}}})).await
    }

    /// Has the control plane's controller compare an Application, and returns the result, or `None` if it is gone.
    pub(super) async fn refresh(&self, key: &ResourceKey) -> Result<Option<Arc<Object>>, Failure> {
        let began = Instant::now();
        while began.elapsed() < REFRESH_TIMEOUT {
            self.request_refresh(key).await?;
            let requested = Instant::now();
            while requested.elapsed() < REFRESH_REPEAT {
                sleep(POLL_INTERVAL).await;
                let found = self.read(key).await?;
                if found.as_ref().is_none_or(|found| found.annotation(annotation::REFRESH).is_none()) {
                    return Ok(found);
                }
            }
        }
        Err(Failure::new(format!("the control plane's application controller does not refresh {key}"))
            .remedy("make sure that it runs and reads that namespace, and run this again"))
    }
}
