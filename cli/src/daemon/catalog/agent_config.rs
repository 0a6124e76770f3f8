//! Translates `agent-config.yaml`, the nested file of a node agent for a service registry, into the catalog's flags.

use serde_json::{Map, Value};
use tiphys_core::process::options::Problem;

/// The keys that are accepted and ignored. They describe a cache that pulls from a server, while the catalog has all data in
/// memory, and changes are pushed to it.
const WITHOUT_EFFECT: [&str; 20] = [
    "id",
    "node_name",
    "server_address",
    "tls.enabled",
    "tls.ca_cert",
    "tls.client_cert",
    "tls.client_key",
    "cache.service_ttl",
    "cache.kv_ttl",
    "cache.health_ttl",
    "cache.max_entries",
    "cache.eviction_policy",
    "health_checks.report_only_changes",
    "sync.interval",
    "sync.full_sync_interval",
    "sync.batch_size",
    "sync.compression",
    "resources.cpu_limit",
    "watched_prefixes",
    "mesh.proxy_type",
];
/// The keys whose values are mappings with further keys.
const SECTIONS: [&str; 6] = ["tls", "cache", "health_checks", "sync", "resources", "mesh"];

/// Translates the entries of an options file into values by the long names of flags. Also returns the keys that have no effect.
/// Unknown keys stay as they are, so that the loader of options accepts or rejects them.
pub(super) fn translate(entries: Map<String, Value>) -> Result<(Map<String, Value>, Vec<String>), Problem> {
    let mut flags = Map::new();
    let mut ignored = Vec::new();
    for (key, value) in flatten(entries) {
        let (flag, value) = match (key.as_str(), value) {
            ("health_checks.check_interval", value) => ("check-interval", value),
            ("health_checks.enable_local_execution", Value::Bool(runs)) => {
                ("run-checks", if runs { "auto" } else { "never" }.into())
            }
            ("resources.memory_limit", value) => ("memory-limit", value),
            ("mesh.enabled", Value::Bool(false)) => continue,
            ("mesh.enabled", _) => {
                return Err(Problem::new(
                    "mesh.enabled: the catalog has no service mesh",
                    "write false, and use the cluster's mesh",
                ));
            }
            ("health_checks.enable_local_execution", _) => {
                return Err(Problem::new(
                    format!("{key} is neither true nor false"),
                    "write one of them, without quotes",
                ));
            }
            (key, _) if WITHOUT_EFFECT.contains(&key) => {
                ignored.push(key.to_owned());
                continue;
            }
            other => other,
        };
        flags.insert(flag.to_owned(), value);
    }
    Ok((flags, ignored))
}

/// Lifts the entries below `agent` to the top, and gives those in [`SECTIONS`] keys such as `tls.enabled`.
fn flatten(mut entries: Map<String, Value>) -> Vec<(String, Value)> {
    if let Some(Value::Object(inner)) = entries.get_mut("agent").map(Value::take) {
        entries.remove("agent");
        entries.extend(inner);
    }
    let mut flat = Vec::new();
    for (key, value) in entries {
        let is_section = SECTIONS.contains(&key.as_str());
        match value {
            Value::Object(inner) if is_section => {
                flat.extend(inner.into_iter().map(|(name, value)| (format!("{key}.{name}"), value)));
            }
            Value::Null if is_section => {}
            value => flat.push((key, value)),
        }
    }
    flat
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn translated(file: &Value) -> Result<(Value, Vec<String>), Problem> {
        translate(file.as_object().unwrap().clone()).map(|(flags, ignored)| (flags.into(), ignored))
    }

    #[test]
    fn nested_keys_become_flags_with_or_without_their_root() {
        let file = json!({
            "datacenter": "us-east", "node_name": "worker-1", "cache": {"kv_ttl": "300s", "kv_tll": 1}, "mesh": {"enabled": false},
            "health_checks": {"check_interval": "10s", "enable_local_execution": true}, "resources": {"memory_limit": "128Mi"},
        });
        let flags = json!({
            "datacenter": "us-east", "check-interval": "10s", "run-checks": "auto", "memory-limit": "128Mi", "cache.kv_tll": 1,
        });
        let expected = Ok((flags, vec!["cache.kv_ttl".to_owned(), "node_name".to_owned()]));
        assert_eq!([translated(&json!({"agent": file})), translated(&file)], [expected.clone(), expected]);
        assert!(translated(&json!({"mesh": {"enabled": true}})).is_err());
    }
}
