//! Names, certificates and passwords of the simulated agents.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use jiff::Timestamp;
use tiphys_core::security::passwords::{CLIENT_ID, CLIENT_SECRET};
use tiphys_core::security::pki::Ca;
use tiphys_core::security::tls::{ClientTls, Policy, ServerIdentity, TlsCredentials};
use tiphys_model::agent::AgentName;

/// Lifetime of certificates that are made for a run.
const LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// Authentication method of the agents.
#[derive(Clone)]
pub enum Login {
    /// Certificates issued by this CA.
    Mtls(Arc<Ca>),
    /// One password for all agents.
    UserPass(String),
    /// This header with the agent's name, as a service mesh would set it.
    Header(String),
}

/// Authentication of the principal.
#[derive(Clone)]
pub enum Authority {
    /// None: the connection is not encrypted.
    Plaintext,
    /// Certificates issued by these CAs, in PEM.
    Ca(Vec<u8>),
    /// TLS without verification of the certificate.
    Insecure,
}

pub struct Identities {
    prefix: String,
    login: Login,
    authority: Authority,
    materials: Vec<TlsCredentials>,
    /// TLS configuration shared by all agents if they have no client certificates.
    common: Option<ClientTls>,
}

pub(super) struct Identity {
    pub(super) name: String,
    pub(super) method: &'static str,
    pub(super) credentials: BTreeMap<String, String>,
    /// Name of the header that contains the agent's name.
    pub(super) header: Option<String>,
    pub(super) tls: Option<ClientTls>,
}

impl Identities {
    /// Issues certificates for `count` agents if they log in with mTLS. This takes CPU time.
    pub fn new(prefix: &str, count: usize, login: Login, authority: Authority) -> anyhow::Result<Self> {
        let last = format!("{prefix}{}", count.saturating_sub(1));
        AgentName::new(last.as_str())
            .with_context(|| format!("the prefix {prefix:?} makes no names of agents"))?;
        let materials = match &login {
            Login::Mtls(ca) => issue(ca, prefix, count)?,
            Login::UserPass(_) | Login::Header(_) => Vec::new(),
        };
        let common = match (&authority, materials.is_empty()) {
            (Authority::Plaintext, _) | (_, false) => None,
            (Authority::Ca(pem), true) => {
                Some(ClientTls::new(&TlsCredentials::ca_only(pem.clone()), policy()?)?)
            }
            (Authority::Insecure, true) => {
                Some(ClientTls::new(&TlsCredentials::default(), unverified_policy()?)?)
            }
        };
        Ok(Self { prefix: prefix.into(), login, authority, materials, common })
    }

    pub(super) fn get(&self, index: usize) -> anyhow::Result<Identity> {
        let name = format!("{}{index}", self.prefix);
        let (method, credentials) = match &self.login {
            Login::Mtls(_) => ("mtls", BTreeMap::new()),
            Login::Header(_) => ("header", BTreeMap::new()),
            Login::UserPass(password) => (
                "userpass",
                BTreeMap::from([
                    (CLIENT_ID.to_owned(), name.clone()),
                    (CLIENT_SECRET.to_owned(), password.clone()),
                ]),
            ),
        };
        let tls = match (&self.authority, self.materials.get(index)) {
            (Authority::Plaintext, _) => None,
            (_, None) => self.common.clone(),
            (Authority::Insecure, Some(material)) => Some(ClientTls::new(material, unverified_policy()?)?),
            (Authority::Ca(pem), Some(material)) => {
                let material = TlsCredentials { ca: pem.clone(), ..material.clone() };
                Some(ClientTls::new(&material, policy()?)?)
            }
        };
        let header = match &self.login {
            Login::Header(header) => Some(header.clone()),
            Login::Mtls(_) | Login::UserPass(_) => None,
        };
        Ok(Identity { name, method, credentials, header, tls })
    }
}

/// Also allows TLS 1.2, because old principals are measured too.
fn policy() -> anyhow::Result<Policy> {
    Ok(Policy { min_version: "tls1.2".parse()?, ..Policy::default() })
}

/// Returns the settings of [`policy`], except that any principal is accepted.
fn unverified_policy() -> anyhow::Result<Policy> {
    Ok(Policy { server: ServerIdentity::Unverified, ..policy()? })
}

/// Uses all processors, because each certificate needs a signature.
fn issue(ca: &Arc<Ca>, prefix: &str, count: usize) -> anyhow::Result<Vec<TlsCredentials>> {
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    let per_worker = count.div_ceil(workers).max(1);
    let now = Timestamp::now();
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..count)
            .step_by(per_worker)
            .map(|from| {
                let to = (from + per_worker).min(count);
                scope.spawn(move || {
                    (from..to)
                        .map(|index| ca.issue_client::<&str>(&format!("{prefix}{index}"), &[], now, LIFETIME))
                        .collect::<Result<Vec<_>, _>>()
                })
            })
            .collect();
        let mut materials = Vec::with_capacity(count);
        for worker in workers {
            let made = worker.join().map_err(|_| anyhow!("making certificates failed"))?;
            materials.extend(made.context("cannot make a client certificate")?);
        }
        Ok(materials)
    })
}

/// Lines for the password file of a principal, with the same password for all agents. They share one hash of the lowest
/// cost, because the time of bcrypt is not measured.
pub fn htpasswd(prefix: &str, count: usize, password: &str) -> anyhow::Result<String> {
    let hash = bcrypt::hash(password, 4).context("cannot hash the password")?;
    Ok((0..count).map(|index| format!("{prefix}{index}:{hash}\n")).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agents_have_own_names_and_certificates() {
        let ca = Arc::new(Ca::generate("root", Timestamp::now(), LIFETIME).unwrap());
        let pem = ca.certificate_pem().as_bytes().to_vec();
        let all = Identities::new("load-", 5, Login::Mtls(ca), Authority::Ca(pem)).unwrap();
        for (index, material) in all.materials.iter().enumerate() {
            assert_eq!(material.leaf().unwrap().unwrap().subject, format!("CN=load-{index}"));
            let one = all.get(index).unwrap();
            assert_eq!((one.name, one.method), (format!("load-{index}"), "mtls"));
            assert!(one.tls.is_some());
        }
        assert_eq!(all.materials.len(), 5);
    }

    #[test]
    fn invalid_agent_prefix_is_refused() {
        let error = Identities::new("Load_", 3, Login::Header("x-id".into()), Authority::Plaintext)
            .map(|_| ())
            .unwrap_err();
        assert!(format!("{error:#}").contains("DNS-1123"), "{error:#}");
    }

    #[test]
    fn passwords_match_htpasswd_file() {
        let lines = htpasswd("load-", 2, "pw").unwrap();
        let hashes: Vec<_> = lines.lines().map(|line| line.split_once(':').unwrap()).collect();
        assert_eq!((hashes[0].0, hashes[1].0), ("load-0", "load-1"));
        assert!(bcrypt::verify("pw", hashes[1].1).unwrap());
        let all = Identities::new("load-", 2, Login::UserPass("pw".into()), Authority::Insecure).unwrap();
        let one = all.get(1).unwrap();
        assert_eq!(
            (one.credentials[CLIENT_ID].as_str(), one.credentials[CLIENT_SECRET].as_str()),
            ("load-1", "pw")
        );
    }
}
