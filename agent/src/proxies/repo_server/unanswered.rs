//! The request of the application controller that the agent repeats at the principal in the background. This module does no I/O.
//!
//! The request is kept here and not in the queue of retries. Attempts can overlap, and the queue would keep the request of the
//! attempt that fails last.

use std::sync::Arc;

use tiphys_proto::manifests::Rendered;

use super::wanted::Wanted;

/// A request of the application controller for which the principal has given no manifests.
#[derive(Debug)]
pub(super) struct UnansweredCall {
    pub(super) wanted: Arc<Wanted>,
    /// The older stored manifests that the application controller has got for this request, or `None` if it has got an error.
    pub(super) served: Option<Rendered>,
}

/// The one request that is repeated for an Application, if any.
#[derive(Debug, Default)]
pub(super) struct Unanswered(Option<Arc<UnansweredCall>>);

impl Unanswered {
    /// Records a request. A poll that has got stored manifests replaces no other request: in the place of a refresh, it would get
    /// the branch from the repo-server's cache.
    pub(super) fn add(&mut self, call: UnansweredCall) {
        if self.0.is_none() || call.wanted.is_explicit() || call.served.is_none() {
            self.0 = Some(Arc::new(call));
        }
    }

    pub(super) fn get(&self) -> Option<Arc<UnansweredCall>> {
        self.0.clone()
    }

    /// Forgets `call`. A request that has taken its place meanwhile stays.
    pub(super) fn end(&mut self, call: &Arc<UnansweredCall>) {
        self.0.take_if(|kept| Arc::ptr_eq(kept, call));
    }
}

#[cfg(test)]
mod tests {
    use tiphys_proto::repository::ManifestRequest;

    use super::*;

    fn call(request: ManifestRequest, served: Option<Rendered>) -> UnansweredCall {
        UnansweredCall { wanted: Arc::new(Wanted::try_from(request).unwrap()), served }
    }

    fn poll() -> UnansweredCall {
        call(ManifestRequest::default(), Some(Rendered::default()))
    }

    fn refresh() -> UnansweredCall {
        call(ManifestRequest { no_revision_cache: true, ..ManifestRequest::default() }, None)
    }

    #[test]
    fn refresh_outlasts_the_polls_before_and_after_it() {
        let mut unanswered = Unanswered::default();
        unanswered.add(poll());
        let running = unanswered.get().unwrap();
        unanswered.add(refresh());
        unanswered.add(poll());
        unanswered.end(&running);

        let repeated = unanswered.get().unwrap();
        assert!(repeated.wanted.is_explicit());
        unanswered.end(&repeated);
        assert!(unanswered.get().is_none());
    }
}
