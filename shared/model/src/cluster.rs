//! Argo CD's cached information about a cluster, in Argo CD's JSON form. Argo CD shows it on the page of the cluster.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};

use flate2::Compression as Level;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The version that Argo CD puts into the keys of its cache entries. Entries of other versions are ignored.
pub(super) const CACHE_VERSION: &str = "1.8.3";
/// The largest size of an entry after decompression, in bytes. It keeps a bad entry from using much memory.
const MAX_ENTRY_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Compression {
    /// Gzip, Argo CD's default.
    #[default]
    Gzip,
    /// No compression.
    None,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot decompress the entry: {0}")]
    Packed(#[from] std::io::Error),
    #[error("the entry is larger than {MAX_ENTRY_BYTES} bytes")]
    TooLarge,
    #[error("not a cluster entry of Argo CD: {0}")]
    Json(#[from] serde_json::Error),
}

/// The entry that Argo CD keeps in Redis about one cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterInfo {
    pub connection_state: ConnectionState,
    pub cache_info: CacheInfo,
    pub applications_count: i64,
    /// The APIs for which charts can ask Helm, as `GROUP/VERSION` and `GROUP/VERSION/KIND`.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub api_versions: BTreeSet<String>,
    /// All other fields, such as those of other Argo CD versions. They are written back unchanged.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConnectionState {
    /// The state of the connection to the cluster: `Successful`, `Failed` or `Unknown`.
    pub status: String,
    /// The explanation that Argo CD shows to users.
    pub message: String,
    /// When the connection was last checked, in RFC 3339 without fractions of a second.
    #[serde(rename = "attemptedAt")]
    pub attempted_at: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CacheInfo {
    #[serde(skip_serializing_if = "is_zero")]
    pub resources_count: i64,
    /// The number of resource kinds that Argo CD watches on the cluster.
    #[serde(skip_serializing_if = "is_zero")]
    pub apis_count: i64,
    /// When Argo CD last rebuilt its cache of the cluster, in RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_cache_sync_time: Option<String>,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde asks for a reference")]
fn is_zero(count: &i64) -> bool {
    *count == 0
}

/// The numbers of Applications, kinds and resources that an agent reports about its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Counts {
    pub applications_count: i64,
    /// The number of resource kinds that Argo CD watches on the cluster.
    pub apis_count: i64,
    pub resources_count: i64,
}

impl Counts {
    /// Returns true if no count is negative.
    pub fn are_plausible(&self) -> bool {
        [self.applications_count, self.apis_count, self.resources_count].iter().all(|count| *count >= 0)
    }
}

/// An agent's report whether it can use its cluster's API server, and whether Argo CD's application controller works there. On
/// a machine without Kubernetes, it says whether commands can run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Health {
    /// Why the agent cannot use its API server or, on a machine without Kubernetes, cannot run commands. It is `None` if all
    /// is well.
    ///
    /// The principal does more than show a problem: it marks the cluster's Applications as `Unknown` after the grace period, and
    /// rollouts count the cluster as disconnected. So this field must not carry a mere warning.
    pub problem: Option<String>,
    /// Why the agent takes its cluster's application controller for stalled: the request that is not answered, and the cause if
    /// one is visible. It is `None` while the controller works. Principals of earlier releases ignore this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stalled: Option<String>,
}

impl ConnectionState {
    /// Returns the state `Failed` for an agent that is connected, but reports that it cannot use its own API server.
    pub fn unreachable(agent: &str, problem: &str, found: Timestamp) -> Self {
        Self::new("Failed", format!("Agent: '{agent}' cannot use its API server: {problem}"), found)
    }

    /// Returns the state `Failed` for an agent that is connected, but reports that its application controller is stalled.
    pub fn stalled(agent: &str, stall: &str, found: Timestamp) -> Self {
        Self::new("Failed", format!("Agent: '{agent}' has a stalled application controller: {stall}"), found)
    }

    pub fn connected(agent: &str, since: Timestamp) -> Self {
        Self::new("Successful", format!("Agent: '{agent}' is connected with principal"), since)
    }

    pub fn disconnected(agent: &str, found: Timestamp) -> Self {
        Self::new("Failed", format!("Agent: '{agent}' is disconnected with principal"), found)
    }

    fn new(status: &str, message: String, at: Timestamp) -> Self {
        let attempted_at = Some(at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string());
        Self { status: status.to_owned(), message, attempted_at }
    }

    pub fn equals_ignoring_time(&self, other: &Self) -> bool {
        self.status == other.status && self.message == other.message
    }
}

impl ClusterInfo {
    /// Returns the Redis key of the entry for the cluster with this server URL.
    pub fn key(server: &str, compression: Compression) -> String {
        let suffix = if compression == Compression::Gzip { ".gz" } else { "" };
        format!("cluster|info|{server}|{CACHE_VERSION}{suffix}")
    }

    pub fn counts(&self) -> Counts {
        Counts {
            applications_count: self.applications_count,
            apis_count: self.cache_info.apis_count,
            resources_count: self.cache_info.resources_count,
        }
    }

    pub fn set_counts(&mut self, counts: Counts) {
        self.applications_count = counts.applications_count;
        self.cache_info.apis_count = counts.apis_count;
        self.cache_info.resources_count = counts.resources_count;
    }

    pub fn decode(entry: &[u8], compression: Compression) -> Result<Self, Error> {
        let mut unpacked = Vec::new();
        let json = match compression {
            Compression::Gzip => {
                GzDecoder::new(entry).take(MAX_ENTRY_BYTES + 1).read_to_end(&mut unpacked)?;
                &unpacked
            }
            Compression::None => entry,
        };
        if json.len() as u64 > MAX_ENTRY_BYTES {
            return Err(Error::TooLarge);
        }
        Ok(serde_json::from_slice(json)?)
    }

    /// Encodes this entry for Redis. The JSON ends with a line break, as that of Go's encoder does.
    pub fn encode(&self, compression: Compression) -> Result<Vec<u8>, Error> {
        let mut json = serde_json::to_vec(self)?;
        json.push(b'\n');
        if compression == Compression::None {
            return Ok(json);
        }
        let mut packed = GzEncoder::new(Vec::new(), Level::default());
        packed.write_all(&json)?;
        Ok(packed.finish()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER: &str = "https://argocd-agent-resource-proxy:9090?agentName=edge-1";

    #[test]
    fn key_and_value_match_argo_cd() {
        assert_eq!(
            ClusterInfo::key(SERVER, Compression::Gzip),
            "cluster|info|https://argocd-agent-resource-proxy:9090?agentName=edge-1|1.8.3.gz"
        );
        assert!(ClusterInfo::key(SERVER, Compression::None).ends_with("|1.8.3"));

        let since = "2026-11-21T15:04:05.987Z".parse().unwrap();
        let mut info = ClusterInfo {
            connection_state: ConnectionState::connected("edge-1", since),
            ..ClusterInfo::default()
        };
        assert_eq!(
            String::from_utf8(info.encode(Compression::None).unwrap()).unwrap(),
            "{\"connectionState\":{\"status\":\"Successful\",\
             \"message\":\"Agent: 'edge-1' is connected with principal\",\
             \"attemptedAt\":\"2026-11-21T15:04:05Z\"},\"cacheInfo\":{},\"applicationsCount\":0}\n"
        );
        info.set_counts(Counts { applications_count: 3, apis_count: 4, resources_count: 5 });
        let text = String::from_utf8(info.encode(Compression::None).unwrap()).unwrap();
        let figures = "\"cacheInfo\":{\"resourcesCount\":5,\"apisCount\":4},\"applicationsCount\":3}\n";
        assert!(text.ends_with(figures), "{text}");
    }

    #[test]
    fn entry_of_argo_cd_is_kept_completely() {
        let written = br#"{"connectionState":{"status":"Successful","message":"","attemptedAt":null},"serverVersion":"1.33","cacheInfo":{"resourcesCount":431,"apisCount":62,"lastCacheSyncTime":"2026-11-21T15:00:00Z"},"applicationsCount":7,"apiVersions":["v1"]}
"#;
        let info = ClusterInfo::decode(written, Compression::None).unwrap();
        assert_eq!(info.counts(), Counts { applications_count: 7, apis_count: 62, resources_count: 431 });
        let packed = info.encode(Compression::Gzip).unwrap();
        assert_eq!(packed[..2], [0x1f, 0x8b]);
        let again = ClusterInfo::decode(&packed, Compression::Gzip).unwrap();
        assert_eq!(again, info);
        let same: Value = serde_json::from_slice(&again.encode(Compression::None).unwrap()).unwrap();
        assert_eq!(same, serde_json::from_slice::<Value>(written).unwrap());
    }

    #[test]
    fn invalid_or_too_large_entry_is_refused() {
        assert!(ClusterInfo::decode(b"{}", Compression::Gzip).is_err());
        assert!(ClusterInfo::decode(b"[]", Compression::None).is_err());
        let mut bomb = GzEncoder::new(Vec::new(), Level::best());
        bomb.write_all(&vec![b' '; 8 << 20]).unwrap();
        let bomb = bomb.finish().unwrap();
        assert!(matches!(ClusterInfo::decode(&bomb, Compression::Gzip), Err(Error::TooLarge)));
    }

    #[test]
    fn health_without_stall_has_its_released_form() {
        let text = r#"{"problem":null}"#;
        assert_eq!(serde_json::to_string(&Health::default()).unwrap(), text);
        assert_eq!(serde_json::from_str::<Health>(text).unwrap(), Health::default());
    }

    #[test]
    fn counts_are_written_like_upstream() {
        let counts = Counts { applications_count: 1, apis_count: 2, resources_count: 3 };
        let text = serde_json::to_string(&counts).unwrap();
        assert_eq!(text, r#"{"applicationsCount":1,"apisCount":2,"resourcesCount":3}"#);
        assert!(counts.are_plausible());
        assert!(!Counts { apis_count: -1, ..counts }.are_plausible());
    }
}
