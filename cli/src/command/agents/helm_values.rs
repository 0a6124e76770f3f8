//! Values for the agent's chart, as flags of a Helm command or as the content of a values file.

use serde_json::{Map, Value};
use tiphys_kube::client::Access;

use crate::operator::shell::{self, quoted};

/// The version of this binary, which is also that of its chart and the chart's default image tag.
pub(super) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Values by their paths, in the order in which they are printed.
#[derive(Debug, Default)]
pub(super) struct HelmValues(Vec<(Vec<&'static str>, Value)>);

impl HelmValues {
    /// Sets the value at a path whose parts are separated by dots.
    pub(super) fn set(&mut self, path: &'static str, value: impl Into<Value>) {
        self.0.push((path.split('.').collect(), value.into()));
    }

    /// Sets an option of the agent. Its key is one part of the path, although it has dots.
    pub(super) fn set_param(&mut self, key: &'static str, value: impl Into<Value>) {
        self.0.push((vec!["params", key], value.into()));
    }

    /// Returns the values as a values file has them.
    pub(super) fn tree(&self) -> Value {
        let mut tree = Value::Object(Map::new());
        for (path, value) in &self.0 {
            let place = path.iter().fold(&mut tree, |parent, part| &mut parent[*part]);
            place.clone_from(value);
        }
        tree
    }

    /// Returns `helm upgrade` as text for a POSIX shell, with one value on each line. It keeps the other values of the release.
    /// `--reuse-values` would also keep the defaults of the earlier chart, including its image.
    pub(super) fn command(&self, release: &Release<'_>) -> String {
        let chart = release.chart.map_or_else(|| shell::chart("agent", VERSION), quoted);
        let verb = if release.may_be_new { "upgrade --install --create-namespace" } else { "upgrade" };
        let mut lines = vec![
            format!("helm {verb} --reset-then-reuse-values tiphys-agent {chart}"),
            shell::helm_target(release.cluster, release.namespace),
        ];
        lines.extend(self.0.iter().map(|(path, value)| flag(path, value)));
        lines.join(" \\\n  ")
    }
}

/// The agent's Helm release on a cluster.
pub(super) struct Release<'a> {
    /// The value of `--chart`. `None` means the published chart of this release, or else the one in a checkout.
    pub(super) chart: Option<&'a str>,
    pub(super) cluster: &'a Access,
    pub(super) namespace: &'a str,
    /// If false, the command fails on a cluster without the release, such as the control plane.
    pub(super) may_be_new: bool,
}

fn flag(path: &[&str], value: &Value) -> String {
    let parts: Vec<String> = path.iter().map(|part| part.replace('.', r"\.")).collect();
    let key = parts.join(".");
    match value {
        Value::Bool(_) | Value::Number(_) => format!("--set {}", shell::helm_value(&key, &value.to_string())),
        Value::String(text) if is_kept_by_set(text) => format!("--set {}", shell::helm_value(&key, text)),
        Value::String(_) | Value::Array(_) | Value::Object(_) | Value::Null => {
            format!("--set-json {}", quoted(&format!("{key}={value}")))
        }
    }
}

/// Returns true if `--set` takes a text for a text, and not for a number, a boolean, a list or the removal of a value.
fn is_kept_by_set(text: &str) -> bool {
    let is_keyword = ["true", "false", "null"].iter().any(|word| text.eq_ignore_ascii_case(word));
    let is_number = text.parse::<i64>().is_ok();
    !is_keyword && !is_number && !text.starts_with('{') && !text.contains(char::is_control)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn values() -> HelmValues {
        let mut values = HelmValues::default();
        values.set("image.repository", "a,b=c");
        values.set("image.tag", "1");
        values.set("image.digest", "");
        values.set_param("agent.server.port", 443);
        values.set("argocd.cm", json!([{"name": "a", "value": "it's\n$(b)"}]));
        values
    }

    #[test]
    fn texts_reach_helm_unchanged() {
        let release = Release {
            chart: Some("my charts/agent"),
            cluster: &Access { kubeconfig: Some("a b".into()), context: Some("it's $(prod)".to_owned()) },
            namespace: "argocd",
            may_be_new: true,
        };
        let words = shlex::split(&values().command(&release)).unwrap();
        for pair in [
            ["tiphys-agent", "my charts/agent"],
            ["--kubeconfig", "a b"],
            ["--kube-context", "it's $(prod)"],
            ["--set", r"image.repository=a\,b=c"],
            ["--set-json", r#"image.tag="1""#],
            ["--set", "image.digest="],
            ["--set", r"params.agent\.server\.port=443"],
            ["--set-json", r#"argocd.cm=[{"name":"a","value":"it's\n$(b)"}]"#],
        ] {
            assert!(words.windows(2).any(|found| found == pair), "{pair:?} in {words:?}");
        }
    }

    #[test]
    fn tree_keeps_dots_in_keys_of_params() {
        let tree = values().tree();
        assert_eq!(tree["params"], json!({"agent.server.port": 443}));
        assert_eq!(tree["image"], json!({"repository": "a,b=c", "tag": "1", "digest": ""}));
    }
}
