//! Starts the embedded API servers that stand for the demo's clusters and control planes.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use futures::FutureExt as _;
use tiphys_apiserver::{ApiServer, Definitions};
use tiphys_kube::client::api_server::ApiServer as PassingApiServer;

use super::cluster::{Cluster, NAMESPACE};
use super::installation::Pki;
use super::layer::Layer;
use crate::daemon::embedded::{self, ClientFiles, create_namespace};
use crate::failure::{Failure, OrFail as _};

/// A second user of the control planes, who can approve runs.
pub(super) const COLLEAGUE: &str = "colleague";

const NO_SERVER: &str = "cannot start an API server";

/// Starts the demo's API servers, which all have the same CA, administrator's token and CRDs.
pub(super) struct ApiServerFactory {
    pub(super) pki: Pki,
    pub(super) admin_token: String,
    /// The token of the user [`COLLEAGUE`], which only the API servers on disk accept.
    pub(super) colleague_token: String,
    crds: Definitions,
}

impl ApiServerFactory {
    pub(super) fn new() -> Result<Self, Failure> {
        Ok(Self {
            pki: Pki::new()?,
            admin_token: embedded::new_token(),
            colleague_token: embedded::new_token(),
            crds: embedded::crds().or_fail(NO_SERVER)?,
        })
    }

    /// Starts an API server that keeps its objects only in memory.
    pub(super) async fn start_in_memory(&self, name: &str, layer: &mut Layer) -> Result<Cluster, Failure> {
        let options = tiphys_apiserver::Options {
            tokens: [(self.admin_token.clone(), "demo".to_owned())].into(),
            crds: self.crds.clone(),
            ..Default::default()
        };
        self.serve(name, ApiServer::new(options), layer).await
    }

    /// Starts an API server that stores its objects in the directory `name` below `parent`. That directory looks like one of
    /// `tiphys principal --embedded`, so that `tiphys export` reads it.
    pub(super) async fn start_on_disk(
        &self,
        name: &str,
        parent: &Path,
        layer: &mut Layer,
    ) -> Result<Cluster, Failure> {
        let folder = parent.join(name);
        embedded::make_folder(&folder)?;
        let users_by_token = [
            (self.admin_token.clone(), embedded::ADMIN.to_owned()),
            (self.colleague_token.clone(), COLLEAGUE.to_owned()),
        ];
        let server = embedded::open(&folder, users_by_token.into()).await.or_fail(NO_SERVER)?;
        let cluster = self.serve(name, server, layer).await?;

        let ca = self.pki.ca.certificate_pem().as_bytes();
        ClientFiles::new(&folder, cluster.address, ca, &self.admin_token, NAMESPACE).write()?;
        Ok(cluster)
    }

    /// Serves an API server on a free port of loopback, with tasks in `layer`, and creates Argo CD's namespace in it.
    async fn serve(&self, name: &str, server: ApiServer, layer: &mut Layer) -> Result<Cluster, Failure> {
        let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let bound = server.bind(loopback, Some(self.pki.servers.current())).await.or_fail(NO_SERVER)?;
        let cluster = Cluster {
            name: name.to_owned(),
            client: server.client(),
            address: bound.local_addr(),
            ca: self.pki.ca.certificate_pem().into(),
            token: self.admin_token.as_str().into(),
            api_server: PassingApiServer::from_service(server.service()),
        };
        layer.spawn(|stop| server.run_controllers(stop).map(Ok));
        layer.spawn(|stop| bound.run(stop).map(Ok));
        create_namespace(&cluster.client, NAMESPACE).await.or_fail(NO_SERVER)?;
        Ok(cluster)
    }
}
