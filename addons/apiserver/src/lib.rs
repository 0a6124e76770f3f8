//! An embedded Kubernetes-compatible API server.
//!
//! ```text
//! socket or in-process call ─▶ serve ─▶ read, write ─▶ store ─▶ watch ─▶ event lines
//!                                │         │
//!                          discovery   object_meta, schema, patch: pure rules
//! ```
//!
//! By default all state is in memory, and the server has no background tasks: an idle server uses a few kilobytes. With
//! a file ([`ApiServer::open`]) the state is on disk, and a write is answered after it is stored.
//! [`ApiServer::run_controllers`] runs the garbage collector and the namespace controller; other controllers do not
//! exist.

#![allow(
    clippy::manual_let_else,
    clippy::match_bool,
    clippy::needless_for_each,
    clippy::semicolon_if_nothing_returned,
    reason = "this crate is complete, and is not restyled"
)]

mod auth;
mod backup;
mod builtin;
mod controllers;
mod crd;
mod definitions;
mod discovery;
mod expiry;
mod fields;
mod json;
mod jsonpath;
mod kept;
mod listen;
mod object_meta;
mod openapi;
mod patch;
mod present;
mod resource;
mod review;
mod schema;
mod selector;
mod serve;
mod status;
mod store;
mod watch;
mod write;
mod yaml;

#[cfg(test)]
mod tests;

pub use backup::Backup;
pub use definitions::Definitions;
pub use listen::{Bound, Error as ListenError};
pub use serve::ResponseBody;
pub use store::disk::Error as DiskError;

use bytes::Bytes;
use http::{Request, Response};
use jiff::Timestamp;
use object_meta::Birth;
use parking_lot::RwLock;
use resource::Resource;
use serde_json::{Value, json};
use serve::Arrival;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::task::{Context, Poll};
use store::{Change, Key, Store, Window, Write};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use write::{Call, DeleteOptions, FieldValidation, Part};

/// Response of `/version`.
#[derive(Debug, Clone)]
pub struct VersionInfo {
    pub major: String,
    pub minor: String,
    pub git_version: String,
}

impl Default for VersionInfo {
    fn default() -> Self {
        Self { major: "1".into(), minor: "33".into(), git_version: "v1.33.0+tiphys".into() }
    }
}

impl VersionInfo {
    fn to_value(&self) -> Value {
        json!({
            "major": self.major,
            "minor": self.minor,
            "gitVersion": self.git_version,
            "gitCommit": "",
            "gitTreeState": "",
            "buildDate": "1970-01-01T00:00:00Z",
            "goVersion": "",
            "compiler": "rustc",
            "platform": format!("{}/{}", std::env::consts::OS, std::env::consts::ARCH),
        })
    }
}

#[derive(Clone)]
pub struct Options {
    /// Number of past changes kept per resource, for watches and paged lists.
    pub window: usize,
    /// Above this size of objects in bytes, only the last few changes of a resource are kept.
    pub window_bytes: usize,
    /// User names by bearer token. If empty, no authentication is required.
    pub tokens: BTreeMap<String, String>,
    pub version: VersionInfo,
    /// Custom resources served from the start. They are parsed once and shared, so they cost little per server.
    pub crds: Definitions,
    /// Initial time of the server's clock; default: now. The clock advances with tokio's clock.
    pub start: Option<Timestamp>,
    /// Revisions start here. A server that replaces another one should start above its revisions, so that the other
    /// server's clients have to list again.
    pub first_revision: u64,
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Tokens are secret, user names are not.
        f.debug_struct("Options")
            .field("window", &self.window)
            .field("window_bytes", &self.window_bytes)
            .field("users", &self.tokens.values())
            .field("version", &self.version)
            .field("crds", &self.crds)
            .field("start", &self.start)
            .field("first_revision", &self.first_revision)
            .finish()
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            window: 1000,
            window_bytes: 4 * 1024 * 1024,
            tokens: BTreeMap::new(),
            version: VersionInfo::default(),
            crds: Definitions::default(),
            start: None,
            first_revision: 1,
        }
    }
}

impl Options {
    fn window(&self) -> Window {
        Window { changes: self.window, bytes: self.window_bytes }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read the documents")]
    Documents(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// A document is not a CustomResourceDefinition.
    #[error("expected a CustomResourceDefinition, found {kind:?}")]
    NotADefinition {
        /// Empty if the document has no kind.
        kind: String,
    },
    #[error("definition {name:?} was refused: {message}")]
    Refused {
        name: String,
        /// From the `Status` of the refusal.
        message: String,
    },
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error("cannot start the API server")]
    Start(#[source] Box<dyn std::error::Error + Send + Sync>),
}

pub(crate) struct Inner {
    pub(crate) store: Store,
    pub(crate) tokens: BTreeMap<String, String>,
    pub(crate) version: VersionInfo,
    /// Number of Event objects created so far; triggers their expiry.
    pub(crate) events: AtomicU32,
    registry: RwLock<Arc<crd::Registry>>,
    start: Timestamp,
    started: Instant,
}

impl Inner {
    /// Follows tokio's clock, which tests can pause.
    pub(crate) fn now(&self) -> Timestamp {
        let elapsed = jiff::SignedDuration::try_from(self.started.elapsed()).unwrap_or_default();
        self.start.checked_add(elapsed).unwrap_or(self.start)
    }

    pub(crate) fn birth<'a>(&self, namespace: &'a str) -> Birth<'a> {
        const SUFFIX: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
        let suffix = (0..5).map(|_| char::from(fastrand::choice(SUFFIX).copied().unwrap_or(b'x'))).collect();
        Birth { now: self.now(), uid: new_uid(), suffix, namespace }
    }

    pub(crate) fn registry(&self) -> Arc<crd::Registry> {
        self.registry.read().clone()
    }

    pub(crate) fn find(&self, group: &str, version: &str, plural: &str) -> Option<Arc<Resource>> {
        builtin::find(group, version, plural).or_else(|| self.registry.read().find(group, version, plural))
    }

    pub(crate) fn adopt(&self, registry: crd::Registry) {
        *self.registry.write() = Arc::new(registry);
    }

    fn refresh_registry(&self) {
        let mut registry = self.registry.write();
        *registry = Arc::new(registry.rebuilt(&self.store));
    }

    /// Side effects of a write: updates served definitions, expires events and completes deletions of definitions.
    pub(crate) fn after_write(&self, resource: &Resource, change: &Change) {
        if resource.storage.as_ref() == crd::STORAGE {
            self.after_definition(change);
            return;
        }
        expiry::after_write(self, &resource.storage, change);
        // Look up the resource again: its deletion may have begun during this write.
        let terminating = || {
            let present = self.find(&resource.group, &resource.version, &resource.plural);
            present.is_some_and(|resource| resource.is_terminating())
        };
        if resource.is_custom() && change.after.is_none() && terminating() {
            self.finish_definition(&crd::definition_key(&resource.group, &resource.plural));
        }
    }

    fn after_definition(&self, change: &Change) {
        let gone = change.after.is_none();
        let Some(stored) = change.after.as_ref().or(change.before.as_ref()) else { return };
        let storage = |value: &Value| {
            resource::storage_name(
                value["spec"]["group"].as_str().unwrap_or_default(),
                value["spec"]["names"]["plural"].as_str().unwrap_or_default(),
            )
        };
        let value = stored.to_value();
        self.refresh_registry();
        if gone {
            self.store.close(&storage(&value));
        } else if object_meta::is_deleting(&value) {
            self.delete_instances(&value, &storage(&value));
            self.finish_definition(&stored.key);
        }
    }

    /// Starts the deletion of all objects of a definition.
    fn delete_instances(&self, definition: &Value, storage: &str) {
        let name = object_meta::text(definition, "name");
        let registry = self.registry();
        let group = definition["spec"]["group"].as_str().unwrap_or_default();
        let Some(resource) =
            registry.resources().find(|r| r.group == group && r.storage.as_ref() == storage).cloned()
        else {
            return;
        };
        let snapshot = self.store.newest();
        for stored in snapshot.range(&format!("{storage}/"), None) {
            let call = Call {
                server: self,
                resource: &resource,
                namespace: stored.key.namespace(),
                name: stored.key.name(),
                part: Part::Whole,
                dry_run: false,
                validation: FieldValidation::Ignore,
                manager: None,
                subresource: "",
            };
            if let Err(failure) = write::delete(&call, &DeleteOptions::default())
                && failure.code != 404
            {
                tracing::warn!(
                    definition = name,
                    object = stored.key.name(),
                    message = failure.message,
                    "not deleted"
                );
            }
        }
    }

    /// Removes objects that were created while their definition was being deleted. Later requests no longer find the
    /// definition.
    fn sweep(&self, storage: &str) {
        let snapshot = self.store.newest();
        for stored in snapshot.range(&format!("{storage}/"), None) {
            // If the object has changed meanwhile, its creator removes it.
            let _ = self.store.commit(&stored.key, Some(stored.revision), Write::Remove);
        }
    }

    /// Removes a definition that is being deleted, once it has no objects left.
    pub(crate) fn finish_definition(&self, key: &Key) {
        while let Some(current) = self.store.get(key) {
            let mut value = current.to_value();
            let finalizers = object_meta::finalizers(&value);
            if !object_meta::is_deleting(&value) || !finalizers.contains(&crd::FINALIZER) {
                return;
            }
            let rest: Vec<&str> = finalizers.into_iter().filter(|f| *f != crd::FINALIZER).collect();
            let rest = json!(rest);
            let storage = resource::storage_name(
                value["spec"]["group"].as_str().unwrap_or_default(),
                value["spec"]["names"]["plural"].as_str().unwrap_or_default(),
            );
            if self.store.newest().range(&format!("{storage}/"), None).next().is_some() {
                return;
            }
            let write = if rest.as_array().is_none_or(Vec::is_empty) {
                Write::Remove
            } else {
                value["metadata"]["finalizers"] = rest;
                let managed = current.content.managed().clone();
                Write::Put(store::Content::from_value(&value).managed_by(managed))
            };
            if self.store.commit(key, Some(current.revision), write).is_ok() {
                self.refresh_registry();
                self.sweep(&storage);
                self.store.close(&storage);
                return;
            }
        }
    }
}

/// A random UUID.
///
/// All random choices in this crate use the thread's generator. A test that seeds it and stays on one thread is
/// repeatable.
pub(crate) fn new_uid() -> String {
    uuid::Builder::from_random_bytes(fastrand::u128(..).to_be_bytes()).into_uuid().to_string()
}

/// An API server. Clones refer to the same server.
#[derive(Clone)]
pub struct ApiServer {
    inner: Arc<Inner>,
}

impl fmt::Debug for ApiServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ApiServer").field("revision", &self.revision()).finish_non_exhaustive()
    }
}

impl ApiServer {
    /// An in-memory server with the system namespaces and the CRDs in the options.
    pub fn new(options: Options) -> Self {
        let crds = options.crds.clone();
        let store = Store::new(options.window(), options.first_revision);
        let server = Self::over(store, options);
        crds.install(&server.inner);
        server
    }

    /// A server on an existing store. Creates missing system namespaces.
    fn over(store: Store, options: Options) -> Self {
        let inner = Inner {
            store,
            tokens: options.tokens,
            version: options.version,
            events: AtomicU32::new(0),
            registry: RwLock::default(),
            start: options.start.unwrap_or_else(Timestamp::now),
            started: Instant::now(),
        };
        let server = Self { inner: Arc::new(inner) };
        for name in ["default", "kube-node-lease", "kube-public", "kube-system"] {
            let namespace = json!({"metadata": {"name": name}});
            match server.create("", "v1", "namespaces", namespace) {
                // Exists already if the store is not new.
                Err(failure) if failure.code != 409 => {
                    tracing::error!(namespace = name, message = failure.message, "not created");
                }
                _ => {}
            }
        }
        server
    }

    fn create(&self, group: &str, version: &str, plural: &str, object: Value) -> Result<(), status::Failure> {
        let resource =
            self.inner.find(group, version, plural).ok_or_else(status::Failure::no_such_resource)?;
        let call = Call {
            server: &self.inner,
            resource: &resource,
            namespace: "",
            name: "",
            part: Part::Whole,
            dry_run: false,
            validation: FieldValidation::Ignore,
            manager: None,
            subresource: "",
        };
        write::create(&call, object).map(|_| ())
    }

    /// For [`kube::Client::new`]. Calls use no socket and need no token.
    pub fn service(&self) -> Service {
        Service { inner: self.inner.clone() }
    }

    /// A client that calls the server in process; its default namespace is `default`.
    ///
    /// Must be called within a tokio runtime.
    pub fn client(&self) -> kube::Client {
        kube::Client::new(self.service(), "default")
    }

    /// Opens a listening socket. With `tls`, plain HTTP is not accepted.
    pub async fn bind(
        &self,
        address: SocketAddr,
        tls: Option<Arc<rustls::ServerConfig>>,
    ) -> Result<Bound, Error> {
        Ok(Bound::new(self.inner.clone(), address, tls).await?)
    }

    /// Creates CustomResourceDefinitions from one or more YAML or JSON documents, and returns their names. The new
    /// resources are served immediately.
    pub fn install_crds(&self, documents: &str) -> Result<Vec<String>, Error> {
        let values = yaml::documents(documents).map_err(|why| Error::Documents(Box::new(why)))?;
        let mut names = Vec::new();
        for value in values.into_iter().filter(|value| !value.is_null()) {
            if value["kind"] != "CustomResourceDefinition" {
                return Err(Error::NotADefinition {
                    kind: value["kind"].as_str().unwrap_or_default().into(),
                });
            }
            names.push(self.define(value)?);
        }
        Ok(names)
    }

    /// Returns the name of the definition.
    fn define(&self, definition: Value) -> Result<String, Error> {
        let name = object_meta::text(&definition, "name").to_owned();
        match self.create("apiextensions.k8s.io", "v1", "customresourcedefinitions", definition) {
            Ok(()) => Ok(name),
            Err(failure) => Err(Error::Refused { name, message: failure.message }),
        }
    }

    /// Runs the garbage collector and the namespace controller until `cancel`. Deletions follow the requested
    /// propagation policy.
    ///
    /// Without them, dependents are kept and deleted namespaces stay `Terminating`, as with a kube-apiserver alone.
    pub fn run_controllers(&self, cancel: CancellationToken) -> impl Future<Output = ()> + Send + use<> {
        controllers::run(self.inner.clone(), cancel)
    }

    /// Drops all past changes, like a compaction of etcd. Clients with older resource versions have to list again.
    pub fn compact(&self) {
        self.inner.store.compact(None);
    }

    /// The revision of the latest change.
    pub fn revision(&self) -> u64 {
        self.inner.store.revision()
    }
}

/// The server as a [`tower::Service`].
#[derive(Clone)]
pub struct Service {
    inner: Arc<Inner>,
}

impl<B> tower::Service<Request<B>> for Service
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<tower::BoxError>,
{
    type Response = Response<ResponseBody>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let arrival = Arrival { in_process: true, shutdown: CancellationToken::new() };
        let inner = self.inner.clone();
        Box::pin(async move { Ok(serve::handle(inner, arrival, request).await) })
    }
}
