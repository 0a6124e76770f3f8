//! Writes the exports for the agent, the entries that the ConfigMap `catalog` must keep, and Events about Services that the
//! catalog does not list as they ask for.

use std::collections::HashSet;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::json;
use tiphys_kube::event_recorder::{Event, Regarding};
use tiphys_kube::kinds;
use tiphys_model::Object;
use tiphys_model::catalog::{EXPORTS, EXPORTS_ENTRY, MAX_EXPORTS, SETTINGS};

use super::{Leader, repeat};
use crate::cluster::Kind;
use crate::index::{DEFAULTS_ENTRY, Exports, HOLDERS_ENTRY, Index};
use crate::settings::Defaults;
use crate::writer::{Error, Expected};

/// Shortest time between two changes of the exports, each of which goes to all clusters.
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub(super) async fn run(leader: &Leader) {
    let (reported, written) = (Mutex::default(), Mutex::new(None));
    let names = || async {
        if let Ok(index) = leader.state.read() {
            report_mistakes(leader, &index, &mut reported.lock());
        }
        keep_settings(leader).await
    };
    tokio::join!(
        repeat("exports", leader.state.progress(), RETRY_DELAY, || export(leader, &written)),
        repeat("names", leader.state.progress(), RETRY_DELAY, names)
    );
}

/// `written` has the last text, and the version of its ConfigMap.
async fn export(leader: &Leader, written: &Mutex<Option<(String, Option<u64>)>>) -> Result<(), Error> {
    let (settings, by_default) = (leader.state.settings(), leader.state.defaults() == Defaults::Second);
    let read =
        |index: &Index| (Exports::of(index, &settings.exports, by_default), index.map_version(EXPORTS));
    let Ok((exports, version)) = leader.state.read().map(|index| read(&index)) else { return Ok(()) };
    let (text, missing) = (exports.text().map_err(kube::Error::SerdeError)?, exports.missing);
    if missing > 0 && leader.metrics.exports_too_large.get() == 0 {
        tracing::warn!(
            missing,
            limit = MAX_EXPORTS,
            "the exports are too large, and lack the largest services or keys"
        );
    }
    leader.metrics.exports_too_large.set((missing > 0).into());
    if written.lock().as_ref().is_some_and(|(own, at)| (own, *at) == (&text, version)) {
        return Ok(());
    }
    // An empty text is written, too: to the agent, a missing map means that the exports are not known.
    let (expected, fields) =
        (Expected::Any { likely_exists: version.is_some() }, json!({"data": {EXPORTS_ENTRY: text}}));
    let version = leader.writer.write(Kind::ConfigMap, EXPORTS, expected, &fields).await?;
    leader.metrics.batch_size.observe(exports.entries() as f64);
    *written.lock() = Some((text, Some(version)));
    Ok(())
}

/// Not the datacenter, which people change there.
async fn keep_settings(leader: &Leader) -> Result<(), Error> {
    let outdated = |index: &Index| {
        let holders = index.services.contested();
        (!index.has_defaults || holders != *index.services.pinned()).then_some(holders)
    };
    let Some(holders) = leader.state.read().ok().and_then(|index| outdated(&index)) else { return Ok(()) };
    let mut fields = json!({"data": {HOLDERS_ENTRY: json!(holders).to_string()}});
    if leader.state.read().is_ok_and(|index| !index.has_defaults) {
        fields["data"][DEFAULTS_ENTRY] = leader.state.defaults().as_str().into();
    }
    leader.writer.put(SETTINGS, Expected::Any { likely_exists: true }, &fields).await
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
