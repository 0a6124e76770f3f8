//! The other principals that this one is connected to, and questions to all of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::try_join_all;
use http::{Request, StatusCode, Uri};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tiphys_core::model::AgentName;
use tiphys_net::body;
use tiphys_net::transport::tunnel::Requester;

use super::Agents;
use super::remote_sessions::DormantReport;

/// Host of requests to the operator API of another principal.
pub(crate) const OPERATOR_HOST: &str = "operator";
const TIMEOUT: Duration = Duration::from_secs(10);
/// Largest answer, in bytes.
const MAX_ANSWER: usize = 64 << 20;

/// Marks requests to the operator API that come from another principal. The answer is only about the agents here.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OtherPrincipal;

#[derive(Debug)]
struct Connection {
    address: Arc<str>,
    requester: Option<Requester>,
    /// The agents that wait there for the end of a shutdown.
    dormant: BTreeMap<AgentName, DormantReport>,
}

#[derive(Debug, Default)]
pub(super) struct OtherPrincipals {
    connections: Mutex<Vec<Connection>>,
    /// Number of those that renew their Leases.
    running: AtomicUsize,
}

impl OtherPrincipals {
    pub(super) fn len(&self) -> usize {
        self.connections.lock().len()
    }

    pub(super) fn has(&self, address: &Arc<str>) -> bool {
        self.connections.lock().iter().any(|known| known.address == *address)
    }

    /// `address` is the pointer that was added, because there may be a newer connection to the same principal.
    pub(super) fn remove(&self, address: &Arc<str>) {
        self.connections.lock().retain(|known| !Arc::ptr_eq(&known.address, address));
    }
}

impl Agents {
    pub(crate) fn set_running_principals(&self, others: usize) {
        self.principals.running.store(others, Ordering::Relaxed);
    }

    /// True for one of the principals that are connected to each other.
    pub(crate) fn has_lowest_address(&self) -> bool {
        let others = self.principals.connections.lock();
        self.own_address.get().is_none_or(|own| others.iter().all(|other| other.address >= *own))
    }

    /// False while agents may be connected to a principal that this one cannot reach.
    pub(crate) fn sees_all_principals(&self) -> bool {
        self.principals.len() >= self.principals.running.load(Ordering::Relaxed)
    }

    /// A connection to another principal is open. Without a requester it is asked nothing.
    pub(crate) fn add_principal(&self, address: Arc<str>, requester: Option<Requester>) {
        self.principals.connections.lock().push(Connection { address, requester, dormant: BTreeMap::new() });
    }

    /// `address` is the pointer that was added.
    pub(crate) fn set_dormant(&self, address: &Arc<str>, report: &DormantReport) {
        let mut all = self.principals.connections.lock();
        let Some(known) = all.iter_mut().find(|known| Arc::ptr_eq(&known.address, address)) else { return };
        match report.is_dormant {
            true => known.dormant.insert(report.agent.clone(), report.clone()),
            false => known.dormant.remove(&report.agent),
        };
    }

    /// The agents that wait for the end of a shutdown, here or at another principal.
    pub(crate) fn all_dormant(&self) -> BTreeMap<AgentName, DormantReport> {
        let elsewhere: Vec<_> =
            self.principals.connections.lock().iter().flat_map(|other| other.dormant.clone()).collect();
        elsewhere.into_iter().chain(self.own_dormant()).collect()
    }

    /// Sends a GET request to the operator API of each other principal.
    ///
    /// # Errors
    /// The first principal that does not answer.
    pub(crate) async fn ask_principals<T: DeserializeOwned>(&self, uri: &Uri) -> Result<Vec<T>, String> {
        let reachable = |other: &Connection| Some((Arc::clone(&other.address), other.requester.clone()?));
        let asked: Vec<_> = self.principals.connections.lock().iter().filter_map(reachable).collect();
        try_join_all(asked.into_iter().map(|(address, requester)| async move {
            let asked = tokio::time::timeout(TIMEOUT, ask(&requester, uri)).await;
            let answer = asked.unwrap_or_else(|_| Err("it does not answer".to_owned()));
            answer.map_err(|error| format!("the principal at {address} cannot be asked: {error}"))
        }))
        .await
    }
}

async fn ask<T: DeserializeOwned>(requester: &Requester, uri: &Uri) -> Result<T, String> {
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let request = Request::get(format!("http://{OPERATOR_HOST}{path}")).body(body::empty());
    let response = requester.send(request.map_err(|error| error.to_string())?).await;
    let response = response.map_err(|error| error.to_string())?;
    let status = response.status();
    let answer = body::read_limited(body::boxed(response.into_body()), MAX_ANSWER).await;
    let answer = answer.map_err(|error| error.to_string())?;
    if status != StatusCode::OK {
        return Err(format!("{status}: {}", String::from_utf8_lossy(&answer)));
    }
    serde_json::from_slice(&answer).map_err(|error| error.to_string())
}
