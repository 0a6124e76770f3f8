//! `rollout diff`: shows the differences that a rollout's newest change makes in specs and manifests.

use clap::Args;
use tiphys_rules::rollouts::diff::{Diff, Group, Resource};

use super::{Named, POLL_INTERVAL, RolloutClient, as_text, with_values};
use crate::failure::Failure;
use crate::output::{self, Output, Table, counted, visible};

/// The most Applications of a group that are named.
const MAX_NAMES: usize = 5;

#[derive(Debug, Args)]
pub(in crate::command) struct Request {
    #[command(flatten)]
    pub(super) rollout: Named,
    /// Fail unless the newest change has this number
    #[arg(long, value_name = "NUMBER")]
    change: Option<u64>,
    /// Show only this Application
    #[arg(long, value_name = "[NAMESPACE/]NAME")]
    application: Option<String>,
    #[command(flatten)]
    output: Output,
}

/// Asks a principal for the differences until it has rendered all Applications, and prints them.
pub(super) async fn run(client: &RolloutClient<'_>, request: &Request) -> Result<(), Failure> {
    let mut change = request.change;
    let mut last_pending = 0;
    let diff = loop {
        let query = [("change", as_text(change)), ("application", request.application.clone())];
        let diff: Diff = client.post_for("diff", &with_values(&query)).await?;
        if diff.pending == 0 {
            break diff;
        }
        if diff.pending != last_pending {
            output::say(&format!("rendering {}", counted(diff.pending, "Application")));
        }
        change = Some(diff.change);
        last_pending = diff.pending;
        tokio::time::sleep(POLL_INTERVAL).await;
    };

    let format = request.output.output;
    if format.is_table() {
        return output::line(&text(&request.rollout.name, &diff));
    }
    format.print(&diff, Table::default)
}

fn text(rollout: &str, diff: &Diff) -> String {
    let mut lines = vec![format!("{rollout} change {}: {}", diff.change, diff.summary)];
    if diff.groups.is_empty() {
        lines.push("all Applications keep their accepted specs".to_owned());
    }
    for group in &diff.groups {
        lines.push(String::new());
        lines.push(names(group));
        for resource in std::iter::once(&group.spec).chain(&group.resources) {
            add_resource(&mut lines, resource);
        }
        match &group.problem {
            Some(problem) => lines.push(format!("  the manifests are not compared: {problem}")),
            None if group.resources.is_empty() => lines.push("  the manifests are the same".to_owned()),
            None => {}
        }
    }
    let lines: Vec<_> = lines.iter().map(|line| visible(line)).collect();
    lines.join("\n")
}

fn names(group: &Group) -> String {
    let count = group.applications.len();
    let named = group.applications[..count.min(MAX_NAMES)].join(", ");
    if count > MAX_NAMES { format!("{named} and {} more", count - MAX_NAMES) } else { named }
}

fn add_resource(lines: &mut Vec<String>, resource: &Resource) {
    lines.push(format!("  {}: {}", resource.name, <&str>::from(resource.effect)));
    for field in &resource.fields {
        let note = if field.is_volatile { " (changes with every commit)" } else { "" };
        lines.push(format!("    {}{note}", field.path));
        lines.extend(field.lines.iter().map(|line| format!("      {line}")));
    }
    if resource.omitted_lines > 0 {
        lines.push(format!("    {} not shown", counted(resource.omitted_lines, "line")));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn text_tells_same_manifests_from_uncompared_ones() {
        let field = json!({"path": "source.path", "lines": ["- a", "+ \u{1b}b"], "isVolatile": false});
        let spec =
            json!({"name": "Application spec", "effect": "changed", "fields": [field], "omittedLines": 2});
        let diff = json!({"change": 2, "summary": "1 edited spec", "pending": 0, "groups": [
            {"applications": ["east/shop"], "spec": spec, "resources": [], "problem": null},
            {"applications": ["west/shop"], "spec": spec, "resources": [], "problem": "it is down"},
        ]});
        let spec = "  Application spec: changed\n    source.path\n      - a\n      + \\u{1b}b\n    2 lines not shown";
        let expected = format!(
            "shop change 2: 1 edited spec\n\neast/shop\n{spec}\n  the manifests are the same\n\n\
             west/shop\n{spec}\n  the manifests are not compared: it is down"
        );
        assert_eq!(text("shop", &serde_json::from_value(diff).unwrap()), expected);
    }
}
