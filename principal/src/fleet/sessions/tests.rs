use tiphys_core::process::clock;
use tiphys_core::security::pki::Ca;
use tiphys_model::cluster_claims::ClusterClaims;
use tiphys_rules::sync::outbox::Outbox;
use tiphys_sync::session::pump::Outgoing;
use tokio_util::sync::CancellationToken;

use super::session::RUNS_TWICE;
use super::*;

fn session(number: u64) -> ClusterClaims {
    ClusterClaims { session: Some(number), ..ClusterClaims::default() }
}

#[tokio::test(start_paused = true)]
async fn lag_of_idle_agent_expires() {
    let (agents, name) = (Agents::default(), AgentName::new("a").unwrap());
    let session = agents.connect(&name, Mode::Managed, None, &CancellationToken::new(), clock::now());
    session.agent.set_lag(Duration::from_secs(20));
    assert_eq!(agents.status()[0].lag, Some(Duration::from_secs(20)));
    tokio::time::advance(Duration::from_mins(5)).await;
    assert_eq!(agents.status()[0].lag, None);
}

#[test]
fn agent_with_changed_mode_gets_new_outbox() {
    let agents = Agents::default();
    let name = AgentName::new("a").unwrap();
    let root = CancellationToken::new();
    let managed = agents.connect(&name, Mode::Managed, None, &root, Timestamp::UNIX_EPOCH);
    let autonomous = agents.connect(&name, Mode::Autonomous, None, &root, Timestamp::UNIX_EPOCH);
    assert!(managed.cancel.is_cancelled());
    assert!(autonomous.is_first);
    assert!(!Arc::ptr_eq(&managed.agent.outbox, &autonomous.agent.outbox));
    managed.end(Timestamp::UNIX_EPOCH);
    assert_eq!(agents.connected(), 1);
}

#[test]
fn agent_back_from_other_principal_is_new() {
    let agents = Agents::default();
    let name = AgentName::new("a").unwrap();
    let root = CancellationToken::new();
    let connect =
        |number| agents.connect(&name, Mode::Managed, Some(&session(number)), &root, Timestamp::UNIX_EPOCH);
    let request = |agent: &Agent| agent.outbox.fill(|outbox| outbox.request("x", Outgoing::State));
    let first = connect(5);
    request(&first.agent);
    assert!(agents.hand_over(&name, Mode::Managed, 4, None).is_none(), "the session here is newer");
    assert!(!first.cancel.is_cancelled());
    assert!(agents.hand_over(&name, Mode::Managed, 6, None).is_some());
    assert!(first.cancel.is_cancelled());
    request(&first.agent);
    assert!(first.agent.outbox.read(Outbox::is_empty));
    let second = connect(7);
    assert!(second.is_first && !connect(8).is_first);
    request(&second.agent);
    assert_eq!(second.agent.outbox.read(Outbox::len), 1);
}

#[test]
fn certificate_from_before_a_move_is_not_reported() {
    let agents = Agents::default();
    let name = AgentName::new("a").unwrap();
    let ca = Ca::generate("test", clock::now(), Duration::from_hours(24)).unwrap();
    let certificate = Certificate::from_pem(ca.certificate_pem().as_bytes()).unwrap();
    agents.record_login(&name, Login { certificate: Some(Arc::new(certificate)), ..Login::default() });
    let first =
        agents.connect(&name, Mode::Managed, Some(&session(5)), &CancellationToken::new(), clock::now());
    first.end(clock::now());
    assert!(agents.status()[0].certificate_due.is_some());
    assert!(agents.hand_over(&name, Mode::Managed, 6, None).is_some());
    assert_eq!(agents.status()[0].certificate_due, None);
}

#[test]
fn replaced_process_waits_while_other_is_connected() {
    let agents = Agents::default();
    let name = AgentName::new("a").unwrap();
    let root = CancellationToken::new();
    let at = |second| Timestamp::from_second(second).unwrap();
    let connect = |instance: &str, second| {
        let claims = ClusterClaims { instance: Some(instance.to_owned()), ..ClusterClaims::default() };
        agents.connect(&name, Mode::Managed, Some(&claims), &root, at(second))
    };
    connect("one", 0);
    assert!(!agents.is_replaced(&name, "one"));
    let second = connect("two", 100);
    assert!(agents.is_replaced(&name, "one") && !agents.is_replaced(&name, "two"));
    assert!(agents.must_wait(&name, "one", at(220)));
    assert!(agents.recent_errors.recent().is_empty(), "a rolling update is reported");
    assert!(agents.must_wait(&name, "one", at(700)) && agents.must_wait(&name, "one", at(710)));
    let reported = agents.recent_errors.recent();
    assert_eq!((reported.len(), reported[0].times, reported[0].what.as_str()), (1, 1, RUNS_TWICE));
    second.end(at(720));
    assert!(!agents.must_wait(&name, "one", at(721)));
    agents.hand_over(&name, Mode::Managed, u64::MAX, Some("three"));
    assert!(agents.is_replaced(&name, "two"));
}

#[test]
fn newer_session_cancels_older_and_keeps_outbox() {
    let agents = Agents::default();
    let name = AgentName::new("a").unwrap();
    let root = CancellationToken::new();
    let first = agents.connect(&name, Mode::Managed, None, &root, Timestamp::UNIX_EPOCH);
    let second = agents.connect(&name, Mode::Managed, None, &root, Timestamp::UNIX_EPOCH);
    assert!(first.cancel.is_cancelled());
    assert!(!second.cancel.is_cancelled());
    assert!(first.is_first && !second.is_first);
    assert!(Arc::ptr_eq(&first.agent, &second.agent));
    assert!(!first.end(Timestamp::UNIX_EPOCH), "the end of the older session was taken for the agent's");
    assert_eq!(agents.connected(), 1);
    assert!(second.end(Timestamp::UNIX_EPOCH));
    assert_eq!(agents.connected(), 0);
}
