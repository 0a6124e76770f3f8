//! `kubeconfig`: writes a context for kubectl that reaches an agent's cluster through the principal.

mod context;

use std::path::{Path, PathBuf};

use clap::{ArgAction, Args};
use http::Uri;
use serde_json::Value;
use tiphys_core::process::options::HostPort;
use tiphys_model::AgentName;

use self::context::{Context, Overrides};
use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::operator::cluster_secrets::cluster_secret_of;
use crate::operator::local::in_home;
use crate::operator::{self, Targets};
use crate::{file, output};

/// Write a kubectl context for an agent's cluster
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Examples:
  # add the context edge-1 to your kubeconfig
  tiphys kubeconfig edge-1
  kubectl --context edge-1 get pods --all-namespaces
  # use a port-forward to the principal
  tiphys kubeconfig edge-1 --server https://127.0.0.1:9090 \\
    --tls-server-name principal
  tiphys kubeconfig edge-1 -o yaml > edge-1.yaml

The context uses the credentials in Argo CD's cluster Secret for the agent. The agent's proxy policy decides which requests \
are allowed.")]
pub(super) struct Options {
    /// Name of the agent
    #[arg(value_name = "NAME")]
    name: Option<AgentName>,
    /// URL of the principal's resource proxy; by default the one that Argo CD uses
    #[arg(long, value_name = "URL")]
    server: Option<String>,
    /// Host name in the proxy's certificate; by default the host of its URL
    #[arg(long, value_name = "NAME")]
    tls_server_name: Option<String>,
    /// Name of the new context; by default the name of the agent
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// File to add the context to, or yaml or json for stdout; by default that of --kubeconfig, the first file in $KUBECONFIG, or ~/.kube/config
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Make the new context the current one
    #[arg(long = "use", action = ArgAction::Set, default_value = "false")]
    make_current: bool,
    /// Replace existing entries of the same name that this command did not create
    #[arg(long, action = ArgAction::Set, default_value = "false")]
    replace: bool,
}

/// Builds a context from the agent's cluster Secret, and prints it or adds it to a kubeconfig file. Entries of the same name
/// that this command has not created for this agent are replaced only with `--replace`.
pub(super) fn run(options: Options, targets: &Targets) -> Result<(), Failure> {
    options.check()?;
    let agent = &options.agent(targets)?;
    operator::run(async {
        let secret = cluster_secret_of(&targets.control_plane().await?, agent).await?;
        let overrides = Overrides { server: options.server, tls_server_name: options.tls_server_name };
        let context = Context::read(agent, &secret, overrides)?;
        let name = options.context.unwrap_or_else(|| agent.to_string());

        // As in all other commands, `-o yaml` and `-o json` are formats. A file of such a name is written as ./yaml.
        let new_kubeconfig = || context.add_to(Value::Null, &name, true);
        match options.output.as_deref().and_then(Path::to_str) {
            Some("-" | "yaml") => return output::text(&to_yaml(&new_kubeconfig()?)?),
            Some("json") => return output::line(&format!("{:#}", new_kubeconfig()?)),
            Some(_) | None => {}
        }

        let path = match options.output.as_deref().or_else(|| targets.kubeconfig()) {
            Some(path) => path.to_owned(),
            None => default_file()?,
        };
        let file = path.display();
        let existing = read(&path)?;
        let conflicts = context.conflicts(&existing, &name).join(" and ");
        if !conflicts.is_empty() && !options.replace {
            let what = format!(
                "{file} already has {name:?} as {conflicts}, not created by this command for agent {agent}"
            );
            return Err(Failure::new(what)
                .remedy("choose another name with --context, or give --replace to overwrite it"));
        }
        let document = context.add_to(existing, &name, options.make_current)?;
        file::replace(&path, &to_yaml(&document)?).or_fail(format!("cannot write {file}"))?;
        output::finish(&format!("wrote context {name} to {file}"))
    })
}

fn to_yaml(kubeconfig: &Value) -> Result<String, Failure> {
    serde_saphyr::to_string(kubeconfig).or_fail("cannot write the kubeconfig")
}

/// Returns true for a DNS name or an IP address.
fn is_host(name: &str) -> bool {
    HostPort::new(name, 443).is_ok()
}

/// Returns true for an HTTPS URL without query and credentials.
fn is_proxy_url(text: &str) -> bool {
    text.parse::<Uri>().is_ok_and(|uri| {
        uri.scheme_str() == Some("https")
            && uri.host().is_some_and(is_host)
            && uri.query().is_none()
            && uri.authority().is_some_and(|authority| !authority.as_str().contains('@'))
    })
}

impl Options {
    /// Returns the agent that the command line names, either as an argument or with `--agent`. Fails if both or neither are
    /// given.
    fn agent(&self, targets: &Targets) -> Result<AgentName, Failure> {
        match (&self.name, targets.agent()) {
            (Some(name), None) => Ok(name.clone()),
            (None, Some(name)) => {
                AgentName::new(name).map_err(|error| Failure::usage(format!("--agent: {error}")))
            }
            (None, None) | (Some(_), Some(_)) => {
                Err(Failure::usage("one agent must be named").remedy("write `tiphys kubeconfig NAME`"))
            }
        }
    }

    /// Rejects values of options that kubectl could not use.
    fn check(&self) -> Result<(), Failure> {
        if let Some(server) = self.server.as_deref().filter(|server| !is_proxy_url(server)) {
            return Err(Failure::usage(format!("--server {server:?} is not the URL of a resource proxy"))
                .remedy("write https://HOST:PORT"));
        }
        if let Some(name) = self.tls_server_name.as_deref().filter(|name| !is_host(name)) {
            return Err(Failure::usage(format!("--tls-server-name {name:?} is not a name in a certificate"))
                .remedy("give a DNS name or an IP address from the proxy's certificate"));
        }
        if let Some(format @ ("table" | "wide" | "name")) = self.output.as_deref().and_then(Path::to_str) {
            return Err(Failure::usage(format!("a kubeconfig cannot be printed as {format}"))
                .remedy(format!("use -o yaml, or -o ./{format} for a file of this name")));
        }
        let is_no_name = |name: &&str| name.trim().is_empty() || name.chars().any(char::is_control);
        if let Some(name) = self.context.as_deref().filter(is_no_name) {
            return Err(Failure::usage(format!("--context {name:?} is not a name"))
                .remedy("give a name that is not empty and has no control characters"));
        }
        Ok(())
    }
}

/// Returns the kubeconfig that kubectl would write to: the first file in `$KUBECONFIG`, or `~/.kube/config`.
fn default_file() -> Result<PathBuf, Failure> {
    let named = std::env::var_os("KUBECONFIG").unwrap_or_default();
    let first = std::env::split_paths(&named).find(|path| !path.as_os_str().is_empty());
    let path = first.or_else(|| in_home(".kube/config"));
    path.or_fail("there is no home directory for the kubeconfig").remedy("name a file with --output")
}

/// Parses a kubeconfig file, which is YAML, into a JSON value. A file that is missing or blank reads as null.
fn read(path: &Path) -> Result<Value, Failure> {
    let Some(text) = file::read(path)? else { return Ok(Value::Null) };
    // The error's text includes its cause, so `or_fail` would print the cause twice.
    serde_saphyr::from_str(&text)
        .map_err(|error| Failure::new(format!("{} is not YAML: {error}", path.display())))
        .remedy("correct the file, or name another one with --output")
}
