//! Keeps the principal's answers in memory, and each of them in a Secret, so that they survive a restart. An Application has
//! numbered slots for answers, and each slot has one Secret.
//!
//! The Secrets have no owner reference, because Kubernetes would delete them before the Application's last hooks have run.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use kube::api::{Api, DeleteParams, ObjectMeta, PostParams};
use parking_lot::Mutex;
use prometheus::IntGauge;
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use tiphys_core::process::clock;
use tiphys_core::process::work_queue::WorkQueue;
use tiphys_kube::client::{api_message, is_not_found};
use tiphys_kube::reflector::{Change, ReadStatus, Reflector, Select};
use tiphys_model::Object;
use tiphys_model::argocd::{Application, annotation, label};
use tiphys_proto::manifests::{self, Answer};
use tokio::time::Instant;

use super::failure::Failure;
use super::freshness::Freshness;
use super::history::{earlier_commits, has_same_manifests, is_replaced_by};
use super::metrics::Metrics;
use super::slots::{Found, NEWEST, SLOTS, Slot, Slots};
use super::unanswered::Unanswered;
use super::wanted::{Lookup, Wanted};

/// Kubernetes' limit for the data of a Secret, in bytes.
const MAX_SECRET: usize = 1 << 20;
/// The Secret's key for the answer, which is encoded as a protocol buffer.
const ANSWER: &str = "answer";
/// The Secret's key for the SHA-256 of the answer.
const CHECKSUM: &str = "sha256";

/// The manifests that the principal has rendered for this cluster's Applications. They are kept in memory and in Secrets, so that
/// Argo CD can heal workloads while the principal cannot be reached, also after the agent's restart.
pub(super) struct Store {
    secrets: Api<Secret>,
    /// Tells whether the Secrets have been read.
    pub(super) status: ReadStatus,
    /// The answers of each Application, by the name that Argo CD uses in requests.
    applications: Mutex<BTreeMap<String, Arc<ApplicationAnswers>>>,
    /// The Applications whose Secrets may have to be deleted or written again.
    pub(super) upkeep: WorkQueue<String, ()>,
    /// The metric with the number of Applications whose newest answer is only in memory.
    unpersisted: IntGauge,
}

/// The stored answers for one Application.
#[derive(Debug, Default)]
pub(super) struct ApplicationAnswers {
    pub(super) slots: Mutex<Slots>,
    pub(super) freshness: Mutex<Freshness>,
    pub(super) unanswered: Mutex<Unanswered>,
    /// Is held while a task asks the principal and stores its answer, rewrites a lost Secret, or deletes all of this
    /// Application's Secrets. So an older answer is never stored after a newer one.
    pub(super) write_lock: Arc<tokio::sync::Mutex<()>>,
}

/// The reasons for which an answer is not in its Secret.
#[derive(Debug, thiserror::Error)]
enum PersistError {
    #[error("{kib} KiB compressed do not fit into a Secret")]
    TooLarge { kib: usize },
    #[error("cannot write the Secret {name}: {message}")]
    Write { name: String, message: String },
}

impl Store {
    pub(super) fn new(client: kube::Client, namespace: &str, metrics: &Metrics) -> Self {
        Self {
            secrets: Api::namespaced(client, namespace),
            status: ReadStatus::default(),
            applications: Mutex::default(),
            upkeep: WorkQueue::default(),
            unpersisted: metrics.manifests_in_memory.clone(),
        }
    }

    /// Returns the answers for an Application, and creates an empty entry if it has none.
    pub(super) fn of(&self, application: &str) -> Arc<ApplicationAnswers> {
        Arc::clone(self.applications.lock().entry(application.to_owned()).or_default())
    }

    /// Loads the Secrets into memory and keeps watching them, because the other replica writes them during an upgrade. Queues the
    /// upkeep of an Application when one of its Secrets appears or is deleted. Never returns.
    pub(super) async fn watch(&self) {
        let labels = format!("{}=true", label::MANIFESTS);
        let mut secrets =
            Reflector::new(self.secrets.clone(), Select::Labels(&labels), |secret| self.read(&secret))
                .warning("the stored manifests are unknown or outdated")
                .reporting_to(&self.status);
        loop {
            for Change { old, new, .. } in secrets.changed().await.unwrap_or_default() {
                match (old, new) {
                    // A Secret has appeared. Its Application may have been deleted while no agent ran.
                    (None, Some((application, _))) => self.upkeep.enqueue_failed(application, ()),
                    (Some((application, number)), None) => {
                        let answers = self.applications.lock().get(&application).cloned();
                        if let Some(answers) = answers {
                            answers.slots.lock().set_persisted(number, false);
                        }
                        self.upkeep.enqueue_failed(application, ());
                    }
                    (Some(_), Some(_)) | (None, None) => {}
                }
            }
        }
    }

    /// Loads the answer in a Secret into its slot, unless the slot has a newer one. A damaged Secret is queued to be rewritten.
    /// Returns the name of the Application and the number of the slot, or `None` if the Secret belongs to no slot.
    fn read(&self, secret: &Secret) -> Option<(String, usize)> {
        let application = secret.annotations().get(annotation::APPLICATION)?;
        let number = (0..SLOTS).find(|number| secret_name(application, *number) == secret.name_any())?;
        let answers = self.of(application);
        let decoded = decode(secret);

        let mut slots = answers.slots.lock();
        slots.reserve(number);
        let written_in_memory = slots.get(number).map(|slot| slot.stored.written);
        match decoded {
            Some(read) if written_in_memory == Some(read.written) => slots.set_persisted(number, true),
            Some(read) if written_in_memory.is_some_and(|written| written > read.written) => {}
            Some(read) => slots.set(number, Some(Slot::new(read, true))),
            None => {
                tracing::warn!(
                    application,
                    secret = secret.name_any(),
                    "stored manifests are damaged, and are not used"
                );
                slots.set_persisted(number, false);
                self.upkeep.enqueue_failed(application.clone(), ());
            }
        }
        Some((application.clone(), number))
    }

    /// Stores an answer of the principal, and returns its manifests for the `wanted` source, if it has them. The caller
    /// must hold the write lock.
    ///
    /// An answer for the spec becomes the newest. If its predecessor has the same manifests, it takes over that one's commits.
    /// Otherwise the predecessor moves to another slot, unless it is obsolete. An answer for an operation (`of_operation`) goes to
    /// one of the other slots.
    pub(super) async fn put(
        &self,
        answers: &ApplicationAnswers,
        wanted: &Wanted,
        answer: Answer,
        of_operation: bool,
        application: &Object,
    ) -> Result<Option<Found>, Failure> {
        let mut next = manifests::Stored {
            application: wanted.query.application.clone(),
            written: 0,
            cluster: wanted.cluster.clone(),
            tracking: wanted.query.tracking.clone(),
            verification: wanted.query.verification.clone(),
            answer: Some(answer),
            earlier: Vec::new(),
        };
        let number = if of_operation { answers.slots.lock().room_for(&next, application) } else { NEWEST };
        let former = answers.slots.lock().get(number).map(|slot| Arc::clone(&slot.stored));

        if number == NEWEST
            && let Some(former) = former.as_deref()
        {
            if has_same_manifests(former, &next) {
                next.earlier = earlier_commits(former, &next, &Application::of(application).status());
            } else if !is_replaced_by(former, &next) {
                let room = answers.slots.lock().room_for(former, application);
                self.write(answers, room, former.clone()).await?;
            }
        }

        // With the same timestamp, an unchanged answer compares as equal, and is not written again.
        next.written = former.as_ref().map_or(0, |former| former.written);
        if former.as_deref() != Some(&next) {
            self.write(answers, number, next).await?;
            self.remove_surplus(&wanted.query.application, answers, application).await;
        }

        let mut slots = answers.slots.lock();
        slots.set_checked(number, Instant::now());
        Ok(slots.find_at(number, wanted, Lookup::CommitOrName))
    }

    /// Deletes the answers that the Application does not need. After a failure, the rest stays until the next answer is stored.
    async fn remove_surplus(&self, name: &str, answers: &ApplicationAnswers, application: &Object) {
        let surplus = answers.slots.lock().surplus(application);
        for number in surplus {
            if let Err(error) = self.delete(name, number).await {
                tracing::warn!(application = name, %error, "unneeded manifests stay stored");
                return;
            }
            answers.slots.lock().set(number, None);
        }
    }

    /// Puts an answer into the slot `number` and into that slot's Secret.
    ///
    /// If the Secret cannot be written, it is deleted, so that a restart does not find the previous answer. The new answer then
    /// stays in memory only. The write fails only if that deletion fails, too.
    async fn write(
        &self,
        answers: &ApplicationAnswers,
        number: usize,
        mut next: manifests::Stored,
    ) -> Result<(), Failure> {
        next.written = answers.slots.lock().next_time(clock::now());
        let application = next.application.clone();
        let persisted = self.persist(number, &next).await;
        if let Err(cause) = &persisted {
            self.delete(&application, number).await?;
            tracing::warn!(
                application,
                cause = cause.to_string(),
                "manifests are only in memory, so after a restart they need the principal"
            );
        }
        answers.slots.lock().set(number, Some(Slot::new(next, persisted.is_ok())));
        if persisted.is_err() {
            self.upkeep.enqueue_failed(application, ());
        }
        self.update_metric();
        Ok(())
    }

    /// Writes an answer and its checksum into the Secret of the slot `number`, and creates the Secret if it is missing.
    async fn persist(&self, number: usize, stored: &manifests::Stored) -> Result<(), PersistError> {
        if !fits_into_secret(stored) {
            return Err(PersistError::TooLarge { kib: stored.encoded_len() >> 10 });
        }
        let name = secret_name(&stored.application, number);
        let answer = stored.encode_to_vec();
        let data = [(CHECKSUM, Sha256::digest(&answer).to_vec()), (ANSWER, answer)];
        let secret = Secret {
            metadata: ObjectMeta {
                name: Some(name.clone()),
                labels: Some([(label::MANIFESTS.to_owned(), "true".to_owned())].into()),
                annotations: Some([(annotation::APPLICATION.to_owned(), stored.application.clone())].into()),
                ..ObjectMeta::default()
            },
            data: Some(data.map(|(key, data)| (key.to_owned(), ByteString(data))).into()),
            ..Secret::default()
        };
        let written = match self.secrets.replace(&name, &PostParams::default(), &secret).await {
            Err(error) if is_not_found(&error) => self.secrets.create(&PostParams::default(), &secret).await,
            written => written,
        };
        written.map(drop).map_err(|error| PersistError::Write { name, message: api_message(&error) })
    }

    /// Deletes the Secret of the slot `number`, if it exists.
    async fn delete(&self, application: &str, number: usize) -> Result<(), Failure> {
        let name = secret_name(application, number);
        match self.secrets.delete(&name, &DeleteParams::default()).await {
            Ok(_) => Ok(()),
            Err(error) if is_not_found(&error) => Ok(()),
            Err(error) => Err(Failure::Store(format!(
                "the agent cannot change its Secret {name}: {}",
                api_message(&error)
            ))),
        }
    }

    /// Deletes the newest answer for the spec from memory and from its Secret, because its branches have moved on.
    pub(super) async fn forget_newest(
        &self,
        application: &str,
        answers: &ApplicationAnswers,
    ) -> Result<(), Failure> {
        tracing::info!(
            application,
            "the stored manifests are older than the last comparison, and are not used"
        );
        answers.slots.lock().set(NEWEST, None);
        self.delete(application, NEWEST).await
    }

    /// Writes the Secrets of an Application's answers that are only in memory, except for answers that are too large.
    pub(super) async fn restore(&self, application: &str) -> Result<(), Failure> {
        let answers = self.of(application);
        let unpersisted = |number: usize| {
            let slots = answers.slots.lock();
            slots.get(number).filter(|slot| !slot.is_persisted && fits_into_secret(&slot.stored)).cloned()
        };
        let numbers = answers.slots.lock().numbers();
        for number in numbers.filter(|number| unpersisted(*number).is_some()) {
            let _writing = answers.write_lock.lock().await;
            // The slot may have changed during the wait for the lock.
            let Some(slot) = unpersisted(number) else { continue };
            self.persist(number, &slot.stored).await.map_err(|error| Failure::Store(error.to_string()))?;
            answers.slots.lock().set_persisted(number, true);
        }
        self.update_metric();
        Ok(())
    }

    /// Deletes all Secrets of an Application, that of the newest answer first, and then its answers in memory.
    pub(super) async fn remove(&self, application: &str) -> Result<(), Failure> {
        let Some(answers) = self.applications.lock().get(application).cloned() else { return Ok(()) };
        let _writing = answers.write_lock.lock().await;
        let numbers = answers.slots.lock().numbers();
        for number in numbers {
            self.delete(application, number).await?;
        }
        self.applications.lock().remove(application);
        self.update_metric();
        Ok(())
    }

    /// Counts the Applications whose newest answer is only in memory.
    fn update_metric(&self) {
        let is_unpersisted = |answers: &&Arc<ApplicationAnswers>| {
            answers.slots.lock().get(NEWEST).is_some_and(|slot| !slot.is_persisted)
        };
        self.unpersisted.set(self.applications.lock().values().filter(is_unpersisted).count() as i64);
    }
}

/// Returns the answer in a Secret, or `None` if it is missing, does not match its checksum, or cannot be decoded.
fn decode(secret: &Secret) -> Option<manifests::Stored> {
    let data = secret.data.as_ref()?;
    let ByteString(answer) = data.get(ANSWER)?;
    let ByteString(checksum) = data.get(CHECKSUM)?;
    if checksum[..] != Sha256::digest(answer)[..] {
        return None;
    }
    manifests::Stored::decode(answer.as_slice()).ok()
}

fn fits_into_secret(stored: &manifests::Stored) -> bool {
    stored.encoded_len() + Sha256::output_size() <= MAX_SECRET
}

/// Returns the name of the Secret for a slot. It has a hash of the Application's name, which itself can be too long and can contain
/// an underscore.
fn secret_name(application: &str, number: usize) -> String {
    format!("tiphys-manifests-{}-{number}", hex::encode(&Sha256::digest(application)[..10]))
}
