//! Generates the book's page of RBAC roles from the kustomize bases, which keep the comments of the charts.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use k8s_openapi::api::rbac::v1::PolicyRule;
use serde_json::Value;

use super::{keep, markdown, root};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/src/rbac.md");

const HEAD: &str = "\
# RBAC roles and permissions

Generated from the kustomize bases (`make generate`); the charts install the same rules. [Install](install.md#rbac) explains how to
narrow them, and `tiphys validate` reports missing ones. People need the [operator roles](cli.md#rbac) instead. Each variant
lists only the roles that it adds or changes.
";

/// Headings, and their files in `manifests/kustomize`. A role is listed under the first one that has it.
const FILES: [(&str, &str); 11] = [
    ("Principal", "principal/install.yaml"),
    ("Principal that creates namespaces", "components/principal-namespace-creation/roles.yaml"),
    ("Principal with replicas", "components/principal-replicas/roles.yaml"),
    ("Principal with `--ha-enabled`", "components/principal-second-site/roles.yaml"),
    ("Principal with `rollouts.enabled`", "components/principal-rollouts/roles.yaml"),
    ("Principal with `runs.enabled`", "components/principal-runs/roles.yaml"),
    ("Managed agent", "agent-managed/install.yaml"),
    ("Managed agent in all namespaces", "agent-managed-cluster-wide/install.yaml"),
    ("Autonomous agent", "agent-autonomous/install.yaml"),
    ("Agent with `resourceProxy.role: all`", "components/agent-resource-proxy-all/roles.yaml"),
    ("Agent with `runner.enabled`", "runner/install.yaml"),
];

/// The comment directly above each line that starts with `start`.
fn comments(document: &str, start: &str) -> Vec<String> {
    let (mut comments, mut above) = (Vec::new(), Vec::new());
    for line in
        document.lines().filter(|line| !line.ends_with("make generate") && !line.contains("manifests.sh"))
    {
        match line.trim_start().strip_prefix("# ") {
            Some(words) => above.push(words),
            None if line.starts_with(start) => comments.push(markdown(&std::mem::take(&mut above).join(" "))),
            None => above.clear(),
        }
    }
    comments
}

fn row(rule: PolicyRule, purpose: &str) -> String {
    let spans =
        |words: &[String]| words.iter().map(|word| format!("`{word}`")).collect::<Vec<_>>().join(", ");
    let group = rule.api_groups.unwrap_or_default().concat();
    let qualified = |resource: String| match resource.split_once('/') {
        _ if group.is_empty() => resource,
        Some((resource, below)) => format!("{resource}.{group}/{below}"),
        None => format!("{resource}.{group}"),
    };
    let resources = rule.resources.into_iter().flatten().map(qualified);
    let resources: Vec<_> = resources.chain(rule.non_resource_urls.into_iter().flatten()).collect();
    let names = match rule.resource_names.unwrap_or_default().as_slice() {
        [first, _, _, _, .., last] => format!("`{first}` to `{last}`"),
        names => spans(names),
    };
    format!("| {} | {names} | {} | {purpose} |\n", spans(&resources), rule.verbs.join(", "))
}

/// `None` for an object that is not a role.
fn section(document: &str) -> Option<String> {
    let role: Value = serde_saphyr::from_str(document).unwrap();
    let kind = role["kind"].as_str().filter(|kind| kind.ends_with("Role"))?;
    let (name, purpose) =
        (role["metadata"]["name"].as_str().unwrap(), comments(document, "apiVersion:").concat());
    assert!(!purpose.is_empty(), "write a comment above the {kind} {name} in its chart");
    let place =
        role["metadata"]["namespace"].as_str().map(|name| format!(" in `{name}`")).unwrap_or_default();
    let rules: Vec<PolicyRule> = serde_json::from_value(role["rules"].clone()).unwrap();
    let purposes = comments(document, "  - ");
    assert_eq!(rules.len(), purposes.len(), "the rules of {name} have another indentation");
    let rows: String = rules.into_iter().zip(purposes).map(|(rule, purpose)| row(rule, &purpose)).collect();
    Some(format!(
        "\n**{kind} `{name}`{place}.** {purpose}\n\n| resources | names | verbs | purpose |\n|---|---|---|---|\n{rows}"
    ))
}

#[test]
fn book_lists_all_roles() {
    let (mut page, mut listed) = (HEAD.to_owned(), BTreeSet::new());
    for (heading, file) in FILES {
        let text = std::fs::read_to_string(root().join("manifests/kustomize").join(file)).unwrap();
        _ = writeln!(page, "\n## {heading}");
        page.extend(text.split("\n---\n").filter_map(section).filter(|role| listed.insert(role.clone())));
    }
    keep(PAGE, &page);
}
