//! The order between Applications, with a real agent and principal. The tests play Argo CD.

use kube::api::{Api, PostParams};
use kube::core::DynamicObject;
use serde_json::{Value, json};
use tiphys_model::Kind;
use tiphys_model::argocd::{WAITING_FOR_DEPENDENCY, annotation};
use tiphys_test::rollouts::{commit, due, status};

use crate::harness::fleet::{Fleet, application, merge};

const EDGE: &str = "edge";

/// A fleet whose Application `web` depends on `db`. Both follow one branch.
struct Stage {
    fleet: Fleet,
    originals: Api<DynamicObject>,
    copies: Api<DynamicObject>,
}

impl Stage {
    /// Returns when `db` is ready at commit 1, and `web` may deploy that.
    async fn start() -> Self {
        let fleet = Fleet::embedded(&[EDGE]).await;
        let originals = fleet.at_control(Kind::Application, EDGE);
        let copies = fleet.at_cluster(Kind::Application, EDGE);
        for (name, dependencies) in [("web", "db"), ("db", "")] {
            let mut original = application(name, "main");
            original.metadata.annotations =
                Some([(annotation::DEPENDS_ON.to_owned(), dependencies.to_owned())].into());
            original.data["spec"]["syncPolicy"] = json!({"automated": {}});
            originals.create(&PostParams::default(), &original).await.unwrap();
        }
        let new = Fleet::until_is(&copies, "web", "the copy", |_| true).await;
        assert!(new.data["spec"]["syncPolicy"].is_null(), "a new dependent has automated sync");

        let stage = Self { fleet, originals, copies };
        stage.deploy_db(1, "Healthy").await;
        stage.until_web_may_deploy(1).await;
        stage
    }

    /// Reports that `db` has deployed a commit, and answers its refresh.
    async fn deploy_db(&self, number: u32, health: &str) {
        let db = Fleet::until_is(&self.copies, "db", "the dependency", |_| true).await;
        let status = status(&db.data["spec"], number, Some(number), health);
        let annotations = json!({annotation::REFRESH: Value::Null});
        merge(&self.copies, "db", json!({"metadata": {"annotations": annotations}, "status": status})).await;
    }

    /// Waits until `web` is pinned to a commit, with automated sync.
    async fn until_web_may_deploy(&self, number: u32) {
        let is_pinned = |it: &DynamicObject| due(&it.data["spec"], 0) == Some(number);
        Fleet::until("the pin", async || {
            // The agent refreshes a dependency before a change other than a commit, and waits for the answer.
            let answer = json!({"metadata": {"annotations": {annotation::REFRESH: Value::Null}}});
            merge(&self.copies, "db", answer).await;
            self.copies.get("web").await.ok().filter(is_pinned)
        })
        .await;
    }
}

fn is_waiting(application: &DynamicObject) -> bool {
    application.data["status"]["conditions"][0]["type"] == WAITING_FOR_DEPENDENCY
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broken_dependency_holds_until_a_user_syncs() {
    let stage = Stage::start().await;
    stage.deploy_db(2, "Degraded").await;
    let waiting = Fleet::until_is(&stage.originals, "web", "the condition", is_waiting).await;
    assert_eq!(waiting.data["status"]["conditions"][0]["message"], "waits for db, which is Degraded");

    merge(&stage.copies, "web", json!({"spec": {"source": {"targetRevision": "main"}}})).await;
    stage.until_web_may_deploy(1).await;

    merge(&stage.originals, "web", json!({"operation": {"sync": {"revision": commit(2)}}})).await;
    let syncing =
        Fleet::until_is(&stage.copies, "web", "the sync", |it| it.data["operation"].is_object()).await;
    assert_eq!(due(&syncing.data["spec"], 0), Some(2));
    Fleet::until_is(&stage.originals, "web", "the end of the condition", |it| !is_waiting(it)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_agent_keeps_the_order_without_a_principal() {
    let mut stage = Stage::start().await;
    stage.fleet.kill_principal();
    stage.fleet.kill_agent(EDGE);
    stage.deploy_db(2, "Healthy").await;
    stage.fleet.start_agent(EDGE);
    stage.until_web_may_deploy(2).await;
}
