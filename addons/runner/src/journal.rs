//! The journal: a directory for each id that the runner has answered. An id whose directory exists never starts again.
//!
//! That directory is `runs/ID/` below `--data`. It has the request, the outcome and the output, and only the runner's
//! account can read it.
//!
//! Only the runs that have a supervisor are in memory. A restart finds them by their FIFO [`EVENTS`].

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tiphys_core::process::{clock, tasks};
use tiphys_keeper::{CONTROL, EVENTS, INPUT, Launch};
use tiphys_runs::runner::{Caller, Entry, Intent, Start};
use tiphys_runs::{Name, Outcome, State};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::sync::{Mutex, Notify, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::launch::Decision;
use crate::retention;
use crate::run::{self, Record, Run};

/// With fewer free bytes on the disk, no command starts.
const MIN_FREE: u64 = 1 << 20;
/// The file with the random id. It lies among the runs, so that they are lost together.
const DIRECTORY_ID: &str = "folder.id";
/// The variable by which the processes of a run are recognised.
const MARK: &str = "TIPHYS_RUN_MARK";
const STOPPING: &str = "the runner is stopping";
const SWEEP_INTERVAL: Duration = Duration::from_hours(1);

type Running = BTreeMap<Name, Run>;

pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)
}

/// The answer to a [`Start`].
pub(crate) enum Answer {
    Run(Run),
    /// It has changed no record, and a repeated request gets it again.
    Rejected(Box<Outcome>),
    /// With the reason. A repeated request may start the command.
    NoRoom(String),
}

pub(crate) struct Journal {
    path: PathBuf,
    /// Program and first arguments.
    keeper: Vec<OsString>,
    /// Held for each look at the directory, so that none sees a run between its record and its supervisor.
    running: Arc<Mutex<Running>>,
    /// The runs that had a supervisor when the runner began to stop. Nothing starts after that.
    closed: OnceLock<Running>,
    /// Downloads of output that are under way.
    pub(crate) downloads: TaskTracker,
    recorded: Notify,
    max_running: usize,
    /// The commands that have ended since the runner's start, by `ok`, `failed`, or their other state.
    pub(crate) ended: parking_lot::Mutex<BTreeMap<&'static str, u64>>,
    max_output: u64,
    /// Bytes of output at the last sweep, and of the runs that have ended since.
    output: AtomicU64,
    is_full: Notify,
    stop: CancellationToken,
}

impl Journal {
    /// Opens the journal in `path`, and follows the supervisors that an earlier runner has left.
    pub(crate) async fn open(
        path: PathBuf,
        keeper: Vec<OsString>,
        max_running: usize,
        max_output: u64,
        stop: CancellationToken,
    ) -> io::Result<Arc<Self>> {
        let journal = Arc::new(Self {
            path,
            keeper,
            running: Arc::default(),
            closed: OnceLock::new(),
            downloads: TaskTracker::new(),
            recorded: Notify::new(),
            max_running,
            ended: parking_lot::Mutex::default(),
            max_output,
            output: AtomicU64::new(0),
            is_full: Notify::new(),
            stop,
        });
        journal.locked(Self::adopt).await?;
        Ok(journal)
    }

    /// Runs `work` to its end, also if the request that asked for it is dropped.
    async fn locked<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Arc<Self>, &mut Running) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (journal, mut running) = (Arc::clone(self), Arc::clone(&self.running).lock_owned().await);
        blocking(move || work(&journal, &mut running)).await?
    }

    fn adopt(self: &Arc<Self>, running: &mut Running) -> io::Result<()> {
        let directory_id = self.directory_id()?;
        for (id, _) in retention::newest_first(&self.path)? {
            let directory = self.path.join(id.as_str());
            if !directory.join(EVENTS).try_exists()? {
                continue;
            }
            let followed =
                Record::read(&directory).and_then(|record| self.follow(running, record, &directory_id, None));
            if let Err(error) = followed {
                tracing::warn!(%id, %error, "cannot follow a run of the runner before");
            }
        }
        Ok(())
    }

    /// Read each time: a journal that is deleted under a running runner is another journal.
    fn directory_id(&self) -> io::Result<Name> {
        let path = self.path.join(DIRECTORY_ID);
        match fs::read(&path).map(|bytes| String::from_utf8_lossy(&bytes).parse()) {
            Ok(Ok(id)) => return Ok(id),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            Ok(Err(_)) | Err(_) => {}
        }
        DirBuilder::new().recursive(true).mode(0o700).create(&self.path)?;
        let (id, mut file) = (Name::random(), File::create(path)?);
        file.write_all(id.as_str().as_bytes())?;
        file.sync_all()?;
        Ok(id)
    }

    fn lack_of_room(&self, running: &Running) -> io::Result<Option<String>> {
        Ok(if self.closed.get().is_some() {
            Some(match running.keys().next() {
                Some(id) => format!("{STOPPING}, and waits for run {id}; `tiphys runs cancel` ends that"),
                None => STOPPING.to_owned(),
            })
        } else if running.len() >= self.max_running {
            Some(format!("the runner is busy with its --max-commands of {}", self.max_running))
        } else if tiphys_keeper::free_bytes(&File::open(&self.path)?)? < MIN_FREE {
            self.is_full.notify_one();
            Some(format!("the runner's disk is full; make room for {}", self.path.display()))
        } else {
            None
        })
    }

    /// Lets no more commands start, and returns those that run.
    pub(crate) async fn close(&self) -> Vec<Run> {
        let running = self.running.lock().await;
        self.closed.get_or_init(|| running.clone()).values().cloned().collect()
    }

    pub(crate) async fn running(&self) -> usize {
        self.running.lock().await.len()
    }

    /// The id and the age of the directory, and the reason if no command can start now.
    pub(crate) async fn room(self: &Arc<Self>) -> io::Result<(Name, Duration, Option<String>)> {
        self.locked(|journal, running| {
            let id = journal.directory_id()?;
            // Zero if the clock was set back.
            let age =
                fs::metadata(journal.path.join(DIRECTORY_ID))?.modified()?.elapsed().unwrap_or_default();
            Ok((id, age, journal.lack_of_room(running)?))
        })
        .await
    }

    /// The reason if no command could start even if none ran.
    pub(crate) async fn fault(self: &Arc<Self>) -> io::Result<Option<String>> {
        self.locked(|journal, _| journal.directory_id().and_then(|_| journal.lack_of_room(&Running::new())))
            .await
    }

    /// Fails with [`ErrorKind::InvalidData`] if the record is damaged.
    fn look_up(&self, running: &Running, id: &Name) -> io::Result<Option<Run>> {
        if let Some(run) = running.get(id).or_else(|| self.closed.get()?.get(id)) {
            return Ok(Some(run.clone()));
        }
        let directory = self.path.join(id.as_str());
        let record = match Record::read(&directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read?,
        };
        let outcome = record.outcome(&directory)?;
        Ok(Some(Run::ended(directory, record, outcome)))
    }

    /// Waits up to `timeout` for an id that is not known yet.
    pub(crate) async fn find(self: &Arc<Self>, id: &Name, timeout: Duration) -> io::Result<Option<Run>> {
        let deadline = tokio::time::Instant::now() + timeout;
        loop {
            let (recorded, id) = (self.recorded.notified(), id.clone());
            let found = self.locked(move |journal, running| journal.look_up(running, &id)).await?;
            if found.is_some() || tokio::time::timeout_at(deadline, recorded).await.is_err() {
                return Ok(found);
            }
        }
    }

    pub(crate) async fn newest(self: &Arc<Self>) -> io::Result<Vec<Entry>> {
        let path = self.path.clone();
        let ids = blocking(move || retention::newest_first(&path)).await??;
        self.locked(move |journal, running| {
            let mut runs = Vec::new();
            for (id, _) in ids.iter().take(retention::NEWEST) {
                match journal.look_up(running, id) {
                    Err(error) if error.kind() == ErrorKind::InvalidData => {}
                    found => runs.extend(found?),
                }
            }
            runs.sort_by_key(|run| std::cmp::Reverse(run.created()));
            Ok(runs.iter().map(Run::entry).collect())
        })
        .await
    }

    pub(crate) async fn answer(
        self: &Arc<Self>,
        id: Name,
        start: Start,
        caller: Caller,
        decision: Decision,
    ) -> io::Result<Answer> {
        self.locked(move |journal, running| {
            let rejected = |state, message: &str| {
                let (user, command) = (&caller.user, &start.order.command);
                tracing::info!(target: "audit", stage = "rejected", %id, user, %command, why = message);
                Ok(Answer::Rejected(Box::new(Outcome::new(state, message))))
            };
            if journal.directory_id()? != start.folder {
                return rejected(State::Unknown, "the runner has lost its journal, or is another runner");
            }
            match journal.look_up(running, &id) {
                Ok(None) => journal.answer_first(running, id, start, caller, decision),
                Ok(Some(run))
                    if run.record.entry.order == start.order && run.record.entry.by == caller.user =>
                {
                    Ok(Answer::Run(run))
                }
                Ok(Some(_)) => {
                    rejected(State::Refused, "the runner knows this id from another run; use a new one")
                }
                Err(error) if error.kind() == ErrorKind::InvalidData => {
                    rejected(State::Unknown, "the runner stopped while it recorded the run")
                }
                Err(error) => Err(error),
            }
        })
        .await
    }

    fn answer_first(
        self: &Arc<Self>,
        running: &mut Running,
        id: Name,
        Start { order, folder: directory_id, intent }: Start,
        caller: Caller,
        Decision { file, launch }: Decision,
    ) -> io::Result<Answer> {
        let created = clock::now();
        let (outcome, launch) = match (intent, launch) {
            (Intent::Ask, _) => (Outcome::new(State::Missed, "it reached the runner too late"), None),
            (Intent::Cancel, _) => (Outcome::new(State::Cancelled, ""), None),
            (Intent::Start, Err(obstacle)) => (Outcome::new(State::Refused, obstacle.message), None),
            // A repeated request would reach another journal, which could only answer `unknown`.
            (Intent::Start, Ok(_)) if self.closed.get().is_some() => {
                (Outcome::new(State::Refused, STOPPING), None)
            }
            (Intent::Start, Ok(launch)) => match self.lack_of_room(running)? {
                Some(reason) => return Ok(Answer::NoRoom(reason)),
                None => {
                    (Outcome { started: Some(created), ..Outcome::new(State::Running, "") }, Some(launch))
                }
            },
        };
        let (digest, allow) = file.map(|file| (file.digest, file.allow)).unzip();
        let directory = self.path.join(id.as_str());
        let outcome = Outcome { file: digest, ..outcome };
        let entry = Entry { id, order, by: caller.user, approved_by: caller.approver, created, outcome };
        let record = Record { entry, allow: allow.unwrap_or_default() };
        fs::create_dir(&directory)?;
        let recorded = record.write(&directory).and_then(|()| {
            // Before the wait for the disk: if the runner is killed meanwhile, the supervisor records that nothing started.
            let keeper =
                launch.map(|launch| self.start_keeper(&directory, &record.entry.id, &directory_id, launch));
            match (keeper.transpose()?, Record::sync(&directory)) {
                (Some(mut keeper), Err(error)) => keeper.process.start_kill().and(Err(error)),
                (keeper, synced) => synced.map(|()| keeper),
            }
        });
        // Without a supervisor and without an answer, the id is as good as new.
        let keeper = recorded.or_else(|error| fs::remove_dir_all(&directory).and(Err(error)))?;
        audit_first(&record.entry, keeper.as_ref().map(|keeper| keeper.argv.as_slice()));
        self.recorded.notify_waiters();
        if keeper.is_none() {
            let outcome = record.entry.outcome.clone();
            return Ok(Answer::Run(Run::ended(directory, record, outcome)));
        }
        self.follow(running, record, &directory_id, keeper).map(Answer::Run)
    }

    /// The supervisor starts nothing before it is sent its launch.
    fn start_keeper(
        &self,
        directory: &Path,
        id: &Name,
        directory_id: &Name,
        mut launch: Launch,
    ) -> io::Result<Keeper> {
        run::create_files(directory, &launch)?;
        launch.env.insert("TIPHYS_RUN_ID".to_owned(), id.to_string());
        launch.env.insert(MARK.to_owned(), mark(directory_id, id));
        let json = serde_json::to_vec(&launch)?;
        let (program, arguments) = self.keeper.split_first().ok_or(ErrorKind::InvalidInput)?;
        let mut command = Command::new(program);
        command.args(arguments).arg(directory).env_clear().stdin(Stdio::piped()).stderr(Stdio::null());
        // Opened here, so that the FIFO has a writer from the supervisor's first moment.
        command.stdout(run::open_fifo(&directory.join(EVENTS), true)?);
        let failed = |error| io::Error::other(format!("cannot start {}: {error}", program.display()));
        Ok(Keeper { process: command.spawn().map_err(failed)?, launch: json, argv: launch.argv })
    }

    /// Watches the supervisor of a run. `keeper` is `None` if an earlier runner has started it.
    fn follow(
        self: &Arc<Self>,
        running: &mut Running,
        record: Record,
        directory_id: &Name,
        keeper: Option<Keeper>,
    ) -> io::Result<Run> {
        let id = record.entry.id.clone();
        let directory = self.path.join(id.as_str());
        let (controls, events) = run::connect(&directory, &record.entry.order, keeper.is_some())?;
        let (sender, outcome) = watch::channel(record.entry.outcome.clone());
        let (controls, fetched) = (Some(Arc::new(controls)), CancellationToken::new());
        let run = Run { directory, record: Arc::new(record), outcome, controls, fetched };
        running.insert(id.clone(), run.clone());
        let (journal, watched, mark) = (Arc::clone(self), run.clone(), mark(directory_id, &id));
        tasks::spawn(self.stop.clone().run_until_cancelled_owned(async move {
            if let Some(keeper) = keeper {
                keeper.release().await;
            }
            let ended = async {
                relay_events(events, &sender).await?;
                journal.settle(&watched, mark).await
            };
            let outcome = ended.await.unwrap_or_else(|error| {
                let message = format!("the runner cannot read its outcome: {error}");
                Outcome { state: State::Unknown, message, ..watched.record.entry.outcome.clone() }
            });
            audit_end(&watched.record.entry, &outcome);
            *journal.ended.lock().entry(outcome.word()).or_default() += 1;
            journal.running.lock().await.remove(&id);
            sender.send_replace(outcome);
        }));
        Ok(run)
    }

    /// Reads the outcome of a run whose supervisor has ended, and tidies up after it.
    async fn settle(self: &Arc<Self>, run: &Run, mark: String) -> io::Result<Outcome> {
        let (journal, run) = (Arc::clone(self), run.clone());
        blocking(move || {
            let outcome = run.record.outcome(&run.directory)?;
            if outcome.state == State::Unknown {
                // No supervisor enforces their timeout. Repeated, because they can fork meanwhile.
                let rounds = (0..10).map(|_| tiphys_keeper::kill_marked(&format!("{MARK}={mark}")));
                if rounds.take_while(|killed| *killed > 0).count() > 0 {
                    tracing::warn!(id = %run.record.entry.id, "killed the processes of a run without a keeper");
                }
            }
            for name in [EVENTS, CONTROL, INPUT] {
                if let Err(error) = retention::remove(&run.directory.join(name)) {
                    tracing::warn!(id = %run.record.entry.id, %error, "cannot tidy up after a run");
                }
            }
            let bytes = retention::output_size(&run.directory);
            let kept = journal.output.fetch_add(bytes, Ordering::Relaxed) + bytes;
            if kept > journal.max_output || retention::shortage(&journal.path).is_ok_and(|bytes| bytes > 0) {
                journal.is_full.notify_one();
            }
            Ok(outcome)
        })
        .await?
    }

    /// Deletes old output and records, now and whenever it is due.
    pub(crate) async fn sweep_forever(self: &Arc<Self>) {
        loop {
            let journal = Arc::clone(self);
            let swept = blocking(move || {
                journal.output.store(0, Ordering::Relaxed);
                let kept = retention::sweep(&journal.path, journal.max_output)?;
                io::Result::Ok(journal.output.fetch_add(kept, Ordering::Relaxed))
            });
            if let Err(error) = swept.await.flatten() {
                tracing::warn!(folder = %self.path.display(), %error, "cannot delete old runs");
            }
            tokio::select! {
                () = self.is_full.notified() => {}
                () = tokio::time::sleep(SWEEP_INTERVAL) => {}
            }
        }
    }
}

fn mark(directory_id: &Name, id: &Name) -> String {
    format!("{directory_id}/{id}")
}

/// A supervisor that waits for its launch.
struct Keeper {
    process: Child,
    launch: Vec<u8>,
    argv: Vec<String>,
}

impl Keeper {
    /// Sends the launch. tokio reaps the process when it ends.
    async fn release(mut self) {
        if let Some(mut stdin) = self.process.stdin.take()
            && let Err(error) = stdin.write_all(&self.launch).await
        {
            tracing::warn!(%error, "a keeper ended before it had read its command");
        }
    }
}

/// Wakes the readers of the output, until the supervisor ends.
async fn relay_events(events: Option<pipe::Receiver>, outcome: &watch::Sender<Outcome>) -> io::Result<()> {
    let Some(mut events) = events else { return Ok(()) };
    // The kqueue of macOS does not report that the last writer of a FIFO has left. Only a read shows it.
    let interval = if cfg!(target_os = "linux") { Duration::MAX } else { Duration::from_millis(50) };
    let mut buffer = [0; 256];
    loop {
        let read = match tokio::time::timeout(interval, events.read(&mut buffer)).await {
            Ok(read) => read,
            Err(_) => rustix::io::read(&events, &mut buffer).map_err(io::Error::from),
        };
        match read {
            Ok(0) => return Ok(()),
            Ok(_) => outcome.send_modify(|_| ()),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Err(error) => return Err(error),
        }
    }
}

fn audit_first(entry: &Entry, argv: Option<&[String]>) {
    let Entry { id, order, by, approved_by, outcome, .. } = entry;
    tracing::info!(
        target: "audit",
        stage = if argv.is_some() { "start" } else { outcome.state.as_str() },
        %id,
        user = by,
        approver = approved_by,
        command = %order.command,
        parameters = ?order.parameters,
        args = ?order.args,
        argv = argv.map(tracing::field::debug),
        session = order.session.as_ref().map(Name::as_str),
        terminal = order.terminal.is_some(),
        stdin = order.stdin,
        reason = order.reason,
        file = outcome.file,
        why = Some(&outcome.message).filter(|message| !message.is_empty()),
    );
}

fn audit_end(Entry { id, order, by, .. }: &Entry, outcome: &Outcome) {
    tracing::info!(
        target: "audit",
        stage = "end",
        %id,
        user = by,
        command = %order.command,
        state = outcome.state.as_str(),
        exit_code = outcome.exit_code,
        bytes = outcome.bytes,
        error_bytes = outcome.error_bytes,
        complete = outcome.complete,
        seconds = outcome.seconds,
        why = Some(&outcome.message).filter(|message| !message.is_empty()),
    );
}
