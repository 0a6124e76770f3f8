//! HTTP headers that a proxy must not forward, and headers that the two ends of the resource proxy send to each other.

use http::header::{
    CONNECTION, EXPECT, PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, TE, TRAILER, TRANSFER_ENCODING, UPGRADE,
};
use http::{HeaderMap, HeaderName};

/// The header with the request's ID, which both ends of the proxy log. The API server uses it in its own audit log, too.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("audit-id");
/// The header with the name of the user whom the principal has authenticated.
pub const USER: HeaderName = HeaderName::from_static("tiphys-user");
/// The header with one group of the authenticated user. It is repeated for each group.
pub const GROUP: HeaderName = HeaderName::from_static("tiphys-group");
/// The header by which one principal tells another which agent's cluster a forwarded request is for.
pub const AGENT: HeaderName = HeaderName::from_static("tiphys-agent");
/// The prefix of the headers that principal and agent send to each other. Such headers are removed from clients' requests.
pub const TIPHYS_PREFIX: &str = "tiphys-";

/// The headers that apply to one connection only, so a proxy must not forward them (RFC 9110, 7.6.1). The `Connection`
/// header can name more.
const HOP_BY_HOP: [HeaderName; 10] = [
    CONNECTION,
    EXPECT,
    HeaderName::from_static("http2-settings"),
    HeaderName::from_static("keep-alive"),
    PROXY_AUTHENTICATE,
    PROXY_AUTHORIZATION,
    HeaderName::from_static("proxy-connection"),
    TE,
    TRAILER,
    UPGRADE,
];

/// Returns the comma-separated items of all headers called `name`. Values that are not ASCII text are skipped.
pub fn items(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}

/// Returns true if the header `name` lists `item`, ignoring case.
pub fn has_item(headers: &HeaderMap, name: HeaderName, item: &str) -> bool {
    items(headers, name).any(|found| found.eq_ignore_ascii_case(item))
}

/// Removes the headers that apply to one connection only, including those that the `Connection` header names.
pub fn strip_hop_by_hop(headers: &mut HeaderMap) {
    let named: Vec<HeaderName> = items(headers, CONNECTION).filter_map(|name| name.parse().ok()).collect();
    for name in named.iter().chain(&HOP_BY_HOP).chain([&TRANSFER_ENCODING]) {
        headers.remove(name);
    }
}

/// Removes all headers with a name that starts with `prefix`.
pub fn strip_prefixed(headers: &mut HeaderMap, prefix: &str) {
    let named: Vec<HeaderName> =
        headers.keys().filter(|name| name.as_str().starts_with(prefix)).cloned().collect();
    for name in named {
        headers.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn hop_by_hop_headers_are_removed() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("connection", "close, X-Secret"),
            ("connection", "keep-alive"),
            ("keep-alive", "timeout=5"),
            ("x-secret", "for this hop"),
            ("transfer-encoding", "chunked"),
            ("upgrade", "h2c"),
            ("te", "trailers"),
            ("accept", "application/json"),
        ] {
            headers.append(name, HeaderValue::from_static(value));
        }
        strip_hop_by_hop(&mut headers);
        assert_eq!(headers.keys().map(HeaderName::as_str).collect::<Vec<_>>(), ["accept"]);
    }

    #[test]
    fn headers_with_prefix_are_removed() {
        let mut headers = HeaderMap::new();
        for name in ["tiphys-user", "tiphys-", "tiphys-anything", "x-tiphys-user"] {
            headers.append(name, HeaderValue::from_static("admin"));
        }
        strip_prefixed(&mut headers, TIPHYS_PREFIX);
        assert_eq!(headers.keys().map(HeaderName::as_str).collect::<Vec<_>>(), ["x-tiphys-user"]);
    }
}
