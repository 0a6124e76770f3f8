//! Upgrades (WebSocket, SPDY) inside the tunnel. HTTP/2 has no upgrades, but its extended CONNECT (RFC 8441) is
//! equivalent.
//!
//! The principal packs a request for an upgrade into a CONNECT with the protocol in `:protocol`; the agent unpacks it.
//! In the answer, 200 stands for 101, which HTTP/2 does not have. A success without an upgrade is sent with another
//! status, because HTTP/2 would take it for an upgrade.

use http::header::{CONNECTION, CONTENT_LENGTH, UPGRADE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, request, response};
use hyper::ext::Protocol;
use tiphys_model::headers;

/// The header that keeps the original method of a request that was packed into a CONNECT.
const METHOD_HEADER: HeaderName = HeaderName::from_static("tiphys-method");
/// The header of a packed response that names the protocol to which the connection switches.
const PROTOCOL_HEADER: HeaderName = HeaderName::from_static("tiphys-protocol");
/// The header that keeps the original status of a response that succeeded without upgrading the connection.
const STATUS_HEADER: HeaderName = HeaderName::from_static("tiphys-status");
/// The status that a successful response without an upgrade has inside the tunnel. HTTP/2 would take any 2xx for an upgrade.
const NOT_UPGRADED: StatusCode = StatusCode::MULTIPLE_CHOICES;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("a CONNECT without a protocol or a method")]
    NotPacked,
    #[error("an upgrade to neither websocket nor SPDY/3.1")]
    UnknownProtocol,
}

/// Returns true for the upgrade protocols that Kubernetes uses. Others must be refused: after an upgrade to HTTP/2, for
/// example, further requests could bypass the checks of the first one.
pub fn is_known(protocol: &str) -> bool {
    protocol.eq_ignore_ascii_case("websocket") || protocol.eq_ignore_ascii_case("SPDY/3.1")
}

/// Returns the protocol to which a request asks to upgrade, or `None` if it asks for no upgrade.
pub fn requested_protocol(headers: &HeaderMap) -> Option<&HeaderValue> {
    let protocol = headers.get(UPGRADE)?;
    headers::has_item(headers, CONNECTION, "upgrade").then_some(protocol)
}

/// Turns a request for an upgrade to `protocol` into an extended CONNECT for the tunnel. The request must not have a body.
pub fn pack(parts: &mut request::Parts, protocol: &str) {
    let method = std::mem::replace(&mut parts.method, Method::CONNECT);
    if let Ok(method) = HeaderValue::from_str(method.as_str()) {
        parts.headers.insert(METHOD_HEADER, method);
    }
    parts.headers.remove(CONTENT_LENGTH);
    parts.extensions.insert(Protocol::from(protocol));
}

/// Turns an extended CONNECT from the tunnel back into the request for an upgrade, and returns true. Other requests stay as
/// they are, and return false.
///
/// # Errors
/// [`Error`] for a CONNECT that [`pack`] cannot have made.
pub fn unpack(parts: &mut request::Parts) -> Result<bool, Error> {
    if parts.method != Method::CONNECT {
        return Ok(false);
    }
    let protocol = parts.extensions.remove::<Protocol>().ok_or(Error::NotPacked)?;
    if !is_known(protocol.as_str()) {
        return Err(Error::UnknownProtocol);
    }
    let protocol = HeaderValue::from_str(protocol.as_str()).map_err(|_| Error::NotPacked)?;
    let method = parts.headers.remove(METHOD_HEADER).ok_or(Error::NotPacked)?;
    parts.method = Method::from_bytes(method.as_bytes()).map_err(|_| Error::NotPacked)?;
    set_upgrade_headers(&mut parts.headers, protocol);
    Ok(true)
}

/// Rewrites the response to a request for an upgrade so that HTTP/2 can carry it: 101 becomes 200, and a real 2xx moves into
/// a header. [`unpack_answer`] reverses this.
pub fn pack_answer(parts: &mut response::Parts) {
    if parts.status == StatusCode::SWITCHING_PROTOCOLS {
        parts.status = StatusCode::OK;
        if let Some(protocol) = parts.headers.remove(UPGRADE) {
            parts.headers.insert(PROTOCOL_HEADER, protocol);
        }
    } else if parts.status.is_success() {
        parts.headers.insert(STATUS_HEADER, parts.status.as_u16().into());
        parts.status = NOT_UPGRADED;
    }
}

/// Restores the status and headers of a response that [`pack_answer`] has rewritten. Returns true if the connection was
/// upgraded.
pub fn unpack_answer(parts: &mut response::Parts) -> bool {
    let protocol = parts.headers.remove(PROTOCOL_HEADER);
    let status = parts.headers.remove(STATUS_HEADER);
    match (parts.status, protocol, status) {
        (StatusCode::OK, Some(protocol), _) => {
            parts.status = StatusCode::SWITCHING_PROTOCOLS;
            set_upgrade_headers(&mut parts.headers, protocol);
            true
        }
        (NOT_UPGRADED, _, Some(status)) => {
            parts.status = StatusCode::from_bytes(status.as_bytes()).unwrap_or(StatusCode::BAD_GATEWAY);
            false
        }
        _ => false,
    }
}

fn set_upgrade_headers(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, protocol);
}
