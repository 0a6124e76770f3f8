//! The connection to one other principal, over which this one learns of that principal's agents and forwards requests
//! to them.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use http::header::AUTHORIZATION;
use http::{Request, StatusCode};
use http_body_util::BodyExt as _;
use tiphys_core::body;
use tiphys_core::process::backoff::{Backoff, Schedule};
use tiphys_core::process::clock;
use tiphys_core::security::tls::{ClientTls, Policy, TlsCredentials};
use tiphys_core::security::token::PrincipalToken;
use tiphys_net::transport::tunnel::{self, Requester};
use tiphys_net::transport::{self, DialOptions, open_stream};
use tokio::time::Instant;

use super::{CERTIFICATE_NAME, Identity};
use crate::servers::Principal;

/// The host name of the request for another principal's stream of reports about its agents.
pub(super) const AGENTS_HOST: &str = "agents";
/// The query parameter with which a principal asks that the reports about agents include the dormant ones, which wait without
/// a session for the end of a shutdown of the fleet.
pub(super) const WITH_DORMANT: &str = "dormant";
/// The other principal is pinged this often, and the connection counts as broken if an answer takes as long.
const PING_INTERVAL: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The size limit of one line about an agent, in bytes. A longer line ends the connection.
const MAX_LINE: usize = 64 << 10;

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("{0}")]
    Dial(#[from] transport::Error),
    #[error("its certificate cannot be used: {0}")]
    Tls(#[from] tiphys_core::security::tls::Error),
    #[error("no token for it can be issued: {0}")]
    Token(#[from] tiphys_core::security::token::Error),
    #[error("the connection broke: {0}")]
    Broken(#[from] hyper::Error),
    #[error("{0}")]
    Request(#[from] http::Error),
    #[error("it refused this principal: {0}")]
    Refused(StatusCode),
    #[error("its list of agents cannot be read: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("it closed the connection")]
    Closed,
}

/// Keeps a connection to another principal open, and reconnects with a backoff. Of several failed attempts in a row,
/// only the first is logged. Never returns.
pub(super) async fn run(other: Identity, principal: Arc<Principal>) {
    let schedule =
        Schedule { initial: Duration::from_millis(500), max: Duration::from_secs(5), ..Schedule::default() };
    let mut backoff = Backoff::random(schedule);
    let mut has_warned = false;
    loop {
        let mut accepted_at: Option<Instant> = None;
        let outcome = connect(&other, &principal, &mut accepted_at).await;
        if accepted_at.is_some() {
            has_warned = false;
        }
        if let Err(error) = outcome
            && !has_warned
        {
            has_warned = true;
            tracing::warn!(principal = other.name, address = %other.address, %error, "not connected to another principal");
        }
        let worked = accepted_at.map_or(Duration::ZERO, |since| since.elapsed());
        tokio::time::sleep(backoff.next_delay(worked)).await;
    }
}

/// Connects to another principal, and follows its reports until the connection ends. `accepted_at` is set once that
/// principal has accepted this one.
async fn connect(
    other: &Identity,
    principal: &Principal,
    accepted_at: &mut Option<Instant>,
) -> Result<(), Error> {
    let tls = ClientTls::new(&TlsCredentials::ca_only(other.ca.as_str()), Policy::default())?;
    let dial = DialOptions {
        server_name: Some(CERTIFICATE_NAME.to_owned()),
        connect_timeout: CONNECT_TIMEOUT,
        // The address is that of a single principal, so another attempt could not reach a different one.
        attempts: 1,
        ..DialOptions::new(other.address.ip().to_string(), other.address.port(), Some(tls))
    };
    let (requester, connection) = tunnel::open(open_stream(&dial).await?, Some(PING_INTERVAL)).await?;
    // The token is signed only once the connection is open, because signing is slow. Doing it for each attempt to reach
    // a principal that is gone would delay that principal's agents, many of which connect here meanwhile.
    let token = principal.issuer.issue_for_principals(PrincipalToken::Access, &other.name, clock::now())?;
    tokio::select! {
        biased;
        outcome = connection => outcome.map_err(Error::Broken),
        outcome = follow_agents(other, principal, &requester, &token, accepted_at) => outcome,
    }
}

/// A guard for a connection to another principal. When it is dropped, the sessions that the other principal has
/// reported are forgotten.
struct Connected<'a> {
    principal: &'a Principal,
    address: Arc<str>,
}

impl Drop for Connected<'_> {
    fn drop(&mut self) {
        self.principal.agents.forget_remote(&self.address);
        self.principal.metrics.peers.dec();
    }
}

/// Requests another principal's stream of reports about its agents, and applies each line of JSON in it. Always ends
/// with an error, when the stream does.
async fn follow_agents(
    other: &Identity,
    principal: &Principal,
    requester: &Requester,
    token: &str,
    accepted_at: &mut Option<Instant>,
) -> Result<(), Error> {
    let request = Request::get(format!("http://{AGENTS_HOST}/?{WITH_DORMANT}"))
        .header(AUTHORIZATION, format!("Bearer {token}"));
    let response = requester.send(request.body(body::empty())?).await?;
    if response.status() != StatusCode::OK {
        return Err(Error::Refused(response.status()));
    }

    *accepted_at = Some(Instant::now());
    tracing::info!(principal = other.name, address = %other.address, "connected to another principal");
    principal.metrics.peers.inc();
    let connected = Connected { principal, address: Arc::from(other.address.to_string()) };
    principal.agents.add_principal(Arc::clone(&connected.address), Some(requester.clone()));

    let mut body = response.into_body();
    let mut unread = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame?.into_data() else { continue };
        unread.extend_from_slice(&data);
        while let Some(end) = unread.iter().position(|byte| *byte == b'\n') {
            let report = serde_json::from_slice(&unread[..end])?;
            principal.agents.accept_report(&report, &connected.address, requester);
            unread.advance(end + 1);
        }
        if unread.len() > MAX_LINE {
            break;
        }
    }
    Err(Error::Closed)
}
