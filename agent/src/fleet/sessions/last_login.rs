//! Remembers the agent's last login. Its token is valid for further connections, also to another principal of the same control
//! plane.

use std::sync::Arc;

use parking_lot::Mutex;
use tiphys_model::Mode;
use tiphys_model::timing::ACCESS_TOKEN_REUSE_TIME;
use tiphys_net::transport::DialOptions;
use tokio::time::Instant;
use tonic::{Code, Status};

/// The result of a successful login at a principal.
#[derive(Clone, Debug)]
pub(super) struct Login {
    pub(super) token: String,
    /// The namespace of Argo CD at the control plane.
    pub(super) principal_namespace: String,
    scope: LoginScope,
    /// When the token becomes too old for new requests.
    until: Instant,
}

impl Login {
    /// Records a login. `token` must have been issued just now, because its age is counted from here.
    pub(super) fn new(dial: &DialOptions, mode: Mode, token: String, principal_namespace: String) -> Self {
        let scope = LoginScope::new(dial, mode);
        Self { token, principal_namespace, scope, until: Instant::now() + ACCESS_TOKEN_REUSE_TIME }
    }
}

/// The address at which the agent has logged in, and the mode that it has declared. A token is reused only for the same ones.
#[derive(Clone, Debug, PartialEq, Eq)]
struct LoginScope {
    host: String,
    port: u16,
    mode: Mode,
}

impl LoginScope {
    fn new(dial: &DialOptions, mode: Mode) -> Self {
        Self { host: dial.host.clone(), port: dial.port, mode }
    }
}

/// The last login with which a Tiphys principal has accepted the event stream, kept so that further connections can reuse its
/// token. It is empty before that, and after a principal has refused the token. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct LastLogin(Arc<Mutex<Option<Login>>>);

impl LastLogin {
    /// Returns the last login, if it was for this address and mode, and its token is still young enough.
    pub(super) fn get(&self, dial: &DialOptions, mode: Mode) -> Option<Login> {
        let login = self.0.lock().clone();
        login.filter(|login| login.scope == LoginScope::new(dial, mode) && Instant::now() < login.until)
    }

    pub(super) fn set(&self, login: Login) {
        *self.0.lock() = Some(login);
    }

    /// Forgets the last login if `status` says that a principal has refused its token. Returns true if a login was forgotten, so
    /// that a new one is worth a try.
    pub(super) fn forget_if_refused(&self, status: &Status) -> bool {
        // The principal has another key, the certificate now names another agent, or the site is on standby and accepts
        // only attempts to log in.
        let is_refused =
            matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied | Code::Unimplemented);
        is_refused && self.0.lock().take().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn token_is_reused_for_same_address_and_mode() {
        let (last, dial) = (LastLogin::default(), DialOptions::new("a.example.com", 443, None));
        let token = || last.get(&dial, Mode::Managed).map(|login| login.token);
        assert_eq!(token(), None);
        last.set(Login::new(&dial, Mode::Managed, "token".to_owned(), "argocd".to_owned()));
        assert_eq!(token().as_deref(), Some("token"));
        assert!(last.get(&dial, Mode::Autonomous).is_none());
        assert!(last.get(&DialOptions::new("b.example.com", 443, None), Mode::Managed).is_none());
        tokio::time::advance(ACCESS_TOKEN_REUSE_TIME).await;
        assert_eq!(token(), None);
        last.set(Login::new(&dial, Mode::Managed, "token".to_owned(), "argocd".to_owned()));
        assert!(!last.forget_if_refused(&Status::unavailable("busy")));
        assert!(token().is_some());
        let refusal = Status::unauthenticated("another key");
        assert!(last.forget_if_refused(&refusal));
        assert_eq!(token(), None);
        assert!(!last.forget_if_refused(&refusal), "a new login was refused");
    }
}
