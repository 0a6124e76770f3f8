use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::node::Status;

type Written = (Kind, Value);

fn object((_, document): &Written, version: u64) -> Object {
    let mut object: Object = serde_json::from_value(document.clone()).unwrap();
    object.metadata.resource_version = Some(version.to_string());
    object.metadata.namespace.get_or_insert_with(|| tiphys_model::catalog::NAMESPACE.to_owned());
    object
}

fn list(index: &mut Index, version: u64, all: &[(Written, u64)]) {
    for kind in SOURCES {
        let mut names = std::collections::HashSet::new();
        for (written, version) in all.iter().filter(|(it, _)| it.0 == kind) {
            let object = object(written, *version);
            let (name, item) = (ObjectName::of(&object), Item::read(kind, &object));
            names.insert(name.clone());
            index.apply(kind, Change::Listed { name, version: *version, item });
        }
        index.apply(kind, Change::Complete { version, names });
    }
}

fn empty() -> Index {
    Index::new("here", Arc::new(Budget::new(256 << 20)))
}

fn listed(all: impl IntoIterator<Item = Written>) -> Index {
    let mut index = empty();
    list(&mut index, 100, &all.into_iter().zip(1..).collect::<Vec<_>>());
    index
}

fn write(index: &mut Index, written: &Written, exists: bool) -> Vec<Subject> {
    let version = index.newest() + 1;
    let object = object(written, version);
    let item = exists.then(|| Item::read(written.0, &object));
    index.apply(written.0, Change::One { name: ObjectName::of(&object), version, item })
}

fn service(namespace: &str, year: u32, annotations: &[(&str, &str)]) -> Written {
    let annotations = [("sync", "true")].iter().chain(annotations);
    let annotations: Value =
        annotations.map(|(name, value)| (format!("consul.hashicorp.com/service-{name}"), *value)).collect();
    let created = format!("{year}-01-01T00:00:00Z");
    let metadata = json!({"name": "web", "uid": namespace, "namespace": namespace, "creationTimestamp": created, "annotations": annotations});
    let ports = json!([{"name": "http", "port": 80}, {"name": "admin", "port": 81}]);
    (Kind::Service, json!({"metadata": metadata, "spec": {"ports": ports}}))
}

fn slice(namespace: &str, name: &str, endpoints: &[(&str, Value)]) -> Written {
    let metadata =
        json!({"name": name, "namespace": namespace, "labels": {"kubernetes.io/service-name": "web"}});
    let endpoints: Value = endpoints
        .iter()
        .map(|(at, ready)| json!({"addresses": [at], "conditions": {"ready": ready}}))
        .collect();
    let ports = json!([{"name": "admin", "port": 8081}, {"name": "http", "port": 8080}]);
    (Kind::EndpointSlice, json!({"metadata": metadata, "ports": ports, "endpoints": endpoints}))
}

fn key(map: &str, key: &str, value: &str) -> Written {
    (Kind::ConfigMap, json!({"metadata": {"name": map, "annotations": {KEY: key}}, "data": {"value": value}}))
}

fn fleet(name: &str, annotations: Value, data: Value) -> Written {
    let metadata = json!({"name": name, "labels": {"tiphys.io/kv": "true"}, "annotations": annotations});
    (Kind::ConfigMap, json!({"metadata": metadata, "data": data}))
}

fn caller(last: u8, name: &str) -> Written {
    let address = IpAddr::from([10, 1, 0, last]);
    let node = json!({"address": "", "services": [{"id": "a", "port": 1, "about": {"name": name}, "origin": {"registered": "2026-01-01T00:00:00Z"}}]});
    let metadata = json!({"name": caller_map(address), "annotations": {CALLER: address}});
    (Kind::ConfigMap, json!({"metadata": metadata, "data": {CALLER_ENTRY: node.to_string()}}))
}

fn instances(directory: &Directory, name: &str) -> Vec<(String, u16, Status)> {
    directory
        .service(name)
        .0
        .iter()
        .map(|it| (it.address().to_owned(), it.service().port, it.status()))
        .collect()
}

fn exports(index: &Index, services: &[&str]) -> String {
    let policy = ExportPolicy::new(&Vec::from_iter(services.iter().map(ToString::to_string)), &[]).unwrap();
    Exports::of(index, &policy, false).text().unwrap()
}

/// An index that has imported the exports of `there` as the datacenter `edge`.
fn importing(there: &Index, services: &[&str]) -> Index {
    let data = json!({"exports.json": exports(there, services)});
    listed([fleet("exports.edge", json!({"tiphys.io/exported-by": "edge"}), data)])
}

/// The ConfigMap `catalog` as the leader of this index writes it.
fn settings(index: &Index) -> Written {
    let data = json!({HOLDERS_ENTRY: json!(index.services.contested()).to_string()});
    (Kind::ConfigMap, json!({"metadata": {"name": "catalog"}, "data": data}))
}

fn values(directory: &Directory) -> Vec<String> {
    directory
        .keys
        .below("")
        .map(|(name, key)| format!("{name}={}", String::from_utf8_lossy(&key.value)))
        .collect()
}

#[test]
fn endpoints_have_the_annotated_port_and_their_readiness() {
    let slices = [
        slice("a", "1", &[("10.0.0.1", json!(false)), ("10.0.0.2", json!(false))]),
        slice("a", "2", &[("10.0.0.1", Value::Null)]),
    ];
    for (annotations, port) in
        [(&[][..], 8080), (&[("port", "admin")], 8081), (&[("port", "9")], 9), (&[("port", "x")], 8080)]
    {
        let index = listed(slices.iter().cloned().chain([service("a", 2020, annotations)]));
        let expected =
            [("10.0.0.1".to_owned(), port, Status::Passing), ("10.0.0.2".to_owned(), port, Status::Critical)];
        assert_eq!(instances(&index.local, "web"), expected);
        assert_eq!(index.services.mistakes().count(), usize::from(annotations == [("port", "x")]));
    }
    let index =
        listed(slices.into_iter().chain([service("a", 2020, &[("name", "Shop"), ("tags", " v1, a\\,b,")])]));
    assert_eq!(
        index.local.names().collect::<Vec<_>>(),
        [("Shop", &["a,b", "k8s", "v1"].map(str::to_owned)[..])]
    );
}

#[test]
fn mistyped_annotation_is_reported_and_claims_no_name() {
    let index = listed([service("a", 2020, &[("sync", "ture")]), caller(1, "web")]);
    assert!(index.services.mistakes().next().unwrap().2.contains("neither true nor false"));
    assert_eq!(instances(&index.local, "web").len(), 1);
}

#[test]
fn name_stays_with_the_service_that_has_it() {
    let (older, newer) = (service("b", 2020, &[]), service("a", 2021, &[]));
    let slices =
        [slice("a", "1", &[("10.0.0.1", json!(true))]), slice("b", "1", &[("10.0.0.2", json!(true))])];
    let holder =
        |index: &Index| Vec::from_iter(instances(&index.local, "web").into_iter().map(|it| it.0)).join(" ");
    let all = || slices.iter().cloned().chain([newer.clone(), older.clone()]);
    assert_eq!(holder(&listed(all())), "10.0.0.2");
    let mut index = listed(all().take(3));
    for written in [&older, &newer] {
        write(&mut index, written, true);
        assert_eq!(holder(&index), "10.0.0.1");
    }
    assert_eq!(index.services.mistakes().map(|(name, ..)| &name.namespace).collect::<Vec<_>>(), ["b"]);
    let mut restarted = listed(all().chain([settings(&index)]));
    assert_eq!(holder(&restarted), "10.0.0.1");
    write(&mut restarted, &settings(&index), false);
    write(&mut restarted, &older, true);
    assert_eq!(holder(&restarted), "10.0.0.1");
    assert!(write(&mut restarted, &newer, false).contains(&Subject::Service("web".to_owned())));
    assert_eq!(holder(&restarted), "10.0.0.2");
}

#[test]
fn registration_takes_the_place_of_its_own_endpoint() {
    let endpoints = slice("a", "1", &[("10.1.0.1", json!(false)), ("10.1.0.2", json!(true))]);
    let mut index = listed([service("a", 2020, &[]), endpoints]);
    let is_reserved = |index: &Index, last| index.reserver("web", IpAddr::from([10, 1, 0, last])).is_some();
    assert_eq!([1, 3].map(|last| is_reserved(&index, last)), [false, true]);
    write(&mut index, &caller(1, "Web"), true);
    let expected =
        [("10.1.0.2".to_owned(), 8080, Status::Passing), ("10.1.0.1".to_owned(), 1, Status::Passing)];
    assert_eq!(instances(&index.local, "web"), expected);
    assert!(!is_reserved(&index, 3));
}

#[test]
fn write_that_changes_no_answer_keeps_versions_and_wakes_none() {
    let all = [service("a", 2020, &[]), slice("a", "1", &[("10.0.0.1", json!(true))])];
    let mut index = listed(all.clone());
    for written in &all {
        assert_eq!(write(&mut index, written, true), []);
    }
    assert_eq!((index.local.service("web").1, index.local.names_version), (2, 2));
}

#[test]
fn key_of_the_fleet_hides_the_clusters_own() {
    let map = fleet("web", json!({}), json!({"limit": "50"}));
    let mut index = listed([key("own", "config/web/limit", "1"), map.clone()]);
    assert_eq!(values(&index.local), ["config/web/limit=50"]);
    write(&mut index, &map, false);
    assert_eq!(values(&index.local), ["config/web/limit=1"]);
    assert_eq!((index.local.keys.version("config/"), index.local.keys.version("other/")), (101, 0));
}

#[test]
fn unreadable_map_keeps_its_last_state() {
    let mut index = listed([caller(1, "web")]);
    let mut broken = caller(1, "web");
    broken.1["data"][CALLER_ENTRY] = "{".into();
    write(&mut index, &broken, true);
    list(&mut index, 200, &[(broken, 150)]);
    assert_eq!(instances(&index.local, "web").len(), 1);
}

#[test]
fn only_exports_reach_another_cluster() {
    let mut exported = service("a", 2020, &[]);
    let rest = [
        slice("a", "1", &[("10.0.0.1", json!(true))]),
        caller(1, "private"),
        key("1", "export/a", "1"),
        key("2", "b", "2"),
    ];
    assert_eq!(exports(&listed([exported.clone(), rest[0].clone()]), &[]), "");
    exported.1["metadata"]["annotations"]["consul.hashicorp.com/service-port"] = "8080".into();
    exported.1["metadata"]["annotations"]["tiphys.io/export"] = "true".into();
    let (mut there, mut here) = (listed(rest), listed([]));
    for (status, address, port) in [
        (json!({}), "10.0.0.1", 8080),
        (json!({"loadBalancer": {"ingress": [{"hostname": "lb.example"}]}}), "lb.example", 80),
    ] {
        exported.1["status"] = status;
        write(&mut there, &exported, true);
        let data = json!({"exports.json": exports(&there, &[])});
        write(&mut here, &fleet("exports.edge", json!({"tiphys.io/exported-by": "edge"}), data), true);
        let edge = here.directory("Edge").unwrap();
        assert_eq!(instances(edge, "web"), [(address.to_owned(), port, Status::Passing)]);
        assert_eq!((edge.names().count(), values(edge)), (1, vec!["export/a=1".to_owned()]));
    }
    assert_eq!((here.local.keys.len(), exports(&here, &["*"]).as_str()), (0, ""));
}

#[test]
fn registered_services_are_exported_by_name_or_meta() {
    let with_meta = |last, name, wish: &str| {
        let mut written = caller(last, name);
        let text = written.1["data"][CALLER_ENTRY].as_str().unwrap();
        let about = format!(r#""about":{{"meta":{{"tiphys-export":"{wish}"}},"#);
        written.1["data"][CALLER_ENTRY] = text.replace(r#""about":{"#, &about).into();
        written
    };
    let there = listed([
        caller(1, "My_DB"),
        caller(2, "web"),
        with_meta(3, "open", "true"),
        with_meta(4, "secret", "false"),
    ]);
    for (services, expected) in [
        (&[][..], &["open"][..]),
        (&["my_db"], &["My_DB", "open"]),
        (&["w*"], &["open", "web"]),
        (&["*"], &["My_DB", "open", "web"]),
    ] {
        let here = importing(&there, services);
        assert_eq!(Vec::from_iter(here.directory("edge").unwrap().names().map(|it| it.0)), expected);
    }
}

#[test]
fn exports_that_are_too_large_lack_only_the_large_parts() {
    let large = "x".repeat(400_000);
    let mut huge = service("b", 2020, &[("name", "huge"), ("meta-text", &large)]);
    huge.1["metadata"]["annotations"]["tiphys.io/export"] = "true".into();
    let endpoints = slice("b", "1", &[("10.0.0.1", json!(true)), ("10.0.0.2", json!(true))]);
    let there = listed([
        huge,
        endpoints,
        key("1", "export/report", &large),
        key("2", "export/a", "1"),
        caller(1, "web"),
    ]);
    let here = importing(&there, &["*"]);
    let edge = here.directory("edge").unwrap();
    assert_eq!((instances(edge, "web").len(), values(edge)), (1, vec!["export/a=1".to_owned()]));
    assert!(edge.require_service("huge").is_err() && edge.require_service("unknown").is_ok());
    let asked = [("export/report", false), ("export/", true), ("export/", false), ("export/a", true)];
    assert_eq!(
        asked.map(|(name, is_prefix)| edge.require_keys(name, is_prefix).is_ok()),
        [false, false, true, true]
    );
}

fn any_object() -> impl Strategy<Value = Written> {
    let pick = |all: &'static [&'static str]| prop::sample::select(all);
    let (places, names) = (pick(&["a", "b"]), pick(&["web", "db"]));
    prop_oneof![
        (places.clone(), 2020..2022u32, names.clone()).prop_map(|(it, year, name)| service(
            it,
            year,
            &[("name", name)]
        )),
        (places.clone(), places.clone(), pick(&["10.0.0.1", "10.0.0.2"]), any::<bool>())
            .prop_map(|(namespace, name, at, ready)| slice(namespace, name, &[(at, json!(ready))])),
        (1..3u8, names.clone()).prop_map(|(last, name)| caller(last, name)),
        (places.clone(), names.clone(), names.clone()).prop_map(|(map, name, value)| key(map, name, value)),
        (places, names).prop_map(|(map, name)| fleet(
            map,
            json!({"tiphys.io/kv-prefix": ""}),
            json!({name: "fleet"})
        )),
    ]
}

proptest! {
    #[test]
    fn events_give_the_answers_of_a_list_and_wake_each_change(
        events in prop::collection::vec((any_object(), prop::bool::weighted(0.7)), 1..40),
    ) {
        let answers = |index: &Index| (["web", "db"].map(|name| instances(&index.local, name)), values(&index.local));
        let (mut index, mut stored) = (listed([]), BTreeMap::new());
        for (written, exists) in events {
            let before = answers(&index);
            let woken = write(&mut index, &written, exists);
            let after = answers(&index);
            for (position, name) in ["web", "db"].into_iter().enumerate() {
                prop_assert!(before.0[position] == after.0[position] || woken.contains(&Subject::Service(name.to_owned())));
            }
            prop_assert!(before.1 == after.1 || woken.iter().any(|it| matches!(it, Subject::Key(_))));
            let name = (written.0, ObjectName::of(&object(&written, 0)));
            stored.remove(&name);
            stored.extend(exists.then(|| (name, (written, index.newest()))));
        }
        let mut fresh = empty();
        list(&mut fresh, index.newest(), &stored.into_values().chain([(settings(&index), 1)]).collect::<Vec<_>>());
        prop_assert_eq!(answers(&index), answers(&fresh));
        prop_assert_eq!(index.local.keys.own(), fresh.local.keys.own());
        list(&mut index, 1, &[]);
        prop_assert_eq!(answers(&index), answers(&listed([])));
        prop_assert!(index.registered.is_empty() && index.maps.is_empty() && index.stored() == Stored::default());
    }
}
