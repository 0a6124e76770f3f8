//! Rewrites cluster names and URLs in AppProjects from those of one Argo CD to those of another. Pure.
//!
//! The control plane calls a cluster `edge-1` or `https://…?agentName=edge-1`, and the cluster calls itself
//! `in-cluster`. Rules must allow, deny and freeze the same on both sides, so patterns are matched as Argo CD matches
//! them. Rules about other clusters are removed.

use serde_json::{Map, Value, json};
use tiphys_core::model::AgentName;
use tiphys_core::model::argocd::{IN_CLUSTER, IN_CLUSTER_SERVER};
use tiphys_core::process::options::{NamePattern, glob_matches};

/// Matches no cluster and denies every one. Argo CD refuses the shorter `!*`.
const NO_CLUSTER: &str = "!?*";
const ANY: &str = "*";

/// Names and server URLs of a cluster in one Argo CD.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterNames {
    /// The first name is written into projects; the others are only matched.
    pub names: Vec<String>,
    /// The URL that is written into projects.
    pub server: Option<String>,
    /// URLs that are only matched.
    pub other_servers: Vec<String>,
    /// The cluster's agent, if this is the control plane's Argo CD.
    pub agent: Option<AgentName>,
    /// The AppProjects that the cluster belongs to. Others may use it unless they permit only such clusters.
    pub projects: Vec<String>,
    /// The cluster in which the Argo CD runs. A cluster Secret there can give it another name or URL, so only `*` always
    /// matches it.
    pub is_own: bool,
    /// Applications may also name it `in-cluster`, so sync windows and service accounts for this name apply to it.
    pub is_called_in_cluster: bool,
    /// Its names before a cluster Secret was changed or deleted, perhaps by mistake. They restrict, but allow nothing.
    pub former: Vec<Self>,
}

/// Result of matching a pattern with a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Match {
    No,
    Yes,
    Denied,
}

impl Match {
    fn of(pattern: &str, matches: impl Fn(&str) -> bool) -> Self {
        match pattern.strip_prefix('!') {
            Some(denied) if matches(denied) => Self::Denied,
            // In Argo CD, `!a` allows every cluster except `a`.
            Some(_) => Self::Yes,
            None if matches(pattern) => Self::Yes,
            None => Self::No,
        }
    }
}

impl ClusterNames {
    /// The cluster in which an Argo CD runs.
    pub fn in_cluster() -> Self {
        Self {
            names: vec![IN_CLUSTER.to_owned()],
            server: Some(IN_CLUSTER_SERVER.to_owned()),
            is_own: true,
            ..Self::default()
        }
    }

    /// Adds what another cluster Secret says of the same cluster.
    #[must_use]
    pub(crate) fn with(mut self, other: Self) -> Self {
        for name in other.names {
            if !self.names.contains(&name) {
                self.names.push(name);
            }
        }
        match &self.server {
            None => self.server = other.server,
            Some(own) => self.other_servers.extend(other.server.filter(|server| server != own)),
        }
        self.other_servers.extend(other.other_servers);
        self.projects.extend(other.projects);
        self
    }

    /// The names for rules that restrict.
    fn with_former(&self) -> Self {
        self.former.iter().cloned().fold(self.clone(), Self::with)
    }

    fn servers(&self) -> impl Iterator<Item = &String> {
        self.server.iter().chain(&self.other_servers)
    }

    /// The name to write into projects.
    pub fn name(&self) -> &str {
        self.names.first().map(String::as_str).unwrap_or_default()
    }

    /// True if an Application's destination names this cluster. Argo CD compares server URLs without slashes at the end.
    pub(crate) fn is_meant_by(&self, destination: &Value) -> bool {
        let (name, server) = (text(destination, "name"), text(destination, "server").trim_end_matches('/'));
        (name.is_empty() || self.names.iter().any(|own| own == name))
            && (server.is_empty() || self.servers().any(|own| own.trim_end_matches('/') == server))
    }

    fn match_name(&self, pattern: &str) -> Match {
        Match::of(pattern, |pattern| self.names.iter().any(|name| glob_matches(pattern, name)))
    }

    fn matches_server(&self, pattern: &str) -> bool {
        let is_agent = |agent: &AgentName| {
            agent_in_url(pattern)
                .is_some_and(|name| NamePattern::new(&name).is_ok_and(|name| name.matches(agent.as_str())))
        };
        pattern == ANY
            || self.servers().any(|server| glob_matches(pattern, server))
            // The URL may name another host than the cluster Secret.
            || self.agent.as_ref().is_some_and(is_agent)
    }

    fn match_server(&self, pattern: &str) -> Match {
        match Match::of(pattern, |pattern| self.matches_server(pattern)) {
            Match::Yes if pattern.starts_with('!') && self.server.is_none() => Match::No,
            found => found,
        }
    }

    /// True if a sync window names the cluster. A leading `!` does not deny here.
    fn is_in_window(&self, pattern: &str) -> bool {
        self.matches_server(pattern) || self.names.iter().any(|name| glob_matches(pattern, name))
    }

    fn match_destination(&self, destination: &Value) -> (Match, Match) {
        (self.match_name(text(destination, "name")), self.match_server(text(destination, "server")))
    }

    pub(crate) fn is_destination(&self, destination: &Value) -> bool {
        let (name, server) = self.match_destination(destination);
        name == Match::Yes || server == Match::Yes
    }

    /// True if a project's destination denies all namespaces of this cluster.
    pub(crate) fn is_denied(&self, destination: &Value) -> bool {
        let (name, server) = self.with_former().match_destination(destination);
        let is_everywhere = ["", ANY].contains(&text(destination, "namespace"));
        is_everywhere
            && matches!(
                (name, server),
                (Match::Denied, Match::No | Match::Denied) | (Match::No, Match::Denied)
            )
    }
}

/// Rewrites a project's spec for another Argo CD. The cluster named `from` in it is named `to` there; rules about other
/// clusters are removed.
pub fn translate(spec: &mut Map<String, Value>, from: &ClusterNames, to: &ClusterNames) {
    if spec.contains_key("destinations") {
        let kept =
            take(spec, "destinations").into_iter().filter_map(|it| destination(it, from, to)).collect();
        spec.insert("destinations".to_owned(), Value::Array(kept));
    }
    let known = from.with_former();
    let called = from.is_called_in_cluster.then(|| known.clone().with(ClusterNames::in_cluster()));
    let called = called.as_ref().unwrap_or(&known);
    let windows = take(spec, "syncWindows");
    let is_allowing = |window: &Value| text(window, "kind") == "allow";
    // The times allowed for `in-cluster` or a former name must not extend those that the project allows for this cluster.
    let has_own_times = windows.iter().any(|window| {
        is_allowing(window) && strings(window, "clusters").iter().any(|pattern| from.is_in_window(pattern))
    });
    let windows = windows.into_iter().filter_map(|window| {
        let names = if has_own_times && is_allowing(&window) { from } else { called };
        sync_window(window, names, to)
    });
    // The first service account that matches counts, so those for `in-cluster` come last.
    let (own, others): (Vec<_>, Vec<_>) = take(spec, "destinationServiceAccounts")
        .into_iter()
        .partition(|account| known.matches_server(text(account, "server")));
    let accounts = own.into_iter().chain(others).filter_map(|account| service_account(account, called, to));
    for (field, kept) in
        [("syncWindows", windows.collect()), ("destinationServiceAccounts", accounts.collect::<Vec<_>>())]
    {
        if !kept.is_empty() {
            spec.insert(field.to_owned(), Value::Array(kept));
        }
    }
    // Only the control plane knows which clusters are reserved for a project.
    spec.remove("permitOnlyProjectScopedClusters");
}

fn take(spec: &mut Map<String, Value>, field: &str) -> Vec<Value> {
    match spec.remove(field) {
        Some(Value::Array(items)) => items,
        _ => Vec::new(),
    }
}

fn destination(mut destination: Value, from: &ClusterNames, to: &ClusterNames) -> Option<Value> {
    let is_denial = ["name", "server", "namespace"].iter().any(|it| text(&destination, it).starts_with('!'));
    let from = if is_denial { &from.with_former() } else { from };
    let (name, server) = from.match_destination(&destination);
    if (name, server) == (Match::No, Match::No) {
        return None;
    }
    // In Argo CD a denied namespace overrules other destinations if the server matches, but in older versions not if only the
    // name does. So a server must not be added to such a rule.
    let is_exact = text(&destination, "namespace").starts_with('!');
    let is_plain = !is_exact && name != Match::Denied && server != Match::Denied;
    let fields = destination.as_object_mut()?;
    let mut write = |field: &str, found: Match, known: Option<&str>| {
        let value = match found {
            Match::Denied => Some(NO_CLUSTER),
            Match::No if !is_plain => None,
            // No second field matches if the cluster has another name or URL there.
            Match::Yes if !is_plain && to.is_own => Some(ANY),
            Match::No | Match::Yes => known,
        };
        match value {
            Some(value) => _ = fields.insert(field.to_owned(), json!(value)),
            None => _ = fields.remove(field),
        }
    };
    write("name", name, Some(to.name()));
    write("server", server, to.server.as_deref());
    Some(destination)
}

/// A window applies if its applications, clusters or namespaces match; with `andOperator`, if all of them do.
fn sync_window(mut window: Value, from: &ClusterNames, to: &ClusterNames) -> Option<Value> {
    let clusters = strings(&window, "clusters");
    if clusters.is_empty() {
        return Some(window);
    }
    let found =
        clusters.iter().find(|pattern| from.is_in_window(pattern)).map(|pattern| (*pattern).to_owned());
    let is_all_needed = window.get("andOperator") == Some(&Value::Bool(true));
    let has_others =
        !strings(&window, "applications").is_empty() || !strings(&window, "namespaces").is_empty();
    let fields = window.as_object_mut()?;
    match found {
        Some(pattern) => {
            let name = if pattern == ANY { ANY } else { to.name() };
            fields.insert("clusters".to_owned(), json!([name]));
        }
        None if is_all_needed || !has_others => return None,
        None => _ = fields.remove("clusters"),
    }
    Some(window)
}

fn service_account(mut account: Value, from: &ClusterNames, to: &ClusterNames) -> Option<Value> {
    let server = text(&account, "server");
    if !from.matches_server(server) {
        return None;
    }
    if server != ANY {
        let server = if to.is_own { ANY } else { to.server.as_deref()? };
        account.as_object_mut()?.insert("server".to_owned(), json!(server));
    }
    Some(account)
}

fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value.get(field).and_then(Value::as_str).unwrap_or_default()
}

fn strings<'a>(value: &'a Value, field: &str) -> Vec<&'a str> {
    value.get(field).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str).collect()
}

/// The `agentName` in the query of a resource proxy's URL.
fn agent_in_url(server: &str) -> Option<String> {
    let uri: http::Uri = server.parse().ok()?;
    uri.query()?
        .split('&')
        .find_map(|pair| pair.strip_prefix("agentName="))
        .filter(|name| !name.is_empty())
        .map(|name| name.replace("%2A", "*").replace("%2a", "*"))
}

#[cfg(test)]
mod tests;
