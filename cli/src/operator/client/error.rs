//! The error of a request to a principal or runner.

use http::StatusCode;

use crate::failure::Failure;

/// The error of a request to a principal or runner: it could not be sent, got no usable answer, or was answered with an error
/// status.
pub(crate) struct ApiError {
    pub(crate) failure: Failure,
    /// The HTTP status of the refusal. It is `None` if the request got no usable answer, or if a metrics port lacks the route.
    pub(crate) status: Option<StatusCode>,
    /// Whether the same request may succeed later. That is so after a timeout, a failed connection, a 429, or a 502 to 504, and
    /// some callers also set it for a 404.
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

    /// Returns true for a 400, 404 or 409: the server has understood the request and judged it, so asking elsewhere would not
    /// help. It is false for all other statuses, including 401 and 403.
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
