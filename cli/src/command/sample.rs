//! `sample`: takes a CPU profile of another tiphys process. This command is internal: a process starts it to profile itself
//! (see `http::profiles`).

use clap::Args;

use crate::failure::Failure;

/// Write a CPU profile of a process
#[derive(Debug, Args)]
pub(super) struct Options {
    /// Process ID
    pid: i32,
    /// Duration of the profile in seconds
    seconds: u64,
}

#[cfg(not(target_os = "linux"))]
pub(super) fn run(_: Options) -> Result<(), Failure> {
    Err(Failure::new("CPU profiles need Linux"))
}

/// Samples the stacks of the process `pid` for some seconds, and writes the profile to stdout.
#[cfg(target_os = "linux")]
pub(super) fn run(Options { pid, seconds }: Options) -> Result<(), Failure> {
    use std::io::{Read as _, Write as _};
    use std::time::Duration;

    use jiff::Timestamp;
    use tiphys_core::process::clock;
    use tiphys_profiler::{SAMPLE_INTERVAL, Sampler};
    use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

    use crate::failure::OrFail as _;
    use crate::runtime;

    // The parent closes stdin once it has allowed this process to trace it.
    std::io::stdin().read_to_end(&mut Vec::new()).or_fail("cannot wait for permission")?;
    let failed = |error: tiphys_profiler::Error| {
        let failure = Failure::because("cannot create a profile", &error);
        if !error.is_denied() {
            return failure;
        }
        failure.remedy(
            "allow ptrace between processes of one user: the seccomp profile of the pod, or kernel.yama.ptrace_scope of \
             the node, forbids it",
        )
    };
    runtime::run(1, async move |stop| {
        let mut sampler = Sampler::new(pid).map_err(failed)?;
        let began =
            Duration::try_from(clock::now().duration_since(Timestamp::UNIX_EPOCH)).unwrap_or_default();
        let start = Instant::now();
        let mut ticks = interval(SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let end = sleep_until(start + Duration::from_secs(seconds));
        tokio::pin!(end);
        loop {
            tokio::select! {
                () = &mut end => break,
                () = stop.cancelled() => break,
                _tick = ticks.tick() => sampler.sample().map_err(failed)?,
            }
        }
        let packed = tiphys_profiler::pack(&sampler.profile(began, start.elapsed())).map_err(failed)?;
        std::io::stdout().write_all(&packed).or_fail("cannot write the profile")
    })
}
