//! Places with real API servers, a node, and the built program as their agent.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::ensure;
use serde_json::json;
use tiphys_model::Mode;
use tiphys_test::installation::realm::ARGOCD;
use tiphys_test::installation::{ANY_PORT, Installation, ServedCluster};
use tiphys_test::process::Process;
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::sync::Mutex;
use tokio_util::task::AbortOnDropHandle;

use super::super::argocd::ArgoCd;
use super::{
    EDGE, Hub, Place, Sides, create, default_project, output_of, real_servers, settings, start_agent,
};

pub(super) struct OnNode {
    pub(super) installation: Installation,
    pub(super) mode: Mode,
    pub(super) agent: Mutex<Process>,
    cluster: ServedCluster,
    /// Number of requests at the webhook of Argo CD's notifications.
    notifications: Arc<AtomicUsize>,
    _webhook: AbortOnDropHandle<std::io::Result<()>>,
}

impl Place {
    /// Uses two contexts of `KUBECONFIG`, from cluster-`first` on.
    pub(super) async fn on_node(
        name: &'static str,
        mode: Mode,
        first: usize,
        root: &Path,
    ) -> anyhow::Result<Self> {
        let servers = real_servers(first)?;
        let Hub { installation, components: mut near, server, argocd } =
            Hub::start(root, &format!("{mode}-control"), servers, &[]).await?;
        let control = &installation.control;
        let (notifications, webhook) = notifications(&control.client()).await?;
        near.notifications_controller()?;

        let cluster = control.new_cluster(EDGE).await?;
        control.store_for_agent(&cluster.client(), &control.client_certificate(EDGE)?).await?;
        settings(&cluster.client(), false).await?;
        if mode == Mode::Autonomous {
            create(&cluster.client(), default_project()).await?;
        }
        let mut far = ArgoCd::new(root, &format!("{mode}-{EDGE}"))?;
        far.connect_to(cluster.kubeconfig());
        let redis = far.redis()?;
        let (repo_server, commit_server) = (far.repo_server(&redis)?, far.commit_server()?);
        far.application_controller((&repo_server, false), &redis, Some(&commit_server))?;
        let options =
            format!("--agent-mode={mode} --server-port={} --redis-addr={redis}", control.address.port());
        let agent = start_agent(&format!("{mode}-agent"), root, &cluster, &options)?;
        let clients = [control.client(), cluster.client()];
        let sides = OnNode {
            installation,
            mode,
            agent: Mutex::new(agent),
            cluster,
            notifications,
            _webhook: webhook,
        };
        Self::new(
            name,
            root,
            clients,
            None,
            argocd,
            server,
            (vec![near, far], Sides::OnNode(Box::new(sides))),
        )
    }

    fn node(&self) -> anyhow::Result<&OnNode> {
        match &self.sides {
            Sides::OnNode(sides) => Ok(sides),
            Sides::One(..) | Sides::Two(..) | Sides::Replicas(_) | Sides::Replaceable(_) => {
                anyhow::bail!("{} has no node", self.name)
            }
        }
    }

    /// Waits until Argo CD shows the cluster as connected.
    pub(super) async fn is_connected(&self) -> anyhow::Result<()> {
        let clusters = self.ask("GET", "/api/v1/clusters", None).await.map_err(anyhow::Error::msg)?;
        let cluster = clusters["items"].as_array().into_iter().flatten().find(|it| it["name"] == EDGE);
        ensure!(
            cluster.is_some_and(|it| it["info"]["connectionState"]["status"] == "Successful"),
            "{clusters}"
        );
        Ok(())
    }

    pub(crate) fn is_autonomous(&self) -> bool {
        self.node().is_ok_and(|node| node.mode == Mode::Autonomous)
    }

    pub(crate) fn notifications(&self) -> usize {
        self.node().map_or(0, |node| node.notifications.load(Ordering::Relaxed))
    }

    pub(crate) async fn kill_agent(&self) -> anyhow::Result<()> {
        self.node()?.agent.lock().await.kill().await
    }

    pub(crate) async fn start_agent(&self) -> anyhow::Result<()> {
        self.node()?.agent.lock().await.start()
    }

    /// Runs a script in a pod, without Tiphys.
    pub(crate) async fn exec(&self, namespace: &str, pod: &str, script: &str) -> anyhow::Result<String> {
        let mut kubectl = Command::new("kubectl");
        kubectl.env("KUBECONFIG", self.node()?.cluster.kubeconfig());
        output_of(kubectl.args(["--namespace", namespace, "exec", pod, "--", "sh", "-c", script])).await
    }
}

/// Serves a webhook that counts its requests, and makes it the service `desk` of Argo CD's notifications.
async fn notifications(
    control: &kube::Client,
) -> anyhow::Result<(Arc<AtomicUsize>, AbortOnDropHandle<std::io::Result<()>>)> {
    let (listener, count) = (TcpListener::bind(ANY_PORT).await?, Arc::new(AtomicUsize::new(0)));
    let data = json!({
        "service.webhook.desk": format!("url: http://{}", listener.local_addr()?),
        "template.synced": "webhook: {desk: {method: POST, body: '{{.app.metadata.name}}'}}",
        "trigger.on-synced": "- when: app.status.operationState != nil and app.status.operationState.phase == 'Succeeded'\n  \
                              oncePer: app.status.operationState.syncResult.revision\n  send: [synced]",
    });
    let named = |kind: &str, name: &str| json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name, "namespace": ARGOCD}});
    let mut settings = named("ConfigMap", "argocd-notifications-cm");
    settings["data"] = data;
    create(control, settings).await?;
    create(control, named("Secret", "argocd-notifications-secret")).await?;
    let counted = Arc::clone(&count);
    let serve = async move {
        loop {
            let (stream, _) = listener.accept().await?;
            let counted = Arc::clone(&counted);
            let answer = hyper::service::service_fn(move |_| {
                counted.fetch_add(1, Ordering::Relaxed);
                std::future::ready(http::Response::builder().body(String::new()))
            });
            tokio::spawn(
                hyper::server::conn::http1::Builder::new()
                    .serve_connection(hyper_util::rt::TokioIo::new(stream), answer),
            );
        }
    };
    Ok((count, AbortOnDropHandle::new(tokio::spawn(serve))))
}
