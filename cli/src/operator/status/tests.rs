use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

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

/// Returns an answer of `/api/fleet` with four agents: one connected, one at another principal, one that has never connected, and
/// one of which only held deletions are left.
fn fleet_answer() -> Value {
    json!({
        "held_deletions": {"here": 7, "removed": 2},
        "agents": [
            {
                "name": "here", "state": "slow", "mode": "managed", "is_elsewhere": false, "principal": "10.0.0.1:8005",
                "connected_since": "1970-01-01T00:16:40.5Z", "certificate_expiry": "1970-01-01T01:00:00Z",
                "outbox": 3, "behind_seconds": 12.25, "lag_seconds": 0.5, "resyncs": 4, "repaired": 1,
                "events_sent": 10, "events_received": 11, "proxy_requests": 12, "version": "0.1.0",
            },
            {
                "name": "new", "state": "refused", "refusal": "wrong mode", "mode": "", "is_elsewhere": false,
                "outbox": 0, "behind_seconds": 0.0, "resyncs": 0, "repaired": 0, "version": "",
            },
            {
                "name": "there", "state": "connected", "mode": "managed", "is_elsewhere": true, "principal": "10.0.0.2:8005",
                "connected_since": "1970-01-01T00:00:01Z", "outbox": 0, "behind_seconds": 0.0, "resyncs": 2, "repaired": 0,
                "version": "0.1.0",
            },
        ],
    })
}

/// The metrics of the principal that gives [`fleet_answer`].
const SAME_AS_METRICS: &str = r#"
tiphys_principal_agent_connected{agent_name="here",mode="managed"} 1
tiphys_principal_agent_connected{agent_name="new",mode=""} 0
tiphys_principal_agent_state{agent_name="here",state="slow"} 1
tiphys_principal_agent_state{agent_name="new",state="refused"} 1
tiphys_principal_agent_connection_start_timestamp_seconds{agent_name="here"} 1000.5
tiphys_principal_agent_certificate_expiry_timestamp_seconds{agent_name="here"} 3600
tiphys_principal_outbox_entries{agent_name="here"} 3
tiphys_principal_outbox_oldest_seconds{agent_name="here"} 12.25
tiphys_principal_agent_last_lag_seconds{agent_name="here"} 0.5
tiphys_principal_held_deletions{agent_name="here",reason="too-many"} 7
tiphys_principal_held_deletions{agent_name="removed",reason="not-served"} 2
tiphys_principal_agent_events_sent_total{agent_name="here"} 10
tiphys_principal_agent_events_received_total{agent_name="here"} 11
argocd_principal_resource_proxy_requests_total{agent_name="here"} 12
tiphys_principal_resync_rounds_total{agent_name="here"} 4
tiphys_principal_resync_rounds_total{agent_name="there"} 2
tiphys_principal_resync_repaired_total{agent_name="here"} 1
"#;

/// Starts a principal that answers `/api/fleet` with `status` and `body`, serves [`TEXT`] as its metrics, and has no other page.
/// Returns its URL.
async fn start_principal(status: u16, body: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                head.push(char::from(stream.read_u8().await.unwrap()));
            }
            let (status, body) = match head.split(' ').nth(1).unwrap() {
                api::OWN_FLEET => (status, body.as_str()),
                "/metrics" => (200, TEXT),
                _ => (404, ""),
            };
            let length = body.len();
            let answer =
                format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}");
            stream.write_all(answer.as_bytes()).await.unwrap();
        }
    });
    url
}

async fn principal_answering(status: u16, body: String) -> ApiClient {
    ApiClient::at_metrics_url(&start_principal(status, body).await).unwrap()
}

#[test]
fn api_and_metrics_give_the_same_fleet_but_versions() {
    let answer: api::FleetResponse = serde_json::from_value(fleet_answer()).unwrap();
    let mut from_api = Fleet::of(vec![answer.into_report(&[], at(1090))], &BTreeSet::new(), at(1090));
    for row in &mut from_api.agents {
        row.versions = Versions::default();
    }
    let agents = json!([
        {"name": "here", "state": "running", "pauses": [], "principal": "10.0.0.1:8005"},
        {"name": "new", "state": "away", "pauses": [], "refusal": "wrong mode"},
        {"name": "there", "state": "running", "pauses": [], "principal": "10.0.0.2:8005"},
    ]);
    let agents = serde_json::from_value(agents).unwrap();
    let scraped = Report::of_samples(&parse(SAME_AS_METRICS), Some(agents), at(1090));
    assert_eq!(from_api, Fleet::of(vec![scraped], &BTreeSet::new(), at(1090)));
    assert!(
        from_api.headline().starts_with("2 of 4 agents connected, 3 changes queued, 6 resyncs, 1 repair,")
    );
}

#[test]
fn table_and_json_have_the_known_versions() {
    let mut answer = fleet_answer();
    answer["agents"][2]["argocd_version"] = json!("v3.4.3");
    answer["agents"][2]["kubernetes_version"] = json!("v1.34.3");
    let rows = serde_json::from_value::<api::FleetResponse>(answer).unwrap().into_report(&[], at(1090)).rows;
    assert_eq!(rows[0].version_cells(), ["0.1.0", "-", "-"]);
    let expected = json!({"agent": "0.1.0", "argocd": "v3.4.3", "kubernetes": "v1.34.3"});
    assert_eq!(json!(rows[2])["versions"], expected);

    let text = table(&rows[2..3], true).render(false);
    let words: Vec<&str> = text.split_whitespace().collect();
    assert!(words.ends_with(&["10.0.0.2:8005", "0.1.0", "v3.4.3", "v1.34.3"]), "{text}");
}

fn fleet_of(answer: Value) -> Fleet {
    let answer: api::FleetResponse = serde_json::from_value(answer).unwrap();
    Fleet::of(vec![answer.into_report(&[], at(1090))], &BTreeSet::new(), at(1090))
}

#[test]
fn agent_unseen_since_a_restart_has_time_and_labels() {
    let mut answer = fleet_answer();
    answer["agents"][1]["disconnected_since"] = json!(at(1000));
    answer["agents"][1]["labels"] = json!({"env": "prod", "region": "eu"});
    let fleet = fleet_of(answer);
    let row = fleet.row("new").unwrap();
    assert_eq!(row.cells()[3], "90s");
    assert_eq!(json!(row)["disconnectedSince"], json!(at(1000)));
    assert!(table([row], true).render(false).ends_with("  env=prod,region=eu"));
}

#[test]
fn agents_with_problems_come_first() {
    let mut answer = fleet_answer();
    answer["agents"][0]["state"] = json!("paused");
    answer["held_deletions"] = json!({"there": 1});
    let rows = fleet_of(answer).problems_first();
    let found: Vec<_> = rows.iter().map(|row| (row.agent.as_str(), row.has_problem())).collect();
    assert_eq!(found, [("new", true), ("there", true), ("here", false)]);

    assert!(!Row { sleeping: true, ..Row::new("a", "away") }.has_problem());
    assert!(Row { is_certificate_due: true, ..Row::new("a", "connected") }.has_problem());
}

#[test]
fn argocd_problem_is_shown_with_remedy_if_known() {
    let problem =
        |reason: &str| json!({"reason": reason, "namespace": "cd", "name": "map", "message": "it\nfails"});
    let mut answer = fleet_answer();
    answer["held_deletions"] = json!({});
    assert!(!fleet_of(answer.clone()).row("there").unwrap().has_problem());
    answer["agents"][2]["argocd_problems"] = json!([problem("SecretKeyMissing"), problem("OfLaterRelease")]);
    let fleet = fleet_of(answer);
    let row = fleet.row("there").unwrap();
    assert!(row.has_problem());
    assert_eq!(json!(row)["argocdProblems"][0], problem("SecretKeyMissing"));
    let [known, remedy, unknown] = row.argocd_problem_lines().try_into().unwrap();
    assert_eq!([known, unknown], [r"warning: on there, it\nfails"; 2]);
    assert!(remedy.contains("kubectl --context there --namespace cd patch secret argocd-secret"), "{remedy}");
}

#[test]
fn answer_of_newer_principal_is_read() {
    let mut answer = fleet_answer();
    answer["agents"][0]["state"] = json!("draining");
    answer["agents"][0]["mode"] = json!("mixed");
    answer["agents"][0]["new_field"] = json!({"a": 1});
    let answer: api::FleetResponse = serde_json::from_value(answer).unwrap();
    let report = answer.into_report(&[], at(1090));
    assert_eq!(report.rows[0].cells()[..3], ["here", "draining", "mixed"]);
}

#[test]
fn only_fresh_error_that_needs_action_is_a_warning() {
    let shown = "displaced (last noticed at 00:16:40)";
    for (last, needs_action, expected) in [(1000, true, Some(shown)), (1000, false, None), (700, true, None)]
    {
        let mut answer = fleet_answer();
        answer["problems"] = json!([
            {"last": at(1080), "agent": "here", "what": "its stream ended"},
            {"last": at(last), "agent": "here", "what": "displaced", "needs_action": needs_action},
        ]);
        let answer: api::FleetResponse = serde_json::from_value(answer).unwrap();
        let of_other_principal = serde_json::from_value::<api::FleetResponse>(fleet_answer()).unwrap();
        let reports = [of_other_principal, answer].map(|answer| answer.into_report(&[], at(1090)));
        let fleet = Fleet::of(reports.into(), &BTreeSet::new(), at(1090));
        assert_eq!(fleet.row("here").unwrap().warning.as_deref(), expected, "{last} {needs_action}");
        assert_eq!(fleet.row("there").unwrap().warning, None);
    }
}

#[tokio::test]
async fn named_agent_is_read_from_the_api_with_its_totals() {
    let principal = principal_answering(200, fleet_answer().to_string()).await;
    let (fleet, _) = read_fleet(&principal, None, &["here".to_owned()]).await.unwrap();
    assert!(fleet.headline().starts_with("1 of 1 agent connected, 3 changes queued, 4 resyncs"));
    assert_eq!(fleet.held_deletions(), 7);
}

#[tokio::test]
async fn principal_without_usable_api_is_scraped() {
    let of_earlier_release = r#"{"agents": []}"#;
    for (status, body) in [(200, of_earlier_release), (401, "{}"), (403, "{}"), (404, ""), (503, "{}")] {
        let principal = principal_answering(status, body.to_owned()).await;
        let (fleet, warnings) = read_fleet(&principal, None, &[]).await.unwrap();
        assert!(fleet.headline().starts_with("1 of 2 agents connected"), "{status}: {fleet:?}");
        assert!(warnings.is_empty(), "{status}: {warnings:?}");
    }
}

#[tokio::test]
async fn failure_of_api_and_metrics_names_both_causes() {
    let url = start_principal(403, "no permission".to_owned()).await;
    let principal = ApiClient::at_metrics_url(&format!("{url}/missing")).unwrap();
    let error = read_fleet(&principal, None, &[]).await.unwrap_err().what();
    assert!(error.ends_with("does not know /missing; its API has failed, too: no permission"), "{error}");
}

#[test]
fn disconnected_agents_are_sorted_first() {
    let fleet = Fleet::of_pages(&[TEXT], &["edge-3"], at(1090));
    let states: Vec<_> = fleet.agents.iter().map(|row| (row.agent.as_str(), row.state.as_str())).collect();
    assert_eq!(states, [("edge-1", "connected"), ("edge-2", "away"), ("edge-3", "unknown")]);
    let cells = fleet.agents[0].cells();
    assert_eq!(cells[..10], ["edge-1", "connected", "managed", "90s", "-", "-", "3", "7", "250ms", "500ms"]);
    assert_eq!(fleet.held_deletions(), 7);
    assert_eq!(fleet.worst_first()[2].agent, "edge-1");
    assert!(fleet.headline().starts_with("1 of 3 agents connected, 3 changes queued, 4 resyncs"));
}

#[test]
fn sleeping_agent_is_away_but_shown_as_expected() {
    let page = format!("{TEXT}tiphys_principal_agent_sleeping{{agent_name=\"edge-2\"}} 1\n");
    let fleet = Fleet::of_pages(&[page.as_str()], &[], at(1090));
    let last = fleet.worst_first().pop().unwrap();
    assert_eq!((last.state.as_str(), last.shown_state()), ("away", "sleeping"));
    assert!(fleet.headline().starts_with("1 of 2 agents connected, 1 sleeping, 3 changes queued"));

    let overdue = Fleet::of_pages(&[TEXT], &[], at(1091)).changed_since(&fleet);
    assert_eq!(overdue[0].shown_state(), "disconnected");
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
fn stall_has_its_cause_from_both_sources() {
    let mut answer = fleet_answer();
    answer["agents"][2]["state"] = json!("stalled");
    answer["agents"][2]["stall"] = json!("why");
    let answer: api::FleetResponse = serde_json::from_value(answer).unwrap();
    let agents = json!([{"name": "there", "state": "running", "pauses": [], "principal": "10.0.0.2:8005", "stall": "why"}]);
    let scraped = Report::of_samples(&parse(TEXT), Some(serde_json::from_value(agents).unwrap()), at(1090));
    for report in [answer.into_report(&[], at(1090)), scraped] {
        let fleet = Fleet::of(vec![report], &BTreeSet::new(), at(1090));
        let row = fleet.row("there").unwrap();
        assert_eq!((row.state.as_str(), row.stall.as_deref()), ("stalled", Some("why")));
    }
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

#[test]
fn broken_applications_come_before_the_counters() {
    let mut answer = fleet_answer();
    answer["agents"][0]["applications"] = json!({"total": 12, "synced": 11, "problems": 2});
    assert_eq!(fleet_of(answer).row("here").unwrap().cells()[4..6], ["12", "2"]);
    assert_eq!(HEADER[4..6], ["APPS", "BROKEN"]);
}
