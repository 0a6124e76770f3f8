//! Generates two files from the table of Argo CD's settings: the book's page of keys, and the variables with which the agent's
//! chart passes the ConfigMaps to its Argo CD.

use tiphys_model::argocd_settings::{Place, Reader, Setting, TABLE, Treatment};

use super::{code_spans, keep};

const HEAD: &str = "\
# Argo CD's settings by key

Generated from the binary (`make generate`). [Argo CD's settings in a fleet](argo-cd-settings.md) explains *sent* and *fixed*.
Keys for *rendering* do not count on a cluster whose manifests the control plane renders.
";

const TABLE_HEAD: &str = "\n| key | reaches a cluster | affects | default |\n|---|---|---|---|\n";

fn row(setting: &Setting, way: &str) -> String {
    let work = match setting.reader {
        Reader::Controller => "deploying",
        Reader::RepoServer => "rendering",
        Reader::Both => "both",
        Reader::Neither => "",
    };
    let defaults: Vec<String> =
        setting.default.split(',').filter(|item| !item.is_empty()).map(str::to_owned).collect();
    format!("| `{}` | {way} | {work} | {} |\n", setting.key, code_spans(&defaults))
}

fn section(place: Place) -> String {
    let heading = if place == Place::Env { "Environment variables" } else { place.name() };
    let mut section = format!("\n## {heading}\n{TABLE_HEAD}");
    let mut of_control_plane = Vec::new();
    let mut local = Vec::new();
    for setting in TABLE.iter().filter(|setting| setting.place == place) {
        match setting.treatment {
            Treatment::Sent => section.push_str(&row(setting, "sent")),
            Treatment::Installed => section.push_str(&row(setting, "fixed")),
            Treatment::ControlPlane => of_control_plane.push(setting.key.to_owned()),
            Treatment::Local => local.push(setting.key.to_owned()),
        }
    }
    for (title, mut keys) in
        [("Only the control plane's", of_control_plane), ("Each installation's own", local)]
    {
        keys.dedup();
        if !keys.is_empty() {
            section.push_str(&format!("\n**{title}:** {}.\n", code_spans(&keys)));
        }
    }
    section
}

#[test]
fn book_lists_all_keys_of_argocd() {
    keep("docs/src/argo-cd-keys.md", &format!("{HEAD}{}", Place::ALL.map(section).concat()));
}

#[test]
fn chart_has_variable_for_each_key() {
    let mut file = "# Made from the table of Argo CD's settings: make generate\n".to_owned();
    for setting in TABLE.iter().filter(|setting| setting.place != Place::Env) {
        let Some(variable) = setting.variable else { continue };
        let source = format!("{{name: {}, key: {}, optional: true}}", setting.place.name(), setting.key);
        file.push_str(&format!("- name: {variable}\n  valueFrom:\n    configMapKeyRef: {source}\n"));
    }
    keep("manifests/helm/tiphys-agent/files/argocd-environment.yaml", &file);
}
