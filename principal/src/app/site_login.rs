//! Agents' logins at a control plane that has a second site for failover.
//!
//! The active site serves logins as usual. The standby refuses them, and counts the agents that have lost the active
//! site. A *visit* is a call with which an agent that has a session checks on the other site.

use std::sync::Arc;

use tiphys_admin::site_record::Role;
use tiphys_proto::auth::authentication_server::{Authentication, AuthenticationServer};
use tiphys_proto::auth::{AuthRequest, AuthResponse, RefreshTokenRequest};
use tiphys_proto::site::visits_server::{Visits, VisitsServer};
use tiphys_proto::site::{VisitRequest, VisitResponse};
use tiphys_sync::session::features::METADATA_KEY;
use tiphys_sync::session::other_site::{ADDRESS_KEY, ON_STANDBY};
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::service::RoutesBuilder;
use tonic::{Code, Request, Response, Status};

use crate::fleet::onboarding::login::AuthService;
use crate::ha::standby::service::SiteService;
use crate::ha::standby::{Caller, SharedSite};

/// The size limit of a request with credentials, in bytes. It is small, because the sender is not authenticated yet.
pub(super) const MAX_LOGIN: usize = 64 * 1024;

/// The login service of a control plane that is one of two failover sites.
pub(super) struct SiteLogin {
    pub(super) login: AuthService,
    pub(super) site: SharedSite,
    /// The role that the site had when this port was opened. The port stays open for a moment after the role has
    /// changed, and must serve no agents meanwhile.
    pub(super) role: Role,
}

/// Returns the error with which a standby refuses an agent. It carries the address of the other site, which the agent
/// may not know yet.
pub(super) fn refusal(other: &str) -> Status {
    let mut metadata = MetadataMap::new();
    if !other.is_empty()
        && let Ok(other) = other.parse()
    {
        metadata.insert(ADDRESS_KEY, other);
    }
    Status::with_metadata(Code::Unavailable, ON_STANDBY, metadata)
}

impl SiteLogin {
    /// Adds the gRPC services that a site offers in both roles: login, visits, and the service for the other site.
    pub(super) fn add_to(self, routes: &mut RoutesBuilder, stop: &CancellationToken) {
        let login = Arc::new(self);
        routes
            .add_service(SiteService::server(&login.site, stop))
            .add_service(VisitsServer::from_arc(Arc::clone(&login)).max_decoding_message_size(MAX_LOGIN))
            .add_service(AuthenticationServer::from_arc(login).max_decoding_message_size(MAX_LOGIN));
    }

    /// Returns true if this site is active, and was so when the port was opened. If the request's metadata proves a newer
    /// term, the site steps down first.
    async fn serves(&self, metadata: &MetadataMap) -> bool {
        self.site.serves(metadata).await && self.role == Role::Active
    }
}

#[tonic::async_trait]
impl Authentication for SiteLogin {
    /// Logs an agent in if this site is active. A standby checks the credentials, counts the agent as one that has lost the
    /// active site, and refuses it.
    async fn authenticate(&self, request: Request<AuthRequest>) -> Result<Response<AuthResponse>, Status> {
        if self.serves(request.metadata()).await {
            return self.login.authenticate(request).await;
        }
        let body = request.get_ref();
        let agent = self.login.check_credentials(&request, &body.method, &body.credentials).await?;
        tracing::debug!(%agent, "an agent has lost the other site");
        let is_tiphys = request.metadata().contains_key(METADATA_KEY);
        self.site.record_call(agent, if is_tiphys { Caller::Lost } else { Caller::LostArgocdAgent });
        Err(refusal(&self.site.other_address()))
    }

    async fn refresh_token(
        &self,
        request: Request<RefreshTokenRequest>,
    ) -> Result<Response<AuthResponse>, Status> {
        if self.serves(request.metadata()).await {
            return self.login.refresh_token(request).await;
        }
        Err(refusal(&self.site.other_address()))
    }
}

#[tonic::async_trait]
impl Visits for SiteLogin {
    /// Answers an agent that has a session at the other site, and checks on this one. If this site is active, the answer has
    /// its signed term. A standby only notes that the agent is served.
    async fn visit(&self, request: Request<VisitRequest>) -> Result<Response<VisitResponse>, Status> {
        let body = request.get_ref();
        let agent = self.login.check_credentials(&request, &body.method, &body.credentials).await?;
        if self.serves(request.metadata()).await {
            return Ok(Response::new(VisitResponse { term: self.site.signed_term() }));
        }
        self.site.record_call(agent, Caller::Served);
        Ok(Response::new(VisitResponse::default()))
    }
}
