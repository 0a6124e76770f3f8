//! The stored form of the registry of agents: ConfigMaps in the principal's namespace, with an [`Entry`] in JSON for each agent.
//!
//! The number of these ConfigMaps is fixed, because an RBAC role can name objects, but not a prefix.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, ResourceExt as _};
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tiphys_kube::compare_and_swap;
use tiphys_model::AgentName;
use tiphys_model::argocd::label::{AGENT_NAME, RENEW_EXPIRED_FOR, SECRET_TYPE};
use tiphys_model::versions::Versions;

pub use crate::earlier_releases::LEGACY_CLUSTERS;

/// The label of the registry's ConfigMaps.
pub const LABEL: &str = "tiphys.io/agent-registry";
/// Number of ConfigMaps over which the agents' entries are spread. Together they just hold 50,000 entries with the longest
/// names, even if all agents were replaced and refused. In that case, no room is left for their versions and Secrets.
const SHARDS: u8 = 16;
/// The size of a ConfigMap's keys and values up to which it keeps all versions and outages. Kubernetes refuses more than 1 MiB.
const MAX_SHARD_BYTES: usize = 1000 << 10;
/// The number of past outages in an entry.
const MAX_OUTAGES: usize = 5;
/// The number of clusters that an entry remembers from before the one that was replaced last.
const MAX_REPLACED_EARLIER: usize = 20;
/// The length of [`SecretIdentity::cluster`] before it is written in hex.
const HASH_BYTES: usize = 12;
/// While a refused agent keeps trying, a principal renews the refusal in the registry this often.
pub const REFUSAL_INTERVAL: SignedDuration = SignedDuration::from_mins(5);

pub type Entries = BTreeMap<AgentName, Entry>;

/// The registry's record of one agent: whether it was accepted, which cluster it runs on, the versions there, its outages, and
/// why it was last refused.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Entry {
    /// True once a principal has accepted the agent. It stays false for an agent that was only ever refused.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub accepted: bool,
    /// True if the agent has had a cluster Secret, and so may not connect without one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub registered: bool,
    /// The cluster Secret that counts for the agent, or did when it had one. It is `None` until the agent has connected. Like the
    /// versions, it can be dropped, and is stored again at the next connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret: Option<SecretIdentity>,
    /// Identifies the agent's cluster by the UID of its namespace `kube-system`. Other clusters are refused under this name,
    /// unless a user allows a replacement. While it is `None`, any cluster is admitted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// The versions that the agent has last reported. They are dropped if the ConfigMap is full, or if a principal of an
    /// earlier release writes the entry.
    #[serde(skip_serializing_if = "Versions::is_empty")]
    pub versions: Versions,
    /// When the agent's last session has ended. It is stored after a few seconds, and is removed when the agent connects. Earlier
    /// releases store it only for a cluster with a grace period of its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disconnected: Option<Timestamp>,
    /// The last outages that have ended, the oldest first. Like the versions, they can be dropped.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub outages: Vec<Outage>,
    /// The UID of the cluster that had this agent's name before the present one, and whose agent may still run. It is `None`
    /// if no cluster was ever replaced.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced: Option<String>,
    /// The UIDs of the clusters before that one, the oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub replaced_earlier: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub succession: Option<Succession>,
    /// Until this time, the first other cluster that connects takes over the agent's name, unless it was
    /// replaced itself. It is `None` if no user has announced a replacement.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replace_until: Option<Timestamp>,
    /// The UIDs that a user has approved after a refusal: of clusters that may take over the agent's name, and of other
    /// control planes from which its cluster may move here.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub approved: BTreeSet<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refused: Option<Refusal>,
}

impl Entry {
    /// Returns the agent's refusal, or `None` if it has none, or if that was not renewed for ten minutes, as when the agent
    /// has stopped trying.
    pub fn refusal(&self, now: Timestamp) -> Option<&Refusal> {
        self.refused.as_ref().filter(|refusal| now.duration_since(refusal.at) < 2 * REFUSAL_INTERVAL)
    }

    /// Returns true if this cluster may use the agent's name: it is the known or an approved one, or it is no predecessor, and
    /// the name is free or a replacement is expected.
    pub fn admits(&self, cluster: &str, now: Timestamp) -> bool {
        let is_open = self.cluster.is_none() || self.replace_until.is_some_and(|until| now < until);
        self.cluster.as_deref() == Some(cluster)
            || self.approved.contains(cluster)
            || (is_open && !self.is_predecessor(cluster))
    }

    /// Returns true if this cluster has lost the agent's name to another one.
    pub fn is_predecessor(&self, cluster: &str) -> bool {
        self.replaced.iter().chain(&self.replaced_earlier).any(|former| former == cluster)
    }

    /// Returns true if this cluster would take the name from another one, or take it back.
    pub fn is_replaced_by(&self, cluster: &str) -> bool {
        match &self.cluster {
            Some(known) => known != cluster,
            None => self.is_predecessor(cluster),
        }
    }

    /// Gives the agent's name to this cluster. The one that has had it becomes a predecessor.
    pub fn replace_by(&mut self, cluster: &str) {
        self.replace_until = None;
        self.replaced.take_if(|former| former == cluster);
        self.replaced_earlier.retain(|former| former != cluster);
        if let Some(former) = self.cluster.replace(cluster.to_owned()).filter(|former| former != cluster) {
            self.replaced_earlier.extend(self.replaced.replace(former));
            self.replaced_earlier.drain(..self.replaced_earlier.len().saturating_sub(MAX_REPLACED_EARLIER));
            self.versions = Versions::default();
        }
    }

    /// Returns true if a certificate that was first issued at this time is that of a predecessor. It is false while a user has
    /// approved the return of one, which can only be told from the others after its login.
    pub fn is_superseded(&self, issued: Timestamp) -> bool {
        self.succession.is_some_and(|succession| issued <= succession.at && issued != succession.issued)
            && !self.approved.iter().any(|cluster| self.is_predecessor(cluster))
    }

    /// Forgets the past of an agent that has lost its cluster Secret and has left. The name stays with its cluster, because the
    /// Secret may be restored.
    pub fn forget_sessions(&mut self) {
        self.accepted = false;
        self.versions = Versions::default();
        self.disconnected = None;
        self.outages.clear();
        self.refused.take_if(|refusal| refusal.reason != RefusalReason::SecretGone);
    }

    /// Frees the name for another cluster. The entry keeps only what is needed to refuse the former ones, and to go on
    /// ignoring the Secrets of others.
    pub fn free_name(&mut self) {
        let Self { secret, replaced, replaced_earlier, succession, refused, .. } = std::mem::take(self);
        let refused = refused.filter(|refusal| refusal.reason == RefusalReason::SecretGone);
        *self = Self {
            registered: true,
            secret: secret.map(|secret| SecretIdentity { was_direct: false, ..secret }),
            replaced,
            replaced_earlier,
            succession,
            refused,
            ..Self::default()
        };
    }

    /// Ends the present outage, and keeps it among the past ones. One that overlaps those, or ends before it begins, is not kept:
    /// it is known already, or another principal has taken a connected agent for disconnected.
    pub fn end_outage(&mut self, outage: Outage) {
        self.disconnected = None;
        let is_new = self.outages.last().is_none_or(|last| last.until <= outage.since);
        if is_new && outage.since < outage.until {
            self.outages.push(outage);
            self.outages.drain(..self.outages.len().saturating_sub(MAX_OUTAGES));
        }
    }

    /// Marks the agent as accepted with the `cluster` that [`LEGACY_CLUSTERS`] has for it. Does nothing if that has none.
    pub fn overlay(&mut self, cluster: Option<&String>) {
        if let Some(cluster) = cluster {
            self.accepted = true;
            self.cluster = Some(cluster.clone());
        }
    }
}

/// What the registry remembers of a cluster Secret, to find it or its successor among several that name the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretIdentity {
    /// The name of the Secret.
    pub name: String,
    /// The AppProject that the cluster is scoped to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// A hash of the cluster's name and URL. The URL itself may contain credentials.
    pub cluster: String,
    /// True if the agent was a candidate for this cluster. It is one again if the Secret loses all that names the agent, because
    /// the control plane's application controller then deploys.
    #[serde(default, rename = "wasDirect", skip_serializing_if = "std::ops::Not::not")]
    pub was_direct: bool,
}

impl SecretIdentity {
    /// `cluster` and `server` are the entries `name` and `server` of the Secret `name`.
    pub fn new(name: &str, project: Option<&str>, cluster: &str, server: &str) -> Self {
        let digest = Sha256::digest(json!([cluster, server]).to_string());
        let hash = digest.iter().take(HASH_BYTES).map(|byte| format!("{byte:02x}")).collect();
        Self { name: name.to_owned(), project: project.map(str::to_owned), cluster: hash, was_direct: false }
    }

    /// Returns true if `other` is this Secret after an edit, or a copy of it under another name.
    pub fn is_same_as(&self, other: &Self) -> bool {
        self.name == other.name || (self.project == other.project && self.cluster == other.cluster)
    }
}

/// The last change of the cluster that has an agent's name. It revokes the certificates from before, except the successor's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Succession {
    pub at: Timestamp,
    /// When the successor's certificate was first issued, which its renewals repeat.
    pub issued: Timestamp,
}

/// A time during which an agent was connected to no principal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outage {
    pub since: Timestamp,
    pub until: Timestamp,
}

/// Says why and when a principal has last refused an agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    pub reason: RefusalReason,
    /// UID of the refused cluster, or of the other control plane whose copies it has. It is `None` for reasons that concern
    /// neither, and such a refusal cannot be approved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other: Option<String>,
    pub at: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RefusalReason {
    /// The agent's name belongs to another cluster than the one that connects.
    OtherCluster,
    /// The cluster that connects had the name before, and another one has replaced it.
    ReplacedCluster,
    /// The agent's cluster has copies of Applications from another control plane.
    OtherControlPlane,
    /// The agent's cluster has copies that were made for an agent of another name.
    OtherAgent,
    /// Only one of agent and principal has `--destination-based-mapping`.
    OtherMapping,
    /// The agent runs in managed mode although the control plane shows its cluster as autonomous, or in autonomous mode
    /// although its cluster has copies of this control plane's Applications.
    OtherMode,
    /// The agent runs in another namespace of its cluster than the one that has its copies from this control plane.
    OtherNamespace,
    /// The cluster's AppProjects would lose the restrictions of global projects, because `argocd-cm` at the control plane is
    /// missing or invalid.
    UnknownGlobalProjects,
    /// The agent's name is on the blocklist.
    Removed,
    /// The agent has had a cluster Secret, and has none now.
    SecretGone,
    /// The agent has never had a cluster Secret, and the principal has `--require-registration`.
    NotRegistered,
    /// The certificate is that of a person in `--resource-proxy-operators`.
    OperatorCertificate,
    CertificateExpired,
    CertificateRevoked,
    /// The password file no longer has the agent.
    PasswordWithdrawn,
    /// A reason that a newer principal has written, and that this version does not know.
    #[serde(other)]
    Unknown,
}

impl RefusalReason {
    /// Returns the cause and the remedy in one line. The logs of principal and agent have the details.
    pub fn message(self, agent: &AgentName) -> String {
        let approve = format!("`tiphys agent approve {agent}`");
        let confirm = format!("`tiphys deletions confirm --agent {agent}`");
        match self {
            Self::OtherCluster => format!("another cluster had this name: if the new one replaces it, run {approve}"),
            Self::ReplacedCluster => {
                format!("only the cluster that was replaced connects: look at the agent of the new one, or to go back, run {approve}")
            }
            Self::OtherControlPlane => {
                format!("its cluster has copies of another control plane: if it has moved here, run {approve}")
            }
            Self::OtherAgent => {
                format!("its cluster has another agent's copies: correct its certificate, or if it was renamed, run {confirm}")
            }
            Self::OtherMapping => "--destination-based-mapping is set on one side only: set it on both, or neither".to_owned(),
            Self::OtherMode => "it was started in the other mode: correct its --agent-mode".to_owned(),
            Self::OtherNamespace => "its copies are in another namespace: correct its --namespace".to_owned(),
            Self::UnknownGlobalProjects => {
                "its cluster has restrictions of global projects, and argocd-cm here is missing or invalid: restore it".to_owned()
            }
            Self::Removed => format!("it was deleted or blocked: uninstall it, or if that was a mistake, run `tiphys blocklist tls remove --agent {agent}`"),
            Self::SecretGone => format!(
                "its cluster Secret is gone, is ignored, or lacks the label {SECRET_TYPE}=cluster or {AGENT_NAME}={agent}: correct or restore that, or if there is none, run `tiphys agent create {agent}` with its labels; to remove the agent, run `tiphys agent delete {agent}`"
            ),
            Self::NotRegistered => {
                format!("it has no cluster Secret, which --require-registration demands: run `tiphys agent create {agent}`")
            }
            Self::OperatorCertificate => {
                "its certificate is that of a person in --resource-proxy-operators: give the agent a name of its own".to_owned()
            }
            Self::CertificateExpired => format!(
                "its certificate has expired: have its issuer renew it, which Tiphys does if the cluster Secret has the label {RENEW_EXPIRED_FOR}=8760h"
            ),
            Self::CertificateRevoked => {
                format!(
                    "only a revoked certificate, or one of a revoked CA, connects: if the agent was deleted or blocked by mistake, run `tiphys blocklist tls remove --agent {agent}`; otherwise, unless that is a former cluster, run `tiphys agent add {agent}`"
                )
            }
            Self::PasswordWithdrawn => "the password file no longer has this user: add it again, or delete the agent".to_owned(),
            Self::Unknown => "see the agent's log".to_owned(),
        }
    }
}

/// Returns the names of all ConfigMaps of the registry.
pub fn shards() -> impl Iterator<Item = String> {
    (0..SHARDS).map(shard_name)
}

/// Returns the name of the ConfigMap that has an agent's entry.
pub fn shard_of(agent: &AgentName) -> String {
    shard_name(Sha256::digest(agent.as_str())[0] % SHARDS)
}

fn shard_name(number: u8) -> String {
    format!("tiphys-agents-{number:x}")
}

/// Returns the entries in one ConfigMap. Unreadable ones are left out, and are written again when their agents connect.
pub fn entries(map: &ConfigMap) -> Entries {
    let entry = |(name, text): (&String, &String)| {
        Some((AgentName::new(name).ok()?, serde_json::from_str(text).ok()?))
    };
    map.data.iter().flatten().filter_map(entry).collect()
}

/// Calls `change` for the entry of each of `agents` in `map`, or in a new ConfigMap if that is `None`, and returns the result
/// without writing it. A missing or unreadable entry starts empty, and one that ends up empty is removed.
pub fn change<'a>(
    map: Option<ConfigMap>,
    agents: impl IntoIterator<Item = &'a AgentName>,
    mut change: impl FnMut(&AgentName, &mut Entry),
) -> ConfigMap {
    let mut map = map.unwrap_or_default();
    map.labels_mut().insert(LABEL.to_owned(), "true".to_owned());
    let data = map.data.get_or_insert_default();
    for agent in agents {
        let stored = data.remove(agent.as_str()).and_then(|text| serde_json::from_str(&text).ok());
        let mut entry: Entry = stored.unwrap_or_default();
        change(agent, &mut entry);
        if entry != Entry::default() {
            data.insert(agent.to_string(), json!(entry).to_string());
        }
    }
    // These fields only inform, so they must not keep the API server from storing which cluster owns a name.
    shorten_until_fitting(data, |entry| Entry { outages: Vec::new(), ..entry });
    shorten_until_fitting(data, |entry| Entry { versions: Versions::default(), disconnected: None, ..entry });
    // Without this field, the Secret that counts is chosen as for an agent that has never connected.
    shorten_until_fitting(data, |entry| Entry { secret: None, ..entry });
    // The last resort is to forget clusters that have left, which matters less than to record those that run.
    shorten_until_fitting(data, |entry| Entry { replaced_earlier: Vec::new(), succession: None, ..entry });
    shorten_until_fitting(data, |entry| if entry.accepted { entry } else { Entry::default() });
    data.retain(|_, text| text != "{}");
    map.data.take_if(|data| data.is_empty());
    map
}

/// Applies `shorten` to as many entries as it takes to fit [`MAX_SHARD_BYTES`].
fn shorten_until_fitting(data: &mut BTreeMap<String, String>, shorten: fn(Entry) -> Entry) {
    let mut size: usize = data.iter().map(|(name, text)| name.len() + text.len()).sum();
    for text in data.values_mut() {
        if size <= MAX_SHARD_BYTES {
            return;
        }
        let Ok(entry) = serde_json::from_str::<Entry>(text) else { continue };
        let shorter = json!(shorten(entry)).to_string();
        size = size - text.len() + shorter.len();
        *text = shorter;
    }
}

/// Reads the entry of one agent from the API server. It is empty if the agent is unknown.
///
/// # Errors
/// If the API server is unavailable or refuses.
pub async fn read(maps: &Api<ConfigMap>, agent: &AgentName) -> Result<Entry, kube::Error> {
    let shard = shard_of(agent);
    let (shard, legacy) = tokio::try_join!(maps.get_opt(&shard), maps.get_opt(LEGACY_CLUSTERS))?;
    let mut entry = shard.and_then(|map| entries(&map).remove(agent)).unwrap_or_default();
    entry.overlay(legacy.as_ref().and_then(|map| map.data.as_ref()?.get(agent.as_str())));
    Ok(entry)
}

/// Changes the entry of one agent by compare-and-swap, so `edit` may run several times. An unknown agent starts with an empty
/// entry. The ConfigMap of earlier releases, whose cluster takes precedence in `read`, is neither read nor changed.
///
/// # Errors
/// If the API server is unavailable or refuses.
pub async fn update(
    maps: &Api<ConfigMap>,
    agent: &AgentName,
    edit: impl Fn(&mut Entry),
) -> Result<(), kube::Error> {
    let change = |map| Some(change(map, [agent], |_, entry| edit(entry)));
    compare_and_swap::update(maps, &shard_of(agent), change).await.map(drop)
}

#[cfg(test)]
mod tests {
    use tiphys_model::versions::MAX_VERSION_BYTES;

    use super::*;

    fn replaced_entry() -> Entry {
        let uid = || Some("0".repeat(36));
        Entry { accepted: true, registered: true, cluster: uid(), replaced: uid(), ..Entry::default() }
    }

    fn refusal() -> Option<Refusal> {
        let at = "2026-01-01T00:00:00Z".parse().unwrap();
        Some(Refusal { reason: RefusalReason::OtherControlPlane, other: Some("0".repeat(36)), at })
    }

    #[test]
    fn fifty_thousand_agents_with_versions_fit() {
        let versions = Versions {
            agent: "10.10.10-rc.10".to_owned(),
            argocd: "v10.10.10-rc10".to_owned(),
            kubernetes: "v1.100.10".to_owned(),
        };
        assert_fit(50_000, &Entry { versions, ..replaced_entry() });
    }

    #[test]
    fn fifty_thousand_refused_agents_fit() {
        assert_fit(50_000, &Entry { refused: refusal(), ..replaced_entry() });
    }

    #[test]
    fn full_config_map_drops_versions_but_no_entry() {
        let versions = Versions { agent: "9".repeat(MAX_VERSION_BYTES), ..Versions::default() };
        let largest = Entry { versions, refused: refusal(), ..replaced_entry() };
        let agents: Vec<AgentName> = (0..50_000 / usize::from(SHARDS))
            .map(|number| AgentName::new(format!("{number:063}")).unwrap())
            .collect();
        let map = change(None, &agents, |_, entry| entry.clone_from(&largest));

        let size: usize = map.data.iter().flatten().map(|(name, text)| name.len() + text.len()).sum();
        assert!(size <= MAX_SHARD_BYTES, "{size}");
        let stored = entries(&map);
        assert_eq!(stored.values().filter(|entry| entry.cluster == largest.cluster).count(), agents.len());
        assert!(stored.values().any(|entry| *entry == largest), "all versions are gone");
    }

    fn outage(since: i64, until: i64) -> Outage {
        let at = |second| Timestamp::from_second(second).unwrap();
        Outage { since: at(since), until: at(until) }
    }

    #[test]
    fn full_config_map_drops_outages_before_versions() {
        let versions = Versions { agent: "0.1.0".to_owned(), ..Versions::default() };
        let largest = Entry { versions, outages: vec![outage(1, 2); MAX_OUTAGES], ..replaced_entry() };
        let agents: Vec<AgentName> = (0..50_000 / usize::from(SHARDS))
            .map(|number| AgentName::new(format!("{number:063}")).unwrap())
            .collect();
        let stored = entries(&change(None, &agents, |_, entry| entry.clone_from(&largest)));
        assert!(stored.values().all(|entry| entry.versions == largest.versions));
        assert!(stored.values().any(|entry| entry.outages.is_empty()));
    }

    #[test]
    fn entry_keeps_the_last_outages_once_each() {
        let mut entry = Entry { disconnected: Some(Timestamp::UNIX_EPOCH), ..Entry::default() };
        for ended in [outage(10, 20), outage(10, 20), outage(15, 25), outage(40, 30)] {
            entry.end_outage(ended);
        }
        assert_eq!(entry, Entry { outages: vec![outage(10, 20)], ..Entry::default() });

        for since in [100, 200, 300, 400, 500] {
            entry.end_outage(outage(since, since + 10));
        }
        assert_eq!((entry.outages.len(), entry.outages[0]), (MAX_OUTAGES, outage(100, 110)));
    }

    /// Asserts that the ConfigMaps hold this entry for that many agents with the longest names.
    fn assert_fit(agents: usize, entry: &Entry) {
        let (length, mut sizes) = (json!(entry).to_string().len(), BTreeMap::<String, usize>::new());
        for agent in (0..agents).map(|number| AgentName::new(format!("{number:063}")).unwrap()) {
            *sizes.entry(shard_of(&agent)).or_default() += agent.as_str().len() + length;
        }
        assert!(sizes.keys().cloned().eq(shards()));
        assert!(sizes.values().all(|size| *size < MAX_SHARD_BYTES), "{sizes:?}");
    }

    #[test]
    fn no_predecessor_takes_the_name_without_approval() {
        let now = Timestamp::UNIX_EPOCH;
        let mut entry = Entry::default();
        for cluster in ["first", "second", "third"] {
            entry.replace_by(cluster);
        }
        let admitted = |entry: &Entry| ["first", "second", "third", "new"].map(|it| entry.admits(it, now));
        assert_eq!(admitted(&entry), [false, false, true, false]);
        entry.replace_until = Some(Timestamp::MAX);
        assert_eq!(admitted(&entry), [false, false, true, true]);
        entry.free_name();
        assert_eq!(admitted(&entry), [false, false, true, true]);
        entry.approved.insert("first".to_owned());
        assert_eq!(admitted(&entry), [true, false, true, true]);
    }

    #[test]
    fn succession_revokes_earlier_certificates_but_its_own() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let mut entry =
            Entry { succession: Some(Succession { at: at(30), issued: at(20) }), ..replaced_entry() };
        assert_eq!([10, 20, 25, 40].map(|it| entry.is_superseded(at(it))), [true, false, true, false]);
        entry.approved.extend(entry.replaced.clone());
        assert!(!entry.is_superseded(at(10)));
    }

    #[test]
    fn entry_without_sessions_admits_only_its_cluster() {
        let mut entry = replaced_entry();
        entry.forget_sessions();
        assert!(!entry.accepted);
        assert!(!entry.admits("a copy", Timestamp::UNIX_EPOCH));
    }

    #[test]
    fn stored_secret_identity_stays_the_same() {
        let identity = SecretIdentity::new("cluster-edge", Some("shop"), "edge", "https://edge");
        let stored =
            json!({"name": "cluster-edge", "project": "shop", "cluster": "e3737aa4bdf3f3a45e002e9a"});
        assert_eq!(json!(identity), stored);
    }

    #[test]
    fn stored_form_stays_readable() {
        let agent = AgentName::new("edge-1").unwrap();
        assert_eq!(shard_of(&agent), "tiphys-agents-f");
        let text = r#"{"accepted":true,"cluster":"a","later":1,"refused":{"reason":"later","at":"2026-01-01T00:00:00Z"}}"#;
        let data = [("edge-1", text), ("edge-2", "{")].map(|(key, text)| (key.to_owned(), text.to_owned()));
        let entries = entries(&ConfigMap { data: Some(data.into()), ..ConfigMap::default() });
        let entry = &entries[&agent];
        assert_eq!((entries.len(), entry.cluster.as_deref()), (1, Some("a")));
        assert_eq!(entry.refused.as_ref().unwrap().reason, RefusalReason::Unknown);
    }
}
