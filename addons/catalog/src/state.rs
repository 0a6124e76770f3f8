//! The index and the Leases as the tasks of the process share them, and the means to wait for their changes.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use jiff::Timestamp;
use kube::Client;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tiphys_core::process::clock;
use tiphys_model::Object;
use tiphys_model::catalog::{LINK, LINK_RENEWAL};
use tiphys_model::object::ObjectExt as _;
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, watch};

use crate::budget::Stored;
use crate::cluster::{self, Change, Kind, ObjectName};
use crate::index::{Index, Item, SOURCES, Subject};
use crate::settings::Defaults;
use crate::settings::Settings;

/// Lease of the replica that runs the checks.
pub(crate) const CHECKS: &str = "checks";
/// Its annotation: how well its last holder could reach the pods.
pub(crate) const RANK: &str = "tiphys.io/rank";
/// Others take a Lease that they have not seen changing for this long. No clocks are compared.
pub(crate) const EXPIRY: Duration = Duration::from_secs(15);
/// Subjects share this many signals. A query that is woken for another subject finds its answer unchanged, and waits on.
const SIGNALS: usize = 4096;
/// Renewals that the agent may miss.
const MISSED_RENEWALS: u32 = 3;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Lease {
    /// Empty if it is free.
    pub(crate) holder: String,
    /// `None` if the Lease does not exist.
    pub(crate) version: Option<u64>,
    pub(crate) rank: Option<u8>,
}

pub(crate) struct State {
    index: RwLock<Index>,
    settings: RwLock<Arc<Settings>>,
    /// Known before the first list.
    pub(crate) defaults: OnceLock<Defaults>,
    signals: Box<[Notify]>,
    /// Changes with each event of the index's watches.
    progress: watch::Sender<()>,
    /// The last failure of each watch.
    failures: Mutex<BTreeMap<Kind, String>>,
    /// `None` until the Leases are listed.
    pub(crate) checks: watch::Sender<Option<Lease>>,
    /// The last change of that Lease that named a holder.
    renewed: Mutex<Option<tokio::time::Instant>>,
    /// The agent's last renewal of its Lease.
    link: Mutex<Option<Timestamp>>,
}

impl State {
    pub(crate) fn new(index: Index, settings: Settings) -> Self {
        Self {
            index: RwLock::new(index),
            settings: RwLock::new(Arc::new(settings)),
            defaults: OnceLock::new(),
            signals: std::iter::repeat_with(Notify::new).take(SIGNALS).collect(),
            progress: watch::Sender::default(),
            failures: Mutex::default(),
            checks: watch::Sender::default(),
            renewed: Mutex::default(),
            link: Mutex::default(),
        }
    }

    /// Never ends.
    pub(crate) async fn watch(&self, client: &Client) {
        let sources = SOURCES.map(|kind| {
            cluster::watch(
                client,
                kind,
                move |it| Item::read(kind, it),
                move |change| self.apply(kind, change),
            )
        });
        let leases = cluster::watch(client, Kind::Lease, Object::clone, |change| match change {
            Ok(Change::One { name, version, item }) => self.put_lease(&name.name, version, item.as_ref()),
            Ok(Change::Listed { name, version, item }) => self.put_lease(&name.name, version, Some(&item)),
            Ok(Change::Complete { names, .. }) => {
                let is_missing = |name: &&str| !names.contains(&ObjectName::of_map(name));
                [CHECKS, LINK].into_iter().filter(is_missing).for_each(|name| self.put_lease(name, 0, None));
            }
            Err(_logged) => {}
        });
        tokio::join!(futures::future::join_all(sources), leases);
    }

    fn apply(&self, kind: Kind, change: Result<Change<Item>, String>) {
        let change = match change {
            Ok(change) => change,
            Err(reason) => return self.note_failure(kind, reason),
        };
        let changed = self.index.write().apply(kind, change);
        for subject in changed {
            match &subject {
                // Queries wait for any prefix of the key.
                Subject::Key(key) => {
                    hashes(KEY_SEED, key).for_each(|hash| self.signals[hash].notify_waiters())
                }
                Subject::Service(_) | Subject::Names | Subject::Nodes => {
                    self.signal(&subject).notify_waiters()
                }
            }
        }
        self.progress.send_replace(());
    }

    /// Clients get the reason until the kind is listed.
    pub(crate) fn note_failure(&self, kind: Kind, reason: String) {
        self.failures.lock().insert(kind, reason);
    }

    fn put_lease(&self, name: &str, version: u64, lease: Option<&Object>) {
        let text = |field| lease.and_then(|it| it.at(&["spec", field])?.as_str()).unwrap_or_default();
        if name == LINK {
            *self.link.lock() = text("renewTime").parse().ok();
        } else if name == CHECKS {
            let (holder, rank) =
                (text("holderIdentity").to_owned(), lease.and_then(|it| it.annotation(RANK)?.parse().ok()));
            let renewed = (!holder.is_empty()).then(tokio::time::Instant::now);
            let lease = Some(Lease { holder, version: lease.map(|_| version), rank });
            if self.checks.send_if_modified(|known| std::mem::replace(known, lease.clone()) != lease) {
                *self.renewed.lock() = renewed;
            }
        }
    }

    /// True if a replica holds the Lease of the checks, and renews it.
    pub(crate) fn has_leader(&self) -> bool {
        self.renewed.lock().is_some_and(|renewed| renewed.elapsed() < EXPIRY)
    }

    /// The index, or the reason why its answers could be too short.
    pub(crate) fn read(&self) -> Result<RwLockReadGuard<'_, Index>, String> {
        let index = self.index.read();
        let Some(kind) = index.missing() else { return Ok(index) };
        let cause = self.failures.lock().get(&kind).map(|reason| format!(": {reason}")).unwrap_or_default();
        Err(format!("the catalog has not read the cluster's {kind} yet{cause}"))
    }

    pub(crate) fn settings(&self) -> Arc<Settings> {
        Arc::clone(&self.settings.read())
    }

    pub(crate) fn set_settings(&self, settings: Settings) {
        *self.settings.write() = Arc::new(settings);
        self.progress.send_replace(());
    }

    pub(crate) fn defaults(&self) -> Defaults {
        self.defaults.get().copied().unwrap_or(Defaults::First)
    }

    pub(crate) fn stored(&self) -> Stored {
        self.index.read().stored()
    }

    /// The future completes with the next change, also if that comes before it is polled.
    pub(crate) fn changed(&self, subject: &Subject) -> Notified<'_> {
        self.signal(subject).notified()
    }

    fn signal(&self, subject: &Subject) -> &Notify {
        let (seed, text) = match subject {
            Subject::Key(prefix) => (KEY_SEED, prefix.as_str()),
            Subject::Service(name) => (2, name.as_str()),
            Subject::Names => (3, ""),
            Subject::Nodes => (4, ""),
        };
        &self.signals[hashes(seed, text).last().unwrap_or_default()]
    }

    pub(crate) fn progress(&self) -> watch::Receiver<()> {
        self.progress.subscribe()
    }

    /// Waits until the index is complete and fulfils `condition`.
    pub(crate) async fn until(&self, condition: impl Fn(&Index) -> bool) {
        let is_met = |(): &()| self.read().is_ok_and(|index| condition(&index));
        // The sender is a field of `self`, so the wait cannot fail.
        _ = self.progress().wait_for(is_met).await;
    }

    /// Time since the agent last had a link to the control plane; `None` if it has one, or if no agent brings keys.
    pub(crate) fn cut_off_for(&self) -> Option<Duration> {
        let silence = Duration::try_from(clock::now().duration_since((*self.link.lock())?)).ok()?;
        (silence > LINK_RENEWAL * MISSED_RENEWALS).then_some(silence)
    }
}

const KEY_SEED: usize = 1;

/// The signal of each prefix of `text`, from the empty one to the whole.
fn hashes(seed: usize, text: &str) -> impl Iterator<Item = usize> {
    let longer = text.bytes().scan(seed, |hash, byte| {
        *hash = hash.wrapping_mul(131).wrapping_add(byte.into());
        Some(*hash % SIGNALS)
    });
    std::iter::once(seed).chain(longer)
}
