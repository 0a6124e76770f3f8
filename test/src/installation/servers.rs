//! API servers that are selected by command-line options.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Context as _;
use kube::Client;
use kube::config::Kubeconfig;
use tiphys_apiserver::ApiServer;
use tokio_util::sync::CancellationToken;

use super::realm::ARGOCD;
use super::{ANY_PORT, create_namespace, with_definitions};
use crate::cluster::Cluster as Context;

/// Source of API servers.
pub enum Servers {
    /// Embedded API servers, served on loopback.
    Embedded,
    /// The contexts cluster-0, cluster-1 and so on of this kubeconfig, as `hack/kube.sh` creates it. Each is used once.
    Real(PathBuf, AtomicUsize),
}

impl Servers {
    pub fn real(kubeconfig: PathBuf) -> Self {
        Self::Real(kubeconfig, AtomicUsize::new(0))
    }

    /// The real API servers in `KUBECONFIG`, or embedded ones.
    pub fn chosen(real: bool) -> anyhow::Result<Self> {
        if real { Self::real_from(0) } else { Ok(Self::Embedded) }
    }

    /// The real API servers in `KUBECONFIG`, from the one with this number on.
    pub fn real_from(first: usize) -> anyhow::Result<Self> {
        let kubeconfig =
            std::env::var_os("KUBECONFIG").context("there is no KUBECONFIG: run this in hack/kube.sh")?;
        Ok(Self::Real(kubeconfig.into(), AtomicUsize::new(first)))
    }

    /// Returns the next API server, with Argo CD's CRDs and namespace. Its kubeconfig is
    /// written to `folder`.
    pub async fn next(
        &self,
        folder: &Path,
        name: &str,
        stop: &CancellationToken,
    ) -> anyhow::Result<ServedCluster> {
        match self {
            Self::Embedded => ServedCluster::serve(folder.join(name), name, stop).await,
            Self::Real(kubeconfig, used) => {
                let context = format!("cluster-{}", used.fetch_add(1, Ordering::Relaxed));
                let Context { client, server: url, .. } =
                    Context::connect(Some(kubeconfig), Some(&context), false).await?;
                // Argo CD's components take the current context.
                let own = Kubeconfig {
                    current_context: Some(context.clone()),
                    ..Kubeconfig::read_from(kubeconfig)?
                };
                let kubeconfig = folder.join(name);
                std::fs::write(&kubeconfig, serde_json::to_vec(&own)?)?;
                Ok(ServedCluster { name: name.to_owned(), client, url, kubeconfig, context })
            }
        }
    }
}

/// An API server and the kubeconfig that selects it.
pub struct ServedCluster {
    pub(super) name: String,
    client: Client,
    url: String,
    kubeconfig: PathBuf,
    context: String,
}

impl ServedCluster {
    async fn serve(kubeconfig: PathBuf, name: &str, stop: &CancellationToken) -> anyhow::Result<Self> {
        let server = ApiServer::new(with_definitions());
        let bound = server.bind(ANY_PORT, None).await?;
        let url = format!("http://{}", bound.local_addr());
        let text = format!(
            "clusters: [{{name: c, cluster: {{server: '{url}'}}}}]\nusers: [{{name: u, user: {{}}}}]\n\
             contexts: [{{name: here, context: {{cluster: c, user: u}}}}]\ncurrent-context: here\n"
        );
        std::fs::write(&kubeconfig, text)?;
        tokio::spawn(bound.run(stop.clone()));
        tokio::spawn(server.run_controllers(stop.clone()));
        let client = server.client();
        create_namespace(&client, ARGOCD).await?;
        Ok(Self { name: name.to_owned(), client, url, kubeconfig, context: "here".to_owned() })
    }

    /// Client of this API server. For an embedded one, it needs no network.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    pub fn url(&self) -> &str {
        &self.url
    }

    pub fn kubeconfig(&self) -> &Path {
        &self.kubeconfig
    }

    /// Options that select this API server and Argo CD's namespace.
    pub fn named(&self) -> [String; 3] {
        [
            format!("--kubeconfig={}", self.kubeconfig.display()),
            format!("--kubecontext={}", self.context),
            format!("--namespace={ARGOCD}"),
        ]
    }
}
