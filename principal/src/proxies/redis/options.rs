//! Options for the Redis proxy.

use std::path::PathBuf;

use clap::{ArgAction, Args};
use tiphys_core::process::options::{KeyPair, ListenAddress, Problems};
use tiphys_core::security::tls::{Alpn, ClientCertificate, Policy};

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Redis proxy, for Argo CD's view of Applications on clusters")]
pub(crate) struct RedisProxyOptions {
    /// Do not serve the Redis proxy
    #[arg(long, env = "ARGOCD_PRINCIPAL_DISABLE_REDIS_PROXY", action = ArgAction::Set, default_value = "false")]
    disable_redis_proxy: bool,
    /// Port of the Redis proxy; 0 lets the kernel choose
    #[arg(long, env = "TIPHYS_PRINCIPAL_REDIS_PROXY_PORT", value_name = "PORT", default_value_t = 6379)]
    redis_proxy_port: u16,
    /// File with the Redis proxy's certificate in PEM, instead of the Secret; used with --redis-tls-enabled
    #[arg(long, env = "ARGOCD_PRINCIPAL_REDIS_PROXY_SERVER_TLS_CERT_PATH", value_name = "FILE")]
    redis_proxy_server_tls_cert: Option<PathBuf>,
    /// File with the Redis proxy's private key in PEM, instead of the Secret
    #[arg(long, env = "ARGOCD_PRINCIPAL_REDIS_PROXY_SERVER_TLS_KEY_PATH", value_name = "FILE")]
    redis_proxy_server_tls_key: Option<PathBuf>,
    /// Secret with the Redis proxy's certificate and key
    #[arg(long, env = "ARGOCD_PRINCIPAL_REDIS_PROXY_SERVER_TLS_SECRET_NAME", value_name = "NAME")]
    #[arg(default_value = "argocd-redis-proxy-tls")]
    redis_proxy_server_tls_secret_name: String,
}

#[derive(Debug, Clone)]
pub struct RedisProxy {
    pub listen: ListenAddress,
    /// The proxy's certificate and TLS policy, or `None` if it is served in plaintext.
    pub tls: Option<(KeyPair, Policy)>,
}

impl RedisProxyOptions {
    pub(crate) fn port(&self) -> Option<u16> {
        (!self.disable_redis_proxy).then_some(self.redis_proxy_port)
    }

    /// Checks the options of the Redis proxy, and returns its settings, or `None` if it is turned off. If `tls` is
    /// true, the proxy uses `policy`, which is that of the principal's other ports.
    pub(crate) fn check(&self, tls: bool, policy: Policy) -> Result<Option<RedisProxy>, Problems> {
        let Some(port) = self.port() else { return Ok(None) };
        // argocd-agent's manifests name certificate files even if TLS is off, and the files may then be missing.
        let tls = if tls {
            let policy = Policy { client_certificate: ClientCertificate::None, alpn: Alpn::None, ..policy };
            Some((self.identity()?, policy))
        } else {
            None
        };
        Ok(Some(RedisProxy { listen: ListenAddress::all_interfaces(port), tls }))
    }

    fn identity(&self) -> Result<KeyPair, Problems> {
        KeyPair::from_options(
            ("--redis-proxy-server-tls-cert", self.redis_proxy_server_tls_cert.as_deref()),
            ("--redis-proxy-server-tls-key", self.redis_proxy_server_tls_key.as_deref()),
            &self.redis_proxy_server_tls_secret_name,
        )
    }
}
