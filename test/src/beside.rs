//! Measures Tiphys beside plain Argo CD, in one run. Each has its own control plane and cluster, with a slow link between them.

mod churn;
mod clicks;
mod layout;
mod report;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow};

use self::clicks::User;
use self::layout::Layout;
pub use self::report::Report;
use crate::program;

pub struct Plan {
    pub tiphys: PathBuf,
    pub round_trips: Vec<Duration>,
    /// How often each click is repeated at each round trip.
    pub rounds: u32,
    /// For how long the link is broken. With zero, it never is.
    pub outage: Duration,
    /// For how long the pods keep changing.
    pub churn: Duration,
}

/// Runs the benchmark on the clusters of `hack/kube.sh`. All its processes end with it. Their logs are kept if it fails.
pub async fn run(plan: &Plan) -> anyhow::Result<Report> {
    let logs = tempfile::tempdir()?;
    let report = tokio::select! {
        report = Box::pin(measure(plan, logs.path())) => report,
        () = program::terminated()? => Err(anyhow!("it was interrupted")),
    };
    report.with_context(|| format!("the benchmark has not finished (logs: {})", logs.keep().display()))
}

async fn measure(plan: &Plan, logs: &Path) -> anyhow::Result<Report> {
    eprintln!("starting both installations, with their logs in {}", logs.display());
    let plain = Layout::plain(logs).await?;
    let tiphys = Layout::with_tiphys(&plan.tiphys, logs).await?;
    let (plain_user, tiphys_user) = tokio::try_join!(User::start(&plain, logs), User::start(&tiphys, logs))?;

    let mut report = Report::default();
    for &round_trip in &plan.round_trips {
        let section = format!("round trip of {} ms", round_trip.as_millis());
        plain.link.set_round_trip(round_trip);
        tiphys.link.set_round_trip(round_trip);
        // The outage comes first, because a principal learns the round trip when its agent connects.
        if !plan.outage.is_zero() {
            eprintln!("{section}: breaking the links");
            let (of_plain, of_tiphys) =
                tokio::try_join!(plain_user.recover(plan.outage), tiphys_user.recover(plan.outage))?;
            report.add(&section, &[of_plain], &[of_tiphys]);
        }
        // The two take turns, so that neither takes CPU time from the other, and both meet the same noise.
        for round in 1..=plan.rounds {
            eprintln!("{section}: round {round}");
            report.add(&section, &plain_user.click_through().await?, &tiphys_user.click_through().await?);
        }
    }

    eprintln!("changing pods for {:?}", plan.churn);
    let (of_plain, of_tiphys) =
        tokio::try_join!(churn::measure(&plain, plan.churn), churn::measure(&tiphys, plan.churn))?;
    report.add("while pods keep changing", &of_plain, &of_tiphys);
    Ok(report)
}
