//! Finds the sync window of an AppProject that keeps an Application from syncing. Pure.
//!
//! The result is only shown, because the cluster's Argo CD applies the windows. The rules are those of `SyncWindows.Matches` and
//! `SyncWindows.CanSync` in Argo CD 3.4 to 3.6.

use jiff::Timestamp;
use tiphys_model::Object;
use tiphys_model::argocd::{Application, ProjectSpec, SyncWindow};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::pattern::glob_matches;

use crate::pause::Schedule;
use crate::readiness::line;

/// Describes the window that blocks the automated syncs of an Application at `now`, or returns `None` if none does.
pub(super) fn blocking(project: &Object, application: &Object, now: Timestamp) -> Option<String> {
    let windows = ProjectSpec::of(project).sync_windows().filter(|window| applies_to(*window, application));
    let (allowing, denying): (Vec<_>, Vec<_>) = windows.partition(|window| window.is_allow());
    let is_active = |window: &SyncWindow<'_>| Schedule::of_window(*window).is_active(now);
    if let Some(window) = denying.into_iter().find(is_active) {
        return Some(format!("syncs are blocked until the deny sync window {} ends", describe(window)));
    }
    if allowing.iter().any(is_active) {
        return None;
    }
    Some(format!(
        "syncs are blocked until an allow sync window such as {} begins",
        describe(*allowing.first()?)
    ))
}

fn describe(window: SyncWindow<'_>) -> String {
    line(&format!("\"{}\" ({})", window.schedule(), window.duration()))
}

fn applies_to(window: SyncWindow<'_>, application: &Object) -> bool {
    let destination = Application::of(application).spec().destination();
    let cluster = if destination.name().is_empty() { destination.server() } else { destination.name() };
    let results = [
        any_matches(window.applications(), application.name()),
        any_matches(window.clusters(), cluster),
        any_matches(window.namespaces(), destination.namespace()),
    ];
    results.contains(&Some(true)) && !(window.needs_all_matches() && results.contains(&Some(false)))
}

/// Returns `None` if there are no patterns.
fn any_matches<'a>(patterns: impl Iterator<Item = &'a str>, text: &str) -> Option<bool> {
    patterns.map(|pattern| glob_matches(pattern, text)).max()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn window(kind: &str, hour: u8) -> Value {
        json!({"kind": kind, "schedule": format!("0 {hour} * * *"), "duration": "1h", "applications": ["sh*"]})
    }

    #[test]
    fn window_blocks_as_in_argo_cd() {
        let for_other_cluster = |needs_all: bool| {
            let mut window = window("deny", 12);
            window["clusters"] = json!(["other"]);
            window["andOperator"] = json!(needs_all);
            window
        };
        let application = json!({"metadata": {"name": "shop"}, "spec": {"destination": {"name": "edge"}}});
        let application = serde_json::from_value(application).unwrap();
        for (windows, expected) in [
            (vec![], false),
            (vec![window("deny", 12)], true),
            (vec![window("deny", 22)], false),
            (vec![window("allow", 22)], true),
            (vec![window("allow", 22), window("allow", 12)], false),
            (vec![window("allow", 12), window("deny", 12)], true),
            (vec![for_other_cluster(false)], true),
            (vec![for_other_cluster(true)], false),
        ] {
            let project =
                serde_json::from_value(json!({"metadata": {}, "spec": {"syncWindows": windows}})).unwrap();
            let found = blocking(&project, &application, "2026-06-01T12:30:00Z".parse().unwrap());
            assert_eq!(found.is_some(), expected, "{windows:?}");
        }
    }
}
