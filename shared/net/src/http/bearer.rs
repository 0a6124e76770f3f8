//! Reads bearer tokens from requests.

/// Returns the token in an `Authorization` header, or `None` if its scheme is not `Bearer`. The scheme may have any case.
pub fn token(header: &[u8]) -> Option<&[u8]> {
    let (scheme, token) = header.split_at_checked("Bearer ".len())?;
    scheme.eq_ignore_ascii_case(b"Bearer ").then_some(token.trim_ascii())
}
