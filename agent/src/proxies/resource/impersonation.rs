//! The identity of a request at the API server: the agent itself, the caller (`--proxy-impersonate`), or the identity
//! that the request asks for. Argo CD asks for an application's service account
//! (`application.sync.impersonation.enabled`).

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use percent_encoding::percent_decode_str;
use tiphys_model::api_request::{ApiRequest, ResourcePath, Target};
use tiphys_model::headers::{self, GROUP, USER};
use tiphys_net::http::refusal::Refusal;

use super::bad_request;
use super::policy::{Policy, Verdict};

const PREFIX: &str = "impersonate-";
const IMPERSONATE_USER: HeaderName = HeaderName::from_static("impersonate-user");
const IMPERSONATE_GROUP: HeaderName = HeaderName::from_static("impersonate-group");
const SERVICE_ACCOUNT: &str = "system:serviceaccount:";
const AUTHENTICATION: &str = "authentication.k8s.io";

/// Replaces the caller's identity headers with impersonation headers for the API server.
///
/// With `impersonate_caller`, the request runs as the user that the principal names, and is refused if it has `Impersonate-*`
/// headers of its own. Otherwise these headers are kept if the policy allows each of them, and without any it runs as the agent.
///
/// # Errors
/// Returns a [`Refusal`] if the request may not have this identity.
pub(super) fn apply(
    headers: &mut HeaderMap,
    impersonate_caller: bool,
    policy: &Policy,
) -> Result<(), Refusal> {
    let caller = headers.remove(USER);
    let groups: Vec<HeaderValue> = headers.get_all(GROUP).iter().cloned().collect();
    let wanted: Vec<(HeaderName, HeaderValue)> = headers
        .iter()
        .filter(|(name, _)| name.as_str().starts_with(PREFIX))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();
    headers::strip_prefixed(headers, PREFIX);
    if impersonate_caller {
        if !wanted.is_empty() {
            return Err(refused(
                "the agent impersonates the caller (--proxy-impersonate), so a request cannot choose another identity",
            ));
        }
        return add_caller(headers, caller, groups);
    }
    for (name, value) in wanted {
        let asked = to_api_request(&name, &value)?;
        let read_only = false;
        if let Verdict::Refused(why) = policy.evaluate(&asked, read_only) {
            return Err(refused(&why));
        }
        headers.append(name, value);
    }
    Ok(())
}

/// Returns true if the API server will run a request with these headers as somebody else than the agent. It ignores an empty user.
pub(super) fn is_impersonated(headers: &HeaderMap) -> bool {
    headers.get(IMPERSONATE_USER).is_some_and(|user| !user.as_bytes().trim_ascii().is_empty())
}

/// Expresses an impersonation as an API request, for the policy: verb `impersonate` on a user, a group or a service
/// account, as in Kubernetes RBAC.
fn to_api_request(name: &HeaderName, value: &HeaderValue) -> Result<ApiRequest, Refusal> {
    let value = std::str::from_utf8(value.as_bytes())
        .map_err(|_| bad_request(format!("the header {name} is not text")))?;
    let path = |group: &str, resource: &str, name: &str| ResourcePath {
        group: group.to_owned(),
        version: "v1".to_owned(),
        resource: resource.to_owned(),
        name: name.to_owned(),
        ..ResourcePath::default()
    };
    let account = value.strip_prefix(SERVICE_ACCOUNT).and_then(|rest| rest.split_once(':'));
    let path = match (&name.as_str()[PREFIX.len()..], account) {
        ("user", Some((namespace, account))) => {
            ResourcePath { namespace: namespace.to_owned(), ..path("", "serviceaccounts", account) }
        }
        ("user", None) => path("", "users", value),
        ("group", _) => path("", "groups", value),
        ("uid", _) => path(AUTHENTICATION, "uids", value),
        (extra, _) => {
            let key = extra.strip_prefix("extra-").unwrap_or(extra);
            // Clients percent-encode characters that are not allowed in header names.
            let decoded = percent_decode_str(key).decode_utf8().unwrap_or_else(|_| key.into());
            ResourcePath { subresource: decoded.into_owned(), ..path(AUTHENTICATION, "userextras", value) }
        }
    };
    Ok(ApiRequest {
        verb: "impersonate",
        target: Target::Resource(path),
        long_running: false,
        dry_run: false,
    })
}

/// Adds the headers that impersonate the caller and its groups. Refuses a request without a caller, and `system:` identities.
fn add_caller(
    headers: &mut HeaderMap,
    user: Option<HeaderValue>,
    groups: Vec<HeaderValue>,
) -> Result<(), Refusal> {
    let user = user.filter(|user| !user.is_empty()).ok_or_else(|| {
        let why =
            "the agent impersonates the caller (--proxy-impersonate), but the principal did not name one";
        Refusal::new(StatusCode::FORBIDDEN, "no_user", why)
    })?;
    // The control plane must not issue certificates for this cluster's system identities.
    if [&user].into_iter().chain(&groups).any(|name| name.as_bytes().starts_with(b"system:")) {
        let why = "the agent does not impersonate users or groups whose name begins with system:";
        return Err(Refusal::new(StatusCode::FORBIDDEN, "system_user", why));
    }
    headers.insert(IMPERSONATE_USER, user);
    for group in groups {
        headers.append(IMPERSONATE_GROUP, group);
    }
    Ok(())
}

fn refused(why: &str) -> Refusal {
    Refusal::new(StatusCode::FORBIDDEN, "impersonation", why)
}

#[cfg(test)]
mod tests {
    use tiphys_model::Mode;

    use super::super::policy::AllowList;
    use super::*;

    fn run_as(policy: &Policy, wanted: &[(&'static str, &'static str)]) -> Result<Vec<String>, String> {
        let mut headers = HeaderMap::new();
        headers.insert(USER, HeaderValue::from_static("edge"));
        for (name, value) in wanted {
            headers.append(HeaderName::from_static(name), HeaderValue::from_static(value));
        }
        apply(&mut headers, false, policy).map_err(|refusal| refusal.message)?;
        Ok(headers.values().map(|value| value.to_str().unwrap().to_owned()).collect())
    }

    #[test]
    fn service_account_is_impersonated_if_policy_allows() {
        const ACCOUNT: &str = "system:serviceaccount:team:deployer";
        let account = [("impersonate-user", ACCOUNT)];
        let rule = "rules: [{verbs: [impersonate], resources: [serviceaccounts], namespaces: [team]}]";
        let list = Policy::AllowList(AllowList::parse(rule).unwrap());
        let managed = Policy::Managed(Mode::Managed, AllowList::default());
        for policy in [&managed, &list, &Policy::All] {
            assert_eq!(run_as(policy, &account), Ok(vec![ACCOUNT.to_owned()]), "{policy:?}");
        }
        let other = [("impersonate-user", "system:serviceaccount:kube-system:admin")];
        assert!(
            run_as(&list, &other).unwrap_err().contains("serviceaccounts/admin in namespace kube-system")
        );
        for wanted in [("impersonate-user", "alice"), ("impersonate-group", "system:masters")] {
            assert!(run_as(&managed, &[account[0], wanted]).is_err(), "{wanted:?}");
            assert!(run_as(&list, &[account[0], wanted]).is_err(), "{wanted:?}");
            assert!(run_as(&Policy::All, &[account[0], wanted]).is_ok(), "{wanted:?}");
        }
    }

    #[test]
    fn user_name_may_be_non_ascii() {
        let mut headers = HeaderMap::new();
        headers.insert("impersonate-user", HeaderValue::from_bytes("Jürgen Müller".as_bytes()).unwrap());
        apply(&mut headers, false, &Policy::All).unwrap();
        assert_eq!(headers["impersonate-user"].as_bytes(), "Jürgen Müller".as_bytes());
    }

    #[test]
    fn request_with_two_identities_is_refused() {
        let mut headers = HeaderMap::new();
        headers.insert(USER, HeaderValue::from_static("alice"));
        apply(&mut headers, true, &Policy::All).unwrap();
        assert_eq!(headers[IMPERSONATE_USER], "alice");
        headers.insert(USER, HeaderValue::from_static("alice"));
        assert_eq!(apply(&mut headers, true, &Policy::All).unwrap_err().label, "impersonation");
    }
}
