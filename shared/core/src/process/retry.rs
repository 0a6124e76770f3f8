//! Repeats one operation until it works. For work by key, see [`work_queue`](super::work_queue).

use std::time::Duration;

use tokio::time::Instant;

use super::backoff::{Backoff, Schedule};

/// The value to pass as the `limit` of `retry`, so that transient errors are retried without end.
pub const FOREVER: Duration = Duration::MAX;
/// Delays that start short. They suit requests to an API server, whose failures are mostly brief.
pub const QUICK: Schedule = Schedule::between(Duration::from_millis(75), Duration::from_secs(7));

/// Repeats `attempt`, with growing delays, while it fails with a transient error. If the next attempt would begin later than
/// `limit` after the first, the last error is returned. A running attempt is never interrupted.
pub async fn retry<T, E, F: Future<Output = Result<T, E>>>(
    limit: Duration,
    is_transient: impl Fn(&E) -> bool,
    attempt: impl FnMut() -> F,
) -> Result<T, E> {
    retry_with(QUICK, limit, is_transient, |_, _| {}, attempt).await
}

/// Like [`retry`], with the delays of `schedule`. Before each delay, `on_delay` gets the error and the length of the
/// delay, so that it can log a warning.
pub fn retry_with<T, E, F: Future<Output = Result<T, E>>>(
    schedule: Schedule,
    limit: Duration,
    is_transient: impl Fn(&E) -> bool,
    on_delay: impl Fn(&E, Duration),
    attempt: impl FnMut() -> F,
) -> impl Future<Output = Result<T, E>> {
    let asked_delay = move |error: &E| is_transient(error).then_some(Duration::ZERO);
    repeat(schedule, limit, asked_delay, on_delay, attempt)
}

/// Like [`retry`], for a server that can ask for a delay, as with `Retry-After`. `asked_delay` returns that for a transient
/// error, and `None` for any other. The growing delay is added to it, so that clients do not all return at the same moment.
pub async fn retry_as_asked<T, E, F: Future<Output = Result<T, E>>>(
    limit: Duration,
    asked_delay: impl Fn(&E) -> Option<Duration>,
    attempt: impl FnMut() -> F,
) -> Result<T, E> {
    repeat(QUICK, limit, asked_delay, |_, _| {}, attempt).await
}

async fn repeat<T, E, F: Future<Output = Result<T, E>>>(
    schedule: Schedule,
    limit: Duration,
    asked_delay: impl Fn(&E) -> Option<Duration>,
    on_delay: impl Fn(&E, Duration),
    mut attempt: impl FnMut() -> F,
) -> Result<T, E> {
    let began = Instant::now();
    let mut backoff = Backoff::random(schedule);
    loop {
        let outcome = attempt().await;
        let asked = outcome.as_ref().err().and_then(&asked_delay);
        let delay = asked.unwrap_or_default() + backoff.next_delay(Duration::ZERO);
        match outcome {
            Err(error) if asked.is_some() && began.elapsed() + delay < limit => on_delay(&error, delay),
            outcome => return outcome,
        }
        tokio::time::sleep(delay).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use super::*;

    /// Fails with the number of each attempt, and succeeds with the tenth.
    async fn run(limit: Duration, is_transient: fn(&u32) -> bool) -> (Result<(), u32>, Vec<u32>) {
        let (attempts, warned) = (Cell::new(0), RefCell::new(Vec::new()));
        let attempt = || async {
            attempts.set(attempts.get() + 1);
            if attempts.get() < 10 { Err(attempts.get()) } else { Ok(()) }
        };
        let warn = |error: &u32, _| warned.borrow_mut().push(*error);
        let outcome = retry_with(Schedule::default(), limit, is_transient, warn, attempt).await;
        (outcome, warned.take())
    }

    #[tokio::test(start_paused = true)]
    async fn retry_without_limit_warns_until_success() {
        assert_eq!(run(FOREVER, |_| true).await, (Ok(()), (1..10).collect()));
    }

    #[tokio::test(start_paused = true)]
    async fn lasting_error_is_returned_without_warning() {
        assert_eq!(run(FOREVER, |error| *error < 3).await, (Err(3), vec![1, 2]));
    }

    #[tokio::test(start_paused = true)]
    async fn delay_that_a_server_asks_for_is_kept() {
        for (asked, expected) in [(Some(8), 4), (Some(32), 1), (None, 1)] {
            let attempts = Cell::new(0);
            let attempt = || {
                attempts.set(attempts.get() + 1);
                std::future::ready(Err::<(), Option<u64>>(asked))
            };
            let asked_delay = |seconds: &Option<u64>| seconds.map(Duration::from_secs);
            let outcome = retry_as_asked(Duration::from_secs(30), asked_delay, attempt).await;
            assert_eq!((outcome, attempts.get()), (Err(asked), expected));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn retry_ends_before_its_limit() {
        let (began, limit) = (Instant::now(), Duration::from_secs(10));
        assert!(run(limit, |_| true).await.0.is_err());
        assert!(began.elapsed() < limit);
    }
}
