//! Brings the heartbeats of TTL checks to the replica that keeps their time. They are not stored: that would be a write each.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Query, State as With};
use axum::middleware::map_request_with_state;
use axum::routing::put;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, HOST};
use http::{Request, StatusCode};
use http_body_util::Full;
use parking_lot::Mutex;
use subtle::ConstantTimeEq as _;
use tiphys_core::body::BoxError;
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
        let fields = [("caller", &*caller.to_string()), ("check", check)];
        if let Err(error) = self.forward(PATH, &fields, Bytes::new()).await {
            tracing::warn!(%caller, error, "cannot forward a heartbeat to the replica that runs the checks");
        }
    }

    /// Name in the Lease and address of the leader, if that is another replica.
    fn other_leader(&self) -> Option<(String, SocketAddr)> {
        let holder = self.state.checks.borrow().as_ref()?.holder.clone();
        let address = address_of(&holder).filter(|leader| Some(*leader) != address_of(&self.identity))?;
        Some((holder, address))
    }

    pub(crate) fn has_other_leader(&self) -> bool {
        self.other_leader().is_some()
    }

    /// Sends a request to the leader, if that is another replica.
    pub(crate) async fn forward(
        &self,
        path: &str,
        fields: &[(&str, &str)],
        json: Bytes,
    ) -> Result<(), BoxError> {
        let Some((holder, leader)) = self.other_leader() else { return Ok(()) };
        let query = form_urlencoded::Serializer::new(String::new())
            .append_pair("holder", &holder)
            .extend_pairs(fields)
            .finish();
        let request = Request::put(format!("{path}?{query}")).header(HOST, leader.to_string());
        let request = request.header(CONTENT_TYPE, "application/json").body(Full::new(json))?;
        let send = async { probe::send(Either::Left(TcpStream::connect(leader).await?), request).await };
        match tokio::time::timeout(TIMEOUT, send).await??.status() {
            StatusCode::OK => Ok(()),
            other => Err(format!("{leader} answers HTTP {other}").into()),
        }
    }

    fn receive(&self, caller: IpAddr, check: &str) {
        if let Some(signal) = self.expected.lock().get(&(caller, check.to_owned())) {
            signal.notify_one();
        }
    }

    /// For the port that other replicas call. All its routes, also `others`, need the secret from the Lease.
    pub(crate) fn router(self: Arc<Self>, others: Router) -> Router {
        type Fields = Query<HashMap<String, String>>;
        let receive = async |With(own): With<Arc<Self>>, Query(given): Fields| {
            let caller = given.get("caller").and_then(|it| it.parse().ok()).ok_or(StatusCode::FORBIDDEN)?;
            own.receive(caller, given.get("check").map_or("", String::as_str));
            Ok::<_, StatusCode>(())
        };
        let admit =
            async |With(own): With<Arc<Self>>, Query(given): Fields, request: axum::extract::Request| {
                let is_known =
                    given.get("holder").is_some_and(|it| it.as_bytes().ct_eq(own.identity.as_bytes()).into());
                if is_known { Ok(request) } else { Err(StatusCode::FORBIDDEN) }
            };
        let own = Router::new().route(PATH, put(receive)).with_state(Arc::clone(&self));
        own.merge(others).route_layer(map_request_with_state(self, admit))
    }
}
