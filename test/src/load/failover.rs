//! Measures how fast agents are back after one of several principals was killed, and how long changes take meanwhile.
//!
//! The principals are processes. The agents are simulated, and choose a principal at random.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde::Serialize;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, timeout};

use super::application::Applications;
use super::fleet::{self, Arrivals, Authority, Identities, Login, Reconnects};
use super::latency::{Summary, round};
use super::principals::process::Principal;
use crate::installation::{ControlPlane, Servers};

/// Time limit of each wait.
const TIMEOUT: Duration = Duration::from_secs(120);
const LOOK: Duration = Duration::from_millis(20);
/// Time for which users make changes before and after the failover.
const AROUND: Duration = Duration::from_secs(5);
const PREFIX: &str = "load-";

#[derive(Clone, Debug, Serialize)]
pub struct Report {
    pub agents: usize,
    pub principals: usize,
    /// Time from the end of an agent's stream until it has another one.
    pub back: Summary,
    /// Time from the kill until all agents are connected.
    pub all_back_ms: f64,
    /// Writes of each surviving principal to the API server per second, from some seconds before the kill until the end.
    pub writes_per_s: f64,
    /// `None` if nothing was changed.
    pub changes: Option<Changes>,
}

/// Changes to Applications that users made before, during and after the failover.
#[derive(Clone, Debug, Serialize)]
pub struct Changes {
    pub per_s: f64,
    /// Time from the start of the write until the agent has the change.
    pub arrival: Summary,
    pub lost: usize,
    /// How often an agent got an older state after a newer one.
    pub went_back: u64,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { agents, principals, back, all_back_ms, writes_per_s, changes } = self;
        writeln!(f, "one of {principals} principals with {agents} agents killed")?;
        writeln!(
            f,
            "stream lost → new stream    p50 {:.0} ms, p99 {:.0} ms, max {:.0} ms, n {}",
            back.p50_ms, back.p99_ms, back.max_ms, back.count
        )?;
        writeln!(f, "kill → all agents connected {all_back_ms:.0} ms")?;
        write!(f, "principals wrote {writes_per_s:.2} times per second each to the API server")?;
        let Some(Changes { per_s, arrival, lost, went_back }) = changes else { return Ok(()) };
        write!(
            f,
            "\n{} changes, {per_s:.0} per second: {lost} lost, {went_back} replaced by older ones\n\
             write → agent               p50 {:.0} ms, p99 {:.0} ms, max {:.0} ms",
            arrival.count, arrival.p50_ms, arrival.p99_ms, arrival.max_ms
        )
    }
}

/// Runs the program `tiphys` as `principals` processes, and kills one while users make `rate` changes per second.
pub async fn run(tiphys: &Path, agents: usize, principals: usize, rate: u32) -> anyhow::Result<Report> {
    ensure!((2..=10).contains(&principals), "between 2 and 10 principals");
    // Two writes of one Application must not overlap, because the later one must win.
    ensure!(rate as usize <= agents, "at most one change per second for each agent");
    let control = ControlPlane::start(Servers::Embedded).await?;
    let mut members = Vec::new();
    for number in 0..principals {
        members.push(Principal::start(&format!("principal-{number}"), tiphys, &control, &[]).await?);
    }
    let ports = members.iter().map(|principal| principal.address.port()).collect();
    let authority = Authority::Ca(control.ca.certificate_pem().into());
    let identities = Identities::new(PREFIX, agents, Login::Mtls(Arc::clone(&control.ca)), authority)?;
    let reconnects = Arc::new(Reconnects::new()?);
    let users = match rate {
        0 => None,
        _ => Some(Users {
            applications: Applications::create(control.client(), PREFIX, agents, 1).await?,
            arrivals: Arc::new(Arrivals::new(agents)?),
            rate,
        }),
    };
    let plan = fleet::Plan {
        reconnects: Some(Arc::clone(&reconnects)),
        arrivals: users.as_ref().map(|users| Arc::clone(&users.arrivals)),
        ..fleet::Plan::on_loopback(ports, agents)
    };
    let (leave, left) = oneshot::channel::<()>();
    let measured = async {
        let until_present = async || {
            let all = async {
                while reconnects.present() < agents {
                    sleep(LOOK).await;
                }
            };
            timeout(TIMEOUT, all)
                .await
                .with_context(|| format!("only {} agents are connected", reconnects.present()))
        };
        until_present().await?;
        // The principals have told each other which agents they have.
        sleep(Duration::from_secs(2)).await;
        let (began, before) = (Instant::now(), writes(&members[1..]).await?);
        let failover = async {
            sleep(AROUND).await;
            members.remove(0).process.kill().await?;
            let killed = Instant::now();
            while reconnects.present() == agents {
                sleep(LOOK).await;
            }
            until_present().await?;
            let all_back_ms = killed.elapsed().as_secs_f64() * 1000.0;
            sleep(AROUND).await;
            anyhow::Ok(all_back_ms)
        };
        let (all_back_ms, changes) = match &users {
            Some(users) => {
                let (all_back_ms, changes) = users.change_during(failover).await?;
                (all_back_ms, Some(changes))
            }
            None => (failover.await?, None),
        };
        let written = writes(&members).await? - before;
        let writes_per_s = round(written / began.elapsed().as_secs_f64() / members.len() as f64);
        drop(leave);
        anyhow::Ok((all_back_ms, writes_per_s, changes))
    };
    let (_, (all_back_ms, writes_per_s, changes)) =
        tokio::try_join!(fleet::run(plan, identities, async { _ = left.await }), measured)?;
    for Principal { mut process, .. } in members {
        ensure!(process.look(), "{} has ended: {}", process.name, process.ended.join("; "));
        process.kill().await?;
    }
    control.end(Vec::new()).await?;
    let back = reconnects.summary().context("the killed principal had no agents")?;
    Ok(Report { agents, principals, back, all_back_ms, writes_per_s, changes })
}

async fn writes(principals: &[Principal]) -> anyhow::Result<f64> {
    let mut sum = 0.0;
    for principal in principals {
        sum += principal.writes().await?;
    }
    Ok(sum)
}

/// Users who change one Application of each agent in turn.
struct Users {
    applications: Applications,
    arrivals: Arc<Arrivals>,
    rate: u32,
}

impl Users {
    /// Makes changes while `event` runs, and then waits until they have arrived.
    async fn change_during<T>(
        &self,
        event: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<(T, Changes)> {
        let began = Instant::now();
        let mut event = std::pin::pin!(event);
        let mut ticks = interval(Duration::from_secs(1) / self.rate);
        let mut writes = JoinSet::new();
        let mut made = 0_u32;
        let outcome = loop {
            tokio::select! {
                outcome = &mut event => break outcome?,
                Some(write) = writes.join_next() => write??,
                _ = ticks.tick() => {
                    made += 1;
                    let (agent, change) = (made as usize % self.applications.count(), made);
                    self.arrivals.expect(agent, change.into());
                    let applications = self.applications.clone();
                    writes.spawn(async move { applications.set_revision(agent, &change.to_string()).await });
                }
            }
        };
        let per_s = f64::from(made) / began.elapsed().as_secs_f64();
        while let Some(write) = writes.join_next().await {
            write??;
        }
        let arrived = async {
            while self.arrivals.missing() > 0 {
                sleep(LOOK).await;
            }
        };
        // The report has the number of those that are missing.
        _ = timeout(TIMEOUT, arrived).await;
        let arrival = self.arrivals.summary().context("no change has arrived")?;
        let (lost, went_back) = (self.arrivals.missing(), self.arrivals.went_back());
        Ok((outcome, Changes { per_s, arrival, lost, went_back }))
    }
}
