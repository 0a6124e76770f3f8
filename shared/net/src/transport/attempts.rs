//! Makes staggered attempts to connect to an address that several principals may share.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep_until};

use super::error::{CONNECTING, Error};

/// The delay before the next attempt after a connection was refused, closed or broken.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Calls `connect` up to `max_attempts` times, and returns the first connection that succeeds, or else the most informative
/// error.
///
/// A load balancer still sends connections to a principal for some seconds after it has stopped or frozen, but the next
/// attempt probably reaches another one. So a new attempt starts whenever `attempt_interval` passes without an answer, while the
/// earlier attempts go on. After a refused or broken connection it starts sooner. Other errors, such as an expired
/// certificate, end the search once no attempt is running.
///
/// `connect` gets the number of the attempt, counted from 0, and must have a timeout of its own.
pub(super) async fn first_of_several<T, F>(
    attempt_interval: Duration,
    max_attempts: usize,
    connect: impl Fn(usize) -> F,
) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let mut attempts = FuturesUnordered::new();
    attempts.push(connect(0));
    let mut started = 1;
    let mut next_start = Instant::now() + attempt_interval;
    let mut failure = None;
    loop {
        tokio::select! {
            biased;
            Some(outcome) = attempts.next() => {
                let error = match outcome {
                    Ok(connected) => return Ok(connected),
                    Err(error) => error,
                };
                let is_turned_away =
                    matches!(error, Error::Refused { .. } | Error::Closed { .. } | Error::Network { .. });
                let error = more_informative(failure.take(), error);
                if is_turned_away && started < max_attempts {
                    next_start = next_start.min(Instant::now() + RETRY_DELAY);
                } else if attempts.is_empty() {
                    return Err(error);
                }
                failure = Some(error);
            }
            () = sleep_until(next_start), if started < max_attempts => {
                attempts.push(connect(started));
                started += 1;
                next_start = Instant::now() + attempt_interval;
            }
        }
    }
}

/// Returns the error that tells the user more. An error that names a cause is better than a timeout, and a timeout in a
/// later step is better than one while connecting. Of two equally good errors, the earlier one is returned.
fn more_informative(earlier: Option<Error>, new: Error) -> Error {
    let rank = |error: &Error| match error {
        Error::Timeout { during, .. } if *during == CONNECTING => 0,
        Error::Timeout { .. } => 1,
        _ => 2,
    };
    match earlier {
        Some(earlier) if rank(&earlier) >= rank(&new) => earlier,
        _ => new,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(10);
    const TIMEOUT: Duration = Duration::from_secs(2);
    const MOST: usize = 5;

    fn refused() -> Error {
        Error::Refused { target: "a".to_owned() }
    }

    async fn hang() -> Result<usize, Error> {
        tokio::time::sleep(LIMIT).await;
        Err(Error::Timeout { target: "a".to_owned(), during: "tls handshake", after: LIMIT })
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_principal_is_skipped_after_patience() {
        let began = Instant::now();
        let connected =
            first_of_several(TIMEOUT, MOST, async |it| if it < 2 { hang().await } else { Ok(it) }).await;
        assert_eq!(connected.unwrap(), 2);
        assert_eq!(began.elapsed(), 2 * TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn refused_connection_is_retried_at_once() {
        let began = Instant::now();
        let connected =
            first_of_several(TIMEOUT, MOST, async |it| if it < 3 { Err(refused()) } else { Ok(it) }).await;
        assert_eq!(connected.unwrap(), 3);
        assert_eq!(began.elapsed(), 3 * RETRY_DELAY);
        let error = first_of_several(TIMEOUT, MOST, async |_| Err::<(), _>(refused())).await.unwrap_err();
        assert!(matches!(error, Error::Refused { .. }));
    }

    #[tokio::test(start_paused = true)]
    async fn error_with_known_cause_is_reported() {
        let began = Instant::now();
        let error = first_of_several(TIMEOUT, MOST, async |it| match it {
            1 => Err(Error::UnknownIssuer { target: "b".to_owned() }),
            _ => hang().await,
        });
        assert!(matches!(error.await.unwrap_err(), Error::UnknownIssuer { .. }));
        assert_eq!(began.elapsed(), 4 * TIMEOUT + LIMIT);
        // Without another attempt under way, nothing is waited for.
        let began = Instant::now();
        let expired = async |_| Err::<(), _>(Error::Expired { target: "a".to_owned() });
        assert!(first_of_several(TIMEOUT, MOST, expired).await.is_err());
        assert_eq!(began.elapsed(), Duration::ZERO);
    }
}
