//! Held deletions: copies that are kept until a user confirms their deletion.
//!
//! The principal lists them in a ConfigMap, and `tiphys deletions` writes the confirmations there.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tiphys_model::{AgentName, Kind, SourceUid};

use crate::earlier_releases::StoredListing;

/// Name of the ConfigMap, in the principal's namespace, with the held deletions and their confirmations.
pub const CONFIG_MAP: &str = "tiphys-held-deletions";
/// Name of the ConfigMap, in the principal's namespace, with the originals that this control plane has had. A principal of
/// another control plane does not trust a copy of it.
pub const KNOWN_ORIGINALS: &str = "tiphys-known-originals";
/// Key in [`CONFIG_MAP`] of the [`Listing`] in JSON. Written by the principal.
pub const LISTING: &str = "listing";
/// Key in [`CONFIG_MAP`] of the confirmations, one per line, see [`Confirmed`]. Written by `tiphys deletions confirm`.
pub const CONFIRMED: &str = "confirmed";
/// Maximum number of deletions in a [`Listing`]. Further ones are held all the same, and are counted in its `total`.
pub const MAX_LISTED: usize = 2000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Listing {
    /// Number of all held deletions, which can be larger than the list.
    pub total: usize,
    /// The first 2,000 held deletions, sorted by agent, kind, namespace and name.
    pub held: Vec<HeldDeletion>,
}

impl Listing {
    /// Serializes the list in a form that earlier releases can read. They fail on a reason or kind that they do not know, and
    /// would then carry out the held deletions.
    ///
    /// So optional kinds go into a list of their own, and the reasons of deleted originals are stored as `too-many`, with the
    /// exact reason in `decision`.
    pub fn to_json(&self) -> serde_json::Result<String> {
        let (optional, held) = self.held.iter().cloned().partition(|held| held.kind.is_optional());
        let mut listing: StoredListing<HeldDeletion> = StoredListing { total: self.total, held, optional };
        for held in listing.held.iter_mut().filter(|held| held.reason.is_decision()) {
            held.decision = Some(std::mem::replace(&mut held.reason, Reason::TooMany));
        }
        serde_json::to_string_pretty(&listing)
    }

    /// Reads the text that [`Self::to_json`] has written.
    ///
    /// # Errors
    /// If the text has the format of another version.
    pub fn parse(text: &str) -> serde_json::Result<Self> {
        let StoredListing { total, held, optional } = serde_json::from_str(text)?;
        let mut listing = Self { total, held: [held, optional].concat() };
        listing.held.sort_by(|one, other| (&one.agent, one.kind).cmp(&(&other.agent, other.kind)));
        for held in &mut listing.held {
            held.reason = held.decision.take().unwrap_or(held.reason);
        }
        Ok(listing)
    }
}

/// A copy whose original is gone, and which is kept until a user confirms its deletion.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct HeldDeletion {
    pub agent: AgentName,
    pub kind: Kind,
    /// The namespace that the resource has at the control plane.
    pub namespace: String,
    /// The name that the resource has at the control plane.
    pub name: String,
    /// The UID of the original. If an edit that removes keys is held instead of a deletion, `@` and the edit's resource version
    /// follow.
    pub uid: SourceUid,
    pub reason: Reason,
    /// When the principal began to hold the deletion.
    pub since: Timestamp,
    /// True if the copy is at the control plane, because the original was on the cluster of an autonomous agent.
    #[serde(default)]
    pub at_control_plane: bool,
    /// Only the list in the ConfigMap has this field. It has the exact reason there if `reason` is stored as `too-many`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub decision: Option<Reason>,
}

#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, schemars::JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum Reason {
    /// More originals were deleted at once than `--deletion-limit` allows.
    TooMany,
    /// The control plane has no such original, and no record of one.
    UnknownOriginal,
    /// `--allowed-namespaces` or `--destination-based-mapping` excludes the original, or its destination leads elsewhere,
    /// and users have not moved it there.
    NotServed,
    /// The original has the label `ignore-sync`.
    Ignored,
    /// `--label-selector` excludes the original.
    NotSelected,
    /// The original belongs to another agent.
    OtherAgent,
    /// The repository's AppProject does not exist at the control plane.
    NoProject,
    /// The AppProject was deleted or excludes the agent's cluster, but Applications of the agent use it.
    InUse,
    /// The agent is too old to delete the copy without its workload.
    OldAgent,
    /// The original belongs to an autonomous cluster, but the agent was started in managed mode.
    OtherMode,
    /// The deletion is older than the principal's record of deletions, or may have begun while its cluster had no Secret.
    Unrecorded,
    /// The CRD of the kind was deleted, with all resources.
    DefinitionDeleted,
    /// The fleet map was deleted, and the control plane has no other.
    LastKeys,
    /// The fleet map has no keys any more.
    Empty,
}

impl Reason {
    pub const ALL: [Self; 14] = [
        Self::TooMany,
        Self::UnknownOriginal,
        Self::NotServed,
        Self::Ignored,
        Self::NotSelected,
        Self::OtherAgent,
        Self::NoProject,
        Self::InUse,
        Self::OldAgent,
        Self::OtherMode,
        Self::Unrecorded,
        Self::DefinitionDeleted,
        Self::LastKeys,
        Self::Empty,
    ];

    /// Returns true if the original was really deleted, and the principal has decided to hold that deletion. For the other
    /// reasons, the original is merely missing, or may exist elsewhere.
    pub fn is_decision(self) -> bool {
        match self {
            Self::TooMany | Self::Unrecorded | Self::DefinitionDeleted | Self::LastKeys => true,
            Self::UnknownOriginal
            | Self::NotServed
            | Self::Ignored
            | Self::NotSelected
            | Self::OtherAgent
            | Self::NoProject
            | Self::InUse
            | Self::OldAgent
            | Self::OtherMode
            | Self::Empty => false,
        }
    }

    /// Returns the name of the reason in metric labels and in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::TooMany => "too-many",
            Self::UnknownOriginal => "unknown-original",
            Self::NotServed => "not-served",
            Self::Ignored => "ignored",
            Self::NotSelected => "not-selected",
            Self::OtherAgent => "other-agent",
            Self::NoProject => "no-project",
            Self::InUse => "in-use",
            Self::OldAgent => "old-agent",
            Self::OtherMode => "other-mode",
            Self::Unrecorded => "unrecorded",
            Self::DefinitionDeleted => "definition-deleted",
            Self::LastKeys => "last-keys",
            Self::Empty => "empty",
        }
    }

    /// Returns a message that tells users why the deletion is held, and how to resolve it.
    pub fn message(self) -> String {
        format!("{}: {}", self.cause(), self.remedy())
    }

    /// Tells users why the deletion is held.
    pub fn cause(self) -> &'static str {
        match self {
            Self::TooMany => {
                "more workloads, credentials or keys were deleted at once than the deletion limit allows"
            }
            Self::UnknownOriginal => {
                "the control plane does not have the original and has not seen its deletion"
            }
            Self::NotServed => {
                "the principal's --allowed-namespaces or --destination-based-mapping excludes the original, or its destination \
                 leads to no agent, or to another one since a cluster Secret changed"
            }
            Self::Ignored => "the original has the label argocd-agent.argoproj-labs.io/ignore-sync",
            Self::NotSelected => "the principal's --label-selector excludes the original",
            Self::OtherAgent => "the original belongs to another agent",
            Self::NoProject => "the AppProject of the repository is not at the control plane",
            Self::InUse => {
                "the AppProject was deleted or excludes this cluster, but Applications there use it and cannot be synced"
            }
            Self::OldAgent => {
                "the agent is an argocd-agent or an older release, which would also delete the workload"
            }
            Self::OtherMode => {
                "the agent's cluster owns the resource, but the agent was started in managed mode"
            }
            Self::Unrecorded => {
                "the deletion may have begun while the cluster Secret was missing, or before the principal began its present \
                 record, in ConfigMap tiphys-known-originals"
            }
            Self::DefinitionDeleted => {
                "the CRD of its kind was deleted at the control plane, and all resources with it"
            }
            Self::LastKeys => {
                "the last ConfigMaps with fleet-wide keys were deleted, perhaps with their namespace"
            }
            Self::Empty => "the ConfigMap at the control plane has no keys",
        }
    }

    /// Tells users how to resolve the hold.
    pub fn remedy(self) -> &'static str {
        match self {
            Self::TooMany => {
                "confirm or cancel the deletion. An AppProject with the annotation tiphys.io/deletion-limit has a limit of its \
                 own, and none with \"0\""
            }
            Self::UnknownOriginal => "restore the original, or confirm the deletion",
            Self::NotServed => {
                "correct the option, the destination or the Secret. For a repository on a cluster with --repo-server-port: run \
                 `tiphys agent upgrade NAME --rendering control-plane`"
            }
            Self::Ignored => "remove the label",
            Self::NotSelected => "correct the option or the labels",
            Self::OtherAgent => "check that this cluster has the certificate of its own agent",
            Self::NoProject => "create it",
            Self::InUse => {
                "delete them, give them another AppProject, create the project again, or allow the cluster"
            }
            Self::OldAgent => "upgrade the agent",
            Self::OtherMode => {
                "start it with --agent-mode autonomous, or confirm that it is managed from now on"
            }
            Self::Unrecorded => "confirm the deletion if it is intended",
            Self::DefinitionDeleted => {
                "run `tiphys deletions cancel`, install the CRD and create the originals again; or confirm the deletion"
            }
            Self::LastKeys => "create them again, or confirm the deletion",
            Self::Empty => "fill it again, or confirm the deletion",
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Names the copies whose deletion a user has confirmed. As text, it is `UID` or `UID agent=NAME`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(into = "String", try_from = "String")]
pub struct Confirmation {
    /// The UID of the copies' original.
    pub uid: SourceUid,
    /// The agent whose copy may be deleted, or `None` for the copies of all agents.
    pub agent: Option<AgentName>,
}

impl Confirmation {
    pub fn new(uid: &SourceUid, agent: Option<&AgentName>) -> Self {
        Self { uid: uid.clone(), agent: agent.cloned() }
    }

    /// Returns the two confirmations that apply to an agent's copy: the one for this agent, and the one for all agents.
    pub fn of_copy(uid: &SourceUid, agent: &AgentName) -> [Self; 2] {
        [Self::new(uid, Some(agent)), Self::new(uid, None)]
    }
}

impl From<Confirmation> for String {
    fn from(Confirmation { uid, agent }: Confirmation) -> Self {
        agent.map_or_else(|| uid.0.clone(), |agent| format!("{} agent={agent}", uid.0))
    }
}

/// Parses `UID` or `UID agent=NAME`, and ignores other words. An invalid name is an error, because a confirmation without a name
/// would apply to all agents.
impl TryFrom<String> for Confirmation {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let mut words = text.split_whitespace();
        let uid = SourceUid(words.next().ok_or("the UID is missing")?.to_owned());
        let agent = words.find_map(|word| word.strip_prefix("agent=")).map(AgentName::new).transpose();
        Ok(Self { uid, agent: agent.map_err(|_| "the agent's name is invalid")? })
    }
}

/// Confirmations, each with the reasons that its copies were listed with when a user confirmed them. In the ConfigMap, a new
/// confirmation has no reasons until the principal adds them.
pub type Confirmed = BTreeMap<Confirmation, BTreeSet<Reason>>;

/// Returns the confirmations for exactly these copies, each limited to its agent and with the reasons for which it is held.
/// They stand for the list that a user was shown, and are not stored here.
pub fn shown<'a>(held: impl IntoIterator<Item = &'a HeldDeletion>) -> Confirmed {
    let mut shown = Confirmed::new();
    for held in held {
        shown.entry(Confirmation::new(&held.uid, Some(&held.agent))).or_default().insert(held.reason);
    }
    shown
}

/// Returns all confirmations that would match a deletion in this list: those for one agent, and those for all.
pub fn possible(listed: &[HeldDeletion]) -> Confirmed {
    let mut possible = shown(listed);
    for held in listed {
        possible.entry(Confirmation::new(&held.uid, None)).or_default().insert(held.reason);
    }
    possible
}

/// Parses the text under the key [`CONFIRMED`]. Blank lines, comments and invalid lines are ignored.
pub fn parse_confirmed(text: &str) -> Confirmed {
    let reason_named = |word: &str| Reason::ALL.into_iter().find(|reason| reason.as_str() == word);
    let mut confirmed = Confirmed::new();
    for line in text.lines().map(str::trim).filter(|line| !line.starts_with('#')) {
        if let Ok(confirmation) = Confirmation::try_from(line.to_owned()) {
            confirmed.insert(confirmation, line.split_whitespace().filter_map(reason_named).collect());
        }
    }
    confirmed
}

pub fn write_confirmed(confirmed: &Confirmed) -> String {
    let line = |(confirmation, reasons): (&Confirmation, &BTreeSet<Reason>)| {
        let reasons: String = reasons.iter().map(|reason| format!(" {reason}")).collect();
        format!("{}{reasons}\n", String::from(confirmation.clone()))
    };
    confirmed.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_is_written_by_its_name() {
        for reason in Reason::ALL {
            assert_eq!(serde_json::to_value(reason).unwrap(), reason.as_str());
        }
    }

    #[test]
    fn stored_listing_uses_reasons_of_first_release() {
        let held = |reason| HeldDeletion {
            agent: AgentName::new("edge").unwrap(),
            kind: Kind::Application,
            namespace: "edge".to_owned(),
            name: "a".to_owned(),
            uid: SourceUid("u".to_owned()),
            reason,
            since: Timestamp::UNIX_EPOCH,
            at_control_plane: false,
            decision: None,
        };
        let mut listing = Listing { total: 15, held: Reason::ALL.map(held).into() };
        listing.held.push(HeldDeletion { kind: Kind::FleetKeys, ..held(Reason::LastKeys) });
        let stored = listing.to_json().unwrap();
        assert!(
            !serde_json::from_str::<serde_json::Value>(&stored).unwrap()["held"]
                .to_string()
                .contains("FleetKeys")
        );
        assert!(
            !stored.contains(r#""reason": "unrecorded""#) && stored.contains(r#""reason": "other-mode""#)
        );
        assert_eq!(Listing::parse(&stored).unwrap(), listing);
    }

    #[test]
    fn edited_confirmations_are_parsed() {
        let confirmed = parse_confirmed("a\r\n\n  b ignored too-many \n# c\n");
        assert_eq!(write_confirmed(&confirmed), "a\nb too-many ignored\n");
        assert_eq!(parse_confirmed(&write_confirmed(&confirmed)), confirmed);
    }
}
