//! Access control of the operator API: who has a login, and what it allows.

mod token;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{AUTHORIZATION, HOST, ORIGIN, WWW_AUTHENTICATE};
use http::uri::Authority;
use http::{HeaderValue, StatusCode};
use ipnet::IpNet;
use serde_json::json;
use tiphys_core::model::agent::is_dns_label;
use tiphys_core::security::passwords::Passwords;
use tiphys_net::http::audit::User;
use tiphys_net::http::pages::TrustedClients;
use tiphys_net::transport::Peer;

use self::token::Cache;
pub(super) use self::token::{Identity, Token};
use super::operator::Operator;

/// Successful logins are cached for this time, because the page sends a request every few seconds.
const CACHE_TIME: Duration = Duration::from_secs(60);
/// Number of successful checks to cache.
const MAX_CACHED: usize = 1024;
/// Delay of each refused login, which slows down guessing.
const REFUSAL_DELAY: Duration = Duration::from_millis(200);
/// Header of requests from the page. It has its own login form, so the browser's login dialog must not open.
const PAGE_HEADER: &str = "x-tiphys-page";

/// Marks the requests at the port of the web page.
#[derive(Clone, Copy)]
pub(super) struct WebPort;

/// Access control of a port. Clones share the cache of successful logins.
#[derive(Clone)]
pub struct Access {
    login: Option<Login>,
    without_login: WithoutLogin,
    allowed: Cache,
}

#[derive(Clone)]
enum Login {
    Passwords(Passwords),
    Kubernetes(Arc<kube::Config>),
}

/// Requests that are allowed without a login. Those that must have a proven author need one in any case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WithoutLogin {
    Nothing,
    /// Reads for the [`TrustedClients`] of the port.
    SameHostReads,
    /// Reads for everybody.
    OnlyReads,
    /// Everything for the [`TrustedClients`] of the port.
    SameHost,
    /// The same, and all reads for everybody.
    Reads,
}

/// The demands of a row of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Permission {
    pub(super) verb: &'static str,
    pub(super) url: &'static str,
    /// Place of an agent's or approver's name among the parts of the path, and the text between the URL and that name in a permission
    /// for it alone.
    pub(super) name_at: Option<(usize, &'static str)>,
    pub(super) needs_user: bool,
    pub(super) is_by_command: bool,
    pub(super) is_web_only: bool,
}

impl Permission {
    fn is_read(&self) -> bool {
        self.verb == "get"
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Refused {
    /// The credentials are missing, or of another scheme.
    #[error("login required")]
    MissingCredentials,
    #[error(
        "login required: send a token of the API server; the principal's --metrics-login remote allows changes without one"
    )]
    AnonymousChange,
    /// The credentials are wrong.
    #[error("user, password or token is wrong")]
    WrongCredentials,
    /// The user is authenticated, but not authorised.
    #[error("{} may not {verb} {url}: a ClusterRole has to allow it under nonResourceURLs", name_of(user))]
    NotAllowed { user: User, verb: &'static str, url: String },
    #[error("changes need --web-auth kubernetes, or a token on the port of the metrics")]
    ReadOnly(User),
    /// The API server could not check the credentials.
    #[error("the API server cannot check the token: {0}")]
    ApiServerFailed(String),
    #[error(
        "remote commands need a principal with --web-auth kubernetes, and an API server that names its users (1.28)"
    )]
    Anonymous,
    #[error(
        "remote commands are served only on the port of the web page: start the principal with --web-port"
    )]
    OtherPort,
}

impl Refused {
    pub(super) fn status(&self) -> StatusCode {
        match self {
            Self::MissingCredentials | Self::AnonymousChange | Self::WrongCredentials => {
                StatusCode::UNAUTHORIZED
            }
            Self::NotAllowed { .. } | Self::ReadOnly(_) | Self::Anonymous => StatusCode::FORBIDDEN,
            Self::ApiServerFailed(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::OtherPort => StatusCode::NOT_FOUND,
        }
    }
}

impl Access {
    fn new(login: Option<Login>, without_login: WithoutLogin) -> Self {
        Self { login, without_login, allowed: Cache::default() }
    }

    /// No login. Only trusted clients may change anything.
    pub fn everybody() -> Self {
        Self::new(None, WithoutLogin::Reads)
    }

    /// Login with a user and password of the file.
    pub fn passwords(passwords: Passwords) -> Self {
        Self::new(Some(Login::Passwords(passwords)), WithoutLogin::Nothing)
    }

    /// Login with a token of the control plane's API server, which also decides about the user's rights. Credentials in
    /// `server` are not used.
    pub fn kubernetes(server: kube::Config) -> Self {
        Self::new(Some(Login::Kubernetes(Arc::new(server))), WithoutLogin::Nothing)
    }

    #[must_use]
    pub fn or_without_login(self, without_login: WithoutLogin) -> Self {
        Self { without_login, ..self }
    }

    /// The expected scheme of the `Authorization` header.
    fn scheme(&self) -> &'static str {
        match self.login {
            None => "",
            Some(Login::Passwords(_)) => "Basic",
            Some(Login::Kubernetes(_)) => "Bearer",
        }
    }

    /// Checks a request with this `Authorization` header. `narrower` is the URL for the agent or approver that it names.
    async fn check(
        &self,
        authorization: Option<&HeaderValue>,
        is_trusted: bool,
        permission: Permission,
        narrower: Option<&str>,
    ) -> Result<User, Refused> {
        let (Some(login), Some(header)) = (&self.login, authorization) else {
            let is_open = match self.without_login {
                WithoutLogin::Nothing => false,
                WithoutLogin::SameHostReads => is_trusted && permission.is_read(),
                WithoutLogin::OnlyReads => permission.is_read(),
                WithoutLogin::SameHost => is_trusted,
                WithoutLogin::Reads => is_trusted || permission.is_read(),
            };
            return match &self.login {
                _ if is_open && !permission.needs_user => Ok(User::default()),
                Some(_)
                    if is_trusted
                        && !permission.needs_user
                        && self.without_login != WithoutLogin::Nothing =>
                {
                    tracing::warn!(
                        url = permission.url,
                        "refused a change without a token; --metrics-login remote allows it"
                    );
                    Err(Refused::AnonymousChange)
                }
                Some(_) => Err(Refused::MissingCredentials),
                None => Err(Refused::ReadOnly(User::default())),
            };
        };
        let proof = self.proof(header)?;
        match login {
            Login::Passwords(passwords) => {
                let check = async { Ok(Some((by_password(passwords, proof).await?, Vec::new()))) };
                let identity = self
                    .allowed
                    .get_or([&passwords.generation().to_string(), proof], CACHE_TIME, check)
                    .await?;
                let user = User(identity.unwrap_or_default().0);
                // Passwords were given to viewers.
                if permission.is_read() { Ok(user) } else { Err(Refused::ReadOnly(user)) }
            }
            Login::Kubernetes(server) => {
                by_token(&Token::new(proof, server, &self.allowed), permission, narrower).await
            }
        }
    }

    /// The part of an `Authorization` header after the scheme.
    fn proof<'a>(&self, header: &'a HeaderValue) -> Result<&'a str, Refused> {
        let parts = header.to_str().ok().and_then(|header| header.split_once(' '));
        let proof = parts
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case(self.scheme()))
            .map(|(_, proof)| proof.trim());
        // An empty token would make the user anonymous.
        proof.filter(|proof| !proof.is_empty() || self.scheme() == "Basic").ok_or(Refused::MissingCredentials)
    }

    /// For requests whose handlers check the permissions.
    async fn identify(&self, authorization: Option<&HeaderValue>) -> Result<Operator, Refused> {
        let Some(Login::Kubernetes(server)) = &self.login else { return Err(Refused::Anonymous) };
        let token =
            Token::new(self.proof(authorization.ok_or(Refused::MissingCredentials)?)?, server, &self.allowed);
        let identity = token.identity().await?.ok_or(Refused::Anonymous)?;
        Ok(Operator { identity, token: Arc::new(token) })
    }
}

/// For handlers whose effect can need a second permission.
#[derive(Clone)]
pub(super) struct Credentials {
    access: Access,
    authorization: Option<HeaderValue>,
    is_trusted: bool,
    permission: Permission,
}

impl Credentials {
    /// Checks the verb of the request on another URL.
    pub(super) async fn require(&self, url: &'static str) -> Result<User, Refused> {
        self.access
            .check(self.authorization.as_ref(), self.is_trusted, Permission { url, ..self.permission }, None)
            .await
    }
}

fn name_of(user: &User) -> &str {
    if user.0.is_empty() { "the user" } else { &user.0 }
}

/// Middleware that refuses requests without valid credentials or without the permission. It adds the [`User`] to the request and the response.
pub(super) async fn require_permission(
    State(permission): State<Permission>,
    Extension(access): Extension<Access>,
    mut request: Request,
    next: Next,
) -> Response {
    let narrower = permission.name_at.and_then(|(at, between)| {
        let name = request.uri().path().split('/').nth(at).filter(|name| is_dns_label(name))?;
        Some(format!("{}{between}{name}", permission.url))
    });
    let (authorization, is_trusted) =
        (request.headers().get(AUTHORIZATION).cloned(), is_trusted(&request, permission));
    let checked = if permission.is_web_only && request.extensions().get::<WebPort>().is_none() {
        Err(Refused::OtherPort)
    } else if permission.is_by_command {
        access.identify(authorization.as_ref()).await.map(|operator| {
            let user = User(operator.name().to_owned());
            request.extensions_mut().insert(operator);
            user
        })
    } else {
        access.check(authorization.as_ref(), is_trusted, permission, narrower.as_deref()).await
    };
    let refused = match checked {
        Ok(user) => {
            request.extensions_mut().insert(user.clone());
            request.extensions_mut().insert(Credentials { access, authorization, is_trusted, permission });
            let mut response = next.run(request).await;
            response.extensions_mut().insert(user);
            return response;
        }
        Err(refused) => refused,
    };
    if matches!(refused, Refused::WrongCredentials) {
        tokio::time::sleep(REFUSAL_DELAY).await;
    }
    let status = refused.status();
    let user = match &refused {
        Refused::NotAllowed { user, .. } | Refused::ReadOnly(user) => user.clone(),
        _ => User::default(),
    };
    let scheme = access.scheme();
    let message = refused.to_string();
    let body = Json(json!({ "status": "error", "error": message, "message": message, "scheme": scheme }));
    if status != StatusCode::UNAUTHORIZED {
        return (status, Extension(user), body).into_response();
    }
    // For a scheme that it knows, a browser opens its own login dialog on top of the page's form.
    let challenge = match (scheme, request.headers().contains_key(PAGE_HEADER)) {
        (_, true) => "Tiphys",
        ("Basic", false) => "Basic realm=\"tiphys\", charset=\"UTF-8\"",
        (_, false) => "Bearer realm=\"tiphys\"",
    };
    (status, [(WWW_AUTHENTICATE, challenge)], body).into_response()
}

/// The client is one that the port trusts. Any web site can make the browser of somebody who forwards the port send a
/// request; it names its origin when it changes something, and its own host when it reads.
fn is_trusted(request: &Request, permission: Permission) -> bool {
    let extensions = request.extensions();
    let (Some(trusted), Some(peer)) = (extensions.get::<TrustedClients>(), extensions.get::<Peer>()) else {
        return false;
    };
    let is_address = |name: &Authority| name.host() == "localhost" || address_of(name).is_some();
    trusted.contain(peer)
        && (permission.is_read() || !request.headers().contains_key(ORIGIN))
        && host_of(request).as_ref().is_none_or(is_address)
}

/// The name that the client has for this server. HTTP/2 has it in the URI.
fn host_of(request: &Request) -> Option<Authority> {
    let header = || request.headers().get(HOST)?.to_str().ok()?.parse().ok();
    request.uri().authority().cloned().or_else(header)
}

fn address_of(name: &Authority) -> Option<IpAddr> {
    name.host().trim_matches(['[', ']']).parse().ok()
}

/// Middleware that serves only clients in these networks, or all if there are none.
pub(super) async fn require_network(
    State(allowed): State<Arc<[IpNet]>>,
    peer: Option<Extension<Peer>>,
    request: Request,
    next: Next,
) -> Response {
    let from = peer.and_then(|Extension(peer)| Some(peer.address?.ip().to_canonical()));
    if !allowed.is_empty() && !from.is_some_and(|from| allowed.iter().any(|network| network.contains(&from)))
    {
        return super::Refused(
            StatusCode::FORBIDDEN,
            "--web-allowed-ips does not contain your address".to_owned(),
        )
        .into_response();
    }
    next.run(request).await
}

/// Middleware that serves only loopback hosts if no login is needed. This prevents DNS rebinding.
pub(super) async fn require_local_name(
    State(access): State<Access>,
    request: Request,
    next: Next,
) -> Response {
    if access.login.is_none() || matches!(access.without_login, WithoutLogin::Reads | WithoutLogin::OnlyReads)
    {
        return require_loopback_name(request, next).await;
    }
    next.run(request).await
}

pub(super) async fn require_loopback_name(request: Request, next: Next) -> Response {
    if !host_of(&request).is_some_and(|name| is_local(&name)) {
        return super::Refused(StatusCode::MISDIRECTED_REQUEST, "use localhost as the host name".to_owned())
            .into_response();
    }
    next.run(request).await
}

fn is_local(name: &Authority) -> bool {
    name.host() == "localhost" || address_of(name).is_some_and(|address| address.is_loopback())
}

async fn by_password(passwords: &Passwords, proof: &str) -> Result<String, Refused> {
    let text = STANDARD.decode(proof).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let text = text.ok_or(Refused::WrongCredentials)?;
    let (user, password) = text.split_once(':').ok_or(Refused::WrongCredentials)?;
    passwords.verify(user, password).await.map_err(|_| Refused::WrongCredentials)?;
    Ok(user.to_owned())
}

/// A user who may not use the URL may still have the permission for this agent or approver.
async fn by_token(token: &Token, permission: Permission, narrower: Option<&str>) -> Result<User, Refused> {
    let user = User(token.identity().await?.unwrap_or_default().0);
    for url in std::iter::once(permission.url).chain(narrower) {
        if token.may(permission.verb, url).await? {
            return Ok(user);
        }
    }
    let url = narrower
        .map_or_else(|| permission.url.to_owned(), |narrower| format!("{} or {narrower}", permission.url));
    Err(Refused::NotAllowed { user, verb: permission.verb, url })
}

#[cfg(test)]
mod tests {
    use tiphys_core::security::passwords;
    use tiphys_core::security::secret::Secret;

    use super::*;

    /// Ada, whose password is "secret".
    fn users() -> Passwords {
        Passwords::new("users", &line("ada", "secret")).unwrap()
    }

    fn line(user: &str, password: &str) -> Secret {
        format!("{user}:{}\n", passwords::hash(&password.into()).unwrap()).into()
    }

    const VIEW: Permission = Permission {
        verb: "get",
        url: "/tiphys/fleet",
        name_at: None,
        needs_user: false,
        is_by_command: false,
        is_web_only: false,
    };
    const PAUSE: Permission = Permission { verb: "post", url: "/tiphys/fleet/pause", ..VIEW };

    async fn check(
        access: &Access,
        header: Option<&HeaderValue>,
        permission: Permission,
    ) -> Result<User, Refused> {
        access.check(header, false, permission, None).await
    }

    fn basic(text: &str) -> HeaderValue {
        HeaderValue::from_str(&format!("Basic {}", STANDARD.encode(text))).unwrap()
    }

    #[tokio::test]
    async fn only_correct_password_is_accepted() {
        let access = Access::passwords(users());
        check(&access, Some(&basic("ada:secret")), VIEW).await.unwrap();
        for wrong in ["ada:wrong", "bob:secret", "ada", ""] {
            assert!(
                matches!(check(&access, Some(&basic(wrong)), VIEW).await, Err(Refused::WrongCredentials)),
                "{wrong}"
            );
        }
        for nobody in ["Bearer x", "Basic", "x"] {
            let header = HeaderValue::from_static(nobody);
            assert!(
                matches!(check(&access, Some(&header), VIEW).await, Err(Refused::MissingCredentials)),
                "{nobody}"
            );
        }
        assert!(matches!(check(&access, None, VIEW).await, Err(Refused::MissingCredentials)));
    }

    #[tokio::test]
    async fn only_successful_logins_are_cached() {
        let access = Access::passwords(users());
        for _ in 0..3 {
            assert!(check(&access, Some(&basic("ada:wrong")), VIEW).await.is_err());
        }
        assert!(access.allowed.0.lock().is_empty());
        check(&access, Some(&basic("ada:secret")), VIEW).await.unwrap();
        assert_eq!(access.allowed.0.lock().len(), 1);
    }

    #[tokio::test]
    async fn password_users_cannot_change_anything() {
        let access = Access::passwords(users());
        let refused = check(&access, Some(&basic("ada:secret")), PAUSE).await;
        assert!(matches!(refused, Err(Refused::ReadOnly(User(name))) if name == "ada"));
        assert!(matches!(check(&Access::everybody(), None, PAUSE).await, Err(Refused::ReadOnly(_))));
    }

    #[tokio::test]
    async fn removed_user_is_refused_at_once() {
        let users = users();
        let access = Access::passwords(users.clone());
        check(&access, Some(&basic("ada:secret")), VIEW).await.unwrap();
        users.replace(&line("bob", "secret")).unwrap();
        assert!(matches!(
            check(&access, Some(&basic("ada:secret")), VIEW).await,
            Err(Refused::WrongCredentials)
        ));
        check(&access, Some(&basic("bob:secret")), VIEW).await.unwrap();
    }

    #[tokio::test]
    async fn same_host_needs_no_login_but_a_proven_author() {
        let access = Access::passwords(users()).or_without_login(WithoutLogin::SameHost);
        for permission in [VIEW, PAUSE] {
            assert!(access.check(None, true, permission, None).await.is_ok());
            assert!(matches!(check(&access, None, permission).await, Err(Refused::MissingCredentials)));
            let proven = Permission { needs_user: true, ..permission };
            assert!(matches!(access.check(None, true, proven, None).await, Err(Refused::MissingCredentials)));
        }
        let open = access.or_without_login(WithoutLogin::Reads);
        assert!(check(&open, None, VIEW).await.is_ok());
        assert!(check(&open, None, PAUSE).await.is_err());
    }

    #[test]
    fn only_loopback_names_are_local() {
        let is_local = |host: &str| host.parse().is_ok_and(|name| is_local(&name));
        assert!(["localhost", "localhost:8080", "127.0.0.1:8080", "[::1]:8080"].into_iter().all(is_local));
        assert!(
            !["evil.example:8080", "127.0.0.1.evil.example", "10.0.0.1", "", "localhost@evil"]
                .into_iter()
                .any(is_local)
        );
    }
}
