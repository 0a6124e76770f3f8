//! The last login at the principals. Its token is good for further connections, also to another principal of the same
//! control plane.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tiphys_core::model::Mode;
use tiphys_net::transport::DialOptions;
use tokio::time::Instant;
use tonic::{Code, Status};

/// How long a token is used for new requests. It is valid for five minutes.
pub(super) const TOKEN_TIME: Duration = Duration::from_secs(240);

#[derive(Clone, Debug)]
pub(super) struct Login {
    pub(super) token: String,
    /// Namespace of Argo CD at the control plane.
    pub(super) principal_namespace: String,
    /// Host and port of the principals, and the mode that the agent declared.
    place: (String, u16, Mode),
    until: Instant,
}

impl Login {
    /// `token` must have been issued just now.
    pub(super) fn new(dial: &DialOptions, mode: Mode, token: String, principal_namespace: String) -> Self {
        Self { token, principal_namespace, place: place(dial, mode), until: Instant::now() + TOKEN_TIME }
    }
}

fn place(dial: &DialOptions, mode: Mode) -> (String, u16, Mode) {
    (dial.host.clone(), dial.port, mode)
}

/// Clones share the login.
#[derive(Clone, Debug, Default)]
pub struct LastLogin(Arc<Mutex<Option<Login>>>);

impl LastLogin {
    /// The login, if its token is still good for this address and mode.
    pub(super) fn get(&self, dial: &DialOptions, mode: Mode) -> Option<Login> {
        let login = self.0.lock().clone();
        login.filter(|login| login.place == place(dial, mode) && Instant::now() < login.until)
    }

    pub(super) fn set(&self, login: Login) {
        *self.0.lock() = Some(login);
    }

    /// True if a principal refused the last login's token, so that the agent must log in anew. The login is then forgotten.
    pub(super) fn is_refused(&self, status: &Status) -> bool {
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
        tokio::time::advance(TOKEN_TIME).await;
        assert_eq!(token(), None);
        last.set(Login::new(&dial, Mode::Managed, "token".to_owned(), "argocd".to_owned()));
        assert!(!last.is_refused(&Status::unavailable("busy")));
        assert!(token().is_some());
        let refusal = Status::unauthenticated("another key");
        assert!(last.is_refused(&refusal));
        assert_eq!(token(), None);
        assert!(!last.is_refused(&refusal), "a new login was refused");
    }
}
