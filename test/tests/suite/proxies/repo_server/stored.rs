//! The manifests that an agent stores.

use kube::api::{DeleteParams, Patch, PatchParams};

use super::*;
use crate::harness::fleet::delete;

impl Stage {
    fn secrets(&self) -> Api<Secret> {
        Api::namespaced(self.fleet.cluster(SHOP).client(), self.fleet.namespace())
    }

    /// The name of the Secret with the newest answer.
    async fn newest(&self) -> Option<String> {
        self.stored().await.iter().map(Secret::name_any).find(|name| name.ends_with("-0"))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_sync_and_two_more_are_stored_until_the_deletion() {
    let mut stage = Stage::start().await;
    let running = json!({"phase": "Running", "syncResult": {"revision": commit(0)}});
    merge(&stage.copies(), APP, json!({"status": {"operationState": running}})).await;
    let originals = stage.fleet.at_control(Kind::Application, SHOP);
    Fleet::until_is(&originals, APP, "the status", |it| it.data["status"]["operationState"].is_object())
        .await;
    for number in 1..=6 {
        stage.git.push(number);
        assert_eq!(stage.generate(polled(APP)).await.unwrap(), commit(number));
    }
    stage.fleet.kill_principal();
    stage.restart_agent(async |_| {}).await;
    let mut served = Vec::new();
    for number in 0..=6 {
        served.extend(stage.generate(at(&commit(number))).await.is_ok().then_some(number));
    }
    assert_eq!(served, [0, 4, 5, 6]);

    stage.fleet.start_principal().await;
    delete(&originals, APP).await;
    Fleet::until("the end of the Secrets", async || stage.stored().await.is_empty().then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_history_entry_is_served_after_fifty_commits() {
    let mut stage = Stage::start().await;
    let originals = stage.fleet.at_control(Kind::Application, SHOP);
    let release = |number: u32| {
        let mut spec = application(APP, BRANCH).data["spec"].take();
        spec["source"]["kustomize"] = json!({"images": [format!("till:{number}")]});
        spec
    };
    let poll = |number: u32| repo_server::request(APP, &release(number)).unwrap();
    let mut history = Vec::new();
    for number in 0..10 {
        stage.git.push(number);
        merge(&originals, APP, json!({"spec": release(number)})).await;
        until_served(stage.port(), poll(number), number).await;
        history.push(json!({"id": number, "revision": commit(number), "source": release(number)["source"]}));
        merge(&stage.copies(), APP, json!({"status": {"history": history}})).await;
        Fleet::until_is(&originals, APP, "the history", |it| it.data["status"]["history"] == json!(history))
            .await;
    }
    for number in 10..60 {
        stage.git.push(number);
        assert_eq!(stage.generate(poll(9)).await.unwrap(), commit(number));
    }
    assert_eq!(stage.stored().await.len(), 13, "the history, the newest answer, and two more");

    let rollback =
        |number: u32| ManifestRequest { revision: commit(number), no_revision_cache: true, ..poll(number) };
    // The cluster can write any entry into its history, and the principal renders none of them.
    history.push(json!({"id": 10, "revision": commit(10), "source": release(10)["source"]}));
    merge(&stage.copies(), APP, json!({"status": {"history": history}})).await;
    assert!(stage.error(rollback(10)).await.contains("put them into the spec at the control plane"));

    stage.fleet.kill_principal();
    stage.restart_agent(async |_| {}).await;
    for number in 0..10 {
        assert_eq!(stage.generate(rollback(number)).await.unwrap(), commit(number));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rollback_from_a_broken_spec_is_served() {
    let stage = Stage::start().await;
    let originals = stage.fleet.at_control(Kind::Application, SHOP);
    let pinned = application(APP, &commit(1)).data["spec"].take();
    // Without `no_cache`, the agent would ask the principal again only after some minutes.
    let request = ManifestRequest { no_cache: true, ..repo_server::request(APP, &pinned).unwrap() };
    merge(&originals, APP, json!({"spec": pinned})).await;
    until_served(stage.port(), request.clone(), 1).await;

    stage.git.set(APP, Behaviour::Fails(Code::Unknown, "the new values are invalid".to_owned()));
    assert_eq!(stage.error(request.clone()).await, "the new values are invalid");
    merge(&originals, APP, json!({"operation": {"sync": {"revision": commit(1)}}})).await;
    until_served(stage.port(), request, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_or_damaged_secret_is_written_again() {
    let stage = Stage::start().await;
    stage.deploy("other").await;
    let before = stage.stored().await;
    stage.secrets().delete(&before[0].name_any(), &DeleteParams::default()).await.unwrap();
    let damage = Patch::Merge(json!({"stringData": {"answer": "a"}}));
    stage.secrets().patch(&before[1].name_any(), &PatchParams::default(), &damage).await.unwrap();
    let data = |secrets: Vec<Secret>| Vec::from_iter(secrets.into_iter().map(|secret| secret.data));
    Fleet::until("the Secrets", async || (data(stage.stored().await) == data(before.clone())).then_some(()))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn branch_that_the_controller_saw_later_is_not_served() {
    // The cluster has used its own repo-server for a while.
    let later = "2100-01-01T00:00:00Z";
    for status in [
        json!({"reconciledAt": later, "sync": {"status": "Synced", "revision": commit(1)}}),
        json!({"sync": {"status": "Unknown"}, "history": [{"id": 1, "deployedAt": later, "revision": commit(1)}]}),
    ] {
        let mut stage = Stage::start().await;
        stage.fleet.kill_principal();
        stage
            .restart_agent(async |stage| _ = merge(&stage.copies(), APP, json!({ "status": status })).await)
            .await;
        assert!(stage.error(polled(APP)).await.contains("cannot ask the principal"));
        assert_eq!(stage.newest().await, None);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn branch_after_a_pinned_source_is_asked_for_each_time() {
    let stage = Stage::start().await;
    let [pinned, floating] = [&commit(0), BRANCH].map(|target| {
        let mut spec = application(APP, target).data["spec"].take();
        spec["source"]["path"] = json!(target);
        spec
    });
    let sources = json!({"source": null, "sources": [pinned["source"], floating["source"]]});
    merge(&stage.fleet.at_control(Kind::Application, SHOP), APP, json!({ "spec": sources })).await;
    Fleet::until_is(&stage.copies(), APP, "the sources", |it| it.data["spec"]["sources"].is_array()).await;
    for number in 0..3 {
        stage.git.push(number);
        for (spec, expected) in [(&pinned, 0), (&floating, number)] {
            let request =
                ManifestRequest { no_revision_cache: true, ..repo_server::request(APP, spec).unwrap() };
            let served = stage.generate(request).await.unwrap();
            assert_eq!(served, commit(expected));
        }
    }
}

/// Commits, syncs of old ones, manifests that fit into no Secret, lost Secrets, and restarts of either side, in a random order.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_order_of_faults_takes_a_cluster_back() {
    let seed = std::env::var("TIPHYS_SEED").map_or(1, |seed| seed.parse().unwrap());
    let (mut stage, mut rng) = (Stage::start().await, fastrand::Rng::with_seed(seed));
    let (mut head, mut newest, mut is_linked, mut healed) = (0, commit(0), true, 0);
    // The newest commit that the controller has got is in the agent's memory, and in a Secret.
    let (mut is_in_memory, mut is_in_secret, mut is_large) = (true, true, false);
    for step in 0..80 {
        match rng.u8(..9) {
            0..=2 => {
                (head, is_large) = (head + 1, rng.u8(..4) == 0);
                stage.git.set(APP, if is_large { Behaviour::Pads(1 << 20) } else { Behaviour::Renders });
                stage.git.push(head);
            }
            3 if is_linked => {
                let (originals, old) = (stage.fleet.at_control(Kind::Application, SHOP), rng.u32(..=head));
                merge(
                    &originals,
                    APP,
                    json!({"operation": {"info": null, "sync": {"revision": commit(old)}}}),
                )
                .await;
                until_served(stage.port(), at(&commit(old)), old).await;
            }
            3..=5 => {
                let loses = rng.bool();
                let lose = async |stage: &Stage| {
                    if let Some(name) = stage.newest().await.filter(|_| loses) {
                        stage.secrets().delete(&name, &DeleteParams::default()).await.unwrap();
                    }
                };
                stage.restart_agent(lose).await;
                is_in_secret &= !loses;
                is_in_memory = is_in_secret;
            }
            _ if is_linked => {
                stage.fleet.kill_principal();
                is_linked = false;
            }
            _ => {
                stage.fleet.start_principal().await;
                is_linked = true;
            }
        }
        if is_linked {
            Fleet::until("the session", async || stage.fleet.reasons(SHOP).is_empty().then_some(())).await;
            until_served(stage.port(), refreshed(APP), head).await;
            (newest, is_in_memory, is_in_secret) = (commit(head), true, !is_large);
        } else {
            let served = stage.generate(polled(APP)).await.ok();
            assert_eq!(served, is_in_memory.then(|| newest.clone()), "seed {seed}, step {step}");
            healed += usize::from(is_in_memory && newest < commit(head));
        }
    }
    assert!(healed > 0, "seed {seed} has served nothing while the branch was ahead");
}
