//! Prints random AppProjects, each as the control plane and as a cluster has it, one pair per line. `make rules`
//! uses Argo CD's own functions to check that both sides allow the same.

use clap::Args;
use fastrand::Rng;
use serde_json::{Map, Value, json};
use tiphys_model::pattern::glob_matches;
use tiphys_model::{AgentName, Kind, Object};
use tiphys_principal::routing::{ClusterNames, Clusters, Mapping, Rule, translate};

/// Prints random projects as both sides have them, and random globs with the result of Tiphys's matching.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Number of projects, and of globs.
    #[arg(long, default_value_t = 20_000)]
    projects: u64,
    /// Seed of the random choices.
    #[arg(long, default_value_t = 0)]
    seed: u64,
}

const EDGE: &str = "https://proxy:9090?agentName=edge-1";
const OTHER: &str = "https://proxy:9090?agentName=edge-2";
const OWN: &str = "https://kubernetes.default.svc";
const NAMES: [&str; 8] = ["", "*", "edge-1", "edge-2", "edge-*", "in-cluster", "{edge-1,prod}", "edge-[!2]"];
const SERVERS: [&str; 7] = ["", "*", EDGE, OTHER, OWN, "https://proxy:9090*", "https://*"];
const NAMESPACES: [&str; 6] = ["*", "shop", "team-*", "kube-system", "!kube-system", "!team-*"];
const APPLICATIONS: [&str; 4] = ["web", "web-*", "*", "api"];

pub(crate) fn main(options: &Options) -> anyhow::Result<()> {
    let mut rng = Rng::with_seed(options.seed);
    for number in 0..options.projects {
        println!("{}", glob(number, &mut rng));
        println!("{}", to_cluster(number, &mut rng)?);
        println!("{}", to_control_plane(number, &mut rng));
    }
    Ok(())
}

fn pick<'a>(rng: &mut Rng, from: &[&'a str]) -> &'a str {
    rng.choice(from).copied().unwrap_or_default()
}

fn some(rng: &mut Rng, from: &[&str]) -> Value {
    (0..rng.usize(0..3)).map(|_| pick(rng, from)).collect()
}

fn glob(number: u64, rng: &mut Rng) -> Value {
    let mut text =
        |least, letters: &[&str]| (0..rng.usize(least..7)).map(|_| pick(rng, letters)).collect::<String>();
    let parts = [
        "a", "b", "c", "*", "?", "[ab]", "[!a]", "[a-c]", "{a,b*}", "{ab,c}", "-", ".", "/", "\\*", "!", "^",
    ];
    // Names and addresses are never empty.
    let (pattern, text) = (text(0, &parts), text(1, &["a", "b", "c", "-", ".", "/", "*", "!", "^"]));
    json!({"number": number, "pattern": pattern, "text": text, "matches": glob_matches(&pattern, &text)})
}

fn spec(rng: &mut Rng) -> Map<String, Value> {
    let denial = |rng: &mut Rng, from: &[&str]| {
        let pattern = pick(rng, from);
        if !pattern.is_empty() && rng.u8(0..5) == 0 { format!("!{pattern}") } else { pattern.to_owned() }
    };
    let destinations: Value = (0..rng.usize(1..5))
        .map(|_| {
            let (name, server) = match rng.u8(0..4) {
                0 => (denial(rng, &NAMES), denial(rng, &SERVERS)),
                1 => (String::new(), denial(rng, &SERVERS)),
                _ => (denial(rng, &NAMES), String::new()),
            };
            json!({"name": name, "server": server, "namespace": pick(rng, &NAMESPACES)})
        })
        .collect();
    let windows: Value = (0..rng.usize(0..4))
        .map(|window| {
            let clusters = if rng.bool() { some(rng, &NAMES[1..]) } else { some(rng, &SERVERS[1..]) };
            json!({
                "kind": pick(rng, &["allow", "deny"]), "schedule": format!("{window} * * * *"), "duration": "1h",
                "clusters": clusters, "applications": some(rng, &APPLICATIONS), "namespaces": some(rng, &NAMESPACES[..4]),
                "andOperator": rng.bool(),
            })
        })
        .collect();
    let accounts: Value = (0..rng.usize(0..4))
        .map(|account| {
            json!({
                "server": pick(rng, &SERVERS[1..]), "namespace": pick(rng, &NAMESPACES[..4]),
                "defaultServiceAccount": format!("deployer-{account}"),
            })
        })
        .collect();
    let mut spec = Map::new();
    spec.insert("destinations".to_owned(), destinations);
    spec.insert("syncWindows".to_owned(), windows);
    spec.insert("destinationServiceAccounts".to_owned(), accounts);
    spec.insert("permitOnlyProjectScopedClusters".to_owned(), json!(rng.u8(0..8) == 0));
    spec
}

/// A project of the control plane, and its version for a managed agent, if the agent receives it.
fn to_cluster(number: u64, rng: &mut Rng) -> anyhow::Result<Value> {
    let agent = AgentName::new("edge-1")?;
    let project = pick(rng, &["", "shop", "other"]);
    let secret = serde_json::from_value(json!({
        "metadata": {"name": "cluster-edge-1", "labels": {"argocd-agent.argoproj-labs.io/agent-name": "edge-1"}},
        "data": {"name": base64(b"edge-1"), "server": base64(EDGE.as_bytes()), "project": base64(project.as_bytes())},
    }))?;
    let clusters = Clusters::from_secrets([&secret]);
    let names = clusters.names(&agent);
    let mapping = Mapping {
        namespace: "argocd".to_owned(),
        allowed: Vec::new(),
        by_destination: true,
        ignores_destinations: false,
        used_urls: None,
        rendered: Vec::new(),
        clusters,
    };
    let here = spec(rng);
    let object: Object =
        serde_json::from_value(json!({"metadata": {"name": "shop", "namespace": "argocd"}, "spec": &here}))?;
    let is_sent = [Rule::Destination, Rule::NotDenied]
        .iter()
        .all(|rule| mapping.rule_allows(*rule, Kind::AppProject, &object, &agent, None));
    let mut there = here.clone();
    translate(&mut there, &names, &ClusterNames::in_cluster());
    Ok(json!({
        "number": number, "here": here, "there": is_sent.then_some(there),
        "hereCluster": {"name": "edge-1", "server": EDGE, "project": project},
        "thereCluster": {"name": "in-cluster", "server": OWN},
    }))
}

/// A project of an autonomous cluster, and its mirrored version at the control plane.
fn to_control_plane(number: u64, rng: &mut Rng) -> Value {
    let mut here = spec(rng);
    here.remove("permitOnlyProjectScopedClusters");
    let cluster = ClusterNames {
        names: vec!["edge-1".to_owned()],
        server: Some(EDGE.to_owned()),
        ..ClusterNames::default()
    };
    let mut there = here.clone();
    translate(&mut there, &ClusterNames::in_cluster(), &cluster);
    json!({
        "number": number, "here": here, "there": there,
        "hereCluster": {"name": "in-cluster", "server": OWN}, "thereCluster": {"name": "edge-1", "server": EDGE},
    })
}

fn base64(bytes: &[u8]) -> String {
    use base64::Engine as _;
    base64::engine::general_purpose::STANDARD.encode(bytes)
}
