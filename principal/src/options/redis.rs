//! Options for Argo CD's Redis.

use std::path::PathBuf;

use clap::{ArgAction, Args};
use tiphys_core::process::options::{ArgoCdOptions, ArgoCdService, Problems};
use tiphys_model::cluster::Compression;
use tiphys_sync::redis;

/// The address of Argo CD's Redis if the principal runs in the same cluster and namespace.
const DEFAULT_ADDRESS: &str = ArgoCdService::Redis.default_address();

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Redis of Argo CD")]
pub(super) struct RedisOptions {
    /// Address of the control plane's Redis; none turns off updates of the cluster view and the Redis proxy
    #[arg(long, env = "ARGOCD_PRINCIPAL_REDIS_SERVER_ADDRESS", value_name = "HOST:PORT")]
    #[arg(default_value = DEFAULT_ADDRESS)]
    redis_server_address: String,
    /// Password of Redis
    #[arg(long, env = "REDIS_PASSWORD", value_name = "TEXT", hide_env_values = true)]
    redis_password: Option<String>,
    /// Directory with the file auth, which holds the password of Redis, and optionally auth_username; read for each connection
    #[arg(long, env = "REDIS_CREDS_DIR_PATH", value_name = "DIR")]
    redis_creds_dir_path: Option<PathBuf>,
    /// Compression that Argo CD uses in Redis: gzip or none
    #[arg(
        long,
        env = "ARGOCD_PRINCIPAL_REDIS_COMPRESSION_TYPE",
        value_name = "TYPE",
        default_value = "gzip"
    )]
    pub(super) redis_compression_type: Compression,
    /// Use TLS towards Redis, and at the Redis proxy
    #[arg(long, env = "ARGOCD_PRINCIPAL_REDIS_TLS_ENABLED", action = ArgAction::Set, default_value = "false")]
    pub(super) redis_tls_enabled: bool,
    /// File with the CA of Redis, instead of the Secret
    #[arg(long, env = "ARGOCD_PRINCIPAL_REDIS_CA_PATH", value_name = "FILE")]
    redis_ca_path: Option<PathBuf>,
    /// Secret with the CA of Redis
    #[arg(long, env = "ARGOCD_PRINCIPAL_REDIS_CA_SECRET_NAME", value_name = "NAME")]
    #[arg(default_value = "argocd-redis-tls")]
    redis_ca_secret_name: String,
    /// INSECURE: accept any certificate from Redis
    #[arg(long, env = "ARGOCD_PRINCIPAL_REDIS_TLS_INSECURE", action = ArgAction::Set, default_value = "false")]
    redis_tls_insecure: bool,
}

impl RedisOptions {
    /// Checks the options for Redis, and returns its address and credentials, or `None` if no Redis is used. With
    /// `--embedded`, the default address counts as none, because it names a Service.
    pub(super) fn check(
        &self,
        argocd: &ArgoCdOptions,
        is_embedded: bool,
        notices: &mut Vec<String>,
    ) -> Result<Option<redis::Access>, Problems> {
        let address = argocd.redis_address(&self.redis_server_address);
        let none_given = is_embedded && address == DEFAULT_ADDRESS;
        let address = if none_given { "" } else { address.as_str() };
        redis::RedisOptions {
            address: ("--redis-server-address", address),
            username: None,
            password: self.redis_password.as_deref(),
            folder: self.redis_creds_dir_path.as_deref(),
            tls: self.redis_tls_enabled,
            insecure: self.redis_tls_insecure,
            ca_path: ("--redis-ca-path", self.redis_ca_path.as_deref()),
            ca_secret: &self.redis_ca_secret_name,
        }
        .check(notices)
    }
}
