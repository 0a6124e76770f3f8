//! Writes the catalog's objects. A write of a ConfigMap ends when the watch has brought it into the index.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::{Api, Client};
use serde_json::{Value, json};
use tiphys_core::process::retry::retry;
use tiphys_kube::client::{api_message, is_transient};
use tiphys_kube::{informer, kinds};
use tiphys_model::Object;
use tiphys_model::catalog::{NAMESPACE, SETTINGS};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::cluster::{self, Kind};
use crate::index::{CALLER, CALLER_ENTRY, caller_map, read_node};
use crate::metrics::Metrics;
use crate::node::Node;
use crate::registration;
use crate::state::State;

/// Longest value of a key and longest registration, in bytes. A ConfigMap holds 1 MiB.
pub(crate) const MAX_VALUE: usize = 512 << 10;
/// Time limit of a request, and of the attempts to store a registration.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Time for the watch to bring a write. It is stored in any case.
const WATCH_TIMEOUT: Duration = Duration::from_secs(2);
/// Callers whose registrations are written at the same time.
const LOCKS: usize = 32;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("the cluster's API server has not confirmed the request: {}", api_message(.0))]
    Api(#[from] kube::Error),
    #[error("the cluster's API server has not answered within {TIMEOUT:?}")]
    Silent,
    #[error("the namespace {NAMESPACE} does not exist: kubectl create namespace {NAMESPACE}")]
    NoNamespace,
    #[error("the Secret {NAMESPACE}/{0} has no text under the key token: add one, or delete the Secret")]
    NoToken(String),
    /// The object is not in the state on which the write was based.
    #[error("others change the same object at the same time: try again")]
    Conflict,
    #[error("the ConfigMap {NAMESPACE}/{0} cannot be read ({1}): mend or delete it")]
    Unreadable(String, String),
    #[error("the registrations of one address have at most {MAX_VALUE} bytes")]
    TooLarge,
    #[error(transparent)]
    Refused(#[from] registration::Error),
}

impl Error {
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Api(error) => is_transient(error),
            Self::Silent | Self::Conflict => true,
            Self::NoNamespace
            | Self::NoToken(_)
            | Self::Unreadable(..)
            | Self::TooLarge
            | Self::Refused(_) => false,
        }
    }
}

/// The state of an object on which a write is based.
#[derive(Clone, Copy)]
pub(crate) enum Expected {
    Absent,
    Version(u64),
    /// Any state. The object is first written as one that exists, or as a new one.
    Any {
        likely_exists: bool,
    },
}

impl From<Option<u64>> for Expected {
    fn from(version: Option<u64>) -> Self {
        version.map_or(Self::Absent, Self::Version)
    }
}

pub(crate) struct Writer {
    client: Client,
    maps: Api<Object>,
    state: Arc<State>,
    metrics: Arc<Metrics>,
    locks: [Mutex<()>; LOCKS],
    /// Start of the last [`Self::catch_up`] that has succeeded.
    caught_up: Mutex<Option<Instant>>,
}

impl Writer {
    pub(crate) fn new(client: &Client, state: Arc<State>, metrics: Arc<Metrics>) -> Self {
        let maps = cluster::api(client, Kind::ConfigMap);
        Self {
            client: client.clone(),
            maps,
            state,
            metrics,
            locks: Default::default(),
            caught_up: Mutex::default(),
        }
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Option<Object>, Error> {
        timeout(TIMEOUT, self.maps.get_opt(name)).await.map_err(|_| Error::Silent)?.map_err(Error::Api)
    }

    /// Merges `fields` into an object, or creates it with them. Returns its version, and does not wait for the watch.
    pub(crate) async fn write(
        &self,
        kind: Kind,
        name: &str,
        expected: Expected,
        fields: &Value,
    ) -> Result<u64, Error> {
        let api = cluster::api(&self.client, kind);
        let written = async {
            let mut exists = match expected {
                Expected::Absent => return create(&api, kind, name, fields).await,
                Expected::Version(version) => return patch(&api, name, Some(version), fields).await,
                Expected::Any { likely_exists } => likely_exists,
            };
            loop {
                match if exists {
                    patch(&api, name, None, fields).await
                } else {
                    create(&api, kind, name, fields).await
                } {
                    Err(Error::Conflict) => exists = !exists,
                    written => return written,
                }
            }
        };
        Ok(informer::version(&self.measured(Box::pin(written)).await?))
    }

    async fn measured<T>(&self, write: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let _timer = self.metrics.sync_duration.start_timer();
        let written = timeout(TIMEOUT, write).await.unwrap_or(Err(Error::Silent));
        self.metrics
            .sync_errors
            .inc_by(written.as_ref().is_err_and(|it| !matches!(it, Error::Conflict)).into());
        written
    }

    pub(crate) async fn put(&self, name: &str, expected: Expected, fields: &Value) -> Result<(), Error> {
        let version = self.write(Kind::ConfigMap, name, expected, fields).await?;
        self.until_seen(version).await;
        Ok(())
    }

    /// False if the watch has not brought the version in time.
    async fn until_seen(&self, version: u64) -> bool {
        timeout(WATCH_TIMEOUT, self.state.until(|index| index.reached(Kind::ConfigMap) >= version))
            .await
            .is_ok()
    }

    /// Without a `version`, a map that is absent counts as deleted.
    pub(crate) async fn delete(&self, name: &str, version: Option<u64>) -> Result<(), Error> {
        let preconditions =
            version.map(|it| Preconditions { resource_version: Some(it.to_string()), uid: None });
        let params = DeleteParams { preconditions, ..DeleteParams::default() };
        match self.measured(async { based(self.maps.delete(name, &params).await) }).await {
            Err(Error::Conflict) if version.is_none() => {}
            deleted => drop(deleted?),
        }
        // The answer has no version. If the map is created again at once, this waits for the whole time.
        _ = timeout(WATCH_TIMEOUT, self.state.until(|index| index.map_version(name).is_none())).await;
        Ok(())
    }

    /// Changes the registrations of one caller. `edit` is repeated if others change them meanwhile. Short failures of the API
    /// server are bridged, because clients do not register again.
    pub(crate) async fn edit(
        &self,
        address: IpAddr,
        edit: &(dyn Fn(&mut Node) -> Result<(), registration::Error> + Sync),
    ) -> Result<(), Error> {
        let name = caller_map(address);
        let lock = &self.locks[name.bytes().fold(0, |hash, byte| (hash * 31 + usize::from(byte)) % LOCKS)];
        let is_first = AtomicBool::new(true);
        let entries = |node: &Node| node.services.len() + node.checks.len();
        let attempt = || async {
            let _alone = lock.lock().await;
            let edited = |(version, former): (Option<u64>, Node)| {
                let mut node = former.clone();
                edit(&mut node).map(|()| (version, former, node))
            };
            // A change of the index's state saves a read: the write fails if that state is outdated.
            let known = self.known(address).filter(|_| is_first.swap(false, Ordering::Relaxed));
            let (version, former, node) = match known.map(edited) {
                Some(Ok((version, former, node))) if node != former => (version, former, node),
                _ => edited(self.read(&name, address).await?)?,
            };
            let text = serde_json::to_string(&node).map_err(kube::Error::SerdeError)?;
            if node == former {
                Ok(())
            } else if node.is_empty() {
                self.delete(&name, version).await
            } else if text.len() > MAX_VALUE && entries(&node) >= entries(&former) {
                Err(Error::TooLarge)
            } else {
                let fields = json!({"metadata": {"annotations": {CALLER: node.address}}, "data": {CALLER_ENTRY: text}});
                self.put(&name, version.into(), &fields).await
            }
        };
        let attempts = retry(TIMEOUT, Error::is_transient, || Box::pin(attempt()));
        timeout(TIMEOUT + WATCH_TIMEOUT, attempts).await.unwrap_or(Err(Error::Silent))
    }

    /// As [`Self::read`], from the index.
    fn known(&self, address: IpAddr) -> Option<(Option<u64>, Node)> {
        Some(match self.state.read().ok()?.local.callers.get(&address) {
            Some((node, version)) => (Some(*version), Node::clone(node)),
            None => (None, Node::new(address)),
        })
    }

    /// The stored registrations of a caller, with the version of their map.
    async fn read(&self, name: &str, address: IpAddr) -> Result<(Option<u64>, Node), Error> {
        let Some(map) = self.get(name).await? else { return Ok((None, Node::new(address))) };
        let node = read_node(&map, address).map_err(|reason| Error::Unreadable(name.to_owned(), reason))?;
        Ok((Some(informer::version(&map)), node))
    }

    /// Waits until the index has all keys and registrations that were stored before the call. A watch tells its progress only
    /// with an event, so this writes one; concurrent calls share it.
    pub(crate) async fn catch_up(&self) -> Result<(), Error> {
        let called = Instant::now();
        let mut caught_up = timeout(TIMEOUT, self.caught_up.lock()).await.map_err(|_| Error::Silent)?;
        if caught_up.is_some_and(|began| began > called) {
            return Ok(());
        }
        let (began, fields) =
            (Instant::now(), json!({"data": {"barrier": uuid::Uuid::new_v4().to_string()}}));
        let version =
            self.write(Kind::ConfigMap, SETTINGS, Expected::Any { likely_exists: true }, &fields).await?;
        if !self.until_seen(version).await {
            return Err(Error::Silent);
        }
        *caught_up = Some(began);
        Ok(())
    }
}

async fn create(api: &Api<Object>, kind: Kind, name: &str, fields: &Value) -> Result<Object, Error> {
    let resource = kinds::api_resource(kind);
    let mut document =
        json!({"apiVersion": resource.api_version, "kind": resource.kind, "metadata": {"name": name}});
    json_patch::merge(&mut document, fields);
    let object = serde_json::from_value(document).map_err(kube::Error::SerdeError)?;
    match api.create(&PostParams::default(), &object).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Err(Error::NoNamespace),
        created => based(created),
    }
}

async fn patch(api: &Api<Object>, name: &str, version: Option<u64>, fields: &Value) -> Result<Object, Error> {
    let mut fields = fields.clone();
    if let Some(version) = version {
        fields["metadata"]["resourceVersion"] = version.to_string().into();
    }
    based(api.patch(name, &PatchParams::default(), &Patch::Merge(fields)).await)
}

fn based<T>(result: kube::Result<T>) -> Result<T, Error> {
    match result {
        Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => Err(Error::Conflict),
        other => Ok(other?),
    }
}
