//! Runs the async runtime and handles signals.

use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures::future::LocalBoxFuture;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use signal_hook::consts::SIGINT;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::failure::{Failure, OrFail as _};

/// How long after the first signal a second one can end the process at the earliest. Wrappers such as `timeout` forward a signal
/// that the process has got directly, too, and the work still needs time to tell others of its end.
const SECOND_SIGNAL: Duration = Duration::from_secs(1);

/// Whether the process has got SIGINT. The signal handler itself sets this, so it is true before any other effect of the same
/// Ctrl-C can be seen, such as a closed pipe.
static INTERRUPTED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Returns true once the process has got SIGINT, as from Ctrl-C.
pub(crate) fn is_interrupted() -> bool {
    INTERRUPTED.load(Ordering::SeqCst)
}

/// Kills this process with SIGINT if it has got that signal before. A shell ends its loop or script only if a child dies of the
/// signal, and not if it exits with code 130.
pub(crate) fn pass_on_interrupt() {
    // The first process of a container cannot kill itself.
    if is_interrupted() && !rustix::process::getpid().is_init() {
        // This fails only for signals that the library does not know.
        let _ = signal_hook::low_level::emulate_default_handler(SIGINT);
    }
}

/// Runs `work` to its end on a new runtime with `workers` threads. SIGINT, SIGTERM and SIGHUP only cancel the token that `work`
/// gets, for a graceful shutdown. A second signal drops the work, and this then fails as interrupted.
pub(crate) fn run<F>(workers: usize, work: impl FnOnce(CancellationToken) -> F) -> Result<(), Failure>
where
    F: Future<Output = Result<(), Failure>>,
{
    serve(workers, Duration::ZERO, work)
}

/// Runs `work` like [`run`], but after SIGTERM waits for `delay` before it cancels the token. Kubernetes sends that signal while
/// a Service still leads new connections to the pod.
pub(crate) fn serve<F>(
    workers: usize,
    delay: Duration,
    work: impl FnOnce(CancellationToken) -> F,
) -> Result<(), Failure>
where
    F: Future<Output = Result<(), Failure>>,
{
    run_boxed(workers, delay, Box::new(|stop| Box::pin(work(stop))))
}

type Work<'a> = Box<dyn FnOnce(CancellationToken) -> LocalBoxFuture<'a, Result<(), Failure>> + 'a>;

/// Does the work of [`serve`]. This function is not generic, so that the binary has its code only once.
fn run_boxed(workers: usize, delay: Duration, work: Work<'_>) -> Result<(), Failure> {
    raise_file_limit();
    let runtime = build_runtime(workers).or_fail("cannot start threads")?;
    let result = runtime.block_on(async {
        let mut signals = ShutdownSignals::listen(delay)?;
        let stop = CancellationToken::new();
        let work = work(stop.clone());
        tokio::select! {
            biased;
            result = work => result,
            () = signals.until_second(&stop) => Err(Failure::interrupted()),
        }
    });
    // A blocked name lookup must not delay the exit.
    runtime.shutdown_timeout(Duration::from_secs(1));
    result
}

fn build_runtime(workers: usize) -> std::io::Result<tokio::runtime::Runtime> {
    let mut builder = match workers {
        // A mostly idle process reacts faster without handing work to a second thread.
        1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    builder
        .worker_threads(workers)
        // Only name lookups and small files block. Idle threads cost memory.
        .max_blocking_threads(8)
        .thread_keep_alive(Duration::from_secs(1))
        .thread_name("tiphys")
        .enable_all()
        .build()
}

/// The signals that shut the process down.
struct ShutdownSignals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
    /// How long the process keeps serving after SIGTERM.
    terminate_delay: Duration,
}

impl ShutdownSignals {
    fn listen(terminate_delay: Duration) -> Result<Self, Failure> {
        let failed = "cannot listen for signals";
        let listen = |kind| signal(kind).map_err(|_| Failure::new(failed));
        let signals = Self {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
            hangup: listen(SignalKind::hangup())?,
            terminate_delay,
        };
        signal_hook::flag::register(SIGINT, Arc::clone(&INTERRUPTED)).or_fail(failed)?;
        Ok(signals)
    }

    /// Waits for the next signal, and returns how long the shutdown is delayed after it.
    async fn next(&mut self) -> Duration {
        tokio::select! {
            _ = self.interrupt.recv() => Duration::ZERO,
            _ = self.terminate.recv() => self.terminate_delay,
            _ = self.hangup.recv() => Duration::ZERO,
        }
    }

    /// Cancels `stop` after the first signal and its delay. Returns at the second signal, but not within [`SECOND_SIGNAL`] of the
    /// first.
    async fn until_second(&mut self, stop: &CancellationToken) {
        let delay = self.next().await;
        let stopping = async {
            if !delay.is_zero() {
                tracing::info!(?delay, "serving on before the shutdown");
                tokio::time::sleep(delay).await;
            }
            stop.cancel();
            std::future::pending::<()>().await;
        };
        let second_signal = async { tokio::join!(self.next(), tokio::time::sleep(SECOND_SIGNAL)) };
        tokio::select! {
            biased;
            () = stopping => {}
            _ = second_signal => {}
        }
    }
}

/// Raises the soft limit of open files to the hard one, and ignores a failure. A principal needs a file for each agent, and the
/// usual limit is 1024.
fn raise_file_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    // macOS starts with 256 and reports no maximum, but may refuse more than its OPEN_MAX.
    const OPEN_MAX: u64 = 10_240;
    if current != maximum
        && setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).is_err()
        && current.is_some_and(|current| current < OPEN_MAX)
    {
        // Ignore errors: a later call that exceeds the limit reports the problem.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(OPEN_MAX), maximum });
    }
}
