//! Ends the commands of a runner whose own end would kill them, as in a pod.

use std::time::Duration;

use futures::future::join_all;
use tiphys_keeper::{Control, GRACE};
use tokio::time::{Instant, sleep, timeout_at};

use crate::journal::Journal;
use crate::run::Run;

/// Time for clients to begin reading the output of a command whose outcome they have.
const LINGER: Duration = Duration::from_secs(3);
/// Kept free at the end of the timeout: for commands to obey TERM, and for their outcomes to be fetched.
const RESERVE: Duration = GRACE.saturating_add(Duration::from_secs(10));

/// Refuses new commands, lets running ones end or ends them, and returns when outcomes and output are fetched, at the
/// latest after `timeout`. The runner has to serve requests meanwhile.
pub(crate) async fn drain(journal: &Journal, timeout: Duration) {
    let runs = journal.close().await;
    if runs.is_empty() && journal.downloads.is_empty() {
        return;
    }
    tracing::info!(commands = runs.len(), ?timeout, "waiting for commands before the runner stops");
    let began = Instant::now();
    let finish = async |run: &Run| {
        if timeout_at(began + timeout.saturating_sub(RESERVE), run.end()).await.is_err()
            && let Err(error) = run.control(Control::Shutdown).await
        {
            tracing::warn!(id = %run.record.entry.id, %error, "cannot end a command");
        }
        run.fetched.cancelled().await;
    };
    let finished = async {
        join_all(runs.iter().map(finish)).await;
        loop {
            let was_idle = journal.downloads.is_empty();
            sleep(LINGER).await;
            if was_idle && journal.downloads.is_empty() {
                break;
            }
        }
    };
    if timeout_at(began + timeout, finished).await.is_err() {
        for run in runs.iter().filter(|run| !run.fetched.is_cancelled()) {
            tracing::warn!(id = %run.record.entry.id, "the runner stops before this outcome was fetched");
        }
    }
}
