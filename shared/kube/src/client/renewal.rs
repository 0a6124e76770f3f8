//! Renews the credentials of a client while it is used: those of plugins, of certificate files, and of a changed kubeconfig.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::{Request, Response, StatusCode};
use jiff::{SignedDuration, Timestamp};
use kube::Config;
use kube::config::AuthInfo;
use parking_lot::Mutex;
use serde_json::json;
use tiphys_core::body::{Body, BoxError};
use tiphys_core::process::backoff::{Backoff, Schedule};
use tokio::time::Instant;

use super::kubeconfig::{self, EnvironmentProxy};
use super::{Access, Error, plugin};
use crate::client::api_server::ApiServer;

/// The shortest time between two checks whether credentials that still work have changed. No timer runs: the first request
/// after this time starts the check.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The delays between checks of credentials that have expired or were refused. They grow, because each run of a plugin
/// may open a browser.
const URGENT: Schedule = Schedule::between(Duration::from_secs(1), Duration::from_secs(15));
/// The credentials of a plugin are replaced this long before they expire, so that the plugin may fail twice.
const RENEW_BEFORE_EXPIRY: SignedDuration = SignedDuration::from_secs(90);

/// Makes a service that sends each request with the current credentials: it rereads certificate files, and runs the
/// credential plugin again when needed. With `access`, it also follows changes to that context of the kubeconfig.
///
/// Without a kubeconfig to follow, an inline token or certificate stays as it was at the start. A token file is read again
/// in any case.
pub(crate) fn renewing(config: &Config, access: Option<&Access>) -> Result<ApiServer, Error> {
    let first = Current::new(config)?;
    let access = access.and_then(with_context);
    let may_change = access.is_some()
        || plugin::is_used(&config.auth_info)
        || config.auth_info.client_certificate.is_some();
    if !may_change {
        return Ok(first.server);
    }
    let last_check = Arc::new(LastCheck::new().into());
    let renewal = Arc::new(Renewal { access, current: Mutex::new(Arc::new(first)), last_check });
    Ok(ApiServer::from_service(tower::service_fn(move |request| Arc::clone(&renewal).send(request))))
}

/// Returns `access` with the name of its context filled in, so that a later `kubectl config use-context` does not
/// switch this process to another user. Returns `None` if no context can be found.
fn with_context(access: &Access) -> Option<Access> {
    let context = match &access.context {
        Some(context) => context.clone(),
        None => kubeconfig::find(access.kubeconfig.as_deref()).ok().flatten()?.current_context?,
    };
    Some(Access { context: Some(context), ..access.clone() })
}

/// Holds the credentials that a client uses, and replaces them when they change or expire.
struct Renewal {
    /// The kubeconfig and context to read again at each check. With `None`, only the certificate files and the credential
    /// plugin of the original configuration are checked.
    access: Option<Access>,
    current: Mutex<Arc<Current>>,
    /// The outcome of the last check. It is locked during a check, so only one runs at a time.
    last_check: Arc<tokio::sync::Mutex<LastCheck>>,
}

/// The outcome of the last check whether the credentials must be renewed.
struct LastCheck {
    ended: Instant,
    /// Why the credentials could not be renewed, if the check failed.
    failure: Option<String>,
    /// How long to wait before the next check if the credentials do not work.
    urgent_delay: Duration,
    backoff: Backoff,
}

/// The credentials in use, and the service that sends requests with them.
struct Current {
    config: Config,
    server: ApiServer,
    /// The contents of the certificate file and the key file when the service was made.
    files: [Option<Vec<u8>>; 2],
    /// When the credentials of a plugin expire. It is `None` if the plugin does not say, and for all other credentials.
    valid_until: Option<Timestamp>,
    /// True if the API server has answered 401 since the last check.
    is_refused: AtomicBool,
}

impl LastCheck {
    fn new() -> Self {
        Self {
            ended: Instant::now(),
            failure: None,
            urgent_delay: URGENT.initial,
            backoff: Backoff::random(URGENT),
        }
    }
}

impl Renewal {
    async fn send(self: Arc<Self>, request: Request<Body>) -> Result<Response<Body>, BoxError> {
        self.renew_if_due().await?;
        let current = self.current();
        let response = current.server.send(request).await?;
        if response.status() == StatusCode::UNAUTHORIZED {
            current.is_refused.store(true, Ordering::Relaxed);
        }
        Ok(response)
    }

    fn current(&self) -> Arc<Current> {
        Arc::clone(&self.current.lock())
    }

    /// Starts a check of the credentials if one is due. While the old credentials work, the check runs in the background
    /// and a failure is only logged. Otherwise this waits for the check, and fails if expired credentials were not renewed.
    async fn renew_if_due(self: &Arc<Self>) -> Result<(), BoxError> {
        let mut last_check = match Arc::clone(&self.last_check).try_lock_owned() {
            Ok(last_check) => last_check,
            // Another request has started a check. This one waits for it only if it has no working credentials.
            Err(_) if self.current().works() => return Ok(()),
            Err(_) => Arc::clone(&self.last_check).lock_owned().await,
        };

        let works = self.current().works();
        let interval = if works { CHECK_INTERVAL } else { last_check.urgent_delay };
        if last_check.ended.elapsed() >= interval {
            let renewal = Arc::clone(self);
            // The task owns the lock, so the check goes on even if the request is cancelled.
            let checking = tokio::task::spawn_blocking(move || {
                renewal.check(&mut last_check);
                last_check
            });
            if works {
                return Ok(());
            }
            last_check = checking.await?;
        }

        match &last_check.failure {
            Some(failure) if self.current().expires_within(SignedDuration::ZERO) => {
                Err(failure.clone().into())
            }
            _ => Ok(()),
        }
    }

    /// Renews the credentials if needed, logs a failure, and records the outcome. Blocks while a plugin runs.
    fn check(&self, last_check: &mut LastCheck) {
        let was_refused = self.current().is_refused.load(Ordering::Relaxed);
        last_check.failure = self.renew().err().map(|error| error.to_string());
        self.current().is_refused.store(false, Ordering::Relaxed);
        match &last_check.failure {
            Some(error) => tracing::warn!(error, "credentials for the API server cannot be renewed"),
            None if was_refused => tracing::warn!("the API server has refused the credentials"),
            None => last_check.backoff.reset(),
        }
        last_check.ended = Instant::now();
        last_check.urgent_delay = last_check.backoff.next_delay(Duration::ZERO);
    }

    /// Replaces the credentials if the kubeconfig or its certificate files have changed, or if those of a plugin were
    /// refused or expire soon.
    fn renew(&self) -> Result<(), Error> {
        let current = self.current();
        let config = self.read_again(&current.config).unwrap_or_else(|| current.config.clone());
        let has_plugin = plugin::is_used(&config.auth_info);
        // `AuthInfo` is compared as JSON, which includes its secrets.
        let is_changed = json!(config.auth_info) != json!(current.config.auth_info)
            || files(&config) != current.files
            || config.root_cert != current.config.root_cert;
        if is_changed || (has_plugin && (!current.works() || current.expires_within(RENEW_BEFORE_EXPIRY))) {
            let next = Current::new(&config)?;
            *self.current.lock() = Arc::new(next);
            tracing::info!("credentials for the API server renewed");
        }
        Ok(())
    }

    /// Reads the kubeconfig again. Returns `None`, so that the former configuration stays in use, if this client follows no
    /// kubeconfig, or if that is gone or broken, lacks the user, or names another API server.
    fn read_again(&self, former: &Config) -> Option<Config> {
        let mut config = super::read(self.access.as_ref()?, EnvironmentProxy::Ignored).ok()?;
        config.read_timeout = former.read_timeout;
        let has_user = json!(config.auth_info) != json!(AuthInfo::default());
        (has_user && config.cluster_url == former.cluster_url).then_some(config)
    }
}

impl Current {
    /// Makes a service with the credentials of `config`. Blocks while a credential plugin runs.
    fn new(config: &Config) -> Result<Self, Error> {
        let files = files(config);
        let mut resolved = config.clone();
        let valid_until = plugin::take_credentials(&mut resolved.auth_info)?;
        let server = ApiServer::direct(resolved)?;
        Ok(Self { config: config.clone(), server, files, valid_until, is_refused: AtomicBool::new(false) })
    }

    fn expires_within(&self, time: SignedDuration) -> bool {
        self.valid_until.is_some_and(|until| until.duration_since(Timestamp::now()) <= time)
    }

    fn works(&self) -> bool {
        !self.is_refused.load(Ordering::Relaxed) && !self.expires_within(SignedDuration::ZERO)
    }
}

/// Reads the client's certificate file and key file, so that a change to them can be detected.
fn files(config: &Config) -> [Option<Vec<u8>>; 2] {
    let paths = [&config.auth_info.client_certificate, &config.auth_info.client_key];
    paths.map(|path| std::fs::read(path.as_ref()?).ok())
}

#[cfg(test)]
mod tests;
