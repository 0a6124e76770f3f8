use serde_json::json;

use super::*;
use crate::operator::scrape::parse;

const TEXT: &str = "\
argocd_principal_connected_agents 1
tiphys_principal_agent_connected{agent_name=\"edge-1\",mode=\"managed\"} 1
tiphys_principal_agent_connected{agent_name=\"edge-2\",mode=\"autonomous\"} 0
tiphys_principal_agent_connection_start_timestamp_seconds{agent_name=\"edge-1\"} 1000
tiphys_principal_outbox_entries{agent_name=\"edge-1\"} 3
tiphys_principal_outbox_oldest_seconds{agent_name=\"edge-1\"} 0.25
tiphys_principal_agent_last_lag_seconds{agent_name=\"edge-1\"} 0.5
tiphys_principal_held_deletions{agent_name=\"edge-1\",reason=\"not-served\"} 2
tiphys_principal_held_deletions{agent_name=\"edge-1\",reason=\"too-many\"} 5
tiphys_principal_resync_rounds_total 4
";

fn at(seconds: i64) -> Timestamp {
    Timestamp::from_second(seconds).unwrap()
}

/// Returns a page of metrics that has these values for the agent `a`.
fn page_about_a(values: &[(&str, u64)]) -> String {
    let lines: Vec<String> =
        values.iter().map(|(metric, value)| format!("{metric}{{agent_name=\"a\"}} {value}\n")).collect();
    lines.concat()
}

/// Returns the row of the only agent on the pages of two principals, and checks that their order does not matter.
fn merged_row(one: &str, other: &str) -> Row {
    let mut fleet = Fleet::of_pages(&[one, other], &[], at(1090));
    assert_eq!(fleet, Fleet::of_pages(&[other, one], &[], at(1090)));
    assert_eq!(fleet.agents.len(), 1);
    fleet.agents.remove(0)
}

#[test]
fn disconnected_agents_are_sorted_first() {
    let fleet = Fleet::of_pages(&[TEXT], &["edge-3"], at(1090));
    let states: Vec<_> = fleet.agents.iter().map(|row| (row.agent.as_str(), row.state.as_str())).collect();
    assert_eq!(states, [("edge-1", "connected"), ("edge-2", "away"), ("edge-3", "unknown")]);
    let cells = fleet.agents[0].cells();
    assert_eq!(cells[..8], ["edge-1", "connected", "managed", "90s", "3", "250ms", "500ms", "7"]);
    assert_eq!(fleet.held_deletions(), 7);
    assert_eq!(fleet.worst_first()[2].agent, "edge-1");
    assert!(fleet.headline().starts_with("1 of 3 agents connected, 3 changes queued, 4 resyncs"));
}

#[test]
fn agents_at_other_principals_are_connected() {
    let agents = json!([
        {"name": "edge-1", "state": "running", "pauses": [], "principal": "10.0.0.1:8005"},
        {"name": "edge-3", "state": "running", "pauses": [], "principal": "10.0.0.2:8005"},
        {"name": "edge-4", "state": "away", "pauses": []},
        {"name": "edge-5", "state": "running", "pauses": [], "principal": "10.0.0.2:8005", "cluster_problem": "refused"},
    ]);
    let report = Report::of_samples(&parse(TEXT), Some(serde_json::from_value(agents).unwrap()), at(1090));
    let known = report.listed.iter().flatten().cloned().collect();
    let fleet = Fleet::of(vec![report], &known, at(1090));
    let states: Vec<_> = fleet.agents.iter().map(|row| row.state.as_str()).collect();
    assert_eq!(states, ["connected", "away", "connected", "unknown", "unreachable"]);
    assert!(fleet.headline().starts_with("3 of 5 agents connected"));
}

#[test]
fn principal_that_has_the_agent_decides_its_state() {
    let page = |state: &str, connected: u8| {
        format!(
            "tiphys_principal_agent_connected{{agent_name=\"a\",mode=\"\"}} {connected}\n\
             tiphys_principal_agent_state{{agent_name=\"a\",state=\"{state}\"}} 1\n"
        )
    };
    for (state, connected) in [("paused", 1), ("connected", 1), ("dormant", 0)] {
        let row = merged_row(&page(state, connected), &page("away", 0));
        assert_eq!((row.state.as_str(), row.connected), (state, connected == 1));
    }
}

#[test]
fn moved_agent_has_the_counters_of_its_new_principal() {
    let former = page_about_a(&[
        ("tiphys_principal_agent_events_sent_total", 900),
        ("argocd_principal_resource_proxy_requests_total", 20),
    ]);
    let present = page_about_a(&[
        ("tiphys_principal_agent_connected", 1),
        ("tiphys_principal_agent_connection_start_timestamp_seconds", 1000),
        ("tiphys_principal_agent_events_sent_total", 7),
        ("argocd_principal_resource_proxy_requests_total", 3),
    ]);
    let row = merged_row(&former, &present);
    assert_eq!((row.events_sent, row.proxy_requests), (Some(7), Some(23)));
}

#[test]
fn disconnected_agent_has_the_queue_of_its_last_principal() {
    let page = |outbox| {
        page_about_a(&[("tiphys_principal_agent_connected", 0), ("tiphys_principal_outbox_entries", outbox)])
    };
    assert_eq!(merged_row(&page(4), &page(0)).outbox, Some(4));
}

#[test]
fn held_deletions_at_two_principals_count_once() {
    let page = page_about_a(&[("tiphys_principal_held_deletions", 5)]);
    assert_eq!(merged_row(&page, &page).held_deletions, Some(5));
}

#[test]
fn principal_of_argocd_agent_gives_only_a_number() {
    let fleet = Fleet::of_pages(&["argocd_principal_connected_agents 1\n"], &["a", "b"], at(0));
    assert!(fleet.headline().starts_with("1 of 2 agents connected"));
    assert!(fleet.agents.iter().all(|row| row.state == UNKNOWN));
}

#[test]
fn changes_are_new_states_and_removed_agents() {
    let before = Fleet::of_pages(&[TEXT], &["edge-3"], at(1090));
    let text = format!("{TEXT}tiphys_principal_agent_state{{agent_name=\"edge-1\",state=\"paused\"}} 1\n");
    let text = format!("{text}tiphys_principal_agent_events_sent_total{{agent_name=\"edge-3\"}} 1\n");
    let changed = Fleet::of_pages(&[text.as_str()], &[], at(1091)).changed_since(&before);
    let states: Vec<_> = changed.iter().map(|row| (row.agent.as_str(), row.state.as_str())).collect();
    assert_eq!(states, [("edge-1", "paused"), ("edge-3", "removed")]);
}

#[test]
fn durations_are_short() {
    let texts: Vec<String> = [-1.0, 0.0042, 1.5, 60.0, 600.0, 7200.0, 400_000.0].map(span).into();
    assert_eq!(texts, ["over", "4ms", "1.5s", "60s", "10m", "2h", "4d"]);
}
