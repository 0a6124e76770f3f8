//! Waits for conditions. The tests in `../runner` use this file, too.

use std::time::{Duration, Instant};

/// Timeout for conditions that tests wait for, long enough for slow machines.
pub(crate) const DEADLINE: Duration = Duration::from_secs(180);

/// Waits until `is_so` returns true. After [`DEADLINE`] it panics with a message that names `what`.
pub(crate) async fn until(what: &str, mut is_so: impl AsyncFnMut() -> bool) {
    let begin = Instant::now();
    while !is_so().await {
        assert!(begin.elapsed() < DEADLINE, "it never came: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
