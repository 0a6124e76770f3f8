//! Writes the exports for the agent, and Events about Services that the catalog does not list as they ask for.

use std::collections::HashSet;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::json;
use tiphys_core::model::Object;
use tiphys_core::model::catalog::{EXPORTS, EXPORTS_ENTRY, MAX_EXPORTS};
use tiphys_kube::event_recorder::{Event, Regarding};
use tiphys_kube::kinds;

use super::{Leader, repeat};
use crate::cluster::Kind;
use crate::index::Index;
use crate::writer::Expected;

/// Shortest time between two changes of the exports, each of which goes to all clusters.
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) async fn run(leader: &Leader) {
    let (reported, written) = (Mutex::default(), Mutex::new(None));
    let step = || async {
        let Ok((text, version)) = leader.state.read().map(|index| {
            report_mistakes(leader, &index, &mut reported.lock());
            (index.exports(), index.map_version(EXPORTS))
        }) else {
            return Ok(());
        };
        let text = text.map_err(kube::Error::SerdeError)?;
        let is_written = written.lock().as_ref().is_some_and(|(own, at)| (own, *at) == (&text, version));
        if is_written {
            return Ok(());
        }
        let is_too_large = text.len() > MAX_EXPORTS;
        leader.metrics.exports_too_large.set(is_too_large.into());
        let version = if is_too_large {
            tracing::warn!(
                bytes = text.len(),
                limit = MAX_EXPORTS,
                "the exports are too large; the last ones stay"
            );
            version
        } else {
            // An empty text is written, too: to the agent, a missing map means that the exports are not known.
            let (expected, fields) =
                (Expected::Any { likely_exists: version.is_some() }, json!({"data": {EXPORTS_ENTRY: text}}));
            Some(leader.writer.write(Kind::ConfigMap, EXPORTS, expected, &fields).await?)
        };
        *written.lock() = Some((text, version));
        Ok(())
    };
    repeat("exports", leader.state.progress(), RETRY_DELAY, step).await;
}

/// `reported` has the UIDs and reasons of the last call.
fn report_mistakes(leader: &Leader, index: &Index, reported: &mut HashSet<(String, String)>) {
    let former = std::mem::take(reported);
    for (name, uid, reason) in index.services.mistakes() {
        let mistake = (uid.to_owned(), reason);
        if !former.contains(&mistake) {
            let mut service = Object::new(&name.name, &kinds::api_resource(Kind::Service));
            (service.metadata.namespace, service.metadata.uid) =
                (Some(name.namespace.clone()), Some(uid.to_owned()));
            tracing::warn!(
                namespace = name.namespace,
                service = name.name,
                reason = mistake.1,
                "a Service has a mistake"
            );
            let event = Event::warning("CatalogMistake", "List", &mistake.1);
            leader.recorder.record(Regarding::object(Kind::Service, &service), event);
        }
        reported.insert(mistake);
    }
}
