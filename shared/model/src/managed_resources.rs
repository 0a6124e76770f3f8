//! Argo CD's cached list of an Application's managed resources, from which `argocd app diff` takes their live state.

use std::{fmt, io};

use serde::de::{self, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer as _};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::argocd::annotation::TRACKING_ID;
use super::cache_value::{self, Encoder};
use super::candidate::{ManifestDigests, resource_name};

/// The fields of an item that hold the resource, each as JSON in a string.
const STATES: [&str; 4] = ["liveState", "normalizedLiveState", "predictedLiveState", "targetState"];
/// The length limit of a label's value in Kubernetes.
const MAX_LABEL_LENGTH: usize = 63;

/// The parts of an item that identify a resource and its manifest.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Manifest {
    group: String,
    kind: String,
    namespace: String,
    name: String,
    target_state: String,
}

/// Returns the digest of each manifest in a cached list. Argo CD has masked the values of Secrets in it.
pub fn manifest_digests(entry: &[u8]) -> io::Result<ManifestDigests> {
    let manifests: Option<Vec<Manifest>> = serde_json::from_reader(cache_value::decoder(entry))?;
    let mut digests = ManifestDigests::new();
    for Manifest { group, kind, namespace, name, target_state } in manifests.unwrap_or_default() {
        let digest = Sha256::digest(target_state).iter().map(|byte| format!("{byte:02x}")).collect();
        digests.insert(resource_name(&group, &kind, &namespace, &name), digest);
    }
    Ok(digests)
}

/// A change of the name by which resources are tracked. An Application's name there is `NAME` in Argo CD's own namespace, and
/// `NAMESPACE_NAME` in any other.
#[derive(Clone, Copy, Debug)]
pub struct Renaming<'a> {
    pub from: &'a str,
    pub to: &'a str,
    /// The key of the label that Argo CD sets to that name, or `None` if it sets only the annotation. A chart may set the
    /// same label to the name of its release, which must stay.
    pub label: Option<&'a str>,
}

impl Renaming<'_> {
    /// Returns a cached list of managed resources with the new name in their tracking annotations and labels. The result is
    /// compressed if `entry` is. Only one item is in memory at a time, because a list can have tens of megabytes.
    pub fn apply(self, entry: &[u8]) -> io::Result<Vec<u8>> {
        let mut encoder = Encoder::new(cache_value::is_compressed(entry));
        encoder.push("[")?;
        let mut items = serde_json::Deserializer::from_reader(cache_value::decoder(entry));
        items.deserialize_seq(ItemWriter { renaming: self, encoder: &mut encoder })?;
        encoder.push("]")?;
        encoder.finish()
    }

    /// Renames the Application in all states of one resource.
    fn rename_item(self, item: &mut Value) {
        // Argo CD does not mark CRDs.
        if item["kind"] == "CustomResourceDefinition" {
            return;
        }
        let parse = |field: &'static str| {
            let resource: Value = serde_json::from_str(item[field].as_str()?).ok()?;
            Some((field, resource))
        };
        let states: Vec<_> = STATES.into_iter().filter_map(parse).collect();
        // A resource has the new name already if the control plane has once deployed it directly. The cluster counts that as
        // a difference, which renaming would hide.
        if states.iter().any(|(_, resource)| self.application_of(resource) == Some(self.to)) {
            return;
        }
        for (field, mut resource) in states {
            if self.application_of(&resource) == Some(self.from) {
                self.rename_resource(&mut resource);
                item[field] = Value::String(resource.to_string());
            }
        }
    }

    /// Returns the name of the Application in a resource's tracking annotation, or else in its tracking label.
    fn application_of(self, resource: &Value) -> Option<&str> {
        match tracking_id(resource) {
            Some(id) => Some(id.split_once(':')?.0),
            None => resource["metadata"]["labels"][self.label?].as_str(),
        }
    }

    /// Writes the new name into a resource that has the old one.
    fn rename_resource(self, resource: &mut Value) {
        let id = tracking_id(resource).map(|id| id.replacen(self.from, self.to, 1));
        // Argo CD shortens the label only if it sets the annotation, too.
        let label_value = if id.is_some() { shortened(self.to) } else { self.to };
        if let Some(id) = id {
            resource["metadata"]["annotations"][TRACKING_ID] = Value::String(id);
        }
        if let Some(key) = self.label
            && resource["metadata"]["labels"][key].is_string()
        {
            resource["metadata"]["labels"][key] = Value::from(label_value);
        }
    }
}

fn tracking_id(resource: &Value) -> Option<&str> {
    resource["metadata"]["annotations"][TRACKING_ID].as_str()
}

/// Cuts a name to a valid value of a label, as Argo CD does.
fn shortened(name: &str) -> &str {
    let start = name.get(..MAX_LABEL_LENGTH).unwrap_or(name);
    start.trim_end_matches(|last: char| !last.is_ascii_alphanumeric())
}

/// Reads the items of a list one by one, and writes each with the new name, separated by commas.
struct ItemWriter<'a> {
    renaming: Renaming<'a>,
    encoder: &'a mut Encoder,
}

impl<'de> Visitor<'de> for ItemWriter<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of managed resources")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let mut separator = "";
        while let Some(mut item) = items.next_element::<Value>()? {
            self.renaming.rename_item(&mut item);
            let text = format!("{separator}{item}");
            self.encoder.push(&text).map_err(<A::Error as de::Error>::custom)?;
            separator = ",";
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const LABEL: &str = "app.kubernetes.io/instance";
    const BY_ANNOTATION: Renaming<'static> = Renaming { from: "shop", to: "edge_shop", label: None };
    const BY_LABEL: Renaming<'static> = Renaming { label: Some(LABEL), ..BY_ANNOTATION };

    /// Returns the text of a resource with these Applications in its annotation and its label. Its selector never changes.
    fn resource(annotation: Option<&str>, label: &str) -> String {
        let mut metadata = json!({"name": "shop", "labels": {LABEL: label}});
        if let Some(application) = annotation {
            metadata["annotations"] = json!({TRACKING_ID: format!("{application}:/Service:shop/shop")});
        }
        json!({"metadata": metadata, "spec": {"selector": {LABEL: "shop"}}}).to_string()
    }

    fn item(kind: &str, live: &str, target: &str) -> Value {
        json!({
            "kind": kind, "modified": true, "liveState": live, "normalizedLiveState": live,
            "predictedLiveState": target, "targetState": target,
        })
    }

    fn renamed(renaming: Renaming<'_>, items: &Value, is_compressed: bool) -> Value {
        let entry = renaming.apply(&cache_value::encode(items, is_compressed).unwrap()).unwrap();
        assert_eq!(cache_value::is_compressed(&entry), is_compressed);
        serde_json::from_reader(cache_value::decoder(&entry)).unwrap()
    }

    #[test]
    fn renaming_changes_only_the_marks_of_argocd() {
        let long = format!("{}_shop", "e".repeat(62));
        let to_long = Renaming { to: &long, ..BY_LABEL };
        for (renaming, before, after) in [
            (BY_ANNOTATION, resource(Some("shop"), "shop"), resource(Some("edge_shop"), "shop")),
            (BY_ANNOTATION, resource(None, "shop"), resource(None, "shop")),
            (BY_ANNOTATION, resource(Some("shop-2"), "shop"), resource(Some("shop-2"), "shop")),
            (BY_LABEL, resource(None, "shop"), resource(None, "edge_shop")),
            (BY_LABEL, resource(None, "other"), resource(None, "other")),
            (BY_LABEL, resource(Some("shop"), "shop"), resource(Some("edge_shop"), "edge_shop")),
            (to_long, resource(Some("shop"), "shop"), resource(Some(&long), &"e".repeat(62))),
        ] {
            let items = |state: &str| json!([item("Service", state, state), item("Service", "null", state)]);
            for is_compressed in [false, true] {
                assert_eq!(renamed(renaming, &items(&before), is_compressed), items(&after), "{before}");
            }
        }
    }

    #[test]
    fn renaming_skips_crds_and_hides_no_difference() {
        let local = resource(Some("shop"), "shop");
        let deployed_directly = resource(Some("edge_shop"), "edge_shop");
        let labelled = resource(None, "shop");
        for items in [
            json!([]),
            json!([item("Service", &deployed_directly, &local)]),
            json!([item("CustomResourceDefinition", &labelled, &labelled)]),
        ] {
            assert_eq!(renamed(BY_LABEL, &items, true), items);
        }
    }

    #[test]
    fn renaming_of_incomplete_list_fails() {
        for entry in ["", "null", "{}", r#"[{"kind": "Service"},"#] {
            assert!(BY_ANNOTATION.apply(entry.as_bytes()).is_err(), "{entry}");
        }
    }
}
