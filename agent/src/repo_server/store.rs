//! Keeps the answers in memory, and each in a Secret for the next start.
//!
//! The Secrets have no owner reference, because Kubernetes would delete them before the Application's last hooks have run.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, DeleteParams, ObjectMeta, PostParams};
use kube::{Error, ResourceExt as _};
use parking_lot::Mutex;
use prometheus::IntGauge;
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use tiphys_core::model::Object;
use tiphys_core::model::argocd::{annotation, label};
use tiphys_core::process::clock;
use tiphys_core::process::work_queue::WorkQueue;
use tiphys_kube::client::api_message;
use tiphys_kube::reflector::{Change, ReadStatus, Reflector, Select};
use tiphys_proto::manifests::{self, Answer};
use tokio::time::Instant;

use super::failure::Failure;
use super::slots::{Found, NEWEST, SLOTS, Slot, Slots, is_same_moment};
use super::wanted::Wanted;
use crate::connection::principal::Principal;

/// Kubernetes' limit for the data of a Secret, in bytes.
const MAX_SECRET: usize = 1 << 20;
const ANSWER: &str = "answer";
/// Key with the SHA-256 of the answer.
const CHECKSUM: &str = "sha256";

pub(super) struct Store {
    secrets: Api<Secret>,
    pub(super) status: ReadStatus,
    /// By the name that Argo CD uses in requests.
    applications: Mutex<BTreeMap<String, Arc<Stored>>>,
    /// Applications whose Secrets may have to be deleted or written again.
    pub(super) upkeep: WorkQueue<String, ()>,
    unpersisted: IntGauge,
}

/// The answers for one Application.
#[derive(Debug, Default)]
pub(super) struct Stored {
    pub(super) slots: Mutex<Slots>,
    /// Held while its Secrets may be written.
    pub(super) turn: tokio::sync::Mutex<()>,
}

impl Store {
    pub(super) fn new(client: kube::Client, principal: &Principal) -> Self {
        Self {
            secrets: Api::namespaced(client, &principal.namespaces.own),
            status: ReadStatus::default(),
            applications: Mutex::default(),
            upkeep: WorkQueue::default(),
            unpersisted: principal.metrics.manifests_in_memory.clone(),
        }
    }

    pub(super) fn of(&self, application: &str) -> Arc<Stored> {
        Arc::clone(self.applications.lock().entry(application.to_owned()).or_default())
    }

    /// Reads the Secrets, and follows them: during an upgrade, the other replica writes them.
    pub(super) async fn watch(&self) {
        let labels = format!("{}=true", label::MANIFESTS);
        let mut secrets =
            Reflector::new(self.secrets.clone(), Select::Labels(&labels), |secret| self.read(&secret))
                .warning("the stored manifests are unknown or outdated")
                .reporting_to(&self.status);
        loop {
            for Change { old, new, .. } in secrets.changed().await.unwrap_or_default() {
                match (old, new) {
                    // Its Application may have been deleted while no agent ran.
                    (None, Some((application, _))) => self.upkeep.enqueue_failed(application, ()),
                    (Some((application, number)), None) => {
                        let stored = self.applications.lock().get(&application).cloned();
                        stored.iter().for_each(|it| {
                            it.slots.lock().0[number].iter_mut().for_each(|it| it.is_persisted = false)
                        });
                        self.upkeep.enqueue_failed(application, ());
                    }
                    (Some(_), Some(_)) | (None, None) => {}
                }
            }
        }
    }

    /// Takes a Secret's answer, unless its slot has a newer one. Returns the Application and the slot.
    fn read(&self, secret: &Secret) -> Option<(String, usize)> {
        let application = secret.annotations().get(annotation::APPLICATION)?;
        let number = (0..SLOTS).find(|number| name(application, *number) == secret.name_any())?;
        let data = |key| secret.data.as_ref()?.get(key).map(|data| &data.0[..]);
        let whole = data(ANSWER).filter(|answer| data(CHECKSUM) == Some(&Sha256::digest(answer)));
        let (stored, read) = (self.of(application), whole.and_then(|it| manifests::Stored::decode(it).ok()));
        let slot = &mut stored.slots.lock().0[number];
        match (read, slot) {
            (Some(read), Some(known)) if known.stored.written >= read.written => {
                known.is_persisted = known.stored.written == read.written || known.is_persisted;
            }
            (Some(read), slot) => *slot = Some(Slot::new(read, true)),
            (None, slot) => {
                tracing::warn!(
                    application,
                    secret = secret.name_any(),
                    "stored manifests are damaged, and are not used"
                );
                slot.iter_mut().for_each(|known| known.is_persisted = false);
                self.upkeep.enqueue_failed(application.clone(), ());
            }
        }
        Some((application.clone(), number))
    }

    /// Stores an answer that has the wanted source, before the controller gets it. Call it with the turn.
    pub(super) async fn put(
        &self,
        stored: &Stored,
        wanted: &Wanted,
        answer: Answer,
        of_operation: bool,
        application: &Object,
    ) -> Result<Found, Failure> {
        let mut next = manifests::Stored {
            application: wanted.query.application.clone(),
            written: 0,
            cluster: wanted.cluster.clone(),
            tracking: wanted.query.tracking.clone(),
            verification: wanted.query.verification.clone(),
            answer: Some(answer),
        };
        let number = if of_operation { stored.slots.lock().room_for(&next, application) } else { NEWEST };
        let former = stored.slots.lock().0[number].as_ref().map(|slot| Arc::clone(&slot.stored));
        next.written = former.as_ref().map_or(0, |former| former.written);
        if former.as_deref() != Some(&next) {
            if let Some(former) = former.filter(|former| number == NEWEST && !is_same_moment(former, &next)) {
                let room = stored.slots.lock().room_for(&former, application);
                self.write(stored, room, (*former).clone()).await?;
            }
            self.write(stored, number, next).await?;
        }
        let mut slots = stored.slots.lock();
        slots.set_checked(number, Instant::now());
        slots.find_at(number, wanted, true).ok_or(Failure::Mismatch)
    }

    /// Writes a slot. If its Secret cannot have the answer, that is deleted: a restart must not find the one before.
    async fn write(
        &self,
        stored: &Stored,
        number: usize,
        mut next: manifests::Stored,
    ) -> Result<(), Failure> {
        next.written = stored.slots.lock().next_time(clock::now());
        let (application, persisted) = (next.application.clone(), self.persist(number, &next).await);
        if let Err(cause) = &persisted {
            self.delete(&application, number).await?;
            tracing::warn!(
                application,
                cause,
                "manifests are only in memory, so after a restart they need the principal"
            );
        }
        stored.slots.lock().0[number] = Some(Slot::new(next, persisted.is_ok()));
        if persisted.is_err() {
            self.upkeep.enqueue_failed(application, ());
        }
        self.count();
        Ok(())
    }

    async fn persist(&self, number: usize, stored: &manifests::Stored) -> Result<(), String> {
        if !fits(stored) {
            return Err(format!("{} KiB compressed do not fit into a Secret", stored.encoded_len() >> 10));
        }
        let (name, answer) = (name(&stored.application, number), stored.encode_to_vec());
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
            Err(Error::Api(status)) if status.code == 404 => {
                self.secrets.create(&PostParams::default(), &secret).await
            }
            written => written,
        };
        written.map(drop).map_err(|error| format!("cannot write the Secret {name}: {}", api_message(&error)))
    }

    async fn delete(&self, application: &str, number: usize) -> Result<(), Failure> {
        let name = name(application, number);
        match self.secrets.delete(&name, &DeleteParams::default()).await {
            Ok(_) => Ok(()),
            Err(Error::Api(status)) if status.code == 404 => Ok(()),
            Err(error) => Err(Failure::Store(format!(
                "the agent cannot change its Secret {name}: {}",
                api_message(&error)
            ))),
        }
    }

    /// Deletes the newest answer for the spec, whose branches have moved on.
    pub(super) async fn forget_newest(&self, application: &str, stored: &Stored) -> Result<(), Failure> {
        tracing::info!(
            application,
            "the stored manifests are older than the last comparison, and are not used"
        );
        stored.slots.lock().0[NEWEST] = None;
        self.delete(application, NEWEST).await
    }

    /// Writes the answers again that have lost their Secrets, or have never had one.
    pub(super) async fn restore(&self, application: &str) -> Result<(), Failure> {
        let stored = self.of(application);
        let lost = |number: usize| {
            stored.slots.lock().0[number].clone().filter(|it| !it.is_persisted && fits(&it.stored))
        };
        for number in (0..SLOTS).filter(|number| lost(*number).is_some()) {
            let _turn = stored.turn.lock().await;
            let Some(slot) = lost(number) else { continue };
            self.persist(number, &slot.stored).await.map_err(Failure::Store)?;
            stored.slots.lock().0[number].iter_mut().for_each(|slot| slot.is_persisted = true);
        }
        self.count();
        Ok(())
    }

    /// Deletes all of an Application, the newest answer first.
    pub(super) async fn remove(&self, application: &str) -> Result<(), Failure> {
        let Some(stored) = self.applications.lock().get(application).cloned() else { return Ok(()) };
        let _turn = stored.turn.lock().await;
        for number in 0..SLOTS {
            self.delete(application, number).await?;
        }
        self.applications.lock().remove(application);
        self.count();
        Ok(())
    }

    fn count(&self) {
        let is_unpersisted =
            |it: &&Arc<Stored>| it.slots.lock().0[NEWEST].as_ref().is_some_and(|it| !it.is_persisted);
        self.unpersisted.set(self.applications.lock().values().filter(is_unpersisted).count() as i64);
    }
}

fn fits(stored: &manifests::Stored) -> bool {
    stored.encoded_len() + Sha256::output_size() <= MAX_SECRET
}

/// The name of an Application can be too long for that of a Secret, and can have an underscore.
fn name(application: &str, number: usize) -> String {
    format!("tiphys-manifests-{}-{number}", hex::encode(&Sha256::digest(application)[..10]))
}
