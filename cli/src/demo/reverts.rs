//! Reports local changes that agents have reverted.

use futures::stream::{BoxStream, SelectAll, StreamExt, select_all};
use k8s_openapi::api::events::v1::Event as KubeEvent;
use kube::Api;
use kube::runtime::watcher::Event;
use tiphys_core::process::clock;
use tiphys_kube::informer::ListWatch;

use super::cluster::NAMESPACE;
use super::fleet::Fleet;

/// The `reason` of the Events that agents write about reverted changes.
const REASON: &str = "ChangeUndone";

/// Watches the Events on all clusters, and yields a line for each change that an agent reverts.
pub(super) fn lines(fleet: &Fleet) -> SelectAll<BoxStream<'static, String>> {
    select_all(fleet.clusters.iter().map(|cluster| {
        let name = cluster.name.clone();
        let api: Api<KubeEvent> = Api::namespaced(cluster.client.clone(), NAMESPACE);
        let events = ListWatch::new(api, "Event".to_owned(), None, None).into_stream();
        let mut is_listed = false;
        events
            .filter_map(move |event| {
                let line = match event {
                    Ok(Event::Apply(event)) => describe(&name, &event),
                    // A revert may come before the first list. A later list would repeat all lines.
                    Ok(Event::InitApply(event)) if !is_listed => describe(&name, &event),
                    Ok(Event::InitDone) => {
                        is_listed = true;
                        None
                    }
                    // Errors are skipped, because a failed watch restarts by itself.
                    Ok(Event::Init | Event::InitApply(_) | Event::Delete(_)) | Err(_) => None,
                };
                std::future::ready(line)
            })
            .boxed()
    }))
}

/// Returns the line for an Event about a reverted change, or `None` for any other Event.
fn describe(cluster: &str, event: &KubeEvent) -> Option<String> {
    if event.reason.as_deref() != Some(REASON) {
        return None;
    }
    let application = event.regarding.as_ref()?.name.as_ref()?;
    // The part of the note after the colon is advice, which the line leaves out.
    let what = event.note.as_ref()?.split(':').next()?;
    Some(format!("{} {cluster}/{application}: {what}", clock::now().strftime("%H:%M:%S")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_revert_events_are_reported() {
        let event = |reason: &str| {
            serde_json::from_value(json!({
                "eventTime": null,
                "metadata": {},
                "reason": reason,
                "regarding": { "name": "guestbook-1" },
                "note": "a local change was reverted: change it at the control plane",
            }))
            .unwrap()
        };
        let line = describe("cluster-1", &event(REASON)).unwrap();
        assert!(line.ends_with(" cluster-1/guestbook-1: a local change was reverted"), "{line}");
        assert_eq!(describe("cluster-1", &event("ControlPlaneRefused")), None);
    }
}
