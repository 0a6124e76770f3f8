//! Features that are used together. `docs/src/limits.md` names the limited pairs, and this table the test of each pair. A new
//! feature needs its rows here. Tests use namespace-based mapping, except those for destination-based mapping.
//!
//! | feature | with | test |
//! |---|---|---|
//! | pause | rollout | `delivery::rollouts::change_waits_for_the_end_of_a_pause` |
//! | | standby | `ha::standby::fleet_commands_of_both_sites_are_merged`, `ha::standby::cuts::dormant_agent_follows_planned_change`, A |
//! | | replicas | `delivery::pause::preview_includes_changes_held_by_other_principals`, C |
//! | | NATS | A |
//! | | without Git | `proxies::repo_server::fleet_wide::paused_cluster_is_served_its_own_spec` |
//! | | autonomous | `delivery::pause::on_cluster::autonomous_cluster_freezes_if_it_agrees` |
//! | | by destination | the journey `paused`, A, C |
//! | | argocd-agent | C |
//! | rollout | standby | `delivery::rollouts::standby_goes_on_with_a_rejected_change`, `delivery::rollouts::standby_keeps_rollouts_whose_crds_are_deleted` |
//! | | replicas | `delivery::rollouts::votes_count_across_principals_and_their_loss` |
//! | | NATS | B |
//! | | without Git | `proxies::repo_server::fleet_wide::scouts_commit_is_pinned_only_if_the_branch_has_it`, B |
//! | | autonomous | D |
//! | | by destination | the journey `gated`, C |
//! | | argocd-agent | C |
//! | standby | replicas | `ha::standby::cuts::principals_of_a_standby_share_the_visits`; refusal: the principal's `auto_promotion_with_replicas_is_refused` |
//! | | NATS, autonomous, by destination | A |
//! | | without Git | `proxies::repo_server::fleet_wide::standby_renders_after_a_failover` |
//! | | argocd-agent | `ha::standby::argocd_agent_follows_only_a_forced_failover` |
//! | replicas | NATS | `brokers::nats::changes_outlast_broker_and_principals` in `tests/real` |
//! | | without Git | `proxies::repo_server::fleet_wide::principal_renders_for_the_agent_of_another_one` |
//! | | autonomous | `simulation::two_principals_converge_with_agents`, D |
//! | | by destination, argocd-agent | C |
//! | NATS | without Git | B |
//! | | autonomous, by destination | A |
//! | | argocd-agent | none, because argocd-agent has no option for NATS |
//! | without Git | autonomous | refusal: the agent's `autonomous_agent_refuses_options_of_managed_mode` |
//! | | by destination | the journeys `offline` and `confined` |
//! | | argocd-agent | `proxies::repo_server::fleet_wide::argocd_agent_gets_no_credentials_but_a_remedy` |
//! | autonomous | by destination | A, D; refusal: the agent's `autonomous_agent_refuses_options_of_managed_mode` |
//! | | argocd-agent | `simulation::sides_converge_despite_faults` |
//! | by destination | argocd-agent | C |
//! | | by namespace | refusal: `sync::deletion::sessions::agent_without_mapping_changes_nothing` |
//!
//! Four tests have many pairs each. The first two are in `tests/real/brokers/nats_pairs.rs`, and the others here:
//!
//! - A: `planned_failover_needs_no_force`
//! - B: `cluster_without_git_gets_the_commit_of_its_rollout`
//! - C: `argocd_agent_at_a_replica_obeys_rollout_and_pause`
//! - D: `rollout_does_not_gate_an_autonomous_cluster`

use kube::api::PostParams;
use serde_json::json;
use tiphys_model::argocd::annotation;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Mode, Object};
use tiphys_rules::pause::Command;
use tiphys_test::rollouts::{NAME, install_crds, rollout, rollouts, wave};

use crate::delivery::pause::{command, until_agents};
use crate::harness::fleet::{Cluster, Fleet, application, create_namespace, merge, open_project, revision};
use crate::harness::raw_agent::Raw;
use crate::harness::rollout_stage::{CANARY, PRODUCTION, Stage};

async fn control_plane_with_rollouts() -> Cluster {
    let control = Cluster::embedded();
    install_crds(&control.client()).await.unwrap();
    control
}

fn is_closed(project: &Object) -> bool {
    project.data["spec"]["syncWindows"][0]["kind"] == "deny"
}

/// The fleet has destination-based mapping. The canary never connects, so its wave stays undecided.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn argocd_agent_at_a_replica_obeys_rollout_and_pause() {
    let mut stage = Stage::new(control_plane_with_rollouts().await).await;
    let fleet = &mut stage.fleet;
    fleet.by_destination = true;
    fleet.has_peers = true;
    fleet.start_principal().await;
    let mut agent = Raw::connect_as(fleet, PRODUCTION, Mode::Managed, None).await;
    let _with_agent = fleet.start_next_principal().await;
    let projects = fleet.at_control(Kind::AppProject, "");
    projects.create(&PostParams::default(), &open_project("default")).await.unwrap();
    agent.receive(|sent| sent.name() == "default").await;

    let gate = rollout(NAME, json!({"waves": [wave("canary", &[CANARY]), {"name": "rest"}]}));
    rollouts(&fleet.control_client(), fleet.namespace()).create(&PostParams::default(), &gate).await.unwrap();
    agent.receive(|sent| sent.annotation(annotation::ROLLOUT).is_some()).await;

    // The replica without the agent reports the state, too.
    command(fleet, Command::Pause).await;
    agent.receive(is_closed).await;
    tokio::select! {
        () = until_agents(fleet, "held", 1) => {}
        _ = agent.receive(|_| false) => {}
    }

    // An AppProject passes the pause, so the edit before it would have arrived, too.
    let edit = json!({"metadata": {"labels": {"edited": "true"}}, "spec": {"source": {"path": "next"}}});
    merge(&fleet.at_control(Kind::Application, PRODUCTION), NAME, edit).await;
    merge(&projects, "default", json!({"metadata": {"labels": {"edited": "true"}}})).await;
    let is_edited = |sent: &Object| sent.label("edited").is_some();
    assert_eq!(agent.receive(is_edited).await.name(), "default");

    // The label arrives with the end of the pause, and the spec waits for the canary.
    command(fleet, Command::Running).await;
    let sent = agent.receive(|sent| sent.name() == NAME && is_edited(sent)).await;
    assert_eq!(sent.data["spec"]["source"]["path"], "deploy");
}

/// The control plane has destination-based mapping, and two replicas.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rollout_does_not_gate_an_autonomous_cluster() {
    let clusters = [("own".to_owned(), Cluster::embedded())].into();
    let mut fleet = Fleet::prepare(control_plane_with_rollouts().await, clusters, &["own"], 16 << 20).await;
    create_namespace(&fleet.control_client(), "own").await;
    fleet.by_destination = true;
    fleet.has_peers = true;
    fleet.start_principal().await;
    let _without_agent = fleet.start_next_principal().await;
    // An autonomous agent has no such option.
    fleet.by_destination = false;
    fleet.start_agent("own");
    let originals = fleet.at_cluster(Kind::Application, "own");
    let shown = fleet.at_control(Kind::Application, "own");
    let mut selected = application(NAME, "v1");
    selected.metadata.labels = Some([("app".to_owned(), NAME.to_owned())].into());
    originals.create(&PostParams::default(), &selected).await.unwrap();
    Fleet::until_is(&shown, NAME, "the copy", |_| true).await;

    let gates = rollouts(&fleet.control_client(), fleet.namespace());
    gates.create(&PostParams::default(), &rollout(NAME, json!({"waves": [{"name": "all"}]}))).await.unwrap();
    let conditions =
        Fleet::until("the conditions", async || gates.get(NAME).await.ok()?.parse_status(&["conditions"]))
            .await;
    assert_eq!(conditions[0]["reason"], "NoApplications");
    merge(&originals, NAME, json!({"spec": {"source": {"targetRevision": "v2"}}})).await;
    Fleet::until_is(&shown, NAME, "the change", |copy| revision(copy) == "v2").await;
}
