//! Translates requests of argocd-agent principals to Kubernetes API requests. This module does no I/O.

use http::{Method, StatusCode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tiphys_model::event::ResourceRequest;
use tiphys_net::http::refusal::Refusal;

use super::super::bad_request;

pub(super) const JSON: &str = "application/json";
const JSON_PATCH: &str = "application/json-patch+json";
const MERGE_PATCH: &str = "application/merge-patch+json";
const STRATEGIC_PATCH: &str = "application/strategic-merge-patch+json";
/// The path for a request whose fields are all empty, which asks for the list of API groups.
pub(super) const ALL_GROUPS: &str = "/apis";
/// The name of the parameter in which the principal sends the content type of a patch.
const PATCH_TYPE: &str = "content-type";
/// The longest query string that is forwarded, in bytes. A request with a longer one is refused.
const QUERY: usize = 16 << 10;
/// The characters that are percent-encoded in a query: all but letters, digits and `-._~`.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The parts of an HTTP request to the API server.
#[derive(Debug, PartialEq)]
pub(super) struct ApiCall {
    pub(super) method: Method,
    pub(super) path: String,
    pub(super) query: Option<String>,
    pub(super) content_type: Option<&'static str>,
    pub(super) body: Vec<u8>,
}

impl ApiCall {
    pub(super) fn of_path(path: impl Into<String>) -> Self {
        Self { method: Method::GET, path: path.into(), query: None, content_type: None, body: Vec::new() }
    }
}

/// Converts a request event into the HTTP request that it stands for.
///
/// # Errors
/// Returns a [`Refusal`] if the event is not a valid API request.
pub(super) fn read(request: &ResourceRequest) -> Result<ApiCall, Refusal> {
    let methods = [Method::GET, Method::POST, Method::PUT, Method::PATCH, Method::DELETE];
    let method = methods.into_iter().find(|known| known.as_str() == request.method).ok_or_else(|| {
        let other: String = request.method.chars().take(20).collect();
        let why = format!("method {other} is not supported for argocd-agent principals");
        Refusal::new(StatusCode::METHOD_NOT_ALLOWED, "go_principal", why)
    })?;
    let ResourceRequest { group, version, namespace, resource, name, subresource, .. } = request;
    let path = path([group, version, namespace, resource, name, subresource])?;
    let body =
        request.body_bytes().map_err(|error| bad_request(format!("the body is not base64: {error}")))?;
    let content_type = match method {
        Method::GET => None,
        Method::PATCH => Some(patch_type(request.params.get(PATCH_TYPE).map_or("", String::as_str), &body)?),
        _ => (!body.is_empty()).then_some(JSON),
    };
    let pairs = request.params.iter().filter(|(name, _)| *name != PATCH_TYPE);
    let query = query(pairs.map(|(name, value)| (name.as_str(), value.as_str())))?;
    Ok(ApiCall { method, path, query, content_type, body })
}

/// Encodes parameters as a query string, or returns `None` if there are none. Refuses a string that is too long.
pub(super) fn query<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> Result<Option<String>, Refusal> {
    let encoded = |text| utf8_percent_encode(text, ENCODED);
    let pairs: Vec<_> = pairs.map(|(name, value)| format!("{}={}", encoded(name), encoded(value))).collect();
    let query = Some(pairs.join("&")).filter(|query| !query.is_empty());
    if query.as_ref().is_some_and(|query| query.len() > QUERY) {
        return Err(bad_request(format!("the parameters have more than {QUERY} bytes")));
    }
    Ok(query)
}

/// Builds the API path of a resource from its group, version, namespace, resource, name and subresource. Refuses parts that could
/// change the path's meaning, and combinations with a gap, such as a name without a resource. If all parts are empty, the path is
/// that of the list of API groups.
pub(super) fn path(parts: [&str; 6]) -> Result<String, Refusal> {
    let [group, version, namespace, resource, name, subresource] = parts;
    if parts.iter().all(|part| part.is_empty()) {
        return Ok(ALL_GROUPS.to_owned());
    }
    if let Some(part) = parts.iter().find(|part| !is_plain(part)) {
        let part: String = part.chars().take(40).collect();
        return Err(bad_request(format!("{part:?} cannot be part of a path of Kubernetes")));
    }
    let lacks_resource = resource.is_empty() && (!namespace.is_empty() || !name.is_empty());
    let lacks_name = name.is_empty() && !subresource.is_empty();
    if version.is_empty() || lacks_resource || lacks_name {
        return Err(bad_request("the request lacks a part of its path"));
    }
    let root = if group.is_empty() { "/api".to_owned() } else { format!("/apis/{group}") };
    // Namespaces are cluster-scoped, although requests repeat their name as the namespace.
    let namespace = if resource == "namespaces" { "" } else { namespace };
    let within = if namespace.is_empty() { "" } else { "namespaces" };
    let parts = [version, within, namespace, resource, name, subresource];
    let parts = parts.into_iter().filter(|part| !part.is_empty());
    Ok(parts.fold(root, |path, part| path + "/" + part))
}

/// Returns true if every server reads the text as a single path segment, and it needs no encoding.
fn is_plain(part: &str) -> bool {
    let dots = part == "." || part == "..";
    !dots && part.chars().all(|letter| letter.is_ascii_alphanumeric() || "-._:@$+".contains(letter))
}

/// Returns the content type of a patch, which the principal names only for subresources, if at all. Without a name it is a merge
/// patch, as in argocd-agent, unless the body is an array, which can only be a JSON patch.
fn patch_type(named: &str, body: &[u8]) -> Result<&'static str, Refusal> {
    let named = match named {
        "" if body.trim_ascii_start().starts_with(b"[") => JSON_PATCH,
        "" => MERGE_PATCH,
        named => named,
    };
    let known = [JSON_PATCH, STRATEGIC_PATCH, MERGE_PATCH].into_iter().find(|known| *known == named);
    known.ok_or_else(|| {
        let other: String = named.chars().take(100).collect();
        let why = format!("patch type {other} is not supported for argocd-agent principals");
        Refusal::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "go_principal", why)
    })
}

#[cfg(test)]
mod tests {
    use tiphys_model::api_request::{ApiRequest, Target};

    use super::*;

    fn request(method: &str, parts: [&str; 6]) -> ResourceRequest {
        let [group, version, namespace, resource, name, subresource] = parts.map(str::to_owned);
        let method = method.to_owned();
        ResourceRequest {
            method,
            group,
            version,
            namespace,
            resource,
            name,
            subresource,
            ..Default::default()
        }
    }

    #[test]
    fn resource_request_becomes_api_path() {
        for (parts, path) in [
            (["", "", "", "", "", ""], "/apis"),
            (["", "v1", "", "", "", ""], "/api/v1"),
            (["apps", "v1", "", "", "", ""], "/apis/apps/v1"),
            (["", "v1", "a", "pods", "b", ""], "/api/v1/namespaces/a/pods/b"),
            (
                ["apps", "v1", "a", "deployments", "b", "scale"],
                "/apis/apps/v1/namespaces/a/deployments/b/scale",
            ),
            (["", "v1", "", "nodes", "", ""], "/api/v1/nodes"),
            (["", "v1", "a", "namespaces", "a", ""], "/api/v1/namespaces/a"),
            (
                ["rbac.authorization.k8s.io", "v1", "", "clusterroles", "system:node", ""],
                "/apis/rbac.authorization.k8s.io/v1/clusterroles/system:node",
            ),
        ] {
            let asking = read(&request("GET", parts)).unwrap();
            assert_eq!(asking, ApiCall::of_path(path));
            let read = ApiRequest::parse(&Method::GET, path, None).unwrap();
            if let Target::Resource(read) = read.target {
                assert_eq!((read.resource.as_str(), read.name.as_str()), (parts[3], parts[4]));
            }
        }
    }

    #[test]
    fn ambiguous_path_part_is_refused() {
        for parts in [
            ["", "v1", "a", "pods", "..", ""],
            ["", "v1", "a", "pods", "b/exec", ""],
            ["", "v1", "a", "pods", "b%2fexec", ""],
            ["", "v1", "a", "pods", "b?watch=1", ""],
            ["", "v1", "a", "pods", "b", "exec?x#"],
            ["..", "v1", "a", "pods", "b", ""],
            ["", "", "a", "pods", "b", ""],
            ["", "v1", "a", "", "b", ""],
            ["", "v1", "a", "pods", "", "log"],
            ["", "v1", "a", "", "", ""],
            ["", "v1\r\n", "a", "pods", "b", ""],
        ] {
            assert_eq!(read(&request("GET", parts)).expect_err(&format!("{parts:?}")).code, 400);
        }
        assert_eq!(read(&request("TRACE", ["", "v1", "a", "pods", "b", ""])).unwrap_err().code, 405);
        let mut broken = request("POST", ["", "v1", "a", "pods", "", ""]);
        broken.body = "%".to_owned();
        assert_eq!(read(&broken).unwrap_err().code, 400);
        broken.body.clear();
        broken.params.insert("labelSelector".to_owned(), "x".repeat(QUERY));
        assert_eq!(read(&broken).unwrap_err().code, 400);
    }

    #[test]
    fn patch_type_and_query_are_translated() {
        let mut patch = request("PATCH", ["", "v1", "a", "pods", "b", ""]);
        let read_type = |patch: &ResourceRequest| read(patch).map(|asking| asking.content_type.unwrap());
        patch.set_body(b"{}");
        assert_eq!(read_type(&patch), Ok(MERGE_PATCH));
        patch.set_body(b" [{}]");
        assert_eq!(read_type(&patch), Ok(JSON_PATCH));
        for known in [JSON_PATCH, MERGE_PATCH, STRATEGIC_PATCH] {
            patch.params = [(PATCH_TYPE.to_owned(), known.to_owned())].into();
            assert_eq!(read_type(&patch), Ok(known));
        }
        patch.params = [(PATCH_TYPE.to_owned(), "text/html".to_owned())].into();
        assert_eq!(read_type(&patch).unwrap_err().code, 415);
        patch.params = [("field Manager", "a&b=c"), ("dryRun", "All")]
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into();
        assert_eq!(read(&patch).unwrap().query.unwrap(), "dryRun=All&field%20Manager=a%26b%3Dc");
    }
}
