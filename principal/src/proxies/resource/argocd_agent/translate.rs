//! Translates API requests to events for argocd-agent, and its answers back, without I/O.
//!
//! argocd-agent supports only a part of the API, and ignores parameters that it does not know. Requests that it would
//! misunderstand are refused here.

use std::collections::BTreeMap;

use http::{Method, StatusCode};
use serde_json::{Map, Value, json};
use tiphys_model::api_request::{ApiRequest, ResourcePath, Target};
use tiphys_model::event::{ResourceRequest, ResourceResponse};
use tiphys_net::http::refusal::Refusal;

use super::super::bad_request;

/// The Kubernetes version that clients are told, because argocd-agent cannot be asked for the real one. argocd-agent's
/// principal returns the same.
const VERSION: &str = "1.28.5+argocd-agent";
const JSON: &str = "application/json";
const JSON_PATCH: &str = "application/json-patch+json";
const MERGE_PATCH: &str = "application/merge-patch+json";
const STRATEGIC_PATCH: &str = "application/strategic-merge-patch+json";
/// The fields of `DeleteOptions` that clients may give in the query instead of the body.
const DELETE_OPTIONS: [&str; 4] = ["dryRun", "gracePeriodSeconds", "orphanDependents", "propagationPolicy"];
/// The parameter of an event that tells argocd-agent the content type of a patch to a subresource.
const PATCH_TYPE: &str = "content-type";

/// An API request as it is sent to argocd-agent, with the way in which its answer is converted for the client.
#[derive(Debug, PartialEq)]
pub(super) struct AgentRequest {
    pub(super) request: ResourceRequest,
    pub(super) form: Form,
}

/// How the answer of argocd-agent is converted for the client: not at all, or from the agent's list of all API groups into the
/// discovery document of `/api` or of `/apis`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// The client gets the answer unchanged.
    AsItIs,
    /// The agent sends all API groups, and the client gets the versions of the core group, as `/api` has them.
    CoreVersions,
    /// The agent sends all API groups, and the client gets all except the core group, as `/apis` has them.
    Groups,
}

/// Translates the method, path and query of an API request into a request for argocd-agent. The body is added later.
///
/// # Errors
/// A refusal if argocd-agent does not support the request.
pub(super) fn plan(
    method: &Method,
    asked: &ApiRequest,
    query: Option<&str>,
    content_type: Option<&str>,
) -> Result<AgentRequest, Refusal> {
    let mut request = ResourceRequest { method: method.to_string(), ..ResourceRequest::default() };
    let path = match &asked.target {
        Target::Resource(path) => path,
        Target::Other { path } => return discovery(method, path, request),
    };
    request.params = parameters(query)?;
    if request.params.contains_key(PATCH_TYPE) {
        let why = "the query has a parameter content-type, which the agent would take for a header";
        return Err(bad_request(why));
    }

    let media_type = content_type.map(|text| text.split(';').next().unwrap_or_default().trim());
    check_support(method, asked, path, media_type, &mut request.params)?;

    let ResourcePath { group, version, mut namespace, resource, name, subresource } = path.clone();
    // In the API's paths, a Namespace is its own namespace. argocd-agent would look for it inside that namespace.
    if resource == "namespaces" {
        namespace.clear();
    }
    let request = ResourceRequest { namespace, name, subresource, group, version, resource, ..request };
    Ok(AgentRequest { request, form: Form::AsItIs })
}

/// Refuses a request for a resource unless argocd-agent would carry it out correctly. For a patch of a subresource, this
/// also adds the type of the patch to `params`.
///
/// argocd-agent ignores `dryRun` on subresources, so such requests are refused: it would really make the change.
fn check_support(
    method: &Method,
    asked: &ApiRequest,
    path: &ResourcePath,
    media_type: Option<&str>,
    params: &mut BTreeMap<String, String>,
) -> Result<(), Refusal> {
    if asked.long_running {
        return Err(unsupported_request(asked, "it cannot stream an answer"));
    }
    let is_dry_run = params.contains_key("dryRun");
    let is_subresource = !path.subresource.is_empty();
    match (method.as_str(), asked.verb) {
        ("GET", "get") => Ok(()),
        ("GET", "list") if path.resource == "events" => Ok(()),
        ("GET", "list") => Err(unsupported_request(asked, "it lists only events")),
        ("POST", "create") if path.name.is_empty() || (is_subresource && !is_dry_run) => {
            require_media_type(media_type.or(Some(JSON)), JSON)
        }
        ("PATCH", "patch") if !is_subresource => require_media_type(media_type, MERGE_PATCH),
        ("PATCH", "patch") if !is_dry_run => match media_type {
            Some(patch_type @ (JSON_PATCH | MERGE_PATCH | STRATEGIC_PATCH)) => {
                params.insert(PATCH_TYPE.to_owned(), patch_type.to_owned());
                Ok(())
            }
            other => {
                Err(unsupported_media_type(other, "application/{json,merge,strategic-merge}-patch+json"))
            }
        },
        ("DELETE", "delete") if !is_subresource => require_media_type(media_type.or(Some(JSON)), JSON),
        _ if is_dry_run => Err(unsupported_request(asked, "it would ignore the dry run and make the change")),
        _ => Err(unsupported_request(asked, "it does not support this request")),
    }
}

fn require_media_type(given: Option<&str>, supported: &str) -> Result<(), Refusal> {
    if given == Some(supported) { Ok(()) } else { Err(unsupported_media_type(given, supported)) }
}

/// Returns the JSON with which the principal itself answers a request for `/version` of a cluster with argocd-agent. The version
/// in it is a constant, and not that of the cluster.
pub(super) fn version() -> String {
    let version = json!({
        "major": "1", "minor": "28", "gitVersion": VERSION, "gitCommit": "", "gitTreeState": "",
        "buildDate": "", "goVersion": "", "compiler": "", "platform": "",
    });
    version.to_string()
}

/// Translates a request for one of the API's discovery documents, below `/api` or `/apis`. Refuses any other path.
fn discovery(method: &Method, path: &str, mut request: ResourceRequest) -> Result<AgentRequest, Refusal> {
    if method != Method::GET {
        return Err(unsupported_path(path));
    }
    let parts: Vec<&str> = path.split('/').skip(1).collect();
    let (form, group, version) = match parts.as_slice() {
        ["api"] => (Form::CoreVersions, "", ""),
        ["apis"] => (Form::Groups, "", ""),
        ["api", version] => (Form::AsItIs, "", *version),
        ["apis", group, version] => (Form::AsItIs, *group, *version),
        _ => return Err(unsupported_path(path)),
    };
    request.group = group.to_owned();
    request.version = version.to_owned();
    Ok(AgentRequest { request, form })
}

impl AgentRequest {
    /// Adds the client's body to the request. For a deletion, the options in the query are moved into the body.
    ///
    /// # Errors
    /// A refusal if the options of a deletion are not valid JSON.
    pub(super) fn take_body(&mut self, bytes: &[u8]) -> Result<(), Refusal> {
        if self.request.method != "DELETE" {
            self.request.set_body(bytes);
            return Ok(());
        }
        // For a deletion, argocd-agent needs a body, and reads options only from there.
        let mut options = match bytes {
            [] => Map::new(),
            bytes => serde_json::from_slice(bytes)
                .map_err(|error| bad_request(format!("the body is not a valid DeleteOptions: {error}")))?,
        };
        for name in DELETE_OPTIONS {
            let Some(text) = self.request.params.remove(name) else { continue };
            let value = match name {
                "dryRun" => json!([text]),
                "propagationPolicy" => json!(text),
                // The other options are a number and a boolean.
                _ => serde_json::from_str(&text).map_err(|error| bad_request(format!("{name}: {error}")))?,
            };
            options.insert(name.to_owned(), value);
        }
        self.request.set_body(Value::Object(options).to_string().as_bytes());
        Ok(())
    }
}

/// Returns the decoded parameters of a query by name. If a name is repeated, its first value counts.
pub(super) fn parameters(query: Option<&str>) -> Result<BTreeMap<String, String>, Refusal> {
    // Of equal names, the map keeps the one that is added last.
    Ok(pairs(query)?.into_iter().rev().collect())
}

/// Returns the decoded names and values of a query, in their order.
pub(super) fn pairs(query: Option<&str>) -> Result<Vec<(String, String)>, Refusal> {
    let query = query.unwrap_or_default();
    // The parser would silently replace bytes that are not UTF-8.
    if percent_encoding::percent_decode_str(query).decode_utf8().is_err() {
        return Err(bad_request("the query is not properly encoded"));
    }
    Ok(form_urlencoded::parse(query.as_bytes()).into_owned().collect())
}

/// Reads a boolean parameter like Kubernetes: only `0` and `false` are false.
pub(super) fn is_on(value: &str) -> bool {
    value != "0" && !value.eq_ignore_ascii_case("false")
}

/// Converts the answer of argocd-agent into the HTTP status and JSON body for the client. If the agent has sent no body, the
/// client gets a Kubernetes `Status` object instead.
pub(super) fn answer(form: Form, response: ResourceResponse, asked: &ApiRequest) -> (StatusCode, String) {
    let ResourceResponse { status, resource, .. } = response;
    let code = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
    if !code.is_success() {
        // Codes below 400 would not be taken for an error.
        let code = if code.as_u16() < 400 { StatusCode::BAD_GATEWAY } else { code };
        if !resource.is_empty() {
            return (code, resource);
        }
        let why = format!(
            "the cluster's argocd-agent answered {} with {status} and without a reason: see its log. It passes only \
             requests for resources that belong to an application",
            asked.verb
        );
        return (code, Refusal::new(code, "agent_error", why).status().to_string());
    }
    if resource.is_empty() {
        let done =
            json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 200});
        return (StatusCode::OK, done.to_string());
    }
    if form == Form::AsItIs {
        return (code, resource);
    }
    match groups(form, &resource) {
        Ok(text) => (code, text),
        Err(error) => {
            let why = format!("the cluster's argocd-agent sent no valid list of groups: {error}");
            let refusal = Refusal::new(StatusCode::BAD_GATEWAY, "agent_error", why);
            (refusal.code, refusal.status().to_string())
        }
    }
}

/// Converts the agent's list of all API groups into the document of `/apis` or of `/api`, according to `form`. In the
/// agent's list, the core group is the one with an empty name.
fn groups(form: Form, text: &str) -> Result<String, serde_json::Error> {
    let mut list: Value = serde_json::from_str(text)?;
    let all = match list.get_mut("groups").map(Value::take) {
        Some(Value::Array(groups)) => groups,
        _ => Vec::new(),
    };
    let is_core = |group: &Value| group["name"].as_str().unwrap_or_default().is_empty();
    let (core, named): (Vec<_>, Vec<_>) = all.into_iter().partition(is_core);
    if form == Form::Groups {
        let list = json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": named});
        return Ok(list.to_string());
    }

    let mut versions = Vec::new();
    for entries in core.iter().filter_map(|group| group["versions"].as_array()) {
        versions.extend(entries.iter().map(|entry| &entry["version"]));
    }
    Ok(json!({"kind": "APIVersions", "versions": versions, "serverAddressByClientCIDRs": []}).to_string())
}

fn unsupported(code: StatusCode, what: &str, why: &str) -> Refusal {
    let message = format!(
        "{what}: the cluster has an argocd-agent, {why}; a Tiphys agent passes every request that its policy allows"
    );
    Refusal::new(code, "go_agent", message)
}

/// Returns the refusal for a request that argocd-agent cannot carry out. `why` continues the sentence about that agent.
pub(super) fn unsupported_request(asked: &ApiRequest, why: &str) -> Refusal {
    let what = match &asked.target {
        Target::Resource(path) if path.subresource.is_empty() => path.resource.clone(),
        Target::Resource(path) => format!("{}/{}", path.resource, path.subresource),
        Target::Other { path } => path.clone(),
    };
    let what = format!("{} {what}", asked.verb);
    unsupported(StatusCode::METHOD_NOT_ALLOWED, &what, &format!("and {why}"))
}

fn unsupported_media_type(media: Option<&str>, known: &str) -> Refusal {
    let media: String = media.unwrap_or("a body without Content-Type").chars().take(100).collect();
    unsupported(StatusCode::UNSUPPORTED_MEDIA_TYPE, &media, &format!("which accepts only {known} here"))
}

/// Returns the refusal for a path that argocd-agent does not serve. It has the status 404, because clients then assume that
/// the API server lacks the path, and continue.
fn unsupported_path(path: &str) -> Refusal {
    let path: String = path.chars().take(100).collect();
    unsupported(StatusCode::NOT_FOUND, &path, "which does not support this path")
}

#[cfg(test)]
mod tests;
