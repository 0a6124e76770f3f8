//! Brings the heartbeats of TTL checks to the replica that keeps their time. They are not stored: that would be a write each.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Query, State as With};
use axum::routing::put;
use http::header::HOST;
use http::{Request, StatusCode};
use http_body_util::Full;
use parking_lot::Mutex;
use subtle::ConstantTimeEq as _;
use tiphys_net::body::BoxError;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio_util::either::Either;

use crate::probe;
use crate::state::State;

const PATH: &str = "/heartbeat";
const TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Heartbeats {
    /// `ADDRESS/SECRET`, this replica's name in the Lease. Only those who may read the Lease can forward heartbeats.
    pub(crate) identity: String,
    state: Arc<State>,
    /// By caller and ID of the check.
    expected: Mutex<HashMap<(IpAddr, String), Arc<Notify>>>,
}

/// The address at which the holder of the Lease takes heartbeats.
pub(crate) fn address_of(identity: &str) -> Option<SocketAddr> {
    identity.split_once('/')?.0.parse().ok()
}

impl Heartbeats {
    pub(crate) fn new(address: SocketAddr, state: Arc<State>) -> Self {
        Self {
            identity: format!("{address}/{}", uuid::Uuid::new_v4().simple()),
            state,
            expected: Mutex::default(),
        }
    }

    /// The signal is notified for each heartbeat of this check.
    pub(crate) fn expect(&self, caller: IpAddr, check: &str) -> Arc<Notify> {
        Arc::clone(self.expected.lock().entry((caller, check.to_owned())).or_default())
    }

    /// Forgets the signals that nobody holds.
    pub(crate) fn prune(&self) {
        self.expected.lock().retain(|_, signal| Arc::strong_count(signal) > 1);
    }

    /// A failure is only logged: if the leader is dead, the next one begins each TTL anew.
    pub(crate) async fn deliver(&self, caller: IpAddr, check: &str) {
        self.receive(caller, check);
        let holder =
            self.state.checks.borrow().as_ref().map(|lease| lease.holder.clone()).unwrap_or_default();
        let Some(leader) = address_of(&holder).filter(|leader| Some(*leader) != address_of(&self.identity))
        else {
            return;
        };
        let sent = tokio::time::timeout(TIMEOUT, forward(leader, &holder, caller, check)).await;
        if let Err(error) = sent.unwrap_or_else(|late| Err(late.into())) {
            tracing::warn!(%leader, %caller, error, "cannot forward a heartbeat to the replica that runs the checks");
        }
    }

    fn receive(&self, caller: IpAddr, check: &str) {
        if let Some(signal) = self.expected.lock().get(&(caller, check.to_owned())) {
            signal.notify_one();
        }
    }

    /// For the port that other replicas call.
    pub(crate) fn router(self: Arc<Self>) -> Router {
        let receive = async |With(own): With<Arc<Self>>, Query(given): Query<HashMap<String, String>>| {
            let field = |name| given.get(name).map_or("", String::as_str);
            let is_known = field("holder").as_bytes().ct_eq(own.identity.as_bytes()).into();
            match field("caller").parse() {
                Ok(caller) if is_known => own.receive(caller, field("check")),
                _ => return StatusCode::FORBIDDEN,
            }
            StatusCode::OK
        };
        Router::new().route(PATH, put(receive)).with_state(self)
    }
}

async fn forward(leader: SocketAddr, holder: &str, caller: IpAddr, check: &str) -> Result<(), BoxError> {
    let fields = [("holder", holder), ("caller", &caller.to_string()), ("check", check)];
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish();
    let request =
        Request::put(format!("{PATH}?{query}")).header(HOST, leader.to_string()).body(Full::default())?;
    match probe::send(Either::Left(TcpStream::connect(leader).await?), request).await?.status() {
        StatusCode::OK => Ok(()),
        other => Err(format!("HTTP {other}").into()),
    }
}
