//! Options of the resource proxy.

use std::path::PathBuf;

use clap::{ArgAction, Args};
use tiphys_core::process::options::Problem;

use super::policy::AllowList;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Resource proxy: this cluster's API, for Argo CD and kubectl")]
pub(crate) struct ProxyOptions {
    /// Serve this cluster's API to the control plane
    #[arg(long, env = "ARGOCD_AGENT_ENABLE_RESOURCE_PROXY", action = ArgAction::Set, default_value = "true")]
    enable_resource_proxy: bool,
    /// Which requests are allowed: managed, allow-list or all
    ///
    /// managed allows single objects that belong to an application, and the requests that --proxy-policy-file names;
    /// allow-list allows only the latter; all allows everything that this agent's own service account may do.
    #[arg(long, env = "TIPHYS_AGENT_PROXY_POLICY", value_name = "POLICY", default_value = "managed")]
    proxy_policy: String,
    /// File with rules of requests that are allowed; it may change while the agent runs
    #[arg(long, env = "TIPHYS_AGENT_PROXY_POLICY_FILE", value_name = "FILE")]
    proxy_policy_file: Option<PathBuf>,
    /// Allow only reading, whatever the policy says
    #[arg(long, env = "TIPHYS_AGENT_PROXY_READ_ONLY", action = ArgAction::Set, default_value = "false")]
    proxy_read_only: bool,
    /// Allow only these writes with this agent's own permissions, whatever the policy says; the text of a policy file
    #[arg(long, env = "TIPHYS_AGENT_PROXY_WRITE_RULES", value_name = "RULES")]
    proxy_write_rules: Option<String>,
    /// Refuse Secrets, and all subresources but log, scale and status, whatever the policy says
    #[arg(long, env = "TIPHYS_AGENT_PROXY_DENY_SECRETS", action = ArgAction::Set, default_value = "false")]
    proxy_deny_secrets: bool,
    /// Impersonate the caller, so that this cluster's RBAC decides; this agent must be allowed to impersonate
    #[arg(long, env = "TIPHYS_AGENT_PROXY_IMPERSONATE", action = ArgAction::Set, default_value = "false")]
    proxy_impersonate: bool,
}

/// The resource proxy's options after all checks.
#[derive(Debug, Clone)]
pub struct ProxySettings {
    pub policy: PolicySource,
    /// Allows only requests that read, even if the policy allows more.
    pub read_only: bool,
    /// The only writes that may run with the agent's own permissions, if they are limited.
    pub write_rules: Option<AllowList>,
    /// If true, requests that could read a Secret are refused, even if the policy allows them.
    pub denies_secrets: bool,
    /// If true, each request runs at the API server as the user whom the principal names, so that this user's RBAC applies in
    /// addition to the policy.
    pub impersonate: bool,
}

/// The resource proxy's policy as the options name it, with the path of its rules instead of the rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PolicySource {
    /// Allows requests about objects that belong to an Application and, if a file is given, those that match one of its rules.
    Managed(Option<PathBuf>),
    /// Allows only the requests that match a rule in the file.
    AllowList(PathBuf),
    All,
}

impl ProxyOptions {
    /// Checks that the policy and its file go together. Returns `None` if the resource proxy is disabled.
    pub(crate) fn check(self) -> Result<Option<ProxySettings>, Problem> {
        if !self.enable_resource_proxy {
            return Ok(None);
        }
        let policy = match (self.proxy_policy.as_str(), self.proxy_policy_file) {
            ("managed", file) => Ok(PolicySource::Managed(file)),
            ("allow-list", Some(path)) => Ok(PolicySource::AllowList(path)),
            ("allow-list", None) => Err(Problem::new(
                "--proxy-policy allow-list is set without --proxy-policy-file",
                "name the file with the rules, such as one from a mounted ConfigMap",
            )),
            ("all", None) => Ok(PolicySource::All),
            ("all", Some(_)) => Err(Problem::new(
                "--proxy-policy-file is set, but --proxy-policy is all",
                "set --proxy-policy managed or allow-list, or leave out the file",
            )),
            (other, _) => Err(Problem::new(
                format!("--proxy-policy: there is no policy {other:?}"),
                "write --proxy-policy managed, allow-list or all",
            )),
        }?;
        let write_rules = self.proxy_write_rules.as_deref().map(AllowList::parse).transpose().map_err(|error| {
            Problem::new(
                format!("--proxy-write-rules: {error}"),
                "write them as in a policy file, such as 'rules: [{verbs: [patch], resources: [rollouts]}]'",
            )
        })?;
        Ok(Some(ProxySettings {
            policy,
            read_only: self.proxy_read_only,
            write_rules,
            denies_secrets: self.proxy_deny_secrets,
            impersonate: self.proxy_impersonate,
        }))
    }
}
