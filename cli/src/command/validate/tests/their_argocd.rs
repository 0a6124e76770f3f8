//! An Argo CD from its manifests, from its Helm chart, and from its operator.

use tiphys_core::process::options::ArgoCdService::{self, Redis, RepoServer};
use tiphys_model::Mode;

use super::*;
use crate::operator::argocd::CONTROLLER;
use crate::operator::probes::Probe;

const PARAMS: &str = "argocd-cmd-params-cm";

fn of_helm(release: &str) -> Value {
    json!({"metadata": {"annotations": {"meta.helm.sh/release-name": release}}})
}

/// Returns a patch that makes a workload like the operator's. Its owner is a kind that the API server does not collect.
fn of_operator(component: &str) -> Value {
    let owner = json!({"apiVersion": "argoproj.io/v1beta1", "kind": "ArgoCD", "name": "gitops", "uid": "1"});
    let command = ["argocd", "--redis", "gitops-redis.argocd.svc.cluster.local:6379"];
    let pod = json!({
        "metadata": {"labels": {"app.kubernetes.io/name": format!("gitops-{component}")}},
        "spec": {"containers": [{"name": "main", "image": "argocd", "command": command}]},
    });
    json!({"metadata": {"ownerReferences": [owner]}, "spec": {"template": pod}})
}

/// Returns the only finding for a principal whose connection has failed.
async fn diagnosis(world: &World, service: ArgoCdService, address: &str, is_login_refused: bool) -> Finding {
    let [finding] = findings_with(world, service, address, is_login_refused).await.try_into().unwrap();
    finding
}

async fn findings_with(
    world: &World,
    service: ArgoCdService,
    address: &str,
    is_login_refused: bool,
) -> Vec<Finding> {
    let mut control = gather::control_plane(&world.control, &OwnOptions::default()).await.unwrap();
    let error = Some("it has failed".to_owned());
    control.facts.probes = vec![Probe { service, address: address.to_owned(), error, is_login_refused }];
    let services = ["argocd-agent-redis-proxy:6379", "argocd-repo-server:8081", "cd-argocd-redis:6379"];
    control.facts.services = services.map(str::to_owned).into();
    judge(&control, None, clock::now())
}

#[tokio::test]
async fn remedy_for_the_server_fits_its_installer() {
    for (patch, remedy) in [
        (json!({}), "kustomization.yaml: patches: "),
        (of_helm("cd"), r#"server: {extraArgs: ["--redis=argocd-agent-redis-proxy:6379"]}"#),
        (
            of_operator("server"),
            "ArgoCD resource gitops, keeping the entries that the list has: spec: {server: {extraCommandArgs: ",
        ),
    ] {
        let world = sound().await;
        world.act(Change(Control, "ConfigMap", PARAMS, json!({"data": {"redis.server": null}}))).await;
        world.act(Change(Control, "deployment", "argocd-server", patch)).await;
        let found = world.findings(false).await;
        assert!(found[0].check.id() == "redis-server" && found[0].remedy.contains(remedy), "{found:?}");
    }
}

#[tokio::test]
async fn failed_connection_gets_the_remedy_for_its_cause() {
    let world = sound().await;
    world.act(Change(Control, "deployment", "argocd-agent-principal", of_helm("hub"))).await;
    for (service, address, is_login_refused, remedy) in [
        (
            Redis,
            "argocd-redis:6379",
            false,
            "--set params.principal.redis.server.address=cd-argocd-redis:6379",
        ),
        (
            Redis,
            "cd-argocd-redis.argocd.svc:6379",
            false,
            "--reuse-values --set networkPolicy.argocdRedis=true",
        ),
        (Redis, "cd-argocd-redis:6379", true, "rollout restart deployment argocd-agent-principal"),
        (
            RepoServer,
            "typo:8081",
            false,
            "--set params.principal.repo-server-address=argocd-repo-server:8081",
        ),
        (RepoServer, "argocd-repo-server:8081", false, "--set networkPolicy.argocdRepoServer=true"),
    ] {
        let finding = diagnosis(&world, service, address, is_login_refused).await;
        assert!(finding.severity == Severity::Error && finding.remedy.ends_with(remedy), "{finding:?}");
    }
}

#[tokio::test]
async fn one_remedy_has_all_values_for_the_operator() {
    let world = sound().await;
    let rendered = json!({"metadata": {"labels": {"helm.sh/chart": "tiphys-principal-1"}}});
    world.act(Change(Control, "deployment", "argocd-agent-principal", rendered)).await;
    world.act(Change(Control, "deployment", "argocd-repo-server", of_operator("repo-server"))).await;
    let remedy = diagnosis(&world, Redis, "argocd-redis:6379", false).await.remedy;
    let values: Value = serde_json::from_str(remedy.split_once(": ").unwrap().1).unwrap();
    let secret = json!({"name": "gitops-redis-initial-password", "key": "admin.password"});
    assert_eq!(values["argocd"], json!({"name": "gitops", "redisSecret": secret}));
}

#[tokio::test]
async fn defaults_that_the_helm_chart_writes_do_not_differ() {
    let world = sound().await;
    let mut settings = named("ConfigMap", "argocd-cm");
    settings["data"] = json!({
        "application.instanceLabelKey": "argocd.argoproj.io/instance",
        "application.sync.impersonation.enabled": "false",
        "timeout.hard.reconciliation": "0s",
        "timeout.reconciliation": "120s",
        "timeout.reconciliation.jitter": "60s",
    });
    world.act(Create(Control, "ConfigMap", settings)).await;
    assert_eq!(world.findings(false).await, []);

    let by_label = json!({"data": {"application.resourceTrackingMethod": "label"}});
    world.act(Change(Control, "ConfigMap", "argocd-cm", by_label)).await;
    let found = world.findings(false).await;
    assert!(found[0].what.ends_with("instanceLabelKey, application.resourceTrackingMethod"), "{found:?}");
}

#[tokio::test]
async fn flag_of_controller_differs_on_either_side() {
    for side in [Control, Edge] {
        let world = sound().await;
        let mut control = gather::control_plane(&world.control, &OwnOptions::default()).await.unwrap();
        let mut edge = gather::edge(&world.edge, &OwnOptions::default(), None).await.unwrap();
        let mut controller = edge.facts.component(CONTROLLER).unwrap().clone();
        controller.container.args = Some(vec!["--sync-timeout=900".to_owned()]);
        let facts = if matches!(side, Control) { &mut control.facts } else { &mut edge.facts };
        facts.components.as_mut().unwrap().insert(CONTROLLER.to_owned(), controller);

        for mode in [Mode::Managed, Mode::Autonomous] {
            edge.options.as_mut().unwrap().mode = mode;
            let found = judge(&control, Some(&edge), clock::now());
            let differing = found.iter().find(|finding| finding.check.id() == "settings-differ").unwrap();
            assert!(differing.what.ends_with("in controller.sync.timeout.seconds"), "{found:?}");
        }
    }
}

#[tokio::test]
async fn exclusions_differ_only_if_they_apply_to_cluster() {
    for (clusters, expected) in [("*agentName=edge-2", 0), ("*agentName=edge-1", 1)] {
        let world = sound().await;
        let mut settings = named("ConfigMap", "argocd-cm");
        let rules = json!([{"kinds": ["Job"], "clusters": [clusters]}]);
        settings["data"] = json!({"resource.exclusions": rules.to_string()});
        world.act(Create(Control, "ConfigMap", settings)).await;
        assert_eq!(world.findings(false).await.len(), expected, "{clusters}");
    }
}

#[tokio::test]
async fn moved_secret_with_its_old_token_is_an_error() {
    let world = sound().await;
    let direct = json!({"data": {"config": b64(br#"{"bearerToken": "of the cluster"}"#)}});
    world.act(Change(Control, "secret", "cluster-edge-1", direct)).await;
    let [finding] = world.findings(false).await.try_into().unwrap();
    assert!(finding.severity == Severity::Error && finding.remedy.contains("config: null"), "{finding:?}");
}

#[tokio::test]
async fn workload_without_replicas_is_named() {
    let world = sound().await;
    for name in ["argocd-repo-server", "argocd-agent-principal"] {
        world.act(Change(Control, "deployment", name, json!({"spec": {"replicas": 0}}))).await;
        let found = findings_with(&world, RepoServer, "argocd-repo-server:8081", false).await;
        let remedy = format!("scale deployment {name} --replicas 1");
        assert!(found.iter().any(|finding| finding.remedy.ends_with(&remedy)), "{found:?}");
    }
}

#[tokio::test]
async fn other_compression_is_found_on_both_sides() {
    let world = sound().await;
    let arguments = ["--redis=argocd-agent-redis-proxy:6379", "--redis-compress=none"];
    let pod = json!({"spec": {"containers": [{"name": "main", "image": "argocd", "args": arguments}]}});
    world.act(Change(Control, "deployment", "argocd-server", json!({"spec": {"template": pod}}))).await;
    let found = world.findings(false).await;
    assert_eq!(
        found.iter().filter(|finding| finding.check.id() == "redis-compression").count(),
        2,
        "{found:?}"
    );
}

#[tokio::test]
async fn other_database_of_redis_is_a_warning() {
    let world = sound().await;
    world.act(Change(Control, "ConfigMap", PARAMS, json!({"data": {"redis.db": "1"}}))).await;
    let [finding] = world.findings(false).await.try_into().unwrap();
    assert_eq!(finding.check.id(), "redis-database");
}
