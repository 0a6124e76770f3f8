//! Upgrades (WebSocket, SPDY) inside the tunnel. HTTP/2 has no upgrades, but its extended CONNECT (RFC 8441) is
//! equivalent.
//!
//! The principal packs a request for an upgrade into a CONNECT with the protocol in `:protocol`; the agent unpacks it.
//! In the answer, 200 stands for 101, which HTTP/2 does not have. A success without an upgrade is sent with another
//! status, because HTTP/2 would take it for an upgrade.

use http::header::{CONNECTION, CONTENT_LENGTH, UPGRADE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, request, response};
use hyper::ext::Protocol;

use crate::headers;

/// Original method of a packed request.
const METHOD: HeaderName = HeaderName::from_static("tiphys-method");
/// Protocol to which a packed answer switches.
const PROTOCOL: HeaderName = HeaderName::from_static("tiphys-protocol");
/// Original status of a success without an upgrade.
const STATUS: HeaderName = HeaderName::from_static("tiphys-status");
/// Replaces the status of a success without an upgrade.
const CARRIER: StatusCode = StatusCode::MULTIPLE_CHOICES;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("a CONNECT without a protocol or a method")]
    NotPacked,
    #[error("an upgrade to neither websocket nor SPDY/3.1")]
    UnknownProtocol,
}

/// True for the protocols that Kubernetes uses. After an upgrade to HTTP/2, for example, further requests could bypass
/// the checks of the first one.
pub fn is_known(protocol: &str) -> bool {
    protocol.eq_ignore_ascii_case("websocket") || protocol.eq_ignore_ascii_case("SPDY/3.1")
}

/// The protocol of a request for an upgrade; `None` for other requests.
pub fn requested_protocol(headers: &HeaderMap) -> Option<&HeaderValue> {
    headers.get(UPGRADE).filter(|_| headers::has_item(headers, CONNECTION, "upgrade"))
}

/// Packs a request for an upgrade to `protocol`. The request must not have a body.
pub fn pack(parts: &mut request::Parts, protocol: &str) {
    let method = std::mem::replace(&mut parts.method, Method::CONNECT);
    if let Ok(method) = HeaderValue::from_str(method.as_str()) {
        parts.headers.insert(METHOD, method);
    }
    parts.headers.remove(CONTENT_LENGTH);
    parts.extensions.insert(Protocol::from(protocol));
}

/// Unpacks a request. Returns true if it asks for an upgrade.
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
    let method = parts.headers.remove(METHOD).ok_or(Error::NotPacked)?;
    parts.method = Method::from_bytes(method.as_bytes()).map_err(|_| Error::NotPacked)?;
    set_upgrade_headers(&mut parts.headers, protocol);
    Ok(true)
}

pub fn pack_answer(parts: &mut response::Parts) {
    if parts.status == StatusCode::SWITCHING_PROTOCOLS {
        parts.status = StatusCode::OK;
        if let Some(protocol) = parts.headers.remove(UPGRADE) {
            parts.headers.insert(PROTOCOL, protocol);
        }
    } else if parts.status.is_success() {
        parts.headers.insert(STATUS, parts.status.as_u16().into());
        parts.status = CARRIER;
    }
}

/// Unpacks the answer to a request for an upgrade. Returns true if the connection was upgraded.
pub fn unpack_answer(parts: &mut response::Parts) -> bool {
    let protocol = parts.headers.remove(PROTOCOL);
    let status = parts.headers.remove(STATUS);
    match (parts.status, protocol, status) {
        (StatusCode::OK, Some(protocol), _) => {
            parts.status = StatusCode::SWITCHING_PROTOCOLS;
            set_upgrade_headers(&mut parts.headers, protocol);
            true
        }
        (CARRIER, _, Some(status)) => {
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
