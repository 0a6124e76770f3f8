//! Runs the credential plugin (`exec`) of a kubeconfig.
//!
//! kube renews a plugin's token. But it does not tell when a plugin's certificate expires, goes on without one if the plugin
//! fails, and quotes the plugin's variables and output in its errors.

use std::process::{Command, Output, Stdio};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use jiff::Timestamp;
use kube::client::AuthError;
use kube::config::{AuthInfo, ExecConfig, ExecInteractiveMode};
use serde_json::{Value, json};

use super::Error;
use crate::body::BoxError;
use crate::security::pki::Certificate;

/// If the user's plugin gives a certificate, puts that in the plugin's place, and returns when it expires.
pub(in crate::kube) fn take_certificate(user: &mut AuthInfo) -> Result<Option<Timestamp>, Error> {
    let has_password = user.username.is_some() && user.password.is_some();
    let is_used = user.token.is_none() && user.auth_provider.is_none() && !has_password;
    let Some(plugin) = user.exec.as_ref().filter(|_| is_used) else { return Ok(None) };
    let failed = |why: String| {
        Error::Plugin(format!(
            "the credential plugin {:?} {why}",
            plugin.command.as_deref().unwrap_or_default()
        ))
    };
    let status = run(plugin).map_err(failed)?["status"].take();
    let (Some(chain), Some(key)) =
        (status["clientCertificateData"].as_str(), status["clientKeyData"].as_str())
    else {
        return Ok(None);
    };
    let certificate = Certificate::from_pem(chain.as_bytes());
    let end = certificate.map_err(|error| failed(format!("gave no usable certificate: {error}")))?.not_after;
    let named = status["expirationTimestamp"].as_str().map(str::parse::<Timestamp>).transpose();
    let named = named.map_err(|error| failed(format!("gave a wrong expirationTimestamp: {error}")))?;
    (user.client_certificate_data, user.client_key_data) =
        (Some(BASE64.encode(chain)), Some(BASE64.encode(key).into()));
    user.exec = None;
    Ok(Some(named.map_or(end, |named| named.min(end))))
}

/// Returns the plugin's `ExecCredential`.
fn run(plugin: &ExecConfig) -> Result<Value, String> {
    let is_interactive = plugin.interactive_mode != Some(ExecInteractiveMode::Never);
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
    if is_interactive {
        command.stdin(Stdio::inherit()).stderr(Stdio::inherit());
    }
    let output = command.output().map_err(|error| match &plugin.install_hint {
        Some(hint) => format!("cannot be started: {error}; {}", hint.trim()),
        None => format!("cannot be started: {error}"),
    })?;
    if !output.status.success() {
        return Err(failure(&output));
    }
    // kube reads YAML, too. The parser's error would quote the credentials.
    let text = String::from_utf8_lossy(&output.stdout);
    let answer = serde_json::from_str(&text).or_else(|_| serde_saphyr::from_str(&text)).ok();
    answer.filter(Value::is_object).ok_or_else(|| "printed no ExecCredential".to_owned())
}

fn failure(output: &Output) -> String {
    match String::from_utf8_lossy(&output.stderr).trim() {
        "" => format!("failed ({})", output.status),
        said => format!("failed ({}): {said}", output.status),
    }
}

/// Replaces an error of kube that can quote secrets of a plugin.
pub(super) fn own_error(error: &AuthError) -> Option<Error> {
    let why = match error {
        AuthError::AuthExecRun { out, .. } => failure(out),
        AuthError::AuthExecParse(_) => "printed no ExecCredential".to_owned(),
        _ => return None,
    };
    Some(Error::Plugin(format!("the credential plugin {why}")))
}

/// [`own_error`] for the error of a request.
pub(in crate::kube) fn without_secrets(error: BoxError) -> BoxError {
    error.downcast_ref().and_then(own_error).map_or(error, BoxError::from)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kube::Config;

    use super::*;
    use crate::kube::client::{api_message, client};
    use crate::security::pki::Ca;

    fn user(script: &str, argument: &str) -> AuthInfo {
        let variable = json!({"name": "PASSWORD", "value": "hunter2"});
        let plugin = json!({"command": "sh", "args": ["-c", script, argument], "env": [variable], "interactiveMode": "Never"});
        serde_json::from_value(json!({"exec": plugin})).unwrap()
    }

    fn config(user: AuthInfo) -> Config {
        let mut config = Config::new(http::Uri::from_static("http://127.0.0.1:1"));
        (config.root_cert, config.auth_info) = (Some(Vec::new()), user);
        config
    }

    #[test]
    fn certificate_expires_at_the_earlier_of_its_two_times() {
        let (now, hour) = (Timestamp::now(), Duration::from_secs(3600));
        let issued = Ca::generate("ca", now, 9 * hour)
            .unwrap()
            .issue_client::<&str>("me", &[], now, 2 * hour)
            .unwrap();
        let end = Certificate::from_pem(&issued.chain).unwrap().not_after;
        let [chain, key] = [&issued.chain, issued.key.expose()].map(String::from_utf8_lossy);
        for (named, expected) in [(None, end), (Some(end + hour), end), (Some(end - hour), end - hour)] {
            let named = named.map(|time: Timestamp| time.to_string());
            let status =
                json!({"clientCertificateData": chain, "clientKeyData": key, "expirationTimestamp": named});
            let mut user = user(r#"printf %s "$0""#, &json!({"status": status}).to_string());
            assert_eq!(take_certificate(&mut user).unwrap(), Some(expected));
            assert!(user.exec.is_none() && user.client_certificate_data.is_some());
        }
    }

    #[tokio::test]
    async fn failure_shows_the_message_and_no_secret() {
        let fail = "echo $PASSWORD; echo log in >&2; exit 3";
        let at_start = client(&config(user(fail, ""))).map(drop).unwrap_err().to_string();

        let folder = tempfile::tempdir().unwrap();
        let broken = folder.path().join("broken");
        let expired = r#"echo '{"status": {"token": "t", "expirationTimestamp": "2001-01-01T00:00:00Z"}}'"#;
        let script = format!(r#"if [ -e "$0" ]; then {fail}; fi; {expired}"#);
        let client = client(&config(user(&script, broken.to_str().unwrap()))).unwrap();
        std::fs::write(broken, "").unwrap();
        let later = api_message(&client.apiserver_version().await.unwrap_err());

        for text in [at_start, later] {
            assert!(text.ends_with("failed (exit status: 3): log in") && !text.contains("hunter2"), "{text}");
        }
    }

    #[tokio::test]
    async fn token_file_makes_the_plugin_unused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "token").unwrap();
        let token_file = file.path().to_str().map(str::to_owned);
        assert!(client(&config(AuthInfo { token_file, ..user("exit 1", "") })).is_ok());
    }
}
