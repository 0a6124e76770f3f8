use proptest::prelude::*;
use serde_json::json;

use super::*;

/// One value for each leaf of a CRD's schema, each within the objects and lists that lead to it.
fn leaves(schema: &Value, text: &str) -> Vec<Value> {
    match (schema["properties"].as_object(), schema["type"].as_str()) {
        (Some(fields), _) => fields
            .iter()
            .flat_map(|(name, field)| leaves(field, text).into_iter().map(move |leaf| json!({ name: leaf })))
            .collect(),
        (_, Some("array")) => leaves(&schema["items"], text).into_iter().map(|leaf| json!([leaf])).collect(),
        (_, Some("object")) if schema["additionalProperties"].is_object() => {
            leaves(&schema["additionalProperties"], text)
                .into_iter()
                .map(|leaf| json!({"key": leaf}))
                .collect()
        }
        (_, Some("object")) => vec![json!({"key": {"inner": text}})],
        (_, Some("boolean")) => vec![json!(true)],
        (_, Some("string")) => vec![json!(text)],
        _ => vec![json!(3), json!(text)],
    }
}

fn read(source: &Value) -> Source {
    Source::decode(&encode(source, "spec.source").unwrap()).unwrap()
}

#[test]
fn each_field_of_argo_cds_crd_makes_another_source() {
    let crd: Value =
        serde_saphyr::from_str(include_str!("../../../../cli/src/daemon/embedded/crds/applications.yaml"))
            .unwrap();
    let schema = &crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"];
    let sources = leaves(&schema["source"], "text");
    assert!(sources.len() > 60, "{}", sources.len());
    for (index, one) in sources.iter().enumerate() {
        for other in &sources[..index] {
            assert!(!read(one).is_same(&read(other)), "{one} is taken for {other}");
        }
    }
}

#[test]
fn unknown_field_of_spec_is_named_unless_it_is_empty() {
    let error = encode(&json!({"helm": {"parameters": [{"name": "a", "secret": true}]}}), "spec.source");
    assert_eq!(error, Err(Error::UnknownField("spec.source.helm.parameters.secret".to_owned())));
    assert!(encode(&json!({"cue": {}}), "spec.source").is_err());
    assert!(encode(&json!({"depth": null, "shallow": false, "tag": "", "tags": []}), "spec.source").is_ok());
    assert_eq!(encode(&json!({"path": 1}), "s"), Err(Error::WrongType("s.path".to_owned())));
}

#[test]
fn unset_fields_and_the_target_make_no_difference() {
    let plain = json!({"repoURL": "a", "helm": {"valuesObject": {"b": 1, "a": null}}});
    let verbose = json!({
        "repoURL": "a", "path": "", "targetRevision": "main", "directory": {"jsonnet": {}},
        "helm": {"skipCrds": false, "valueFiles": [], "valuesObject": {"a": null, "b": 1.0}},
    });
    assert!(read(&plain).is_same(&read(&verbose)));
    assert_eq!(read(&verbose).target, "main");
    assert!(!read(&plain).is_same(&read(&json!({"repoURL": "a", "helm": {"valuesObject": {"b": 1}}}))));
}

#[test]
fn unknown_field_of_controller_counts_only_with_a_value() {
    let known = encode(&json!({"repoURL": "a"}), "").unwrap();
    let is_same_with = |more: &[u8]| {
        Source::decode(&[&known, more].concat()).unwrap().is_same(&Source::decode(&known).unwrap())
    };
    // Field 20: false, an empty text, a message of unset fields; then each with a value.
    assert!(
        [&b"\xa0\x01\x00"[..], b"\xa2\x01\x00", b"\xa2\x01\x04\x0a\x00\x10\x00"]
            .into_iter()
            .all(is_same_with)
    );
    assert!(
        ![&b"\xa0\x01\x01"[..], b"\xa2\x01\x01a", b"\xa2\x01\x04\x0a\x00\x10\x01"]
            .into_iter()
            .any(is_same_with)
    );
}

proptest! {
    #[test]
    fn truncated_source_is_not_the_same(cut in 1..20_usize) {
        let source = json!({"repoURL": "https://git.example.com/shop", "helm": {"valueFiles": ["a.yaml", "b.yaml"]}});
        let bytes = encode(&source, "").unwrap();
        prop_assert!(!Source::decode(&bytes[..bytes.len() - cut]).is_ok_and(|it| it.is_same(&read(&source))));
    }
}
