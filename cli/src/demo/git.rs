//! A stand-in for the Git repository of the demo's rollout, whose commits are good and bad in turns.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::Value;

pub(super) const REPOSITORY: &str = "https://git.example.com/shop.git";

pub(super) const BRANCH: &str = "main";

/// The beginning of the hash of each bad commit, with which the workload is `Degraded`.
const BAD: &str = "bad";

/// A stand-in for a Git repository with one branch. It stores only the number of the newest commit, which its clones share.
#[derive(Clone, Default)]
pub(super) struct Git(Arc<AtomicU32>);

impl Git {
    /// Returns the commit that Argo CD would find for an Application's source, or `None` unless that follows this branch.
    pub(super) fn resolve(&self, source: &Value) -> Option<String> {
        (source["repoURL"] == REPOSITORY && source["targetRevision"] == BRANCH).then(|| self.head())
    }

    /// Adds a commit to the branch.
    pub(super) fn commit(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns a made-up hash of the newest commit. Commits with an even number are bad, except the very first.
    pub(super) fn head(&self) -> String {
        let number = self.0.load(Ordering::Relaxed);
        let start = if number > 0 && number.is_multiple_of(2) { BAD } else { "600d" };
        let digits = format!("{:08x}", number.wrapping_add(1).wrapping_mul(0x9e37_79b9));
        format!("{start}{}", digits.repeat(5))[..40].to_owned()
    }
}

pub(super) fn is_bad(revision: &str) -> bool {
    revision.starts_with(BAD)
}
