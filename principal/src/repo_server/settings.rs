//! The part of `argocd-cm` that Argo CD's controller sends to its repo-server.

use std::collections::BTreeMap;

use tiphys_proto::repository::{HelmOptions, KustomizeOptions, KustomizeVersion};

/// Source types, and the keys that turn them off.
const SWITCHES: [(&str, &str); 3] =
    [("Kustomize", "kustomize.enable"), ("Helm", "helm.enable"), ("Directory", "jsonnet.enable")];

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Settings {
    pub(super) kustomize: KustomizeOptions,
    pub(super) helm: HelmOptions,
    pub(super) source_types: BTreeMap<String, bool>,
}

impl Settings {
    pub(super) fn read(data: &BTreeMap<String, String>) -> Self {
        let text = |key: &str| data.get(key).cloned().unwrap_or_default();
        let version = |(key, path): (&String, &String)| {
            let name =
                key.strip_prefix("kustomize.path.").or_else(|| key.strip_prefix("kustomize.version."))?;
            let build_options = text(&format!("kustomize.buildOptions.{name}"));
            Some(KustomizeVersion { name: name.to_owned(), path: path.clone(), build_options })
        };
        let schemes = data.get("helm.valuesFileSchemes").map_or("https,http", String::as_str).split(',');
        let switches = SWITCHES.map(|(kind, key)| (kind, matches!(&*text(key), "" | "true")));
        Self {
            kustomize: KustomizeOptions {
                build_options: text("kustomize.buildOptions"),
                versions: data.iter().filter_map(version).collect(),
            },
            helm: HelmOptions {
                value_file_schemes: schemes
                    .map(str::trim)
                    .filter(|it| !it.is_empty())
                    .map(str::to_owned)
                    .collect(),
            },
            source_types: switches
                .into_iter()
                .chain([("Plugin", true)])
                .map(|(kind, is_on)| (kind.to_owned(), is_on))
                .collect(),
        }
    }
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
