//! Merges one of Argo CD's ConfigMaps at the control plane into the cluster's own. No I/O.
//!
//! An annotation lists the entries that were added, by the UID of their original. Only that original takes them away again, so a
//! ConfigMap that is lost and created again, or that of a standby, removes nothing.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tiphys_model::argocd::annotation;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::resource::Entries;
use tiphys_model::{Object, SourceUid};

use super::resync::digest::Digest;

/// The key of `argocd-cm` with the resources that Argo CD ignores. Each cluster gets only the rules that apply to it.
pub const EXCLUSIONS: &str = "resource.exclusions";
/// The key of `argocd-cm` with the only resources that Argo CD manages. Each cluster gets only the rules that apply to it.
pub const INCLUSIONS: &str = "resource.inclusions";

type Data = BTreeMap<String, String>;

/// The part of one key's value that came from one original. The annotation of the merged ConfigMap is a list of these.
#[derive(Debug, Serialize, Deserialize)]
struct Added {
    /// UID of the original.
    source: String,
    key: String,
    /// Digests of the added lines or certificates, or of the whole value of a setting.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    digests: BTreeSet<String>,
    /// The value that the cluster had for a setting before. It is restored when the original drops the setting; with `None`, the
    /// key is removed then. Lists of lines or certificates do not use this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    replaced: Option<String>,
}

/// Returns the cluster's ConfigMap `existing` with the entries of the control plane's `wanted`, and without those that `wanted`
/// has added earlier and no longer has. The cluster's own entries stay, but a setting that both have gets the value of `wanted`.
/// `entries` says how values are divided into entries.
pub fn merge(entries: Entries, existing: &Object, wanted: &Object) -> Object {
    let mut next = existing.clone();
    let SourceUid(source) = wanted.origin_uid();
    // The control plane runs on this cluster, so the ConfigMap is the original itself.
    if existing.uid() == source {
        return next;
    }

    let mut data = data_of(existing);
    let wanted = data_of(wanted);
    // Without a readable annotation, all entries are the cluster's own.
    let listed = existing.annotation(annotation::MERGED).and_then(|text| serde_json::from_str(text).ok());
    let mut added: Vec<Added> = listed.unwrap_or_default();
    let former_keys = added.iter().filter(|part| part.source == source).map(|part| part.key.clone());
    let keys: BTreeSet<String> = former_keys.chain(wanted.keys().cloned()).collect();
    for key in keys {
        let new =
            Added { source: source.clone(), key: key.clone(), digests: BTreeSet::new(), replaced: None };
        let present = data.remove(&key);
        let wanted = wanted.get(&key).map(String::as_str);
        let value = match entries {
            Entries::Keys => merge_setting(&mut added, new, present, wanted),
            Entries::Lines => Some(merge_list(&mut added, new, "\n", present.as_deref(), wanted)),
            Entries::Certificates => {
                let merged =
                    merge_list(&mut added, new, "-----END CERTIFICATE-----", present.as_deref(), wanted);
                Some(merged).filter(|merged| !merged.trim().is_empty())
            }
        };
        if let Some(value) = value {
            data.insert(key, value);
        }
    }

    if data != data_of(existing) {
        next.set_field("data", Some(json!(data)));
    }
    added.sort_by(|one, other| (&one.key, &one.source).cmp(&(&other.key, &other.source)));
    if !added.is_empty() {
        next.annotate(annotation::MERGED, Value::to_string(&json!(added)));
    } else if let Some(annotations) = &mut next.metadata.annotations {
        annotations.remove(annotation::MERGED);
    }
    next
}

fn data_of(map: &Object) -> Data {
    map.field("data").and_then(|data| Data::deserialize(data).ok()).unwrap_or_default()
}

/// Merges a key whose whole value is one setting, and updates its record in `added`. Returns the value that the key
/// gets, or `None` if it is removed. `new` is an empty record for this key and original.
fn merge_setting(
    added: &mut Vec<Added>,
    new: Added,
    present: Option<String>,
    wanted: Option<&str>,
) -> Option<String> {
    // A value that was changed on the cluster since is the cluster's own.
    let is_unchanged =
        |known: &Added| present.as_deref().is_some_and(|value| known.digests.contains(&digest(value)));
    let known = added.extract_if(.., |part| part.key == new.key).next().filter(is_unchanged);
    let Some(wanted) = wanted else {
        // The original has dropped the setting, so the cluster gets its own value back.
        return match known {
            Some(known) => known.replaced,
            None => present,
        };
    };
    let new = Added { digests: [digest(wanted)].into(), ..new };
    match known {
        Some(known) => added.push(Added { replaced: known.replaced, ..new }),
        // The cluster has the same value on its own, and keeps it if the original drops the setting.
        None if present.as_deref() == Some(wanted) => {}
        None => added.push(Added { replaced: present, ..new }),
    }
    Some(wanted.to_owned())
}

/// Returns a short digest of an entry, which does not depend on its white space.
fn digest(entry: &str) -> String {
    let words: Vec<&[u8]> = entry.split_whitespace().map(str::as_bytes).collect();
    Digest::of(&words).to_string()[..16].to_owned()
}

/// Merges a key whose value is a list of entries that each finish with `end`, and updates the records in `added`.
/// Returns the new value. `new` is an empty record for this key and original.
fn merge_list(
    added: &mut Vec<Added>,
    mut new: Added,
    end: &str,
    present: Option<&str>,
    wanted: Option<&str>,
) -> String {
    let is_entry = |entry: &&str| !entry.is_empty() && (end != "\n" || !entry.starts_with('#'));
    let wanted = wanted.unwrap_or_default().split_inclusive(end).map(str::trim).filter(is_entry);
    let wanted: Vec<(String, &str)> = wanted.map(|entry| (digest(entry), entry)).collect();
    let wanted_digests: BTreeSet<&String> = wanted.iter().map(|(digest, _)| digest).collect();

    // Wanted entries that any original has added now belong to this one. Its other entries are no longer wanted.
    let mut lost = BTreeSet::new();
    for known in added.iter_mut().filter(|part| part.key == new.key) {
        new.digests.extend(known.digests.extract_if(.., |digest| wanted_digests.contains(digest)));
        if known.source == new.source {
            lost.append(&mut known.digests);
        }
    }

    // Remove the entries that are no longer wanted, then append the missing ones.
    let kept =
        present.unwrap_or_default().split_inclusive(end).filter(|entry| !lost.contains(&digest(entry)));
    let mut text: String = kept.collect();
    let mut digests_in_text: BTreeSet<String> = text.split_inclusive(end).map(digest).collect();
    for (digest, entry) in &wanted {
        if digests_in_text.insert(digest.clone()) {
            let separator = if text.is_empty() || text.ends_with('\n') { "" } else { "\n" };
            text.extend([separator, entry, "\n"]);
            new.digests.insert(digest.clone());
        }
    }
    added.push(new);
    added.retain(|part| !part.digests.is_empty());
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(uid: &str, data: &Value) -> Object {
        serde_json::from_value(json!({"metadata": {"name": "map", "uid": uid}, "data": data})).unwrap()
    }

    /// Merges originals one after the other, and returns the data after each.
    fn after<const N: usize>(entries: Entries, own: &Value, originals: [(&str, Value); N]) -> [Value; N] {
        let mut local = map("cluster", own);
        originals.map(|(uid, data)| {
            local = merge(entries, &local, &map(uid, &data));
            assert_eq!(merge(entries, &local, &map(uid, &data)), local, "a second write");
            local.field("data").cloned().unwrap()
        })
    }

    #[test]
    fn host_keys_come_and_go_beside_those_of_cluster() {
        let hosts = |text: &str| json!({"ssh_known_hosts": text});
        let originals =
            [("a", hosts("# note\r\nboth  k1\r\ngit k2")), ("a", hosts("git k3\n")), ("a", json!({}))];
        assert_eq!(
            after(Entries::Lines, &hosts("# own\nboth k1"), originals),
            ["# own\nboth k1\ngit k2\n", "# own\nboth k1\ngit k3\n", "# own\nboth k1\n"].map(hosts)
        );
    }

    #[test]
    fn another_original_removes_only_entries_that_it_has_had() {
        let hosts = |text: &str| json!({"ssh_known_hosts": text});
        let originals =
            [("a", hosts("x k\ny k\n")), ("b", hosts("")), ("b", hosts("x k\n")), ("b", hosts(""))];
        let [.., kept, _, last] = after(Entries::Lines, &hosts(""), originals);
        assert_eq!((kept, last), (hosts("x k\ny k\n"), hosts("y k\n")));
    }

    #[test]
    fn certificates_of_one_host_are_joined() {
        let pem = |body: &str| format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n");
        let original = json!({"git": pem("own") + &pem("new"), "helm": pem("other")});
        let [both, rest] = after(
            Entries::Certificates,
            &json!({"git": pem("own")}),
            [("a", original.clone()), ("a", json!({}))],
        );
        assert_eq!((both, rest), (original, json!({"git": pem("own")})));
    }

    #[test]
    fn replaced_setting_is_given_back() {
        let own = json!({"resource.exclusions": "own", "url": "edge"});
        let originals = [
            ("a", json!({"resource.exclusions": "1", "helm.enable": "2"})),
            ("b", json!({})),
            ("a", json!({})),
        ];
        let merged = json!({"resource.exclusions": "1", "helm.enable": "2", "url": "edge"});
        assert_eq!(after(Entries::Keys, &own, originals), [merged.clone(), merged, own]);
    }

    #[test]
    fn newest_own_setting_is_given_back() {
        let setting = |value: &str| json!({"resource.exclusions": value});
        let original = map("a", &setting("central"));
        let mut local = merge(Entries::Keys, &map("cluster", &setting("old")), &original);
        local.set_field("data", Some(setting("upgraded")));
        let local = merge(Entries::Keys, &merge(Entries::Keys, &local, &original), &map("a", &json!({})));
        assert_eq!(local.field("data"), Some(&setting("upgraded")));
    }

    #[test]
    fn equal_or_own_config_map_is_not_written() {
        let data = json!({"ssh_known_hosts": "git k\n"});
        assert_eq!(merge(Entries::Lines, &map("cluster", &data), &map("a", &data)), map("cluster", &data));
        assert_eq!(merge(Entries::Lines, &map("a", &json!({})), &map("a", &data)), map("a", &json!({})));
    }
}
