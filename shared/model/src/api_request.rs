//! Parses the method and path of a request to a Kubernetes API server, as Kubernetes does.
//!
//! Ambiguous paths are refused: access rules are applied to the parsed request, so it must mean the same to the API
//! server.

use std::borrow::Cow;

use http::Method;

/// Subresources of a Namespace. Any other segment after its name is a resource in that namespace.
const NAMESPACE_SUBRESOURCES: [&str; 2] = ["status", "finalize"];
/// Subresources that give access to the processes of a pod, with any method.
const EXEC_SUBRESOURCES: [&str; 3] = ["attach", "exec", "portforward"];
/// Subresources whose connection stays open until one side closes it.
const STREAMING_SUBRESOURCES: [&str; 4] = ["attach", "exec", "portforward", "proxy"];

/// A request to an API server, in the terms in which RBAC describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiRequest {
    /// The Kubernetes verb: `get`, `list`, `watch`, `create`, `update`, `patch`, `delete`, `deletecollection` or `proxy`.
    /// For OPTIONS, and for a path without a resource, it is the HTTP method in lower case.
    pub verb: &'static str,
    pub target: Target,
    /// True if the response has no fixed end, as for watches, followed logs and `exec`.
    pub long_running: bool,
    /// True if a request about a resource has `dryRun=All` in its query, so that the API server stores nothing. A dry run
    /// that is only asked for in the body, as in `DeleteOptions`, is not seen.
    pub dry_run: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// The request is about one resource, or about all resources of a kind.
    Resource(ResourcePath),
    /// The request is for a path that names no resource, such as `/version`.
    Other {
        /// The path after percent-decoding, without a trailing slash.
        path: String,
    },
}

/// The parts of a path such as `/apis/apps/v1/namespaces/shop/deployments/web/scale`. Absent parts are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResourcePath {
    /// The API group, which is empty for the core group.
    pub group: String,
    pub version: String,
    pub namespace: String,
    /// The plural name of the resource, such as `pods`.
    pub resource: String,
    pub name: String,
    pub subresource: String,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Invalid {
    #[error("method {0} is not used by Kubernetes")]
    Method(String),
    #[error("the path does not begin with a slash")]
    NotAbsolute,
    /// The path has a percent sign without two hexadecimal digits, or decodes to bytes that are not UTF-8.
    #[error("the path is not properly encoded")]
    Encoding,
    /// The path has a segment that servers interpret in different ways.
    #[error("ambiguous path: {0}")]
    Ambiguous(&'static str),
}

impl ApiRequest {
    /// Finds the verb and the target of an HTTP request. `path` and `query` are as they were sent, still percent-encoded.
    pub fn parse(method: &Method, path: &str, query: Option<&str>) -> Result<Self, Invalid> {
        let (resource_verb, non_resource_verb) = match *method {
            Method::GET => ("get", "get"),
            Method::HEAD => ("get", "head"),
            Method::POST => ("create", "post"),
            Method::PUT => ("update", "put"),
            Method::PATCH => ("patch", "patch"),
            Method::DELETE => ("delete", "delete"),
            Method::OPTIONS => ("options", "options"),
            _ => return Err(Invalid::Method(method.as_str().chars().take(20).collect())),
        };

        let segments = segments(path)?;
        let parts: Vec<&str> = segments.iter().map(AsRef::as_ref).collect();
        let (group, version, parts) = match parts.as_slice() {
            ["api", version, rest @ ..] if !rest.is_empty() => ("", *version, rest),
            ["apis", group, version, rest @ ..] if !rest.is_empty() => (*group, *version, rest),
            _ => {
                let target = Target::Other { path: format!("/{}", parts.join("/")) };
                return Ok(Self { verb: non_resource_verb, target, long_running: false, dry_run: false });
            }
        };

        let (verb, parts) = take_verb_from_path(resource_verb, parts)?;
        let mut path = ResourcePath::from_segments(group, version, parts);
        if verb == "proxy" {
            // The segments after the name are a path on the proxied server, not a subresource.
            path.subresource.clear();
        }
        let verb = verb_for_resource(verb, &path, query);

        let follows_log = path.subresource == "log" && flag(query, "follow");
        let long_running = matches!(verb, "watch" | "proxy")
            || follows_log
            || STREAMING_SUBRESOURCES.contains(&path.subresource.as_str());
        let dry_run = pairs(query).any(|pair| pair == ("dryRun", "All"));
        Ok(Self { verb, target: Target::Resource(path), long_running, dry_run })
    }

    /// Returns true if the request cannot change anything. `exec`, `attach`, `portforward` and `proxy` never count as
    /// read-only, even with GET, and neither does a dry run of a write. A self review such as `SelfSubjectAccessReview` does,
    /// although it uses POST.
    pub fn is_read_only(&self) -> bool {
        match &self.target {
            // Commands and servers in the pod can do anything.
            Target::Resource(path) if STREAMING_SUBRESOURCES.contains(&path.subresource.as_str()) => false,
            // Self reviews, such as `SelfSubjectAccessReview`, only ask a question, although they use POST.
            Target::Resource(path) if self.verb == "create" => {
                matches!(path.group.as_str(), "authorization.k8s.io" | "authentication.k8s.io")
                    && path.resource.starts_with("self")
            }
            Target::Resource(_) => ["get", "list", "watch"].contains(&self.verb),
            Target::Other { .. } => ["get", "head", "options"].contains(&self.verb),
        }
    }
}

impl ResourcePath {
    /// Reads the segments that follow the API version: `namespaces/NAMESPACE` if any, then resource, name and subresource.
    fn from_segments(group: &str, version: &str, parts: &[&str]) -> Self {
        let (namespace, parts) = match parts {
            ["namespaces", namespace, third, ..] if !NAMESPACE_SUBRESOURCES.contains(third) => {
                (*namespace, &parts[2..])
            }
            // The resource is the Namespace itself.
            ["namespaces", namespace, ..] => (*namespace, parts),
            parts => ("", parts),
        };
        let part = |index: usize| parts.get(index).copied().unwrap_or_default().to_owned();
        Self {
            group: group.to_owned(),
            version: version.to_owned(),
            namespace: namespace.to_owned(),
            resource: part(0),
            name: part(1),
            subresource: part(2),
        }
    }
}

/// Handles the old forms of paths in which `watch` or `proxy` follows the API version. Returns that word, or else `verb`,
/// and the remaining segments.
fn take_verb_from_path<'a>(
    verb: &'static str,
    parts: &'a [&'a str],
) -> Result<(&'static str, &'a [&'a str]), Invalid> {
    match parts {
        // This is Kubernetes' deprecated form of a watch.
        ["watch", rest @ ..] if verb == "get" && !rest.is_empty() => Ok(("watch", rest)),
        ["watch", ..] => Err(Invalid::Ambiguous("watch as a resource")),
        // Kubernetes' own APIs no longer have such paths, but aggregated APIs may.
        ["proxy", rest @ ..] if !rest.is_empty() => Ok(("proxy", rest)),
        ["proxy"] => Err(Invalid::Ambiguous("proxy as a resource")),
        parts => Ok((verb, parts)),
    }
}

/// Refines the verb of an HTTP method by the resource that it is applied to. For example, `get` without a name is `list`.
fn verb_for_resource(verb: &'static str, path: &ResourcePath, query: Option<&str>) -> &'static str {
    let is_collection = path.name.is_empty();
    match verb {
        // WebSocket clients start these with GET. The verb `create` keeps users who may only read pods from running
        // commands.
        "get" if EXEC_SUBRESOURCES.contains(&path.subresource.as_str()) => "create",
        "get" if is_collection && flag(query, "watch") => "watch",
        "get" if is_collection => "list",
        "delete" if is_collection => "deletecollection",
        verb => verb,
    }
}

/// Splits and decodes a path. Ignores one trailing slash.
fn segments(path: &str) -> Result<Vec<Cow<'_, str>>, Invalid> {
    let path = path.strip_prefix('/').ok_or(Invalid::NotAbsolute)?;
    let path = path.strip_suffix('/').unwrap_or(path);
    if path.is_empty() {
        return Ok(Vec::new());
    }
    path.split('/').map(segment).collect()
}

/// Decodes one segment of a path, and refuses it if servers could interpret it in different ways.
fn segment(text: &str) -> Result<Cow<'_, str>, Invalid> {
    let decoded = decode(text)?;
    match decoded.as_ref() {
        "" => Err(Invalid::Ambiguous("an empty segment")),
        "." | ".." => Err(Invalid::Ambiguous("a segment of dots")),
        text if text.contains(['/', '\\']) => Err(Invalid::Ambiguous("an encoded slash")),
        text if text.contains('%') => Err(Invalid::Ambiguous("an encoded percent sign")),
        text if text.contains(char::is_control) => Err(Invalid::Ambiguous("a control character")),
        _ => Ok(decoded),
    }
}

/// Replaces percent-encoded bytes such as `%2F` by their characters.
fn decode(text: &str) -> Result<Cow<'_, str>, Invalid> {
    if !text.contains('%') {
        return Ok(Cow::Borrowed(text));
    }
    let digit =
        |byte: Option<u8>| byte.and_then(|byte| char::from(byte).to_digit(16)).ok_or(Invalid::Encoding);
    let mut bytes = text.bytes();
    let mut decoded = Vec::with_capacity(text.len());
    while let Some(byte) = bytes.next() {
        decoded.push(match byte {
            b'%' => (digit(bytes.next())? * 16 + digit(bytes.next())?) as u8,
            byte => byte,
        });
    }
    String::from_utf8(decoded).map(Cow::Owned).map_err(|_| Invalid::Encoding)
}

/// Returns the names and values of the query parameters, still encoded. Like Go, it ignores pairs with a semicolon.
fn pairs(query: Option<&str>) -> impl Iterator<Item = (&str, &str)> {
    let pairs = query.unwrap_or_default().split('&').filter(|pair| !pair.contains(';'));
    pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")))
}

/// Reads a boolean query parameter like Kubernetes: it is true if present, except for the values `0` and `false`. The
/// first occurrence counts.
fn flag(query: Option<&str>, name: &str) -> bool {
    let mut pairs = pairs(query);
    let value = pairs.find(|(key, _)| decode(key).is_ok_and(|key| key == name)).map(|(_, value)| value);
    value.is_some_and(|value| value != "0" && !value.eq_ignore_ascii_case("false"))
}

#[cfg(test)]
mod tests;
