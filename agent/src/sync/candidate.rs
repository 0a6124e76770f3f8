//! The agent as a [candidate](tiphys_model::candidate): it previews Applications, and removes its copies of them.
//!
//! Only a principal's word makes the agent a candidate, and only for one session. A candidate that loses its connection has no
//! copies, so it deploys nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde::Deserialize as _;
use serde_json::{Value, json};
use tiphys_kube::informer::Store;
use tiphys_model::argocd::{Application, annotation};
use tiphys_model::candidate::{Answer, Candidacy, ManifestDigests, Request};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::timing::AGENT_RESPONSE_TIMEOUT;
use tiphys_model::{Event, EventKind, Kind, Mode, Object, Payload, ResourceKey, Target};
use tiphys_rules::sync::ownership::Decision;
use tiphys_rules::sync::preview::{self, Comparison, is_preview};
use tiphys_sync::backend::Error;
use tiphys_sync::redis::Redis;
use tiphys_sync::session::topic::{Outcome, Topic};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::outbound::Outbound;
use super::spec::to_local::to_local;
use crate::component::{Component, ResourceChange};

/// How long one request waits for Argo CD. A comparison that takes longer goes on, and a later request gets its result.
const WAIT_PER_REQUEST: Duration = Duration::from_secs(15);
/// How long a preview stays after the last request for it has begun.
const PREVIEW_LIFETIME: Duration = WAIT_PER_REQUEST.saturating_mul(2);
/// The time between two attempts to remove the Applications that are left.
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) struct Candidate {
    outbound: Arc<Outbound>,
    /// The Redis of this cluster's Argo CD, or `None` if the agent has none.
    redis: Option<Redis>,
    /// True if this cluster renders its manifests, and false if the control plane does.
    renders: bool,
    is_candidate: AtomicBool,
    /// The previews that this process has created and not finished.
    previews: Mutex<BTreeMap<ResourceKey, OpenPreview>>,
    /// Is notified when there may be Applications to remove.
    needs_removal: Notify,
    /// Wakes all requests that wait for a comparison.
    preview_changed: Notify,
}

struct OpenPreview {
    /// The preview as it was written. A request for another spec needs a new one.
    written: Arc<Object>,
    expires: Instant,
}

#[tonic::async_trait]
impl Component for Candidate {
    async fn run(&self, cancel: CancellationToken) {
        cancel.run_until_cancelled(self.keep_removing()).await;
    }

    fn on_resource(&self, change: &ResourceChange<'_>) {
        if change.kind == Kind::Application && self.is_temporary(change.change.object()) {
            self.needs_removal.notify_one();
            self.preview_changed.notify_waiters();
        }
    }

    fn topics(self: Arc<Self>) -> Vec<Arc<dyn Topic>> {
        vec![self]
    }
}

impl Topic for Candidate {
    fn targets(&self) -> &'static [Target] {
        &[Target::Candidate]
    }

    fn on_open(&self) {
        self.is_candidate.store(false, Ordering::SeqCst);
    }

    /// Each request has a lane of its own, because a preview takes seconds.
    fn lane(&self, event: &Event) -> String {
        if event.kind == EventKind::Get { event.id.0.clone() } else { String::new() }
    }

    /// The end of the candidacy must not wait behind the Applications that it admits.
    fn is_urgent(&self) -> bool {
        true
    }

    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome> {
        Box::pin(async move {
            match (self.outbound.principal.mode(), &event.kind, &event.payload) {
                (Mode::Managed, EventKind::SpecUpdate, Payload::Document(document)) => {
                    Outcome::of_document(document, |candidacy| self.set_candidacy(candidacy))
                }
                (Mode::Managed, EventKind::Get, Payload::Document(document)) => {
                    self.answer(&event, document).await
                }
                _ => Outcome::unsupported(&event.kind, &event.target),
            }
        })
    }
}

impl Candidate {
    pub(super) fn new(outbound: Arc<Outbound>, redis: Option<Redis>, renders: bool) -> Self {
        Self {
            outbound,
            redis,
            renders,
            is_candidate: AtomicBool::new(false),
            previews: Mutex::default(),
            needs_removal: Notify::new(),
            preview_changed: Notify::new(),
        }
    }

    /// Returns true if no copy of this Application may be written now. Adopting a preview would lose the status of the original.
    pub(super) fn holds_back(&self, key: &ResourceKey) -> bool {
        self.is_candidate() || self.applications().get(key).is_some_and(|existing| is_preview(&existing))
    }

    fn is_candidate(&self) -> bool {
        self.is_candidate.load(Ordering::SeqCst)
    }

    fn applications(&self) -> &Store {
        self.outbound.reconciler.stores.applications()
    }

    fn set_candidacy(&self, Candidacy { is_candidate }: Candidacy) {
        if self.is_candidate.swap(is_candidate, Ordering::SeqCst) != is_candidate {
            let who = if is_candidate { "the control plane's application controller" } else { "this agent" };
            tracing::info!("{who} is responsible for this cluster");
        }
        if is_candidate {
            self.forget_copies();
        } else {
            self.previews.lock().clear();
        }
        self.needs_removal.notify_one();
    }

    /// Forgets the desired states of all Applications, so that a removed copy is not created again.
    fn forget_copies(&self) {
        self.outbound.reconciler.mirror.lock().remove_matching(|key, _| key.kind == Kind::Application);
    }

    /// Returns true for a preview, and for the copy of a candidate.
    fn is_temporary(&self, application: &Object) -> bool {
        is_preview(application) || (self.is_candidate() && application.source_uid().is_some())
    }

    /// Removes previews that nobody waits for, and all copies while the agent is a candidate. Never returns.
    async fn keep_removing(&self) {
        loop {
            self.needs_removal.notified().await;
            if self.is_candidate() {
                // An Application that was on its way may have been accepted since.
                self.forget_copies();
            }
            let mut left = self.applications().all();
            left.retain(|application| self.is_temporary(application));
            if left.is_empty() {
                continue;
            }
            self.previews.lock().retain(|_, preview| preview.expires > Instant::now());
            for application in &left {
                if self.outbound.principal.is_passive() {
                    break;
                }
                let key = application.key(Kind::Application);
                if let Err(error) = self.remove(&key).await {
                    tracing::warn!(%key, %error, "cannot remove an application; retrying");
                }
            }
            sleep(RETRY_DELAY).await;
            self.needs_removal.notify_one();
        }
    }

    /// Deletes a temporary Application without its workload, unless it is an open preview or is being synced.
    async fn remove(&self, key: &ResourceKey) -> Result<(), Error> {
        let decide = |existing: Option<&Object>| match existing {
            Some(existing) if self.is_temporary(existing) && !self.previews.lock().contains_key(key) => {
                preview::remove(existing)
            }
            Some(_) | None => Decision::Nothing,
        };
        self.outbound.reconciler.apply(key, decide).await.map(drop)
    }

    async fn answer(&self, event: &Event, document: &Value) -> Outcome {
        let until = Instant::now() + AGENT_RESPONSE_TIMEOUT;
        let answer = match Request::deserialize(document) {
            Err(error) => return Outcome::Refused(format!("unknown request: {error}")),
            // The request has overtaken the message that makes this agent a candidate.
            Ok(_) if !self.is_candidate() => Answer::Pending,
            Ok(Request::CountCopies) => Answer::Copies(
                self.applications().all().iter().filter(|it| it.source_uid().is_some()).count(),
            ),
            Ok(Request::Preview(original)) => self.preview(&original).await.unwrap_or_else(|error| {
                if error.is_unavailable() { Answer::Pending } else { Answer::Refused(error.to_string()) }
            }),
        };
        let mut response =
            Event::request(Target::Candidate, EventKind::Response, Payload::Document(json!(answer)));
        response.id = event.id.clone();
        // Delivery is not awaited, because a request without an answer is repeated.
        drop(self.outbound.principal.outbox().send_now(response, until));
        Outcome::Done
    }

    /// Has this cluster's Argo CD compare an Application of the control plane, and returns the result.
    async fn preview(&self, original: &Object) -> Result<Answer, Error> {
        let namespaces = self.outbound.principal.namespaces();
        let key = match namespaces.key(Kind::Application, original.namespace(), original.name()) {
            Ok(key) => key,
            Err(error) => return Ok(Answer::Refused(error.to_string())),
        };
        if self.applications().get(&key).is_some_and(|existing| !self.is_temporary(&existing)) {
            return Ok(Answer::Refused("the cluster has its own Application of this name".to_owned()));
        }
        let copy = to_local(
            Kind::Application,
            original,
            &key.namespace,
            (None, None),
            false,
            &self.outbound.settings(),
        );
        let mut wanted = preview::of_copy(copy);
        // Argo CD's cache can have manifests from before a plugin was added. At the control plane, rendering anew could change
        // what its own controller deploys, as for a chart that generates a password.
        wanted.annotate(annotation::REFRESH, if self.renders { "hard" } else { "normal" });
        self.open_preview(&key, wanted).await?;

        let Ok(Some((compared, comparison))) = timeout(WAIT_PER_REQUEST, self.until_compared(&key)).await
        else {
            return Ok(Answer::Pending);
        };
        let manifests =
            if comparison.applies_any() { self.manifests(&key).await } else { ManifestDigests::new() };
        self.previews.lock().remove(&key);
        self.remove(&key).await?;
        Ok(Answer::Compared { status: compared.parse_status(&[]).unwrap_or_default(), manifests })
    }

    /// Waits until Argo CD has compared a preview, and returns it with the result. Returns `None` if the preview is gone.
    async fn until_compared(&self, key: &ResourceKey) -> Option<(Arc<Object>, Comparison)> {
        loop {
            let changed = self.preview_changed.notified();
            let found = self.applications().get(key).filter(|found| is_preview(found))?;
            let comparison = Comparison::of(&Application::of(&found).status());
            if let Some(comparison) = comparison {
                return Some((found, comparison));
            }
            changed.await;
        }
    }

    /// Makes sure that the cluster has this preview. One that is not known to be the same is replaced.
    async fn open_preview(&self, key: &ResourceKey, wanted: Object) -> Result<(), Error> {
        let written = Arc::new(wanted);
        let is_open = self.previews.lock().get(key).is_some_and(|open| open.written == written);
        if !is_open {
            self.previews.lock().remove(key);
            self.remove(key).await?;
            if self.applications().get(key).is_some() {
                // It is still there, and its status must not be taken for the answer.
                return Err(Error::Contended(key.to_string()));
            }
        }
        let expires = Instant::now() + PREVIEW_LIFETIME;
        self.previews.lock().insert(key.clone(), OpenPreview { written: Arc::clone(&written), expires });
        self.needs_removal.notify_one();

        let create = |existing: Option<&Object>| match existing {
            None => Decision::Create(Box::new(Object::clone(&written))),
            Some(_) => Decision::Nothing,
        };
        self.outbound.reconciler.apply(key, create).await.map(drop)
    }

    async fn manifests(&self, key: &ResourceKey) -> ManifestDigests {
        let Some(redis) = &self.redis else { return ManifestDigests::new() };
        let own_namespace = self.outbound.principal.namespaces().own();
        let namespace = Some(key.namespace.as_str()).filter(|namespace| *namespace != own_namespace);
        redis.manifest_digests(namespace, &key.name).await
    }
}
