//! Writes resources to an API server, but only if they change.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use k8s_openapi::api::core::v1::Namespace;
use kube::api::{DeleteParams, ObjectMeta, PostParams, Preconditions, PropagationPolicy};
use kube::core::{Request, Status, request};
use kube::{Api, Client};
use tiphys_kube::client::{api_message, is_conflict, is_not_found, retry_after};
use tiphys_kube::kinds;
use tiphys_kube::write_result::WriteResult;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::resource::{Dependents, Watched};
use tiphys_model::text::without_credentials;
use tiphys_model::{Object, ResourceKey};
use tiphys_rules::sync::ownership::Decision;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A request to the API server failed. Its message may quote a URL, so credentials are removed from the text.
    #[error("{what} {key}: {}", without_credentials(&api_message(source)))]
    Api {
        /// The attempted operation, such as "update".
        what: &'static str,
        /// Kind, namespace and name of the resource.
        key: String,
        source: Box<kube::Error>,
    },
    /// Every attempt to write the resource with this key ended in a conflict with another writer.
    #[error("update {0}: it was changed by others at each of {TRIES} tries")]
    Contended(String),
    /// The API server would drop these `fields` from an Application's sources, so the Application was not written.
    #[error(
        "store {key}: this cluster's CRD of Applications lacks {fields}, or a policy removes it, and Argo CD would deploy \
         something else: install the CRDs of the control plane's version of Argo CD, or of a newer one, on this cluster"
    )]
    Incomplete { key: String, fields: String },
}

impl Error {
    /// Wraps the error of a request. `what` names the attempted operation, such as "update".
    pub fn new(what: &'static str, key: &dyn Display, source: kube::Error) -> Self {
        Self::Api { what, key: key.to_string(), source: Box::new(source) }
    }

    fn status(&self) -> Option<&Status> {
        match self {
            Self::Api { source, .. } => status(source),
            Self::Contended(_) | Self::Incomplete { .. } => None,
        }
    }

    /// Returns true if the write failed because the resource's namespace does not exist.
    pub fn is_missing_namespace(&self) -> bool {
        let is_about_namespace =
            |status: &Status| status.details.as_ref().is_some_and(|details| details.kind == "namespaces");
        matches!(self, Self::Api { source, .. } if is_not_found(source))
            && self.status().is_some_and(is_about_namespace)
    }

    /// Returns true if the API server is unreachable, busy or does not accept the credentials, and also for `Contended` and
    /// other errors without a response. Such an error does not mean that the API server refuses the resource.
    pub fn is_unavailable(&self) -> bool {
        // An admission webhook that denies a resource can choose any of these codes.
        let is_denied = |status: &Status| status.message.starts_with("admission webhook \"");
        let is_unavailable =
            |status: &Status| matches!(status.code, 401 | 429 | 503 | 504) && !is_denied(status);
        !matches!(self, Self::Incomplete { .. }) && self.status().is_none_or(is_unavailable)
    }

    /// Returns how long an [unavailable](Self::is_unavailable) API server has asked its client to wait, which is zero if it has
    /// not. Returns `None` for any other error.
    pub fn retry_after(&self) -> Option<Duration> {
        self.is_unavailable().then(|| self.status().map_or(Duration::ZERO, retry_after))
    }

    /// Returns true for the status 400, which a strict write gets if the CRD lacks one of its fields.
    pub fn is_bad_request(&self) -> bool {
        self.status().is_some_and(|status| status.code == StatusCode::BAD_REQUEST)
    }

    /// Returns true if the write would change an immutable field, so that the object has to be recreated.
    pub fn is_immutable(&self) -> bool {
        self.status().is_some_and(|status| {
            status.code == StatusCode::UNPROCESSABLE_ENTITY && status.message.contains("immutable")
        })
    }

    /// Returns true if a retry can succeed: the API server is unavailable, or an administrator has to act first, as for a
    /// quota, a policy, a permission, a missing namespace or `Incomplete`. Returns false if the API server finds the resource
    /// itself invalid or too large.
    pub fn is_transient(&self) -> bool {
        self.status().is_none_or(|status| match status.code {
            400 | 405 | 413 | 415 | 422 => false,
            // etcd's limit, which kube-apiserver passes on as an internal error.
            500 => !TOO_LARGE.iter().any(|text| status.message.contains(text)),
            _ => true,
        })
    }
}

/// Messages of etcd and of its client about objects above their limits.
const TOO_LARGE: [&str; 2] = ["request is too large", "message larger than max"];

/// Maximum number of attempts to write one change while others keep changing the resource. Then it fails as `Contended`.
const TRIES: u32 = 8;

/// A function that decides about a resource from its present state. It is a trait object, so that the binary contains the
/// code that writes only once.
pub(super) type Decide<'a> = &'a (dyn Fn(Option<&Object>) -> Decision + Sync);

/// Whether a write lets the API server silently drop fields that the CRD lacks, which is its default, or asks it to refuse the
/// whole object (`fieldValidation=Strict`).
#[derive(Clone, Copy)]
enum UnknownFields {
    Drop,
    Refuse,
}

/// Creates, updates and deletes resources at one API server as [`Decision`]s say, and decides again after a conflict. It keeps no
/// state, and does not retry other errors.
#[derive(Clone)]
pub struct Backend {
    client: Client,
    /// The field manager of the writes, or `None` for the name of the binary.
    manager: Option<&'static str>,
}

impl std::fmt::Debug for Backend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Backend").finish_non_exhaustive()
    }
}

impl Backend {
    pub fn new(client: Client) -> Self {
        Self { client, manager: None }
    }

    /// Returns a backend whose writes are marked with this field manager.
    pub fn managed_by(client: Client, manager: &'static str) -> Self {
        Self { client, manager: Some(manager) }
    }

    fn write_params(&self) -> PostParams {
        PostParams { dry_run: false, field_manager: self.manager.map(str::to_owned) }
    }

    /// Reads the resource from the API server. Returns `None` if it does not exist.
    pub async fn get(&self, key: &ResourceKey<impl Watched>) -> Result<Option<Arc<Object>>, Error> {
        let api = kinds::api(&self.client, key.kind, Some(&key.namespace));
        let found = api.get_opt(&key.name).await.map_err(|error| Error::new("read", key, error))?;
        Ok(found.map(Arc::new))
    }

    /// Reads the resource's metadata with its `managedFields`, which an [`Object`] lacks. Returns `None` if it does not exist.
    pub async fn get_metadata(&self, key: &ResourceKey<impl Watched>) -> Result<Option<ObjectMeta>, Error> {
        let api = kinds::api(&self.client, key.kind, Some(&key.namespace));
        let found = api.get_metadata_opt(&key.name).await.map_err(|error| Error::new("read", key, error))?;
        Ok(found.map(|found| found.metadata))
    }

    /// Creates the namespace of `key` with these labels. If it exists already, this succeeds and leaves its labels as they are.
    pub async fn create_namespace(
        &self,
        key: &ResourceKey<impl Watched>,
        labels: &BTreeMap<String, String>,
    ) -> Result<(), Error> {
        let mut namespace = Namespace::default();
        namespace.metadata.name = Some(key.namespace.clone());
        namespace.metadata.labels = Some(labels.clone()).filter(|labels| !labels.is_empty());
        let api: Api<Namespace> = Api::all(self.client.clone());
        match api.create(&PostParams::default(), &namespace).await {
            Ok(_) => Ok(()),
            Err(error) if is_conflict(&error) => Ok(()),
            Err(error) => Err(Error::new("create the namespace of", key, error)),
        }
    }

    /// Changes the resource as `decide` says, starting from `known`, which may be outdated. `None` means that the resource is
    /// taken to be absent. If `decide` wants no change to `known`, the API server is not asked at all.
    ///
    /// Each write carries the resource version that was decided on. After a conflict the resource is read again, and
    /// `decide` is called again. A caller that drops the future leaves at most one write done, besides the announcement
    /// of a deletion.
    pub async fn reconcile(
        &self,
        key: &ResourceKey<impl Watched>,
        known: Option<Arc<Object>>,
        decide: impl Fn(Option<&Object>) -> Decision + Sync,
    ) -> Result<WriteResult, Error> {
        self.act(key, known, &decide, &self.write_params(), UnknownFields::Drop).await
    }

    /// Like [`reconcile`](Self::reconcile), but the API server refuses fields that its CRD lacks, instead of dropping them. See
    /// [`Error::is_bad_request`].
    pub async fn reconcile_strictly(
        &self,
        key: &ResourceKey<impl Watched>,
        known: Option<Arc<Object>>,
        decide: impl Fn(Option<&Object>) -> Decision + Sync,
    ) -> Result<WriteResult, Error> {
        self.act(key, known, &decide, &self.write_params(), UnknownFields::Refuse).await
    }

    /// Like [`reconcile`](Self::reconcile), but as a server-side dry run: the result has the object as the API server would store
    /// it, after pruning and admission. A deletion is not tried, and gives [`WriteResult::Unchanged`].
    pub async fn dry_run(
        &self,
        key: &ResourceKey<impl Watched>,
        known: Option<Arc<Object>>,
        decide: impl Fn(Option<&Object>) -> Decision + Sync,
    ) -> Result<WriteResult, Error> {
        let decide = |existing: Option<&Object>| match decide(existing) {
            Decision::ReplaceThenDelete(_) | Decision::Delete => Decision::Nothing,
            decision => decision,
        };
        let params = PostParams { dry_run: true, ..self.write_params() };
        self.act(key, known, &decide, &params, UnknownFields::Drop).await
    }

    /// Decides and writes. After a conflict, it reads the resource again and repeats both, for up to `TRIES` attempts; other
    /// errors are returned at once. A deletion may take two rounds: the first writes the copy's last state, which announces the
    /// deletion.
    async fn act(
        &self,
        key: &ResourceKey<impl Watched>,
        known: Option<Arc<Object>>,
        decide: Decide<'_>,
        params: &PostParams,
        unknown_fields: UnknownFields,
    ) -> Result<WriteResult, Error> {
        let api = kinds::api(&self.client, key.kind, Some(&key.namespace));
        let requests = Request::new(api.resource_url());
        let validated = |request| match unknown_fields {
            UnknownFields::Drop => Ok(request),
            UnknownFields::Refuse => with_strict_validation(request),
        };
        let replace = |json| validated(requests.replace(&key.name, params, json)?);
        let mut current = known;
        let mut is_announcement_futile = false;
        for attempt in 0..TRIES {
            let decision = match decide(current.as_deref()) {
                Decision::ReplaceThenDelete(_) if is_announcement_futile => Decision::Delete,
                decision => decision,
            };
            let (what, outcome) = match decision {
                Decision::Nothing => return Ok(WriteResult::Unchanged),
                Decision::Create(object) => {
                    let created = self.send(&object, |json| validated(requests.create(params, json)?)).await;
                    ("create", created.map(|object| WriteResult::Created(Arc::new(object))))
                }
                Decision::Replace(next) => {
                    let from = next.resource_version().to_owned();
                    let replaced = self.send(&next, replace).await;
                    let updated = |object| WriteResult::Updated { from, object: Arc::new(object) };
                    ("update", replaced.map(updated))
                }
                Decision::ReplaceThenDelete(next) => {
                    match self.send(&next, replace).await {
                        Ok(announced) => {
                            // If the write changed nothing, the API server drops a part of the announcement, such as an
                            // unknown field. Repeating it would not help, so the next round deletes.
                            is_announcement_futile = announced.resource_version() == next.resource_version();
                            current = Some(Arc::new(announced));
                            continue;
                        }
                        Err(error) => ("announce the deletion of", Err(error)),
                    }
                }
                Decision::Delete => {
                    let params = delete_params(key.kind.dependents(), current.as_deref());
                    ("delete", api.delete(&key.name, &params).await.map(|_| WriteResult::Deleted))
                }
            };
            match outcome {
                Ok(done) => return Ok(done),
                Err(error) if is_stale(&error) => {
                    if attempt > 1 {
                        tokio::time::sleep(Duration::from_millis(fastrand::u64(5..20 << attempt))).await;
                    }
                    current = self.get(key).await?;
                    is_announcement_futile = false;
                }
                Err(error) => return Err(Error::new(what, key, error)),
            }
        }
        Err(Error::Contended(key.to_string()))
    }

    /// Sends a write, and returns the object as the API server has stored it. This avoids [`Api`], which would parse the
    /// status in both directions.
    async fn send(
        &self,
        object: &Object,
        request: impl FnOnce(Vec<u8>) -> Result<http::Request<Vec<u8>>, request::Error>,
    ) -> Result<Object, kube::Error> {
        let json = object.to_json().map_err(kube::Error::SerdeError)?;
        let stored = self.client.request_text(request(json).map_err(kube::Error::BuildRequest)?).await?;
        Object::from_json(&stored).map_err(kube::Error::SerdeError)
    }
}

/// Returns the parameters that delete only the very version of the object that was decided on. That covers its
/// finalizers, which Argo CD may set again in between.
fn delete_params(dependents: Dependents, decided_on: Option<&Object>) -> DeleteParams {
    let preconditions = decided_on.map(|object| Preconditions {
        uid: Some(object.uid().to_owned()),
        resource_version: object.metadata.resource_version.clone(),
    });
    let propagation_policy = match dependents {
        // The name is free at once, even in clusters without a garbage collector.
        Dependents::Delete => PropagationPolicy::Background,
        Dependents::Keep => PropagationPolicy::Orphan,
    };
    DeleteParams { preconditions, propagation_policy: Some(propagation_policy), ..DeleteParams::default() }
}

/// Adds `fieldValidation=Strict` to the URL of a request, because [`PostParams`] has no field for it.
fn with_strict_validation(
    mut request: http::Request<Vec<u8>>,
) -> Result<http::Request<Vec<u8>>, request::Error> {
    let path = request.uri().path();
    let query = request.uri().query().unwrap_or_default();
    let uri = http::Uri::try_from(format!("{path}?{query}&fieldValidation=Strict"));
    *request.uri_mut() = uri.map_err(|error| request::Error::BuildRequest(error.into()))?;
    Ok(request)
}

/// Returns true if a write failed because the resource was changed, created or deleted after the decision.
fn is_stale(error: &kube::Error) -> bool {
    status(error).is_some_and(|status| match status.code {
        409 => true,
        // A missing namespace or CRD gives this code, too, but then reading again would not help.
        404 => status
            .details
            .as_ref()
            .is_none_or(|details| !details.name.is_empty() && details.kind != "namespaces"),
        _ => false,
    })
}

fn status(error: &kube::Error) -> Option<&Status> {
    if let kube::Error::Api(status) = error { Some(status) } else { None }
}

#[cfg(test)]
mod tests {
    use tiphys_model::Kind;

    use super::*;

    #[test]
    fn application_with_an_unknown_source_is_tried_again_later() {
        let key = ResourceKey::new(Kind::Application, "argocd", "a");
        let error = Error::Incomplete { key: key.to_string(), fields: "source.tagPrefix".to_owned() };
        assert!(error.is_transient() && !error.is_unavailable());
    }

    #[test]
    fn retry_after_is_read_from_the_status() {
        let delay = |status: &str| {
            let status: Status = serde_json::from_str(status).unwrap();
            Error::new("update", &"a", kube::Error::Api(status.boxed())).retry_after()
        };
        assert_eq!(
            delay(r#"{"code": 429, "details": {"retryAfterSeconds": 8}}"#),
            Some(Duration::from_secs(8))
        );
        assert_eq!(delay(r#"{"code": 503}"#), Some(Duration::ZERO));
        assert_eq!(delay(r#"{"code": 403}"#), None);
    }

    #[test]
    fn refusal_hides_credentials_in_a_quoted_url() {
        let message =
            "spec.source.repoURL: Invalid value: \"https://ada:hunter2@git.example.com/a\"".to_owned();
        let source = kube::Error::Api(Status { code: 422, message, ..Status::default() }.boxed());
        let text = Error::new("create", &"a", source).to_string();
        assert!(text.contains("git.example.com") && !text.contains("hunter2"), "{text}");
    }

    #[test]
    fn webhook_denial_is_not_unavailability() {
        let answered = |message: &str| {
            let status = Status { code: 503, message: message.to_owned(), ..Status::default() };
            let key = ResourceKey::new(Kind::Application, "argocd", "a");
            Error::new("create", &key, kube::Error::Api(status.boxed())).is_unavailable()
        };
        assert!(answered("apiserver not ready"));
        assert!(!answered("admission webhook \"licence.example.com\" denied the request: server away"));
    }
}
