//! Stores the runs of remote commands: watches their ConfigMaps, and changes them by compare-and-swap.
//!
//! The principal keeps a summary of every run in memory, but the whole record only of runs that have not ended.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use kube::api::{DeleteParams, ObjectMeta, PostParams};
use kube::{Api, Client};
use parking_lot::Mutex;
use tiphys_core::process::clock;
use tiphys_core::security::token::Issuer;
use tiphys_kube::client::{api_message, is_conflict, is_forbidden, is_not_found};
use tiphys_kube::config_map::RESTORED_AFTER;
use tiphys_kube::reflector::{Reflector, Select};
use tiphys_runs::{Name, Run, State, View};
use tokio::sync::{Notify, broadcast, watch};

use super::audit;
pub(crate) use super::config_map::RunRecord;
use super::config_map::{self, LABEL, PREFIX};

/// The record of a run is deleted this long after the run was created, even if it has not ended.
const KEPT_FOR: SignedDuration = SignedDuration::from_hours(30 * 24);
/// Limit on the number of finished runs, beyond which the oldest are deleted. Separately, it limits the unfinished ones, beyond
/// which new runs are refused.
const KEPT: usize = 1000;
/// If the principal may not list the ConfigMaps, it tries again after this time, or when a request needs them. The delay is
/// long because many principals are deliberately installed without remote commands.
const FORBIDDEN_DELAY: Duration = Duration::from_mins(10);
/// Time limit for the first list of the runs, and for each request to the API server that reads or writes a run. Deletions
/// have none.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A channel with the newest record of a run. It is closed when the run has ended or is deleted.
pub(crate) type Followed = watch::Receiver<Arc<RunRecord>>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("there is no run {0}; `tiphys runs list` shows those of the last 30 days")]
    NoSuchRun(Name),
    /// The state of the run does not allow the request. The text tells the user why.
    #[error("{0}")]
    Conflict(String),
    /// The limit of unfinished runs is reached.
    #[error("{KEPT} runs have not ended; cancel some")]
    TooMany,
    /// The principal itself, not the user, lacks the permission for the ConfigMaps.
    #[error(
        "runs cannot be kept in namespace {namespace}: {cause}; the principal's chart needs runs.enabled"
    )]
    Forbidden { namespace: String, cause: String },
    #[error("the control plane: {0}")]
    Unavailable(String),
    #[error("the record of the run cannot be used: {0}")]
    Record(#[from] io::Error),
}

/// Tells [`Store::update`] whether to write a run that has not changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteMode {
    IfChanged,
    /// The run is written in any case, which signs it with the current key.
    Always,
}

/// Whether the first list of the runs' ConfigMaps is still awaited, was forbidden by RBAC, or is done.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ListState {
    Awaited,
    /// The API server has forbidden the list for this reason.
    Forbidden(String),
    Done,
}

/// The entry of one run in the index in memory: its summary and, while it has not ended, its whole record.
struct IndexedRun {
    summary: View,
    /// The resource version of its ConfigMap. It is 0 from the start of a relist until that has shown the run again.
    version: u64,
    /// The channel that publishes the whole record, or `None` if the run has ended.
    open: Option<watch::Sender<Arc<RunRecord>>>,
}

/// The index of all runs in memory.
#[derive(Default)]
struct RunIndex {
    runs: BTreeMap<Name, IndexedRun>,
    /// The unfinished runs for which no delivery has been started yet.
    opened: Vec<Followed>,
    /// The last genuine summary of each recent run whose ConfigMap was deleted or edited, by ID and creation time. It
    /// exposes an older ConfigMap that is put back too soon to be recognised as a backup by its age.
    deleted: BTreeMap<(Name, Timestamp), View>,
}

impl RunIndex {
    fn remove(&mut self, id: &Name) {
        self.keep_last(id);
        self.runs.remove(id);
    }

    /// Returns true unless a run with this ID would be a new one, and [`KEPT`] runs are unfinished already.
    fn has_room_for(&self, id: &Name) -> bool {
        let unfinished = self.runs.values().filter(|entry| entry.open.is_some()).count();
        unfinished < KEPT || self.runs.contains_key(id)
    }

    /// Copies the summary of a recent run to `deleted`, and drops the entries there that are no longer recent.
    fn keep_last(&mut self, id: &Name) {
        let is_recent = |summary: &View| clock::now().duration_since(summary.created) < 2 * RESTORED_AFTER;
        self.deleted.retain(|_, summary| is_recent(summary));
        let Some(IndexedRun { summary, .. }) = self.runs.get(id) else { return };
        // An edited record must not replace the summary of the genuine one.
        if is_recent(summary) && !summary.invalid_signature {
            self.deleted.insert((id.clone(), summary.created), summary.clone());
        }
    }

    /// Returns true if a run has more waiting agents than in an earlier summary. Its ConfigMap must then have been replaced
    /// by an older one, because no principal ever makes an agent wait again.
    fn is_rolled_back(&self, run: &Run) -> bool {
        let waiting = |view: &View| view.counts.get(&State::Waiting).copied().unwrap_or_default();
        let present = run.summary();
        let last_known = self.runs.get(&run.id).map(|entry| &entry.summary);
        let last_deleted = self.deleted.get(&(run.id.clone(), present.created));
        [last_known, last_deleted]
            .into_iter()
            .flatten()
            .any(|former| former.created == present.created && waiting(former) < waiting(&present))
    }
}

/// Reads and writes the ConfigMaps of runs, and keeps an index of them in memory.
pub(crate) struct Store {
    client: Client,
    namespace: String,
    pub(super) issuer: Issuer,
    /// When this process began to watch runs. It cannot know whether older runs were restored from a backup.
    pub(super) started: Timestamp,
    known: Mutex<RunIndex>,
    listed: watch::Sender<ListState>,
    /// Notified when a request needs the runs, so that a forbidden list is tried again at once.
    is_wanted: Notify,
    /// Notified when an unfinished run is found that needs a delivery.
    has_opened: Notify,
    changes: broadcast::Sender<Arc<View>>,
}

/// Returns a closed channel that has only this record.
fn closed_channel(record: RunRecord) -> Followed {
    let (_sender, receiver) = watch::channel(Arc::new(record));
    receiver
}

fn id_of(map: &ConfigMap) -> Option<Name> {
    id_in(map.metadata.name.as_ref()?)
}

fn id_in(name: &str) -> Option<Name> {
    name.strip_prefix(PREFIX)?.parse().ok()
}

impl Store {
    pub(crate) fn new(client: Client, namespace: String, issuer: Issuer) -> Self {
        Self {
            client,
            namespace,
            issuer,
            started: clock::now(),
            known: Mutex::default(),
            listed: watch::Sender::new(ListState::Awaited),
            is_wanted: Notify::new(),
            has_opened: Notify::new(),
            changes: broadcast::Sender::new(256),
        }
    }

    fn maps(&self) -> Api<ConfigMap> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    /// Watches the ConfigMaps for ever. The watch starts anew after a rotation of the signing key, and, with a delay, after
    /// the API server has forbidden it.
    pub(super) async fn follow(&self) {
        let mut rotations = self.issuer.rotations();
        loop {
            tokio::select! {
                biased;
                // Records that another principal has already signed with the new key become readable.
                _ = rotations.changed() => continue,
                cause = self.watch() => {
                    tracing::debug!(namespace = self.namespace, cause, "runs of remote commands cannot be read");
                    self.listed.send_replace(ListState::Forbidden(cause));
                }
            }
            // The next attempt follows whether the delay has passed or a request needs the runs.
            let _ = tokio::time::timeout(FORBIDDEN_DELAY, self.is_wanted.notified()).await;
        }
    }

    /// Keeps the index up to date with the ConfigMaps until the API server forbids listing them. Returns its reason.
    async fn watch(&self) -> String {
        let remember = |map: ConfigMap| {
            let name = map.metadata.name.clone();
            match self.remember(map) {
                Ok(_) => Some(()),
                Err(error) => {
                    tracing::warn!(name, %error, "cannot use the record of a run");
                    None
                }
            }
        };
        // Each list is accepted whatever its versions, because the API server may have been restored.
        let forget_versions = || {
            for entry in self.known.lock().runs.values_mut() {
                entry.version = 0;
            }
        };
        let mut maps =
            Reflector::new(self.maps(), Select::Labels(LABEL), remember).before_list(forget_versions);
        loop {
            match maps.changed().await {
                Ok(changes) => {
                    for deletion in changes.iter().filter(|change| change.new.is_none()) {
                        self.forget(id_in(&deletion.name));
                    }
                    // Runs still at version 0 are gone: this process wrote them, and the list lacks them.
                    self.known.lock().runs.retain(|_, entry| entry.version > 0);
                    self.listed.send_if_modified(|listed| {
                        let previous = std::mem::replace(listed, ListState::Done);
                        previous != ListState::Done
                    });
                }
                Err(failure) if failure.is_forbidden => return failure.to_string(),
                Err(error) => tracing::warn!(%error, "cannot read the runs of remote commands; retrying"),
            }
        }
    }

    fn forget(&self, id: Option<Name>) {
        if let Some(id) = id {
            self.known.lock().remove(&id);
        }
    }

    /// Reads a ConfigMap into the index, unless the index has this or a newer version already. Returns the channel that
    /// follows the run. A ConfigMap that cannot be read removes its run from the index.
    fn remember(&self, map: ConfigMap) -> io::Result<Followed> {
        let id = id_of(&map);
        let mut record = config_map::read(map, &self.issuer).inspect_err(|_| self.forget(id))?;
        let id = record.run.id.clone();

        let mut known = self.known.lock();
        if let Some(former) = known.runs.get(&id)
            && former.version >= record.version()
        {
            return Ok(match &former.open {
                Some(channel) => channel.subscribe(),
                None => closed_channel(record),
            });
        }

        let was_signed = known.runs.get(&id).is_some_and(|former| !former.summary.invalid_signature);
        if was_signed && record.run.invalid_signature {
            tracing::warn!(%id, "the record of a run was edited: its signature is not valid");
            known.keep_last(&id);
        }
        if known.is_rolled_back(&record.run) {
            record.run.give_up(&[State::Waiting], "the record was replaced by an older one");
            record.is_outdated = true;
        }
        Ok(self.publish(&mut known, record))
    }

    /// Puts a new record into the index, and tells the run's followers and the listeners for changes. An unfinished run
    /// that had no channel yet is queued for a delivery.
    fn publish(&self, known: &mut RunIndex, record: RunRecord) -> Followed {
        let version = record.version();
        let summary = record.run.summary();
        // An outdated record needs a delivery even if it is final, because that writes the correction.
        let is_open = !summary.is_final() || record.is_outdated;
        let record = Arc::new(record);

        let existing = known.runs.get_mut(&summary.id).and_then(|former| former.open.take());
        let channel = existing.unwrap_or_else(|| {
            let channel = watch::Sender::new(Arc::clone(&record));
            if is_open {
                known.opened.push(channel.subscribe());
                self.has_opened.notify_one();
            }
            channel
        });
        channel.send_replace(record);
        let followed = channel.subscribe();

        if known.runs.get(&summary.id).is_none_or(|former| former.summary != summary) {
            // Sending fails only if no client listens.
            let _ = self.changes.send(Arc::new(summary.clone()));
        }
        // Dropping the channel of a finished run tells its followers that it has ended.
        known
            .runs
            .insert(summary.id.clone(), IndexedRun { summary, version, open: is_open.then_some(channel) });
        followed
    }

    /// Waits for the next unfinished run that has no delivery yet.
    pub(super) async fn next_opened(&self) -> Followed {
        loop {
            if let Some(opened) = self.known.lock().opened.pop() {
                return opened;
            }
            self.has_opened.notified().await;
        }
    }

    /// Waits until the runs have been listed, and fails if that is forbidden or takes too long. A list that was forbidden
    /// earlier is tried again first. New runs need this, because a principal that cannot watch them would deliver none.
    pub(super) async fn until_listed(&self) -> Result<(), Error> {
        let had_failed = self.listed.send_if_modified(|listed| {
            let has_failed = matches!(listed, ListState::Forbidden(_));
            if has_failed {
                *listed = ListState::Awaited;
            }
            has_failed
        });
        if had_failed {
            self.is_wanted.notify_one();
        }

        let mut listed = self.listed.subscribe();
        let answered = listed.wait_for(|state| *state != ListState::Awaited);
        let state = match tokio::time::timeout(TIMEOUT, answered).await {
            Ok(Ok(state)) => state.clone(),
            Ok(Err(_)) | Err(_) => ListState::Awaited,
        };
        match state {
            ListState::Done => Ok(()),
            ListState::Forbidden(cause) => Err(Error::Forbidden { namespace: self.namespace.clone(), cause }),
            ListState::Awaited => Err(Error::Unavailable("the runs have not been read yet".to_owned())),
        }
    }

    /// Waits until the runs have been listed, and returns the summaries of at most `limit` of them, the newest first.
    pub(crate) async fn list(&self, limit: usize) -> Result<Vec<View>, Error> {
        self.until_listed().await?;
        Ok(self.newest(limit))
    }

    /// Returns the summaries of at most `limit` runs, the newest first, without waiting for the first list.
    pub(crate) fn newest(&self, limit: usize) -> Vec<View> {
        let known = self.known.lock();
        let mut all: Vec<_> = known.runs.values().map(|entry| &entry.summary).collect();
        all.sort_unstable_by_key(|summary| Reverse(summary.created));
        all.into_iter().take(limit).cloned().collect()
    }

    /// Returns the unfinished runs that were created no later than `run`, which can include `run` itself.
    pub(super) fn open_before(&self, run: &Run) -> Vec<Arc<RunRecord>> {
        let known = self.known.lock();
        let earlier = known.runs.values().filter(|entry| entry.summary.created <= run.created);
        let channels = earlier.filter_map(|entry| entry.open.as_ref());
        channels.map(|channel| Arc::clone(&channel.borrow())).collect()
    }

    /// Returns a channel that gets the summary of a run whenever that changes.
    pub(crate) fn changes(&self) -> broadcast::Receiver<Arc<View>> {
        self.changes.subscribe()
    }

    pub(crate) fn summary(&self, id: &Name) -> Option<View> {
        Some(self.known.lock().runs.get(id)?.summary.clone())
    }

    /// Returns the channel with the record of a run: from memory if it is unfinished, and otherwise from the API server.
    pub(crate) async fn get(&self, id: &Name) -> Result<Followed, Error> {
        let open = self.known.lock().runs.get(id).and_then(|entry| Some(entry.open.as_ref()?.subscribe()));
        match open {
            Some(open) => Ok(open),
            None => self.fetch(id).await,
        }
    }

    /// Reads a run from the API server, and updates the index with the result.
    async fn fetch(&self, id: &Name) -> Result<Followed, Error> {
        match self.with_timeout(self.maps().get(&config_map::name(id))).await? {
            Ok(map) => Ok(self.remember(map)?),
            Err(error) if is_not_found(&error) => {
                self.known.lock().remove(id);
                Err(Error::NoSuchRun(id.clone()))
            }
            Err(error) => Err(self.failure(&error)),
        }
    }

    /// Records a new run, and creates the namespace for runs if that is missing. If a run with the same ID, request and author
    /// exists, returns that one, so that clients can safely repeat their request.
    ///
    /// Fails if another run has the ID, or if the run is new and too many are unfinished.
    pub(crate) async fn create(&self, run: &Run) -> Result<Arc<RunRecord>, Error> {
        self.until_listed().await?;
        if !self.known.lock().has_room_for(&run.id) {
            return Err(Error::TooMany);
        }

        let maps = self.maps();
        let params = PostParams::default();
        let map = config_map::write(run, ObjectMeta::default(), &self.issuer)?;
        let mut created = self.with_timeout(maps.create(&params, &map)).await?;
        if created.as_ref().is_err_and(is_not_found) {
            self.create_namespace().await?;
            created = self.with_timeout(maps.create(&params, &map)).await?;
        }
        let followed = match created {
            Ok(map) => {
                audit::log(None, run);
                self.remember(map)?
            }
            Err(error) if is_conflict(&error) => self.fetch(&run.id).await?,
            Err(error) => return Err(self.failure(&error)),
        };

        let record = Arc::clone(&followed.borrow());
        if record.run.invalid_signature || record.run.plan != run.plan || record.run.by != run.by {
            return Err(Error::Conflict(format!(
                "run {} exists, with another request or author; choose another id with --id",
                run.id
            )));
        }
        Ok(record)
    }

    /// Creates the namespace for the ConfigMaps, unless another client does so first.
    async fn create_namespace(&self) -> Result<(), Error> {
        let metadata = ObjectMeta { name: Some(self.namespace.clone()), ..ObjectMeta::default() };
        let namespace = Namespace { metadata, ..Namespace::default() };
        let namespaces = Api::all(self.client.clone());
        match self.with_timeout(namespaces.create(&PostParams::default(), &namespace)).await? {
            Err(error) if !is_conflict(&error) => Err(self.failure(&error)),
            _ => Ok(()),
        }
    }

    /// Applies `change` to a run and writes it. After a conflict, the run is read again and `change` is called again.
    ///
    /// `change` can refuse with a message for the user, and otherwise says whether the run is written even if it is unchanged.
    /// Each write goes into the audit log. For a run with an invalid signature, this fails without calling `change`. This is not
    /// `compare_and_swap::update`, because each read has to pass through the index, which detects restored records.
    pub(crate) async fn update(
        &self,
        id: &Name,
        change: impl Fn(&mut Run) -> Result<WriteMode, String>,
    ) -> Result<Arc<RunRecord>, Error> {
        let mut record = Arc::clone(&self.get(id).await?.borrow());
        loop {
            if record.run.invalid_signature {
                return Err(Error::Conflict(format!(
                    "the signature of run {id} is not valid, so it starts nowhere any more"
                )));
            }
            let mut run = record.run.clone();
            let mode = change(&mut run).map_err(Error::Conflict)?;
            if mode == WriteMode::IfChanged && run == record.run && !record.is_outdated {
                return Ok(record);
            }

            let map = config_map::write(&run, record.metadata.clone(), &self.issuer)?;
            let name = config_map::name(id);
            let written = self.with_timeout(self.maps().replace(&name, &PostParams::default(), &map)).await?;
            match written {
                Ok(map) => {
                    audit::log(Some(&record.run), &run);
                    return Ok(Arc::clone(&self.remember(map)?.borrow()));
                }
                Err(error) if is_not_found(&error) || is_conflict(&error) => {
                    let fetched = Arc::clone(&self.fetch(id).await?.borrow());
                    if fetched.version() == record.version() {
                        // The API server was restored, and the watch has not noticed that yet.
                        return Err(self.failure(&error));
                    }
                    record = fetched;
                }
                Err(error) => return Err(self.failure(&error)),
            }
        }
    }

    /// Deletes the runs that are older than [`KEPT_FOR`], and the finished ones beyond the newest [`KEPT`]. Stops at the
    /// first error.
    pub(super) async fn delete_expired(&self) {
        let now = clock::now();
        let mut finished = 0;
        for summary in self.newest(usize::MAX) {
            if summary.is_final() {
                finished += 1;
            }
            let is_surplus = summary.is_final() && finished > KEPT;
            let is_expired = now.duration_since(summary.created) > KEPT_FOR;
            if !is_surplus && !is_expired {
                continue;
            }
            let deleted = self.maps().delete(&config_map::name(&summary.id), &DeleteParams::default()).await;
            if let Err(error) = deleted
                && !is_not_found(&error)
            {
                tracing::warn!(%error, id = %summary.id, "cannot delete an old run");
                return;
            }
        }
    }

    async fn with_timeout<T>(&self, request: impl Future<Output = T>) -> Result<T, Error> {
        let answer = tokio::time::timeout(TIMEOUT, request).await;
        answer.map_err(|_| Error::Unavailable("its API server does not answer".to_owned()))
    }

    /// Converts an error of the API server into one for users.
    fn failure(&self, error: &kube::Error) -> Error {
        if is_forbidden(error) {
            Error::Forbidden { namespace: self.namespace.clone(), cause: api_message(error) }
        } else {
            Error::Unavailable(api_message(error))
        }
    }
}

#[cfg(test)]
mod tests {
    use tiphys_model::AgentName;
    use tiphys_runs::Request;

    use super::*;

    fn store_without_api_server() -> Store {
        let unused = async |_| {
            Err::<http::Response<kube::client::Body>, _>(io::Error::other("no request is expected"))
        };
        let client = Client::new(tower::service_fn(unused), "runs");
        Store::new(client, "runs".to_owned(), Issuer::generate(2048).unwrap().0)
    }

    fn waiting_run() -> Run {
        let plan = Request { command: "hello".parse().ok(), all: true, ..Request::default() }.plan().unwrap();
        let agents = [(AgentName::new("a").unwrap(), true)];
        Run::new(Name::random(), plan, ("alice".to_owned(), Vec::new()), agents, clock::now())
    }

    #[tokio::test]
    async fn limit_of_unfinished_runs_spares_repeated_request() {
        let store = store_without_api_server();
        store.listed.send_replace(ListState::Done);
        let runs: Vec<Run> = (0..KEPT).map(|_| waiting_run()).collect();
        for run in &runs {
            let record = RunRecord { run: run.clone(), is_outdated: false, metadata: ObjectMeta::default() };
            store.publish(&mut store.known.lock(), record);
        }
        assert!(matches!(store.create(&waiting_run()).await, Err(Error::TooMany)));
        // The repeated request passes the limit, and gets as far as the missing API server.
        assert!(matches!(store.create(&runs[0]).await, Err(Error::Unavailable(_))));
    }

    #[tokio::test]
    async fn cancelled_run_stays_so_whatever_becomes_of_its_record() {
        let store = store_without_api_server();
        for (is_deleted, is_id_reused) in [(true, false), (false, false), (true, true)] {
            let waiting = waiting_run();
            let mut cancelled = waiting.clone();
            cancelled.cancel("alice", clock::now());
            let map = |run: &Run, version: u8| {
                let metadata =
                    ObjectMeta { resource_version: Some(version.to_string()), ..ObjectMeta::default() };
                config_map::write(run, metadata, &store.issuer).unwrap()
            };
            store.remember(map(&cancelled, 1)).unwrap();
            if is_deleted {
                store.forget(Some(waiting.id.clone()));
            } else {
                store.remember(ConfigMap { data: None, ..map(&cancelled, 2) }).unwrap();
                assert!(store.summary(&waiting.id).unwrap().invalid_signature);
            }
            if is_id_reused {
                let created = cancelled.created + SignedDuration::from_secs(1);
                store.remember(map(&Run { created, ..cancelled.clone() }, 2)).unwrap();
                store.forget(Some(waiting.id.clone()));
            }
            let restored = store.remember(map(&waiting, 3)).unwrap();
            assert_eq!(restored.borrow().run.summary().counts, [(State::Unknown, 1)].into());
        }
    }
}
