//! The other principals that this one is connected to, and questions to all of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::future::try_join_all;
use http::{Request, StatusCode, Uri};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tiphys_core::body;
use tiphys_model::AgentName;
use tiphys_model::timing::PEER_REQUEST_TIMEOUT;
use tiphys_net::transport::tunnel::Requester;

use super::Agents;
use super::remote_sessions::DormantReport;

/// The host name that marks a request on a peer connection as one for the other principal's operator API.
pub(crate) const OPERATOR_HOST: &str = "operator";
/// The largest answer that is read from another principal, in bytes.
const MAX_ANSWER: usize = 64 << 20;

/// An extension that marks a request to the operator API as coming from another principal. The answer then covers only
/// the agents that are connected here.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OtherPrincipal;

#[derive(Debug)]
struct Connection {
    address: Arc<str>,
    /// Sends requests to that principal's operator API, or is `None` if it is never asked questions.
    requester: Option<Requester>,
    /// The agents that wait at that principal for the end of a shutdown.
    dormant: BTreeMap<AgentName, DormantReport>,
}

#[derive(Debug, Default)]
pub(super) struct OtherPrincipals {
    connections: Mutex<Vec<Connection>>,
    /// The number of other principals that renew their Leases, whether this one can reach them or not.
    running: AtomicUsize,
}

impl OtherPrincipals {
    pub(super) fn len(&self) -> usize {
        self.connections.lock().len()
    }

    pub(super) fn has(&self, address: &Arc<str>) -> bool {
        self.connections.lock().iter().any(|known| known.address == *address)
    }

    /// Removes one connection. `address` must be the very `Arc` that was added: it is compared by pointer, so that a
    /// newer connection to the same principal stays.
    pub(super) fn remove(&self, address: &Arc<str>) {
        self.connections.lock().retain(|known| !Arc::ptr_eq(&known.address, address));
    }
}

impl Agents {
    /// Returns the address at which other principals reach this one, or `None` if it runs without `--peer-host`.
    pub(crate) fn own_address(&self) -> Option<Arc<str>> {
        self.own_address.get().cloned()
    }

    /// Records the address of the port for other principals. Only the first call counts, because a principal has one such port.
    pub(crate) fn set_own_address(&self, address: Arc<str>) {
        self.own_address.get_or_init(|| address);
    }

    /// Returns the number of other principals that this one is connected to.
    pub(crate) fn connected_principals(&self) -> usize {
        self.principals.len()
    }

    pub(crate) fn set_running_principals(&self, others: usize) {
        self.principals.running.store(others, Ordering::Relaxed);
    }

    /// Returns true if no connected principal has a lower address than this one, and always without `--peer-host`. This picks one
    /// principal for the work that only one of them should do. Principals that cannot reach each other may each get true.
    pub(crate) fn has_lowest_address(&self) -> bool {
        let others = self.principals.connections.lock();
        self.own_address.get().is_none_or(|own| others.iter().all(|other| other.address >= *own))
    }

    /// Returns true if this principal is connected to all running principals. Otherwise an agent that looks
    /// disconnected may be connected to one of the others.
    pub(crate) fn sees_all_principals(&self) -> bool {
        self.principals.len() >= self.principals.running.load(Ordering::Relaxed)
    }

    /// Records an open connection to another principal. If `requester` is `None`, that principal is never asked
    /// questions.
    pub(crate) fn add_principal(&self, address: Arc<str>, requester: Option<Requester>) {
        self.principals.connections.lock().push(Connection { address, requester, dormant: BTreeMap::new() });
    }

    /// Records that an agent has begun or ceased to wait at another principal for the end of a shutdown. `address` must
    /// be the very `Arc` that was passed to [`Self::add_principal`].
    pub(crate) fn set_dormant(&self, address: &Arc<str>, report: &DormantReport) {
        let mut all = self.principals.connections.lock();
        let Some(known) = all.iter_mut().find(|known| Arc::ptr_eq(&known.address, address)) else { return };
        if report.is_dormant {
            known.dormant.insert(report.agent.clone(), report.clone());
        } else {
            known.dormant.remove(&report.agent);
        }
    }

    /// Returns the agents that wait for the end of a shutdown, here or at another principal.
    pub(crate) fn all_dormant(&self) -> BTreeMap<AgentName, DormantReport> {
        let elsewhere: Vec<_> =
            self.principals.connections.lock().iter().flat_map(|other| other.dormant.clone()).collect();
        elsewhere.into_iter().chain(self.own_dormant()).collect()
    }

    /// Sends a GET request to the operator API of each other principal that this one is connected to, and returns their answers.
    /// One that runs but is not connected is left out without an error.
    ///
    /// # Errors
    /// [`NoAnswer`] names the first principal that gives no usable answer.
    pub(crate) async fn ask_principals<T: DeserializeOwned>(&self, uri: &Uri) -> Result<Vec<T>, NoAnswer> {
        let reachable = |other: &Connection| Some((Arc::clone(&other.address), other.requester.clone()?));
        let others: Vec<_> = self.principals.connections.lock().iter().filter_map(reachable).collect();
        let questions = others.into_iter().map(|(address, requester)| async move {
            let answer = tokio::time::timeout(PEER_REQUEST_TIMEOUT, ask(&requester, uri)).await;
            let answer = answer.unwrap_or(Err(AskError::TimedOut));
            answer.map_err(|reason| NoAnswer { address, reason })
        });
        try_join_all(questions).await
    }
}

/// The error for another principal that gave no usable answer. Its text is meant for users.
#[derive(Debug, thiserror::Error)]
#[error("the principal at {address} cannot be asked: {reason}")]
pub(crate) struct NoAnswer {
    address: Arc<str>,
    reason: AskError,
}

/// The reason why another principal gave no usable answer.
#[derive(Debug, thiserror::Error)]
enum AskError {
    #[error("it does not answer")]
    TimedOut,
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error(transparent)]
    Send(#[from] hyper::Error),
    #[error(transparent)]
    Read(#[from] body::ReadError),
    #[error("{status}: {body}")]
    Refused { status: StatusCode, body: String },
    #[error(transparent)]
    Malformed(#[from] serde_json::Error),
}

async fn ask<T: DeserializeOwned>(requester: &Requester, uri: &Uri) -> Result<T, AskError> {
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let request = Request::get(format!("http://{OPERATOR_HOST}{path}")).body(body::empty())?;
    let response = requester.send(request).await?;

    let status = response.status();
    let answer = body::read_limited(body::boxed(response.into_body()), MAX_ANSWER).await?;
    if status != StatusCode::OK {
        return Err(AskError::Refused { status, body: String::from_utf8_lossy(&answer).into_owned() });
    }
    Ok(serde_json::from_slice(&answer)?)
}
