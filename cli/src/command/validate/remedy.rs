//! Words a change of settings for the tool that has installed Argo CD or Tiphys, because that tool would revert any other edit.

use serde_json::{Value, json};

use super::snapshot::Facts;
use crate::operator::argocd::{self, Installer, SERVER};
use crate::operator::installation::Part;
use crate::operator::shell;

/// Says how to give Argo CD's server one more argument.
pub(super) fn server_argument(facts: &Facts, argument: &str) -> String {
    let Some(server) = facts.component(SERVER) else {
        return format!("start Argo CD's server with {argument}");
    };
    let entry = json!(argument);
    let keeping = "keeping the entries that the list has";
    match &server.installer {
        Installer::Helm { .. } | Installer::RenderedChart => {
            format!(
                "add this to the values of Argo CD's Helm chart, {keeping}: server: {{extraArgs: [{entry}]}}"
            )
        }
        Installer::Operator { instance } => {
            format!(
                "add this to the ArgoCD resource {instance}, {keeping}: spec: {{server: {{extraCommandArgs: [{entry}]}}}}"
            )
        }
        Installer::Manifests => {
            let name = server.workload.rsplit('/').next().unwrap_or_default();
            let list = if server.container.args.is_some() { "args" } else { "command" };
            let patch =
                format!("[{{op: add, path: /spec/template/spec/containers/0/{list}/-, value: {entry}}}]");
            let patches =
                format!("patches: [{{target: {{kind: Deployment, name: {name}}}, patch: '{patch}'}}]");
            format!("add this to Argo CD's kustomization.yaml: {patches}")
        }
    }
}

/// Says how to start a Deployment that is scaled to 0.
pub(super) fn scale_up(facts: &Facts, deployment: &str) -> String {
    format!("{} scale deployment {deployment} --replicas 1", shell::kubectl(&facts.access, &facts.namespace))
}

/// A change of the principal's or the agent's installation.
pub(super) enum Change {
    /// Sets a key of the ConfigMap with the options, which is given without `principal.` or `agent.`.
    Parameter {
        key: &'static str,
        value: String,
    },
    ArgoCdName(String),
    RedisSecret {
        name: String,
        key: String,
    },
    AdmitToRedis,
    AdmitToRepoServer,
}

impl Change {
    /// Returns the chart's values for this change, by their dotted paths.
    fn values(&self, part: Part) -> Vec<(String, Value)> {
        let value = |path: &str, value: Value| (path.to_owned(), value);
        match self {
            Self::Parameter { key, value } => vec![(format!("params.{}.{key}", part.name()), json!(value))],
            Self::ArgoCdName(name) => vec![value("argocd.name", json!(name))],
            Self::RedisSecret { name, key } => {
                vec![
                    value("argocd.redisSecret.name", json!(name)),
                    value("argocd.redisSecret.key", json!(key)),
                ]
            }
            Self::AdmitToRedis => vec![value("networkPolicy.argocdRedis", json!(true))],
            Self::AdmitToRepoServer => vec![value("networkPolicy.argocdRepoServer", json!(true))],
        }
    }

    fn without_chart(&self, facts: &Facts, part: Part) -> String {
        let part = part.name();
        let kubectl = shell::kubectl(&facts.access, &facts.namespace);
        match self {
            Self::Parameter { key, value } => {
                format!("set the parameter {part}.{key} to {value}, and restart the {part}")
            }
            Self::ArgoCdName(name) => {
                format!("let the NetworkPolicies of Tiphys select Argo CD's pods {name}-*")
            }
            Self::RedisSecret { name, key } => {
                format!("set REDIS_PASSWORD from the key {key} of Secret {name}")
            }
            Self::AdmitToRedis => format!("{kubectl} apply --filename manifests/network/argocd-redis.yaml"),
            Self::AdmitToRepoServer => {
                format!("{kubectl} apply --filename manifests/network/argocd-repo-server.yaml")
            }
        }
    }
}

/// Says how to make these changes to the principal or the agent.
pub(super) fn of_tiphys(facts: &Facts, part: Part, changes: &[Change]) -> String {
    let metadata = &facts.installation.metadata;
    let values = changes.iter().flat_map(|change| change.values(part));
    match Installer::of(metadata) {
        Installer::Helm { release } => {
            let version = argocd::label(metadata, "app.kubernetes.io/version");
            let chart = shell::chart(part.name(), version.unwrap_or(env!("CARGO_PKG_VERSION")));
            let target = shell::helm_target(&facts.access, &facts.namespace);
            let mut command =
                format!("helm upgrade {} {chart} {target} --reuse-values", shell::quoted(&release));
            for (path, value) in values {
                let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                command = format!("{command} --set {}", shell::helm_value(&path, &text));
            }
            command
        }
        Installer::RenderedChart => {
            let mut tree = Value::Null;
            for (path, value) in values {
                *path.split('.').fold(&mut tree, |parent, name| &mut parent[name]) = value;
            }
            format!("add this to the values of the {}'s chart: {tree}", part.name())
        }
        Installer::Operator { .. } | Installer::Manifests => {
            let steps: Vec<String> = changes.iter().map(|change| change.without_chart(facts, part)).collect();
            steps.join("; ")
        }
    }
}
