//! Logs the user of a kubeconfig in at a principal, in the same way for all commands: with a token, or else with a proof of the
//! client certificate. Passwords and keys are never sent.

use std::path::Path;
use std::sync::Arc;

use http::header::AUTHORIZATION;
use http::{HeaderValue, Request, Response, Uri};
use kube::client::middleware::AuthLayer;
use kube::client::{Body, ConfigExt as _};
use kube::config::AuthInfo;
use kube::{Client, Config};
use rustls::sign::CertifiedKey;
use tiphys_core::process::clock;
use tiphys_core::security::certificate_proof;
use tiphys_core::text_file;
use tiphys_kube::client::PluginToken;
use tower::{BoxError, ServiceBuilder, service_fn};

use crate::failure::{Failure, OrFail as _};

const UNUSABLE: &str = "cannot use the credentials of the kubeconfig";

/// The credentials that each request gets. The clients of several principals can share them.
pub(super) struct Login {
    /// kube adds the token of the kubeconfig.
    token: Option<AuthLayer>,
    /// Tiphys runs a credential plugin itself, because kube's errors quote the plugin's environment variables.
    plugin: Option<PluginToken>,
    certificate: Option<Arc<CertifiedKey>>,
}

impl Login {
    /// A credential plugin has its first run here, because it may take longer than the timeout of a request.
    pub(super) async fn new(user: &AuthInfo) -> Result<Arc<Self>, Failure> {
        let mut config = Config::new(Uri::from_static("http://localhost"));
        // Loading the system's CAs fails where there are none.
        config.root_cert = Some(Vec::new());
        config.auth_info = AuthInfo { exec: None, ..user.clone() };
        if let Some(plugin) = PluginToken::of(user) {
            if plugin.header().await.or_fail(UNUSABLE)?.is_some() {
                return Ok(Arc::new(Self { token: None, plugin: Some(plugin), certificate: None }));
            }
            config.auth_info = plugin.credentials().await.unwrap_or_default();
        }
        let tls = config.rustls_client_config().or_fail(UNUSABLE)?;
        Ok(Arc::new(Self {
            token: config.auth_layer().or_fail(UNUSABLE)?,
            plugin: None,
            certificate: tls.client_auth_cert_resolver.resolve(&[], &[]),
        }))
    }

    pub(super) fn has_credentials(&self) -> bool {
        self.token.is_some() || self.plugin.is_some() || self.certificate.is_some()
    }

    /// Returns a client that adds these credentials to the requests of `plain`.
    pub(super) fn client(self: &Arc<Self>, plain: Client) -> Client {
        let login = Arc::clone(self);
        let send = service_fn(move |request| Arc::clone(&login).send(plain.clone(), request));
        Client::new(
            ServiceBuilder::new().option_layer(self.token.as_ref()).map_err(BoxError::from).service(send),
            "",
        )
    }

    async fn send(
        self: Arc<Self>,
        plain: Client,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, BoxError> {
        if let Some(plugin) = &self.plugin
            && let Some(header) = plugin.header().await?
        {
            request.headers_mut().insert(AUTHORIZATION, header);
        }
        if let Some(certificate) = &self.certificate {
            let mut proof = HeaderValue::try_from(certificate_proof::sign(certificate, clock::now())?)?;
            proof.set_sensitive(true);
            request.headers_mut().insert(certificate_proof::HEADER, proof);
        }
        Ok(plain.send(request).await?)
    }
}

/// Returns the parts of a kubeconfig's user that yield a token or, if it has none, those of its client certificate.
pub(super) fn credentials_of(user: &AuthInfo) -> AuthInfo {
    if has_token(user) {
        return token_of(user);
    }
    let AuthInfo { client_certificate, client_certificate_data, client_key, client_key_data, .. } =
        user.clone();
    AuthInfo {
        client_certificate,
        client_certificate_data,
        client_key,
        client_key_data,
        ..AuthInfo::default()
    }
}

pub(super) fn has_token(AuthInfo { token, token_file, exec, auth_provider, .. }: &AuthInfo) -> bool {
    token.is_some() || token_file.is_some() || exec.is_some() || auth_provider.is_some()
}

fn token_of(user: &AuthInfo) -> AuthInfo {
    // kube reads a token file again when the token is rotated, but would send a line break at its end. So a file with such
    // white space is read here, once.
    let file = user.token_file.as_ref().and_then(|path| text_file::read(Path::new(path)).ok());
    if let Some(token) = file.filter(|token| token.trim() != token && !token.trim().is_empty()) {
        return AuthInfo { token: Some(token.trim().to_owned().into()), ..AuthInfo::default() };
    }
    let AuthInfo { token, token_file, exec, auth_provider, .. } = user.clone();
    AuthInfo { token, token_file, exec, auth_provider, ..AuthInfo::default() }
}
