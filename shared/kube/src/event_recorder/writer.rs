//! Writes Events. A repetition increases the count of the existing Event.
//!
//! kube's own recorder does that, too, but keeps the first note of an Event. Notes cannot be changed, so a new note
//! needs a new Event here.

use std::collections::BTreeMap;
use std::time::Duration;

use http::StatusCode;
use k8s_openapi::api::core::v1::{ObjectReference, Secret};
use k8s_openapi::api::events::v1::Event as KubeEvent;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::api::{Api, ListParams, Patch, PatchParams, PostParams};
use kube::{Client, ResourceExt as _};
use serde_json::json;
use tiphys_core::process::clock;
use tiphys_model::AgentName;
use tiphys_model::argocd::label;
use tokio::time::Instant;

use super::{Event, Importance, Key, ObjectRef, Regarding};
use crate::client::is_not_found;
use crate::cluster_secret;

/// An Event that is repeated after more than this time is created anew instead of counted, as Kubernetes' own
/// controllers do it.
const SERIES_TIMEOUT: Duration = Duration::from_secs(6 * 60);
/// The longest name that Kubernetes allows for an Event, in bytes.
const MAX_NAME_BYTES: usize = 253;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Written,
    /// The Event is about an agent's cluster Secret, which does not exist. Other objects are not looked up.
    MissingObject,
    Failed,
}

/// An Event that this process has created, and whose count it increases at each repetition.
struct Series {
    name: String,
    note: String,
    count: i32,
    last: Instant,
}

pub(super) struct Writer {
    client: Client,
    namespace: String,
    reporter: &'static str,
    series: BTreeMap<Key, Series>,
    /// True once the missing permission to write Events has been logged, which happens only once.
    has_warned: bool,
}

impl Writer {
    pub(super) fn new(client: Client, namespace: &str, reporter: &'static str) -> Self {
        Self { client, namespace: namespace.to_owned(), reporter, series: BTreeMap::new(), has_warned: false }
    }

    /// Writes an Event. The first refusal for lack of permission is a warning; other failures are only logged for debugging.
    pub(super) async fn write(&mut self, key: &Key, event: &Event) -> Outcome {
        match self.try_write(key, event).await {
            Ok(outcome) => outcome,
            Err(kube::Error::Api(status)) if status.code == StatusCode::FORBIDDEN && !self.has_warned => {
                self.has_warned = true;
                tracing::warn!(
                    error = status.message,
                    "Kubernetes Events cannot be written: allow creating and patching events of events.k8s.io, or turn them \
                     off with --kubernetes-events false"
                );
                Outcome::Failed
            }
            Err(error) => {
                tracing::debug!(reason = event.reason, note = event.note, %error, "a Kubernetes Event cannot be written");
                Outcome::Failed
            }
        }
    }

    /// Increases the count of a recent Event with the same key and note, or else creates a new Event.
    async fn try_write(&mut self, key: &Key, event: &Event) -> Result<Outcome, kube::Error> {
        let now = Instant::now();
        self.series.retain(|_, series| now < series.last + SERIES_TIMEOUT);
        let place = match &key.regarding {
            Regarding::Object(place) => Some(place.clone()),
            Regarding::ClusterSecret(agent) => self.cluster_of(agent).await?,
        };
        let Some(place) = place else { return Ok(Outcome::MissingObject) };
        let events: Api<KubeEvent> = Api::namespaced(self.client.clone(), &place.namespace);

        if let Some(series) = self.series.get_mut(key).filter(|series| series.note == event.note) {
            let count = series.count + 1;
            let again = json!({"series": {"count": count, "lastObservedTime": MicroTime(event.time)}});
            match events.patch(&series.name, &PatchParams::default(), &Patch::Merge(again)).await {
                Ok(_) => {
                    series.count = count;
                    series.last = now;
                    return Ok(Outcome::Written);
                }
                // The Event has expired or was deleted, so a new one is created below.
                Err(error) if is_not_found(&error) => {}
                Err(error) => return Err(error),
            }
        }

        let name = self.create(&events, place, event).await?;
        let series = Series { name, note: event.note.clone(), count: 1, last: now };
        self.series.insert(key.clone(), series);
        Ok(Outcome::Written)
    }

    /// Creates an Event about the object `place`, and returns its name: that of the object, followed by the time of the write.
    async fn create(
        &self,
        events: &Api<KubeEvent>,
        place: ObjectRef,
        event: &Event,
    ) -> Result<String, kube::Error> {
        let suffix = format!(".{:x}", clock::now().as_nanosecond());
        let about = &place.name[..place.name.floor_char_boundary(MAX_NAME_BYTES - suffix.len())];
        let name = format!("{}{suffix}", about.trim_end_matches(['.', '-']));

        let mut made = KubeEvent {
            action: Some(event.action.to_owned()),
            reason: Some(event.reason.to_owned()),
            type_: Some(
                if event.importance == Importance::Warning { "Warning" } else { "Normal" }.to_owned(),
            ),
            note: Some(event.note.clone()),
            event_time: Some(MicroTime(event.time)),
            reporting_controller: Some(self.reporter.to_owned()),
            reporting_instance: Some(self.reporter.to_owned()),
            ..KubeEvent::default()
        };
        made.metadata.name = Some(name.clone());
        made.metadata.namespace = Some(place.namespace.clone());
        made.regarding = Some(ObjectReference {
            api_version: Some(place.api_version),
            kind: Some(place.kind),
            namespace: Some(place.namespace),
            name: Some(place.name),
            uid: Some(place.uid).filter(|uid| !uid.is_empty()),
            ..ObjectReference::default()
        });
        events.create(&PostParams::default(), &made).await?;
        Ok(name)
    }

    /// Finds the cluster Secret of an agent, first by its usual name, then by its labels.
    async fn cluster_of(&self, agent: &AgentName) -> Result<Option<ObjectRef>, kube::Error> {
        let secrets: Api<Secret> = Api::namespaced(self.client.clone(), &self.namespace);
        let is_of = |secret: &Secret| cluster_secret::agent(secret).as_ref() == Some(agent);
        let named = secrets.get_opt(&cluster_secret::name(agent)).await?.filter(is_of);
        let found = match named {
            Some(secret) => Some(secret),
            None => {
                let labels = format!("{}=cluster,{}={agent}", label::SECRET_TYPE, label::AGENT_NAME);
                secrets.list(&ListParams::default().labels(&labels)).await?.items.into_iter().next()
            }
        };
        Ok(found.map(|secret| {
            ObjectRef::secret(&self.namespace, &secret.name_any(), secret.uid().unwrap_or_default())
        }))
    }
}
