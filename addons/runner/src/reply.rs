//! Errors of the API, and the parts of requests that all routes read.

use std::collections::BTreeMap;
use std::io;
use std::str::FromStr;

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http::{StatusCode, Uri};
use serde::de::DeserializeOwned;
use serde_json::json;
use tiphys_runs::MAX_ORDER;

/// An answer other than a success, with cause and remedy.
#[derive(Debug, thiserror::Error)]
#[error("{1}")]
pub(crate) struct ApiError(pub(crate) StatusCode, pub(crate) String);

impl ApiError {
    pub(crate) fn bad_request(message: impl ToString) -> Self {
        Self(StatusCode::BAD_REQUEST, message.to_string())
    }
}

impl From<io::Error> for ApiError {
    fn from(error: io::Error) -> Self {
        tracing::warn!(%error, "cannot answer a request");
        Self(StatusCode::SERVICE_UNAVAILABLE, format!("the runner has failed: {error}"))
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.0, Json(json!({ "status": "error", "message": self.1 }))).into_response()
    }
}

/// Reads JSON, whatever the content type.
pub(crate) async fn read_json<T: DeserializeOwned>(body: Body) -> Result<T, ApiError> {
    let unreadable =
        |error: &dyn std::error::Error| ApiError::bad_request(format!("cannot read the body: {error}"));
    let bytes = axum::body::to_bytes(body, 2 * MAX_ORDER).await.map_err(|error| unreadable(&error))?;
    serde_json::from_slice(&bytes).map_err(|error| unreadable(&error))
}

/// The query of a request.
pub(crate) struct Query(BTreeMap<String, String>);

impl Query {
    pub(crate) fn of(uri: &Uri) -> Result<Self, ApiError> {
        let mut pairs = BTreeMap::new();
        for (key, value) in form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()) {
            // The principal checks the permission for one `command`. It must be the one that counts here.
            if pairs.insert(key.to_string(), value.to_string()).is_some_and(|other| other != value) {
                return Err(ApiError::bad_request(format!("the query has {key} twice")));
            }
        }
        Ok(Self(pairs))
    }

    pub(crate) fn get<T: FromStr<Err: std::fmt::Display>>(&self, key: &str) -> Result<Option<T>, ApiError> {
        let value = self.0.get(key).map(|value| value.parse::<T>());
        value.transpose().map_err(|error| ApiError::bad_request(format!("{key}: {error}")))
    }

    /// True for `key` alone, too.
    pub(crate) fn is_on(&self, key: &str) -> bool {
        self.0.get(key).is_some_and(|value| !matches!(value.as_str(), "false" | "0"))
    }
}
