//! Logins and visits of agents at a site that is one of two.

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

use crate::onboarding::login::AuthService;
use crate::site::service::SiteService;
use crate::site::{Caller, SharedSite};

/// Longest request with credentials, in bytes.
pub(super) const MAX_LOGIN: usize = 64 * 1024;

pub(super) struct SiteLogin {
    pub(super) login: AuthService,
    pub(super) site: SharedSite,
    /// The role for which the port was opened. It closes a moment after the site has changed its role.
    pub(super) role: Role,
}

/// Refuses an agent, and tells it the address of the other site, which it may not know yet.
pub(super) fn refusal(other: &str) -> Status {
    let mut metadata = MetadataMap::new();
    if let Some(other) = other.parse().ok().filter(|_| !other.is_empty()) {
        metadata.insert(ADDRESS_KEY, other);
    }
    Status::with_metadata(Code::Unavailable, ON_STANDBY, metadata)
}

impl SiteLogin {
    /// Adds the services that a site has in both roles.
    pub(super) fn add_to(self, routes: &mut RoutesBuilder, stop: &CancellationToken) {
        let login = Arc::new(self);
        routes
            .add_service(SiteService::server(&login.site, stop))
            .add_service(VisitsServer::from_arc(Arc::clone(&login)).max_decoding_message_size(MAX_LOGIN))
            .add_service(AuthenticationServer::from_arc(login).max_decoding_message_size(MAX_LOGIN));
    }

    async fn serves(&self, metadata: &MetadataMap) -> bool {
        self.site.serves(metadata).await && self.role == Role::Active
    }
}

#[tonic::async_trait]
impl Authentication for SiteLogin {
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
