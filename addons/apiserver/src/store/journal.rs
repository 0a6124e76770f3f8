//! Writes changes to disk before they become visible. Commits are staged, a thread writes them, and only then do
//! readers and watchers see them.
//!
//! Writers build on the staged state, so many writes share one transaction and a slow disk does not serialise them. If
//! a disk write fails, all staged changes are dropped and the waiting writers get the error.

use super::{Change, Objects, State, Stored};
use crate::store::disk::{Disk, Failed};
use parking_lot::{Condvar, Mutex};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;
use tokio::sync::watch;

/// Interval at which a failing disk is probed while no changes are staged.
const PROBE: Duration = Duration::from_secs(1);

/// Staged operations, in the order in which they will be published.
pub(super) enum Step {
    Change(Change),
    /// Ends all watches of this storage.
    Close(Box<str>),
}

/// The state as writers see it, ahead of the disk.
pub(super) struct Staged {
    /// Revisions are never reused, not even those of dropped changes.
    pub(super) revision: u64,
    pub(super) objects: Objects,
    /// Steps that the writer thread has not taken yet.
    pub(super) steps: Vec<Step>,
    /// Changes up to this revision are either on disk or dropped.
    decided: u64,
    /// Number of times that changes were dropped.
    losses: u64,
    trouble: Option<Trouble>,
    closed: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Trouble {
    pub(crate) message: Arc<str>,
    /// The disk needs more free space.
    pub(crate) is_full: bool,
}

impl Trouble {
    fn new(failed: &Failed) -> Self {
        Self { message: failed.to_string().into(), is_full: matches!(failed, Failed::Full { .. }) }
    }
}

/// Detects changes that are dropped between a write and its confirmation.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ticket {
    losses: u64,
}

impl Staged {
    pub(super) fn new(revision: u64, objects: Objects) -> Self {
        let (steps, trouble) = (Vec::new(), None);
        Self { revision, objects, steps, decided: revision, losses: 0, trouble, closed: false }
    }

    fn take(&mut self) -> Batch {
        let steps = std::mem::take(&mut self.steps);
        Batch { steps, objects: self.objects.clone(), revision: self.revision }
    }
}

/// Steps that are written in one transaction, and the state after them.
struct Batch {
    steps: Vec<Step>,
    objects: Objects,
    revision: u64,
}

impl Batch {
    fn changes(&self) -> impl Iterator<Item = &Change> + Clone {
        self.steps.iter().filter_map(|step| match step {
            Step::Change(change) => Some(change),
            Step::Close(_) => None,
        })
    }
}

enum Task {
    Write(Batch),
    Probe,
}

/// Handle to the writer thread.
pub(super) struct Journal {
    state: Arc<Mutex<State>>,
    signal: Arc<Condvar>,
    /// Notified after each write or probe of the disk.
    decisions: watch::Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl Journal {
    /// `on_loss` is called, without any lock held, after staged changes were dropped.
    pub(super) fn start(
        state: Arc<Mutex<State>>,
        window: super::Window,
        disk: Disk,
        on_loss: impl Fn() + Send + 'static,
    ) -> std::io::Result<Self> {
        let signal = Arc::new(Condvar::new());
        let decisions = watch::Sender::new(());
        let writer =
            Writer { state: state.clone(), signal: signal.clone(), decisions: decisions.clone(), window };
        let thread = thread::Builder::new()
            .name("tiphys-disk".to_owned())
            .spawn(move || writer.run(disk, &on_loss))?;
        Ok(Self { state, signal, decisions, thread: Some(thread) })
    }

    pub(super) fn wake(&self) {
        self.signal.notify_one();
    }

    pub(super) fn ticket(&self) -> Ticket {
        Ticket { losses: self.state.lock().staged.as_ref().map_or(0, |staged| staged.losses) }
    }

    /// Waits until all changes staged so far are on disk.
    ///
    /// # Errors
    /// The disk error, if changes were dropped since the ticket was taken.
    pub(super) async fn settled(&self, since: Ticket) -> Result<(), Trouble> {
        let mut decisions = self.decisions.subscribe();
        let mut until = None;
        loop {
            if let Some(outcome) = self.outcome(since, &mut until) {
                return outcome;
            }
            // Cannot fail: `self` holds the sender.
            _ = decisions.changed().await;
        }
    }

    fn outcome(&self, since: Ticket, until: &mut Option<u64>) -> Option<Result<(), Trouble>> {
        let state = self.state.lock();
        let Some(staged) = &state.staged else { return Some(Ok(())) };
        let until = *until.get_or_insert(staged.revision);
        if staged.losses != since.losses {
            // The disk may have recovered by now, but the changes are still lost.
            let passed = || Trouble { message: "the disk refused for a moment".into(), is_full: false };
            return Some(Err(staged.trouble.clone().unwrap_or_else(passed)));
        }
        (staged.decided >= until).then_some(Ok(()))
    }

    pub(super) fn decisions(&self) -> watch::Receiver<()> {
        self.decisions.subscribe()
    }

    pub(super) fn trouble(&self) -> Option<Trouble> {
        self.state.lock().staged.as_ref()?.trouble.clone()
    }
}

impl Drop for Journal {
    /// Writes the staged changes and closes the file.
    fn drop(&mut self) {
        if let Some(staged) = &mut self.state.lock().staged {
            staged.closed = true;
        }
        self.signal.notify_one();
        let Some(thread) = self.thread.take() else { return };
        // The writer thread itself may drop the last handle to the server; it cannot join itself.
        if thread.thread().id() != thread::current().id() && thread.join().is_err() {
            tracing::error!("the thread that writes to disk panicked");
        }
    }
}

struct Writer {
    state: Arc<Mutex<State>>,
    signal: Arc<Condvar>,
    decisions: watch::Sender<()>,
    window: super::Window,
}

impl Writer {
    fn run(self, mut disk: Disk, on_loss: &dyn Fn()) {
        while let Some(task) = self.next() {
            match task {
                Task::Write(batch) => match write(&mut disk, &batch) {
                    Ok(()) => self.show(batch),
                    Err(failed) => {
                        let lost = self.drop_staged();
                        // Update everything that depends on the dropped changes before the waiting writers get their
                        // error.
                        on_loss();
                        self.lose(lost, &failed);
                    }
                },
                Task::Probe => match disk.probe() {
                    Ok(()) => self.recover(&mut self.state.lock()),
                    Err(failed) => self.complain(&mut self.state.lock(), &failed),
                },
            }
            self.decisions.send_replace(());
        }
    }

    fn next(&self) -> Option<Task> {
        let mut state = self.state.lock();
        loop {
            let staged = state.staged.as_mut()?;
            if !staged.steps.is_empty() {
                return Some(Task::Write(staged.take()));
            }
            if staged.closed {
                return None;
            }
            if staged.trouble.is_none() {
                self.signal.wait(&mut state);
            } else if self.signal.wait_for(&mut state, PROBE).timed_out() {
                return Some(Task::Probe);
            }
        }
    }

    /// Publishes a written batch to readers, watchers and observers.
    fn show(&self, batch: Batch) {
        let mut state = self.state.lock();
        state.revision = batch.revision;
        state.objects = batch.objects;
        for step in batch.steps {
            match step {
                Step::Change(change) => state.tell(change, self.window),
                Step::Close(storage) => state.close(&storage),
            }
        }
        if let Some(staged) = &mut state.staged {
            staged.decided = batch.revision;
        }
        self.recover(&mut state);
    }

    /// Drops all staged changes and returns the highest revision given out so far.
    fn drop_staged(&self) -> u64 {
        let mut state = self.state.lock();
        let (objects, revision) = (state.objects.clone(), state.revision);
        let Some(staged) = &mut state.staged else { return revision };
        staged.objects = objects;
        staged.steps.clear();
        staged.revision
    }

    fn lose(&self, lost: u64, failed: &Failed) {
        let mut state = self.state.lock();
        if let Some(staged) = &mut state.staged {
            staged.decided = lost;
            staged.losses += 1;
        }
        self.complain(&mut state, failed);
    }

    fn complain(&self, state: &mut State, failed: &Failed) {
        let Some(staged) = &mut state.staged else { return };
        let trouble = Trouble::new(failed);
        if staged.trouble.as_ref() != Some(&trouble) {
            tracing::error!(error = %failed, "changes are refused");
        }
        staged.trouble = Some(trouble);
    }

    fn recover(&self, state: &mut State) {
        let Some(staged) = &mut state.staged else { return };
        if staged.trouble.take().is_some() {
            tracing::info!("changes are taken again");
            // Changes made by observers during the failure were dropped. Closing their channels makes them start again.
            state.observers.clear();
        }
    }
}

fn write(disk: &mut Disk, batch: &Batch) -> Result<(), Failed> {
    if batch.changes().next().is_none() {
        return Ok(());
    }
    disk.write(batch.changes(), batch.revision)
}

impl State {
    pub(super) fn loaded(revision: u64, objects: impl Iterator<Item = Stored>) -> Self {
        let objects: Objects = objects.map(|stored| (stored.key.path.clone(), Arc::new(stored))).collect();
        let mut state = Self::new(revision);
        state.staged = Some(Box::new(Staged::new(state.revision, objects.clone())));
        state.objects = objects;
        state
    }
}
