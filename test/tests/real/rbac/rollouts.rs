//! A rollout with the CRDs and the role of its component.

use tiphys_model::pattern::NamePattern;

use super::super::managed::config;
use super::install::Installed;
use super::{principal, real};
use crate::suite::harness::rollout_stage::{AGENTS, Stage};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rollout_works_with_its_component() {
    // The principals of the other tests use other clusters, which have no CRDs of rollouts.
    let admin = config("cluster-2").await;
    let mut stage = Stage::new(real(&admin)).await;
    let variant = principal("principal", &["principal-rollouts"]);
    let installed = Installed::apply(&variant, "cluster-2", &admin, stage.fleet.namespace()).await;
    installed.until_allowed("update", "rolloutrecords", stage.fleet.namespace()).await;
    // The web page asks for the runs of remote commands, which are another component.
    stage.fleet.viewers = None;
    stage.fleet.as_principal = Some(installed.connect());
    stage.fleet.allowed_namespaces = AGENTS.map(|name| NamePattern::new(name).unwrap()).into();
    stage.fleet.start_all().await;
    stage.hold().await;
    stage.push(1);
    stage.until_pinned(1).await;
    stage.until_state(&stage.fleet.control_client(), "accepted").await;
    installed.record.assert_nothing_was_refused("the principal");
}
