//! The tests of managed mode on three real kube-apiservers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kube::config::{KubeConfigOptions, Kubeconfig};
use tiphys_core::process::clock;
use tiphys_core::security::pki::Ca;
use tiphys_core::security::tls::TlsCredentials;

use crate::suite::harness::fleet::{Cluster, DAY, Fleet};
use crate::suite::harness::managed_cases;

/// Administrator's access to the API server of a kubeconfig context.
pub(super) async fn config(context: &str) -> kube::Config {
    let path = std::env::var("TIPHYS_TEST_KUBECONFIG")
        .expect("TIPHYS_TEST_KUBECONFIG names the clusters' kubeconfig");
    let file = Kubeconfig::read_from(path).unwrap();
    let options = KubeConfigOptions { context: Some(context.to_owned()), ..Default::default() };
    kube::Config::from_custom_kubeconfig(file, &options).await.unwrap()
}

/// Returns a file of the first API server, which `hack/kube.sh` keeps beside the kubeconfig.
pub(super) fn file_of_control_plane(name: &str) -> PathBuf {
    Path::new(&std::env::var("TIPHYS_TEST_KUBECONFIG").unwrap()).with_file_name("0").join(name)
}

/// Issues a client certificate with which a person can log in at the first API server.
pub(super) fn certificate_of(person: &str) -> TlsCredentials {
    let [certificate, key] =
        ["ca.crt", "ca.key"].map(|name| std::fs::read(file_of_control_plane(name)).unwrap());
    Ca::from_pem(&certificate, &key).unwrap().issue_client::<&str>(person, &[], clock::now(), DAY).unwrap()
}

pub(super) async fn cluster(context: &str) -> Cluster {
    Cluster::Real(Box::new(config(context).await))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn managed_mode_works_on_real_clusters() {
    // Names that are unique among runs on the same clusters.
    let (agent, other) = (format!("agent-{}", std::process::id()), format!("other-{}", std::process::id()));
    let clusters = BTreeMap::from([
        (agent.clone(), cluster("cluster-1").await),
        (other.clone(), cluster("cluster-2").await),
    ]);
    let mut fleet = Fleet::start(cluster("cluster-0").await, clusters, &[]).await;
    managed_cases::everything(&fleet, &agent, &other).await;
    managed_cases::what_happened_while_a_side_was_away_arrives(&mut fleet, &agent).await;
}
