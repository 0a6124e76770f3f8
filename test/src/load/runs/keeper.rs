//! Compares a command under its keeper with the command alone.

use std::fmt;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use serde::Serialize;
use tiphys_keeper::{CONTROL, EXIT, End, Exit, Launch, STDERR, STDOUT};

use crate::load::latency::Latencies;
use crate::load::procfs;

const ROUNDS: usize = 500;

/// Times are medians.
#[derive(Debug, Serialize)]
pub struct Report {
    pub alone_ms: f64,
    pub kept_ms: f64,
    pub own_kb: u64,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { alone_ms, kept_ms, own_kb } = self;
        write!(
            f,
            "true with a keeper: {kept_ms:.2} ms, {:.1} × alone; own memory: {own_kb} kB",
            kept_ms / alone_ms
        )
    }
}

fn start(keeper: &Path, folder: &Path, argv: &[&str]) -> anyhow::Result<Child> {
    let launch = Launch {
        argv: argv.iter().map(|&word| word.to_owned()).collect(),
        env: [("PATH".to_owned(), "/usr/bin:/bin".to_owned())].into(),
        directory: "/".into(),
        account: None,
        timeout_seconds: 10,
        output_limit: 1 << 20,
        redact: Vec::new(),
        terminal: None,
        stdin: false,
        leftovers: tiphys_keeper::Leftovers::Fail,
    };
    let mut child = Command::new(keeper).arg(folder).stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
    child.stdin.take().context("the keeper has no input")?.write_all(&serde_json::to_vec(&launch)?)?;
    Ok(child)
}

pub async fn run(tiphys: &Path) -> anyhow::Result<Report> {
    let (keeper, folder) = (tiphys.with_file_name("tiphys-keeper"), tempfile::tempdir()?);
    let folder = folder.path();
    // macOS has no `mkfifoat`, and `cargo test` compiles this file there.
    let made = Command::new("mkfifo").args(["-m", "600"]).arg(folder.join(CONTROL)).status()?;
    ensure!(made.success(), "mkfifo failed");
    let mut times = [Latencies::new()?, Latencies::new()?];
    for _ in 0..ROUNDS {
        [STDOUT, STDERR, EXIT].iter().try_for_each(|name| File::create(folder.join(name)).map(drop))?;
        let began = Instant::now();
        ensure!(Command::new("/bin/true").status()?.success(), "true has failed");
        times[0].record(began.elapsed());
        let began = Instant::now();
        start(&keeper, folder, &["/bin/true"])?.wait()?;
        times[1].record(began.elapsed());
        let exit: Exit = serde_json::from_slice(&fs::read(folder.join(EXIT))?)?;
        ensure!(exit.end == End::Exited(0), "{exit:?}");
    }
    let mut sleeping = start(&keeper, folder, &["sleep", "1"])?;
    tokio::time::sleep(Duration::from_millis(500)).await;
    let own_kb = procfs::sample(sleeping.id())?.own_kb;
    sleeping.wait()?;
    let [alone_ms, kept_ms] = times.map(|times| times.summary().map_or(0.0, |it| it.p50_ms));
    Ok(Report { alone_ms, kept_ms, own_kb })
}
