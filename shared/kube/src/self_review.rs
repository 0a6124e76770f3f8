//! Asks the API server about the user of a client, or with that client about another user.

use k8s_openapi::api::authentication::v1::SelfSubjectReview;
use k8s_openapi::api::authorization::v1::{
    NonResourceAttributes, SelfSubjectAccessReview, SelfSubjectAccessReviewSpec, SubjectAccessReview,
    SubjectAccessReviewSpec,
};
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

/// Returns whether another user may use a verb on a non-resource URL, or `None` if the API server's answer does not tell.
pub async fn may_user(
    client: &Client,
    user: &str,
    groups: &[String],
    verb: &str,
    url: &str,
) -> Result<Option<bool>, kube::Error> {
    let attributes = NonResourceAttributes { path: Some(url.to_owned()), verb: Some(verb.to_owned()) };
    let spec = SubjectAccessReviewSpec {
        user: Some(user.to_owned()),
        groups: Some(groups.to_vec()),
        non_resource_attributes: Some(attributes),
        ..Default::default()
    };
    let review = SubjectAccessReview { spec, ..Default::default() };
    let answer = Api::all(client.clone()).create(&PostParams::default(), &review).await?;
    Ok(answer.status.map(|status| status.allowed))
}
