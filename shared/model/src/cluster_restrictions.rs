//! The fields of a cluster Secret that limit what Argo CD may manage on that cluster.

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use serde::{Deserialize, Serialize};

const NAMESPACES: &str = "namespaces";
const CLUSTER_RESOURCES: &str = "clusterResources";

/// The restrictions of one cluster. The default restricts nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterRestrictions {
    /// The only namespaces that Argo CD may manage, in the order of the alphabet. An empty list allows everything.
    pub namespaces: Vec<String>,
    /// True if Argo CD may manage cluster-scoped resources although `namespaces` is set.
    pub cluster_resources: bool,
}

impl ClusterRestrictions {
    /// Reads a cluster Secret as Argo CD does. Secrets that restrict the same give equal results.
    pub fn of(secret: &Secret) -> Self {
        let text = |key: &str| {
            let value = secret.data.as_ref().and_then(|data| data.get(key));
            value.map(|value| String::from_utf8_lossy(&value.0)).unwrap_or_default()
        };
        let list = text(NAMESPACES);
        let mut namespaces: Vec<String> =
            list.split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned).collect();
        namespaces.sort();
        namespaces.dedup();
        let cluster_resources = !namespaces.is_empty() && text(CLUSTER_RESOURCES) == "true";
        Self { namespaces, cluster_resources }
    }

    pub fn is_empty(&self) -> bool {
        self.namespaces.is_empty()
    }

    /// Sets the two fields of a cluster Secret.
    pub fn write_to(&self, secret: &mut Secret) {
        let data = secret.data.get_or_insert_default();
        data.insert(NAMESPACES.to_owned(), ByteString(self.namespaces.join(",").into_bytes()));
        data.insert(
            CLUSTER_RESOURCES.to_owned(),
            ByteString(self.cluster_resources.to_string().into_bytes()),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(namespaces: &str, cluster_resources: &str) -> ClusterRestrictions {
        let entries = [(NAMESPACES, namespaces), (CLUSTER_RESOURCES, cluster_resources)];
        let data = entries.map(|(key, value)| (key.to_owned(), ByteString(value.into())));
        ClusterRestrictions::of(&Secret { data: Some(data.into()), ..Secret::default() })
    }

    #[test]
    fn secrets_that_restrict_the_same_are_equal() {
        assert_eq!(read(" b,a,,b\n", "yes"), read("a,b", "false"));
        assert_eq!(read(",", "true"), ClusterRestrictions::default());
        assert_ne!(read("a", "true"), read("a", ""));
    }
}
