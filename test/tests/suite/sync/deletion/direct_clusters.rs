//! The property that the principal never writes to an Application of a cluster without an agent.
//!
//! A real principal runs beside random Secrets and Applications, and the test plays the users and the control plane's own
//! controller. Each of its writes demands the resource version of its last one, so any write in between fails the test.

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use kube::api::{Api, DeleteParams, PostParams, Preconditions};
use kube::core::DynamicObject;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::{collection, option};
use serde_json::{Value, json};
use tiphys_admin::agent_registry::{self, Entry};
use tiphys_model::Kind;
use tiphys_model::argocd::{IN_CLUSTER, IN_CLUSTER_SERVER, annotation, label};
use tiphys_model::pattern::NamePattern;
use tiphys_test::installation::resources;

use super::argocd::CASCADE;
use super::stage::{AGENT, Stage, application_with};
use crate::harness::fleet::{Cluster, Fleet, create_namespace, merge};

/// The namespace of the principal and of Argo CD.
const ARGOCD: &str = "argocd";
/// The names of the direct clusters. The last is also that of a namespace.
const CLUSTERS: [&str; 3] = ["office", "Main Office", RETURNED];
const RETURNED: &str = "team-local";

#[derive(Clone, Debug)]
struct Installation {
    by_destination: bool,
    ignores_destinations: bool,
    allowed_namespaces: &'static str,
    /// Whether the cluster [`RETURNED`] has had an agent.
    has_former_agent: bool,
    secrets: [DirectSecret; CLUSTERS.len()],
    applications: Vec<DirectApplication>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DirectSecret {
    Plain,
    /// A team has given it the agent's label.
    Labelled,
    /// Another Secret has the same name for another URL.
    Ambiguous,
    /// It is deleted while its Applications stay.
    Removed,
}

#[derive(Clone, Debug)]
struct DirectApplication {
    namespace: &'static str,
    /// The index in [`CLUSTERS`], or `None` for the control plane's own cluster.
    cluster: Option<usize>,
    is_by_url: bool,
    /// Whether the control plane's controller has compared it.
    is_compared: bool,
}

prop_compose! {
    fn applications()(
        namespace in select(vec![ARGOCD, RETURNED, AGENT]),
        cluster in option::weighted(0.75, 0..CLUSTERS.len()),
        is_by_url in any::<bool>(),
        is_compared in any::<bool>(),
    ) -> DirectApplication {
        DirectApplication { namespace, cluster, is_by_url, is_compared }
    }
}

prop_compose! {
    fn installations()(
        by_destination in any::<bool>(),
        ignores_destinations in any::<bool>(),
        allowed_namespaces in select(vec!["*", "*", "team-*"]),
        has_former_agent in any::<bool>(),
        secrets in proptest::array::uniform(select(vec![
            DirectSecret::Plain, DirectSecret::Labelled, DirectSecret::Ambiguous, DirectSecret::Removed,
        ])),
        applications in collection::vec(applications(), 20..40),
    ) -> Installation {
        Installation { by_destination, ignores_destinations, allowed_namespaces, has_former_agent, secrets, applications }
    }
}

impl Installation {
    /// Returns false if the manual gives the Application to the principal.
    fn is_direct(&self, application: &DirectApplication) -> bool {
        let names_cluster = application.cluster.is_none_or(|cluster| {
            matches!(self.secrets[cluster], DirectSecret::Plain | DirectSecret::Labelled)
        });
        if !self.by_destination && application.namespace == AGENT {
            // Here, `in-cluster` and unknown clusters mean the agent's. So does a deletion before the first comparison.
            return !self.ignores_destinations
                && application.cluster.is_some()
                && names_cluster
                && application.is_compared;
        }
        if self.has_former_agent && !self.by_destination && application.namespace == RETURNED {
            return application.cluster.is_some() && application.is_compared;
        }
        // Without a cluster and without a comparison, it cannot be told from a typing error.
        names_cluster || application.is_compared
    }
}

fn server(cluster: usize) -> String {
    format!("https://{cluster}.example.com")
}

impl DirectApplication {
    fn object(&self, name: &str) -> DynamicObject {
        let destination = match (self.cluster, self.is_by_url) {
            (Some(cluster), true) => json!({"server": server(cluster)}),
            (Some(cluster), false) => json!({"name": CLUSTERS[cluster]}),
            (None, true) => json!({"server": IN_CLUSTER_SERVER}),
            (None, false) => json!({"name": IN_CLUSTER}),
        };
        let mut application = application_with(name, &[CASCADE]);
        if self.is_compared {
            application.data["status"] = json!({
                "sync": {"status": "Synced", "comparedTo": {"destination": destination}},
                "health": {"status": "Healthy"},
            });
        }
        application.data["spec"]["destination"] = destination;
        application
    }
}

/// The Applications of direct clusters, as the test has last written them.
struct Written {
    client: kube::Client,
    applications: Vec<DynamicObject>,
}

impl Written {
    fn api(client: &kube::Client, namespace: &str) -> Api<DynamicObject> {
        resources(client, Kind::Application, Some(namespace))
    }

    async fn create(&mut self, installation: &Installation, prefix: &str) {
        for (number, application) in installation.applications.iter().enumerate() {
            if installation.is_direct(application) {
                let object = application.object(&format!("{prefix}-{number}"));
                let api = Self::api(&self.client, application.namespace);
                self.applications.push(api.create(&PostParams::default(), &object).await.unwrap());
            }
        }
    }

    async fn edit(&mut self, edit: impl Fn(&mut DynamicObject)) {
        for application in &mut self.applications {
            edit(application);
            let api = Self::api(&self.client, &application.namespace().unwrap());
            match api.replace(&application.name_any(), &PostParams::default(), application).await {
                Ok(written) => *application = written,
                Err(error) => panic!("the principal has written to {}: {error}", json!(application)),
            }
        }
    }

    async fn delete(&mut self) {
        for application in &mut self.applications {
            let unchanged = Preconditions { resource_version: application.resource_version(), uid: None };
            let api = Self::api(&self.client, &application.namespace().unwrap());
            match api.delete(&application.name_any(), &DeleteParams::default().preconditions(unchanged)).await
            {
                Ok(deleted) => *application = deleted.unwrap_left(),
                Err(error) => panic!("the principal has written to {}: {error}", json!(application)),
            }
        }
    }
}

async fn create_secret(secrets: &Api<Secret>, name: &str, agent: Option<&str>, entries: Value) {
    let mut labels = json!({label::SECRET_TYPE: "cluster"});
    if let Some(agent) = agent {
        labels[label::AGENT_NAME] = json!(agent);
    }
    let mut secret = json!({"metadata": {"name": name, "labels": labels}, "stringData": entries});
    secret["stringData"]["config"] = json!("{}");
    secrets.create(&PostParams::default(), &serde_json::from_value(secret).unwrap()).await.unwrap();
}

async fn create_secrets(secrets: &Api<Secret>, installation: &Installation) {
    let own = json!({"name": AGENT, "server": format!("https://proxy?agentName={AGENT}")});
    create_secret(secrets, &format!("cluster-{AGENT}"), Some(AGENT), own).await;
    for (cluster, secret) in installation.secrets.into_iter().enumerate() {
        let name = CLUSTERS[cluster];
        let agent = (secret == DirectSecret::Labelled).then_some(AGENT);
        create_secret(
            secrets,
            &format!("direct-{cluster}"),
            agent,
            json!({"name": name, "server": server(cluster)}),
        )
        .await;
        if secret == DirectSecret::Ambiguous {
            create_secret(
                secrets,
                &format!("twin-{cluster}"),
                None,
                json!({"name": name, "server": "https://twin"}),
            )
            .await;
        }
    }
}

/// Waits until the principal has handled all earlier changes, by a sync that goes to the agent and back behind them.
async fn until_handled(stage: &Stage) {
    let has_operation = |application: &DynamicObject| application.data["operation"].is_object();
    merge(&stage.originals(), "plain", json!({"operation": {"sync": {}}})).await;
    Fleet::until_is(&stage.copies(), "plain", "the sync", has_operation).await;
    Fleet::operate(&stage.copies(), "plain", "Succeeded").await;
    Fleet::until_is(&stage.originals(), "plain", "its end", |application| !has_operation(application)).await;
    stage.until_followed().await;
}

/// Does what Argo CD's controller does to an Application whose cluster it cannot find.
fn mark_as_invalid(application: &mut DynamicObject) {
    let destination = &application.data["spec"]["destination"];
    let message = match destination["name"].as_str() {
        Some(name) => format!("there are no clusters with this name: {name}"),
        None => {
            let server = &destination["server"];
            format!(
                "error getting cluster by server {server}: rpc error: code = NotFound desc = cluster {server} not found"
            )
        }
    };
    application.data["status"]["conditions"] = json!([{"type": "InvalidSpecError", "message": message}]);
}

fn request_refresh_and_sync(application: &mut DynamicObject) {
    application.annotations_mut().insert(annotation::REFRESH.to_owned(), "normal".to_owned());
    application.data["operation"] = json!({"sync": {}});
}

async fn run(installation: Installation) {
    let mut fleet = Stage::prepare(Cluster::embedded(), &[]).await;
    fleet.by_destination = installation.by_destination;
    fleet.ignores_destinations = installation.ignores_destinations;
    fleet.allowed_namespaces = vec![NamePattern::new(installation.allowed_namespaces).unwrap()];
    fleet.deletion_limit = Some(1);
    fleet.namespace = ARGOCD.to_owned();
    create_namespace(&fleet.cluster(AGENT).client(), ARGOCD).await;
    let client = fleet.control.client();
    for namespace in [ARGOCD, RETURNED, AGENT] {
        create_namespace(&client, namespace).await;
    }
    let secrets = Api::namespaced(client.clone(), &fleet.namespace);
    create_secrets(&secrets, &installation).await;
    if installation.has_former_agent {
        let maps = Api::namespaced(client.clone(), ARGOCD);
        agent_registry::update(&maps, &RETURNED.parse().unwrap(), Entry::free_name).await.unwrap();
    }
    let mut written = Written { client, applications: Vec::new() };
    written.create(&installation, "old").await;

    let mut stage = Stage::start(fleet).await;
    written.create(&installation, "new").await;
    for (cluster, secret) in installation.secrets.into_iter().enumerate() {
        if secret == DirectSecret::Removed {
            secrets.delete(&format!("direct-{cluster}"), &DeleteParams::default()).await.unwrap();
        }
    }
    written.edit(mark_as_invalid).await;
    written.edit(request_refresh_and_sync).await;
    until_handled(&stage).await;

    stage.restart_principal(|_| ()).await;
    until_handled(&stage).await;
    written.delete().await;
    until_handled(&stage).await;
    stage.restart_principal(|_| ()).await;
    until_handled(&stage).await;
    written.edit(|_| ()).await;
    assert_eq!(stage.held().await.total, 0, "deletions for direct clusters count towards the limit");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    fn applications_of_direct_clusters_are_never_written(installation in installations()) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        runtime.unwrap().block_on(run(installation));
    }
}
