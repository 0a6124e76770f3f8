//! A principal at one of two sites, with a real or an embedded API server.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::Client;
use kube::api::{Api, PostParams};
use kube::core::{ApiResource, DynamicObject, GroupVersionKind};
use parking_lot::Mutex;
use prometheus::Registry;
use serde_json::{Value, json};
use tiphys_admin::site_record::{self, Record, Role};
use tiphys_admin::site_requests::{self, SiteState};
use tiphys_core::process::clock;
use tiphys_core::process::readiness::Readiness;
use tiphys_core::security::tls::{Alpn, Policy};
use tiphys_kube::credentials::{FileOrSecret, Reader};
use tiphys_kube::event_recorder::EventRecorder;
use tiphys_kube::kinds;
use tiphys_model::Kind;
use tiphys_net::transport::bus::Bus;
use tiphys_principal::EnrolmentConfig;
use tiphys_principal::ha::standby::{OtherSiteAddress, OtherSiteTls, Site, SiteConfig};
use tiphys_test::installation::secrets::AUTHORITIES;
use tiphys_test::installation::{Builder, Principal, resources};

use super::fleet::{Cluster, DAY, Fleet, Process, application, delete, merge};

/// Settings of a principal at one of the sites.
#[derive(Clone)]
pub(crate) struct Place {
    pub(crate) cluster: Cluster,
    pub(crate) builder: Builder,
    pub(crate) address: SocketAddr,
    pub(crate) other: Option<SocketAddr>,
    pub(crate) preferred: Role,
    pub(crate) auto_promote: Option<u16>,
    pub(crate) has_peers: bool,
    pub(crate) bus: Option<Bus>,
    /// The metrics of the principal that was started last, in its present role.
    pub(crate) figures: Arc<Mutex<Registry>>,
    /// Maps Applications to agents by their destination.
    pub(crate) by_destination: bool,
    pub(crate) repo_server: Option<tiphys_principal::RepoServerConfig>,
    /// Lifetime of the certificates that it renews.
    pub(crate) lifetime: Duration,
}

/// Instead of 20 seconds, so that a takeover needs 12 instead of 80.
const TIME_LIMIT: Duration = Duration::from_secs(3);

impl Place {
    /// Without another site.
    fn new(builder: &Builder, cluster: Cluster, preferred: Role) -> Self {
        let (builder, address) = (builder.clone(), free_address());
        Self {
            cluster,
            builder,
            address,
            other: None,
            preferred,
            auto_promote: None,
            has_peers: false,
            bus: None,
            figures: Arc::default(),
            by_destination: false,
            repo_server: None,
            lifetime: DAY,
        }
    }

    pub(crate) async fn state(&self) -> SiteState {
        site_requests::read(&self.maps()).await.unwrap().unwrap()
    }

    pub(crate) fn maps(&self) -> Api<ConfigMap> {
        Api::namespaced(self.cluster.client(), &self.builder.namespace)
    }

    pub(crate) fn applications(&self) -> Api<DynamicObject> {
        resources(&self.cluster.client(), Kind::Application, Some("edge"))
    }

    pub(crate) async fn until(
        &self,
        what: &str,
        is_so: impl Fn(&Record, &site_record::Status) -> bool,
    ) -> Record {
        Fleet::until(what, async || {
            let map = self.maps().get_opt(site_record::NAME).await.unwrap()?;
            let status = site_record::read_status(&map).unwrap_or_default();
            site_record::read(&map).filter(|record| is_so(record, &status))
        })
        .await
    }

    pub(crate) async fn promote(&self) {
        let map = self.maps().get(site_record::NAME).await.unwrap();
        let status = site_record::read_status(&map).unwrap_or_default();
        site_record::change(&self.maps(), |record| Some(record?.promoted(&status, "test"))).await.unwrap();
    }

    pub(crate) async fn demote(&self) {
        let demoted =
            |record: Option<Record>| Some(Record { role: Role::Standby, since: clock::now(), ..record? });
        site_record::change(&self.maps(), demoted).await.unwrap();
    }

    fn config(&self) -> tiphys_principal::Config {
        let (client, registry) = (self.cluster.client(), Registry::new());
        let reader =
            Reader::new(client.clone(), &*self.builder.namespace, EventRecorder::default(), &registry)
                .unwrap();
        let roots = FileOrSecret::Secret { name: AUTHORITIES.to_owned(), keys: &["tls.crt"] };
        let enrolment = EnrolmentConfig {
            reader: reader.clone(),
            ca_secret: AUTHORITIES.to_owned(),
            ca_certificates: roots.clone(),
            lifetime: self.lifetime,
            proxy: None,
            max_connections: EnrolmentConfig::DEFAULT_MAX_CONNECTIONS,
        };
        let tls =
            OtherSiteTls { reader, ca_secret: AUTHORITIES.to_owned(), roots, policy: Policy::default() };
        let other = self.other.map(|address| OtherSiteAddress {
            address: address.to_string().parse().unwrap(),
            tls: Some(tls),
        });
        let site = SiteConfig {
            client: client.clone(),
            namespace: self.builder.namespace.clone(),
            preferred: self.preferred,
            keeps_role: true,
            other,
            auto_promote: self.auto_promote,
            time_limit: TIME_LIMIT,
            has_peers: self.has_peers,
            catalog: true,
        };
        let mut config = self.builder.principal_config(client).unwrap();
        config.control_plane.repo_server = self.repo_server.clone();
        config.control_plane.sync.destination_based_mapping = self.by_destination;
        config.agents.listen = self.address;
        config.agents.connections.bus = self.bus.clone();
        config.agents.enrolment = Some(enrolment);
        config.agents.connections.websocket = true;
        config.agents.tls =
            Some(self.builder.server_tls(Policy { alpn: Alpn::H2OrHttp1, ..Policy::mutual() }).unwrap());
        config.site = Some(Arc::new(Site::new(site, self.builder.issuer.clone(), &registry).unwrap()));
        config
    }

    /// Runs a principal as the command line does.
    pub(crate) fn start(&self) -> Process {
        let process = Process::new();
        let (place, stop) = (self.clone(), process.stop.clone());
        process.handle.spawn(async move {
            while !stop.is_cancelled() {
                let config = place.config();
                *place.figures.lock() = config.control_plane.registry.clone();
                tiphys_principal::stand_by(&config, &Readiness::new(), &stop).await.unwrap();
                if !stop.is_cancelled() {
                    Principal::start(config, stop.clone()).await.unwrap().task.join().await.unwrap();
                }
            }
        });
        process
    }
}

/// An address to use again and again. The kernel gives no other test a port of this range.
pub(crate) fn free_address() -> SocketAddr {
    ([127, 0, 0, 1], tiphys_test::process::free_port().unwrap()).into()
}

/// Places for two sites with a common CA. `first` has the clients of the first site's principal, `second` those of the other.
pub(crate) fn places(builder: &Builder, first: Cluster, second: Cluster) -> (Place, Place) {
    let mut first = Place::new(builder, first, Role::Active);
    let second = Place { other: Some(first.address), ..Place::new(builder, second, Role::Standby) };
    first.other = Some(second.address);
    (first, second)
}

/// Creates, changes and deletes one resource of each kind at the active site, whose standby has to follow. The clients are
/// those of administrators.
pub(crate) async fn everything_is_copied(active: &Client, standby: &Client, namespace: &str, agent: &str) {
    let application = application("guestbook", "main");
    let of_argocd = |kind: &str, name: &str, spec: Value| json!({"apiVersion": "argoproj.io/v1alpha1", "kind": kind, "metadata": {"name": name}, "spec": spec});
    let project = json!({"sourceRepos": ["*"], "destinations": [{"server": "*", "namespace": "*"}]});
    let set = json!({
        "generators": [{"list": {"elements": [{"name": "a"}]}}],
        "template": {"metadata": {"name": "{{name}}"}, "spec": application.data["spec"]},
    });
    let repository = json!({
        "apiVersion": "v1", "kind": "Secret",
        "metadata": {"name": "repository", "labels": {"argocd.argoproj.io/secret-type": "repository"}},
        "stringData": {"url": "https://git.example.com/a.git"},
    });
    let config_map = |name: &str, key: &str| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {key: "value"}});
    for (namespace, object) in [
        (namespace, of_argocd("AppProject", "team", project)),
        (namespace, repository),
        (namespace, config_map(kinds::GPG_KEYS, "0123456789ABCDEF")),
        (namespace, config_map("argocd-agent-tls-blocklist", &"f".repeat(64))),
        (agent, of_argocd("ApplicationSet", "teams", set)),
        (agent, of_argocd("Application", "guestbook", application.data["spec"].clone())),
    ] {
        let object: DynamicObject = serde_json::from_value(object).unwrap();
        let kind = GroupVersionKind::try_from(object.types.as_ref().unwrap()).unwrap();
        let resource = ApiResource::from_gvk(&kind);
        let (kind, name) = (kind.kind, object.metadata.name.as_deref().unwrap());
        let at =
            |client: &Client| Api::<DynamicObject>::namespaced_with(client.clone(), namespace, &resource);
        let (original, copy) = (at(active), at(standby));
        original.create(&PostParams::default(), &object).await.unwrap();
        Fleet::until_is(&copy, name, &format!("the copy of {kind} {name}"), |_| true).await;
        merge(&original, name, json!({"metadata": {"annotations": {"note": "changed"}}})).await;
        let is_changed =
            |copy: &DynamicObject| copy.metadata.annotations.iter().flatten().any(|(key, _)| key == "note");
        Fleet::until_is(&copy, name, &format!("the change of {kind} {name}"), is_changed).await;
        // A mistake at the standby is undone.
        delete(&copy, name).await;
        Fleet::until_is(&copy, name, &format!("the repair of {kind} {name}"), is_changed).await;
        delete(&original, name).await;
        // Kubernetes' garbage collector ends the deletion of a set. These API servers have none.
        Fleet::until(&format!("the deletion of {kind} {name}"), async || {
            let copy = copy.get_opt(name).await.unwrap();
            copy.is_none_or(|copy| copy.metadata.deletion_timestamp.is_some()).then_some(())
        })
        .await;
    }
}
