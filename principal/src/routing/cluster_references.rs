//! Rewrites cluster names and URLs in AppProjects from those of one Argo CD to those of another. Pure.
//!
//! The control plane calls a cluster `edge-1` or `https://…?agentName=edge-1`, and the cluster calls itself
//! `in-cluster`. Rules must allow, deny and freeze the same on both sides, so patterns are matched as Argo CD matches
//! them. Rules about other clusters are removed.

use serde_json::{Map, Value, json};
use tiphys_model::AgentName;
use tiphys_model::argocd::{Destination, IN_CLUSTER, IN_CLUSTER_SERVER, SyncWindow};
use tiphys_model::pattern::{glob_matches, name_matches};

/// The pattern that allows no cluster and denies every one. Argo CD refuses the shorter `!*`.
const NO_CLUSTER: &str = "!?*";
const ANY: &str = "*";

/// Names and server URLs of a cluster in one Argo CD.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterNames {
    /// The cluster's names. The first is written into AppProjects, and the others are only matched against their patterns.
    pub names: Vec<String>,
    /// The URL that is written into AppProjects.
    pub server: Option<String>,
    /// Further URLs, which are only matched against the patterns of AppProjects.
    pub other_servers: Vec<String>,
    /// The cluster's agent, if these are the names in the control plane's Argo CD.
    pub agent: Option<AgentName>,
    /// The AppProject that the cluster is scoped to. Others may use it too, unless they permit only scoped clusters.
    pub project: Option<String>,
    /// Whether this is the cluster in which that Argo CD runs. A cluster Secret there can give it another name or URL, so
    /// only `*` always matches it.
    pub is_own: bool,
    /// Whether Applications also call the cluster `in-cluster`, so that sync windows and service accounts for that name
    /// apply to it.
    pub is_called_in_cluster: bool,
    /// The cluster's names before a cluster Secret was changed or deleted, perhaps by mistake. Rules about these names still
    /// restrict the cluster, but allow nothing.
    pub former: Vec<Self>,
}

/// The result of matching a cluster with a pattern in an AppProject's destination: the pattern does not concern the cluster,
/// allows it, or denies it with a leading `!`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Match {
    No,
    Yes,
    /// The pattern begins with `!`, and its rest matches the cluster.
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
    /// Returns the names that an Argo CD has by default for the cluster in which it runs.
    pub fn in_cluster() -> Self {
        Self {
            names: vec![IN_CLUSTER.to_owned()],
            server: Some(IN_CLUSTER_SERVER.to_owned()),
            is_own: true,
            ..Self::default()
        }
    }

    /// Adds further names and URLs of the same cluster, such as its former ones, or those in its own Argo CD.
    #[must_use]
    pub(crate) fn with_aliases(mut self, other: Self) -> Self {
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
        self
    }

    /// Returns the present and the former names together, for the rules that restrict a cluster.
    pub(super) fn with_former(&self) -> Self {
        self.former.iter().cloned().fold(self.clone(), Self::with_aliases)
    }

    fn servers(&self) -> impl Iterator<Item = &String> {
        self.server.iter().chain(&self.other_servers)
    }

    /// Returns each way in which a destination can name the cluster: the field `name` or `server`, and its value.
    pub(crate) fn as_destination_fields(&self) -> impl Iterator<Item = (&'static str, &String)> {
        let names = self.names.iter().map(|name| ("name", name));
        names.chain(self.servers().map(|server| ("server", server)))
    }

    /// Returns the [`trimmed_cluster_text`](super::mapping::trimmed_cluster_text) of each destination that names the cluster.
    pub(crate) fn trimmed_texts(&self) -> Vec<&str> {
        self.as_destination_fields().map(|(_, text)| text.trim_end_matches('/')).collect()
    }

    /// Returns the name that is written into AppProjects.
    pub fn name(&self) -> &str {
        self.names.first().map(String::as_str).unwrap_or_default()
    }

    /// Returns true if an Application's destination names this cluster, or none at all. Like Argo CD, this ignores slashes
    /// at the end of URLs.
    pub(crate) fn is_meant_by(&self, destination: &Value) -> bool {
        let destination = Destination::new(destination);
        let name = destination.name();
        let server = destination.server().trim_end_matches('/');
        (name.is_empty() || self.names.iter().any(|own| own == name))
            && (server.is_empty() || self.servers().any(|own| own.trim_end_matches('/') == server))
    }

    fn match_name(&self, pattern: &str) -> Match {
        Match::of(pattern, |pattern| self.names.iter().any(|name| glob_matches(pattern, name)))
    }

    /// Returns true if a pattern matches one of the cluster's URLs, or is a URL of the resource proxy for its agent.
    pub(super) fn matches_server(&self, pattern: &str) -> bool {
        // Argo CD removes the slashes at the end of a cluster Secret's URL before it matches patterns.
        let is_match = |server: &String| {
            glob_matches(pattern, server)
                || (server.ends_with('/') && glob_matches(pattern, server.trim_end_matches('/')))
        };
        if pattern == ANY || self.servers().any(is_match) {
            return true;
        }
        // The pattern may name the resource proxy by another host than the cluster Secret does.
        let Some(agent) = &self.agent else { return false };
        let Some(agent_pattern) = agent_in_url(pattern) else { return false };
        name_matches(&agent_pattern, agent.as_str())
    }

    fn match_server(&self, pattern: &str) -> Match {
        match Match::of(pattern, |pattern| self.matches_server(pattern)) {
            // "Every URL except this one" does not allow a cluster whose URL is unknown.
            Match::Yes if pattern.starts_with('!') && self.server.is_none() => Match::No,
            found => found,
        }
    }

    /// Returns true if a pattern in a sync window's `clusters` matches the cluster. A leading `!` does not deny here.
    fn is_in_window(&self, pattern: &str) -> bool {
        self.matches_server(pattern) || self.names.iter().any(|name| glob_matches(pattern, name))
    }

    /// Returns how the name and how the server of an AppProject's destination match the cluster.
    fn match_destination(&self, destination: &Value) -> (Match, Match) {
        let destination = Destination::new(destination);
        (self.match_name(destination.name()), self.match_server(destination.server()))
    }

    /// Returns true if one destination of an AppProject allows this cluster, by a present name or URL. Another destination may
    /// still deny it.
    pub(crate) fn is_destination(&self, destination: &Value) -> bool {
        let (name, server) = self.match_destination(destination);
        name == Match::Yes || server == Match::Yes
    }

    /// Returns true if an AppProject's destination denies all namespaces of this cluster with `!`, by a present or former name
    /// or URL. A denial that names namespaces is left to the cluster's Argo CD.
    pub(crate) fn is_denied(&self, destination: &Value) -> bool {
        let (name, server) = self.with_former().match_destination(destination);
        let namespace = Destination::new(destination).namespace();
        let is_everywhere = namespace.is_empty() || namespace == ANY;
        match (name, server) {
            (Match::Denied, Match::No | Match::Denied) | (Match::No, Match::Denied) => is_everywhere,
            // In Argo CD, the server allows the destination's namespaces in spite of the name, which denies all others.
            (Match::Denied, Match::Yes) => namespace.is_empty(),
            (Match::Yes, _) | (Match::No, Match::No | Match::Yes) => false,
        }
    }
}

/// Rewrites an AppProject's spec for another Argo CD. Rules about the cluster with the names `from` get the names `to`,
/// and rules about other clusters are removed.
pub fn translate(spec: &mut Map<String, Value>, from: &ClusterNames, to: &ClusterNames) {
    if spec.contains_key("destinations") {
        let destinations = take(spec, "destinations").into_iter();
        let kept =
            destinations.filter_map(|destination| translate_destination(destination, from, to)).collect();
        spec.insert("destinations".to_owned(), Value::Array(kept));
    }

    // Sync windows and service accounts also apply by former names, and by `in-cluster` if Applications use that.
    let with_former = from.with_former();
    let mut all_names = with_former.clone();
    if from.is_called_in_cluster {
        all_names = all_names.with_aliases(ClusterNames::in_cluster());
    }
    let windows = translate_windows(take(spec, "syncWindows"), from, &all_names, to);
    let accounts = translate_accounts(take(spec, "destinationServiceAccounts"), &with_former, &all_names, to);
    if !windows.is_empty() {
        spec.insert("syncWindows".to_owned(), Value::Array(windows));
    }
    if !accounts.is_empty() {
        spec.insert("destinationServiceAccounts".to_owned(), Value::Array(accounts));
    }

    // Only the control plane knows which clusters are reserved for a project.
    spec.remove("permitOnlyProjectScopedClusters");
}

/// Removes a list from a spec, and returns its entries.
fn take(spec: &mut Map<String, Value>, field: &str) -> Vec<Value> {
    match spec.remove(field) {
        Some(Value::Array(items)) => items,
        _ => Vec::new(),
    }
}

/// Rewrites one destination of an AppProject to the names `to`, or returns `None` if it is not about the cluster `from`.
fn translate_destination(mut destination: Value, from: &ClusterNames, to: &ClusterNames) -> Option<Value> {
    let patterns = Destination::new(&destination);
    let denies_namespace = patterns.namespace().starts_with('!');
    let is_denial =
        denies_namespace || patterns.name().starts_with('!') || patterns.server().starts_with('!');
    let from = if is_denial { &from.with_former() } else { from };
    let (name, server) = from.match_destination(&destination);
    if name == Match::No && server == Match::No {
        return None;
    }

    // A rule that only allows gets both name and server. One that denies keeps only the fields that matched: in Argo CD a
    // denied namespace overrules other destinations if the server matches, but in older versions not if only the name does.
    let only_allows = !denies_namespace && name != Match::Denied && server != Match::Denied;
    let fields = destination.as_object_mut()?;
    for (field, found, translated) in
        [("name", name, Some(to.name())), ("server", server, to.server.as_deref())]
    {
        let pattern = match found {
            Match::Denied => Some(NO_CLUSTER),
            Match::No | Match::Yes if only_allows => translated,
            Match::No => None,
            // The cluster may have another name or URL in its own Argo CD, and no second field would match then.
            Match::Yes if to.is_own => Some(ANY),
            Match::Yes => translated,
        };
        match pattern {
            Some(pattern) => fields.insert(field.to_owned(), json!(pattern)),
            None => fields.remove(field),
        };
    }
    Some(destination)
}

/// Rewrites the sync windows that apply to a cluster by any of `all_names`, and drops the others.
///
/// If the project has windows that allow syncs for the cluster's `present` names, those for its other names are dropped
/// too: they must not extend the allowed times.
fn translate_windows(
    windows: Vec<Value>,
    present: &ClusterNames,
    all_names: &ClusterNames,
    to: &ClusterNames,
) -> Vec<Value> {
    let has_own_times = windows
        .iter()
        .map(SyncWindow::new)
        .any(|window| window.is_allow() && window.clusters().any(|pattern| present.is_in_window(pattern)));
    let translate = |window: Value| {
        let from = if has_own_times && SyncWindow::new(&window).is_allow() { present } else { all_names };
        translate_window(window, from, to)
    };
    windows.into_iter().filter_map(translate).collect()
}

/// Rewrites the `clusters` of a sync window to the name `to`, or returns `None` if it cannot apply to the cluster `from`.
///
/// A window applies if its applications, clusters or namespaces match. With `andOperator`, all of them have to.
fn translate_window(mut window: Value, from: &ClusterNames, to: &ClusterNames) -> Option<Value> {
    let view = SyncWindow::new(&window);
    if view.clusters().next().is_none() {
        return Some(window);
    }
    let matching = view.clusters().find(|pattern| from.is_in_window(pattern));
    let translated = matching.map(|pattern| if pattern == ANY { ANY } else { to.name() });
    let has_other_selectors = view.applications().next().is_some() || view.namespaces().next().is_some();
    let can_apply_without_cluster = has_other_selectors && !needs_all_selectors(view);

    let fields = window.as_object_mut()?;
    if let Some(name) = translated {
        fields.insert("clusters".to_owned(), json!([name]));
    } else if can_apply_without_cluster {
        fields.remove("clusters");
    } else {
        return None;
    }
    Some(window)
}

fn needs_all_selectors(window: SyncWindow<'_>) -> bool {
    window.json()["andOperator"] == true
}

/// Rewrites the service accounts that apply to a cluster by any of `all_names`, and drops the others.
///
/// Argo CD uses the first account that matches, so those for the cluster's `own` names come before those for `in-cluster`.
fn translate_accounts(
    accounts: Vec<Value>,
    own: &ClusterNames,
    all_names: &ClusterNames,
    to: &ClusterNames,
) -> Vec<Value> {
    let (first, last): (Vec<_>, Vec<_>) =
        accounts.into_iter().partition(|account| own.matches_server(Destination::new(account).server()));
    first.into_iter().chain(last).filter_map(|account| translate_account(account, all_names, to)).collect()
}

/// Rewrites the server of a destination service account, or returns `None` if it is not for the cluster `from`.
fn translate_account(mut account: Value, from: &ClusterNames, to: &ClusterNames) -> Option<Value> {
    let server = Destination::new(&account).server();
    if !from.matches_server(server) {
        return None;
    }
    if server != ANY {
        let server = if to.is_own { ANY } else { to.server.as_deref()? };
        account.as_object_mut()?.insert("server".to_owned(), json!(server));
    }
    Some(account)
}

/// Returns the pattern in the parameter `agentName` of a resource proxy's URL.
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
