//! Explains why a cluster cannot render an Application that the control plane's Argo CD could: it lacks credentials or a plugin.
//!
//! Only an Application whose status has such an error is looked at. Its team reads the result, which therefore names no Secret
//! of another project.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use tiphys_model::argocd::overlay::{Notice, NoticeText, Reported};
use tiphys_model::argocd::{CHILD_WARNING, COMPARISON_ERROR, label, normalize_git_url, project_of};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::text::joined;
use tiphys_model::{AgentName, Kind, Mode, Object};
use tiphys_sync::session::features::Feature;

use crate::fleet::sessions::Agent;
use crate::routing::mapping::Rule;
use crate::routing::repositories::{RepositorySecret, patch_with_project, source_urls, used_for};
use crate::sync::spec::inventory::Inventory;

/// Parts of the errors that Git, Helm and registries give without the right Secret, in lower case.
const ACCESS_ERRORS: [&str; 17] = [
    "failed to list refs",
    "failed to get git client",
    "authenticat",
    "authoriz",
    "credential",
    "forbidden",
    "denied",
    "repository not found",
    "could not read username",
    "ssh agent",
    "x509",
    "status code 401",
    "not a valid chart repository",
    "no repository definition",
    "unsupported protocol scheme",
    "could not download",
    "could not find protocol handler",
];
/// Parts of the repo-server's errors for a plugin that it lacks (`DetectConfigManagementPlugin`).
const PLUGIN_ERRORS: [&str; 2] = ["find cmp-server plugin", "find plugin supporting"];
/// How many Secrets one condition names.
const MAX_NAMED: usize = 3;

/// Returns the notices about an Application whose cluster has `reported` this status.
pub(crate) fn notices(
    inventory: &Inventory,
    agent: &Agent,
    application: &Object,
    reported: &Reported,
) -> [(Notice, Option<NoticeText>); 2] {
    let mut credentials = None;
    let mut plugin = None;
    // An agent that serves manifests passes on the errors of the control plane's repo-server.
    if agent.mode == Mode::Managed && !agent.has(Feature::Manifests) {
        let error = reported.messages(&[COMPARISON_ERROR]).join("\n").to_lowercase();
        let has_failing_child =
            reported.messages(&[CHILD_WARNING]).iter().any(|message| message.contains(COMPARISON_ERROR));
        plugin = missing_plugin(&agent.name, &error);
        if is_access_error(&error) || has_failing_child {
            let stored = inventory.store(Kind::Repository).all();
            let secrets: Vec<_> = stored.iter().filter_map(|secret| RepositorySecret::read(secret)).collect();
            let cluster = Cluster {
                agent: &agent.name,
                namespace: &inventory.mapping().namespace,
                secrets: &secrets,
                excluding_rule: &|secret| inventory.missing_rule(Kind::Repository, secret, &agent.name),
            };
            credentials = cluster.missing_credentials(application, &error);
            if credentials.is_none() && has_failing_child {
                credentials = cluster.missing_for_children();
            }
        }
    }
    [(Notice::MissingCredentials, credentials), (Notice::MissingPlugin, plugin)]
        .map(|(notice, message)| (notice, message.map(NoticeText::from)))
}

/// Returns false if the notices of an Application cannot depend on repository Secrets.
pub(crate) fn may_lack_credentials(application: &Object) -> bool {
    !Reported(application.status.clone()).messages(&[COMPARISON_ERROR, CHILD_WARNING]).is_empty()
}

fn is_access_error(error: &str) -> bool {
    ACCESS_ERRORS.iter().any(|part| error.contains(part))
}

fn missing_plugin(agent: &AgentName, error: &str) -> Option<String> {
    PLUGIN_ERRORS.iter().any(|part| error.contains(part)).then(|| lacking_plugin(agent))
}

pub(crate) fn lacking_plugin(agent: &AgentName) -> String {
    format!(
        "the repo-server on the cluster of agent {agent} has no plugin for this Application, and those of the control plane are \
         not sent to clusters. Add the plugin's sidecar there, or {}",
        other_choice(agent)
    )
}

fn other_choice(agent: &AgentName) -> String {
    format!(
        "have the control plane render the manifests: `tiphys agent upgrade {agent} --rendering control-plane`"
    )
}

/// The control plane's repository Secrets, and which of them one cluster gets.
struct Cluster<'a> {
    agent: &'a AgentName,
    /// The namespace of the Secrets.
    namespace: &'a str,
    secrets: &'a [RepositorySecret<'a>],
    /// Returns the rule that keeps a Secret from the cluster, or `None` if it is sent.
    excluding_rule: &'a dyn Fn(&Object) -> Option<Rule>,
}

impl Cluster<'_> {
    /// Names the Secrets that the cluster does not get, and that the control plane's Argo CD would use for an Application with
    /// this error, which is in lower case.
    fn missing_credentials(&self, application: &Object, error: &str) -> Option<String> {
        if !is_access_error(error) {
            return None;
        }
        let project = project_of(application);
        let mut needed = self.of_dependencies(error, project);
        if needed.is_empty() {
            for url in source_urls(application) {
                needed.extend(used_for(self.secrets, &url, project));
            }
        }

        let mut causes = BTreeSet::new();
        for secret in needed {
            match (self.excluding_rule)(secret.object) {
                None => {}
                Some(Rule::GitAccess) => {
                    return Some(format!(
                        "the cluster gets no repository Secrets, because the control plane is to render its manifests, but its agent is \
                         not set up for that: run `tiphys agent upgrade {} --rendering control-plane`",
                        self.agent
                    ));
                }
                Some(rule) => _ = causes.insert(self.cause(secret, rule, project)),
            }
        }
        let causes: Vec<String> = causes.into_iter().take(MAX_NAMED).collect();
        (!causes.is_empty()).then(|| format!("{}. Or {}", causes.join(". "), other_choice(self.agent)))
    }

    /// Returns the Secrets for the dependencies of a chart. Only Helm's error tells which those are.
    fn of_dependencies(&self, error: &str, project: &str) -> Vec<&RepositorySecret<'_>> {
        if !error.contains("helm repo") && !error.contains("dependenc") {
            return Vec::new();
        }
        let words = error.split(|letter: char| letter.is_whitespace() || "\"'`\\,".contains(letter));
        let words: BTreeSet<&str> = words.map(|word| word.trim_end_matches([':', '.'])).collect();
        // For an alias that no Secret explains, Argo CD has Helm add a repository with that name and no URL.
        let arguments = error.split_once("helm repo add ").map_or("", |(_, rest)| rest);
        let added = arguments.split_whitespace().find(|argument| !argument.starts_with("--"));
        let mut found = Vec::new();
        for word in words {
            let alias = word.strip_prefix('@').or_else(|| word.strip_prefix("alias:"));
            let alias = alias.or_else(|| added.filter(|added| *added == word));
            let url = word.contains("://").then(|| normalize_git_url(word));
            let matches = |secret: &&RepositorySecret<'_>| match (&url, alias) {
                (Some(url), _) => secret.is_for_dependency(url),
                (None, Some(alias)) => secret.alias().is_some_and(|own| own.eq_ignore_ascii_case(alias)),
                (None, None) => false,
            };
            // The project's own Secret comes first, then one without a project, and a repository before a template.
            let rank = |secret: &&RepositorySecret<'_>| {
                (secret.project.as_deref() != Some(project), secret.project.is_some(), secret.is_template)
            };
            found.extend(self.secrets.iter().filter(matches).min_by_key(rank));
        }
        found
    }

    /// Says why a Secret is not sent, and how to change that for an Application in `project`.
    fn cause(&self, secret: &RepositorySecret<'_>, rule: Rule, project: &str) -> String {
        if secret.project.as_deref().is_some_and(|own| own != project) {
            return format!(
                "The credentials are in a Secret of another project, which this cluster does not get: create one with the project \
                 {project}"
            );
        }
        let name = secret.object.name();
        let kind = if secret.is_template { "credential template" } else { "repository Secret" };
        let opening = format!("The {kind} {name} was not sent to the cluster, because");
        if rule == Rule::NotIgnored {
            let label = label::IGNORE_SYNC;
            return format!("{opening} of its label: run `{} label secret {name} {label}-`", self.kubectl());
        }
        if secret.project.is_some() {
            return format!(
                "{opening} the cluster does not get its project: see `tiphys explain {} project {project}`",
                self.agent
            );
        }
        let price = if secret.is_template { "" } else { ", after which other projects cannot use it" };
        let patch = patch_with_project(&self.kubectl(), name, project);
        format!("{opening} it has no project: run `{patch}`{price}, and hard-refresh the Application")
    }

    /// Names the Secrets that the children of an app of apps may lack. Their sources are known only on the cluster.
    fn missing_for_children(&self) -> Option<String> {
        let is_unsent = |secret: &&RepositorySecret<'_>| {
            secret.project.is_none()
                && (self.excluding_rule)(secret.object) == Some(Rule::ProjectOfRepository)
        };
        let mut names: Vec<&str> = self.secrets.iter().filter(is_unsent).map(|it| it.object.name()).collect();
        if names.is_empty() {
            return None;
        }
        if names.len() > MAX_NAMED {
            names.truncate(MAX_NAMED);
            names.push("and others");
        }
        Some(format!(
            "a child Application may lack credentials, because these Secrets have no project and were not sent to the cluster: {}. \
             Give the one that it needs the child's project: `{}`",
            joined(names, ""),
            patch_with_project(&self.kubectl(), "NAME", "PROJECT")
        ))
    }

    fn kubectl(&self) -> String {
        format!("kubectl --namespace {}", self.namespace)
    }
}
