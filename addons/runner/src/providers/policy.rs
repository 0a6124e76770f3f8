//! The runner's options for sessions.

use super::spec::Spec;
use super::{Cpu, Provider, Size, is_in_pod};

const MAX_SESSIONS: usize = 1000;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("the provider {0} is not among the runner's --providers")]
    NotAllowed(Provider),
    #[error("the provider {provider} cannot enforce the runner's --max-{key}")]
    Unenforceable { provider: Provider, key: &'static str },
    #[error("{key}: {limit} is more than the runner's --max-{key} of {quota}")]
    OverQuota { key: &'static str, limit: String, quota: String },
}

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Sessions")]
pub struct Policy {
    /// Providers that sessions may use: kubernetes, docker, podman, process, lxc, qemu [default: all]
    #[arg(long, env = "TIPHYS_RUNNER_PROVIDERS", value_name = "NAMES", value_delimiter = ',')]
    pub providers: Vec<Provider>,
    /// Provider of files that name none [default: the first of --providers; else kubernetes in a pod, or docker]
    #[arg(long, env = "TIPHYS_RUNNER_DEFAULT_PROVIDER", value_name = "NAME")]
    pub default_provider: Option<Provider>,
    /// Memory quota of each session, such as 2Gi; also its default limit
    #[arg(long, env = "TIPHYS_RUNNER_MAX_MEMORY", value_name = "SIZE")]
    pub max_memory: Option<Size>,
    /// CPU quota of each session, such as 2 or 500m
    #[arg(long, env = "TIPHYS_RUNNER_MAX_CPU", value_name = "NUMBER")]
    pub max_cpu: Option<Cpu>,
    /// Disk quota of each session
    #[arg(long, env = "TIPHYS_RUNNER_MAX_DISK", value_name = "SIZE")]
    pub max_disk: Option<Size>,
    /// Maximum number of sessions, including stopped and failed ones
    #[arg(long, env = "TIPHYS_RUNNER_MAX_SESSIONS", value_name = "NUMBER", default_value_t = MAX_SESSIONS)]
    pub max_sessions: usize,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            providers: Vec::new(),
            default_provider: None,
            max_memory: None,
            max_cpu: None,
            max_disk: None,
            max_sessions: MAX_SESSIONS,
        }
    }
}

impl Policy {
    pub(crate) fn allowed(&self) -> &[Provider] {
        if self.providers.is_empty() { Provider::ALL } else { &self.providers }
    }

    pub(crate) fn allows(&self, provider: Provider) -> Result<(), Error> {
        match self.allowed().contains(&provider) {
            true => Ok(()),
            false => Err(Error::NotAllowed(provider)),
        }
    }

    pub(crate) fn default_provider(&self) -> Provider {
        let usual = if is_in_pod() { Provider::Kubernetes } else { Provider::Docker };
        self.default_provider.or_else(|| self.providers.first().copied()).unwrap_or(usual)
    }

    pub(crate) fn provider(&self, spec: &Spec) -> Provider {
        spec.provider.unwrap_or_else(|| self.default_provider())
    }

    /// Completes a file's description with the quotas. `keys` are those of the file that only `process` can use.
    ///
    /// # Errors
    /// All mistakes, each with its key.
    pub(crate) fn apply(&self, spec: &mut Spec, keys: &[&str]) -> Result<(), Vec<String>> {
        let provider = self.provider(spec);
        let mut mistakes = Vec::from_iter(self.allows(provider).err().map(|error| error.to_string()));
        mistakes.extend(spec.mistakes(provider));
        let quotas = [
            limit("memory", provider, &mut spec.memory, self.max_memory),
            limit("cpu", provider, &mut spec.cpu, self.max_cpu),
            limit("disk", provider, &mut spec.disk, self.max_disk),
        ];
        mistakes.extend(quotas.into_iter().filter_map(Result::err).map(|error| error.to_string()));
        if mistakes.is_empty() {
            // A quota of half a processor does not fit a virtual machine.
            mistakes = spec.mistakes(provider);
        }
        let ignored = keys.iter().filter(|_| provider != Provider::Process);
        let ignored = ignored.map(|key| {
            let instead = match *key {
                "leftovers: keep" => "programs that should stay are services",
                _ if provider == Provider::Kubernetes => "see session.container",
                _ => "the image or session.options decide",
            };
            format!("{key}: the provider {provider} cannot use it; {instead}")
        });
        let mistakes: Vec<_> =
            mistakes.iter().map(|mistake| format!("session: {mistake}")).chain(ignored).collect();
        if mistakes.is_empty() { Ok(()) } else { Err(mistakes) }
    }
}

fn limit<T>(
    key: &'static str,
    provider: Provider,
    limit: &mut Option<T>,
    quota: Option<T>,
) -> Result<(), Error>
where
    T: Copy + Ord + std::fmt::Display,
{
    let Some(quota) = quota else { return Ok(()) };
    match *limit.get_or_insert(quota) {
        _ if !provider.takes(key) => Err(Error::Unenforceable { provider, key }),
        limit if limit > quota => {
            Err(Error::OverQuota { key, limit: limit.to_string(), quota: quota.to_string() })
        }
        _ => Ok(()),
    }
}
