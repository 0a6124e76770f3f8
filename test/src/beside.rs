//! Measures Tiphys beside plain Argo CD, in one run. Each has its own control plane and cluster, with a slow link between them.

mod application;
mod churn;
mod clicks;
mod layout;
mod page;
mod reconnect;
mod report;
mod tunnel;
mod workload;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use futures::future::try_join_all;
use tiphys_model::rendering::Rendering;

use self::clicks::User;
use self::layout::Layout;
pub use self::report::Report;
use self::report::section_of;
use crate::installation::Servers;
use crate::program;

/// How often each agent reconnects at each round trip.
const RECONNECTS: usize = 3;

pub struct Plan {
    pub tiphys: PathBuf,
    /// An earlier release, which gets an installation of its own.
    pub baseline: Option<PathBuf>,
    /// The delays of the link, in ascending order. Round trips are counted from the last two.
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
    eprintln!("starting the installations, with their logs in {}", logs.display());
    let mut with_tiphys = vec![
        ("Tiphys", &plan.tiphys, Rendering::Cluster),
        ("rendered", &plan.tiphys, Rendering::ControlPlane),
    ];
    with_tiphys.extend(plan.baseline.iter().map(|binary| ("baseline", binary, Rendering::Cluster)));
    let mut names = vec!["plain"];
    let mut layouts = vec![Layout::plain(logs).await?];
    for (name, binary, rendering) in with_tiphys {
        let servers = Servers::real_from(2 * layouts.len())?;
        layouts.push(Layout::with_tiphys(servers, binary, rendering, &logs.join(name)).await?);
        names.push(name);
    }
    let users = try_join_all(layouts.iter().map(|layout| User::start(layout, logs))).await?;

    let mut report = Report::new(names);
    for &round_trip in &plan.round_trips {
        let section = section_of(round_trip);
        for layout in &layouts {
            layout.link.set_round_trip(round_trip);
        }
        if !plan.outage.is_zero() {
            eprintln!("{section}: breaking the links");
            let recoveries = try_join_all(users.iter().map(|user| user.recover(plan.outage))).await?;
            for (installation, sample) in recoveries.into_iter().enumerate() {
                report.add(&section, installation, &[sample]);
            }
        }
        // Both sides learn the round trip when the agent connects, so this precedes the clicks.
        eprintln!("{section}: reconnects");
        for _ in 0..RECONNECTS {
            for (installation, layout) in layouts.iter().enumerate() {
                let Some(tunnel) = &layout.tunnel else { continue };
                report.add(&section, installation, &reconnect::measure(layout, tunnel, logs).await?);
            }
        }
        // They take turns, so that none takes CPU time from another, and all meet the same noise.
        for round in 1..=plan.rounds {
            eprintln!("{section}: round {round}");
            for (installation, user) in users.iter().enumerate() {
                report.add(&section, installation, &user.click_through().await?);
            }
        }
    }
    if let [.., near, far] = plan.round_trips[..] {
        report.count_round_trips(near, far);
    }

    eprintln!("changing pods for {:?}", plan.churn);
    let costs = try_join_all(layouts.iter().map(|layout| churn::measure(layout, plan.churn))).await?;
    for (installation, samples) in costs.iter().enumerate() {
        report.add("while pods keep changing", installation, samples);
    }

    eprintln!("stalling readers");
    for (installation, layout) in layouts.iter().enumerate() {
        let Some(tunnel) = &layout.tunnel else { continue };
        report.add("for each stalled reader", installation, &tunnel.stall_readers().await?);
    }
    Ok(report)
}
