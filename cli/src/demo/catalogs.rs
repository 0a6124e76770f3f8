//! A catalog for each cluster, with a Service that other clusters can look up, and a key-value entry that all clusters get.

use kube::api::{Api, PostParams};
use prometheus::Registry;
use serde_json::{Value, json};
use tiphys_catalog::{Addresses, Config, Server};
use tiphys_kube::kinds;
use tiphys_model::Object;
use tiphys_model::catalog::{FLEET_KEYS, NAMESPACE};
use tiphys_model::resource::ApiNames;

use super::cluster::{self, Cluster};
use super::layer::Layer;
use crate::daemon::embedded::create_namespace;
use crate::failure::{Failure, OrFail as _};

const FAILED: &str = "cannot start a catalog";

/// Creates the catalog's namespace at a control plane, and a ConfigMap with one entry for the key-value stores of all clusters.
pub(super) async fn at_control_plane(control: &Cluster) -> Result<(), Failure> {
    create_namespace(&control.client, NAMESPACE).await.or_fail(FAILED)?;
    let keys = json!({"metadata": {"name": "web", "labels": {FLEET_KEYS: "true"}}, "data": {"limit": "50"}});
    create(control, ("", "v1", "ConfigMap", "configmaps"), NAMESPACE, keys).await
}

/// Starts the catalog of a cluster, with an exported Service `web`, and returns its addresses.
pub(super) async fn start(cluster: &Cluster, layer: &mut Layer) -> Result<Addresses, Failure> {
    create_namespace(&cluster.client, NAMESPACE).await.or_fail(FAILED)?;
    let server = Server::bind(Config::on_loopback(&cluster.name)).await.or_fail(FAILED)?;
    let addresses = server.addresses().clone();

    // The demo has no pods, so the Service points to the catalog's own port, where Prometheus finds metrics.
    let ports = json!([{"name": "http", "port": addresses.http[0].port()}]);
    let annotations = json!({"consul.hashicorp.com/service-sync": "true", "tiphys.io/export": "true"});
    let service = json!({"metadata": {"name": "web", "annotations": annotations}, "spec": {"ports": ports}});
    create(cluster, ("", "v1", "Service", "services"), cluster::NAMESPACE, service).await?;
    let slice = json!({
        "metadata": {"name": "web", "labels": {"kubernetes.io/service-name": "web"}},
        "addressType": "IPv4", "ports": ports, "endpoints": [{"addresses": ["127.0.0.1"]}],
    });
    create(cluster, ("discovery.k8s.io", "v1", "EndpointSlice", "endpointslices"), cluster::NAMESPACE, slice)
        .await?;

    let client = cluster.client.clone();
    layer.spawn(
        |stop| async move { server.run(client, Registry::new(), stop).await.or_fail("a catalog failed") },
    );
    Ok(addresses)
}

/// Returns the shell command that sets the variables with which clients reach this catalog.
pub(super) fn variables(addresses: &Addresses) -> String {
    let dns = addresses.dns.map_or(0, |address| address.port());
    format!("export CONSUL_HTTP_ADDR={} DNS_PORT={dns}", addresses.http[0])
}

async fn create(
    cluster: &Cluster,
    kind: ApiNames,
    namespace: &str,
    mut object: Value,
) -> Result<(), Failure> {
    let resource = kinds::resource(kind);
    object["apiVersion"] = json!(resource.api_version);
    object["kind"] = json!(resource.kind);
    let object: Object = serde_json::from_value(object).or_fail(FAILED)?;
    let api = Api::namespaced_with(cluster.client.clone(), namespace, &resource);
    api.create(&PostParams::default(), &object).await.map(drop).or_fail(FAILED)
}
