//! Sessions: their records, and the steps that take them from state to state.
//!
//! A request only changes the state in the record. A task then does the step that is due, also if the caller leaves.

mod record;
mod states;
mod upkeep;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use http::StatusCode;
use jiff::Timestamp;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tiphys_core::process::tasks;
use tiphys_runs::Name;
use tiphys_runs::runner::{NewSession, Session, SessionState};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

pub(crate) use self::record::Record;
pub(crate) use self::states::Verb;
use crate::providers::spec::Spec;
use crate::providers::{self, Instance, Labels, Policy, Provider, inside, is_in_pod};
use crate::reply::ApiError;

/// A request is answered with the present state after this time.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Longest step. It may pull an image.
const STEP_TIMEOUT: Duration = Duration::from_mins(30);
/// Sessions of one provider that are stopped or destroyed at the same time.
const MAX_ENDING: usize = 16;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Label(#[from] serde_json::Error),
    #[error(transparent)]
    Provider(#[from] providers::Error),
    #[error("the provider has not finished in 30 minutes")]
    StepTimeout,
    #[error("it does not answer")]
    ListTimeout,
}

/// The parts of a command file that make a session.
pub(crate) struct Template {
    pub(crate) spec: Spec,
    pub(crate) account: Option<(u32, u32)>,
    pub(crate) allow: Vec<String>,
}

pub(crate) struct Sessions {
    pub(crate) policy: Policy,
    pub(crate) directory: PathBuf,
    pub(crate) opened: Timestamp,
    /// The path of `tiphys`.
    pub(crate) program: PathBuf,
    /// The id of this runner in labels. It does not depend on the content of its directory, which may be lost.
    pub(crate) owner: String,
    /// Has sessions that are gone for some minutes, for callers that wait for that.
    slots: Mutex<BTreeMap<Name, Arc<Slot>>>,
    /// Many sessions can expire at once, and each would start programs.
    ending: BTreeMap<Provider, Semaphore>,
    /// Ends all tasks, and leaves the sessions as they are.
    end: CancellationToken,
}

/// One session.
pub(crate) struct Slot {
    /// The record, and the time of its last change.
    present: watch::Sender<(Record, Instant)>,
    /// Held while the record is changed and saved.
    changing: tokio::sync::Mutex<()>,
    /// Held during a step, and while a service is started or stopped.
    pub(crate) working: tokio::sync::Mutex<()>,
}

impl Slot {
    fn new(record: Record) -> Arc<Self> {
        let present = watch::Sender::new((record, Instant::now()));
        Arc::new(Self {
            present,
            changing: tokio::sync::Mutex::new(()),
            working: tokio::sync::Mutex::new(()),
        })
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&Record) -> T) -> T {
        read(&self.present.borrow().0)
    }

    pub(crate) fn session(&self) -> Session {
        self.read(|record| record.session.clone())
    }

    pub(crate) fn is_of(&self, command: &Name) -> bool {
        self.read(|record| record.session.command == *command)
    }

    fn state(&self) -> SessionState {
        self.read(|record| record.session.state)
    }

    fn changed(&self) -> Instant {
        self.present.borrow().1
    }

    /// Shows what delays the start. It is not saved: a restarted runner finds out again.
    fn waits(&self, cause: String) {
        self.present.send_if_modified(|(Record { session, .. }, _)| {
            session.state == SessionState::Created
                && std::mem::replace(&mut session.message, cause) != session.message
        });
    }

    /// Returns when the state has this property.
    pub(crate) async fn reaches(&self, property: impl Fn(SessionState) -> bool) {
        // It fails only without a sender, which `self` has.
        drop(self.present.subscribe().wait_for(|(record, _)| property(record.session.state)).await);
    }

    /// The session when its steps are done or held up, or as it is after a while.
    pub(crate) async fn settled(&self) -> Session {
        let mut present = self.present.subscribe();
        let is_over = |(Record { session, .. }, _): &(Record, Instant)| {
            states::is_settled(session.state)
                || matches!(session.state, SessionState::Created | SessionState::Destroying)
                    && !session.message.is_empty()
        };
        drop(timeout(SETTLE_TIMEOUT, present.wait_for(is_over)).await);
        self.session()
    }
}

/// The refusal of a verb that the state does not allow.
pub(crate) fn conflict(session: &Session, verb: &str) -> ApiError {
    let (name, state): (_, &str) = (&session.name, session.state.into());
    let cause = if session.message.is_empty() { String::new() } else { format!(" ({})", session.message) };
    ApiError(StatusCode::CONFLICT, format!("cannot {verb}: the session {name} is {state}{cause}"))
}

pub(crate) fn not_allowed(message: impl ToString) -> ApiError {
    ApiError(StatusCode::FORBIDDEN, message.to_string())
}

impl Sessions {
    /// Reads the records. [`Self::keep`] goes on with them.
    pub(crate) fn open(
        data: &Path,
        program: PathBuf,
        policy: Policy,
        end: CancellationToken,
    ) -> io::Result<Arc<Self>> {
        let directory = data.canonicalize()?.join("sessions");
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        // Records decide which programs run.
        if fs::symlink_metadata(&directory)?.uid() != rustix::process::geteuid().as_raw() {
            return Err(io::Error::other("its directory sessions belongs to another account"));
        }
        // The users of sessions pass through it to their own directories.
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o711))?;
        // A runner's pod is replaced on any node, and is the only one with its directory in its namespace.
        let machine = if is_in_pod() { Vec::new() } else { machine_id() };
        let digest =
            Sha256::new().chain_update(machine).chain_update(directory.as_os_str().as_encoded_bytes());
        let owner = hex::encode(&digest.finalize()[..8]);
        let slots = Record::load(&directory)?
            .into_iter()
            .map(|record| (record.session.name.clone(), Slot::new(record)));
        Ok(Arc::new(Self {
            policy,
            opened: Timestamp::now(),
            program,
            owner,
            slots: Mutex::new(slots.collect()),
            ending: Provider::ALL.iter().map(|provider| (*provider, Semaphore::new(MAX_ENDING))).collect(),
            directory,
            end,
        }))
    }

    /// With `command`, a session of another file is not found.
    pub(crate) fn find(&self, name: &Name, command: Option<&Name>) -> Result<Arc<Slot>, ApiError> {
        let slot = self.slots.lock().get(name).cloned();
        slot.filter(|slot| command.is_none_or(|command| slot.is_of(command)))
            .ok_or_else(|| ApiError(StatusCode::NOT_FOUND, format!("the runner has no session {name}")))
    }

    /// The sessions that are not gone, by name.
    pub(crate) fn all(&self) -> Vec<Arc<Slot>> {
        self.slots.lock().values().filter(|slot| slot.state() != SessionState::Gone).cloned().collect()
    }

    pub(crate) fn instance(&self, slot: &Slot) -> Instance {
        slot.read(|record| record.instance(&self.directory))
    }

    /// The instance of a session in which a command can start.
    pub(crate) fn running(&self, name: &Name, command: &Name) -> Result<Instance, ApiError> {
        let slot = self.find(name, Some(command))?;
        if slot.state() != SessionState::Running {
            return Err(conflict(&slot.session(), "run a command"));
        }
        let instance = self.instance(&slot);
        self.policy.allows(instance.provider).map_err(not_allowed).map(|()| instance)
    }

    /// Creates a session, unless one has this name.
    ///
    /// # Cancel safety
    /// It must run to its end.
    pub(crate) async fn create(
        self: &Arc<Self>,
        new: NewSession,
        by: &str,
        template: Template,
    ) -> Result<Arc<Slot>, ApiError> {
        let (provider, spec) = (self.policy.provider(&template.spec), template.spec);
        let created = Timestamp::now();
        let expires = created + spec.ttl().map_err(not_allowed)?;
        let latest = Some(created + spec.max_ttl().map_err(not_allowed)?);
        let NewSession { name, command } = new;
        let session = Session {
            name: name.clone(),
            command: command.clone(),
            provider: provider.to_string(),
            state: SessionState::Creating,
            message: String::new(),
            by: by.to_owned(),
            created,
            expires,
        };
        let id = Name::random();
        let record = Record {
            session,
            instance: format!("tiphys-{name}-{id}"),
            id,
            provider,
            spec,
            account: template.account.filter(|_| provider == Provider::Process),
            allow: template.allow,
            exists: false,
            stopped_services: BTreeSet::new(),
            latest,
        };
        let slot = Slot::new(record.clone());
        let changing = slot.changing.lock().await;
        {
            let mut slots = self.slots.lock();
            let is_there = |slot: &&Arc<Slot>| slot.state() != SessionState::Gone;
            if let Some(other) = slots.get(&name).filter(is_there) {
                let session = other.session();
                return if session.state == SessionState::Destroying {
                    Err(conflict(&session, "create"))
                } else if session.command != command {
                    let message = format!("the session {name} exists with another file; choose another name");
                    Err(ApiError(StatusCode::CONFLICT, message))
                } else {
                    Ok(other.clone())
                };
            }
            let most = self.policy.max_sessions;
            if slots.values().filter(is_there).count() >= most {
                let message = format!("the runner has its --max-sessions of {most}; destroy a session first");
                return Err(ApiError(StatusCode::CONFLICT, message));
            }
            slots.insert(name, slot.clone());
        }
        if let Err(error) = self.save(record).await {
            slot.present.send_modify(|(record, _)| record.session.state = SessionState::Gone);
            let message = format!("cannot write to {}: {error}", self.directory.display());
            return Err(ApiError(StatusCode::INSUFFICIENT_STORAGE, message));
        }
        drop(changing);
        self.drive(&slot);
        Ok(slot)
    }

    /// # Cancel safety
    /// It must run to its end.
    pub(crate) async fn request(self: &Arc<Self>, slot: &Arc<Slot>, verb: Verb) -> Result<(), ApiError> {
        let apply = |record: &mut Record| {
            if verb == Verb::Start {
                self.policy.allows(record.provider).map_err(not_allowed)?;
            }
            let state = states::after_verb(record.session.state, verb, record.exists);
            record.session.state = state.ok_or_else(|| conflict(&record.session, verb.into()))?;
            record.session.message.clear();
            record.stopped_services.clear();
            Ok(())
        };
        self.change(slot, apply).await.inspect(|()| self.drive(slot))
    }

    /// Lets a session live for `ttl` from now, or else for that of `spec`, the present description in its file.
    pub(crate) async fn extend(
        &self,
        slot: &Slot,
        ttl: Option<Duration>,
        spec: &Spec,
    ) -> Result<(), ApiError> {
        let (most, longest) = (spec.ttl().map_err(not_allowed)?, spec.max_ttl().map_err(not_allowed)?);
        if ttl.is_some_and(|ttl| ttl > most) {
            return Err(not_allowed(format!(
                "the ttl in its file allows at most {} at a time",
                spec.ttl.as_deref().unwrap_or("8h")
            )));
        }
        let extend = |Record { session, provider, latest, .. }: &mut Record| {
            if matches!(session.state, SessionState::Destroying | SessionState::Gone) {
                return Err(conflict(session, "extend"));
            }
            let (wanted, mut last) = (Timestamp::now() + ttl.unwrap_or(most), session.created + longest);
            if *provider == Provider::Kubernetes {
                last = last.min(latest.unwrap_or(session.expires));
            }
            if wanted > session.expires && last <= session.expires {
                let pod = if *provider == Provider::Kubernetes {
                    "; a pod keeps the one of its creation"
                } else {
                    ""
                };
                return Err(not_allowed(format!("the session has reached the maxTtl of its file{pod}")));
            }
            session.expires = session.expires.max(wanted.min(last));
            Ok(())
        };
        self.change(slot, extend).await
    }

    /// Changes a record and saves it. A full disk must not keep a session from ending, so it is only logged.
    pub(crate) async fn change<T>(&self, slot: &Slot, change: impl FnOnce(&mut Record) -> T) -> T {
        let _changing = slot.changing.lock().await;
        let mut record = slot.read(Record::clone);
        let result = change(&mut record);
        if slot.read(|former| *former != record) {
            let Session { name, command, state, message, .. } = &record.session;
            if let Err(error) = self.save(record.clone()).await {
                tracing::error!(session = %name, %error, "cannot save the record of a session");
            }
            if slot.read(|former| former.session != record.session) {
                let state: &str = state.into();
                tracing::info!(target: "audit", stage = "session", session = %name, %command, state, cause = message);
            }
            slot.present.send_replace((record, Instant::now()));
        }
        result
    }

    async fn save(&self, record: Record) -> io::Result<()> {
        let directory = self.directory.clone();
        tokio::task::spawn_blocking(move || record.save(&directory)).await?
    }

    /// Starts a task that does the steps that are due. A verb ends the step that is under way.
    fn drive(self: &Arc<Self>, slot: &Arc<Slot>) {
        let (this, slot) = (self.clone(), slot.clone());
        tasks::spawn(self.end.clone().run_until_cancelled_owned(async move {
            let _working = slot.working.lock().await;
            while let state = slot.state()
                && !states::is_settled(state)
            {
                let step = tokio::select! {
                    // Boxed, because a task holds the largest step all the time.
                    step = timeout(STEP_TIMEOUT, Box::pin(this.step(&slot))) => step,
                    () = slot.reaches(|new| new != state) => continue,
                };
                let step = step.unwrap_or(Err(Error::StepTimeout));
                let finish = |record: &mut Record| {
                    record.exists |= state == SessionState::Creating && step.is_ok();
                    if record.session.state == state {
                        record.session.state = states::after_step(state, step.is_ok());
                        record.session.message = step.unwrap_or_else(|error| error.to_string());
                    }
                    record.session.state
                };
                if this.change(&slot, finish).await == state {
                    break;
                }
            }
        }));
    }

    /// Starts the services that neither run nor were stopped. Returns the failures.
    async fn start_services(&self, record: &Record) -> Vec<String> {
        let (instance, mut failures) = (record.instance(&self.directory), Vec::new());
        for (name, service) in &record.spec.services {
            if !service.argv.is_empty()
                && !record.stopped_services.contains(name)
                && let Err(error) = inside::start_service(&instance, name, &service.argv).await
            {
                failures.push(format!("cannot start the service {name}: {error}"));
            }
        }
        failures
    }

    /// Does the step that is due, and returns a remark. Each can be repeated.
    async fn step(&self, slot: &Slot) -> Result<String, Error> {
        let record = slot.read(Record::clone);
        let instance = record.instance(&self.directory);
        let label = serde_json::to_string(&record)?;
        let labels = Labels { owner: &self.owner, record: label };
        let is_ending = matches!(record.session.state, SessionState::Stopping | SessionState::Destroying);
        let _turn = if is_ending { Some(self.ending[&record.provider].acquire().await) } else { None };
        let mut remarks = Vec::new();
        match record.session.state {
            SessionState::Creating => instance.create(&record.spec, &labels).await?,
            SessionState::Created => {
                instance.start(&record.spec, &labels, |cause| slot.waits(cause)).await?;
                remarks = self.start_services(&record).await;
            }
            SessionState::Stopping => instance.stop().await?,
            SessionState::Destroying if record.exists => instance.destroy().await?,
            // The provider may not be installed at all. If it has made something, the labels show it later.
            SessionState::Destroying => {
                remarks.extend(instance.destroy().await.err().map(|error| error.to_string()))
            }
            SessionState::Running | SessionState::Stopped | SessionState::Gone | SessionState::Failed => {}
        }
        Ok(remarks.join("; "))
    }
}

fn machine_id() -> Vec<u8> {
    let id = fs::read("/etc/machine-id").ok().filter(|id| !id.is_empty());
    id.unwrap_or_else(|| rustix::system::uname().nodename().to_bytes().to_vec())
}
