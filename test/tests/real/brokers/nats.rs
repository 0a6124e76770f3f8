//! The stream through NATS. No agent here can resolve its principal's name, or knows its port.

use std::path::Path;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, Patch, PatchParams};
use serde_json::json;
use tiphys_core::process::clock;
use tiphys_core::security::tls::Policy;
use tiphys_model::Kind;
use tiphys_model::argocd::label;
use tiphys_net::transport::bus::Listener;
use tiphys_net::transport::{self, DialOptions, Limits};
use tiphys_test::brokers::Nats;
use tiphys_test::installation::secrets::AGENT_TLS;
use tiphys_test::installation::{ANY_PORT, Builder, DAY, Installation};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use crate::suite::harness::fleet::{Cluster, Fleet, merge, revision};
use crate::tiphys;

pub(crate) fn through(fleet: &mut Fleet, nats: &Nats) {
    let bus = nats.bus().unwrap();
    fleet.connections.bus = Some(bus.clone());
    fleet.reach = Some(Arc::new(move |dial| DialOptions {
        bus: Some(bus.clone()),
        host: "principal.invalid".to_owned(),
        port: 1,
        server_name: Some(dial.host),
        ..dial
    }));
}

async fn passes(fleet: &Fleet, what: &str) {
    let (there, here) =
        (fleet.at_control(Kind::Application, "edge"), fleet.at_cluster(Kind::Application, "edge"));
    merge(&there, "shop", json!({"spec": {"source": {"targetRevision": what}}})).await;
    Fleet::until_is(&here, "shop", what, |it| revision(it) == what).await;
    merge(&here, "shop", json!({"status": {"health": {"status": what}}})).await;
    Fleet::until_is(&there, "shop", what, |it| it.data["status"]["health"]["status"] == what).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_outlast_broker_and_principals() {
    let mut nats = Nats::start("").await.unwrap();
    let clusters = [("edge".to_owned(), Cluster::embedded())].into();
    let mut fleet = Fleet::prepare(Cluster::embedded(), clusters, &[], 16 << 20).await;
    through(&mut fleet, &nats);
    fleet.has_peers = true;
    fleet.start_all().await;
    fleet.create("edge", "shop").await;
    passes(&fleet, "first").await;

    nats.process.kill().await.unwrap();
    Fleet::until("the cause", async || {
        fleet.reasons("edge").into_iter().find(|it| it.contains("cannot reach the broker"))
    })
    .await;
    assert_eq!(fleet.gauge("tiphys_principal_broker_up"), 0);
    tokio::join!(passes(&fleet, "while the broker is down"), async { nats.restart().await.unwrap() });

    let first = fleet.start_next_principal().await;
    passes(&fleet, "with two principals").await;
    drop(first);
    passes(&fleet, "with the second").await;

    // The broker tells nobody of this.
    fleet.kill_agent("edge");
    let is_gone =
        async || fleet.principal().agents().iter().all(|it| it.connected_since.is_none()).then_some(());
    Fleet::until("the end of the session", is_gone).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_transfer_stays_within_the_brokers_limit() {
    // A backlog of this size disconnects a client.
    let (nats, builder) = (
        Nats::start("max_payload: 100KB, max_pending: 512KB").await.unwrap(),
        Builder::new("argocd").unwrap(),
    );
    let is_listening = prometheus::IntGauge::new("up", "up").unwrap();
    let (port, tls) =
        (TcpListener::bind(ANY_PORT).await.unwrap(), builder.server_tls(Policy::mutual()).unwrap());
    let listener = Listener::start(nats.bus().unwrap(), is_listening.clone());
    let mut incoming = transport::listen(port, Some(tls), Limits::default()).with_bus(listener);
    Fleet::until("the listener", async || (is_listening.get() == 1).then_some(())).await;

    let dial = DialOptions { bus: Some(nats.bus().unwrap()), ..builder.dial_options("edge", 1).unwrap() };
    let (client, mut server) = tokio::join!(transport::open_stream(&dial), incoming.next());
    assert_eq!(server.peer().certificate.as_ref().unwrap().common_name.as_deref(), Some("edge"));
    assert!(!server.peer().is_same_host());
    let (mut reader, mut writer) = tokio::io::split(client.unwrap());
    let (sent, mut received): (Vec<u8>, _) =
        ((0..24_u32 << 20).map(|at| (at % 251) as u8).collect(), Vec::new());
    let echo = async move {
        let (mut from, mut to) = tokio::io::split(&mut server);
        tokio::io::copy(&mut from, &mut to).await?;
        to.shutdown().await
    };
    let send = async {
        writer.write_all(&sent).await?;
        writer.shutdown().await
    };
    tokio::try_join!(echo, send, reader.read_to_end(&mut received)).unwrap();
    assert!(received == sent);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_joins_validates_and_renews() {
    let nats = Nats::start("").await.unwrap();
    let bus = format!("--bus={}", nats.url());
    let installation = Installation::start(&[&bus]).await.unwrap();
    let (control, cluster) = (&installation.control, installation.control.new_cluster("edge").await.unwrap());
    let run = async |kubeconfig: &Path, line: &[&str]| {
        let mut command = tiphys();
        let output = command.env("KUBECONFIG", kubeconfig).args(line).output().await.unwrap();
        (
            output.status.success(),
            String::from_utf8(output.stdout).unwrap(),
            String::from_utf8(output.stderr).unwrap(),
        )
    };
    let (hub, own) = (control.cluster.kubeconfig(), cluster.kubeconfig().to_owned());
    let (_, token, said) = run(hub, &["agent", "token", "create", "edge"]).await;
    let token = token.split_whitespace().find(|it| it.starts_with("tiphys1.")).expect(&said);
    let (has_joined, _, said) = run(&own, &["join", "--server=127.0.0.1:1", "--token", token, &bus]).await;
    assert!(has_joined, "{said}");

    let validate = async |given: &[&str]| {
        let contexts = ["validate", "agent", "--agent-kubeconfig", own.to_str().unwrap()];
        let agent = [
            "--",
            "--server-address=127.0.0.1",
            "--server-port=1",
            "--agent-mode=managed",
            "--creds=mtls:any",
            &bus,
        ];
        let (_, findings, said) = run(hub, &[&contexts, given, &agent].concat()).await;
        assert!(findings.contains(" warning"), "{said}");
        findings
    };
    let findings = validate(&[]).await;
    assert!(!findings.contains("principal-unreachable"), "{findings}");
    assert!(validate(&["--bus=nats://127.0.0.1:1"]).await.contains("cannot reach the broker"));

    let aged = control.ca.issue_client::<&str>("edge", &[], clock::now() - 10 * DAY, 11 * DAY).unwrap();
    control.store_for_agent(&cluster.client(), &aged).await.unwrap();
    let renewable = Patch::Merge(json!({"metadata": {"labels": {label::RENEW: "true"}}}));
    let secrets: Api<Secret> = Api::namespaced(cluster.client(), "argocd");
    secrets.patch(AGENT_TLS, &PatchParams::default(), &renewable).await.unwrap();
    let edge = control
        .agent(cluster, &["--server-port=1", &bus, "--role=shop", "--capabilities=gpu"])
        .await
        .unwrap();
    Fleet::until("the renewal", async || edge.material().await.ok().filter(|it| it.chain != aged.chain))
        .await;
    let is_listed =
        async || Some(run(hub, &["agent", "list", "-o", "wide"]).await.1).filter(|it| it.contains("shop"));
    assert!(Fleet::until("the role", is_listed).await.contains("gpu"));
    installation.end(vec![edge]).await.unwrap();
}
