//! TLS options of the connection to the principal.

use std::path::PathBuf;

use clap::{ArgAction, Args};
use tiphys_core::process::options::{self, KeyPair, Problem, Problems, Roots};
use tiphys_core::security::spire::{self, SpiffeId, Spire};
use tiphys_core::security::tls::{Policy, ServerIdentity, Version};

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "TLS")]
pub(super) struct TlsOptions {
    /// Secret with the certificate of the CA that signed the principal
    #[arg(long, env = "ARGOCD_AGENT_TLS_ROOT_CA_SECRET_NAME", value_name = "NAME")]
    #[arg(default_value = "argocd-agent-ca")]
    root_ca_secret_name: String,
    /// File with the certificate of the CA that signed the principal, instead of the Secret
    #[arg(long, env = "ARGOCD_AGENT_TLS_ROOT_CA_PATH", value_name = "FILE")]
    root_ca_path: Option<PathBuf>,
    /// Secret with this agent's certificate and key
    #[arg(long, env = "ARGOCD_AGENT_TLS_SECRET_NAME", value_name = "NAME")]
    #[arg(default_value = "argocd-agent-client-tls")]
    tls_secret_name: String,
    /// File with this agent's certificate in PEM, instead of the Secret
    #[arg(long, env = "ARGOCD_AGENT_TLS_CLIENT_CERT_PATH", value_name = "FILE")]
    tls_client_cert: Option<PathBuf>,
    /// File with this agent's private key in PEM, instead of the Secret
    #[arg(long, env = "ARGOCD_AGENT_TLS_CLIENT_KEY_PATH", value_name = "FILE")]
    tls_client_key: Option<PathBuf>,
    /// INSECURE: accept any certificate from the principal
    #[arg(long, env = "ARGOCD_AGENT_TLS_INSECURE", action = ArgAction::Set, default_value = "false")]
    insecure_tls: bool,
    /// INSECURE: connect without TLS, for use behind a service mesh that brings its own
    #[arg(long, env = "ARGOCD_AGENT_INSECURE_PLAINTEXT", action = ArgAction::Set, default_value = "false")]
    pub(super) insecure_plaintext: bool,
    /// SPIFFE Workload API that provides the certificate and the CAs, such as unix:///run/spire/sockets/agent.sock
    #[arg(long, env = "ARGOCD_AGENT_SPIRE_AGENT_SOCKET", value_name = "URI")]
    spire_agent_socket: Option<String>,

    /// How agents prove their SPIFFE ID; required with --spire-agent-socket
    #[arg(long, env = "ARGOCD_AGENT_SPIRE_AUTH_METHOD", value_name = "METHOD")]
    spire_auth_method: Option<spire::Method>,

    /// SPIFFE ID of the principal; by default any workload of a trusted domain is accepted
    #[arg(long, env = "TIPHYS_AGENT_SPIRE_PRINCIPAL_ID", value_name = "ID")]
    spire_principal_id: Option<SpiffeId>,

    /// Oldest TLS version to accept: tls1.2 or tls1.3; by default tls1.2
    #[arg(long, env = "ARGOCD_AGENT_TLS_MIN_VERSION", value_name = "VERSION")]
    tls_min_version: Option<String>,
    /// Newest TLS version to accept: tls1.2 or tls1.3
    #[arg(long, env = "ARGOCD_AGENT_TLS_MAX_VERSION", value_name = "VERSION")]
    tls_max_version: Option<String>,
    /// Cipher suites to accept, separated by commas; "list" shows them and exits
    #[arg(long, env = "ARGOCD_AGENT_TLS_CIPHERSUITES", value_name = "LIST", value_delimiter = ',')]
    pub(super) tls_ciphersuites: Vec<String>,
}

/// How the connection to the principal is secured: by TLS with certificates from files or Secrets, by TLS with those from SPIRE,
/// or not at all. It does not choose between HTTP/2, WebSocket and NATS.
#[derive(Debug, Clone)]
pub enum Transport {
    /// The agent uses no TLS, because a service mesh adds it.
    Plaintext,
    /// The agent uses TLS with certificates from files or Secrets.
    Tls {
        /// The CAs with which the principal's certificate is verified. With `None`, any certificate is accepted.
        roots: Option<Roots>,
        /// Where the agent's client certificate and key are read from. If they cannot be read, the agent goes on without them,
        /// unless it logs in with that certificate.
        identity: KeyPair,
        policy: Policy,
    },
    /// The agent uses TLS with an X.509-SVID and the trust bundles from a SPIFFE Workload API.
    Spire { spire: Spire, policy: Policy },
}

impl TlsOptions {
    pub(super) fn spire(&self) -> Result<Option<Spire>, Problem> {
        Spire::from_options(self.spire_agent_socket.as_deref(), self.spire_auth_method)
    }

    /// Returns the CAs that verify the principal, or `None` with `--insecure-tls`.
    fn roots(&self) -> Result<Option<Roots>, Problem> {
        let path = self.root_ca_path.as_deref();
        if !self.insecure_tls {
            return Roots::from_options(("--root-ca-path", path), &self.root_ca_secret_name).map(Some);
        }
        if path.is_some() {
            return Err(Problem::new(
                "--insecure-tls is set together with --root-ca-path",
                "choose one: leave out --insecure-tls to verify the principal",
            ));
        }
        Ok(None)
    }

    /// Chooses between SPIRE, plaintext and TLS, and refuses options that contradict each other. Warnings about insecure choices
    /// are added to `notices`.
    pub(super) fn check(&self, notices: &mut Vec<String>) -> Result<Transport, Problems> {
        let mut problems = Problems::default();
        let policy = problems.ok_or_record_all(options::tls_policy(
            self.tls_min_version.as_deref(),
            self.tls_max_version.as_deref(),
            &self.tls_ciphersuites,
            Version::Tls12,
        ));
        let identity = problems.ok_or_record_all(KeyPair::from_options(
            ("--tls-client-cert", self.tls_client_cert.as_deref()),
            ("--tls-client-key", self.tls_client_key.as_deref()),
            &self.tls_secret_name,
        ));
        let roots = problems.ok_or_record(self.roots());
        let has_files =
            self.tls_client_cert.is_some() || self.tls_client_key.is_some() || self.root_ca_path.is_some();
        if self.insecure_plaintext && (self.insecure_tls || has_files) {
            problems.add(
                "--insecure-plaintext is set together with options for TLS",
                "choose one: leave out --insecure-plaintext to use TLS, or leave out the others",
            );
        }

        // The outer `Option` is `None` if SPIRE's options are invalid, and the inner one if they are not set.
        let spire = problems.ok_or_record(self.spire());
        if let Some(Some(spire)) = spire {
            if self.insecure_plaintext || self.insecure_tls || has_files {
                problems.add(
                    "--spire-agent-socket is set together with certificate files or an insecure option",
                    "leave out --tls-client-cert, --tls-client-key, --root-ca-path, --insecure-tls and --insecure-plaintext",
                );
            }
            if self.spire_principal_id.is_none() {
                notices.push(
                    "any workload with an SVID can pose as the principal: set --spire-principal-id"
                        .to_owned(),
                );
            }
            let server = ServerIdentity::Spiffe(self.spire_principal_id.clone());
            return problems
                .finish(|| Some(Transport::Spire { spire, policy: Policy { server, ..policy? } }));
        }
        if spire.is_some() && self.spire_principal_id.is_some() {
            problems.add("--spire-principal-id needs --spire-agent-socket", "set both, or neither");
        }

        let transport = problems
            .finish(|| Some(Transport::Tls { roots: roots?, identity: identity?, policy: policy? }))?;
        if self.insecure_plaintext {
            notices.push("INSECURE: connecting without TLS; a service mesh must add it".to_owned());
            return Ok(Transport::Plaintext);
        }
        if self.insecure_tls {
            notices.push("INSECURE: not verifying the principal's certificate".to_owned());
        }
        Ok(transport)
    }
}
