//! Merges equal lookups of a branch. After a push, all Applications of a repository are refreshed on all clusters, and the
//! repo-server would ask the Git server once for each of them.

use std::sync::atomic::{AtomicU64, Ordering};

use prost::Message as _;
use tiphys_proto::repository::ManifestRequest;
use tokio::sync::Mutex;
use tonic::Status;

use super::in_use::InUse;

/// The lookups in progress, by their encoded request. That has the credentials, so Applications with other ones share nothing.
#[derive(Default)]
pub(super) struct Lookups(InUse<Vec<u8>, EqualLookups>);

#[derive(Default)]
struct EqualLookups {
    /// How many calls of the repo-server have begun.
    begun: AtomicU64,
    /// The outcome of the last call that has ended. The task that makes a call holds the lock.
    last: Mutex<Option<Outcome>>,
}

struct Outcome {
    /// The value of `begun` that includes this call.
    number: u64,
    commit: Result<String, Status>,
}

impl Lookups {
    /// Returns the commit that `call` finds for `request`, or that the call for an equal request finds.
    ///
    /// A call that has begun already is never shared, because it could miss the commit for which a refresh was requested.
    pub(super) async fn merge(
        &self,
        request: &ManifestRequest,
        call: impl Future<Output = Result<String, Status>>,
    ) -> Result<String, Status> {
        let key = ManifestRequest { application: String::new(), ..request.clone() }.encode_to_vec();
        let equal = self.0.get(key);
        let begun_before = equal.begun.load(Ordering::SeqCst);
        let mut last = equal.last.lock().await;
        if let Some(outcome) = &*last
            && outcome.number > begun_before
        {
            return outcome.commit.clone();
        }

        let number = equal.begun.fetch_add(1, Ordering::SeqCst) + 1;
        let commit = call.await;
        *last = Some(Outcome { number, commit: commit.clone() });
        commit
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::future::join_all;

    use super::*;

    /// Looks up all requests at once. Returns, for each, the number of the call that has answered it.
    async fn answering_calls(requests: &[ManifestRequest]) -> Vec<String> {
        let lookups = Lookups::default();
        let calls = &AtomicU64::new(0);
        let call = move || async move {
            let number = calls.fetch_add(1, Ordering::SeqCst);
            tokio::time::sleep(Duration::from_secs(1)).await;
            Ok::<_, Status>(number.to_string())
        };
        let commits = join_all(requests.iter().map(|request| lookups.merge(request, call()))).await;
        commits.into_iter().map(Result::unwrap).collect()
    }

    fn request(application: &str, repository: &'static str) -> ManifestRequest {
        ManifestRequest {
            application: application.to_owned(),
            repository: repository.into(),
            ..ManifestRequest::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn equal_lookups_share_the_next_call_not_the_running_one() {
        let requests = ["a", "b", "c", "d"].map(|application| request(application, "mono"));
        assert_eq!(answering_calls(&requests).await, ["0", "1", "1", "1"]);
    }

    #[tokio::test(start_paused = true)]
    async fn lookups_with_other_credentials_share_nothing() {
        let requests = ["one", "two", "three"].map(|repository| request("a", repository));
        assert_eq!(answering_calls(&requests).await, ["0", "1", "2"]);
    }
}
