//! Revoked client certificates and CAs, the open connections that use one, and the names of removed agents.
//!
//! A certificate is checked and its connection registered under the same lock. So each connection is either refused or,
//! if its certificate is revoked later, ended.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;

use jiff::Timestamp;
use parking_lot::Mutex;
use tiphys_model::AgentName;
use tokio_util::sync::CancellationToken;

use super::auth_rule::AuthRule;
use super::pki::{Certificate, ClientChain, Purpose};

/// The start of the key of a [`Revoked::CaKey`].
const CA_KEY: &str = "ca-key.";
/// The end of the key of a [`Revoked::Name`].
const REMOVED: &str = ".removed";

/// One entry of the blocklist.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Revoked {
    /// Only the certificate with this fingerprint, which has the format of [`parse_fingerprint`], is revoked.
    Certificate(String),
    /// All certificates of this agent that were issued up to this time, and all renewals of those, even later ones.
    Agent(AgentName, Timestamp),
    /// All certificates below the CA whose public key has this fingerprint. A CA can have several certificates for one key.
    CaKey(String),
    /// No agent may have this name, whatever its credentials are. Admission enforces that, and not TLS.
    Name(AgentName),
}

impl Revoked {
    /// Parses the key of an entry in the blocklist's ConfigMap: a fingerprint, `ca-key.FINGERPRINT`, `AGENT.removed` or
    /// `AGENT.TIME`. The time has dots instead of colons, which such keys cannot contain.
    pub fn parse(key: &str) -> Option<Self> {
        if let Some(fingerprint) = parse_fingerprint(key) {
            return Some(Self::Certificate(fingerprint));
        }
        if let Some(fingerprint) = key.strip_prefix(CA_KEY).and_then(parse_fingerprint) {
            return Some(Self::CaKey(fingerprint));
        }
        if let Some(agent) = key.trim().strip_suffix(REMOVED) {
            return AgentName::new(agent).ok().map(Self::Name);
        }
        let (agent, time) = key.trim().split_once('.')?;
        let agent = AgentName::new(agent).ok()?;
        let until = time.replacen('.', ":", 2).parse().ok()?;
        Some(Self::Agent(agent, until))
    }

    /// Returns the entry that revokes all certificates that an agent has had until `now`.
    pub fn agent_until(agent: AgentName, now: Timestamp) -> Self {
        Self::Agent(agent, Timestamp::from_millisecond(now.as_millisecond()).unwrap_or(now))
    }

    /// Returns the entries that revoke a certificate. If Tiphys has issued it for an agent, they also revoke all certificates
    /// that were renewed from the same first one, and all of that agent that descend from an earlier one.
    pub fn family_of(certificate: &Certificate) -> Vec<Self> {
        let mut entries = vec![Self::Certificate(certificate.fingerprint.clone())];
        if certificate.is_ca {
            entries.push(Self::CaKey(certificate.key_fingerprint.clone()));
        }
        if certificate.has_purpose() {
            let Revocable { agents, since, .. } = certificate.into();
            entries.extend(agents.into_iter().map(|agent| Self::Agent(agent, since)));
        }
        entries
    }

    /// Returns true if this entry keeps the holder of a certificate out. Its CAs are not considered.
    pub fn includes(&self, certificate: &Revocable) -> bool {
        match self {
            Self::Certificate(fingerprint) => *fingerprint == certificate.fingerprint,
            Self::Agent(agent, until) => certificate.agents.contains(agent) && certificate.since <= *until,
            Self::Name(agent) => certificate.agents.contains(agent),
            Self::CaKey(_) => false,
        }
    }
}

/// Writes the key of the entry, in the form that [`Revoked::parse`] reads.
impl fmt::Display for Revoked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Certificate(fingerprint) => f.write_str(fingerprint),
            Self::CaKey(fingerprint) => write!(f, "{CA_KEY}{fingerprint}"),
            Self::Name(agent) => write!(f, "{agent}{REMOVED}"),
            Self::Agent(agent, time) => write!(f, "{agent}.{}", time.to_string().replace(':', ".")),
        }
    }
}

/// The properties of a certificate by which it can be revoked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revocable {
    fingerprint: String,
    /// The agents that the certificate stands for: the one that `--auth` finds in it, and the one of its common name. The
    /// list is empty if no agent can connect with it.
    agents: Vec<AgentName>,
    /// When the certificate was issued or, if it is a renewal, when the first one in its line was.
    since: Timestamp,
}

impl Revocable {
    fn new(certificate: &Certificate, rule: Option<&AuthRule>) -> Self {
        let mut agents = Vec::new();
        if let Some(rule) = rule
            && let Ok(agent) = rule.name_in_certificate(Some(certificate))
        {
            agents.push(agent);
        }
        if certificate.check_purpose(Purpose::Agent).is_ok()
            && let Some(common_name) = &certificate.common_name
            && let Ok(agent) = AgentName::new(common_name)
        {
            agents.push(agent);
        }
        agents.dedup();
        Self { fingerprint: certificate.fingerprint.clone(), agents, since: certificate.since() }
    }
}

/// Takes the agent's name from the common name alone, for callers that do not know the principal's `--auth`.
impl From<&Certificate> for Revocable {
    fn from(certificate: &Certificate) -> Self {
        Self::new(certificate, None)
    }
}

/// The entries of a blocklist, each with the reason that was given for the revocation.
pub type Entries = BTreeMap<Revoked, String>;

/// Returns the reason of an entry that revokes this certificate or a CA of its `chain`, or `None` if it is not revoked.
fn reason<'a>(entries: &'a Entries, certificate: &Revocable, chain: &ClientChain) -> Option<&'a String> {
    let of_ca = |ca: &Certificate| {
        let by_key = entries.get(&Revoked::CaKey(ca.key_fingerprint.clone()));
        by_key.or_else(|| entries.get(&Revoked::Certificate(ca.fingerprint.clone())))
    };
    if let Some(ca) = chain.revoked_issuer(|ca| of_ca(ca).is_some()) {
        return of_ca(ca);
    }
    let Revocable { fingerprint, agents, since } = certificate;
    if let Some(reason) = entries.get(&Revoked::Certificate(fingerprint.clone())) {
        return Some(reason);
    }
    agents.iter().find_map(|agent| {
        // Entries are sorted by agent and time. Any with a time from `since` on revokes the certificate.
        let revoking = Revoked::Agent(agent.clone(), *since)..=Revoked::Agent(agent.clone(), Timestamp::MAX);
        entries.range(revoking).next().map(|(_, reason)| reason)
    })
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("client certificate {fingerprint} has been revoked{}", .reason.as_deref().map(|r| format!(" ({r})")).unwrap_or_default())]
pub struct RevokedCertificate {
    /// The fingerprint of the certificate, in the format of [`parse_fingerprint`].
    pub fingerprint: String,
    pub reason: Option<String>,
}

/// The list of revoked client certificates, which also ends the open connections that use one. Clones share the list.
#[derive(Clone, Debug, Default)]
pub struct Blocklist {
    state: Arc<Mutex<BlocklistState>>,
    /// The principal's `--auth`, by which the agent of a certificate is found.
    rule: Option<Arc<AuthRule>>,
}

#[derive(Debug, Default)]
struct BlocklistState {
    blocked: Entries,
    /// The open connections, by their IDs.
    connections: HashMap<u64, OpenConnection>,
    last_id: u64,
}

#[derive(Debug)]
struct OpenConnection {
    certificate: Revocable,
    chain: ClientChain,
    /// Cancelling this token tells the owner of the connection to end it.
    revoked: CancellationToken,
}

impl BlocklistState {
    fn check(&self, certificate: &Revocable, chain: &ClientChain) -> Result<(), RevokedCertificate> {
        let Some(reason) = reason(&self.blocked, certificate, chain) else { return Ok(()) };
        let reason = Some(reason.clone()).filter(|reason| !reason.is_empty());
        Err(RevokedCertificate { fingerprint: certificate.fingerprint.clone(), reason })
    }
}

/// Reads a SHA-256 fingerprint as tools write it (openssl: `sha256 Fingerprint=AB:CD:…`). Returns it in upper-case hex
/// without separators, as argocd-agent does, or `None` if the text is not a fingerprint.
pub fn parse_fingerprint(text: &str) -> Option<String> {
    let text = text.trim();
    let digits = text.split_once('=').map_or(text, |(_, value)| value);
    let plain: String = digits.chars().filter(|c| *c != ':').map(|c| c.to_ascii_uppercase()).collect();
    (plain.len() == 64 && plain.bytes().all(|b| b.is_ascii_hexdigit())).then_some(plain)
}

impl Blocklist {
    /// Creates an empty blocklist. `rule` is the principal's `--auth`, by which the agent of a certificate is found.
    pub fn new(rule: AuthRule) -> Self {
        Self { rule: Some(Arc::new(rule)), ..Self::default() }
    }

    /// Returns true if no agent may have this name.
    pub fn is_removed(&self, agent: &AgentName) -> bool {
        self.state.lock().blocked.contains_key(&Revoked::Name(agent.clone()))
    }

    pub fn check(&self, chain: &ClientChain) -> Result<(), RevokedCertificate> {
        let certificate = Revocable::new(&chain.leaf, self.rule.as_deref());
        self.state.lock().check(&certificate, chain)
    }

    /// Returns the latest time up to which all certificates of an agent are revoked, or `None` if it has no such entry.
    pub fn revoked_until(&self, agent: &AgentName) -> Option<Timestamp> {
        let of_agent =
            Revoked::Agent(agent.clone(), Timestamp::MIN)..=Revoked::Agent(agent.clone(), Timestamp::MAX);
        let state = self.state.lock();
        let (latest, _) = state.blocked.range(of_agent).next_back()?;
        if let Revoked::Agent(_, until) = latest { Some(*until) } else { None }
    }

    /// Registers a connection that was opened with a certificate. The caller must end it when [`ConnectionGuard::revoked`] is
    /// cancelled.
    ///
    /// # Errors
    /// Fails with [`RevokedCertificate`] if the certificate is revoked already.
    pub fn register_connection(&self, chain: ClientChain) -> Result<ConnectionGuard, RevokedCertificate> {
        let certificate = Revocable::new(&chain.leaf, self.rule.as_deref());
        let mut state = self.state.lock();
        state.check(&certificate, &chain)?;
        state.last_id += 1;
        let id = state.last_id;
        let revoked = CancellationToken::new();
        state.connections.insert(id, OpenConnection { certificate, chain, revoked: revoked.clone() });
        Ok(ConnectionGuard { state: Arc::clone(&self.state), id, revoked })
    }

    /// Replaces all entries, and tells the owners of the open connections whose certificates are revoked now to end them.
    /// Returns the number of connections that this call has newly told.
    pub fn replace(&self, blocked: Entries) -> usize {
        let mut state = self.state.lock();
        let mut ended = Vec::new();
        for OpenConnection { certificate, chain, revoked } in state.connections.values() {
            if reason(&blocked, certificate, chain).is_some() && !revoked.is_cancelled() {
                ended.push(revoked.clone());
            }
        }
        state.blocked = blocked;

        // The lock is released first, because a woken task may drop its registration at once, which takes the lock.
        drop(state);
        for revoked in &ended {
            revoked.cancel();
        }
        ended.len()
    }

    pub fn len(&self) -> usize {
        self.state.lock().blocked.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Keeps an open connection registered with a [`Blocklist`] until this guard is dropped.
#[derive(Debug)]
pub struct ConnectionGuard {
    state: Arc<Mutex<BlocklistState>>,
    id: u64,
    revoked: CancellationToken,
}

impl ConnectionGuard {
    /// Returns the token that is cancelled when the connection's certificate is revoked.
    pub fn revoked(&self) -> &CancellationToken {
        &self.revoked
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.state.lock().connections.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::pki::Ca;
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    fn start() -> Timestamp {
        "2026-11-21T12:00:00.123Z".parse().unwrap()
    }

    /// A certificate of edge-1, issued `days` after the start.
    fn issued(days: u32, uris: &[String]) -> Certificate {
        let (ca, now) = (Ca::generate("root", start(), 100 * DAY).unwrap(), start() + days * DAY);
        ca.issue_client("edge-1", uris, now, 10 * DAY).unwrap().leaf().unwrap().unwrap()
    }

    fn alone(certificate: &Certificate) -> ClientChain {
        Arc::new(certificate.clone()).into()
    }

    fn entries(revoked: &[Revoked]) -> Entries {
        revoked.iter().map(|it| (it.clone(), "stolen".to_owned())).collect()
    }

    #[test]
    fn revocation_ends_connections_until_removed() {
        let blocklist = Blocklist::default();
        let (own, other) = (issued(0, &[]), issued(0, &[]));
        let register = |certificate: &Certificate| blocklist.register_connection(alone(certificate));
        let (one, two, other) = (register(&own).unwrap(), register(&own).unwrap(), register(&other).unwrap());
        let blocked = entries(&Revoked::family_of(&own));
        assert_eq!(blocklist.replace(blocked.clone()), 2);
        assert!(
            one.revoked().is_cancelled() && two.revoked().is_cancelled() && !other.revoked().is_cancelled()
        );
        assert_eq!(blocklist.replace(blocked), 0, "connections that were already ended are counted again");
        assert_eq!(
            register(&own).unwrap_err().to_string(),
            format!("client certificate {} has been revoked (stolen)", own.fingerprint)
        );
        blocklist.replace(Entries::new());
        register(&own).unwrap();
        drop((one, two, other));
        assert!(blocklist.state.lock().connections.is_empty());
    }

    #[test]
    fn revoked_agent_loses_renewed_certificates() {
        let first = issued(0, &[Purpose::Agent.since(start()).to_string()]);
        let (renewed, copy) = (issued(5, &first.renewed_uris()), issued(9, &first.renewed_uris()));
        let joined_again = issued(7, &[Purpose::Agent.since(start() + 7 * DAY).to_string()]);
        let of_argo_cd = issued(0, &[Purpose::Cluster.since(start()).to_string()]);
        let blocklist = Blocklist::default();
        let open = blocklist.register_connection(alone(&copy)).unwrap();
        assert_eq!(blocklist.replace(entries(&Revoked::family_of(&renewed))), 1);
        assert!(open.revoked().is_cancelled());
        for (certificate, is_refused) in
            [(first, true), (renewed, true), (copy, true), (joined_again, false), (of_argo_cd, false)]
        {
            assert_eq!(blocklist.check(&alone(&certificate)).is_err(), is_refused, "{certificate:?}");
        }
    }

    #[test]
    fn blocked_agent_is_the_one_that_auth_finds() {
        let ca = Ca::generate("root", start(), 100 * DAY).unwrap();
        let revoked = Revoked::agent_until(AgentName::new("edge-1").unwrap(), start());
        for (rule, common_name, uris) in [
            ("mtls:uri:^spiffe://td/agent/(.+)$", "", &["spiffe://td/agent/edge-1"][..]),
            ("mtls:subject:CN=agent-([^,]+)", "agent-edge-1", &[]),
        ] {
            let blocklist = Blocklist::new(AuthRule::parse(rule).unwrap());
            let issued = ca.issue_client(common_name, uris, start(), DAY).unwrap().leaf().unwrap().unwrap();
            let open = blocklist.register_connection(alone(&issued)).unwrap();
            assert_eq!(blocklist.replace(entries(std::slice::from_ref(&revoked))), 1, "{rule}");
            assert!(open.revoked().is_cancelled() && blocklist.check(&alone(&issued)).is_err(), "{rule}");
        }
    }

    #[test]
    fn revoked_agent_loses_older_unmarked_certificates() {
        let revoked = Revoked::agent_until(AgentName::new("edge-1").unwrap(), start() + 5 * DAY);
        let is_refused = |days| revoked.includes(&(&issued(days, &[])).into());
        assert!(is_refused(0) && is_refused(4) && !is_refused(6));
    }

    #[test]
    fn revoked_ca_loses_its_certificates_but_not_its_namesakes() {
        let root = Ca::generate("root", start(), 100 * DAY).unwrap();
        let [old, new] = [(); 2].map(|()| root.issue_intermediate("signer", start(), 50 * DAY).unwrap());
        let certificates = |cas: &[&Ca]| cas.iter().map(|ca| ca.certificate().clone()).collect::<Vec<_>>();
        for entry in Revoked::family_of(old.certificate()) {
            for (case, signer, presented, trusted, is_refused) in [
                ("presented", &old, &[&old][..], &[&root, &new][..], true),
                ("left out, because it is in the bundle", &old, &[], &[&root, &old, &new], true),
                ("its successor", &new, &[&new], &[&root, &old], false),
                ("the root", &root, &[&old], &[&root], false),
            ] {
                let leaf = signer
                    .issue_client::<&str>("edge-1", &[], start(), DAY)
                    .unwrap()
                    .leaf()
                    .unwrap()
                    .unwrap();
                let chain = ClientChain {
                    leaf: Arc::new(leaf),
                    intermediates: certificates(presented),
                    trusted: certificates(trusted).into(),
                    at: start(),
                };
                let blocklist = Blocklist::default();
                let open = blocklist.register_connection(chain.clone()).unwrap();
                blocklist.replace(entries(std::slice::from_ref(&entry)));
                assert_eq!(open.revoked().is_cancelled(), is_refused, "{case}: {entry}");
                assert_eq!(blocklist.check(&chain).is_err(), is_refused, "{case}: {entry}");
            }
        }
    }

    #[test]
    fn entry_key_survives_round_trip() {
        let agent = AgentName::new("edge-1").unwrap();
        for (revoked, key) in [
            (Revoked::Certificate("AB".repeat(32)), "AB".repeat(32)),
            (Revoked::CaKey("AB".repeat(32)), format!("ca-key.{}", "AB".repeat(32))),
            (Revoked::Name(agent.clone()), "edge-1.removed".to_owned()),
            (Revoked::Agent(agent.clone(), start()), "edge-1.2026-11-21T12.00.00.123Z".to_owned()),
            (
                Revoked::Agent(agent, "2026-11-21T12:00:00Z".parse().unwrap()),
                "edge-1.2026-11-21T12.00.00Z".to_owned(),
            ),
        ] {
            assert_eq!(revoked.to_string(), key);
            assert_eq!(Revoked::parse(&key), Some(revoked));
        }
        for wrong in ["", "edge-1", "edge-1.", "edge-1.soon", "Edge.2026-11-21T12.00.00Z"] {
            assert_eq!(Revoked::parse(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn fingerprint_formats_of_tools_are_accepted() {
        let plain = "AB".repeat(32);
        let pairs = ["ab"; 32].join(":");
        assert_eq!(parse_fingerprint(&pairs).as_deref(), Some(plain.as_str()));
        assert_eq!(parse_fingerprint(&format!(" {plain}\n")).as_deref(), Some(plain.as_str()));
        assert_eq!(
            parse_fingerprint(&format!("sha256 Fingerprint={pairs}\n")).as_deref(),
            Some(plain.as_str())
        );
        for wrong in ["", "ab", &"zz".repeat(32), &"ab".repeat(33), "../../etc/passwd"] {
            assert_eq!(parse_fingerprint(wrong), None, "{wrong}");
        }
    }
}
