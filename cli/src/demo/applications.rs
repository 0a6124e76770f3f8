//! The demo's applications, written at the control plane.

use futures::stream::{self, StreamExt, TryStreamExt};
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::json;
use tiphys_core::model::argocd::Application;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Kind, Object};
use tiphys_kube::kinds::{self, api_resource};

use super::fleet::Fleet;
use super::ledger::{Key, Ledger};
use crate::failure::{Failure, OrFail as _};

/// The number of Applications that are created concurrently.
const WRITERS: usize = 32;

/// Returns the number N of the revision `rev-N` in an Application's spec, or `None` if the demo did not write that revision.
pub(super) fn wanted_revision(application: &Object) -> Option<u64> {
    let source = Application::of(application).spec().sources().single()?;
    parse_revision(source.target_revision())
}

/// Returns the number N of the revision `rev-N` that an Application's status reports, or `None` for any other revision.
pub(super) fn reported_revision(application: &Object) -> Option<u64> {
    parse_revision(application.at(&["status", "sync", "revision"])?.as_str()?)
}

pub(super) fn revision(number: u64) -> String {
    format!("rev-{number}")
}

fn parse_revision(revision: &str) -> Option<u64> {
    revision.strip_prefix("rev-")?.parse().ok()
}

/// Builds the guestbook Application that `key` names, at the revision with this number.
pub(super) fn application((agent, name): &Key, number: u64) -> Object {
    guestbook(agent, name, &revision(number))
}

/// Builds an Application that deploys Argo CD's example guestbook at `revision` to the cluster of `agent`.
pub(super) fn guestbook(agent: &str, name: &str, revision: &str) -> Object {
    let mut application = Object::new(name, &api_resource(Kind::Application));
    application.metadata.namespace = Some(agent.to_owned());
    application.data = json!({
        "spec": {
            "project": "default",
            "source": {
                "repoURL": "https://github.com/argoproj/argocd-example-apps",
                "path": "guestbook",
                "targetRevision": revision,
            },
            "destination": { "name": agent, "namespace": "guestbook" },
            "syncPolicy": { "automated": { "prune": true, "selfHeal": true } },
        }
    });
    application
}

/// Writes `count` applications for every agent.
pub(super) async fn write_all(fleet: &Fleet, ledger: &Ledger, count: usize) -> Result<(), Failure> {
    let keys = fleet
        .clusters
        .iter()
        .flat_map(|cluster| (1..=count).map(|number| (cluster.name.clone(), format!("guestbook-{number}"))));
    stream::iter(keys)
        .map(Ok)
        .try_for_each_concurrent(WRITERS, |key| async move {
            let (agent, _name) = &key;
            let api = kinds::api(&fleet.control.client, Kind::Application, Some(agent));
            let number = ledger.write(key.clone());
            api.create(&PostParams::default(), &application(&key, number)).await.map(drop)
        })
        .await
        .or_fail("cannot write an application")
}

/// Changes the revision of one application, if a site is active.
pub(super) async fn change(fleet: &Fleet, ledger: &Ledger, key: Key) -> Result<(), Failure> {
    let Some(site) = fleet.active_site() else { return Ok(()) };
    let (agent, name) = &key;
    let api = kinds::api(&site.client, Kind::Application, Some(agent));
    let number = ledger.write(key.clone());
    let patch = json!({ "spec": { "source": { "targetRevision": revision(number) } } });
    match api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await {
        // The user may delete applications while the demo runs.
        Err(kube::Error::Api(status)) if status.is_not_found() => ledger.forget(&key),
        changed => {
            changed.or_fail("cannot change an application")?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_is_read_from_its_application() {
        let key = ("cluster-1".to_owned(), "guestbook-1".to_owned());
        let mut written = application(&key, 42);
        assert_eq!(wanted_revision(&written), Some(42));
        assert_eq!(reported_revision(&written), None);
        written.data["spec"]["source"]["targetRevision"] = json!("main");
        assert_eq!(wanted_revision(&written), None);
    }
}
