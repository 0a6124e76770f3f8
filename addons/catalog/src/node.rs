//! An address with its services and checks. As JSON, this is the stored form of registrations and of exports.

pub(crate) mod size;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// Entry of a registration's `Meta` that says whether it is exported, whatever its name is.
pub(crate) const EXPORT_META: &str = "tiphys-export";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Node {
    /// An IP address, or the host name of a load balancer.
    pub(crate) address: String,
    #[serde(default)]
    pub(crate) services: Vec<Service>,
    #[serde(default)]
    pub(crate) checks: Vec<Check>,
    /// It is in a cluster whose agent is disconnected, so its checks say nothing about the present.
    #[serde(skip)]
    pub(crate) is_unreachable: bool,
}

impl Node {
    pub(crate) fn new(address: IpAddr) -> Self {
        Self { address: address.to_string(), ..Self::default() }
    }

    pub(crate) fn name(&self) -> String {
        name_of(&self.address)
    }

    pub(crate) fn service(&self, id: &str) -> Option<&Service> {
        self.services.iter().find(|service| service.id == id)
    }

    pub(crate) fn check(&self, id: &str) -> Option<&Check> {
        self.checks.iter().find(|check| check.id == id)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.services.is_empty() && self.checks.is_empty()
    }
}

/// The name of a node is its address as one label of DNS, which must not end with a dash.
pub(crate) fn name_of(address: &str) -> String {
    match address.parse() {
        Ok(IpAddr::V6(address)) => address.segments().map(|segment| format!("{segment:x}")).join("-"),
        Ok(IpAddr::V4(_)) | Err(_) => address.replace('.', "-"),
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Service {
    pub(crate) id: String,
    /// Empty: that of the node.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) address: String,
    pub(crate) port: u16,
    /// The endpoints of a Kubernetes Service share it.
    pub(crate) about: Arc<About>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) origin: Option<Origin>,
}

impl Service {
    /// `None` unless another address than its node's has registered it.
    pub(crate) fn registrant(&self) -> Option<IpAddr> {
        self.origin.as_ref()?.by
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct About {
    pub(crate) name: String,
    pub(crate) tags: Vec<String>,
    pub(crate) meta: BTreeMap<String, String>,
    pub(crate) weights: Weights,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) tagged_addresses: BTreeMap<String, (String, u16)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Weights {
    pub(crate) passing: u16,
    pub(crate) warning: u16,
}

impl Default for Weights {
    fn default() -> Self {
        Self { passing: 1, warning: 1 }
    }
}

/// The registration that brought a service or a check.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Origin {
    pub(crate) registered: Timestamp,
    /// UID of the pod at the node's address, once the leader has found one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pod: Option<String>,
    /// The caller, if it has registered a service for another host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) by: Option<IpAddr>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Check {
    pub(crate) id: String,
    pub(crate) name: String,
    /// ID of a service of the node. Empty: the check counts for all of them.
    pub(crate) service: String,
    pub(crate) status: Status,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) output: String,
    /// The last time at which the output changed without the status.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) output_changed: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) notes: String,
    /// `None` for maintenance and for the readiness of an endpoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) probe: Option<Arc<Probe>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) origin: Option<Origin>,
}

impl Check {
    pub(crate) fn counts_for(&self, service: &Service) -> bool {
        self.service.is_empty() || self.service == service.id
    }

    pub(crate) fn expects_heartbeats(&self) -> bool {
        self.probe.as_ref().is_some_and(|probe| probe.target.is_none())
    }
}

/// From best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Status {
    Passing,
    Warning,
    #[default]
    Critical,
}

impl Status {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Passing => "passing",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        [Self::Passing, Self::Warning, Self::Critical].into_iter().find(|status| status.as_str() == text)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Probe {
    /// `None`: the caller sends heartbeats.
    pub(crate) target: Option<Target>,
    /// Between two probes, or the longest time between two heartbeats.
    pub(crate) interval_ms: u64,
    pub(crate) timeout_ms: u64,
    /// Results in a row that change the status; 0 is 1.
    pub(crate) successes_before_passing: u32,
    pub(crate) failures_before_warning: u32,
    pub(crate) failures_before_critical: u32,
    /// The service ends if this check is critical for so long.
    pub(crate) deregister_after_ms: Option<u64>,
}

impl Probe {
    fn headers(&self) -> usize {
        match self.target.as_ref().map(|target| &target.protocol) {
            Some(Protocol::Http(request)) => request.headers.len(),
            Some(Protocol::Tcp | Protocol::Grpc { .. }) | None => 0,
        }
    }
}

/// A port of the node. No field names a host to connect to.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Target {
    pub(crate) port: u16,
    pub(crate) tls: Option<Tls>,
    pub(crate) protocol: Protocol,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Tls {
    pub(crate) server_name: String,
    pub(crate) skips_verification: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Protocol {
    Tcp,
    Http(HttpRequest),
    Grpc { authority: String, service: String },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct HttpRequest {
    pub(crate) method: String,
    pub(crate) authority: String,
    /// With the query.
    pub(crate) path: String,
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) body: String,
    pub(crate) follows_redirects: bool,
}
