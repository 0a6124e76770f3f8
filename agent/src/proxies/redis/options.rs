//! Redis of this cluster's Argo CD.

use std::path::PathBuf;

use clap::{ArgAction, Args};
use tiphys_core::process::options::{ArgoCdOptions, ArgoCdService, Problems};
use tiphys_sync::redis;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Redis of Argo CD, for the control plane's view of this cluster")]
pub(crate) struct RedisOptions {
    /// Address of this cluster's Redis; with none, the control plane sees no cluster statistics and no resource trees
    #[arg(long, env = "REDIS_ADDR", value_name = "HOST:PORT")]
    #[arg(default_value = ArgoCdService::Redis.default_address())]
    redis_addr: String,
    /// User of Redis
    #[arg(long, env = "REDIS_USERNAME", value_name = "NAME")]
    redis_username: Option<String>,
    /// Password of Redis
    #[arg(long, env = "REDIS_PASSWORD", value_name = "TEXT", hide_env_values = true)]
    redis_password: Option<String>,
    /// Directory with the file auth, which holds the password of Redis, and optionally auth_username; read for each connection
    #[arg(long, env = "REDIS_CREDS_DIR_PATH", value_name = "DIR")]
    redis_creds_dir_path: Option<PathBuf>,
    /// Use TLS towards Redis
    #[arg(long, env = "ARGOCD_AGENT_REDIS_TLS_ENABLED", action = ArgAction::Set, default_value = "false")]
    redis_tls_enabled: bool,
    /// File with the CA of Redis, instead of the Secret
    #[arg(long, env = "ARGOCD_AGENT_REDIS_TLS_CA_PATH", value_name = "FILE")]
    redis_tls_ca_path: Option<PathBuf>,
    /// Secret with the CA of Redis
    #[arg(long, env = "ARGOCD_AGENT_REDIS_TLS_CA_SECRET_NAME", value_name = "NAME")]
    #[arg(default_value = "argocd-redis-tls")]
    redis_tls_ca_secret_name: String,
    /// INSECURE: accept any certificate from Redis
    #[arg(long, env = "ARGOCD_AGENT_REDIS_TLS_INSECURE", action = ArgAction::Set, default_value = "false")]
    redis_tls_insecure: bool,
    #[command(flatten)]
    argocd: ArgoCdOptions,
}

impl RedisOptions {
    /// Checks the options, and returns how to access Redis, or `None` for `--redis-addr none`. Warnings are added to `notices`.
    pub(crate) fn check(&self, notices: &mut Vec<String>) -> Result<Option<redis::Access>, Problems> {
        let address = self.argocd.redis_address(&self.redis_addr);
        let access = redis::RedisOptions {
            address: ("--redis-addr", &address),
            username: self.redis_username.as_deref(),
            password: self.redis_password.as_deref(),
            folder: self.redis_creds_dir_path.as_deref(),
            tls: self.redis_tls_enabled,
            insecure: self.redis_tls_insecure,
            ca_path: ("--redis-tls-ca-path", self.redis_tls_ca_path.as_deref()),
            ca_secret: &self.redis_tls_ca_secret_name,
        };
        access.check(notices)
    }
}
