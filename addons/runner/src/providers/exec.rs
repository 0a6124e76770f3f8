//! The program that a supervisor starts for a command in a session. It stands for the command: it has its output and exit
//! code, and ends it when it gets a signal.

use std::io::{self, Write as _};
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tiphys_keeper::Leftovers;
use tiphys_runs::{CommandRequest, LEFT_BEHIND, NOT_RUN};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

use super::{Instance, Provider, Sink, Stdin, inside};

/// The hidden subcommand of `tiphys runner` that calls [`exec_in_session`].
pub const EXEC_COMMAND: &str = "exec-in-session";
/// Time after the timeout at which a program is ended from inside, in case that this process is gone.
const SECOND_GUARD: u64 = 15;
/// Longest wait for the last output of a program that was ended.
const LAST_OUTPUT: Duration = Duration::from_secs(8);

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("a session takes a program and its arguments after --, and no parameters")]
    NoProgram,
    #[error("an argument has a null character")]
    NullCharacter,
    #[error("the provider qemu has no terminals")]
    NoTerminal,
    #[error(transparent)]
    Task(#[from] serde_json::Error),
    #[error("cannot handle signals: {0}")]
    Signals(#[source] io::Error),
    #[error("the command may go on for up to {seconds} s: {source}")]
    End { seconds: u64, source: inside::Error },
    #[error("the connection was lost, and the command was ended")]
    Disconnected,
    #[error("the outcome of the command is not known: {0}")]
    Run(#[source] inside::Error),
    #[error("{source}; {cleanup}")]
    Cleanup { source: Box<Self>, cleanup: Box<Self> },
}

#[derive(Serialize, Deserialize)]
struct Task {
    instance: Instance,
    argv: Vec<String>,
    seconds: u64,
    terminal: bool,
    #[serde(default)]
    stdin: bool,
    #[serde(default)]
    leftovers: Leftovers,
}

/// The command for the supervisor. `tiphys` is the path of that binary.
pub(crate) fn argv(
    instance: &Instance,
    tiphys: &Path,
    order: &CommandRequest,
    seconds: u64,
    leftovers: Leftovers,
) -> Result<Vec<String>, Error> {
    let (args, terminal) = (order.args.as_slice(), order.terminal.is_some());
    if args.first().is_none_or(|program| program.starts_with('-')) || !order.parameters.is_empty() {
        return Err(Error::NoProgram);
    } else if args.iter().any(|word| word.contains('\0')) {
        return Err(Error::NullCharacter);
    }
    match instance.provider {
        // The supervisor ends its descendants itself. The mark is for the end of the session.
        Provider::Process => {
            let mark = format!("TIPHYS_MARK={}", inside::mark(instance));
            let parent = r#"trap : INT QUIT TERM; (exec "$@"); exit"#;
            Ok([&["/usr/bin/env", &mark, "/bin/sh", "-c", parent, "tiphys"].map(str::to_owned), args]
                .concat())
        }
        Provider::Qemu if terminal => Err(Error::NoTerminal),
        Provider::Kubernetes | Provider::Docker | Provider::Podman | Provider::Lxc | Provider::Qemu => {
            let task = Task {
                instance: instance.clone(),
                argv: args.to_vec(),
                seconds: seconds + SECOND_GUARD,
                terminal,
                stdin: order.stdin,
                leftovers,
            };
            let task = serde_json::to_string(&task)?;
            Ok([&tiphys.to_string_lossy(), "runner", EXEC_COMMAND, &task].map(str::to_owned).to_vec())
        }
    }
}

struct Standard;

impl Sink for Standard {
    fn stdout(&mut self, bytes: &[u8]) -> io::Result<()> {
        let mut stdout = io::stdout().lock();
        stdout.write_all(bytes).and_then(|()| stdout.flush())
    }

    fn stderr(&mut self, bytes: &[u8]) -> io::Result<()> {
        io::stderr().write_all(bytes)
    }
}

/// Runs a program in a session, and exits with its code, or with 125 if that is not known.
pub fn exec_in_session(task: &str) -> ! {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let fail = |error: &dyn std::error::Error| {
        eprintln!("tiphys: {error}");
        NOT_RUN.into()
    };
    let code = match &runtime {
        Ok(runtime) => runtime.block_on(run(task)).unwrap_or_else(|error| fail(&error)),
        Err(error) => fail(error),
    };
    // A runtime that ends would wait for the thread that reads the terminal.
    std::process::exit(code)
}

async fn run(task: &str) -> Result<i32, Error> {
    let Task { instance, argv, seconds, terminal, stdin, leftovers } = serde_json::from_str(task)?;
    let stdin = match (terminal, stdin) {
        (true, _) => Stdin::Terminal,
        (false, true) => Stdin::Passed,
        (false, false) => Stdin::Empty,
    };
    let limits = (seconds, if leftovers == Leftovers::Fail { LEFT_BEHIND } else { 0 });
    let listen = |kind| signal(kind).map_err(Error::Signals);
    let mut term = listen(SignalKind::terminate())?;
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut hangup = listen(SignalKind::hangup())?;
    let (mark, mut sink) = (inside::mark(&instance), Standard);
    let mut running = pin!(inside::run(&instance, &mark, limits, &argv, stdin, &mut sink));
    let end = async || {
        let ended = inside::end(&instance, &mark).await;
        ended.map_err(|source| Error::End { seconds, source })
    };
    // The provider may not have started the program yet.
    let end_surely = async || {
        if !end().await? {
            sleep(Duration::from_secs(1)).await;
            end().await?;
        }
        Ok::<_, Error>(())
    };
    let ran = tokio::select! {
        biased;
        _ = term.recv() => None,
        _ = interrupt.recv() => None,
        _ = hangup.recv() => None,
        ran = &mut running => Some(ran),
    };
    match ran {
        None => {
            let (ended, _) = tokio::join!(end_surely(), timeout(LAST_OUTPUT, running));
            ended.map(|()| 128 + SignalKind::terminate().as_raw_value())
        }
        // A terminal has no trailer. The script leaves no process behind, unless it is still running.
        Some(Ok(_)) if terminal && end().await? => Err(Error::Disconnected),
        Some(Ok(code)) => Ok(code),
        Some(Err(error)) => match end_surely().await {
            Ok(()) => Err(Error::Run(error)),
            Err(cleanup) => Err(Error::Cleanup { source: Error::Run(error).into(), cleanup: cleanup.into() }),
        },
    }
}
