//! Revoked client certificates, and the open connections that use one.
//!
//! A certificate is checked and its connection registered under the same lock. So each connection is either refused or,
//! if its certificate is revoked later, ended.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;

use jiff::Timestamp;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::auth_rule::AuthRule;
use super::pki::{Certificate, Purpose};
use crate::model::AgentName;

/// Certificates that one entry revokes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Revoked {
    /// The certificate with this fingerprint, in the format of [`parse_fingerprint`].
    Certificate(String),
    /// The certificates with which the agent connects, if the first of them was issued until then. This includes renewed
    /// ones, whenever they were issued.
    Agent(AgentName, Timestamp),
}

impl Revoked {
    /// Reads the key of an entry: a fingerprint, or `AGENT.TIME` with dots instead of colons, which keys cannot have.
    pub fn parse(key: &str) -> Option<Self> {
        let of_agent = || {
            let (agent, time) = key.trim().split_once('.')?;
            Some(Self::Agent(AgentName::new(agent).ok()?, time.replacen('.', ":", 2).parse().ok()?))
        };
        parse_fingerprint(key).map(Self::Certificate).or_else(of_agent)
    }

    /// All certificates that an agent has had until `now`.
    pub fn agent_until(agent: AgentName, now: Timestamp) -> Self {
        Self::Agent(agent, Timestamp::from_millisecond(now.as_millisecond()).unwrap_or(now))
    }

    /// A certificate, and if it says that it is an agent's, also those renewed from the same one.
    pub fn family_of(certificate: &Certificate) -> Vec<Self> {
        let certificate_alone = Self::Certificate(certificate.fingerprint.clone());
        let Revocable { agents, since, .. } = certificate.into();
        let agents = agents.into_iter().filter(|_| certificate.has_purpose());
        [certificate_alone].into_iter().chain(agents.map(|agent| Self::Agent(agent, since))).collect()
    }

    pub fn includes(&self, certificate: &Revocable) -> bool {
        match self {
            Self::Certificate(fingerprint) => *fingerprint == certificate.fingerprint,
            Self::Agent(agent, until) => certificate.agents.contains(agent) && certificate.since <= *until,
        }
    }
}

/// The key of the entry.
impl fmt::Display for Revoked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Certificate(fingerprint) => f.write_str(fingerprint),
            Self::Agent(agent, time) => write!(f, "{agent}.{}", time.to_string().replace(':', ".")),
        }
    }
}

/// The properties of a certificate by which it can be revoked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revocable {
    fingerprint: String,
    /// The agent that `--auth` finds in it, and that of its common name. Empty if no agent can connect with it.
    agents: Vec<AgentName>,
    /// When the first of the agent's certificates was issued.
    since: Timestamp,
}

impl Revocable {
    fn new(certificate: &Certificate, rule: Option<&AuthRule>) -> Self {
        let by_rule = rule.and_then(|rule| rule.name_in_certificate(Some(certificate)).ok());
        let common_name = certificate.common_name.as_deref().and_then(|name| AgentName::new(name).ok());
        let common_name = common_name.filter(|_| certificate.check_purpose(Purpose::Agent).is_ok());
        let mut agents: Vec<AgentName> = by_rule.into_iter().chain(common_name).collect();
        agents.dedup();
        Self { fingerprint: certificate.fingerprint.clone(), agents, since: certificate.since() }
    }
}

/// For programs that do not know the principal's `--auth`.
impl From<&Certificate> for Revocable {
    fn from(certificate: &Certificate) -> Self {
        Self::new(certificate, None)
    }
}

/// Reasons by what they revoke.
pub type Entries = BTreeMap<Revoked, String>;

/// The reason why a certificate is revoked.
fn reason<'a>(entries: &'a Entries, certificate: &Revocable) -> Option<&'a String> {
    let Revocable { fingerprint, agents, since } = certificate;
    let of_agent = |agent: &AgentName| {
        let entry = |time| Revoked::Agent(agent.clone(), time);
        entries.range(entry(*since)..=entry(Timestamp::MAX)).next().map(|(_, reason)| reason)
    };
    entries.get(&Revoked::Certificate(fingerprint.clone())).or_else(|| agents.iter().find_map(of_agent))
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("client certificate {fingerprint} has been revoked{}", .reason.as_deref().map(|r| format!(" ({r})")).unwrap_or_default())]
pub struct RevokedCertificate {
    /// In the format of [`parse_fingerprint`].
    pub fingerprint: String,
    pub reason: Option<String>,
}

/// Revoked client certificates. Clones share the list.
#[derive(Clone, Debug, Default)]
pub struct Blocklist {
    state: Arc<Mutex<State>>,
    /// Finds the agent of a certificate.
    rule: Option<Arc<AuthRule>>,
}

#[derive(Debug, Default)]
struct State {
    blocked: Entries,
    /// Certificates and cancellation tokens of open connections, by connection number.
    connections: HashMap<u64, (Revocable, CancellationToken)>,
    next: u64,
}

impl State {
    fn check(&self, certificate: &Revocable) -> Result<(), RevokedCertificate> {
        let Some(reason) = reason(&self.blocked, certificate) else { return Ok(()) };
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
    /// An empty list. `rule` is the principal's `--auth`.
    pub fn new(rule: AuthRule) -> Self {
        Self { rule: Some(Arc::new(rule)), ..Self::default() }
    }

    pub fn check(&self, certificate: &Certificate) -> Result<(), RevokedCertificate> {
        let certificate = Revocable::new(certificate, self.rule.as_deref());
        self.state.lock().check(&certificate)
    }

    /// The time until which the certificates of an agent are revoked.
    pub fn revoked_until(&self, agent: &AgentName) -> Option<Timestamp> {
        let range = |time| Revoked::Agent(agent.clone(), time);
        let state = self.state.lock();
        let (last, _) = state.blocked.range(range(Timestamp::MIN)..=range(Timestamp::MAX)).next_back()?;
        if let Revoked::Agent(_, until) = last { Some(*until) } else { None }
    }

    /// Registers a connection that was opened with a certificate. The caller must end it when [`ConnectionGuard::revoked`] is
    /// cancelled.
    ///
    /// # Errors
    /// [`RevokedCertificate`] if the certificate is revoked.
    pub fn register_connection(
        &self,
        certificate: &Certificate,
    ) -> Result<ConnectionGuard, RevokedCertificate> {
        let certificate = Revocable::new(certificate, self.rule.as_deref());
        let mut state = self.state.lock();
        state.check(&certificate)?;
        state.next += 1;
        let (id, revoked) = (state.next, CancellationToken::new());
        state.connections.insert(id, (certificate, revoked.clone()));
        Ok(ConnectionGuard { state: Arc::clone(&self.state), id, revoked })
    }

    /// Replaces the whole list. Returns the number of connections that this ends.
    pub fn replace(&self, blocked: Entries) -> usize {
        let mut state = self.state.lock();
        let open = state.connections.values();
        let ended: Vec<CancellationToken> = open
            .filter(|(certificate, revoked)| {
                reason(&blocked, certificate).is_some() && !revoked.is_cancelled()
            })
            .map(|(_, revoked)| revoked.clone())
            .collect();
        state.blocked = blocked;
        drop(state);
        // The lock is released first, because a woken task may drop its registration at once, which takes the lock.
        ended.iter().for_each(CancellationToken::cancel);
        ended.len()
    }

    pub fn len(&self) -> usize {
        self.state.lock().blocked.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Registration of an open connection; removed when dropped.
#[derive(Debug)]
pub struct ConnectionGuard {
    state: Arc<Mutex<State>>,
    id: u64,
    revoked: CancellationToken,
}

impl ConnectionGuard {
    /// Cancelled when the certificate is revoked.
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

    fn entries(revoked: &[Revoked]) -> Entries {
        revoked.iter().map(|it| (it.clone(), "stolen".to_owned())).collect()
    }

    #[test]
    fn revocation_ends_connections_until_removed() {
        let blocklist = Blocklist::default();
        let (own, other) = (issued(0, &[]), issued(0, &[]));
        let register = |certificate: &Certificate| blocklist.register_connection(certificate);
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
        let open = blocklist.register_connection(&copy).unwrap();
        assert_eq!(blocklist.replace(entries(&Revoked::family_of(&renewed))), 1);
        assert!(open.revoked().is_cancelled());
        for (certificate, is_refused) in
            [(first, true), (renewed, true), (copy, true), (joined_again, false), (of_argo_cd, false)]
        {
            assert_eq!(blocklist.check(&certificate).is_err(), is_refused, "{certificate:?}");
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
            let open = blocklist.register_connection(&issued).unwrap();
            assert_eq!(blocklist.replace(entries(std::slice::from_ref(&revoked))), 1, "{rule}");
            assert!(open.revoked().is_cancelled() && blocklist.check(&issued).is_err(), "{rule}");
        }
    }

    #[test]
    fn revoked_agent_loses_older_unmarked_certificates() {
        let revoked = Revoked::agent_until(AgentName::new("edge-1").unwrap(), start() + 5 * DAY);
        let is_refused = |days| revoked.includes(&(&issued(days, &[])).into());
        assert!(is_refused(0) && is_refused(4) && !is_refused(6));
    }

    #[test]
    fn entry_key_survives_round_trip() {
        let agent = AgentName::new("edge-1").unwrap();
        for (revoked, key) in [
            (Revoked::Certificate("AB".repeat(32)), "AB".repeat(32)),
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
