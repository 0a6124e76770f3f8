//! Finds the repository Secrets that Argo CD would use for a URL. Pure.

use std::collections::BTreeSet;

use tiphys_model::Object;
use tiphys_model::argocd::{Application, Source, is_true, label, normalize_git_url};
use tiphys_model::object::ObjectExt as _;

use super::mapping::{project_of_repository, secret_text};

/// The keys of which a repository needs one, or else Argo CD takes its credentials from a template (`HasCredentials`).
const CREDENTIALS: [&str; 6] =
    ["username", "password", "bearerToken", "sshPrivateKey", "tlsClientCertData", "githubAppPrivateKey"];

/// The Secret of a repository, or a credential template.
#[derive(Clone, Debug)]
pub struct RepositorySecret<'a> {
    pub object: &'a Object,
    pub project: Option<String>,
    pub is_template: bool,
    /// True for a Helm repository or an OCI registry, from which the dependencies of a chart can come.
    pub has_charts: bool,
    /// The normalised URL, which can contain credentials.
    url: String,
}

impl<'a> RepositorySecret<'a> {
    /// Returns `None` for a Secret without a URL, which Argo CD uses for nothing.
    pub fn read(object: &'a Object) -> Option<Self> {
        let has_charts = matches!(secret_text(object, "type").as_deref(), Some("helm" | "oci"))
            || secret_text(object, "enableOCI").is_some_and(|value| is_true(&value));
        Some(Self {
            url: normalize_git_url(&secret_text(object, "url")?),
            project: project_of_repository(object),
            is_template: object.label(label::SECRET_TYPE) == Some("repo-creds"),
            has_charts,
            object,
        })
    }

    /// Returns true if the Secret is for a source with this normalised URL. A template is for all that begin with its own.
    pub fn is_for(&self, url: &str) -> bool {
        if self.is_template { url.starts_with(&self.url) } else { url == self.url }
    }

    /// Returns true if the Secret is for the dependency of a chart that Helm fetches from this normalised URL. That can lead to a
    /// file or a chart in the repository.
    pub(crate) fn is_for_dependency(&self, url: &str) -> bool {
        let own = self.url.trim_start_matches("oci://").trim_end_matches('/');
        let rest = url.trim_start_matches("oci://").strip_prefix(own);
        self.has_charts
            && rest.is_some_and(|rest| self.is_template || rest.is_empty() || rest.starts_with('/'))
    }

    /// Returns the name by which a chart can refer to the repository, as `@NAME` or `alias:NAME`.
    pub(crate) fn alias(&self) -> Option<String> {
        secret_text(self.object, "name").filter(|_| self.has_charts)
    }

    fn has_credentials(&self) -> bool {
        CREDENTIALS.iter().any(|key| secret_text(self.object, key).is_some())
    }
}

/// Returns the Secrets that Argo CD uses for a source of an Application in `project`: the repository of that project or else one
/// without a project, and the template with the longest URL unless the repository has credentials.
pub(crate) fn used_for<'a, 'b>(
    secrets: &'a [RepositorySecret<'b>],
    url: &str,
    project: &str,
) -> Vec<&'a RepositorySecret<'b>> {
    let (templates, repositories): (Vec<_>, Vec<_>) =
        secrets.iter().filter(|secret| secret.is_for(url)).partition(|secret| secret.is_template);
    let of_project = |project: Option<&str>| repositories.iter().find(|it| it.project.as_deref() == project);
    let repository = of_project(Some(project)).or_else(|| of_project(None)).copied();
    if repository.is_some_and(RepositorySecret::has_credentials) {
        return Vec::from_iter(repository);
    }
    // Among templates with one URL, that of the project is the one that its clusters get.
    let rank =
        |template: &&RepositorySecret<'_>| (template.url.len(), template.project.as_deref() == Some(project));
    repository.into_iter().chain(templates.into_iter().max_by_key(rank)).collect()
}

/// Returns the normalised URLs of all sources in an Application's spec, even of those that Argo CD ignores.
pub fn source_urls(application: &Object) -> BTreeSet<String> {
    let spec = Application::of(application).spec();
    let mut sources: Vec<Source<'_>> = spec.sources().multiple().chain(spec.sources().single()).collect();
    if let Some(hydrator) = spec.source_hydrator() {
        sources.extend([hydrator.dry_source(), hydrator.sync_source()]);
    }
    sources.into_iter().filter_map(repo_url_if_present).map(normalize_git_url).collect()
}

/// Returns a source's URL. Unlike the view, this tells an absent URL from an empty one.
fn repo_url_if_present(source: Source<'_>) -> Option<&str> {
    source.json().get("repoURL")?.as_str()
}

/// Returns the command that gives a repository Secret a project. `kubectl` is its beginning, with the namespace.
pub fn patch_with_project(kubectl: &str, secret: &str, project: &str) -> String {
    // The project comes from an Application, whose author must not choose what an administrator's shell runs.
    let is_name = project.chars().all(|letter| letter.is_ascii_alphanumeric() || "-.".contains(letter));
    let project = if is_name { project } else { "PROJECT" };
    format!(r#"{kubectl} patch secret {secret} --patch '{{"stringData":{{"project":"{project}"}}}}'"#)
}
