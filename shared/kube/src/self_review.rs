//! Asks the API server about the user of a client.

use k8s_openapi::api::authentication::v1::SelfSubjectReview;
use k8s_openapi::api::authorization::v1::{SelfSubjectAccessReview, SelfSubjectAccessReviewSpec};
use kube::api::PostParams;
use kube::{Api, Client};

/// Returns the name under which the API server knows the client. It is empty if the request fails, as it does on older
/// API servers.
pub async fn user(client: &Client) -> String {
    let (name, _groups) = user_and_groups(client).await.unwrap_or_default();
    name
}

pub async fn user_and_groups(client: &Client) -> Result<(String, Vec<String>), kube::Error> {
    let review =
        Api::all(client.clone()).create(&PostParams::default(), &SelfSubjectReview::default()).await?;
    let user = review.status.and_then(|status| status.user_info).unwrap_or_default();
    Ok((user.username.unwrap_or_default(), user.groups.unwrap_or_default()))
}

/// Returns true if the client has the permission that `spec` describes, like `kubectl auth can-i`.
pub async fn may(client: &Client, spec: SelfSubjectAccessReviewSpec) -> Result<bool, kube::Error> {
    let review = SelfSubjectAccessReview { spec, ..SelfSubjectAccessReview::default() };
    let answer = Api::all(client.clone()).create(&PostParams::default(), &review).await?;
    Ok(answer.status.is_some_and(|status| status.allowed))
}
