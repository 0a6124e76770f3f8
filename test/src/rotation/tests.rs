//! Short runs of the programs that measure rotation and revocation.

use std::time::Duration;

use super::{Plan, RevocationPlan, revoke, run};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn rotation_under_load_reconnects_agents_once() {
    let plan = Plan { agents: 3, rate: 60.0, duration: Duration::from_secs(3), seed: 7 };
    let report = run(&plan).await.unwrap();
    assert!(report.all_well(), "{report}");
    let most: Vec<u64> = report.rotations.iter().map(|rotation| rotation.most_reconnects).collect();
    assert_eq!(most, [0, 1, 1, 0, 0], "{report}");
    assert!(report.visits.made > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn revoked_agent_stays_away_and_loses_nothing() {
    let pause = Duration::from_millis(100);
    let plan = RevocationPlan { agents: 4, revoked: 2, pause, rate: 60.0, seed: 7 };
    let report = revoke(&plan).await.unwrap();
    assert_eq!((report.returned, report.others), (0, 0), "{report}");
    assert!(report.changes.made > 0 && report.changes.lost.is_empty(), "{report}");
}
