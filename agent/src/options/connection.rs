//! The principal's address, and this agent's credentials.

use std::path::Path;
use std::time::Duration;

use clap::{ArgAction, Args};
use tiphys_core::process::options::{self, HostPort, Problem, Problems};
use tiphys_core::security::passwords::{self, Credentials};
use tiphys_core::security::spire::{self, Method, Spire};
use tiphys_model::agent::Mode;
use tiphys_model::profile::{MAX_CAPABILITIES, Profile};

use crate::fleet::sessions::Liveness;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Connection to the principal")]
pub(super) struct ConnectionOptions {
    /// Host name or address of the principal
    #[arg(long, env = "ARGOCD_AGENT_REMOTE_SERVER", value_name = "HOST")]
    server_address: Option<String>,
    /// Port of the principal
    #[arg(long, env = "ARGOCD_AGENT_REMOTE_PORT", value_name = "PORT", default_value_t = 443)]
    server_port: u16,
    /// How this agent proves who it is
    ///
    /// mtls:any uses the client certificate; userpass:FILE reads a user:password line; header leaves it to a service
    /// mesh that adds the header; spiffe-jwt sends a JWT-SVID. With SPIRE the default follows --spire-auth-method.
    #[arg(long, env = "ARGOCD_AGENT_CREDS", value_name = "METHOD:CONFIG")]
    creds: Option<String>,
    /// Who owns the applications: managed (the control plane) or autonomous (this cluster)
    #[arg(long, env = "ARGOCD_AGENT_MODE", value_name = "MODE", default_value = "autonomous")]
    agent_mode: String,
    /// Purpose of this cluster, such as shop; shown by `agent list -o wide`, and published to Kafka
    #[arg(long, env = "TIPHYS_AGENT_ROLE", value_name = "WORD")]
    role: Option<String>,
    /// Abilities of this cluster, such as gpu; shown and published like the role
    #[arg(long, env = "TIPHYS_AGENT_CAPABILITIES", value_name = "WORD", value_delimiter = ',')]
    capabilities: Vec<String>,
    /// Check this often that the principal answers, 1s to 10m; by default every 5 seconds, or 3 if it has replicas
    ///
    /// A longer interval saves traffic on a metered link, and delays the reconnect after a silent loss of the connection. If it
    /// is set, resyncs and reports of cluster statistics are at least five such intervals apart.
    #[arg(long, env = "TIPHYS_AGENT_LIVENESS_INTERVAL", value_name = "DURATION", value_parser = options::duration)]
    liveness_interval: Option<Duration>,
    /// Send keepalive pings this often; 0 sends none over HTTP/2, and one at each --liveness-interval over WebSocket
    #[arg(long, env = "ARGOCD_AGENT_KEEP_ALIVE_PING_INTERVAL", value_name = "DURATION")]
    #[arg(default_value = "0s", value_parser = options::duration)]
    pub(super) keep_alive_ping_interval: Duration,
    /// Send heartbeat events on the stream this often, for meshes that cut silent streams; 0 sends none
    #[arg(long, env = "ARGOCD_AGENT_HEARTBEAT_INTERVAL", value_name = "DURATION")]
    #[arg(default_value = "0s", value_parser = options::duration)]
    pub(super) heartbeat_interval: Duration,
    /// Version to announce to the principal; an argocd-agent principal accepts only agents of its own version
    #[arg(long, env = "TIPHYS_AGENT_ANNOUNCE_VERSION", value_name = "VERSION", default_value = env!("CARGO_PKG_VERSION"))]
    pub(super) announce_version: String,
    /// Compress large messages with gzip; by default on with a Tiphys principal, and off with argocd-agent's
    #[arg(long, env = "ARGOCD_AGENT_ENABLE_COMPRESSION", action = ArgAction::Set)]
    pub(super) enable_compression: Option<bool>,
    /// Largest gRPC message to send or accept, in bytes
    #[arg(
        long,
        env = "ARGOCD_AGENT_GRPC_MAX_MESSAGE_SIZE",
        value_name = "BYTES",
        default_value_t = options::MAX_MESSAGE_SIZE
    )]
    pub(super) grpc_max_message_size: u32,
    /// Connect to the principal over WebSocket, for networks that block HTTP/2
    #[arg(long, env = "ARGOCD_AGENT_ENABLE_WEBSOCKET", action = ArgAction::Set, default_value = "false")]
    pub(super) enable_websocket: bool,
}

impl ConnectionOptions {
    /// Checks the principal's address, the agent's mode and the message size, and returns the first two.
    pub(super) fn check(&self) -> Result<(HostPort, Mode), Problems> {
        let mut problems = Problems::default();
        let server = match &self.server_address {
            Some(host) => {
                HostPort::new(host, self.server_port).map_err(|invalid| ("--server-address", invalid).into())
            }
            None => Err(Problem::new(
                "--server-address is missing: the principal to connect to",
                "give its host name, such as --server-address principal.example.com",
            )),
        };
        let server = problems.ok_or_record(server);
        let mode = self.agent_mode.parse::<Mode>().map_err(|_| {
            Problem::new(
                format!("--agent-mode: there is no mode {:?}", self.agent_mode),
                "set --agent-mode managed (the control plane owns the applications) or autonomous (this cluster does)",
            )
        });
        let mode = problems.ok_or_record(mode);
        problems.0.extend(options::check_message_size(self.grpc_max_message_size).err());
        problems.finish(|| Some((server?, mode?)))
    }

    /// Returns how often the agent checks its connections, if `--liveness-interval` is in the allowed range or not set.
    pub(super) fn liveness(&self) -> Result<Liveness, Problem> {
        let interval = self.liveness_interval;
        if interval.is_none_or(|interval| Liveness::ALLOWED.contains(&interval)) {
            return Ok(Liveness { interval });
        }
        Err(Problem::new(
            "--liveness-interval must be between 1s and 10m",
            "leave it out, or set 60s on a metered link; without these checks, the agent would not notice a lost connection",
        ))
    }

    /// Returns the cluster's role and capabilities, if all of them are valid label values and there are not too many.
    pub(super) fn profile(&self) -> Result<Profile, Problem> {
        let capabilities =
            self.capabilities.iter().map(|word| word.trim().to_owned()).filter(|word| !word.is_empty());
        let profile =
            Profile { role: self.role.clone().unwrap_or_default(), capabilities: capabilities.collect() };
        if profile.clone().bounded() == profile {
            return Ok(profile);
        }
        Err(Problem::new(
            "--role or --capabilities has a text that could not be the value of a label, or too many",
            format!(
                "give at most {MAX_CAPABILITIES} capabilities; each word has up to 63 letters, digits, -, _ and ."
            ),
        ))
    }

    /// Returns the credentials that `--creds` names, and checks that they agree with the options for SPIRE. With SPIRE, `--creds`
    /// can be left out, and then follows `--spire-auth-method`.
    pub(super) fn credentials(&self, spire: Option<Spire>) -> Result<Credentials, Problem> {
        const REMEDY: &str = "write --creds mtls:any, --creds userpass:FILE or --creds header:any";
        let method = self.creds.as_deref().and_then(|text| text.split(':').next());
        match (method, spire.map(|spire| (spire.method, spire))) {
            (None, Some((Method::Mtls, _))) => return Ok(Credentials::Mtls),
            (None, Some((Method::Jwt, spire))) | (Some(spire::JWT_METHOD), Some((_, spire))) => {
                return Ok(Credentials::SpiffeJwt(spire));
            }
            (Some(spire::JWT_METHOD), None) => {
                return Err(Problem::new(
                    "--creds spiffe-jwt needs a SPIFFE Workload API",
                    "set --spire-agent-socket and --spire-auth-method jwt",
                ));
            }
            (Some("mtls"), Some((Method::Jwt, _))) => {
                return Err(Problem::new(
                    "--creds mtls contradicts --spire-auth-method jwt",
                    "leave out --creds, or write --creds spiffe-jwt",
                ));
            }
            _ => {}
        }
        let Some(text) = &self.creds else {
            return Err(Problem::new("--creds is missing: how this agent proves who it is", REMEDY));
        };
        let credentials: Credentials = text.parse().map_err(|error| {
            let mistake = match error {
                passwords::Error::NoFile(_) => "names no file".to_owned(),
                passwords::Error::UnknownMethod(_) => "names no known method".to_owned(),
                other => other.to_string(),
            };
            Problem::new(format!("--creds: {text:?} {mistake}"), REMEDY)
        })?;
        if let Credentials::UserPass { path } = &credentials {
            check_user_pass(path)?;
        }
        Ok(credentials)
    }
}

/// Checks that the first line of a file is `user:password`. Error messages must not contain the line.
pub(super) fn check_user_pass(path: &Path) -> Result<(), Problem> {
    let text = options::read_text("--creds userpass", path)?;
    match text.lines().next().and_then(|line| line.split_once(':')) {
        Some((user, password)) if !user.is_empty() && !password.is_empty() => Ok(()),
        _ => Err(Problem::new(
            format!("--creds userpass: the first line of {} is not user:password", path.display()),
            "write the agent's name, a colon and its password into the first line",
        )),
    }
}
