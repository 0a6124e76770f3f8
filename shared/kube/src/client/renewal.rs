//! Renews client certificates and the credentials of plugins while a client is used.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::{Request, Response, StatusCode};
use jiff::{SignedDuration, Timestamp};
use kube::Config;
use kube::config::AuthInfo;
use parking_lot::Mutex;
use serde_json::json;
use tiphys_core::process::backoff::{Backoff, Schedule};
use tiphys_net::body::{Body, BoxError};
use tokio::time::Instant;

use super::kubeconfig::{self, EnvironmentProxy};
use super::{Access, Error, plugin};
use crate::client::api_server::ApiServer;

/// Interval between checks of credentials that still work.
const LOOK: Duration = Duration::from_secs(30);
/// The same for those that have expired or were refused. Each run of a plugin may open a browser.
const URGENT: Schedule = Schedule::between(Duration::from_secs(1), Duration::from_secs(15));
/// The credentials of a plugin are replaced this long before they expire, so that the plugin may fail twice.
const EARLY: SignedDuration = SignedDuration::from_secs(90);

/// Sends each request with the current credentials. A process that names its `access` follows changes of that context, too.
pub(crate) fn renewing(config: &Config, access: Option<&Access>) -> Result<ApiServer, Error> {
    let first = Current::new(config)?;
    if !plugin::is_used(&config.auth_info) && config.auth_info.client_certificate.is_none() {
        return Ok(first.server);
    }
    let look = Arc::new(Look::new().into());
    let renewal = Arc::new(Renewal {
        access: access.and_then(with_context),
        current: Mutex::new(Arc::new(first)),
        look,
    });
    Ok(ApiServer::from_service(tower::service_fn(move |request| Arc::clone(&renewal).send(request))))
}

/// The current context may become another one.
fn with_context(access: &Access) -> Option<Access> {
    let current = || kubeconfig::find(access.kubeconfig.as_deref()).ok()??.current_context;
    Some(Access { context: Some(access.context.clone().or_else(current)?), ..access.clone() })
}

struct Renewal {
    access: Option<Access>,
    current: Mutex<Arc<Current>>,
    /// Locked during a check.
    look: Arc<tokio::sync::Mutex<Look>>,
}

/// The last check.
struct Look {
    ended: Instant,
    failure: Option<String>,
    /// Before the next check of credentials that do not work.
    urgent_delay: Duration,
    backoff: Backoff,
}

struct Current {
    config: Config,
    server: ApiServer,
    files: [Option<Vec<u8>>; 2],
    /// When the credentials of a plugin expire.
    valid_until: Option<Timestamp>,
    /// The API server has answered 401 since the last check.
    is_refused: AtomicBool,
}

impl Look {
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
        self.check().await?;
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

    /// Renews the credentials if that is due. While the old ones work, no request waits for that, and a failure is only logged.
    async fn check(self: &Arc<Self>) -> Result<(), BoxError> {
        let mut look = match Arc::clone(&self.look).try_lock_owned() {
            Ok(look) => look,
            Err(_) if self.current().works() => return Ok(()),
            Err(_) => Arc::clone(&self.look).lock_owned().await,
        };
        let works = self.current().works();
        if look.ended.elapsed() >= if works { LOOK } else { look.urgent_delay } {
            let renewal = Arc::clone(self);
            // This goes on if the request is given up.
            let looking = tokio::task::spawn_blocking(move || {
                renewal.look(&mut look);
                look
            });
            if works {
                return Ok(());
            }
            look = looking.await?;
        }
        match &look.failure {
            Some(failure) if self.current().expires_within(SignedDuration::ZERO) => {
                Err(failure.clone().into())
            }
            _ => Ok(()),
        }
    }

    fn look(&self, look: &mut Look) {
        let was_refused = self.current().is_refused.load(Ordering::Relaxed);
        look.failure = self.renew().err().map(|error| error.to_string());
        self.current().is_refused.store(false, Ordering::Relaxed);
        match &look.failure {
            Some(error) => tracing::warn!(error, "credentials for the API server cannot be renewed"),
            None if was_refused => tracing::warn!("the API server has refused the credentials"),
            None => look.backoff.reset(),
        }
        (look.ended, look.urgent_delay) = (Instant::now(), look.backoff.next_delay(Duration::ZERO));
    }

    fn renew(&self) -> Result<(), Error> {
        let current = self.current();
        let config = self.read_again(&current.config).unwrap_or_else(|| current.config.clone());
        let has_plugin = plugin::is_used(&config.auth_info);
        let is_changed = json!(config.auth_info) != json!(current.config.auth_info)
            || files(&config) != current.files
            || config.root_cert != current.config.root_cert;
        if is_changed || (has_plugin && (!current.works() || current.expires_within(EARLY))) {
            let next = Current::new(&config)?;
            *self.current.lock() = Arc::new(next);
            tracing::info!("credentials for the API server renewed");
        }
        Ok(())
    }

    /// `None` if the kubeconfig is gone or broken, lacks the user, or names another API server.
    fn read_again(&self, former: &Config) -> Option<Config> {
        let mut config = super::read(self.access.as_ref()?, EnvironmentProxy::Ignored).ok()?;
        config.read_timeout = former.read_timeout;
        let has_user = json!(config.auth_info) != json!(AuthInfo::default());
        (has_user && config.cluster_url == former.cluster_url).then_some(config)
    }
}

impl Current {
    fn new(config: &Config) -> Result<Self, Error> {
        let (files, mut taken) = (files(config), config.clone());
        let valid_until = plugin::take_credentials(&mut taken.auth_info)?;
        let server = ApiServer::direct(taken)?;
        Ok(Self { config: config.clone(), server, files, valid_until, is_refused: AtomicBool::new(false) })
    }

    fn expires_within(&self, time: SignedDuration) -> bool {
        self.valid_until.is_some_and(|until| until.duration_since(Timestamp::now()) <= time)
    }

    fn works(&self) -> bool {
        !self.is_refused.load(Ordering::Relaxed) && !self.expires_within(SignedDuration::ZERO)
    }
}

/// Contents of the certificate file and the key file, to detect changes.
fn files(config: &Config) -> [Option<Vec<u8>>; 2] {
    let paths = [&config.auth_info.client_certificate, &config.auth_info.client_key];
    paths.map(|path| std::fs::read(path.as_ref()?).ok())
}

#[cfg(test)]
mod tests;
