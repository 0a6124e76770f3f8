//! The error of a request to a principal or runner.

use http::StatusCode;

use crate::failure::Failure;

/// The error of a request that got no answer, or was refused.
pub(crate) struct ApiError {
    pub(crate) failure: Failure,
    /// The HTTP status of the refusal. It is `None` if the request got no usable answer, or if a metrics port lacks the route.
    pub(crate) status: Option<StatusCode>,
    /// Whether the same request may succeed later.
    pub(crate) is_transient: bool,
}

impl ApiError {
    /// Returns a transient error for a connection or an answer that broke off.
    pub(crate) fn lost(what: impl Into<String>) -> Self {
        Self::transient(Failure::new(what))
    }

    pub(super) fn transient(failure: Failure) -> Self {
        Self { failure, status: None, is_transient: true }
    }

    pub(crate) fn is(&self, status: StatusCode) -> bool {
        self.status == Some(status)
    }

    /// Returns true if the server has understood the request and judged it (400, 404 or 409), so that its error is the answer.
    pub(crate) fn is_answer(&self) -> bool {
        matches!(self.status, Some(StatusCode::BAD_REQUEST | StatusCode::NOT_FOUND | StatusCode::CONFLICT))
    }
}

impl From<Failure> for ApiError {
    fn from(failure: Failure) -> Self {
        Self { failure, status: None, is_transient: false }
    }
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        error.failure
    }
}
