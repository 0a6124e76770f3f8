//! Decides which hosts bypass the proxy that the environment names. [`hyper_util`] matches the entries of `NO_PROXY`.

use http::Uri;
use hyper_util::client::proxy::matcher::Matcher;

/// True for hosts in `NO_PROXY` and for this machine. `variable` reads an environment variable.
pub fn bypasses_proxy(variable: impl Fn(&str) -> Option<String>, host: &str, port: u16) -> bool {
    let bare = without_brackets(host);
    let list = first_set(variable, ["NO_PROXY", "no_proxy"]).map(|(_, list)| list).unwrap_or_default();
    let is_here = bare.eq_ignore_ascii_case("localhost")
        || bare.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_loopback());
    let matcher = Matcher::builder().https("http://proxy").no(applicable_entries(&list, bare, port)).build();
    is_here
        || list.split(',').any(|entry| entry.trim() == "*")
        || target_url(host, port).is_some_and(|target| matcher.intercept(&target).is_none())
}

/// The first of `names` that is set and not empty, with its value.
pub fn first_set(
    variable: impl Fn(&str) -> Option<String>,
    names: [&'static str; 2],
) -> Option<(&'static str, String)> {
    names.into_iter().find_map(|name| Some((name, variable(name).filter(|value| !value.is_empty())?)))
}

/// The URL of a host and port against which proxy rules are matched.
pub fn target_url(host: &str, port: u16) -> Option<Uri> {
    let bare = without_brackets(host);
    let authority = if bare.contains(':') { format!("[{bare}]") } else { bare.to_owned() };
    format!("https://{authority}:{port}/").parse().ok()
}

/// The entries of `NO_PROXY` that apply to a host and port, rewritten for hyper_util's matcher: it knows neither ports
/// nor `*.`, and matches `.example.com` against `example.com` too.
fn applicable_entries(list: &str, host: &str, port: u16) -> String {
    let entries = list.split(',').map(str::trim).filter_map(|entry| {
        let entry = entry.strip_prefix('*').filter(|rest| rest.starts_with('.')).unwrap_or(entry);
        let domain = entry.strip_prefix('.').map(|rest| rest.split(':').next().unwrap_or_default());
        if domain.is_some_and(|domain| domain.eq_ignore_ascii_case(host)) {
            return None;
        }
        match entry.rsplit_once(':') {
            Some((host, of)) if !host.contains(':') || host.ends_with(']') => {
                (of.parse() == Ok(port)).then(|| without_brackets(host))
            }
            _ => Some(without_brackets(entry)),
        }
    });
    entries.collect::<Vec<_>>().join(",")
}

/// Removes the brackets of an IPv6 address.
pub fn without_brackets(host: &str) -> &str {
    host.trim_start_matches('[').trim_end_matches(']')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_straight(no: &str, host: &str) -> bool {
        bypasses_proxy(|name| (name == "NO_PROXY").then(|| no.to_owned()), host, 8443)
    }

    #[test]
    fn no_proxy_matches_hosts_domains_and_networks() {
        assert!(is_straight("principal.example.com", "principal.example.com"));
        assert!(is_straight("example.com", "principal.example.com"));
        assert!(is_straight(".example.com", "principal.example.com"));
        assert!(is_straight("*.example.com", "principal.example.com"));
        assert!(is_straight("other, *", "principal.example.com"));
        assert!(is_straight("*", "10.1.2.3"));
        assert!(!is_straight(".example.com,*.example.com:8443", "example.com"));
        assert!(is_straight("example.com", "example.com"));
        assert!(is_straight("10.0.0.0/8", "10.1.2.3"));
        assert!(is_straight("fd00::/8,::1", "fd00::7"));
        assert!(is_straight("principal.example.com:8443", "principal.example.com"));
        assert!(is_straight("[fd00::7]:8443", "[fd00::7]"));
        assert!(!is_straight("principal.example.com:443", "principal.example.com"));
        assert!(!is_straight("xample.com", "principal.example.com"));
        assert!(!is_straight("10.0.0.0/8", "11.1.2.3"));
        assert!(!is_straight("", "principal.example.com"));
    }

    #[test]
    fn loopback_never_uses_proxy() {
        for host in ["localhost", "LOCALHOST", "127.0.0.1", "127.9.9.9", "::1", "[::1]"] {
            assert!(is_straight("", host), "{host}");
        }
    }
}
