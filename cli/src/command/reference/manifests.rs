//! Tests that keep the generated parts of the manifests up to date: a key of the ConfigMap `argocd-agent-params` for
//! each environment variable, and the permissions for the synchronised kinds.

use std::any::TypeId;
use std::fmt::Write as _;
use std::time::Duration;

use clap::{Arg, Command};
use serde_json::{Map, Value, json};
use tiphys_core::model::resource::GROUP;
use tiphys_core::model::{Kind, Mode};
use tiphys_core::process::options;

use super::super::Program;
use super::super::validate::permissions::{self, Need};
use super::{keep, root};

const SIDES: [&str; 2] = ["principal", "agent"];
/// Set from Argo CD's own Secret instead of the ConfigMap.
const REDIS_PASSWORD: &str = "REDIS_PASSWORD";
/// No ConfigMap should hold it: the chart mounts a Secret as a file.
const KAFKA_PASSWORD: &str = "TIPHYS_PRINCIPAL_KAFKA_PASSWORD";
/// Set from the pod's address instead of the ConfigMap.
const PEER_HOST: &str = "TIPHYS_PRINCIPAL_PEER_HOST";

struct Parameter<'a> {
    variable: String,
    key: String,
    arg: &'a Arg,
}

/// The key for a variable in argocd-agent's manifests.
fn upstream_key(side: &str, variable: &str) -> Option<&'static str> {
    include_str!("../upstream-parameters.txt").lines().filter(|line| !line.starts_with('#')).find_map(
        |line| {
            let mut fields = line.split(' ');
            (fields.next() == Some(side) && fields.next() == Some(variable)).then(|| fields.next()).flatten()
        },
    )
}

/// The key for a variable: argocd-agent's, or else one derived from the variable's name.
fn key(side: &str, variable: &str) -> String {
    upstream_key(side, variable).map_or_else(
        || {
            let words = variable.trim_start_matches("ARGOCD_").trim_start_matches("TIPHYS_").to_lowercase();
            let words = words.trim_start_matches(&format!("{side}_")).replace('_', "-");
            format!("{side}.{words}")
        },
        str::to_owned,
    )
}

fn parameters<'a>(command: &'a Command, side: &str) -> Vec<Parameter<'a>> {
    let with_variable = command.get_arguments().filter_map(|arg| Some((arg.get_env()?.to_str()?, arg)));
    with_variable
        .filter(|(variable, _)| ![REDIS_PASSWORD, KAFKA_PASSWORD, PEER_HOST].contains(variable))
        .map(|(variable, arg)| Parameter { variable: variable.to_owned(), key: key(side, variable), arg })
        .collect()
}

/// The list `env` of a container.
fn environment(parameters: &[Parameter<'_>]) -> String {
    let mut text = String::from(
        "# Made from the options: make generate\n\
         - name: REDIS_PASSWORD\n  valueFrom:\n    secretKeyRef: {name: argocd-redis, key: auth, optional: true}\n",
    );
    for Parameter { variable, key, .. } in parameters {
        _ = write!(
            text,
            "- name: {variable}\n  valueFrom:\n    \
             configMapKeyRef: {{name: argocd-agent-params, key: {key}, optional: true}}\n"
        );
    }
    text.truncate(text.trim_end().len());
    text
}

/// JSON Schema for a parameter's value. An empty string selects the default, as in the ConfigMap.
fn schema(arg: &Arg) -> Value {
    let kind = arg.get_value_parser().type_id();
    let named: Vec<String> =
        arg.get_possible_values().iter().map(|value| value.get_name().to_owned()).collect();
    let number = |largest: Option<u64>| {
        let mut integer = json!({"type": "integer", "minimum": 0});
        if let Some(largest) = largest {
            integer["maximum"] = largest.into();
        }
        json!({"anyOf": [integer, {"type": "string", "pattern": "^[0-9]*$"}]})
    };
    let mut schema = if kind == TypeId::of::<bool>() {
        json!({"enum": [true, false, "true", "false", ""]})
    } else if !named.is_empty() {
        json!({"enum": named.into_iter().chain([String::new()]).collect::<Vec<_>>()})
    } else if kind == TypeId::of::<u16>() {
        number(Some(u16::MAX.into()))
    } else if [TypeId::of::<u32>(), TypeId::of::<u64>(), TypeId::of::<usize>()].iter().any(|one| kind == *one)
    {
        number(None)
    } else if kind == TypeId::of::<Duration>() {
        let pattern = "^([0-9]+|([0-9]+([.][0-9]+)?(ns|us|ms|s|m|h))*)$";
        json!({"anyOf": [{"type": "integer", "minimum": 0}, {"type": "string", "pattern": pattern}]})
    } else {
        json!({"type": "string"})
    };
    schema["description"] = arg.get_help().map(ToString::to_string).unwrap_or_default().into();
    schema
}

/// The chart's schema with its list of parameters replaced.
fn with_parameters(chart: &str, parameters: &[Parameter<'_>]) -> String {
    let mut whole: Value = serde_json::from_str(chart).unwrap();
    let properties: Map<String, Value> =
        parameters.iter().map(|parameter| (parameter.key.clone(), schema(parameter.arg))).collect();
    whole["properties"]["params"]["properties"] = properties.into();
    serde_json::to_string_pretty(&whole).unwrap() + "\n"
}

fn page() -> String {
    let program = options::prepare(Program::Tiphys.command());
    let mut text = String::from(
        "# Parameters in manifests\n\nGenerated from the binary (`make generate`). \
         Manifests and charts read each option from a\nkey of the ConfigMap `argocd-agent-params`. Keys that argocd-agent's \
         manifests also have are the same.\n[Options](options.md) describes each option. The Redis password comes from the \
         Secret `argocd-redis`, key `auth`.\n",
    );
    for side in SIDES {
        _ = write!(text, "\n## {side}\n\n| key | option | environment variable |\n|---|---|---|\n");
        for Parameter { variable, key, arg } in parameters(program.find_subcommand(side).unwrap(), side) {
            _ = writeln!(text, "| `{key}` | `--{}` | `{variable}` |", arg.get_long().unwrap_or_default());
        }
    }
    text
}

#[test]
fn manifests_contain_all_options() {
    let program = options::prepare(Program::Tiphys.command());
    for side in SIDES {
        let parameters = parameters(program.find_subcommand(side).unwrap(), side);
        keep(&format!("manifests/helm/tiphys-{side}/files/environment.yaml"), &environment(&parameters));
        let path = format!("manifests/helm/tiphys-{side}/values.schema.json");
        let chart = std::fs::read_to_string(root().join(&path)).unwrap();
        keep(&path, &with_parameters(&chart, &parameters));
    }
    keep("docs/src/parameters.md", &page());
}

/// The list `rules` of a role.
fn rules<'a>(needs: impl IntoIterator<Item = &'a Need>) -> String {
    let mut lines = vec!["# Made from the table of kinds: make generate".to_owned()];
    for Need { attributes, verbs } in needs {
        lines.push(format!("- apiGroups: [{:?}]", attributes.group.as_deref().unwrap()));
        lines.push(format!("  resources: [{}]", attributes.resource.as_deref().unwrap()));
        lines.extend(attributes.name.iter().map(|name| format!("  resourceNames: [{name}]")));
        lines.push(format!("  verbs: [{}]", verbs.join(", ")));
    }
    lines.join("\n")
}

#[test]
fn roles_contain_all_kinds() {
    for mode in [Mode::Managed, Mode::Autonomous] {
        let path = format!("manifests/helm/tiphys-agent/files/{mode}-rules.yaml");
        keep(&path, &rules(&permissions::of_agent("argocd", mode)));
    }
    let needs = permissions::of_principal_for_kinds("argocd");
    let (own, all): (Vec<&Need>, Vec<&Need>) =
        needs.iter().partition(|need| need.attributes.namespace.is_some());
    keep("manifests/helm/tiphys-principal/files/rules.yaml", &rules(own));
    let custom = Kind::ALL.into_iter().map(|kind| kind.info().api).filter(|api| api.0 == GROUP);
    let names: Vec<String> =
        custom.map(|api| api.3).chain(["applicationsets"]).map(|it| format!("{it}.{GROUP}")).collect();
    let crds = format!(
        "# Detects a deleted CRD. Without this, the first Applications that vanish with it can be taken for deletions by users.\n- apiGroups: [apiextensions.k8s.io]\n  \
         resources: [customresourcedefinitions]\n  resourceNames: [{}]\n  verbs: [get]",
        names.join(", ")
    );
    keep("manifests/helm/tiphys-principal/files/cluster-rules.yaml", &format!("{}\n{crds}", rules(all)));
}

#[test]
fn option_keys_are_unique() {
    let program = options::prepare(Program::Tiphys.command());
    for side in SIDES {
        let mut keys: Vec<_> =
            parameters(program.find_subcommand(side).unwrap(), side).into_iter().map(|it| it.key).collect();
        let before = keys.len();
        keys.sort();
        keys.dedup();
        assert_eq!(keys.len(), before, "two options of {side} share a key");
    }
}

#[test]
fn upstream_keys_are_read() {
    let program = options::prepare(Program::Tiphys.command());
    for line in include_str!("../upstream-parameters.txt").lines().filter(|line| !line.starts_with('#')) {
        let [side, variable, key] = line.split(' ').collect::<Vec<_>>()[..] else {
            panic!("{line:?} has not three fields")
        };
        let parameters = parameters(program.find_subcommand(side).unwrap(), side);
        let found = parameters.iter().find(|it| it.key == key);
        assert_eq!(found.map(|it| it.variable.as_str()), Some(variable), "{side} {key}");
    }
}

#[test]
fn charts_have_current_version() {
    for side in SIDES {
        let chart =
            std::fs::read_to_string(root().join(format!("manifests/helm/tiphys-{side}/Chart.yaml"))).unwrap();
        for field in ["version", "appVersion"] {
            let line = format!("{field}: {}", env!("CARGO_PKG_VERSION"));
            assert!(chart.lines().any(|it| it == line), "the chart of {side} has no line {line:?}");
        }
    }
}
