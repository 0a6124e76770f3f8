//! Adds the look-ups of all replicas to the ConfigMap `uses`, which the agent sends to the principal.

use std::time::Duration;

use serde_json::json;
use tiphys_core::process::clock;
use tiphys_kube::informer::version;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::uses::{self, USES, USES_ENTRY, Uses};

use super::Leader;
use crate::cluster::Kind;
use crate::lookups::merge;
use crate::writer::Error;

/// Shortest time between two writes.
const INTERVAL: Duration = Duration::from_secs(10);

pub(super) async fn run(leader: &Leader) {
    let mut is_failing = false;
    loop {
        let new = leader.lookups.take().await;
        let written = write(leader, &new).await;
        if let Err(error) = &written {
            if !is_failing {
                tracing::warn!(%error, "cannot write the look-ups of other clusters; trying again");
            }
            leader.lookups.add(new);
        }
        is_failing = written.is_err();
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn write(leader: &Leader, new: &Uses) -> Result<(), Error> {
    let map = leader.writer.get(USES).await?;
    let text = map.as_ref().and_then(|map| map.at(&["data", USES_ENTRY])?.as_str());
    // The principal takes lower counts for a new beginning.
    let mut all: Uses = text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    merge(&mut all, new.clone());
    uses::trim(&mut all, |it| it.last, clock::now());
    let fields = json!({"data": {USES_ENTRY: json!(all).to_string()}});
    leader.writer.write(Kind::ConfigMap, USES, map.as_ref().map(version).into(), &fields).await.map(drop)
}
