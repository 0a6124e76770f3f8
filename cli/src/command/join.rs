//! `join`: gets this cluster a client certificate for the control plane, with a token.

use std::ffi::OsString;
use std::time::Duration;

use clap::{ArgAction, Args};
use tiphys_agent::fleet::onboarding::join::{self, CA_SECRET, CERTIFICATE_SECRET, Present, SecretStore};
use tiphys_core::process::options::HostPort;
use tiphys_core::security::join_token::{self, JoinToken};
use tiphys_model::AgentName;
use tiphys_net::transport::bus::{Bus, BusOptions};
use tiphys_net::transport::{self};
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
  tiphys join --server principal.example.com:443 --token stores.… \\
    --name store-7 --ca-data \"$(cat ca.crt)\"

Without --context, the cluster of the current context joins. Create the token at the control plane with `tiphys agent token create`. The private key is generated here and never leaves \
this cluster. Certificate, key and CA are stored in Secrets in the agent's namespace, so you need permission to create them. \
An existing cluster Secret at the control plane is kept.")]
pub(super) struct Options {
    /// Address of the principal, as agents reach it
    #[arg(long, value_name = "HOST:PORT")]
    server: String,
    /// Token from `tiphys agent token create`, or a declared one
    #[arg(long, env = "TIPHYS_JOIN_TOKEN", value_name = "TOKEN", hide_env_values = true)]
    #[arg(required_unless_present = "idempotent")]
    token: Option<OsString>,
    /// Name of the agent; a declared token needs it
    #[arg(long, env = "TIPHYS_JOIN_NAME", value_name = "NAME")]
    name: Option<AgentName>,
    /// CA certificate of the control plane, as PEM text; only a declared token needs it
    #[arg(
        long,
        env = "TIPHYS_JOIN_CA_DATA",
        value_name = "PEM",
        hide_env_values = true,
        allow_hyphen_values = true
    )]
    ca_data: Option<String>,
    /// Replace an existing certificate
    #[arg(long, action = ArgAction::Set, default_value = "false")]
    replace: bool,
    /// For an init container: do nothing if the cluster has joined with this token, and keep another certificate if the token
    /// is missing or does not work
    #[arg(long, conflicts_with = "replace")]
    idempotent: bool,
    #[command(flatten)]
    bus: BusOptions,
}

/// A token, and the means to verify the principal before its secret is sent.
struct Credentials {
    token: JoinToken,
    /// The CA certificates for a declared token, in PEM. A single-use token has their hash instead.
    known_cas: Option<Vec<u8>>,
}

impl Options {
    /// Parses the token, and combines a declared one with `--name` and `--ca-data`.
    fn credentials(&self) -> Result<Credentials, Failure> {
        let Some(given) = &self.token else {
            return Err(Failure::usage("no token was given")
                .remedy("give --token; with the Helm chart, create the Secret that join.existingSecret names, with the key token"));
        };
        // A token from a file can have a byte-order mark and a line end.
        let given = given.to_string_lossy();
        let text = given.trim_matches(|letter: char| !letter.is_ascii_graphic());
        if join_token::declared_id(text).is_some() {
            return self.declared_credentials(text);
        }

        let token: JoinToken = text.parse().map_err(|error: join_token::Error| {
            Failure::usage(format!("--token cannot be used: {}", error_chain(&error)))
                .remedy("give the whole token, as `tiphys agent token create` has printed it or as you have declared it")
        })?;
        if let Some(name) = self.name.as_ref().filter(|name| **name != token.agent) {
            return Err(Failure::usage(format!(
                "the token is for agent {}, and not for {name}",
                token.agent
            ))
            .remedy("correct --name (join.name in the Helm chart), or give that agent's token"));
        }
        Ok(Credentials { token, known_cas: None })
    }

    fn declared_credentials(&self, text: &str) -> Result<Credentials, Failure> {
        let (Some(name), Some(authorities)) = (&self.name, &self.ca_data) else {
            return Err(Failure::usage("a declared token needs the agent's name and the control plane's CA")
                .remedy("give --name and --ca-data; with the Helm chart, set join.name and join.ca"));
        };
        let token = JoinToken::declared(text, name.clone(), authorities.as_bytes()).map_err(|error| {
            Failure::usage(format!("--ca-data cannot be used: {error}"))
                .remedy("give the text of the CA's certificate, and not the name of its file")
        })?;
        Ok(Credentials { token, known_cas: Some(authorities.as_bytes().to_vec()) })
    }
}

/// Exchanges the token for a certificate, stores that in the cluster's Secrets, and says how to start the agent. With
/// `--idempotent`, it gives no such advice, and does nothing if the cluster has joined with this token.
pub(super) fn run(options: Options, targets: &Targets) -> Result<(), Failure> {
    let credentials = match options.credentials() {
        Ok(credentials) => credentials,
        Err(failure) if options.idempotent => return keep_certificate(targets, failure),
        Err(failure) => return Err(failure),
    };
    let server = principal_address(&options.server)?;
    let bus = options.bus.check(false).map_err(|problem| Failure::Options(problem.into()))?;
    runtime::run(1, async |stop| {
        let site = targets.agent_cluster_or_current().await?;
        let replace = options.replace || options.idempotent;
        let store =
            SecretStore::new(site.client.clone(), &site.namespace, replace).for_token(&credentials.token);
        let joining = join(&site, &store, &server, bus.as_ref(), &credentials, stop);
        if options.idempotent {
            return unless_joined(&store, &credentials.token, joining).await;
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

/// Handles a token that is missing or unusable, for `--idempotent`. That `failure` is only a warning if the cluster has a
/// certificate: users may delete the token's Secret after joining, and the agent must still start.
fn keep_certificate(targets: &Targets, failure: Failure) -> Result<(), Failure> {
    runtime::run(1, async |_stop| {
        let site = targets.agent_cluster_or_current().await?;
        let store = SecretStore::new(site.client.clone(), &site.namespace, false);
        if !store.has_certificate().await.or_fail(format!("cannot read Secret {CERTIFICATE_SECRET}"))? {
            return Err(failure);
        }
        warn_and_keep(&failure)
    })
}

fn warn_and_keep(failure: &Failure) -> Result<(), Failure> {
    output::finish(&format!("warning: {}; the agent keeps the certificate that it has", failure.what()))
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
        Present::Older => joining.await.or_else(|failure| warn_and_keep(&failure)),
    }
}

/// Gets a certificate from the principal with the token, and saves it in `store`. `site` is the agent's cluster, and `bus` is the
/// NATS broker through which to connect, or `None` for a direct connection. If saving fails, the principal has accepted
/// the join all the same.
async fn join(
    site: &Site,
    store: &SecretStore,
    server: &HostPort,
    bus: Option<&Bus>,
    credentials: &Credentials,
    stop: CancellationToken,
) -> Result<(), Failure> {
    let Credentials { token, known_cas } = credentials;
    let namespace = &site.namespace;
    output::say(&format!("joining the cluster at {} as {}", site.server, token.agent));
    // A single-use token works only once, and a token for many clusters once for each name.
    // So check first that the Secrets can be written.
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
    let enrolling = join::enrol_trusting(&server.host, server.port, bus, token, known_cas.as_deref());
    let joined = tokio::select! {
        biased;
        joined = enrolling => joined.map_err(|error| enrolment_failure(error, credentials))?,
        () = stop.cancelled() => return Err(Failure::interrupted()),
        never = waiting => never,
    };
    let saved = store.save(&joined.material).await.map_err(failure);
    saved.remedy(
        "the principal has accepted the join: fix this, and join again with a new token for this name",
    )?;
    output::say(&format!(
        "joined as {}: Secrets {CERTIFICATE_SECRET} and {CA_SECRET} are in namespace {namespace}, valid until {}",
        token.agent, joined.certificate.not_after
    ));
    if let Some(warning) = joined.warning {
        output::say(&format!("warning: {warning}"));
    }
    Ok(())
}

/// Like [`failure`], but with the remedies for a declared token if `credentials` have one.
fn enrolment_failure(error: join::Error, credentials: &Credentials) -> Failure {
    if credentials.known_cas.is_none() {
        return failure(error);
    }
    let remedy = match &error {
        _ if error.needs_new_token() => {
            format!("check --name, and the Secret {} at the control plane", credentials.token.id)
        }
        join::Error::Dial(transport::Error::Bus(_)) => return failure(error),
        join::Error::Dial(_) => "check --server and --ca-data (join.ca in the Helm chart)".to_owned(),
        _ => return failure(error),
    };
    failure(error).remedy(remedy)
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
