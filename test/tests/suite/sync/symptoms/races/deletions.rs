//! Deletions that were forgotten, undone or never ended.

use kube::api::PostParams;
use serde_json::json;
use tiphys_admin::held_deletion::{CONFIG_MAP, CONFIRMED, LISTING, Listing};
use tiphys_model::argocd::{annotation, label};
use tiphys_model::event::Payload;
use tiphys_model::{Event, EventKind, Kind, Mode, Target};

use super::valve::{Traffic, Valve};
use super::{AGENT, APP, FOREIGN, applications, create, create_project, is_about, prepare};
use crate::harness::fleet::{Fleet, application, delete, merge};
use crate::harness::raw_agent::Raw;
use crate::sync::spec::refusals::Gate;

const CASCADE: &str = "resources-finalizer.argocd.argoproj.io";

/// Waits until the deletion of this resource is held, and returns the list of all that are.
async fn until_held(fleet: &Fleet, name: &str) -> Listing {
    // GPG keys are in a ConfigMap, so this API also serves other ConfigMaps.
    let maps = fleet.at_control(Kind::GpgKey, AGENT);
    Fleet::until("the held deletion", async || {
        let listing =
            Listing::parse(maps.get(CONFIG_MAP).await.ok()?.data["data"][LISTING].as_str()?).unwrap();
        listing.held.iter().any(|held| held.name == name).then_some(listing)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn held_deletion_survives_ack_of_earlier_state() {
    let mut fleet = prepare(Mode::Managed).await;
    fleet.deletion_limit = Some(0);
    let (_, control) = applications(&fleet);
    for name in [APP, "next"] {
        create(&control, name).await;
        merge(&control, name, json!({"metadata": {"finalizers": [CASCADE]}})).await;
    }
    fleet.start_principal().await;
    let mut agent = Raw::connect(&fleet, AGENT).await;
    merge(&control, APP, json!({"spec": {"source": {"targetRevision": "changed"}}})).await;
    let state = agent.hear(|event| is_about(event, APP)).await;
    delete(&control, APP).await;
    until_held(&fleet, APP).await;
    agent.ack(&state).await;
    // The principal reads the stream in order, so any answer shows that it has read the ack.
    let any = Event::request(Target::ResourceResync, EventKind::ResyncQuery, Payload::Document(json!({})));
    agent.say(&any).await;
    agent.hear_ack(&any.id).await;
    delete(&control, "next").await;
    assert_eq!(until_held(&fleet, "next").await.total, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn confirmed_deletion_of_deleting_project_removes_copy() {
    let mut fleet = prepare(Mode::Managed).await;
    fleet.start_all().await;
    let (cluster, control) =
        (fleet.at_cluster(Kind::AppProject, AGENT), fleet.at_control(Kind::AppProject, AGENT));
    create_project(&control, json!({"name": "team", "finalizers": [FOREIGN]})).await;
    Fleet::until_is(&cluster, "team", "the copy", |_| true).await;
    fleet.until_quiet().await;
    delete(&control, "team").await;
    merge(&control, "team", json!({"metadata": {"labels": {label::IGNORE_SYNC: "true"}}})).await;
    let uid = until_held(&fleet, "team").await.held.remove(0).uid;
    merge(&fleet.at_control(Kind::GpgKey, AGENT), CONFIG_MAP, json!({"data": {CONFIRMED: uid.0}})).await;
    Fleet::until_gone(&cluster, "team").await;
}

/// The informer reports neither the principal's own writes, nor those of Applications that the selector excludes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn project_deletion_ends_after_unreported_change() {
    let mut fleet = prepare(Mode::Managed).await;
    fleet.label_selector = Some("synced".to_owned());
    fleet.start_principal().await;
    let (projects, (_, control)) = (fleet.at_control(Kind::AppProject, AGENT), applications(&fleet));
    create(&control, APP).await;
    merge(&control, APP, json!({"spec": {"project": "team"}})).await;
    for name in ["team", "unused"] {
        create_project(
            &projects,
            json!({"name": name, "labels": {"synced": "yes"}, "finalizers": [CASCADE]}),
        )
        .await;
        delete(&projects, name).await;
    }
    // Projects are checked one after another.
    Fleet::until_gone(&projects, "unused").await;
    assert!(projects.get_opt("team").await.unwrap().is_some(), "an Application uses it");
    merge(&control, APP, json!({"spec": {"project": "default"}})).await;
    Fleet::until_gone(&projects, "team").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_state_of_deleted_original_is_not_sent() {
    let mut fleet = prepare(Mode::Autonomous).await;
    // The agent cannot verify the deletion, so that no report replaces the state in its outbox.
    let gate = Gate::hiding("applications/shop");
    fleet.as_agents.insert(AGENT.to_owned(), gate.connect(fleet.cluster(AGENT)));
    fleet.start_all().await;
    fleet.until_quiet().await;
    fleet.kill_principal();
    Fleet::until("the disconnect", async || fleet.reasons(AGENT).pop()).await;
    let (cluster, control) = applications(&fleet);
    create(&cluster, APP).await;
    delete(&cluster, APP).await;
    Fleet::until("the agent's check", async || (gate.refusals() > 0).then_some(())).await;
    fleet.start_principal().await;
    fleet.until_quiet().await;
    assert!(control.get_opt(APP).await.unwrap().is_none(), "the deleted Application was sent");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_copy_of_deleted_original_goes_without_agent() {
    let mut fleet = prepare(Mode::Autonomous).await;
    fleet.start_all().await;
    let (cluster, control) = applications(&fleet);
    create(&cluster, APP).await;
    let mut copy = Fleet::until_is(&control, APP, "the copy", |_| true).await;
    delete(&cluster, APP).await;
    Fleet::until_gone(&control, APP).await;
    fleet.kill_agent(AGENT);
    // For the principal, this is a late event with a valid checksum.
    (copy.metadata.uid, copy.metadata.resource_version) = (None, None);
    control.create(&PostParams::default(), &copy).await.unwrap();
    Fleet::until_gone(&control, APP).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_from_autonomous_mode_goes_although_it_was_replaced() {
    let (mut fleet, valve) = (prepare(Mode::Managed).await, Valve::default());
    fleet.as_principal = Some(valve.connect(&fleet.control, Traffic::Writes));
    fleet.start_all().await;
    fleet.until_quiet().await;
    valve.close();
    let (_, control) = applications(&fleet);
    let marks = [(annotation::SOURCE_UID, "first"), (annotation::CHECKSUMS, "any")];
    let mut copy = application(APP, "main");
    copy.metadata.annotations = Some(marks.map(|(key, value)| (key.into(), value.into())).into());
    control.create(&PostParams::default(), &copy).await.unwrap();
    valve.until_waited_for().await;
    // The deletion that waits at the valve is about the first original.
    merge(&control, APP, json!({"metadata": {"annotations": {annotation::SOURCE_UID: "second"}}})).await;
    valve.open();
    Fleet::until_gone(&control, APP).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_copy_of_older_uid_is_deleted_by_resync() {
    let (mut fleet, valve) = (prepare(Mode::Autonomous).await, Valve::default());
    fleet.as_principal = Some(valve.connect(&fleet.control, Traffic::Writes));
    fleet.start_all().await;
    let (cluster, control) = applications(&fleet);
    create(&cluster, APP).await;
    Fleet::until_is(&control, APP, "the copy", |_| true).await;
    fleet.until_quiet().await;
    valve.close();
    delete(&cluster, APP).await;
    valve.until_waited_for().await;
    // As if a backup were restored before the copy is deleted.
    let older = json!({annotation::SOURCE_UID: "older", annotation::CHECKSUMS: null});
    merge(&control, APP, json!({"metadata": {"annotations": older}})).await;
    valve.open();
    // The watch has reported the older copy when a later edit is reverted.
    create(&cluster, "next").await;
    Fleet::until_is(&control, "next", "another copy", |_| true).await;
    merge(&control, "next", json!({"spec": {"project": "edited"}})).await;
    Fleet::until_is(&control, "next", "the revert", |copy| copy.data["spec"]["project"] != "edited").await;
    fleet.kill_agent(AGENT);
    fleet.start_agent(AGENT);
    Fleet::until_gone(&control, APP).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_mode_is_refused_although_a_copy_was_edited() {
    let mut fleet = prepare(Mode::Autonomous).await;
    fleet.start_all().await;
    let (cluster, control) = applications(&fleet);
    for name in [APP, "edited"] {
        create(&cluster, name).await;
        Fleet::until_is(&control, name, "the copy", |_| true).await;
    }
    fleet.until_quiet().await;
    fleet.kill_agent(AGENT);
    fleet.kill_principal();
    merge(&control, "edited", json!({"metadata": {"annotations": {annotation::CHECKSUMS: null}}})).await;
    fleet.autonomous.clear();
    fleet.start_all().await;
    let refusal = fleet.refusal(AGENT).await.expect("the agent was accepted in managed mode");
    assert!(refusal.contains("--agent-mode autonomous"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_with_only_deleted_copies_of_another_connects() {
    let mut fleet = prepare(Mode::Managed).await;
    fleet.start_all().await;
    let (cluster, control) = applications(&fleet);
    create(&control, APP).await;
    Fleet::until_is(&cluster, APP, "the copy", |_| true).await;
    fleet.until_quiet().await;
    fleet.kill_agent(AGENT);
    delete(&control, APP).await;
    fleet.certificates.insert(AGENT.to_owned(), "other".to_owned());
    fleet.start_agent(AGENT);
    Fleet::until_gone(&cluster, APP).await;
}
