//! Runs and downloads while principals, agents and runners are killed and links break.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::Serialize;
use serde_json::json;
use tiphys_runs::{Outcome, State, View};
use tokio::time::{Instant, sleep};

use super::{Operator, Stage};
use crate::chaos::proxy::{Climate, Order, Proxy};
use crate::installation::Servers;
use crate::process::Process;

const AGENTS: [&str; 2] = ["edge-1", "edge-2"];
const LINES: u32 = 2_000_000;
const TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub kills: usize,
    pub cuts: usize,
    pub states: BTreeMap<State, usize>,
    pub started_twice: usize,
    /// Outcomes that contradict the file into which each command has written its id.
    pub wrong: Vec<String>,
    pub downloads: usize,
    pub cuts_in_downloads: usize,
    pub wrong_downloads: usize,
}

impl Report {
    pub fn is_right(&self) -> bool {
        self.started_twice == 0 && self.wrong.is_empty() && self.wrong_downloads == 0
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let states: Vec<_> =
            self.states.iter().map(|(state, count)| format!("{count} {}", state.as_str())).collect();
        writeln!(f, "{} × kill -9, {} cuts of the link: {}", self.kills, self.cuts, states.join(", "))?;
        writeln!(f, "started twice: {}; wrong outcomes: {}", self.started_twice, self.wrong.len())?;
        self.wrong.iter().try_for_each(|wrong| writeln!(f, "  {wrong}"))?;
        let Self { downloads, cuts_in_downloads: cuts, wrong_downloads: wrong, .. } = self;
        write!(f, "{downloads} × seq 1 {LINES} with {cuts} cuts: {wrong} with other bytes or exit codes")
    }
}

pub async fn run(tiphys: &Path, runs: usize, downloads: usize, seed: u64) -> anyhow::Result<Report> {
    let files = json!({"numbers": {"argv": ["seq", "1", LINES.to_string()], "readOnly": true}});
    let mut stage = Stage::start(tiphys, Servers::Embedded, &files, &[]).await?;
    let ledger = stage.runners.path("ledger");
    fs::write(&ledger, "")?;
    fs::set_permissions(&ledger, Permissions::from_mode(0o666))?;
    let script = r#"echo "$2" >> "$1"; sleep 0.2; exit "$3""#;
    let argv = json!(["sh", "-c", script, "sh", ledger, "{id}", "{code}"]);
    stage.runners.write("note", &json!({"argv": argv, "parameters": {"id": {}, "code": {}}}))?;

    let mut rng = fastrand::Rng::with_seed(seed);
    let link = Proxy::open(None, Climate::Mild, rng.fork()).await?;
    link.lead_to(stage.principals.iter().map(|principal| principal.address).collect());
    let (mut clusters, mut processes) = (Vec::new(), Vec::new());
    for name in AGENTS {
        let (cluster, started) = stage.edge(name, link.address().port(), "numbers").await?;
        clusters.push(cluster);
        processes.extend(started);
    }
    let mut report = Report { downloads, ..Report::default() };

    eprintln!("{runs} runs");
    let outcomes = stream::iter(0..runs).map(|number| note(&stage.operators, number)).buffered(16);
    let principals = stage.principals.iter_mut().map(|principal| &mut principal.process);
    let victims = principals.chain(&mut processes).collect();
    let outcomes: Vec<Outcome> = tokio::select! {
        failed = disturb(victims, &link, &mut rng, &mut report) => return Err(failed),
        outcomes = outcomes.try_collect() => outcomes?,
    };
    judge(&fs::read_to_string(&ledger)?, &outcomes, &mut report);
    for process in stage.principals.iter_mut().map(|principal| &mut principal.process).chain(&mut processes) {
        // The faults may have ended between a kill and its restart.
        if !process.look() {
            process.start()?;
        }
        ensure!(
            process.ended.is_empty() && process.panics().is_empty(),
            "{:?} {:?}",
            process.ended,
            process.panics()
        );
    }

    eprintln!("{downloads} downloads");
    let expected: String = (1..=LINES).map(|number| format!("{number}\n")).collect();
    let download = async {
        let mut wrong = 0;
        for number in 0..downloads {
            let arguments = ["numbers", "--agent", AGENTS[0], "--queue-for=1m"];
            let operator = &stage.operators[number % stage.operators.len()];
            let mut output = operator.command(tiphys, &arguments).output().await?;
            // It returns at once if the agent is away, and names the command that waits.
            if let Some(id) = waiting_run(&output) {
                let mut follow = tokio::process::Command::new(tiphys);
                follow.args([
                    "runs",
                    "output",
                    &id,
                    "--follow",
                    "--agent",
                    AGENTS[0],
                    "--api",
                    &operator.url,
                ]);
                output = follow.env("TIPHYS_API_TOKEN", &operator.token).kill_on_drop(true).output().await?;
            }
            if !output.status.success() || output.stdout != expected.as_bytes() {
                eprintln!(
                    "{}, {} bytes: {}",
                    output.status,
                    output.stdout.len(),
                    String::from_utf8_lossy(&output.stderr)
                );
                wrong += 1;
            }
        }
        anyhow::Ok(wrong)
    };
    let cut = async {
        loop {
            sleep(Duration::from_secs(2)).await;
            link.order(Order::Cut);
            report.cuts_in_downloads += 1;
        }
    };
    let wrong = tokio::select! { never = cut => never, wrong = download => wrong? };
    Ok(Report { wrong_downloads: wrong, ..report })
}

/// The id of a run that `tiphys run` has left waiting.
fn waiting_run(output: &std::process::Output) -> Option<String> {
    let said = String::from_utf8_lossy(&output.stderr);
    let id = said.split_once("tiphys runs output ")?.1.split_whitespace().next()?;
    (output.status.code() == Some(125) && output.stdout.is_empty()).then(|| id.to_owned())
}

/// Repeats its request at the principals in turn, until it knows the outcome.
async fn note(operators: &[Operator], number: usize) -> anyhow::Result<Outcome> {
    let id = format!("run-{number}");
    let request = json!({
        "id": id, "command": "note", "parameters": {"id": id, "code": (number % 7).to_string()},
        "agents": [AGENTS[number % AGENTS.len()]], "queue_for": "2m",
    });
    let began = Instant::now();
    for operator in operators.iter().cycle().skip(number / AGENTS.len() % operators.len()) {
        match operator.run(&request).await {
            Ok(View { agents, .. }) => return agents.into_values().next().context("a run has no agent"),
            Err(error) if began.elapsed() > TIMEOUT => return Err(error.context(id)),
            Err(_) => sleep(Duration::from_millis(100)).await,
        }
    }
    anyhow::bail!("there is no principal")
}

/// Returns only if a process cannot be killed or started.
async fn disturb(
    mut victims: Vec<&mut Process>,
    link: &Proxy,
    rng: &mut fastrand::Rng,
    report: &mut Report,
) -> anyhow::Error {
    loop {
        sleep(Duration::from_millis(rng.u64(200..1500))).await;
        let chosen = rng.usize(..=victims.len());
        let Some(victim) = victims.get_mut(chosen) else {
            link.order(Order::Cut);
            report.cuts += 1;
            continue;
        };
        report.kills += 1;
        if let Err(error) = victim.kill().await.and_then(|()| victim.start()) {
            return error;
        }
    }
}

fn judge(ledger: &str, outcomes: &[Outcome], report: &mut Report) {
    for (number, outcome) in outcomes.iter().enumerate() {
        let id = format!("run-{number}");
        let starts = ledger.lines().filter(|line| *line == id).count();
        *report.states.entry(outcome.state).or_default() += 1;
        report.started_twice += usize::from(starts > 1);
        let is_right = match outcome.state {
            State::Finished => starts == 1 && outcome.exit_code == i32::try_from(number % 7).ok(),
            State::Refused | State::Missed => starts == 0,
            State::Unknown => true,
            State::Waiting | State::Running | State::Cancelled => false,
        };
        if !is_right {
            report.wrong.push(format!("{id} started {starts} times: {outcome:?}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_start_and_untrue_outcomes_are_found() {
        let exit = |code| Outcome { exit_code: Some(code), ..Outcome::new(State::Finished, "") };
        let outcomes =
            [exit(0), exit(0), Outcome::new(State::Missed, ""), Outcome::new(State::Unknown, ""), exit(4)];
        let mut report = Report::default();
        judge("run-0\nrun-1\nrun-2\nrun-3\nrun-3\n", &outcomes, &mut report);
        assert_eq!((report.started_twice, report.wrong.len()), (1, 3));
    }
}
