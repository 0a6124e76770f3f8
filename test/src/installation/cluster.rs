//! API servers with Argo CD's definitions.

use std::path::Path;
use std::sync::LazyLock;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::Namespace;
use kube::Client;
use kube::api::{Api, DynamicObject, PostParams};
use serde_json::json;
use tiphys_apiserver::{ApiServer, Definitions, Options};
use tiphys_kube::client::api_server::ApiServer as Upstream;
use tiphys_kube::kinds::api_resource;
use tiphys_model::Kind;

#[expect(clippy::expect_used, reason = "the files are part of the program")]
static DEFINITIONS: LazyLock<Definitions> = LazyLock::new(|| {
    let files = [
        include_str!("../../../manifests/crds/applications.yaml"),
        include_str!("../../../manifests/crds/applicationsets.yaml"),
        include_str!("../../../manifests/crds/appprojects.yaml"),
    ];
    Definitions::parse(&files.join("\n---\n")).expect("Argo CD's definitions are valid")
});

/// Options of an embedded API server with Argo CD's definitions.
pub fn with_definitions() -> Options {
    Options { crds: DEFINITIONS.clone(), ..Options::default() }
}

#[derive(Clone)]
pub enum Cluster {
    Embedded(ApiServer),
    Real(Box<kube::Config>),
}

impl Cluster {
    pub fn embedded() -> Self {
        Self::Embedded(ApiServer::new(with_definitions()))
    }

    /// An embedded cluster whose clock is wrong.
    pub fn ahead_by(seconds: i64) -> Self {
        let start = jiff::Timestamp::now() + jiff::SignedDuration::from_secs(seconds);
        Self::Embedded(ApiServer::new(Options { start: Some(start), ..with_definitions() }))
    }

    /// An embedded cluster that is stored in a file.
    pub async fn on_disk(file: &Path) -> anyhow::Result<Self> {
        Ok(Self::Embedded(ApiServer::open(with_definitions(), file.to_owned()).await?))
    }

    /// `None` for a real cluster.
    pub fn embedded_server(&self) -> Option<ApiServer> {
        match self {
            Self::Embedded(server) => Some(server.clone()),
            Self::Real(_) => None,
        }
    }

    /// A client whose tasks run in the current runtime.
    ///
    /// # Panics
    /// If the credentials for a real cluster are unusable.
    #[expect(clippy::expect_used, reason = "no test can go on without its cluster")]
    pub fn client(&self) -> Client {
        match self {
            Self::Embedded(server) => server.client(),
            Self::Real(config) => Client::try_from((**config).clone()).expect("the kubeconfig is usable"),
        }
    }

    /// Access for proxied requests.
    pub fn api_server(&self) -> anyhow::Result<Upstream> {
        match self {
            Self::Embedded(server) => Ok(Upstream::from_service(server.service())),
            Self::Real(config) => Ok(Upstream::connect(config)?),
        }
    }
}

/// Creates a namespace unless it exists.
pub async fn create_namespace(client: &Client, name: &str) -> anyhow::Result<()> {
    let namespace: Namespace = serde_json::from_value(json!({"metadata": {"name": name}}))?;
    match Api::all(client.clone()).create(&PostParams::default(), &namespace).await {
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
        created => created.map(drop).with_context(|| format!("cannot create the namespace {name}")),
    }
}

/// Resources as any client sees them, without the product's own type of objects. `None` selects all namespaces.
pub fn resources(client: &Client, kind: Kind, namespace: Option<&str>) -> Api<DynamicObject> {
    match namespace {
        Some(namespace) => Api::namespaced_with(client.clone(), namespace, &api_resource(kind)),
        None => Api::all_with(client.clone(), &api_resource(kind)),
    }
}
