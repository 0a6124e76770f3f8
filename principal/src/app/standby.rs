//! The principal of a site on standby: refuses agents, and copies the other site until it takes over.

use std::sync::Arc;

use axum::{Extension, Router};
use prometheus::{IntCounterVec, Opts};
use tiphys_proto::auth::authentication_server::{Authentication, AuthenticationServer};
use tiphys_proto::auth::{AuthRequest, AuthResponse, RefreshTokenRequest};
use tiphys_shared::http::pages::TrustedClients;
use tiphys_shared::kube::site_record::Role;
use tiphys_shared::process::readiness::Readiness;
use tiphys_shared::session::other_site::{ADDRESS_KEY, ON_STANDBY};
use tiphys_shared::transport::{self, Limits, serve_grpc};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status};

use crate::agents::Agents;
use crate::agents::authenticator::Authenticator;
use crate::api::{self, SiteParts};
use crate::onboarding::login::AuthService;
use crate::site::service::SiteService;
use crate::site::{LostAgents, SharedSite};
use crate::{Config, ControlPlaneConfig, Error, servers};

/// Authenticates agents, and refuses them.
struct StandbyLogin {
    login: AuthService,
    lost: Arc<LostAgents>,
    /// Address of the other site.
    other: String,
}

/// Refuses an agent, and tells it the address of the other site, because it may have forgotten it at a restart.
pub(crate) fn refusal(other: &str) -> Status {
    let mut metadata = MetadataMap::new();
    if let Some(other) = other.parse().ok().filter(|_| !other.is_empty()) {
        metadata.insert(ADDRESS_KEY, other);
    }
    Status::with_metadata(Code::Unavailable, ON_STANDBY, metadata)
}

#[tonic::async_trait]
impl Authentication for StandbyLogin {
    async fn authenticate(&self, request: Request<AuthRequest>) -> Result<Response<AuthResponse>, Status> {
        let body = request.get_ref();
        let agent = self.login.authenticate_agent(&request, &body.method, &body.credentials).await?;
        tracing::debug!(%agent, "an agent has lost the other site");
        self.lost.insert(agent);
        Err(refusal(&self.other))
    }

    async fn refresh_token(&self, _: Request<RefreshTokenRequest>) -> Result<Response<AuthResponse>, Status> {
        Err(refusal(&self.other))
    }
}

/// The operator API of a standby for the port of the metrics, where `trusted` clients need no login.
pub fn standby_operator_api(config: &Config, trusted: TrustedClients) -> Router {
    let ControlPlaneConfig { client, namespace, .. } = &config.control_plane;
    let site = SiteParts { client: client.clone(), namespace: namespace.clone(), is_one_of_two: true };
    api::standby_router(site).layer(Extension(trusted)).layer(Extension(config.operators.clone()))
}

/// Returns when this site has to serve the agents, at once if it is not one of two. Until then it copies the resources
/// of the other site. `readiness` tells whether it does so.
///
/// # Errors
/// If the port for agents cannot be served.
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
    let lost = Arc::new(LostAgents::default());
    let stop = cancel.child_token();
    let _guard = stop.clone().drop_guard();
    tokio::select! {
        biased;
        () = cancel.cancelled() => {}
        () = site.until(Role::Active) => {}
        () = serve(listener, config, site, &lost, &stop)? => {}
        () = site.follow() => {}
        () = site.replicate() => {}
        () = site.report() => {}
        () = site.watch_agents(&lost) => {}
    }
    Ok(())
}

/// The port for agents and for the other site.
fn serve(
    listener: TcpListener,
    config: &Config,
    site: &SharedSite,
    lost: &Arc<LostAgents>,
    stop: &CancellationToken,
) -> Result<impl Future<Output = ()>, Error> {
    let port = &config.agents;
    let refusals = IntCounterVec::new(Opts::new("refusals", "Not exported"), &["cause"]);
    let agents = Arc::new(Agents::default());
    let login = AuthService {
        authenticator: Authenticator {
            issuer: config.issuer.clone(),
            rule: port.auth.clone(),
            match_subject: port.client_cert_subject_match,
            refusals: refusals.map_err(tiphys_shared::process::metrics::Error::from)?,
        },
        passwords: port.passwords.clone(),
        namespace: config.control_plane.namespace.clone(),
        agents: Arc::clone(&agents),
        registration: None,
    };
    let standby = StandbyLogin { login, lost: Arc::clone(lost), other: site.other_address() };
    let mut routes = Routes::builder();
    routes
        .add_service(AuthenticationServer::new(standby))
        .add_service(SiteService::server(site, &agents, stop));
    let incoming = transport::listen(listener, port.tls.clone(), Limits::default());
    Ok(serve_grpc(incoming, routes.routes(), stop))
}
