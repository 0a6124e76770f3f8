//! Runs the credential plugin (`exec`) of a kubeconfig.
//!
//! kube's own code does not tell when a plugin's certificate expires, goes on without one if the plugin fails, and quotes the
//! plugin's variables and output in its errors.

use std::io::{self, IsTerminal as _, Read as _};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use http::HeaderValue;
use jiff::Timestamp;
use kube::config::{AuthInfo, ExecConfig, ExecInteractiveMode};
use secrecy::ExposeSecret as _;
use serde_json::{Value, json};
use tiphys_core::security::pki::{self, Certificate};

use super::Error;

/// How long a credential plugin may run before it is killed. This is generous, because it may wait for a login in a browser.
/// An interactive plugin, which reads from the terminal, has no limit.
const TIMEOUT: Duration = Duration::from_secs(300);
/// A token is no longer used when it expires within this many seconds, so that it does not expire on its way.
const EXPIRY_MARGIN_SECONDS: i64 = 10;

/// Why a plugin gave no credentials. Each message continues a sentence that begins with the name of the plugin.
#[derive(Debug, thiserror::Error)]
enum PluginFailure {
    #[error("has no command")]
    NoCommand,
    #[error("cannot be started: {0}")]
    Start(io::Error),
    #[error("cannot be started: {error}; {hint}")]
    StartWithHint { error: io::Error, hint: String },
    #[error("has no output")]
    NoOutput,
    #[error("cannot be read: {0}")]
    Read(#[from] io::Error),
    #[error("did not answer within {} s", .0.as_secs())]
    Timeout(Duration),
    #[error("failed ({0})")]
    Exit(ExitStatus),
    #[error("printed no ExecCredential")]
    NoExecCredential,
    #[error("gave a wrong expirationTimestamp: {0}")]
    Expiry(jiff::Error),
    #[error("gave no usable certificate: {0}")]
    Certificate(pki::Error),
    #[error("gave neither a token nor a certificate with its key")]
    NoCredentials,
}

/// Returns true if the credentials of a kubeconfig's user come from a plugin. As in client-go, a plugin is used only if
/// the user has no other credentials.
pub(super) fn is_used(user: &AuthInfo) -> bool {
    let has_password = user.username.is_some() && user.password.is_some();
    let has_token = user.token.is_some() || user.token_file.is_some();
    let has_certificate = (user.client_certificate.is_some() || user.client_certificate_data.is_some())
        && (user.client_key.is_some() || user.client_key_data.is_some());
    user.exec.is_some() && user.auth_provider.is_none() && !has_token && !has_password && !has_certificate
}

/// Runs the plugin of `user`, and replaces it in `user` by the token or certificate that it prints. If the user has other
/// credentials, the plugin is removed without being run. Returns when the plugin's credentials expire, or `None` if that is
/// unknown or no plugin ran. Blocks the thread while the plugin runs.
pub(super) fn take_credentials(user: &mut AuthInfo) -> Result<Option<Timestamp>, Error> {
    let is_used = is_used(user);
    // An unused plugin is removed, too, so that kube does not run it.
    let Some(plugin) = user.exec.take() else { return Ok(None) };
    if !is_used {
        return Ok(None);
    }
    run(&plugin).and_then(|credential| store_credentials(&credential, user)).map_err(|failure| {
        let command = plugin.command.unwrap_or_default();
        Error::Plugin(format!("the credential plugin {command:?} {failure}"))
    })
}

/// Gets and caches the token of a credential plugin, for requests to servers other than the API server.
pub struct PluginToken {
    user: AuthInfo,
    /// The result of the plugin's last successful run. It is locked while the plugin runs, so only one runs at a time.
    cached: tokio::sync::Mutex<Option<CachedToken>>,
}

struct CachedToken {
    /// The `Authorization` header, or `None` if the plugin gave a certificate instead of a token.
    header: Option<HeaderValue>,
    expires_at: Option<Timestamp>,
    /// The user with the credentials that the plugin has printed.
    user: AuthInfo,
}

impl CachedToken {
    fn is_usable(&self) -> bool {
        self.expires_at
            .is_none_or(|expiry| expiry.duration_since(Timestamp::now()).as_secs() > EXPIRY_MARGIN_SECONDS)
    }
}

impl PluginToken {
    /// Returns a source of tokens for `user`, or `None` if the user's credentials do not come from a plugin.
    pub fn of(user: &AuthInfo) -> Option<Self> {
        is_used(user).then(|| Self { user: user.clone(), cached: tokio::sync::Mutex::default() })
    }

    /// Returns the user with the credentials from the last call of [`Self::header`], which may be a certificate.
    pub async fn credentials(&self) -> Option<AuthInfo> {
        self.cached.lock().await.as_ref().map(|cached| cached.user.clone())
    }

    /// Returns the `Authorization` header with the plugin's token, or `None` if the plugin gives a certificate instead.
    /// The plugin runs at the first call, and again when its token is about to expire.
    ///
    /// # Errors
    /// Fails if the plugin fails, or if its token cannot be sent in a header.
    pub async fn header(&self) -> Result<Option<HeaderValue>, Error> {
        let mut cached = self.cached.lock().await;
        if let Some(token) = cached.as_ref().filter(|token| token.is_usable()) {
            return Ok(token.header.clone());
        }

        let mut user = self.user.clone();
        let running = tokio::task::spawn_blocking(move || {
            let expires_at = take_credentials(&mut user)?;
            let header = user.token.as_ref().map(|token| bearer_header(token.expose_secret())).transpose()?;
            Ok::<_, Error>(CachedToken { header, expires_at, user })
        });
        let token = running.await.map_err(|error| Error::Plugin(error.to_string()))??;
        let header = token.header.clone();
        *cached = Some(token);
        Ok(header)
    }
}

fn bearer_header(token: &str) -> Result<HeaderValue, Error> {
    let mut header = HeaderValue::try_from(format!("Bearer {token}")).map_err(|_| Error::Token)?;
    header.set_sensitive(true);
    Ok(header)
}

/// Copies the token or the certificate of an `ExecCredential` into `user`. Returns when the credentials expire: at the
/// time that the plugin states, or with the certificate if that is earlier.
fn store_credentials(credential: &Value, user: &mut AuthInfo) -> Result<Option<Timestamp>, PluginFailure> {
    let field = |name: &str| credential["status"][name].as_str().filter(|text| !text.is_empty());
    let stated_expiry = match field("expirationTimestamp") {
        None => None,
        // Some plugins name the last day of the year 9999 for "never", which a `Timestamp` cannot hold.
        Some(time) if time.starts_with("9999-") => None,
        Some(time) => Some(time.parse::<Timestamp>().map_err(PluginFailure::Expiry)?),
    };

    user.token = field("token").map(Into::into);
    match (field("clientCertificateData"), field("clientKeyData")) {
        (Some(chain), Some(key)) => {
            let certificate = Certificate::from_pem(chain.as_bytes()).map_err(PluginFailure::Certificate)?;
            user.client_certificate_data = Some(BASE64.encode(chain));
            user.client_key_data = Some(BASE64.encode(key).into());
            let expiry = stated_expiry.unwrap_or(Timestamp::MAX).min(certificate.not_after);
            Ok(Some(expiry))
        }
        _ if user.token.is_some() => Ok(stated_expiry),
        _ => Err(PluginFailure::NoCredentials),
    }
}

/// Runs a plugin, and returns the `ExecCredential` that it prints.
fn run(plugin: &ExecConfig) -> Result<Value, PluginFailure> {
    let is_interactive =
        plugin.interactive_mode != Some(ExecInteractiveMode::Never) && io::stdin().is_terminal();
    let child = command(plugin, is_interactive)?.spawn().map_err(|error| match &plugin.install_hint {
        Some(hint) => PluginFailure::StartWithHint { error, hint: hint.trim().to_owned() },
        None => PluginFailure::Start(error),
    })?;
    let time_limit = if is_interactive { Duration::MAX } else { TIMEOUT };
    let output = output(child, time_limit)?;

    // client-go accepts YAML as well as JSON. The parser's error is dropped, because it would quote the credentials.
    let text = String::from_utf8_lossy(&output);
    let answer = serde_json::from_str(&text).or_else(|_| serde_saphyr::from_str(&text)).ok();
    answer.filter(Value::is_object).ok_or(PluginFailure::NoExecCredential)
}

/// Builds the command line and environment of a plugin. It gets its request in the variable `KUBERNETES_EXEC_INFO`.
fn command(plugin: &ExecConfig, is_interactive: bool) -> Result<Command, PluginFailure> {
    let spec = if plugin.provide_cluster_info {
        json!({"interactive": is_interactive, "cluster": plugin.cluster})
    } else {
        json!({"interactive": is_interactive})
    };
    let request = json!({"apiVersion": plugin.api_version, "kind": "ExecCredential", "spec": spec});

    let mut command = Command::new(plugin.command.as_ref().ok_or(PluginFailure::NoCommand)?);
    command.args(plugin.args.iter().flatten());
    for variable in plugin.env.iter().flatten() {
        if let (Some(name), Some(value)) = (variable.get("name"), variable.get("value")) {
            command.env(name, value);
        }
    }
    command.env("KUBERNETES_EXEC_INFO", request.to_string());

    command.stdin(if is_interactive { Stdio::inherit() } else { Stdio::null() });
    command.stdout(Stdio::piped());
    // Even a plugin that reads no input may show a URL at which the user must log in.
    command.stderr(Stdio::inherit());
    Ok(command)
}

/// Waits until a plugin has exited successfully, and returns its output. A plugin that exceeds `time_limit` is killed,
/// so that the next run can succeed.
fn output(mut child: Child, time_limit: Duration) -> Result<Vec<u8>, PluginFailure> {
    let mut stdout = child.stdout.take().ok_or(PluginFailure::NoOutput)?;
    // Another thread reads, because a read from a pipe has no timeout.
    let (sender, receiver) = mpsc::channel();
    thread::Builder::new().spawn(move || {
        let mut bytes = Vec::new();
        let read = stdout.read_to_end(&mut bytes);
        // The receiver is only gone after the time limit, and then the output is not needed.
        let _ = sender.send(read.map(|_| bytes));
    })?;

    let Ok(read) = receiver.recv_timeout(time_limit) else {
        child.kill()?;
        child.wait()?;
        return Err(PluginFailure::Timeout(time_limit));
    };
    let status = child.wait()?;
    if !status.success() {
        return Err(PluginFailure::Exit(status));
    }
    Ok(read?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plugin_that_hangs_is_ended() {
        let child = Command::new("sleep").arg("600").stdout(Stdio::piped()).spawn().unwrap();
        assert_eq!(output(child, Duration::ZERO).unwrap_err().to_string(), "did not answer within 0 s");
    }
}
