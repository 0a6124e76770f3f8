//! The objects and syncs that the API servers must have: those from before the first upgrade, with the deletions and syncs that
//! the journey has asked for since. It reads the API servers, and never asks Tiphys.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use anyhow::ensure;
use kube::api::{Api, DynamicObject, ListParams};
use kube::{Client, ResourceExt as _};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::cases::{phase, text};
use crate::journey::wait;
use crate::place::{self, EDGE, Place, SECOND};

const CONTROL_PLANE: &str = "the control plane";

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    /// The name of a cluster, or [`CONTROL_PLANE`].
    server: &'static str,
    kind: &'static str,
    namespace: String,
    name: String,
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}/{} on {}", self.kind, self.namespace, self.name, self.server)
    }
}

/// The syncs of an Application on its cluster.
#[derive(Clone)]
struct Syncs {
    /// The number of successful syncs, by the history.
    succeeded: u64,
    /// When the last operation has started. This shows a further sync that fails or still runs, and so is not in the history.
    /// It is `None` if the journey expects a sync whose start it has not seen.
    last_start: Option<String>,
    /// Whether a sync is requested or runs. A repeated sync with a hook never ends, and so never reaches the history.
    is_active: bool,
}

impl Syncs {
    fn of(application: &Value) -> Self {
        // Argo CD drops old entries, but their IDs count up from 0.
        let history = application["status"]["history"].as_array().into_iter().flatten();
        let last_id = history.filter_map(|entry| entry["id"].as_u64()).max();
        Self {
            succeeded: last_id.map_or(0, |id| id + 1),
            last_start: Some(text(application, "/status/operationState/startedAt").to_owned()),
            is_active: !application["operation"].is_null() || phase(application) == "Running",
        }
    }
}

#[derive(Clone, Default)]
struct Inventory {
    uids: BTreeMap<Key, String>,
    syncs: BTreeMap<Key, Syncs>,
}

impl Inventory {
    /// Reads the Applications and AppProjects of both sides, and the workloads in `namespace`.
    async fn read(place: &Place, namespace: &str) -> anyhow::Result<Self> {
        let mut inventory = Self::default();
        let servers =
            [(CONTROL_PLANE, &place.control), (EDGE, &place.cluster), (SECOND, place.cluster_named(SECOND)?)];
        for (server, client) in servers {
            for kind in ["Application", "AppProject"] {
                inventory.add(server, kind, all_of(client, kind)).await?;
            }
            inventory.add(server, "ConfigMap", place::workloads(client, "ConfigMap", namespace)).await?;
        }
        Ok(inventory)
    }

    async fn add(
        &mut self,
        server: &'static str,
        kind: &'static str,
        api: Api<DynamicObject>,
    ) -> anyhow::Result<()> {
        for object in api.list(&ListParams::default()).await? {
            let key = Key {
                server,
                kind,
                namespace: object.namespace().unwrap_or_default(),
                name: object.name_any(),
            };
            if kind == "Application" && server != CONTROL_PLANE {
                self.syncs.insert(key.clone(), Syncs::of(&object.data));
            }
            self.uids.insert(key, object.uid().unwrap_or_default());
        }
        Ok(())
    }

    /// Returns the Applications that still sync in `found`, or have fewer syncs there than here.
    fn unfinished_syncs(&self, found: &Self) -> Vec<String> {
        let is_behind = |key: &Key, expected: &Syncs| {
            let is_same_object = self.uids.get(key) == found.uids.get(key);
            let is_unfinished = |syncs: &Syncs| syncs.is_active || syncs.succeeded < expected.succeeded;
            is_same_object && found.syncs.get(key).is_some_and(is_unfinished)
        };
        self.syncs
            .iter()
            .filter(|(key, syncs)| is_behind(key, syncs))
            .map(|(key, _)| key.to_string())
            .collect()
    }

    /// Describes each way in which `found` differs from this inventory.
    fn differences(&self, found: &Self) -> Vec<String> {
        let mut differences = Vec::new();
        for key in self.uids.keys().chain(found.uids.keys()).collect::<BTreeSet<_>>() {
            match (self.uids.get(key), found.uids.get(key)) {
                (Some(_), None) => differences.push(format!("{key} is gone")),
                (None, Some(_)) => differences.push(format!("{key} has appeared")),
                (Some(old), Some(new)) if old != new => {
                    differences.push(format!("{key} was recreated: its UID was {old}, and is {new}"));
                }
                (Some(_), Some(_)) | (None, None) => {}
            }
        }
        for (key, expected) in &self.syncs {
            let Some(syncs) = found.syncs.get(key) else { continue };
            if syncs.succeeded != expected.succeeded {
                differences.push(format!(
                    "{key} has synced {} times instead of {}",
                    syncs.succeeded, expected.succeeded
                ));
            } else if let (Some(old), Some(new)) = (&expected.last_start, &syncs.last_start)
                && old != new
            {
                differences.push(format!("{key} has started a further sync at {new}, after that of {old}"));
            }
        }
        differences
    }
}

fn all_of(client: &Client, kind: &str) -> Api<DynamicObject> {
    Api::all_with(client.clone(), &place::resource(kind))
}

pub(super) struct Ledger<'a> {
    place: &'a Place,
    /// The namespace of the workloads.
    namespace: &'a str,
    expected: Mutex<Inventory>,
}

impl<'a> Ledger<'a> {
    /// Takes the present objects and syncs as the expected ones.
    pub(super) async fn open(place: &'a Place, namespace: &'a str) -> anyhow::Result<Self> {
        Ok(Self { place, namespace, expected: Mutex::new(Inventory::read(place, namespace).await?) })
    }

    /// Expects exactly one more sync of this Application.
    pub(super) fn expect_sync(&self, application: &str) {
        for (key, syncs) in &mut self.expected.lock().syncs {
            if key.name == application {
                syncs.succeeded += 1;
                syncs.last_start = None;
            }
        }
    }

    /// Expects that this Application is gone from both sides, and so is its workload of the same name.
    pub(super) fn expect_deletion(&self, application: &str) {
        let mut expected = self.expected.lock();
        expected.uids.retain(|key, _| key.name != application);
        expected.syncs.retain(|key, _| key.name != application);
    }

    /// Waits until the expected syncs have ended, and no other one runs. Then fails with all differences from the expected objects and syncs.
    pub(super) async fn check(&self) -> anyhow::Result<()> {
        let expected = self.expected.lock().clone();
        let read = async || Inventory::read(self.place, self.namespace).await;
        let unfinished = async || Ok(json!(expected.unfinished_syncs(&read().await?)));
        wait("the end of all syncs", unfinished, |names| *names == json!([])).await?;

        let found = read().await?;
        let differences = expected.differences(&found);
        ensure!(differences.is_empty(), "objects or syncs differ:\n{}", differences.join("\n"));
        // The next check also knows when those syncs have started.
        *self.expected.lock() = found;
        Ok(())
    }
}
