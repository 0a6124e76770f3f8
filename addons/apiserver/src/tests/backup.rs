use super::{config_map, get, merge, post, server};
use crate::{ApiServer, Options};
use http::StatusCode;
use serde_json::json;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

#[tokio::test]
async fn restored_server_has_state_of_backup() {
    let old = server();
    let kept = post(&old, MAPS, config_map("kept", json!({"a": "1"}))).await;
    let backup = old.backup();
    merge(&old, &format!("{MAPS}/kept"), json!({"data": {"a": "2"}})).await;
    post(&old, MAPS, config_map("lost", json!({}))).await;

    let new = ApiServer::restored(Options::default(), &backup);
    assert_eq!(get(&new, &format!("{MAPS}/kept")).await.body, kept.body);
    assert_eq!(get(&new, &format!("{MAPS}/lost")).await.status, StatusCode::NOT_FOUND);
    assert!(new.revision() < old.revision());
}

#[tokio::test]
async fn restored_server_starts_at_given_revision() {
    let old = server();
    let backup = old.backup();
    let new = ApiServer::restored(Options { first_revision: 1000, ..Options::default() }, &backup);
    assert_eq!(new.revision(), 1000);
}
