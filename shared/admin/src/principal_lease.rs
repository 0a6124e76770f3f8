//! The Leases by which the principals of a control plane find each other, and operators find the principals.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use kube::ResourceExt as _;
use serde::{Deserialize, Serialize};

/// The label of the principals' Leases.
pub const LABEL: &str = "tiphys.io/principal";
pub const NAME_PREFIX: &str = "tiphys-principal-";
/// Annotation with the principal's address and certificate, signed so that other principals can trust them.
pub const IDENTITY: &str = "tiphys.io/principal-identity";
/// Annotation with the address for other principals.
pub const ADDRESS: &str = "tiphys.io/principal-address";
/// Annotation on a principal's Lease with the number of agents that are connected to that principal, not to all of them.
pub const AGENTS: &str = "tiphys.io/connected-agents";
/// Annotation with the [`Options`], in JSON.
pub const OPTIONS: &str = "tiphys.io/principal-options";
/// Prefix of annotations that move an agent to the principal of the Lease. The rest is the agent's name, and the value is
/// different for each request. The next renewal of the Lease removes them.
pub const MOVE_PREFIX: &str = "move.tiphys.io/";
/// How often a principal renews its Lease.
pub const RENEWAL: Duration = Duration::from_secs(10);
/// A principal that has not renewed its Lease for this long is shown as `gone`, and the other principals delete that Lease.
pub const EXPIRY: Duration = Duration::from_secs(60);
/// The [`Principal::state`] of a principal that renews its Lease on time.
pub const RUNNING: &str = "running";
/// The [`Principal::state`] of a principal whose Lease has expired.
const GONE: &str = "gone";

/// The values of the options that all principals of a control plane should share, by flag.
pub type Options = BTreeMap<String, String>;

/// Describes the options for which two principals have different values, or returns `None` if they agree. An option that only
/// one of them lists, for example because it runs a newer release, is no difference.
pub fn differences(one: &Options, other: &Options) -> Option<String> {
    let mut differences = Vec::new();
    for (flag, value) in one {
        if let Some(other_value) = other.get(flag)
            && other_value != value
        {
            differences.push(format!("--{flag} {value:?} and {other_value:?}"));
        }
    }
    if differences.is_empty() { None } else { Some(differences.join(", ")) }
}

/// The facts about one principal that operators are shown.
#[derive(Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Principal {
    /// The name of the principal's pod or machine.
    pub name: String,
    /// The address at which the other principals reach this one.
    pub address: String,
    /// Number of agents that are connected to this principal.
    pub agents: String,
    pub started: String,
    /// The state is `running` while the principal renews its Lease, `silent` if a renewal is overdue, and `gone` once the Lease
    /// has expired.
    pub state: String,
    #[serde(default)]
    pub options: Options,
    /// The name of the principal's Lease.
    #[serde(skip)]
    pub lease: String,
}

impl Principal {
    /// Describes the principal that holds a Lease. Its state follows from the age of the last renewal.
    pub fn new(lease: &Lease, now: Timestamp) -> Self {
        let annotation = |name: &str| lease.annotations().get(name).cloned().unwrap_or_default();
        let spec = lease.spec.clone().unwrap_or_default();
        let renewed = spec.renew_time.map_or(Timestamp::UNIX_EPOCH, |time| time.0);
        // A renewal in the future counts as new, because the clock of this machine can be behind.
        let age = Duration::try_from(now.duration_since(renewed)).unwrap_or_default();
        let state = match age {
            age if age > EXPIRY => GONE,
            age if age > 3 * RENEWAL => "silent",
            _ => RUNNING,
        };
        Self {
            name: spec.holder_identity.unwrap_or_default(),
            address: annotation(ADDRESS),
            agents: annotation(AGENTS),
            started: spec.acquire_time.map(|time| format!("{:.0}", time.0)).unwrap_or_default(),
            state: state.to_owned(),
            options: serde_json::from_str(&annotation(OPTIONS)).unwrap_or_default(),
            lease: lease.name_any(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn principal_is_gone_when_its_lease_has_expired() {
        let lease: Lease = serde_json::from_value(json!({
            "metadata": {"annotations": {ADDRESS: "10.1.0.4:8005", AGENTS: "7"}},
            "spec": {"holderIdentity": "a", "renewTime": "2026-01-11T10:30:40.000000Z"},
        }))
        .unwrap();
        let state = |now: &str| Principal::new(&lease, now.parse().unwrap()).state;
        assert_eq!(state("2026-01-11T10:31:05Z"), "running");
        assert_eq!(state("2026-01-11T10:31:30Z"), "silent");
        assert_eq!(state("2026-01-11T10:30:00Z"), "running", "the clock of this machine is behind");
        assert_eq!(state("2026-01-11T10:31:50Z"), "gone");
        assert_eq!(Principal::new(&lease, Timestamp::UNIX_EPOCH).agents, "7");
        assert_eq!(Principal::new(&Lease::default(), Timestamp::now()).state, "gone");
    }
}
