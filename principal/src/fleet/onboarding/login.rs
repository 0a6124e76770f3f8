//! Authenticates agents and issues their tokens.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tiphys_core::process::clock;
use tiphys_core::security::auth_rule::{self, AuthRule};
use tiphys_core::security::passwords::Passwords;
use tiphys_core::security::spire::{self, TokenVerifier};
use tiphys_core::security::token::{Subject, TokenPair};
use tiphys_model::{AgentName, Mode};
use tiphys_net::transport::Peer;
use tiphys_proto::auth::authentication_server::Authentication;
use tiphys_proto::auth::{AuthRequest, AuthResponse, RefreshTokenRequest};
use tiphys_sync::session::features::METADATA_KEY;
use tonic::{Request, Response, Status};

use crate::fleet::admission::authenticator::Authenticator;
use crate::fleet::onboarding::registration::Registration;
use crate::fleet::sessions::{Agents, Login};

/// The refusal of wrong credentials, or of a wrong authentication method, is delayed by this time, to slow down guessing.
const REFUSAL_DELAY: Duration = Duration::from_millis(200);

/// The gRPC service at which agents log in, and get the JWTs for their other gRPC requests.
pub(crate) struct AuthService {
    pub(crate) authenticator: Authenticator,
    /// Users and passwords for the authentication method `userpass`. If this is `None`, logins by that method fail.
    pub(crate) passwords: Option<Passwords>,
    /// Verifies the agents' JWT-SVIDs for the authentication method `spiffe-jwt`. If this is `None`, logins by that method fail.
    pub(crate) svids: Option<TokenVerifier>,
    pub(crate) namespace: String,
    pub(crate) agents: Arc<Agents>,
    /// Creates cluster Secrets for agents that log in, or is `None` if self-registration is turned off.
    pub(crate) registration: Option<Arc<Registration>>,
}

impl AuthService {
    /// Returns the agent that the credentials belong to, if it is admitted. Wrong credentials are logged, added to the recent
    /// errors, and answered after a delay.
    pub(crate) async fn check_credentials<T: Sync>(
        &self,
        request: &Request<T>,
        method: &str,
        credentials: &BTreeMap<String, String>,
    ) -> Result<AgentName, Status> {
        let status = match self.authenticate_agent(request, method, credentials).await {
            Ok(agent) => return self.authenticator.admit(request, &agent).map(|()| agent),
            Err(status) => status,
        };
        let from = request.extensions().get::<Peer>().and_then(|peer| peer.address);
        tracing::warn!(
            from = from.map(tracing::field::display),
            method = shorten(method),
            reason = status.message(),
            "authentication refused"
        );
        let address = from.map(|from| from.ip().to_string()).unwrap_or_default();
        self.agents
            .recent_errors
            .record(None, &format!("login refused from {address}: {}", status.message()));
        tokio::time::sleep(REFUSAL_DELAY).await;
        Err(status)
    }

    /// Verifies the credentials with the principal's one authentication method, and returns the agent's name. Fails if the
    /// agent asks for another method.
    async fn authenticate_agent<T>(
        &self,
        request: &Request<T>,
        method: &str,
        credentials: &BTreeMap<String, String>,
    ) -> Result<AgentName, Status> {
        let rule = &self.authenticator.rule;
        if method != rule.method() {
            self.authenticator.count_refusal("method");
            return Err(Status::unauthenticated(format!(
                "authentication method {:?} is not enabled here; this principal takes {:?}",
                shorten(method),
                rule.method()
            )));
        }
        let refused = |error: auth_rule::Error| Status::unauthenticated(error.to_string());
        let credential = |name: &str| credentials.get(name).map_or("", String::as_str);
        let proven = match rule {
            AuthRule::SpiffeJwt { .. } => {
                let svids =
                    self.svids.as_ref().ok_or_else(|| Status::internal("no JWT bundle was loaded"))?;
                match svids.verify(credential(spire::TOKEN)) {
                    Ok(spiffe_id) => rule.name_in_spiffe_id(&spiffe_id).map_err(refused),
                    Err(error) => Err(Status::unauthenticated(error.to_string())),
                }
            }
            AuthRule::Mtls { .. } => {
                let peer = request.extensions().get::<Peer>();
                rule.name_in_certificate(peer.and_then(|peer| peer.certificate.as_deref())).map_err(refused)
            }
            AuthRule::Header { .. } => {
                rule.name_in_headers(&request.metadata().clone().into_headers()).map_err(refused)
            }
            AuthRule::UserPass { .. } => {
                let passwords =
                    self.passwords.as_ref().ok_or_else(|| Status::internal("no password file was loaded"))?;
                // The same text in all cases, so that it does not reveal which users exist.
                passwords
                    .verify(credential("clientid"), credential("clientsecret"))
                    .await
                    .map_err(|_| Status::unauthenticated("user or password is wrong"))
            }
        };
        proven.inspect_err(|_| self.authenticator.count_refusal("credentials"))
    }

    /// Parses the mode of an authenticated agent, and checks its name. An agent that is named like the control plane's
    /// namespace is refused in autonomous mode, and causes a warning in managed mode.
    #[allow(clippy::result_large_err, reason = "tonic's own error type")]
    fn check_mode_and_name(&self, agent: AgentName, body: &AuthRequest) -> Result<Subject, Status> {
        let mode: Mode = body.mode.parse().map_err(|error| {
            self.authenticator.count_refusal("mode");
            Status::invalid_argument(format!("{error}"))
        })?;
        if mode == Mode::Autonomous && agent.as_str() == self.namespace {
            self.authenticator.count_refusal("name");
            return Err(Status::failed_precondition(format!(
                "an autonomous agent cannot be called {agent}: its resources would be mixed with the control plane's own; \
                 give it another name"
            )));
        }
        if agent.as_str() == self.namespace {
            let warning = "it is called like the control plane's own namespace, so it gets the Applications there; \
                           give it another name unless that is meant";
            tracing::warn!(%agent, "{warning}");
            self.agents.recent_errors.record(Some(&agent), warning);
        }
        Ok(Subject { agent, mode })
    }

    /// Checks the client certificate, mode and name of an agent whose credentials are valid. With self-registration, it then
    /// creates or renews the agent's cluster Secret, and a failure of that refuses the login. The identity of the agent's cluster
    /// is not checked here.
    async fn admit(&self, request: &Request<AuthRequest>, agent: AgentName) -> Result<Subject, Status> {
        self.authenticator.check_certificate(request, &agent)?;
        let subject = self.check_mode_and_name(agent, request.get_ref())?;
        if let Some(registration) = &self.registration {
            registration.admit(&subject.agent, &self.authenticator).await?;
        }
        Ok(subject)
    }

    /// Reports the refusal of an authenticated agent as a recent error and a Kubernetes Event, and returns `status` again.
    fn report_refusal(&self, agent: &AgentName, status: Status) -> Status {
        let error = format!("its login was refused: {}", status.message());
        self.agents.recent_errors.record(Some(agent), &error);
        self.agents.event_recorder.login_refused(agent, status.message());
        status
    }

    /// Issues the tokens for a login. Tiphys agents get tokens with an HMAC, and argocd-agent gets signed ones.
    async fn issue_tokens(
        &self,
        request: &Request<AuthRequest>,
        subject: &Subject,
    ) -> Result<TokenPair, Status> {
        let issuer = self.authenticator.issuer.clone();
        let failed =
            |error: &dyn std::fmt::Display| Status::internal(format!("no token could be issued: {error}"));
        let is_tiphys = request.metadata().contains_key(METADATA_KEY);
        let pair = if is_tiphys {
            issuer.issue_hmac(subject, clock::now())
        } else {
            // These signatures take milliseconds of CPU time. On this thread, a thousand logins at once would delay
            // connected agents.
            let subject = subject.clone();
            let signing = tokio::task::spawn_blocking(move || issuer.issue(&subject, clock::now()));
            signing.await.map_err(|error| failed(&error))?
        };
        pair.map_err(|error| failed(&error))
    }

    /// Builds the answer to a login or a refresh. `refresh_token` is sent back if `pair` has no new one.
    fn response(&self, pair: TokenPair, refresh_token: String, version: String) -> Response<AuthResponse> {
        Response::new(AuthResponse {
            access_token: pair.access,
            refresh_token: pair.refresh.unwrap_or(refresh_token),
            version,
            principal_namespace: self.namespace.clone(),
        })
    }
}

/// Cuts a text that a client has sent to 64 bytes, so that it cannot flood logs and messages.
fn shorten(text: &str) -> &str {
    &text[..text.floor_char_boundary(64)]
}

#[tonic::async_trait]
impl Authentication for AuthService {
    async fn authenticate(&self, request: Request<AuthRequest>) -> Result<Response<AuthResponse>, Status> {
        let body = request.get_ref();
        let peer = request.extensions().get::<Peer>().cloned().unwrap_or_default();
        let agent = self.check_credentials(&request, &body.method, &body.credentials).await?;
        let admitted = self.admit(&request, agent.clone()).await;
        let subject = admitted.map_err(|status| self.report_refusal(&agent, status))?;
        let pair = self.issue_tokens(&request, &subject).await?;

        // argocd-agent sends its version from v0.8 on.
        let version = if body.version.is_empty() { "unknown" } else { shorten(&body.version) };
        self.agents.record_login(&subject.agent, Login::new(version, &peer));
        tracing::info!(agent = %subject.agent, mode = %subject.mode, version, "authenticated");
        Ok(self.response(pair, String::new(), body.version.clone()))
    }

    /// Issues a new access token for a refresh token. If `--auth` or an option requires the client certificate to name the agent,
    /// that is checked again. The agent must still be admitted. Other credentials of the login are not checked.
    async fn refresh_token(
        &self,
        request: Request<RefreshTokenRequest>,
    ) -> Result<Response<AuthResponse>, Status> {
        let token = &request.get_ref().refresh_token;
        let (subject, pair) = self
            .authenticator
            .issuer
            .refresh(token, clock::now())
            .map_err(|error| Status::unauthenticated(format!("refresh token refused: {error}")))
            .inspect_err(|_| self.authenticator.count_refusal("token"))?;
        self.authenticator
            .check_certificate(&request, &subject.agent)
            .map_err(|status| self.report_refusal(&subject.agent, status))?;
        self.authenticator.admit(&request, &subject.agent)?;
        Ok(self.response(pair, token.clone(), env!("CARGO_PKG_VERSION").to_owned()))
    }
}
