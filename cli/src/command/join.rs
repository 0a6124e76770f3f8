//! `join`: gets this cluster a client certificate for the control plane, with a token.

use std::ffi::OsString;
use std::time::Duration;

use clap::{ArgAction, Args};
use tiphys_agent::onboarding::join::{self, CA_SECRET, CERTIFICATE_SECRET, Present, SecretStore};
use tiphys_core::process::options::HostPort;
use tiphys_core::security::join_token::JoinToken;
use tiphys_net::transport::{
    self,
    bus::{Bus, BusOptions},
};
use tokio_util::sync::CancellationToken;

use crate::failure::{Failure, OrFail as _, Remedy as _, error_chain};
use crate::operator::principal_address::principal_address;
use crate::operator::{Site, Targets};
use crate::{output, runtime};

/// How long `join` waits in silence before it tells the user that the principal has not answered yet.
const NOTICE_DELAY: Duration = Duration::from_secs(5);

/// Join this cluster to a control plane, with a token
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Examples:
  tiphys join --server principal.example.com:443 --token tiphys1.edge-1.…
  TIPHYS_JOIN_TOKEN=$(cat token) tiphys join --server principal.example.com:443

Without --context, the cluster of the current context joins. Create the token at the control plane with `tiphys agent token create`. The private key is generated here and never leaves \
this cluster. Certificate, key and CA are stored in Secrets in the agent's namespace, so you need permission to create them. \
An existing cluster Secret at the control plane is kept.")]
pub(super) struct Options {
    /// Address of the principal, as agents reach it
    #[arg(long, value_name = "HOST:PORT")]
    server: String,
    /// Token from `tiphys agent token create`
    #[arg(long, env = "TIPHYS_JOIN_TOKEN", value_name = "TOKEN", hide_env_values = true)]
    token: OsString,
    /// Replace an existing certificate
    #[arg(long, action = ArgAction::Set, default_value = "false")]
    replace: bool,
    /// For an init container: do nothing if the cluster has joined with this token, and keep another certificate if the token
    /// does not work
    #[arg(long, conflicts_with = "replace")]
    idempotent: bool,
    #[command(flatten)]
    bus: BusOptions,
}

/// Exchanges the token for a certificate, stores that in the cluster's Secrets, and says how to start the agent. With
/// `--idempotent`, it gives no such advice, and does nothing if the cluster has joined with this token.
pub(super) fn run(options: Options, targets: &Targets) -> Result<(), Failure> {
    // A token from a file can have a byte-order mark and a line end.
    let token = options.token.to_string_lossy();
    let token: JoinToken =
        token.trim_matches(|letter: char| !letter.is_ascii_graphic()).parse().map_err(|error| {
            Failure::usage(format!("--token cannot be used: {}", error_chain(&error)))
                .remedy("give the whole token as printed by `tiphys agent token create`")
        })?;
    let server = principal_address(&options.server)?;
    let bus = options.bus.check(false).map_err(|problem| Failure::Options(problem.into()))?;
    runtime::run(1, async |stop| {
        let site = targets.agent_cluster_or_current().await?;
        let replace = options.replace || options.idempotent;
        let store = SecretStore::new(site.client.clone(), &site.namespace, replace).for_token(&token);
        let joining = join(&site, &store, &server, bus.as_ref(), &token, stop);
        if options.idempotent {
            return unless_joined(&store, &token, joining).await;
        }
        joining.await?;
        output::finish(&format!(
            "start the agent with --agent-mode managed (or autonomous, if this cluster should own its Applications) \
             --namespace {} --server-address {} --server-port {} --creds mtls:any{}",
            site.namespace,
            server.host,
            server.port,
            if bus.is_some() { ", and the same options for the bus" } else { "" }
        ))
    })
}

/// Awaits `joining` unless the cluster has joined with this token already, for `--idempotent`. Fails without joining if the
/// cluster has the certificate of another agent.
///
/// If the cluster has an older certificate of the same agent, a failure to join is only a warning: an old token in the
/// chart's values must not keep the agent from starting.
async fn unless_joined(
    store: &SecretStore,
    token: &JoinToken,
    joining: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    match store.present(token).await.or_fail(format!("cannot read Secret {CERTIFICATE_SECRET}"))? {
        Present::None => joining.await,
        Present::FromThisToken => output::finish("this cluster has already joined with this token"),
        Present::OfAgent(name) => {
            Err(Failure::new(format!("this cluster is agent {name}, but the token is for {}", token.agent))
                .remedy(format!(
                    "remove the token, or to rename the agent, delete Secret {CERTIFICATE_SECRET}"
                )))
        }
        Present::Older => joining.await.or_else(|failure| {
            output::finish(&format!(
                "warning: {}; the agent keeps the certificate that it has",
                failure.what()
            ))
        }),
    }
}

/// Gets a certificate from the principal with the token, and saves it in `store`. `site` is the agent's cluster, and `bus` is the
/// NATS broker through which to connect, or `None` for a direct connection. If saving fails, the token is used up all the same.
async fn join(
    site: &Site,
    store: &SecretStore,
    server: &HostPort,
    bus: Option<&Bus>,
    token: &JoinToken,
    stop: CancellationToken,
) -> Result<(), Failure> {
    let namespace = &site.namespace;
    output::say(&format!("joining the cluster at {} as {}", site.server, token.agent));
    // A token works only once, so check first that the Secrets can be written.
    store.check().await.map_err(failure)?;
    // This future prints its notice and never ends, so that it cannot win the `select!`.
    let waiting = async {
        tokio::time::sleep(NOTICE_DELAY).await;
        output::say(match bus {
            Some(_) => "no answer yet from the broker or the principal",
            None => "the principal is busy, or its site is on standby; trying for two minutes",
        });
        std::future::pending().await
    };
    let joined = tokio::select! {
        biased;
        joined = join::enrol(&server.host, server.port, bus, token) => joined.map_err(failure)?,
        () = stop.cancelled() => return Err(Failure::interrupted()),
        never = waiting => never,
    };
    let saved = store.save(&joined.material).await.map_err(failure);
    saved.remedy("the token is used up: fix this, and join again with a new token")?;
    output::say(&format!(
        "joined as {}: Secrets {CERTIFICATE_SECRET} and {CA_SECRET} are in namespace {namespace}, valid until {}",
        token.agent, joined.certificate.not_after
    ));
    if let Some(warning) = joined.warning {
        output::say(&format!("warning: {warning}"));
    }
    Ok(())
}

/// Turns an error of joining into a failure, with a remedy for the causes that have one.
fn failure(error: join::Error) -> Failure {
    let failure = Failure::because("this cluster cannot join", &error);
    let remedy = match error {
        join::Error::AlreadyJoined { .. } => "give --replace to replace the certificate",
        join::Error::HoldsKey { .. } => {
            "the Secret belongs to a control plane: choose another --agent-context or --agent-namespace"
        }
        _ if error.needs_new_token() => {
            "create a new token with `tiphys agent token create` at the control plane; with the Helm chart, set it as join.token"
        }
        join::Error::Refused(_) => {
            "fix this at the control plane (see `tiphys validate principal`) and join again with the same token; if \
             `tiphys agent token list` no longer shows it, create a new one"
        }
        join::Error::NotOffered { .. } => "check --server; no proxy may terminate TLS before the principal",
        // An error of the message bus has its remedy in its own text.
        join::Error::Dial(transport::Error::Bus(_)) => return failure,
        join::Error::Dial(_) => "check --server: it must lead to a principal of the active site",
        _ => return failure,
    };
    failure.remedy(remedy)
}
