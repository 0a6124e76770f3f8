//! Notices when a user loses the permission for work that outlasts its request: a queued run, or followed output.
//!
//! The user's token may expire long before, so the principal asks with a SubjectAccessReview of its own.

use std::sync::Once;
use std::time::Duration;

use k8s_openapi::api::authorization::v1::{
    NonResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec,
};
use kube::api::PostParams;
use kube::{Api, Client};

const INTERVAL: Duration = Duration::from_secs(15);
/// A role that is being replaced is missing for a moment.
const DENIALS: usize = 2;

pub(crate) struct Revocations {
    reviews: Api<SubjectAccessReview>,
    forbidden: Once,
}

impl Revocations {
    pub(crate) fn new(client: Client) -> Self {
        Self { reviews: Api::all(client), forbidden: Once::new() }
    }

    /// Returns when none of the verbs is allowed any more. Never returns if none has been: an authorizer may need more of a user
    /// than name and groups, as those of EKS and GKE do.
    pub(crate) async fn wait(&self, user: &str, groups: &[String], verbs: &[&str], url: &str) {
        let mut denials = None;
        loop {
            match self.may(user, groups, verbs, url).await {
                Ok(true) => denials = Some(0),
                Ok(false) if denials.is_none() => return std::future::pending().await,
                Ok(false) => denials = denials.map(|count| count + 1),
                // The embedded API server has no authorizer.
                Err(kube::Error::Api(status)) if status.code == 404 => return std::future::pending().await,
                Err(kube::Error::Api(status)) if status.code == 403 => {
                    self.forbidden.call_once(|| {
                        tracing::warn!("queued runs outlast their authors' permissions: allow this principal to create subjectaccessreviews");
                    });
                    return std::future::pending().await;
                }
                Err(error) => tracing::debug!(user, url, %error, "cannot check a permission; retrying"),
            }
            if denials == Some(DENIALS) {
                return tracing::info!(target: "audit", stage = "revoked", user, url);
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    async fn may(
        &self,
        user: &str,
        groups: &[String],
        verbs: &[&str],
        url: &str,
    ) -> Result<bool, kube::Error> {
        for verb in verbs {
            let attributes =
                NonResourceAttributes { path: Some(url.to_owned()), verb: Some((*verb).to_owned()) };
            let spec = SubjectAccessReviewSpec {
                user: Some(user.to_owned()),
                groups: Some(groups.to_vec()),
                non_resource_attributes: Some(attributes),
                ..Default::default()
            };
            let review = SubjectAccessReview { spec, ..Default::default() };
            if self.reviews.create(&PostParams::default(), &review).await?.status.is_some_and(|it| it.allowed)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// `answers`: y allows, n denies, a digit is the last one of a status 40x. The last answer is repeated.
    async fn is_revoked(answers: &'static str) -> bool {
        let mut answers = answers.chars().chain(answers.chars().last().into_iter().cycle());
        let service = tower::service_fn(move |_: http::Request<kube::client::Body>| {
            let answer = answers.next().unwrap();
            let (code, body) = match answer.to_digit(10) {
                Some(digit) => (400 + digit as u16, json!({"status": "Failure", "code": 400 + digit})),
                None => (201, json!({"spec": {}, "status": {"allowed": answer == 'y'}})),
            };
            let body = kube::client::Body::from(body.to_string().into_bytes());
            std::future::ready(http::Response::builder().status(code).body(body))
        });
        let revocations = Revocations::new(Client::new(service, "default"));
        tokio::time::timeout(100 * INTERVAL, revocations.wait("ada", &[], &["post"], "/x")).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_lasting_loss_revokes() {
        for (answers, expected) in [
            ("yyn", true),
            ("8yn8n", true),
            ("y", false),
            ("n", false),
            ("ynyny", false),
            ("y8", false),
            ("y3n", false),
        ] {
            assert_eq!(is_revoked(answers).await, expected, "{answers}");
        }
    }
}
