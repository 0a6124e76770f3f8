//! The part of `argocd-cm` that Argo CD's controller sends to its repo-server.

use std::collections::BTreeMap;

use tiphys_proto::repository::{HelmOptions, KustomizeOptions, KustomizeVersion};

/// Argo CD's source types that can be turned off, each with its key in `argocd-cm`.
const SWITCHES: [(&str, &str); 3] =
    [("Kustomize", "kustomize.enable"), ("Helm", "helm.enable"), ("Directory", "jsonnet.enable")];

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Settings {
    pub(super) kustomize: KustomizeOptions,
    pub(super) helm: HelmOptions,
    pub(super) source_types: BTreeMap<String, bool>,
}

impl Settings {
    /// Reads the data of `argocd-cm`, with Argo CD's defaults for missing keys.
    pub(super) fn read(data: &BTreeMap<String, String>) -> Self {
        Self {
            kustomize: kustomize_options(data),
            helm: helm_options(data),
            source_types: source_types(data),
        }
    }
}

/// Reads Kustomize's build options, and the path and options of each additional version of Kustomize.
fn kustomize_options(data: &BTreeMap<String, String>) -> KustomizeOptions {
    let text = |key: &str| data.get(key).cloned().unwrap_or_default();
    let mut versions = Vec::new();
    for (key, path) in data {
        let name = key.strip_prefix("kustomize.path.").or_else(|| key.strip_prefix("kustomize.version."));
        if let Some(name) = name {
            let build_options = text(&format!("kustomize.buildOptions.{name}"));
            versions.push(KustomizeVersion { name: name.to_owned(), path: path.clone(), build_options });
        }
    }
    KustomizeOptions { build_options: text("kustomize.buildOptions"), versions }
}

fn helm_options(data: &BTreeMap<String, String>) -> HelmOptions {
    let list = data.get("helm.valuesFileSchemes").map_or("https,http", String::as_str);
    let schemes = list.split(',').map(str::trim).filter(|scheme| !scheme.is_empty());
    HelmOptions { value_file_schemes: schemes.map(str::to_owned).collect() }
}

/// Returns whether each source type is turned on. Plugins always are.
fn source_types(data: &BTreeMap<String, String>) -> BTreeMap<String, bool> {
    let mut types = BTreeMap::from([("Plugin".to_owned(), true)]);
    for (source_type, key) in SWITCHES {
        let is_on = data.get(key).is_none_or(|value| matches!(value.as_str(), "" | "true"));
        types.insert(source_type.to_owned(), is_on);
    }
    types
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_read_as_argo_cd_reads_them() {
        let defaults = Settings::read(&BTreeMap::new());
        assert_eq!(defaults.helm.value_file_schemes, ["https", "http"]);
        assert_eq!(defaults.source_types.values().filter(|is_on| **is_on).count(), 4);
        let data = [
            ("kustomize.buildOptions", "--enable-helm"),
            ("kustomize.path.v4", "/bin/four"),
            ("kustomize.buildOptions.v4", "--reorder none"),
            ("helm.valuesFileSchemes", " secrets, ,https"),
            ("jsonnet.enable", "False"),
        ];
        let read = Settings::read(&data.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
        let four = KustomizeVersion {
            name: "v4".into(),
            path: "/bin/four".into(),
            build_options: "--reorder none".into(),
        };
        assert_eq!(
            read.kustomize,
            KustomizeOptions { build_options: "--enable-helm".into(), versions: vec![four] }
        );
        assert_eq!(read.helm.value_file_schemes, ["secrets", "https"]);
        assert_eq!((read.source_types["Directory"], read.source_types["Helm"]), (false, true));
    }
}
