//! Tests of the agents that resources lead to.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;

use super::*;
use crate::routing::cluster_references::translate;

#[test]
fn unlabelled_cluster_secret_belongs_to_its_agent() {
    let labels = BTreeMap::from([(label::SECRET_TYPE.to_owned(), "cluster".to_owned())]);
    let secret = |name: &str, server: &str| {
        let data =
            [("name", name), ("server", server)].map(|(key, text)| (key.to_owned(), ByteString(text.into())));
        Secret {
            metadata: ObjectMeta {
                name: Some(name.into()),
                labels: Some(labels.clone()),
                ..Default::default()
            },
            data: Some(data.into()),
            ..Default::default()
        }
    };
    let own = "https://proxy:9090?agentName=edge-1";
    let mapping = Mapping {
        clusters: Clusters::from_secrets(&[secret("edge-1", own), secret("office", "https://office")]),
        ..Mapping::for_tests()
    };
    let leads_to_agent = |destination: Value| {
        let application = json!({"metadata": {"name": "shop", "namespace": "edge-1"}, "spec": {"destination": destination}});
        matches!(mapping.destination(&serde_json::from_value(application).unwrap()), Destination::Agent(_))
    };
    assert!(leads_to_agent(json!({"name": "edge-1"})));
    assert!(leads_to_agent(json!({"server": own})));
    assert!(!leads_to_agent(json!({"name": "office"})));
    assert!(!leads_to_agent(json!({"server": "https://office"})));
}

#[test]
fn project_may_not_use_a_cluster_by_a_second_secret() {
    let secret = |name: &str, project: &str| {
        let data = [("name", name), ("server", &format!("https://{name}")), ("project", project)]
            .map(|(key, text)| (key.to_owned(), ByteString(text.into())));
        Secret {
            metadata: ObjectMeta {
                name: Some(name.into()),
                labels: Some([(label::AGENT_NAME.to_owned(), "edge".to_owned())].into()),
                ..Default::default()
            },
            data: Some(data.into()),
            ..Default::default()
        }
    };
    let mapping = Mapping {
        by_destination: true,
        clusters: Clusters::from_secrets(&[secret("a-copy", "team"), secret("cluster-edge", "shop")]),
        ..Mapping::for_tests()
    };
    let edge = AgentName::new("edge").unwrap();
    let is_sent = |name: &str, destinations: Value| {
        let project = json!({"metadata": {"name": name, "namespace": "argocd"}, "spec": {"destinations": destinations}});
        mapping.project_matches(&serde_json::from_value(project).unwrap(), &edge)
    };
    assert!(is_sent("shop", json!([])));
    assert!(is_sent("other", json!([{"name": "cluster-edge"}])));
    assert!(!is_sent("team", json!([])));
    assert!(!is_sent("other", json!([{"name": "a-copy"}, {"server": "https://a-copy"}])));
    assert!(!is_sent("other", json!([{"name": "*"}, {"name": "!cluster-edge"}])));
}

#[test]
fn rules_for_in_cluster_apply_to_agents() {
    let (edge, clusters) = (AgentName::new("edge").unwrap(), Clusters::default());
    let own = "https://kubernetes.default.svc";
    let account =
        |server: &str, name: &str| json!({"server": server, "namespace": "*", "defaultServiceAccount": name});
    let sent = |is_called_in_cluster: bool, windows: Value, accounts: Value| {
        let mapping = Mapping { clusters: clusters.clone(), ..Mapping::for_tests() };
        let spec = json!({"syncWindows": windows, "destinationServiceAccounts": accounts});
        let project = json!({"metadata": {"name": "shop", "namespace": "argocd"}, "spec": spec});
        let project: Object = serde_json::from_value(project).unwrap();
        let mut there = project.field("spec").unwrap().as_object().unwrap().clone();
        let names = ClusterNames { is_called_in_cluster, ..mapping.clusters.names(&edge) };
        translate(&mut there, &names, &ClusterNames::in_cluster());
        Value::Object(there)
    };
    let freeze = |cluster: &str| json!({"kind": "deny", "clusters": [cluster]});
    for named in ["in-cluster", own] {
        let (windows, accounts) = (json!([freeze(named)]), json!([account(own, "deployer")]));
        assert_eq!(
            sent(true, windows.clone(), accounts.clone()),
            json!({"syncWindows": [freeze("in-cluster")], "destinationServiceAccounts": [account("*", "deployer")]})
        );
        assert_eq!(sent(false, windows, accounts), json!({}), "this is the control plane's own cluster");
    }
    // Rules that name the agent's cluster come first.
    let allowed =
        |cluster: &str, schedule: &str| json!({"kind": "allow", "schedule": schedule, "clusters": [cluster]});
    assert_eq!(
        sent(
            true,
            json!([allowed("in-cluster", "day"), allowed("edge", "night")]),
            json!([account(own, "first"), account("https://proxy?agentName=edge", "second")])
        ),
        json!({
            "syncWindows": [allowed("in-cluster", "night")],
            "destinationServiceAccounts": [account("*", "second"), account("*", "first")],
        })
    );
}

#[test]
fn cluster_secret_of_two_agents_leads_nowhere() {
    let data = [("name", "site-2"), ("server", "https://proxy:9090?agentName=edge-2")]
        .map(|(key, text)| (key.to_owned(), ByteString(text.into())));
    let secret = Secret {
        metadata: ObjectMeta {
            name: Some("copied".into()),
            labels: Some([(label::AGENT_NAME.to_owned(), "edge-1".to_owned())].into()),
            ..Default::default()
        },
        data: Some(data.into()),
        ..Default::default()
    };
    let destination = |by_destination: bool, ignores_destinations: bool| {
        let mapping = Mapping {
            by_destination,
            ignores_destinations,
            clusters: Clusters::from_secrets([&secret]),
            ..Mapping::for_tests()
        };
        let metadata = json!({"name": "shop", "namespace": "edge-1"});
        let spec = json!({"destination": {"name": "site-2"}});
        mapping.destination(&serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap())
    };
    let why = "cluster Secret copied is ignored, because the server names agent edge-2, the label edge-1: correct one of them";
    let nowhere = Destination::Nowhere(why.to_owned());
    assert_eq!([destination(true, false), destination(false, false)], [nowhere.clone(), nowhere]);
    assert_eq!(destination(false, true), Destination::Agent(AgentName::new("edge-1").unwrap()));
}

#[test]
fn destinations_of_a_cluster_are_among_its_indexed_texts() {
    let data = [("name", "Site One"), ("server", "https://one/")]
        .map(|(key, text)| (key.to_owned(), ByteString(text.into())));
    let mut secret = Secret { data: Some(data.into()), ..Default::default() };
    secret.metadata.name = Some("one".into());
    secret.metadata.labels = Some([(label::AGENT_NAME.to_owned(), "edge".to_owned())].into());
    let clusters = Clusters::from_secrets([&secret]);
    let edge = AgentName::new("edge").unwrap();
    let names = clusters.names(&edge);
    for (field, text) in
        [("name", "Site One"), ("name", "edge"), ("server", "https://one"), ("server", "https://one//")]
    {
        let destination = json!({ field: text });
        assert_eq!(clusters.resolve(&destination), Destination::Agent(edge.clone()));
        let application = serde_json::from_value(json!({"spec": {"destination": destination}})).unwrap();
        assert!(names.trimmed_texts().contains(&trimmed_cluster_text(&application)), "{text}");
    }
}

#[test]
fn application_in_namespace_of_agent_is_left_out() {
    let (agent, clusters) = (AgentName::new("edge").unwrap(), Clusters::default());
    clusters.set_namespace(&agent, "team-x");
    let mapping = Mapping { by_destination: true, clusters, ..Mapping::for_tests() };
    let is_its = |namespace: &str| {
        let metadata = json!({"name": "shop", "namespace": namespace});
        let spec = json!({"destination": {"name": "edge"}});
        let application = serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
        mapping.rule_allows(Rule::NamesAgent, Kind::Application, &application, &agent, None)
    };
    assert_eq!(["argocd", "team-y", "team-x"].map(is_its), [true, true, false]);
}
