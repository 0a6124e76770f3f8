//! The principal of a site on standby: refuses agents, and copies the other site until it takes over.

use std::sync::Arc;
use std::time::Duration;

use axum::{Extension, Router};
use prometheus::{IntCounterVec, IntGaugeVec, Opts, Registry};
use tiphys_admin::site_record::Role;
use tiphys_core::process::metrics::{Error as MetricsError, register};
use tiphys_core::process::readiness::Readiness;
use tiphys_core::process::tasks::{self, Tasks};
use tiphys_net::http::pages::TrustedClients;
use tiphys_net::transport::bus::{self, Recipient};
use tiphys_net::transport::websocket::{CallOptions, WebSocketServer};
use tiphys_net::transport::{self, KEEPALIVE, Limits, serve_grpc};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use super::agent_port::WEBSOCKET_QUEUE;
use super::site_login::SiteLogin;
use crate::fleet::admission::authenticator::Authenticator;
use crate::fleet::onboarding::login::AuthService;
use crate::ha::standby::SharedSite;
use crate::ha::standby::routes::SiteParts;
use crate::metrics::Metrics;
use crate::{Config, ControlPlaneConfig, Error, api, servers};

/// How often a standby checks on which subject of NATS it has to listen.
const RECIPIENT_INTERVAL: Duration = Duration::from_millis(500);

/// Returns a standby's operator API as a router for the metrics port, where `trusted` clients need no login.
pub fn standby_operator_api(config: &Config, trusted: TrustedClients) -> Router {
    let ControlPlaneConfig { client, namespace, .. } = &config.control_plane;
    let site = SiteParts { client: client.clone(), namespace: namespace.clone(), is_one_of_two: true };
    api::standby_router(site).layer(Extension(trusted)).layer(Extension(config.operators.clone()))
}

/// Runs this site as the standby, and returns when it has become active or `cancel` is cancelled. Returns at once if
/// the site is active already, or has no second site.
///
/// Meanwhile it refuses agents, and copies the resources of the other site. `readiness` shows whether the standby is
/// running.
///
/// # Errors
/// Fails if the port for agents cannot be served.
pub async fn stand_by(
    config: &Config,
    readiness: &Readiness,
    cancel: &CancellationToken,
) -> Result<(), Error> {
    let Some(site) = &config.site else { return Ok(()) };
    let condition = readiness.condition("site", "its role has not been read");
    if !site.start(cancel).await || site.role() == Role::Active {
        return Ok(());
    }
    let (listener, address) = servers::bind(config.agents.listen).await?;
    condition.ready();
    tracing::info!(%address, other = site.other_address(), "this site is on standby");
    let stop = cancel.child_token();
    let _guard = stop.clone().drop_guard();
    let recipient = watch::Sender::new(bus_recipient(site));
    // Of the active principal's metrics, a standby exports only this one.
    let registry = &config.control_plane.registry;
    let broker_up = register(registry, Metrics::new(&Registry::new())?.broker_up)?;
    tokio::select! {
        biased;
        () = cancel.cancelled() => {}
        () = site.until(Role::Active) => {}
        () = serve(listener, config, site, recipient.subscribe(), &broker_up, &stop)? => {}
        () = update_recipient(site, &recipient) => {}
        () = site.follow() => {}
        () = crate::ha::standby::replicate(site) => {}
        () = site.report() => {}
        () = site.watch_agents() => {}
    }
    // The active principal registers a gauge of the same name.
    registry.unregister(Box::new(broker_up)).map_err(MetricsError::from)?;
    Ok(())
}

/// Returns the recipient as which a site on standby listens on NATS.
///
/// A site that was demoted, or has withdrawn, keeps the subject of the active site until it hears of a promotion. If both sites
/// shared a subject meanwhile, each would get only half of the calls by which it counts the agents.
fn bus_recipient(site: &SharedSite) -> Recipient {
    if site.has_newest_term() { Recipient::Active } else { Recipient::Standby }
}

/// Keeps `recipient` up to date, until the future is dropped.
async fn update_recipient(site: &SharedSite, recipient: &watch::Sender<Recipient>) {
    loop {
        tokio::time::sleep(RECIPIENT_INTERVAL).await;
        let present = bus_recipient(site);
        recipient.send_if_modified(|known| std::mem::replace(known, present) != present);
    }
}

/// Returns a future that serves a standby's port and, with `--bus`, the requests to `recipient` on NATS. It answers the
/// other site, and checks the credentials of agents in order to count them, but opens no sessions.
fn serve(
    listener: TcpListener,
    config: &Config,
    site: &SharedSite,
    recipient: watch::Receiver<Recipient>,
    broker_up: &IntGaugeVec,
    stop: &CancellationToken,
) -> Result<impl Future<Output = ()>, Error> {
    let port = &config.agents;
    let refusals = IntCounterVec::new(Opts::new("refusals", "Not exported"), &["cause"]);
    let login = AuthService {
        authenticator: Authenticator {
            issuer: config.issuer.clone(),
            rule: port.auth.clone(),
            admission: port.admission(None),
            match_subject: port.client_cert_subject_match,
            refusals: refusals.map_err(MetricsError::from)?,
        },
        passwords: port.passwords.clone(),
        svids: port.svids.clone(),
        namespace: config.control_plane.namespace.clone(),
        agents: Arc::default(),
        registration: None,
    };
    let mut routes = Routes::builder();
    SiteLogin { login, site: Arc::clone(site), role: Role::Standby }.add_to(&mut routes, stop);
    let routes = routes.routes();
    let mut incoming = transport::listen(listener, port.tls.clone(), Limits::default());
    if let Some(broker) = port.connections.bus.clone() {
        let is_listening = broker_up.with_label_values(&["nats"]);
        incoming = incoming.with_bus(bus::Listener::start_as(broker, recipient, is_listening));
    }
    if port.connections.websocket {
        let (sender, connections) = mpsc::channel(WEBSOCKET_QUEUE);
        incoming = incoming.with_websockets(sender);
        let calls = CallOptions {
            routes: routes.clone(),
            largest: Vec::new(),
            keepalive: Some(KEEPALIVE),
            on_failure: None,
        };
        // This task ends when `stop` is cancelled.
        tasks::spawn(WebSocketServer::new(calls, Tasks::default(), stop.clone()).serve(connections));
    }
    Ok(serve_grpc(incoming, routes, stop))
}
