//! Applications with `manifest-generate-paths`, in a repository that gets commits for others.

use std::sync::Arc;

use tiphys_test::repo_server::monorepo::{self, Compared, Monorepo};
use tokio_util::sync::DropGuard;

use super::*;

/// The directory of [`APP`].
const OWN: &str = "deploy";

struct InMonorepo {
    stage: Stage,
    git: Arc<Monorepo>,
    /// The comparison at commit 0.
    first: Compared,
    _serving: DropGuard,
}

async fn compare(stage: &Stage, last: u32) -> Compared {
    monorepo::compare(stage.port(), polled(APP), &commit(last), TIME_LIMIT).await.unwrap()
}

async fn start() -> InMonorepo {
    let mut stage = Stage::prepare().await;
    let git = Arc::new(Monorepo::default());
    let tls = stage.fleet.server_tls(Policy::default()).unwrap();
    let (address, serving) = repo_server::serve(Arc::clone(&git), tls).await.unwrap();
    stage.fleet.repo_server.as_mut().unwrap().dial = repo_server::dial_options(address).unwrap();
    stage.fleet.start_all().await;

    let mut original = application(APP, BRANCH);
    original.annotations_mut().insert(annotation::GENERATE_PATHS.to_owned(), ".".to_owned());
    stage.fleet.at_control(Kind::Application, SHOP).create(&PostParams::default(), &original).await.unwrap();
    let first = Fleet::until("the Application and its project", async || {
        let compared = monorepo::compare(stage.port(), polled(APP), &commit(0), TIME_LIMIT).await;
        compared.ok().filter(|compared| !compared.may_have_changed)
    })
    .await;
    InMonorepo { stage, git, first, _serving: serving }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commit_to_another_directory_changes_nothing() {
    let InMonorepo { mut stage, git, first, _serving } = start().await;
    let untouched = |number: u32| Compared { revision: commit(number), ..first.clone() };
    for _ in 0..3 {
        let number = git.push("docs");
        assert_eq!(compare(&stage, number - 1).await, untouched(number));
    }
    assert_eq!(stage.stored().await.len(), 1);

    // Neither side needs its memory, and the agent answers by itself while it is disconnected.
    stage.fleet.kill_principal();
    stage.restart_agent(async |_| {}).await;
    git.push("docs");
    assert_eq!(compare(&stage, 3).await, untouched(3));
    stage.fleet.start_principal().await;
    Fleet::until("commit 4", async || (compare(&stage, 3).await == untouched(4)).then_some(())).await;
    assert_eq!(git.renderings(), 1);

    git.push(OWN);
    git.push("docs");
    let touched = compare(&stage, 4).await;
    assert!(touched.may_have_changed && touched.manifests != first.manifests, "{touched:?}");
    assert_eq!(touched.revision, commit(6));
    assert_eq!(git.renderings(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rendering_that_moves_after_a_timeout_is_not_lost() {
    let InMonorepo { stage, git, first, _serving } = start().await;
    git.is_slow.send_replace(true);
    git.push("docs");
    let late = monorepo::compare(stage.port(), refreshed(APP), &commit(0), Duration::from_millis(500)).await;
    assert!(late.is_err());

    git.push("docs");
    git.is_slow.send_replace(false);
    assert_eq!(compare(&stage, 0).await, Compared { revision: commit(2), ..first });
    assert_eq!(git.renderings(), 1);
}
