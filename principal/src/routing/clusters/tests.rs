//! Tests of where destinations lead, and of which Secret counts for an agent.

use k8s_openapi::ByteString;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;

fn change(clusters: &Clusters, old: Option<&Secret>, new: Option<&Secret>) -> BTreeSet<AgentName> {
    let read = ClusterSecret::read;
    clusters.apply(&[Change { name: String::new(), old: old.and_then(read), new: new.and_then(read) }])
}

fn secret(server: &str, region: &str) -> Secret {
    let labels = json!({
        label::SECRET_TYPE: "cluster", label::AGENT_NAME: "edge", label::SELF_REGISTERED: "true", "region": region,
    });
    let data = json!({ "server": ByteString(server.into()) });
    serde_json::from_value(json!({ "metadata": { "name": "cluster-edge", "labels": labels }, "data": data }))
        .unwrap()
}

#[test]
fn destination_is_resolved_as_in_argo_cd() {
    let cluster = |agent: &str, name: &str, server: &str| -> Secret {
        let mut labels = json!({ label::SECRET_TYPE: "cluster" });
        if !agent.is_empty() {
            labels[label::AGENT_NAME] = json!(agent);
        }
        let data = [("name", name), ("server", server)].map(|(key, text)| (key, ByteString(text.into())));
        let data: BTreeMap<_, _> = data.into_iter().collect();
        let metadata = json!({ "name": format!("{agent}-{name}"), "labels": labels });
        serde_json::from_value(json!({ "metadata": metadata, "data": data })).unwrap()
    };
    let clusters = Clusters::from_secrets(&[
        cluster("edge-1", "Edge One", "https://proxy:9090?agentName=edge-1"),
        cluster("edge-2", "twin", "https://two/"),
        cluster("edge-3", "twin", "https://three"),
        cluster("", "old", "https://old"),
        cluster("", "unlabelled", "https://proxy:9090?agentName=edge-4"),
    ]);
    let agent = |name: &str| Destination::Agent(AgentName::new(name).unwrap());
    let by = |name: &str, server: &str| clusters.resolve(&json!({ "name": name, "server": server }));
    assert_eq!(by("Edge One", ""), agent("edge-1"));
    assert_eq!(by("edge-1", ""), agent("edge-1"));
    assert_eq!(by("", "https://proxy:9090?agentName=edge-1/"), agent("edge-1"));
    assert_eq!(by("", "https://two"), agent("edge-2"));
    assert_eq!(by("unlabelled", ""), agent("edge-4"));
    assert_eq!(
        [by("old", ""), by("in-cluster", ""), by("", IN_CLUSTER_SERVER)],
        [const { Destination::Other }; 3]
    );
    for (name, server, message) in [
        ("", "", "Destination server missing from app spec"),
        ("a", "https://b", "application destination can't have both name and server defined: a https://b"),
        ("Edge Two", "", "there are no clusters with this name: Edge Two"),
        ("twin", "", "there are 2 clusters with the same name: [https://two https://three]"),
        (
            "",
            "https://x",
            r#"error getting cluster by server "https://x": rpc error: code = NotFound desc = cluster "https://x" not found"#,
        ),
    ] {
        assert_eq!(by(name, server), Destination::Nowhere(message.to_owned()));
    }
    change(&clusters, None, Some(&cluster("edge-9", "copied", "https://proxy:9090?agentName=edge-1")));
    assert_eq!(by("", "https://proxy:9090?agentName=edge-1"), agent("edge-1"), "beside a correct Secret");
    change(&clusters, Some(&cluster("edge-1", "Edge One", "")), None);
    assert_eq!(by("Edge One", ""), Destination::no_such_name("Edge One"));
    assert_eq!(Clusters::unread().resolve(&json!({ "name": "edge-1" })), Destination::Unread);
}

const PROXY: &str = "https://proxy:9090?agentName=edge";

fn edge() -> AgentName {
    AgentName::new("edge").unwrap()
}

/// Returns a Secret with the label of the agent `edge`. `entries` are the cluster's name, URL and AppProject.
fn labelled(secret: &str, created: i64, entries: [&str; 3]) -> Secret {
    let [name, server, project] = entries.map(|text| ByteString(text.into()));
    let labels = json!({label::SECRET_TYPE: "cluster", label::AGENT_NAME: "edge", "of": secret});
    let created = Timestamp::from_second(created).unwrap();
    serde_json::from_value(json!({
        "metadata": {"name": secret, "labels": labels, "creationTimestamp": created},
        "data": {"name": name, "server": server, "project": project},
    }))
    .unwrap()
}

/// Returns the clusters after the agent has connected with this Secret.
fn connected_with(secret: &Secret) -> Clusters {
    let clusters = Clusters::from_secrets([secret]);
    clusters.remember(&edge(), clusters.secret_identity(&edge()).as_ref());
    clusters
}

prop_compose! {
    /// Anything that a team can write through Argo CD, which names the Secret, and demands the team's AppProject.
    fn secret_of_team()(
        secret in select(vec!["a-1234", "z-1234"]),
        created in 0..200_i64,
        name in select(vec!["ours", "Edge"]),
        server in select(vec!["https://ours", "https://ours?agentName=edge", "https://ours?agentName=*", PROXY]),
    ) -> Secret {
        labelled(secret, created, [name, server, "team"])
    }
}

proptest! {
    #[test]
    fn secret_of_a_team_gives_the_agent_nothing(
        own in select(vec!["cluster-edge", "moved"]),
        project in select(vec!["", "shop"]),
        intruder in secret_of_team(),
    ) {
        let first = labelled(own, 100, ["Edge", PROXY, project]);
        let clusters = connected_with(&first);
        let names = clusters.names(&edge());
        change(&clusters, None, Some(&intruder));
        prop_assert_eq!(&clusters.names(&edge()), &names);
        prop_assert_eq!(clusters.own_secrets(&edge()), [own]);
        prop_assert_eq!(clusters.ignored().len(), 1);
        prop_assert_eq!(clusters.resolve(&json!({"name": "Edge"})), Destination::Agent(edge()));
        prop_assert_ne!(clusters.resolve(&json!({"name": "ours"})), Destination::Agent(edge()));

        change(&clusters, Some(&first), None);
        prop_assert!(!clusters.has(&edge()));
        prop_assert_eq!(clusters.approvable_secret(&edge()), None);
        change(&clusters, None, Some(&labelled("restored", 300, ["Edge", PROXY, project])));
        prop_assert_eq!(clusters.names(&edge()), names);
        prop_assert_eq!(&clusters.labels(&edge())["of"], "restored");
        prop_assert!(clusters.destinations_of("team").is_empty());
    }

    #[test]
    fn team_that_comes_first_does_not_win(own in select(vec![("cluster-edge", "shop"), ("moved", "")]), intruder in secret_of_team()) {
        let (secret, project) = own;
        let clusters = Clusters::from_secrets([&intruder, &labelled(secret, 300, ["Edge", PROXY, project])]);
        prop_assert_eq!(clusters.secret_name(&edge()), Some(secret.to_owned()));
    }
}

#[test]
fn second_secret_counts_only_while_the_first_is_gone() {
    let first = labelled("moved", 100, ["Edge", "https://edge", ""]);
    for (second, may_count) in [
        (labelled("cluster-edge", 0, ["edge", PROXY, "shop"]), true),
        (labelled("declared", 0, ["edge", PROXY, ""]), true),
        (labelled("alias", 0, ["alias", PROXY, ""]), false),
        (labelled("renamed", 0, ["Edge", "https://edge/", ""]), true),
        (labelled("copy", 0, ["office", "https://office", ""]), false),
        (labelled("copy", 0, ["edge-2", "https://proxy:9090?agentName=edge-2", ""]), false),
    ] {
        let name = second.metadata.name.clone();
        let clusters = connected_with(&first);
        change(&clusters, None, Some(&second));
        assert_eq!(clusters.secret_name(&edge()).unwrap(), "moved", "{name:?}");
        change(&clusters, Some(&first), None);
        assert_eq!(clusters.has(&edge()), may_count, "{name:?}");
        change(&clusters, None, Some(&first));
        assert_eq!(clusters.secret_name(&edge()).unwrap(), "moved", "{name:?}");
    }
}

#[test]
fn ignored_secret_leads_nowhere_unless_it_is_direct() {
    let clusters = Clusters::from_secrets(&[
        labelled("cluster-edge", 0, ["Edge", PROXY, ""]),
        labelled("alias", 0, ["alias", PROXY, ""]),
        labelled("named-like-agent", 0, ["edge", PROXY, ""]),
        labelled("of-team", 0, ["ours", "https://ours", "team"]),
    ]);
    let by_name = |name: &str| clusters.resolve(&json!({ "name": name }));
    assert_eq!(by_name("ours"), Destination::Other);
    assert_eq!(by_name("edge"), Destination::Agent(edge()));
    let Destination::Nowhere(why) = by_name("alias") else { panic!("the alias leads somewhere") };
    assert!(
        why.starts_with("cluster Secret alias is ignored, because agent edge has Secret cluster-edge"),
        "{why}"
    );
}

#[test]
fn approved_secret_replaces_the_remembered_one() {
    let first = labelled("moved", 0, ["Edge", "https://edge", ""]);
    let clusters = connected_with(&first);
    change(&clusters, Some(&first), Some(&labelled("new", 1, ["Edge", "https://new", ""])));
    assert!(clusters.ignored()[0].1.contains("tiphys agent approve edge"));
    clusters.remember(&edge(), clusters.approvable_secret(&edge()).as_ref());
    assert_eq!(clusters.apply(&[]), [edge()].into());
    assert!(clusters.has(&edge()));
}

#[test]
fn usual_name_takes_an_agent_back_from_a_team() {
    let clusters = connected_with(&labelled("ours-1234", 0, ["ours", "https://ours", "team"]));
    change(&clusters, None, Some(&labelled("cluster-edge", 1, ["edge", PROXY, ""])));
    assert_eq!(clusters.secret_name(&edge()).unwrap(), "cluster-edge");
}

#[test]
fn namesake_without_agent_concerns_the_agent() {
    let clusters = connected_with(&labelled("cluster-edge", 0, ["edge", PROXY, ""]));
    let mut namesake = labelled("ours-1234", 1, ["edge", "https://ours", "team"]);
    namesake.labels_mut().remove(label::AGENT_NAME);
    assert_eq!(change(&clusters, None, Some(&namesake)), [edge()].into());
    assert_eq!(change(&clusters, Some(&namesake), None), [edge()].into());
}

#[test]
fn revision_grows_with_names_but_not_with_labels() {
    let edge = AgentName::new("edge").unwrap();
    let clusters = Clusters::from_secrets([&secret("https://a", "eu")]);
    let first = clusters.revision();
    change(&clusters, Some(&secret("https://a", "eu")), Some(&secret("https://a", "us")));
    clusters.set_former_names(&edge, Vec::new());
    assert_eq!(clusters.revision(), first);

    let former = vec![clusters.names(&edge)];
    change(&clusters, Some(&secret("https://a", "us")), Some(&secret("https://b", "us")));
    assert_eq!(clusters.revision(), first + 1);
    clusters.set_former_names(&edge, former.clone());
    clusters.set_former_names(&edge, former);
    assert_eq!(clusters.revision(), first + 2);
}

#[test]
fn changed_cluster_label_sends_no_projects() {
    let edge = AgentName::new("edge").unwrap();
    let clusters = Clusters::from_secrets([&secret("https://a", "eu")]);
    assert_eq!(clusters.user_labels(&edge), [("region".to_owned(), "eu".to_owned())].into());
    assert!(change(&clusters, Some(&secret("https://a", "eu")), Some(&secret("https://a", "us"))).is_empty());
    assert_eq!(clusters.labels(&edge)["region"], "us");
    assert!(
        change(&clusters, Some(&secret("https://a", "us")), Some(&secret("https://b", "us"))).contains(&edge)
    );
}
