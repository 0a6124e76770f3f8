//! The principal of one of two sites.

use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::json;

use crate::free_port;
use crate::pause::{ask, ask_with};
use crate::serve::{FREE_PORTS, Process, UNWATCHED, stage};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn former_site_needs_ha_options() {
    let stage = stage().await;
    let options = ["--ha-enabled", "--ha-preferred-role=primary"];
    drop(stage.control.principal_with(&[&UNWATCHED[..], &options].concat()));
    let (principal, _) = stage.control.principal();
    assert!(
        principal.said.iter().any(|line| line.contains("this site is one of two")),
        "{:#?}",
        principal.said
    );
    drop(principal);

    let maps: Api<ConfigMap> = Api::namespaced(stage.control.client.clone(), "argocd");
    let standby = Patch::Merge(json!({"data": {"role": "standby"}}));
    maps.patch("tiphys-site", &PatchParams::default(), &standby).await.unwrap();
    let line = ["principal", "--kubeconfig", &stage.control.kubeconfig, "--auth=mtls:subject:CN=([^,]+)"];
    let mut refused = Process::start(&[&line[..], &FREE_PORTS, &UNWATCHED].concat());
    refused.wait_for("this site is on standby, but --ha-enabled is not set");
    assert_eq!(refused.exit_code(), Some(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mistyped_role_never_resets_the_term() {
    let stage = stage().await;
    let maps: Api<ConfigMap> = Api::namespaced(stage.control.client.clone(), "argocd");
    let set_role = async |role: &str| {
        let patch = Patch::Merge(json!({"data": {"role": role}}));
        maps.patch("tiphys-site", &PatchParams::default(), &patch).await.unwrap();
    };
    let stored = async || {
        let data = maps.get("tiphys-site").await.unwrap().data.unwrap();
        format!("{} {}", data["role"], data["term"])
    };
    let map = json!({"metadata": {"name": "tiphys-site"}, "data": {"role": "activ", "term": "7"}});
    maps.create(&PostParams::default(), &serde_json::from_value(map).unwrap()).await.unwrap();

    // A principal that starts waits for the correction.
    let line = ["principal", "--kubeconfig", &stage.control.kubeconfig, "--auth=mtls:subject:CN=([^,]+)"];
    let site = ["--ha-enabled", "--ha-preferred-role=primary"];
    let mut principal = Process::start(&[&line[..], &FREE_PORTS, &UNWATCHED, &site].concat());
    principal.wait_for("waiting until you correct it");
    assert_eq!(stored().await, "activ 7");
    set_role("active").await;
    principal.wait_for("accepting agents");

    // A principal that runs knows the role, and writes it back.
    set_role("activ").await;
    principal.wait_for("it is written again");
    assert_eq!(stored().await, "active 7");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_is_promoted_through_operator_api() {
    let (stage, port) = (stage().await, free_port());
    let line = ["principal", "--kubeconfig", &stage.control.kubeconfig, "--auth=mtls:subject:CN=([^,]+)"];
    let site = ["--ha-enabled", "--ha-preferred-role=replica", "--ha-peer-address=127.0.0.1:1"];
    let ports = [&format!("--metrics-port={port}"), "--healthz-port=0"];
    let mut principal = Process::start(&[&line[..], &FREE_PORTS, &site, &ports].concat());
    principal.wait_for("this site is on standby");
    let order = |path: &str| {
        ask_with(port, "POST", &format!("/api/site/{path}"), "Authorization: Bearer any\r\n", "")
    };

    assert_eq!(ask(port, "GET", "/api/site").1["role"], "standby");
    assert_eq!(ask(port, "GET", "/api/cluster/agents").0, 503);
    let line = ["fleet", "pause", "--kubeconfig", &stage.control.kubeconfig];
    let paused = tokio::task::block_in_place(|| crate::run(&line));
    assert!(paused.stderr.contains("on standby: the command has no effect"), "{}", paused.stderr);
    assert_eq!(ask(port, "POST", "/api/site/promote?force=true").0, 401, "the same host needs a login");
    assert_eq!(order("promote?forse=true").0, 400);
    assert_eq!(order("promote").0, 409, "it was never in sync");
    let (status, record) = order("promote?force=true");
    assert_eq!((status, &record["role"], &record["term"]), (200, &json!("active"), &json!(2)));

    principal.wait_for("accepting agents");
    assert_eq!(order("promote?force=true").1["term"], 2, "a repeated order changes nothing");
    assert_eq!(order("resync").0, 409);
    let (_, metrics) = crate::profile::text(port, "/metrics");
    for sample in [
        r#"transitions_total{from_state="standby",to_state="active"} 1"#,
        "failovers_total 1",
        "failbacks_total 0",
    ] {
        assert!(metrics.contains(&format!("argocd_agent_ha_{sample}\n")), "{sample}");
    }
    assert_eq!(order("demote").0, 409, "the other site does not answer");
    assert_eq!(order("demote?force=true").1["role"], "standby");
}
