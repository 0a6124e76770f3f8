//! Runs the credential plugin (`exec`) of a kubeconfig.
//!
//! kube's own code does not tell when a plugin's certificate expires, goes on without one if the plugin fails, and quotes the
//! plugin's variables and output in its errors.

use std::io::{self, IsTerminal as _, Read as _};
use std::process::{Child, Command, Stdio};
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
use tiphys_core::security::pki::Certificate;

use super::Error;

/// Time for a plugin without a terminal. It may wait for a login in a browser.
const TIMEOUT: Duration = Duration::from_secs(300);

/// As in client-go, a plugin counts only if the user has no other credentials.
pub(super) fn is_used(user: &AuthInfo) -> bool {
    let has_password = user.username.is_some() && user.password.is_some();
    let has_token = user.token.is_some() || user.token_file.is_some();
    let has_certificate = (user.client_certificate.is_some() || user.client_certificate_data.is_some())
        && (user.client_key.is_some() || user.client_key_data.is_some());
    user.exec.is_some() && user.auth_provider.is_none() && !has_token && !has_password && !has_certificate
}

/// Puts what the user's plugin gives in the plugin's place, and returns when that expires. Blocks while the plugin runs.
pub(super) fn take_credentials(user: &mut AuthInfo) -> Result<Option<Timestamp>, Error> {
    let is_used = is_used(user);
    let Some(plugin) = user.exec.take().filter(|_| is_used) else { return Ok(None) };
    run(&plugin).and_then(|answer| take(&answer["status"], user)).map_err(|why| {
        let command = plugin.command.unwrap_or_default();
        Error::Plugin(format!("the credential plugin {command:?} {why}"))
    })
}

/// The token of a user's plugin, for other servers than the API server.
pub struct PluginToken {
    user: AuthInfo,
    /// The `Authorization` header, and when it expires. A plugin that gives a certificate has no header.
    last: tokio::sync::Mutex<Option<(Option<HeaderValue>, Option<Timestamp>)>>,
}

impl PluginToken {
    /// `None` unless the user's credentials come from a plugin.
    pub fn of(user: &AuthInfo) -> Option<Self> {
        is_used(user).then(|| Self { user: user.clone(), last: tokio::sync::Mutex::default() })
    }

    /// Runs the plugin at first, and when its token is about to expire.
    ///
    /// # Errors
    /// The plugin fails.
    pub async fn header(&self) -> Result<Option<HeaderValue>, Error> {
        let mut last = self.last.lock().await;
        let is_valid = |until: &Timestamp| until.duration_since(Timestamp::now()).as_secs() > 10;
        if let Some((header, _)) = last.as_ref().filter(|(_, until)| until.as_ref().is_none_or(is_valid)) {
            return Ok(header.clone());
        }
        let mut user = self.user.clone();
        let taken =
            tokio::task::spawn_blocking(move || take_credentials(&mut user).map(|until| (user.token, until)));
        let (token, until) = taken.await.map_err(|error| Error::Plugin(error.to_string()))??;
        let header = token.map(|token| HeaderValue::try_from(format!("Bearer {}", token.expose_secret())));
        let mut header = header.transpose().map_err(|_| Error::Token)?;
        header.iter_mut().for_each(|header| header.set_sensitive(true));
        *last = Some((header.clone(), until));
        Ok(header)
    }
}

fn take(status: &Value, user: &mut AuthInfo) -> Result<Option<Timestamp>, String> {
    let field = |name: &str| status[name].as_str().filter(|text| !text.is_empty());
    // Some plugins name the last day of the year 9999, which a `Timestamp` cannot hold.
    let named = field("expirationTimestamp")
        .filter(|time| !time.starts_with("9999-"))
        .map(str::parse::<Timestamp>)
        .transpose();
    let named = named.map_err(|error| format!("gave a wrong expirationTimestamp: {error}"))?;
    user.token = field("token").map(Into::into);
    match (field("clientCertificateData"), field("clientKeyData")) {
        (Some(chain), Some(key)) => {
            let certificate = Certificate::from_pem(chain.as_bytes());
            let end = certificate.map_err(|error| format!("gave no usable certificate: {error}"))?.not_after;
            user.client_certificate_data = Some(BASE64.encode(chain));
            user.client_key_data = Some(BASE64.encode(key).into());
            Ok(Some(named.map_or(end, |named| named.min(end))))
        }
        _ if user.token.is_some() => Ok(named),
        _ => Err("gave neither a token nor a certificate with its key".to_owned()),
    }
}

/// Returns the plugin's `ExecCredential`.
fn run(plugin: &ExecConfig) -> Result<Value, String> {
    let is_interactive =
        plugin.interactive_mode != Some(ExecInteractiveMode::Never) && io::stdin().is_terminal();
    let mut spec = json!({"interactive": is_interactive});
    if plugin.provide_cluster_info {
        spec["cluster"] = json!(plugin.cluster);
    }
    let request = json!({"apiVersion": plugin.api_version, "kind": "ExecCredential", "spec": spec});
    let mut command = Command::new(plugin.command.as_ref().ok_or("has no command")?);
    command
        .args(plugin.args.iter().flatten())
        .envs(
            plugin
                .env
                .iter()
                .flatten()
                .filter_map(|variable| variable.get("name").zip(variable.get("value"))),
        )
        .env("KUBERNETES_EXEC_INFO", request.to_string());
    // Even without input, a plugin may show a URL to log in.
    command.stdin(if is_interactive { Stdio::inherit() } else { Stdio::null() }).stderr(Stdio::inherit());
    let child = command.stdout(Stdio::piped()).spawn().map_err(|error| match &plugin.install_hint {
        Some(hint) => format!("cannot be started: {error}; {}", hint.trim()),
        None => format!("cannot be started: {error}"),
    })?;
    let output = output(child, if is_interactive { Duration::MAX } else { TIMEOUT })?;
    // client-go reads YAML, too. The parser's error would quote the credentials.
    let text = String::from_utf8_lossy(&output);
    let answer = serde_json::from_str(&text).or_else(|_| serde_saphyr::from_str(&text)).ok();
    answer.filter(Value::is_object).ok_or_else(|| "printed no ExecCredential".to_owned())
}

/// The output of a plugin that succeeds. One that hangs is ended, so that the next run can succeed.
fn output(mut child: Child, time_limit: Duration) -> Result<Vec<u8>, String> {
    let (mut stdout, (sender, printed)) = (child.stdout.take().ok_or("has no output")?, mpsc::channel());
    let read = move || {
        let mut bytes = Vec::new();
        _ = sender.send(stdout.read_to_end(&mut bytes).map(|_| bytes));
    };
    let broken = |error: io::Error| format!("cannot be read: {error}");
    thread::Builder::new().spawn(read).map_err(broken)?;
    let Ok(bytes) = printed.recv_timeout(time_limit) else {
        child.kill().and_then(|()| child.wait()).map_err(broken)?;
        return Err(format!("did not answer within {} s", time_limit.as_secs()));
    };
    match child.wait().map_err(broken)? {
        status if status.success() => bytes.map_err(broken),
        status => Err(format!("failed ({status})")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plugin_that_hangs_is_ended() {
        let child = Command::new("sleep").arg("600").stdout(Stdio::piped()).spawn().unwrap();
        assert_eq!(output(child, Duration::ZERO).unwrap_err(), "did not answer within 0 s");
    }
}
