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

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiRequest {
    /// `get`, `list`, `watch`, `create`, `update`, `patch`, `delete`, `deletecollection` or `proxy`; for a path without
    /// a resource, the method in lower case.
    pub verb: &'static str,
    pub target: Target,
    /// The response has no fixed end, as for watches, followed logs and `exec`.
    pub long_running: bool,
    /// The API server stores nothing.
    pub dry_run: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// One resource, or all of a kind.
    Resource(ResourcePath),
    /// Any other path, such as `/version`.
    Other {
        /// Decoded, without a trailing slash.
        path: String,
    },
}

/// Absent parts are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResourcePath {
    /// API group; empty for the core group.
    pub group: String,
    pub version: String,
    pub namespace: String,
    /// Plural name, such as `pods`.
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
    /// A percent sign without two hexadecimal digits, or bytes that are not UTF-8.
    #[error("the path is not properly encoded")]
    Encoding,
    /// A segment that servers interpret in different ways.
    #[error("ambiguous path: {0}")]
    Ambiguous(&'static str),
}

impl ApiRequest {
    /// Takes path and query as sent, still percent-encoded.
    pub fn parse(method: &Method, path: &str, query: Option<&str>) -> Result<Self, Invalid> {
        let (mut verb, plain) = match *method {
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
                return Ok(Self { verb: plain, target, long_running: false, dry_run: false });
            }
        };
        let parts = match parts {
            // Kubernetes' deprecated form of a watch.
            ["watch", rest @ ..] if verb == "get" && !rest.is_empty() => {
                verb = "watch";
                rest
            }
            ["watch", ..] => return Err(Invalid::Ambiguous("watch as a resource")),
            // Kubernetes' own APIs no longer have such paths, but aggregated APIs may.
            ["proxy", rest @ ..] if !rest.is_empty() => {
                verb = "proxy";
                rest
            }
            ["proxy"] => return Err(Invalid::Ambiguous("proxy as a resource")),
            parts => parts,
        };
        let (namespace, parts) = match parts {
            ["namespaces", namespace, third, ..] if !NAMESPACE_SUBRESOURCES.contains(third) => {
                (*namespace, &parts[2..])
            }
            ["namespaces", namespace, ..] => (*namespace, parts),
            parts => ("", parts),
        };
        let part = |index: usize| parts.get(index).copied().unwrap_or_default().to_owned();
        let path = ResourcePath {
            group: group.to_owned(),
            version: version.to_owned(),
            namespace: namespace.to_owned(),
            resource: part(0),
            name: part(1),
            // After the verb `proxy`, the rest is a path on the proxied server.
            subresource: if verb == "proxy" { String::new() } else { part(2) },
        };
        // WebSocket clients start these with GET. The verb `create` keeps users who may only read pods from running
        // commands.
        if verb == "get" && EXEC_SUBRESOURCES.contains(&path.subresource.as_str()) {
            verb = "create";
        }
        if path.name.is_empty() {
            verb = match verb {
                "get" if flag(query, "watch") => "watch",
                "get" => "list",
                "delete" => "deletecollection",
                verb => verb,
            };
        }
        let follows = path.subresource == "log" && flag(query, "follow");
        let long_running = matches!(verb, "watch" | "proxy")
            || follows
            || STREAMING_SUBRESOURCES.contains(&path.subresource.as_str());
        let dry_run = pairs(query).any(|pair| pair == ("dryRun", "All"));
        Ok(Self { verb, target: Target::Resource(path), long_running, dry_run })
    }

    /// False also for requests that open a connection into a pod or service.
    pub fn is_read_only(&self) -> bool {
        match &self.target {
            // Commands and servers in the pod can do anything.
            Target::Resource(path) if STREAMING_SUBRESOURCES.contains(&path.subresource.as_str()) => false,
            // These are queries, although they use POST.
            Target::Resource(path) if self.verb == "create" => {
                matches!(path.group.as_str(), "authorization.k8s.io" | "authentication.k8s.io")
                    && path.resource.starts_with("self")
            }
            Target::Resource(_) => ["get", "list", "watch"].contains(&self.verb),
            Target::Other { .. } => ["get", "head", "options"].contains(&self.verb),
        }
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

/// The parameters, still encoded. Go ignores pairs that contain a semicolon.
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
