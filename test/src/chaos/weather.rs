//! Random faults during a round.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::ledger::Ledger;
use super::proxy::Order;
use super::stage::Stage;
use super::{Plan, mistakes};
use crate::process::Process;

/// Interval of progress messages.
const NEWS: Duration = Duration::from_secs(10);

/// One fault.
#[derive(Clone, Copy, Debug)]
enum Blow {
    KillPrincipal,
    /// Stop one of several principals for this time, with its connections open.
    Freeze(Duration),
    KillAgent,
    KillAll,
    Stream(Order),
    RefuseStream(Duration),
    Api(Order),
    RefuseApi(Duration),
    /// Restart a process with a wrong option, which is corrected after this time.
    Mistake(Duration),
}

fn blow(rng: &mut fastrand::Rng) -> Blow {
    let mut seconds = |from: u64, to: u64| Duration::from_millis(rng.u64(from * 1000..to * 1000));
    let (short, long, refusal) = (seconds(0, 3), seconds(1, 12), seconds(1, 6));
    match rng.u8(..100) {
        0..8 => Blow::Mistake(long * 2),
        8..14 => Blow::KillPrincipal,
        14..18 => Blow::Freeze(long * 3),
        18..40 => Blow::KillAgent,
        40..45 => Blow::KillAll,
        45..57 => Blow::Stream(Order::Cut),
        57..65 => Blow::Stream(Order::Hang),
        65..75 => Blow::Stream(Order::Stall(long)),
        75..82 => Blow::RefuseStream(refusal),
        82..90 => Blow::Api(Order::Cut),
        90..97 => Blow::Api(Order::Stall(short)),
        _ => Blow::RefuseApi(short),
    }
}

/// Causes faults until `until`.
pub(super) async fn storm(
    plan: &Plan,
    stage: &mut Stage,
    ledger: &Arc<Ledger>,
    rng: &mut fastrand::Rng,
    until: Instant,
    round: u32,
) -> anyhow::Result<()> {
    let began = Instant::now();
    for stream in stage.streams.iter() {
        stream.set_stormy(true);
    }
    for api in &stage.apis {
        api.set_stormy(plan.api_faults);
    }
    let principals = stage.principals.len();
    // When each process is restarted or thawed, the principals first.
    let mut due: Vec<Option<Instant>> = vec![None; principals + stage.agents.len()];
    let mut thaws = due.clone();
    // When the options of each process are corrected.
    let mut corrections: Vec<Option<Instant>> = vec![None; due.len()];
    let mut news = began + NEWS;
    while Instant::now() < until {
        let mut next = Instant::now() + Duration::from_millis(rng.u64(200..3_000));
        while next > Instant::now() {
            let wakes = due.iter().chain(&thaws).flatten().copied();
            let wake = wakes.chain([next, news, until]).min().unwrap_or(next);
            tokio::time::sleep_until(wake).await;
            let now = Instant::now();
            for (number, due) in due.iter_mut().enumerate() {
                if due.is_some_and(|due| due <= now) {
                    *due = None;
                    process(stage, number)?.start()?;
                }
            }
            for (number, thaw) in thaws.iter_mut().enumerate() {
                if thaw.take_if(|thaw| *thaw <= now).is_some() {
                    process(stage, number)?.thaw()?;
                }
            }
            if now >= news {
                news += NEWS;
                let starts: u32 = stage.principals.iter().map(|principal| principal.starts).sum();
                let agents: u32 = stage.agents.iter().map(|agent| agent.starts).sum();
                println!(
                    "round {round}, {:.0} s: {} changes, {} operations; the principals were started {starts} times, the \
                     agents {agents} times; {} faults of connections",
                    began.elapsed().as_secs_f64(),
                    ledger.changes(),
                    ledger.operations(),
                    stage.faults()
                );
            }
            if now >= until {
                next = now;
            }
        }
        stage.revive().await?;
        for number in 0..corrections.len() {
            let correction =
                corrections.get_mut(number).and_then(|it| it.take_if(|at| *at <= Instant::now()));
            if correction.is_some() {
                process(stage, number)?.correct();
                kill(stage, number, &mut due, rng).await?;
                ledger.disturb_all();
            }
        }
        let (principal, agent) = (rng.usize(..principals), rng.usize(..stage.agents.len()));
        let api = rng.usize(..stage.apis.len());
        match blow(rng) {
            Blow::KillPrincipal => kill(stage, principal, &mut due, rng).await?,
            Blow::Freeze(time) if principals > 1 => {
                process(stage, principal)?.freeze()?;
                thaws[principal] = Some(Instant::now() + time);
            }
            Blow::KillAgent => kill(stage, principals + agent, &mut due, rng).await?,
            Blow::KillAll => {
                for number in 0..due.len() {
                    kill(stage, number, &mut due, rng).await?;
                }
            }
            Blow::Stream(order) => {
                if let Some(stream) = stage.streams.get(agent) {
                    stream.order(order);
                }
            }
            Blow::RefuseStream(time) => {
                if let Some(stream) = stage.streams.get(agent) {
                    stream.refuse(time);
                }
            }
            Blow::Api(order) if plan.api_faults => {
                if let Some(api) = stage.apis.get(api) {
                    api.order(order);
                }
            }
            Blow::RefuseApi(time) if plan.api_faults => {
                if let Some(api) = stage.apis.get(api) {
                    api.refuse(time);
                }
            }
            Blow::Mistake(time) if plan.mistakes => {
                let number = rng.usize(..due.len());
                // All principals are started with the same options.
                let (numbers, mistake) = match number.checked_sub(principals) {
                    None => (0..principals, mistakes::of_principal(rng)),
                    Some(agent) => (number..number + 1, mistakes::of_agent(&stage.realms[agent], rng)),
                };
                ledger.disturb_all();
                for number in numbers {
                    process(stage, number)?.mistake(|right| super::mistakes::with(right, &mistake));
                    kill(stage, number, &mut due, rng).await?;
                    corrections[number] = Some(Instant::now() + time);
                }
            }
            Blow::Freeze(_) | Blow::Api(_) | Blow::RefuseApi(_) | Blow::Mistake(_) => {}
        }
    }
    Ok(())
}

fn process(stage: &mut Stage, number: usize) -> anyhow::Result<&mut Process> {
    let process = stage.principals.iter_mut().chain(&mut stage.agents).nth(number);
    process.ok_or_else(|| anyhow::anyhow!("there is no process of number {number}"))
}

async fn kill(
    stage: &mut Stage,
    number: usize,
    due: &mut [Option<Instant>],
    rng: &mut fastrand::Rng,
) -> anyhow::Result<()> {
    process(stage, number)?.kill().await?;
    if let Some(due) = due.get_mut(number) {
        // Half of the restarts happen at once.
        let pause = if rng.bool() { 0 } else { rng.u64(100..5_000) };
        due.get_or_insert(Instant::now() + Duration::from_millis(pause));
    }
    Ok(())
}
