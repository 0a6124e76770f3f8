//! Applications that get no new commits, and heal with stored manifests.

use tiphys_model::argocd::STALE_WARNING;

use super::*;

fn is_stale(application: &DynamicObject) -> bool {
    application.data["status"]["conditions"][0]["type"] == STALE_WARNING
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repo_server_that_is_down_shows_as_one_condition() {
    let stage = Stage::start().await;
    let originals = stage.fleet.at_control(Kind::Application, SHOP);
    let healthy = json!({"sync": {"status": "Synced"}, "health": {"status": "Healthy"}});
    merge(&stage.copies(), APP, json!({"status": healthy})).await;
    Fleet::until_is(&originals, APP, "the status", |it| it.data["status"]["sync"].is_object()).await;
    let poll_fails = async |attempt: u32| {
        stage.git.set(APP, Behaviour::Fails(Code::Unavailable, format!("attempt {attempt}")));
        assert_eq!(stage.generate(polled(APP)).await.unwrap(), commit(0));
    };

    poll_fails(1).await;
    poll_fails(2).await;
    let marked = Fleet::until_is(&originals, APP, "the condition", is_stale).await;
    let listed = Fleet::until("the problem", async || {
        let list = api::ask(&stage.fleet, "GET", "/api/applications?problems=true", "").await.json();
        (list["total"] == 1).then_some(list)
    })
    .await;
    assert!(
        listed.to_string().contains("gets no new commits: the control plane's repo-server is unavailable")
    );

    for attempt in 3..6 {
        poll_fails(attempt).await;
    }
    stage.fleet.until_quiet().await;
    assert_eq!(originals.get(APP).await.unwrap().resource_version(), marked.resource_version());

    stage.git.set(APP, Behaviour::Renders);
    stage.generate(polled(APP)).await.unwrap();
    Fleet::until_is(&originals, APP, "the end of the condition", |it| !is_stale(it)).await;
}
