//! A stand-in for Argo CD's application controller on each cluster, and an observer at each control plane.

use std::pin::pin;
use std::sync::Arc;

use futures::{Stream, StreamExt as _};
use kube::Api;
use kube::api::{Patch, PatchParams};
use kube::runtime::WatchStreamExt;
use kube::runtime::watcher::{self, Event, watcher};
use serde_json::{Value, json};
use tiphys_shared::kube::kinds;
use tiphys_shared::model::{Kind, Object};
use tiphys_shared::process::clock;
use tokio_util::sync::CancellationToken;

use super::applications::{reported_revision, revision, wanted_revision};
use super::fleet::NAMESPACE;
use super::ledger::Ledger;
use super::principals::Site;

/// Acts as the application controller on the cluster of `agent`: reports every application as synced and healthy at the
/// revision in its spec.
pub(super) async fn play(agent: String, client: kube::Client, ledger: Arc<Ledger>, stop: CancellationToken) {
    let api = kinds::api(&client, Kind::Application, Some(NAMESPACE));
    let mut events = pin!(events(api.clone(), stop));
    while let Some(event) = events.next().await {
        let (Event::Apply(application) | Event::InitApply(application)) = event else { continue };
        let Some(name) = application.metadata.name.clone() else { continue };
        let Some(wanted) = wanted_revision(&application) else { continue };
        let key = (agent.clone(), name);
        ledger.delivered(&key, wanted);
        if reported_revision(&application) == Some(wanted) {
            continue;
        }
        let patch = json!({ "status": status(&application, wanted) });
        match api.patch(&key.1, &PatchParams::default(), &Patch::Merge(patch)).await {
            Ok(_) => {}
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            Err(error) => tracing::warn!(agent, application = key.1, %error, "cannot report a status"),
        }
    }
}

/// Records the statuses that arrive at a control plane.
pub(super) async fn observe(site: Site, ledger: Arc<Ledger>, stop: CancellationToken) {
    let mut events = pin!(events(kinds::api(&site.cluster.client, Kind::Application, None), stop));
    while let Some(event) = events.next().await {
        let (application, gone) = match event {
            Event::Apply(application) | Event::InitApply(application) => (application, false),
            Event::Delete(application) if site.is_active() => (application, true),
            // A standby restores its copies.
            Event::Delete(_) | Event::Init | Event::InitDone => continue,
        };
        let metadata = &application.metadata;
        let Some(key) = metadata.namespace.clone().zip(metadata.name.clone()) else { continue };
        match reported_revision(&application) {
            _ if gone => ledger.forget(&key),
            Some(reported) => ledger.returned(&key, reported),
            None => {}
        }
    }
}

/// The events of a watch until `stop`. A failed watch restarts with backoff.
fn events(api: Api<Object>, stop: CancellationToken) -> impl Stream<Item = Event<Object>> {
    let events = watcher(api, watcher::Config::default()).default_backoff();
    events.take_until(stop.cancelled_owned()).filter_map(|event| {
        let event = event.inspect_err(|error| tracing::debug!(%error, "restarting a watch"));
        std::future::ready(event.ok())
    })
}

fn status(application: &Object, wanted: u64) -> Value {
    let now = clock::now().to_string();
    json!({
        "sync": {
            "status": "Synced",
            "revision": revision(wanted),
            "comparedTo": {
                "source": application.data["spec"]["source"],
                "destination": application.data["spec"]["destination"],
            },
        },
        "health": { "status": "Healthy", "lastTransitionTime": now },
        "reconciledAt": now,
        "sourceType": "Directory",
        "summary": { "images": ["gcr.io/google-samples/gb-frontend:v5"] },
        "resources": [
            resource_status("", "Service", "guestbook-ui"),
            resource_status("apps", "Deployment", "guestbook-ui"),
        ],
    })
}

fn resource_status(group: &str, kind: &str, name: &str) -> Value {
    json!({
        "group": group,
        "version": "v1",
        "kind": kind,
        "namespace": "guestbook",
        "name": name,
        "status": "Synced",
        "health": { "status": "Healthy" },
    })
}
