//! Refused requests, with a `Status` object that Kubernetes clients understand.

use axum::response::IntoResponse as _;
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderValue, Response, StatusCode};
use serde_json::{Value, json};
use tiphys_core::body::{self, Body};
use tiphys_model::api_request::Invalid;

/// An error with which principal or agent answer a request that they should have forwarded, as to an API server or the runner. It
/// covers refusals by a policy, bad requests, and failures such as a server that cannot be reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    pub code: StatusCode,
    /// A fixed word that classifies the refusal in metrics and in the audit log, such as `policy`.
    pub label: &'static str,
    /// The text for the user, which names the cause and the remedy.
    pub message: String,
}

impl Refusal {
    pub fn new(code: StatusCode, label: &'static str, message: impl Into<String>) -> Self {
        Self { code, label, message: message.into() }
    }

    /// Returns the `reason` that Kubernetes puts into a `Status` object with this HTTP status code.
    fn reason(&self) -> &'static str {
        match self.code {
            StatusCode::BAD_REQUEST => "BadRequest",
            StatusCode::UNAUTHORIZED => "Unauthorized",
            StatusCode::FORBIDDEN => "Forbidden",
            StatusCode::NOT_FOUND => "NotFound",
            StatusCode::METHOD_NOT_ALLOWED => "MethodNotAllowed",
            StatusCode::NOT_ACCEPTABLE => "NotAcceptable",
            StatusCode::CONFLICT => "Conflict",
            StatusCode::GONE => "Expired",
            StatusCode::PAYLOAD_TOO_LARGE => "RequestEntityTooLarge",
            StatusCode::UNSUPPORTED_MEDIA_TYPE => "UnsupportedMediaType",
            StatusCode::UNPROCESSABLE_ENTITY => "Invalid",
            StatusCode::TOO_MANY_REQUESTS => "TooManyRequests",
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::BAD_GATEWAY => "ServiceUnavailable",
            StatusCode::GATEWAY_TIMEOUT => "Timeout",
            _ => "InternalError",
        }
    }

    /// Returns the refusal as a Kubernetes `Status` object.
    pub fn status(&self) -> Value {
        json!({
            "kind": "Status",
            "apiVersion": "v1",
            "metadata": {},
            "status": "Failure",
            "message": self.message,
            "reason": self.reason(),
            "code": self.code.as_u16(),
        })
    }

    /// Returns a response with the message as plain text. Use it for requests about the API itself, such as discovery:
    /// kubectl does not parse their errors as a `Status`, but it shows plain text.
    pub fn into_plain_response(self) -> Response<Body> {
        (self.code, [(CONTENT_TYPE, "text/plain")], self.message).into_response().map(body::boxed)
    }

    /// Returns a response with a Kubernetes `Status` object. A 429 also asks the client to retry after one second.
    pub fn into_response(self) -> Response<Body> {
        let status = self.status().to_string();
        let mut response =
            (self.code, [(CONTENT_TYPE, "application/json")], status).into_response().map(body::boxed);
        if self.code == StatusCode::TOO_MANY_REQUESTS {
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

impl From<Invalid> for Refusal {
    fn from(invalid: Invalid) -> Self {
        match invalid {
            // The proxy of argocd-agent refuses a method with 403, too.
            Invalid::Method(_) => Self::new(StatusCode::FORBIDDEN, "policy", invalid.to_string()),
            _ => Self::new(StatusCode::BAD_REQUEST, "bad_request", invalid.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    #[tokio::test]
    async fn refusal_becomes_kubernetes_status() {
        let refusal = Refusal::new(StatusCode::FORBIDDEN, "policy", "secrets may not be read");
        let response = refusal.into_response();
        assert_eq!(response.status(), 403);
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        let status: kube::core::Status = serde_json::from_slice(&bytes).unwrap();
        assert_eq!(
            (status.code, status.reason.as_str(), status.message.as_str()),
            (403, "Forbidden", "secrets may not be read")
        );
    }
}
