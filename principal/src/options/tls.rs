//! Options for TLS on the agents' port.

use std::path::PathBuf;

use clap::{ArgAction, Args};
use tiphys_core::process::options::{self, KeyPair, Problem, Problems, Roots};
use tiphys_core::security::auth_rule::AuthRule;
use tiphys_core::security::spire::{self, Spire};
use tiphys_core::security::tls::{ClientCertificate, Policy, Version};

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "TLS")]
pub(super) struct TlsOptions {
    /// Secret with the principal's certificate and key
    #[arg(long, env = "ARGOCD_PRINCIPAL_TLS_SECRET_NAME", value_name = "NAME")]
    #[arg(default_value = "argocd-agent-principal-tls")]
    tls_secret_name: String,
    /// File with the principal's certificate in PEM, instead of the Secret
    #[arg(long, env = "ARGOCD_PRINCIPAL_TLS_SERVER_CERT_PATH", value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// File with the principal's private key in PEM, instead of the Secret
    #[arg(long, env = "ARGOCD_PRINCIPAL_TLS_SERVER_KEY_PATH", value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// INSECURE: generate a certificate at every start, which agents cannot verify
    #[arg(long, env = "ARGOCD_PRINCIPAL_TLS_SERVER_ALLOW_GENERATE", action = ArgAction::Set, default_value = "false")]
    insecure_tls_generate: bool,
    /// INSECURE: serve without TLS, for use behind a service mesh that brings its own
    #[arg(long, env = "ARGOCD_PRINCIPAL_INSECURE_PLAINTEXT", action = ArgAction::Set, default_value = "false")]
    pub(super) insecure_plaintext: bool,
    /// Secret with the certificate of the CA that signs agents
    #[arg(long, env = "ARGOCD_PRINCIPAL_TLS_SERVER_ROOT_CA_SECRET_NAME", value_name = "NAME")]
    #[arg(default_value = "argocd-agent-ca")]
    pub(super) tls_ca_secret_name: String,
    /// File with the certificate of the CA that signs agents, instead of the Secret
    #[arg(long, env = "ARGOCD_PRINCIPAL_TLS_SERVER_ROOT_CA_PATH", value_name = "FILE")]
    root_ca_path: Option<PathBuf>,
    /// Refuse agents without a client certificate, regardless of the authentication method
    #[arg(long, env = "ARGOCD_PRINCIPAL_TLS_CLIENT_CERT_REQUIRE", action = ArgAction::Set, default_value = "false")]
    require_client_certs: bool,
    /// Refuse agents whose client certificate is not issued to the name they log in with
    #[arg(long, env = "ARGOCD_PRINCIPAL_TLS_CLIENT_CERT_MATCH_SUBJECT")]
    #[arg(action = ArgAction::Set, default_value = "false")]
    pub(super) client_cert_subject_match: bool,
    /// SPIFFE Workload API that provides the certificate and the CAs, such as unix:///run/spire/sockets/agent.sock
    #[arg(long, env = "ARGOCD_PRINCIPAL_SPIRE_AGENT_SOCKET", value_name = "URI")]
    spire_agent_socket: Option<String>,

    /// How agents prove their SPIFFE ID; required with --spire-agent-socket
    #[arg(long, env = "ARGOCD_PRINCIPAL_SPIRE_AUTH_METHOD", value_name = "METHOD")]
    pub(super) spire_auth_method: Option<spire::Method>,

    /// Oldest TLS version to accept: tls1.2 or tls1.3
    #[arg(long, env = "ARGOCD_PRINCIPAL_TLS_MIN_VERSION", value_name = "VERSION", default_value = "tls1.3")]
    tls_min_version: String,
    /// Newest TLS version to accept: tls1.2 or tls1.3
    #[arg(long, env = "ARGOCD_PRINCIPAL_TLS_MAX_VERSION", value_name = "VERSION")]
    tls_max_version: Option<String>,
    /// Cipher suites to accept, separated by commas; "list" shows them and exits
    #[arg(long, env = "ARGOCD_PRINCIPAL_TLS_CIPHERSUITES", value_name = "LIST", value_delimiter = ',')]
    pub(super) tls_ciphersuites: Vec<String>,
}

/// Whether the agents' port serves TLS, and with which certificates, or plaintext behind a service mesh.
#[derive(Debug, Clone)]
pub enum Transport {
    /// The principal does not encrypt connections, and leaves that to a service mesh.
    Plaintext,
    Tls {
        /// The principal's own certificate.
        identity: Identity,
        /// The CA that signs the agents' certificates.
        roots: Roots,
        policy: Policy,
    },
}

/// The source of the certificate of the agents' port: files or a Secret, one that is generated at each start, or SPIRE.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Identity {
    /// The certificate is read from files or from a Secret.
    Stored(KeyPair),
    /// The certificate is generated at each start, with a CA of its own.
    Generated,
    /// The certificate is an X.509-SVID from SPIRE. Agents are then verified with the bundle of its trust domain
    /// instead of a CA.
    Spire(Spire),
}

impl TlsOptions {
    fn spire(&self) -> Result<Option<Spire>, Problem> {
        Spire::from_options(self.spire_agent_socket.as_deref(), self.spire_auth_method)
    }

    /// Checks the TLS options, and returns the transport of the agents' port. Client certificates are required with
    /// `--require-client-certs` or mTLS `authentication`, which is `None` if `--auth` is missing or invalid. Insecure choices add
    /// a warning to `notices`.
    pub(super) fn check(
        &self,
        authentication: Option<&AuthRule>,
        notices: &mut Vec<String>,
    ) -> Result<Transport, Problems> {
        let mut problems = Problems::default();
        let policy = problems.ok_or_record_all(self.policy());
        let identity = problems.ok_or_record_all(self.identity());
        let ca_path = ("--root-ca-path", self.root_ca_path.as_deref());
        let roots = problems.ok_or_record(Roots::from_options(ca_path, &self.tls_ca_secret_name));
        if self.insecure_plaintext {
            if self.insecure_tls_generate || self.tls_cert.is_some() || self.tls_key.is_some() {
                problems.add(
                    "--insecure-plaintext is set together with options for a certificate",
                    "choose one: leave --insecure-plaintext out to serve TLS, or leave the certificate out",
                );
            }
            if self.require_client_certs || self.client_cert_subject_match {
                problems.add(
                    "--insecure-plaintext is set, so there are no client certificates to require or match",
                    "leave out --require-client-certs and --client-cert-subject-match, or serve TLS",
                );
            }
        }
        let required = self.require_client_certs || matches!(authentication, Some(AuthRule::Mtls { .. }));
        // An optional certificate is still verified and compared with the agent's name.
        let client_certificate =
            if required { ClientCertificate::Required } else { ClientCertificate::Requested };
        let transport = problems.finish(|| {
            let policy = Policy { client_certificate, ..policy? };
            Some(Transport::Tls { identity: identity?, roots: roots?, policy })
        })?;
        if self.insecure_plaintext {
            notices.push("INSECURE: serving without TLS; use a service mesh that adds it".to_owned());
            return Ok(Transport::Plaintext);
        }
        if self.insecure_tls_generate {
            notices.push("INSECURE: serving a generated certificate that agents cannot verify".to_owned());
        }
        Ok(transport)
    }

    pub(super) fn policy(&self) -> Result<Policy, Problems> {
        options::tls_policy(
            Some(&self.tls_min_version),
            self.tls_max_version.as_deref(),
            &self.tls_ciphersuites,
            Version::Tls13,
        )
    }

    /// Returns the source of the principal's certificate: SPIRE, a generated one, or files or a Secret. Fails if the
    /// options name more than one.
    fn identity(&self) -> Result<Identity, Problems> {
        let has_files = self.tls_cert.is_some() || self.tls_key.is_some();
        if let Some(spire) = self.spire()? {
            if has_files || self.insecure_tls_generate || self.insecure_plaintext {
                return Err(Problem::new(
                    "--spire-agent-socket is set together with another certificate or --insecure-plaintext",
                    "leave out --tls-cert, --tls-key, --insecure-tls-generate and --insecure-plaintext",
                )
                .into());
            }
            return Ok(Identity::Spire(spire));
        }
        match (self.insecure_tls_generate, has_files) {
            (true, true) => Err(Problem::new(
                "--insecure-tls-generate is set together with --tls-cert or --tls-key",
                "choose one: a certificate from files, or a generated one for a trial",
            )
            .into()),
            (true, false) => Ok(Identity::Generated),
            (false, _) => KeyPair::from_options(
                ("--tls-cert", self.tls_cert.as_deref()),
                ("--tls-key", self.tls_key.as_deref()),
                &self.tls_secret_name,
            )
            .map(Identity::Stored),
        }
    }
}
