use std::time::Duration;

use jiff::Timestamp;

use super::*;
use crate::security::pki::Ca;

fn certificate(name: &str, uris: &[&str]) -> Certificate {
    let ca = Ca::generate("root", Timestamp::UNIX_EPOCH, Duration::from_secs(3600)).unwrap();
    let issued = ca.issue_client(name, uris, Timestamp::UNIX_EPOCH, Duration::from_secs(3600)).unwrap();
    issued.leaf().unwrap().unwrap()
}

fn rule(text: &str) -> AuthRule {
    AuthRule::parse(text).unwrap()
}

#[test]
fn agent_name_is_first_group_of_subject() {
    for text in ["mtls:CN=([^,]+)", "mtls:subject:CN=([^,]+)", "mtls:subject:^CN=(.+)$"] {
        let name = rule(text).name_in_certificate(Some(&certificate("agent-a", &[]))).unwrap();
        assert_eq!(name.as_str(), "agent-a", "{text}");
    }
    let error =
        rule("mtls:CN=prod-(.+)").name_in_certificate(Some(&certificate("agent-a", &[]))).unwrap_err();
    assert!(error.to_string().contains("CN=agent-a"), "{error}");
}

#[test]
fn agent_name_comes_from_first_matching_uri() {
    let rule = rule("mtls:uri:^spiffe://td/agent/([^/]+)$");
    let several = certificate("x", &["https://td/agent/no", "spiffe://td/agent/agent-a"]);
    assert_eq!(rule.name_in_certificate(Some(&several)).unwrap().as_str(), "agent-a");
    assert!(matches!(rule.name_in_certificate(Some(&certificate("x", &[]))), Err(Error::NoUri(_))));
    let other = certificate("x", &["spiffe://other/agent/a"]);
    assert!(matches!(rule.name_in_certificate(Some(&other)), Err(Error::NoMatch(_))));
    assert!(matches!(rule.name_in_certificate(None), Err(Error::NoCertificate)));
}

#[test]
fn certificate_for_other_purpose_names_no_agent() {
    let now = Timestamp::UNIX_EPOCH;
    let name = |purpose: Purpose| {
        let certificate = certificate("agent-a", &[&purpose.since(now).to_string()]);
        rule("mtls:CN=([^,]+)").name_in_certificate(Some(&certificate))
    };
    assert_eq!(name(Purpose::Agent).unwrap().as_str(), "agent-a");
    assert!(matches!(name(Purpose::Cluster), Err(Error::WrongPurpose(_))));
}

#[test]
fn comma_in_subject_is_escaped() {
    let sly = certificate("x,CN=admin", &[]);
    let name = rule("mtls:subject:CN=([^,]+)$").name_in_certificate(Some(&sly));
    assert!(
        matches!(name, Ok(ref name) if name.as_str() == "admin"),
        "a rule that ends in $ matches the forged part: {name:?}"
    );
    // The rule in argocd-agent's documentation matches the first attribute, and `x\` is not a valid name.
    assert!(matches!(rule("mtls:CN=([^,]+)").name_in_certificate(Some(&sly)), Err(Error::BadName(_))));
}

#[test]
fn invalid_agent_name_in_certificate_is_refused() {
    for name in ["../kube-system", "Agent", "a.b", "a b", ""] {
        assert!(rule("mtls:CN=(.*)").name_in_certificate(Some(&certificate(name, &[]))).is_err(), "{name:?}");
    }
}

#[test]
fn agent_name_is_first_group_of_header() {
    let rule = rule("header:X-Forwarded-Client-Cert:^.*URI=spiffe://[^/]+/ns/[^/]+/sa/([^,;]+)");
    let mut headers = HeaderMap::new();
    assert!(matches!(rule.name_in_headers(&headers), Err(Error::NoHeader(_))));
    let value = "By=spiffe://td/x;URI=spiffe://td/ns/argocd/sa/agent-a;x=y";
    headers.insert("x-forwarded-client-cert", value.parse().unwrap());
    assert_eq!(rule.name_in_headers(&headers).unwrap().as_str(), "agent-a");
    headers.append("x-forwarded-client-cert", "URI=spiffe://td/ns/argocd/sa/agent-b".parse().unwrap());
    assert!(matches!(rule.name_in_headers(&headers), Err(Error::RepeatedHeader(_))));
    headers.insert("x-forwarded-client-cert", "nothing".parse().unwrap());
    assert!(matches!(rule.name_in_headers(&headers), Err(Error::HeaderNoMatch(_))));
}

#[test]
fn rule_may_contain_colons() {
    assert_eq!(rule("userpass:/etc/pass:word").method(), "userpass");
    assert!(matches!(rule("userpass:/a:b"), AuthRule::UserPass { path } if path.ends_with("a:b")));
    assert_eq!(rule("mtls:(?:CN|OU)=(.+)").method(), "mtls");
    assert_eq!(rule("header:x-id:^(?:a:)?(.+)$").method(), "header");
    assert!(matches!(rule("userpass:/a").name_in_certificate(None), Err(Error::WrongMethod("userpass"))));
}

#[test]
fn invalid_rule_is_refused_with_example() {
    for (text, lesson) in [
        ("", "mtls:subject:CN=([^,]+)"),
        ("token:abc", "userpass:FILE"),
        ("mtls:", "mtls:subject:CN=([^,]+)"),
        ("mtls:uri:", "regular expression"),
        ("mtls:subject:CN=[^,]+", "parentheses"),
        ("mtls:subject:CN=([^,]+", "unclosed group"),
        ("userpass:", "user:bcrypt"),
        ("header:x-id", "header:x-client-id:^(.+)$"),
        ("header::(.+)", "header:x-client-id:^(.+)$"),
        ("header:x y:(.+)", "not a header name"),
    ] {
        let error = AuthRule::parse(text).unwrap_err().to_string();
        assert!(error.contains(lesson), "{text:?}: {error}");
    }
}

#[test]
fn spiffe_id_names_its_agent() {
    let rule = AuthRule::parse("spiffe-jwt:^spiffe://example.org/agent/(.+)").unwrap();
    let name = |id: &str| rule.name_in_spiffe_id(&id.parse().unwrap());
    assert_eq!(name("spiffe://example.org/agent/edge-1").unwrap().as_str(), "edge-1");
    assert!(matches!(name("spiffe://example.com/agent/edge-1"), Err(Error::IdNoMatch(_))));
    assert!(matches!(name("spiffe://example.org/agent/a/b"), Err(Error::BadName(_))));
}
