//! Notices when a user loses the permission for work that outlasts its request: a queued run, followed output, or a terminal.
//!
//! The user's token may expire long before, so the principal asks with a SubjectAccessReview of its own.

use std::sync::Once;
use std::time::Duration;

use kube::Client;
use tiphys_kube::client::is_forbidden;
use tiphys_kube::self_review;

use crate::earlier_releases::user_at_runner;

/// How often a permission is reviewed again.
pub(crate) const INTERVAL: Duration = Duration::from_secs(15);
/// A permission counts as lost after this many denials in a row. One is not enough, because a role that is being replaced
/// is missing for a moment.
const DENIALS: usize = 2;

/// Tracks the repeated reviews of one permission, to tell when it has been revoked.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Grant {
    /// The number of denials since the permission was last allowed, or `None` if no review has allowed it yet.
    denials: Option<usize>,
}

impl Grant {
    /// Records the result of a review (`None` if there was no answer), and returns true if the permission is lost.
    ///
    /// A permission that no review has ever allowed never counts as lost. The reviews have only the user's name and groups,
    /// and some authorizers, such as those of EKS and GKE, need more.
    pub(crate) fn record(&mut self, is_allowed: Option<bool>) -> bool {
        match is_allowed {
            Some(true) => self.denials = Some(0),
            Some(false) => self.denials = self.denials.map(|count| count + 1),
            None => {}
        }
        self.denials >= Some(DENIALS)
    }
}

/// Asks the API server about the permissions of other users, with SubjectAccessReviews.
pub(crate) struct Reviews {
    client: Client,
    /// Makes sure that the warning about the principal's own missing permission is logged only once.
    forbidden: Once,
}

impl Reviews {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, forbidden: Once::new() }
    }

    /// Returns whether a user, or the account that they have borrowed, may use a verb on a non-resource URL.
    /// Returns `None` if the API server gives no answer: the
    /// request may fail, and the embedded API server has no such reviews.
    pub(crate) async fn may(&self, user: &str, groups: &[String], verb: &str, url: &str) -> Option<bool> {
        let account = user_at_runner(user, groups);
        if account != user && self.review(account, groups, verb, url).await? {
            return Some(true);
        }
        self.review(user, groups, verb, url).await
    }

    async fn review(&self, user: &str, groups: &[String], verb: &str, url: &str) -> Option<bool> {
        match self_review::may_user(&self.client, user, groups, verb, url).await {
            Ok(is_allowed) => return is_allowed,
            Err(error) if is_forbidden(&error) => self.forbidden.call_once(|| {
                tracing::warn!("queued runs outlast their authors' permissions: allow this principal to create subjectaccessreviews");
            }),
            Err(error) => tracing::debug!(user, url, %error, "cannot check a permission"),
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_loss_revokes() {
        for (answers, expected) in [
            ("ynn", true),
            ("?yn?n", true),
            ("yyy", false),
            ("nnn", false),
            ("ynyny", false),
            ("y???", false),
        ] {
            let mut grant = Grant::default();
            let is_lost =
                answers.chars().any(|answer| grant.record((answer != '?').then_some(answer == 'y')));
            assert_eq!(is_lost, expected, "{answers}");
        }
    }
}
