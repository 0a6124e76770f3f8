//! The program that a keeper starts for a command in a session. It stands for the command: it has its output and exit
//! code, and ends it when it gets a signal.

use std::io::{self, Write as _};
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tiphys_shared::protocol::runs::{NOT_RUN, Order};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

use super::{Instance, Provider, Sink, inside};

/// The hidden subcommand of `tiphys runner` that calls [`exec_in_session`].
pub const EXEC_COMMAND: &str = "exec-in-session";
/// Time after the timeout at which a program is ended from inside, in case that this process is gone.
const SECOND_GUARD: u64 = 15;
/// Longest wait for the last output of a program that was ended.
const LAST_OUTPUT: Duration = Duration::from_secs(8);

#[derive(Serialize, Deserialize)]
struct Task {
    instance: Instance,
    argv: Vec<String>,
    seconds: u64,
    terminal: bool,
}

/// The command for the keeper. `tiphys` is the path of that program.
pub(crate) fn argv(
    instance: &Instance,
    tiphys: &Path,
    order: &Order,
    seconds: u64,
) -> Result<Vec<String>, String> {
    let (args, terminal) = (order.args.as_slice(), order.terminal.is_some());
    if args.first().is_none_or(|program| program.starts_with('-')) || !order.parameters.is_empty() {
        return Err("a session takes a program and its arguments after --, and no parameters".to_owned());
    } else if args.iter().any(|word| word.contains('\0')) {
        return Err("an argument has a null character".to_owned());
    }
    match instance.provider {
        // The keeper ends its descendants itself. The mark is for the end of the session.
        Provider::Process => {
            let mark = format!("TIPHYS_MARK={}", inside::mark(instance));
            let parent = r#"trap : INT QUIT TERM; (exec "$@"); exit"#;
            Ok([&["/usr/bin/env", &mark, "/bin/sh", "-c", parent, "tiphys"].map(str::to_owned), args]
                .concat())
        }
        Provider::Qemu if terminal => Err("the provider qemu has no terminals".to_owned()),
        Provider::Kubernetes | Provider::Docker | Provider::Podman | Provider::Lxc | Provider::Qemu => {
            let task = Task {
                instance: instance.clone(),
                argv: args.to_vec(),
                seconds: seconds + SECOND_GUARD,
                terminal,
            };
            let task = serde_json::to_string(&task).map_err(|error| error.to_string())?;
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
    let ran = runtime.as_ref().map_err(ToString::to_string).and_then(|runtime| runtime.block_on(run(task)));
    let code = ran.unwrap_or_else(|error| {
        eprintln!("tiphys: {error}");
        NOT_RUN.into()
    });
    // A runtime that ends would wait for the thread that reads the terminal.
    std::process::exit(code)
}

async fn run(task: &str) -> Result<i32, String> {
    let Task { instance, argv, seconds, terminal } =
        serde_json::from_str(task).map_err(|error| error.to_string())?;
    let listen = |kind| signal(kind).map_err(|error| format!("cannot handle signals: {error}"));
    let mut term = listen(SignalKind::terminate())?;
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut hangup = listen(SignalKind::hangup())?;
    let (mark, mut sink) = (inside::mark(&instance), Standard);
    let mut running = pin!(inside::run(&instance, &mark, seconds, &argv, terminal, &mut sink));
    let end = async || {
        let ended = inside::end(&instance, &mark).await;
        ended.map_err(|error| format!("the command may go on for up to {seconds} s: {error}"))
    };
    // The provider may not have started the program yet.
    let end_surely = async || {
        if !end().await? {
            sleep(Duration::from_secs(1)).await;
            end().await?;
        }
        Ok::<_, String>(())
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
        Some(Ok(_)) if terminal && end().await? => {
            Err("the connection was lost, and the command was ended".to_owned())
        }
        Some(Ok(code)) => Ok(code),
        Some(Err(error)) => match end_surely().await {
            Ok(()) => Err(format!("the outcome of the command is not known: {error}")),
            Err(more) => Err(format!("the outcome of the command is not known: {error}; {more}")),
        },
    }
}
