//! The config maps in which the principals of a control plane keep the record of deletions, and the list for people.

use std::collections::{BTreeMap, BTreeSet};

use jiff::SignedDuration;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::{ListParams, PostParams};
use tiphys_shared::kube::client::is_transient;
use tiphys_shared::kube::site_record;
use tiphys_shared::model::argocd::PRINCIPAL_IDENTITY;
use tiphys_shared::model::held_deletion::{
    CONFIG_MAP, CONFIRMED, Confirmed, KNOWN_ORIGINALS, LISTING, Listing, parse_confirmed, write_confirmed,
};
use tiphys_shared::model::object::ObjectExt as _;
use tiphys_shared::model::{Kind, ResourceKey, SourceUid};
use tiphys_shared::process::clock;
use tiphys_shared::protocol::key_removal::Remaining;

use super::cluster_names::{self, shorten};
use super::definitions::Definitions;
use crate::sync::deletions::rules::{Counts, Record};
use crate::sync::outbound::Outbound;

const LIST_UNAVAILABLE: &str = "config map tiphys-held-deletions cannot be read or written, so held deletions can be neither listed \
     nor confirmed: allow this principal to get, list, watch and update it";
const RECORD_UNAVAILABLE: &str = "config map tiphys-known-originals cannot be read or written, so after a restart deletions will wait \
     for a confirmation: allow this principal to get and update it";
/// Key of the config map's own UID. After a copy of the config map was restored into another control plane, the UIDs
/// differ, and the record is ignored.
const OWN_UID: &str = "config-map-uid";
/// Key of the site's term, if there are two sites. In another term, the other site has decided about deletions.
const TERM: &str = "term";
/// A new control plane gets its identity and its record within this time.
const START_TIME: SignedDuration = SignedDuration::from_secs(30);
/// Longest list, in bytes: a config map has room for 1 MiB.
const MAX_LISTING: usize = 900 << 10;
/// Most data in a config map, without a reserve for small entries.
const MAX_DATA: usize = (1 << 20) - (4 << 10);
const TRIES: u32 = 5;

/// Logs each problem with the API server once.
#[derive(Debug, Default)]
pub(super) struct LoggedProblems(BTreeSet<&'static str>);

impl LoggedProblems {
    pub(super) fn warn_once(&mut self, error: &kube::Error, what: &'static str) {
        if self.0.insert(what) {
            tracing::warn!(%error, "{what}");
        }
    }

    /// Returns `None` if this principal may not access the record: then it has to do without.
    fn allowed<T>(&mut self, accessed: Result<T, kube::Error>) -> Result<Option<T>, kube::Error> {
        match accessed {
            Err(error) if !is_transient(&error) && !is_conflict(&error) => {
                self.warn_once(&error, RECORD_UNAVAILABLE);
                Ok(None)
            }
            accessed => accessed.map(Some),
        }
    }
}

fn is_conflict(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 409)
}

impl Outbound {
    pub(super) fn maps(&self) -> Api<ConfigMap> {
        Api::namespaced(self.removals.client.clone(), &self.mapping.namespace)
    }

    /// Reads what earlier principals have decided.
    ///
    /// # Errors
    /// If the API server is unavailable. Without the record, nothing may be deleted.
    pub(super) async fn load_record(&self, warned: &mut LoggedProblems) -> Result<(), kube::Error> {
        let maps = self.maps();
        let params = ListParams::default().fields(&format!("metadata.name={}", site_record::NAME));
        let sites = maps.list(&params).await.map(|found| found.items).unwrap_or_default();
        let term = sites.first().and_then(site_record::read).map(|site| site.term.to_string());
        let created = |map: &ConfigMap| map.metadata.creation_timestamp.as_ref().map(|time| time.0);
        let map = warned.allowed(get_or_create(&maps).await)?;
        let is_new = match map.as_ref().and_then(created) {
            Some(began) => {
                let identity = maps.get_opt(PRINCIPAL_IDENTITY).await.unwrap_or_default();
                let identity = identity.as_ref().and_then(created);
                identity.is_some_and(|identity| began.duration_since(identity) < START_TIME)
            }
            None => false,
        };
        let (record, data) = map.as_ref().and_then(read_record).unzip();
        let data = data.unwrap_or_default();
        let is_of_term = data.get(TERM) == term.as_ref();
        let record = record.map(|record| if is_of_term { record } else { record.without_deletions() });
        let list = maps.get_opt(CONFIG_MAP).await.ok().flatten().unwrap_or_default();
        let (confirmed, mut listed) = (read_confirmed(&list), read_listing(&list).held);
        let deleting = self.stores.applications().all().into_iter();
        let deleting = deleting.filter(|it| it.is_deleting() && !self.is_mirror(Kind::Application, it));
        let deleting: Vec<SourceUid> = deleting.map(|original| original.origin_uid()).collect();
        self.removals.with(|state| {
            state.term = term;
            state.definitions = Definitions::read(&data);
            state.cluster_names.learn(&data);
            state.rules.set_confirmed(&confirmed, &listed);
            // Comparisons find all others again.
            listed.retain(|held| held.reason.is_decision());
            state.rules.load(record, &listed, &deleting, is_new, clock::now());
            for held in listed {
                // Keys from before `--destination-based-mapping` was changed do not fit any more.
                let is_named_so = held.kind != Kind::Application
                    || self.mapping.by_destination
                    || held.namespace == held.agent.as_str();
                let key = ResourceKey::new(held.kind, held.namespace, held.name);
                // The copy may follow the next original since the list was written. If not, a comparison finds it.
                let next = self.stores.of(held.kind).get(&key);
                let is_followed =
                    next.is_some_and(|next| next.origin_uid() != held.uid && !next.is_deleting());
                if is_named_so && !is_followed && state.rules.is_held(&held.uid) {
                    state.rules.held.add((held.agent, key), held.uid, None, held.reason, held.since);
                }
            }
            // An empty list is written, too: otherwise users could not tell that no deletion is held.
            state.rules.held.is_changed = true;
        });
        Ok(())
    }

    /// Reads the record, decides about the deletions that wait, and writes the decisions. Only then they take effect, so
    /// that neither a restart nor another principal can miss them. Returns false if this principal may not write them.
    ///
    /// # Errors
    /// If the API server is unavailable, or if others changed the record at each try.
    pub(super) async fn exchange_record(&self, warned: &mut LoggedProblems) -> Result<bool, kube::Error> {
        let (maps, undefined) = (self.maps(), self.undefined_kinds().await?);
        let mut tries = 0;
        loop {
            tries += 1;
            let map = warned.allowed(get_or_create(&maps).await)?;
            let now = clock::now();
            let fleet_maps = Remaining::of(self.stores.of(Kind::FleetKeys).all().iter().map(|map| &**map));
            let (decided, data, is_news, names) = self.removals.with(|state| {
                if let Some(map) = &map {
                    let (record, stored) = read_record(map).unzip();
                    state.cluster_names.learn(&stored.unwrap_or_default());
                    state.rules.learn(record, now);
                }
                let term = state.term.iter().map(|term| (TERM.to_owned(), term.clone()));
                state.rules.fleet_maps = fleet_maps;
                let decided = state.rules.decide(now, |kind| !undefined.contains(&kind));
                let is_news =
                    decided.is_news || state.definitions.is_unwritten || state.cluster_names.has_unwritten();
                let names = is_news.then(|| (cluster_names::KEY.to_owned(), state.cluster_names.text()));
                let data = state.definitions.entries().chain(term).chain(names).collect();
                (decided, data, is_news, state.cluster_names.len())
            });
            let written = match map {
                Some(map) if is_news => {
                    let map = with_record(map, &decided.record, data);
                    warned.allowed(maps.replace(KNOWN_ORIGINALS, &PostParams::default(), &map).await)
                }
                map => Ok(map),
            };
            match written {
                Err(error) if is_conflict(&error) && tries < TRIES => {}
                written => {
                    let is_written = written?.is_some();
                    self.removals.with(|state| {
                        state.definitions.is_unwritten &= !is_written;
                        if is_written {
                            state.cluster_names.set_stored(names);
                        }
                        state.rules.commit(decided, is_written, now);
                    });
                    return Ok(is_written);
                }
            }
        }
    }

    /// Writes the list of held deletions, if it has changed, and removes confirmations that were carried out. Returns the
    /// number of held copies by agent and reason.
    ///
    /// # Errors
    /// If the API server refuses or is unavailable, or if others changed the config map at each try.
    pub(super) async fn publish_held(
        &self,
        warned: &mut LoggedProblems,
    ) -> Result<Option<Counts>, kube::Error> {
        if !self.removals.with(|state| std::mem::take(&mut state.rules.held.is_changed)) {
            return Ok(None);
        }
        let published = self.write_held().await;
        if let Err(error) = &published {
            warned.warn_once(error, LIST_UNAVAILABLE);
            self.removals.state.lock().rules.held.is_changed = true;
        }
        published.map(Some)
    }

    async fn write_held(&self) -> Result<Counts, kube::Error> {
        let maps = self.maps();
        let mut tries = 0;
        loop {
            tries += 1;
            let found = maps.get_opt(CONFIG_MAP).await?;
            let mut map = found.clone().unwrap_or_default();
            let present = read_listing(&map);
            let (mut listing, counts, confirmed) = self.removals.with(|state| {
                let rules = &state.rules;
                let (listing, counts) =
                    rules.held.listing(present, |agent| self.place(agent), |held| rules.is_open(held));
                (listing, counts, rules.update_confirmed(read_confirmed(&map)))
            });
            let mut text = listing.to_json().map_err(kube::Error::SerdeError)?;
            while text.len() > MAX_LISTING {
                listing.held.truncate(listing.held.len() / 2);
                text = listing.to_json().map_err(kube::Error::SerdeError)?;
            }
            map.metadata.name = Some(CONFIG_MAP.to_owned());
            let data = map.data.get_or_insert_default();
            data.insert(LISTING.to_owned(), text);
            if let Some(stored) = data.get_mut(CONFIRMED) {
                *stored = write_confirmed(&confirmed);
            }
            let written = match found {
                Some(found) if found == map => Ok(map),
                Some(_) => maps.replace(CONFIG_MAP, &PostParams::default(), &map).await,
                None => maps.create(&PostParams::default(), &map).await,
            };
            match written {
                Err(error) if is_conflict(&error) && tries < TRIES => {}
                written => return written.map(|_| counts),
            }
        }
    }
}

async fn get_or_create(maps: &Api<ConfigMap>) -> Result<ConfigMap, kube::Error> {
    if let Some(map) = maps.get_opt(KNOWN_ORIGINALS).await? {
        return Ok(map);
    }
    let mut map = ConfigMap::default();
    map.metadata.name = Some(KNOWN_ORIGINALS.to_owned());
    match maps.create(&PostParams::default(), &map).await {
        Err(error) if is_conflict(&error) => maps.get(KNOWN_ORIGINALS).await,
        created => created,
    }
}

/// The record in a config map, and its other data. `None` if it is empty or belongs to another control plane.
fn read_record(map: &ConfigMap) -> Option<(Record, BTreeMap<String, String>)> {
    let data = map.data.clone().filter(|data| data.get(OWN_UID) == map.metadata.uid.as_ref())?;
    let entries = map.binary_data.iter().flatten();
    let entries = entries.map(|(name, bytes)| (name.clone(), bytes.0.clone())).collect();
    Some((Record::read(&entries), data))
}

fn with_record(mut map: ConfigMap, record: &Record, mut data: BTreeMap<String, String>) -> ConfigMap {
    data.insert(OWN_UID.to_owned(), map.metadata.uid.clone().unwrap_or_default());
    let entries = record.entries();
    if let Some(names) = data.get_mut(cluster_names::KEY) {
        shorten(names, MAX_DATA.saturating_sub(entries.values().map(Vec::len).sum()));
    }
    map.data = Some(data);
    map.binary_data = Some(entries.into_iter().map(|(name, bytes)| (name, ByteString(bytes))).collect());
    map
}

/// A list that cannot be read is treated as empty.
pub(super) fn read_listing(map: &ConfigMap) -> Listing {
    let text = map.data.as_ref().and_then(|data| data.get(LISTING));
    text.and_then(|text| Listing::parse(text).ok()).unwrap_or_default()
}

pub(super) fn read_confirmed(map: &ConfigMap) -> Confirmed {
    let text = map.data.as_ref().and_then(|data| data.get(CONFIRMED));
    text.map(|text| parse_confirmed(text)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_of_another_control_plane_is_ignored() {
        let mut map = ConfigMap::default();
        map.metadata.uid = Some("here".to_owned());
        assert_eq!(read_record(&map), None);
        let mut written = with_record(map, &Record::default(), BTreeMap::new());
        assert!(read_record(&written).is_some());
        written.metadata.uid = Some("restored elsewhere".to_owned());
        assert_eq!(read_record(&written), None);
    }
}
