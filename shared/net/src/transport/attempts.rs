//! Several attempts to connect to one of several principals.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep_until};

use super::error::{CONNECTING, Error};

/// Pause after an attempt that was turned away.
const AGAIN: Duration = Duration::from_millis(100);

/// Returns the first connection that succeeds.
///
/// A load balancer leads connections to a principal for some seconds after it has stopped or frozen. The next attempt
/// probably reaches another one. It begins when those before it have had no answer for the time of `time_limit`; they go on.
/// `connect` gets the number of the attempt, and must end at some time.
pub(super) async fn first_of_several<T, F>(
    time_limit: Duration,
    most: usize,
    connect: impl Fn(usize) -> F,
) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let mut attempts = FuturesUnordered::new();
    attempts.push(connect(0));
    let (mut started, mut next) = (1, Instant::now() + time_limit);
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
                let error = more_telling(failure.take(), error);
                if is_turned_away && started < most {
                    next = next.min(Instant::now() + AGAIN);
                } else if attempts.is_empty() {
                    return Err(error);
                }
                failure = Some(error);
            }
            () = sleep_until(next), if started < most => {
                attempts.push(connect(started));
                started += 1;
                next = Instant::now() + time_limit;
            }
        }
    }
}

/// Prefers errors that name a cause, then attempts that got further, then earlier ones.
fn more_telling(known: Option<Error>, new: Error) -> Error {
    let rank = |error: &Error| match error {
        Error::Timeout { during, .. } => u8::from(*during != CONNECTING),
        _ => 2,
    };
    known.filter(|known| rank(known) >= rank(&new)).unwrap_or(new)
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
        assert_eq!(began.elapsed(), 3 * AGAIN);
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
