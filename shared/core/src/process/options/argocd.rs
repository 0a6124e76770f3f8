//! The options that describe the Argo CD beside a principal or an agent, from which the addresses of its services follow.

use clap::Args;

use super::listen::HostPort;

/// A service of Argo CD to which Tiphys connects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ArgoCdService {
    Redis,
    RepoServer,
}

impl ArgoCdService {
    /// Returns the address that Argo CD's own manifests give this service.
    pub const fn default_address(self) -> &'static str {
        match self {
            Self::Redis => "argocd-redis:6379",
            Self::RepoServer => "argocd-repo-server:8081",
        }
    }

    /// Returns true if `address` is named like a Service at which Tiphys stands in for this one.
    pub fn is_served_by_tiphys(self, address: &str) -> bool {
        let name = address.split(['.', ':']).next().unwrap_or_default();
        match self {
            // The Argo CD operator gives the proxy the second name.
            Self::Redis => name.contains("-redis-proxy") || name.ends_with("principal-redisproxy"),
            Self::RepoServer => name.ends_with("agent-repo-server"),
        }
    }
}

#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Argo CD in this namespace")]
pub struct ArgoCdOptions {
    /// Prefix of the names of Argo CD's Services, such as openshift-gitops; replaces argocd in default addresses
    #[arg(long, env = "TIPHYS_ARGOCD_NAME", value_name = "NAME", default_value = "argocd")]
    argocd_name: String,
    /// Argo CD's own redis.server, which the manifests pass on; replaces the default address of Redis
    #[arg(long, env = "TIPHYS_ARGOCD_REDIS_SERVER", value_name = "HOST:PORT")]
    argocd_redis_server: Option<String>,
}

impl ArgoCdOptions {
    /// Returns the address of Redis. `option` is the value of the principal's or agent's own option for it.
    pub fn redis_address(&self, option: &str) -> String {
        self.address(ArgoCdService::Redis, option, self.argocd_redis_server.as_deref())
    }

    /// Chooses the address of a service: `option` unless that has its default, then Argo CD's own `setting`, and then the usual
    /// Service of an Argo CD with this name. A setting that leads back to Tiphys does not count.
    pub fn address(&self, service: ArgoCdService, option: &str, setting: Option<&str>) -> String {
        if option != service.default_address() {
            return option.to_owned();
        }
        // Argo CD gives the setting to its client libraries, which also take forms such as dns:///HOST:PORT.
        let setting = setting.and_then(|text| text.trim().rsplit('/').next());
        let is_usable =
            |address: &&str| address.parse::<HostPort>().is_ok() && !service.is_served_by_tiphys(address);
        match setting.filter(is_usable) {
            Some(address) => address.to_owned(),
            None => option.replacen("argocd", &self.argocd_name, 1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn option_wins_over_setting_and_name() {
        let default = ArgoCdService::Redis.default_address();
        for (option, setting, name, expected) in [
            (default, None, "argocd", default),
            (default, None, "openshift-gitops", "openshift-gitops-redis:6379"),
            (default, Some("cd-renamed-redis:6379"), "renamed", "cd-renamed-redis:6379"),
            (default, Some("dns:///cache:6380\n"), "argocd", "cache:6380"),
            (default, Some("argocd-agent-redis-proxy:6379"), "argocd", default),
            (default, Some("hub-redis-proxy.argocd.svc:6379"), "argocd", default),
            (default, Some("redis-proxy.cache:6379"), "argocd", "redis-proxy.cache:6379"),
            (default, Some("no address"), "argocd", default),
            ("none", Some("cache:6379"), "other", "none"),
        ] {
            let argocd = ArgoCdOptions {
                argocd_name: name.to_owned(),
                argocd_redis_server: setting.map(str::to_owned),
            };
            assert_eq!(argocd.redis_address(option), expected, "{setting:?}");
        }
    }
}
