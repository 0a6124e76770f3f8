//! Agents that start once with a wrong mode, mapping or certificate, and then with the correct one.

use kube::ResourceExt as _;
use kube::api::{Api, PostParams};
use kube::core::DynamicObject;
use serde_json::{Value, json};
use tiphys_admin::held_deletion::{CONFIG_MAP, CONFIRMED, Reason};
use tiphys_model::Kind;
use tiphys_model::argocd::annotation;
use tiphys_test::installation::resources;

use super::stage::{AGENT, APPLICATIONS, OTHER, Stage, project};
use crate::harness::fleet::{Cluster, Fleet, application, create_namespace, merge, source_uid};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn managed_agent_in_autonomous_mode_changes_nothing() {
    let mut stage = Stage::managed().await;
    // The cluster also has an Application of its own.
    let own = stage.fleet.at_cluster(Kind::Application, AGENT);
    own.create(&PostParams::default(), &application("cluster-own", "main")).await.unwrap();
    stage.remember().await;
    let refusal = stage.restart_agent(|fleet| _ = fleet.autonomous.insert(AGENT.to_owned())).await;
    stage.restart_agent(|fleet| _ = fleet.autonomous.remove(AGENT)).await;
    stage.assert_recovered(refusal, "--agent-mode").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn autonomous_agent_in_managed_mode_changes_nothing() {
    let mut stage = Stage::autonomous().await;
    let refusal = stage.restart_agent(|fleet| _ = fleet.autonomous.remove(AGENT)).await;
    stage.restart_agent(|fleet| _ = fleet.autonomous.insert(AGENT.to_owned())).await;
    stage.assert_recovered(refusal, "--agent-mode").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_without_mapping_changes_nothing() {
    let mut stage = Stage::by_destination().await;
    let refusal = stage.restart_agent(|fleet| fleet.by_destination = false).await;
    stage.restart_agent(|fleet| fleet.by_destination = true).await;
    stage.assert_recovered(refusal, "--destination-based-mapping").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn principal_without_mapping_changes_nothing() {
    let mut stage = Stage::by_destination().await;
    let switch = async |stage: &mut Stage, principal: bool| {
        stage.fleet.kill_agent(AGENT);
        stage.fleet.kill_principal();
        stage.fleet.by_destination = principal;
        stage.fleet.start_principal().await;
        stage.fleet.by_destination = true;
        stage.fleet.start_agent(AGENT);
        stage.fleet.refusal(AGENT).await
    };
    let refusal = switch(&mut stage, false).await;
    if refusal.is_none() {
        stage.fleet.until_quiet().await;
    }
    switch(&mut stage, true).await;
    stage.assert_recovered(refusal, "--destination-based-mapping").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enabled_mapping_deletes_no_workload() {
    let mut stage = Stage::managed().await;
    stage.restart_principal(|fleet| fleet.by_destination = true).await;
    let moved: Api<DynamicObject> =
        resources(&stage.fleet.cluster(AGENT).client(), Kind::Application, Some(AGENT));
    Fleet::until_is(&moved, "cascade", "the copy in the original's namespace", |_| true).await;
    stage.until_followed().await;
    assert_eq!(stage.controller.deleted_workloads(), [""; 0]);
    stage.assert_control_plane_unchanged().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disabled_mapping_leaves_no_duplicates() {
    let mut stage = Stage::by_destination().await;
    let former = stage.copies();
    stage.restart_principal(|fleet| fleet.by_destination = false).await;
    for (name, _) in APPLICATIONS {
        Fleet::until_is(&stage.copies(), name, "the copy in the agent's namespace", |_| true).await;
        Fleet::until_gone(&former, name).await;
    }
    stage.until_followed().await;
    assert_eq!(stage.controller.deleted_workloads(), [""; 0]);
    stage.assert_control_plane_unchanged().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_in_other_namespace_makes_no_duplicates() {
    let mut stage = Stage::managed().await;
    let right = stage.fleet.namespace.clone();
    let moved = "moved".to_owned();
    create_namespace(&stage.fleet.cluster(AGENT).client(), &moved).await;
    let refusal = stage.restart_agent(|fleet| fleet.namespace.clone_from(&moved)).await;
    stage.restart_agent(|fleet| fleet.namespace.clone_from(&right)).await;
    stage.assert_recovered(refusal, &format!("start it with --namespace {right}")).await;
    // The other remedy, for an Argo CD that was moved.
    stage.fleet.kill_agent(AGENT);
    for (name, _) in APPLICATIONS {
        let release = json!({"metadata": {"annotations": {annotation::AGENT: null}}});
        merge(&stage.copies(), name, release).await;
    }
    stage.fleet.namespace = moved;
    stage.fleet.start_agent(AGENT);
    Fleet::until_is(&stage.copies(), "cascade", "the copy in the new namespace", |_| true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renamed_agent_takes_over_copies_after_confirmation() {
    let mut stage = Stage::managed().await;
    create_namespace(&stage.fleet.control.client(), OTHER).await;
    let renamed = stage.fleet.create(OTHER, "cascade").await.uid().unwrap();
    let certificate = (AGENT.to_owned(), OTHER.to_owned());
    let refusal = stage.restart_agent(|fleet| fleet.certificates.extend([certificate])).await.unwrap();
    assert!(refusal.contains(&format!("`tiphys deletions confirm --agent {OTHER}`")), "{refusal}");
    stage.until_listed(&[Reason::OtherAgent; APPLICATIONS.len()]).await;
    let uids: Vec<String> = stage.held().await.held.into_iter().map(|held| held.uid.0).collect();
    // GPG keys are in a ConfigMap, so this API also serves other ConfigMaps.
    let maps = stage.fleet.at_control(Kind::GpgKey, AGENT);
    merge(&maps, CONFIG_MAP, json!({"data": {CONFIRMED: uids.join("\n")}})).await;
    Fleet::until_is(&stage.copies(), "cascade", "the new source", |copy| source_uid(copy) == renamed).await;
    Fleet::until_gone(&stage.copies(), "plain").await;
    assert_eq!(stage.controller.deleted_workloads(), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_of_other_agent_deletes_nothing() {
    let fleet = Stage::prepare(Cluster::embedded(), &[]).await;
    create_namespace(&fleet.control.client(), OTHER).await;
    fleet.create(OTHER, "of-the-other").await;
    let mut stage = Stage::start(fleet).await;
    // No agent with the second name is registered.
    for wrong in [OTHER, "team-new"] {
        let certificate = (AGENT.to_owned(), wrong.to_owned());
        let refusal = stage.restart_agent(|fleet| fleet.certificates.extend([certificate])).await;
        stage.restart_agent(|fleet| fleet.certificates.clear()).await;
        stage.assert_recovered(refusal, AGENT).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn principal_of_other_control_plane_changes_nothing() {
    let mut stage = Stage::managed().await;
    let (right, wrong) = (stage.fleet.control.clone(), Cluster::embedded());
    create_namespace(&wrong.client(), AGENT).await;
    create_namespace(&wrong.client(), &stage.fleet.namespace).await;
    // An Application of the same name with other content, as in a staging environment.
    let applications = resources(&wrong.client(), Kind::Application, Some(AGENT));
    applications.create(&PostParams::default(), &application("cascade", "staging")).await.unwrap();
    stage.restart_principal(|fleet| fleet.control = wrong).await;
    let refusal = stage.fleet.refusal(AGENT).await;
    stage.restart_principal(|fleet| fleet.control = right).await;
    stage.assert_recovered(refusal, "has 3 copies").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn projects_return_after_mistaken_managed_mode() {
    let mut fleet = Stage::prepare(Cluster::embedded(), &[]).await;
    let (own, theirs) =
        (fleet.at_cluster(Kind::AppProject, AGENT), fleet.at_control(Kind::AppProject, AGENT));
    let mut before = project();
    before.data["spec"]["description"] = "of the cluster".into();
    before.metadata.labels = Some([("team".to_owned(), "edge".to_owned())].into());
    own.create(&PostParams::default(), &before).await.unwrap();
    theirs.create(&PostParams::default(), &project()).await.unwrap();
    fleet.start_all().await;
    let description = |project: &DynamicObject| project.data["spec"]["description"].clone();
    let copy = Fleet::until_is(&own, "shop", "the copy", |copy| description(copy) == Value::Null).await;
    fleet.kill_agent(AGENT);
    fleet.autonomous.insert(AGENT.to_owned());
    fleet.start_agent(AGENT);
    let back = Fleet::until_is(&own, "shop", "its own content", |own| own.data == before.data).await;
    assert_eq!((back.uid(), back.labels()), (copy.uid(), before.labels()));
    assert!(back.annotations().is_empty(), "{:?}", back.annotations());
}
