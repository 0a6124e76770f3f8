//! Makes sure that the signatures which an AppProject requires are checked, although the cluster's application controller and
//! the control plane's repo-server can have different versions of Argo CD.
//!
//! | AppProject | controller | repo-server before 3.5 | repo-server from 3.5 on |
//! |---|---|---|---|
//! | `signatureKeys` | before 3.5 | checked | checked |
//! | `signatureKeys` | from 3.5 on | only a signed revision is checked, and an unsigned one passes | checked |
//! | `sourceIntegrity` | before 3.5 | not checked | not checked |
//! | `sourceIntegrity` | from 3.5 on | not checked | checked |
//!
//! This module refuses the manifests that would pass unchecked. It never judges a signature or a result: the controller does.
//! Principal and agent both apply it, because the other side may be an older release, which may also have stored the manifests.

use serde_json::Value;
use tiphys_model::Object;
use tiphys_model::argocd::{GitPolicy, ProjectSpec, SourceIntegrity, normalize_git_url};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::pattern::glob_matches;
use tiphys_proto::manifests::{Query, Rendered};

use crate::schema::Type::{List, Message, Text};
use crate::schema::{self, Field};
use crate::source::Source;

/// The fields of `sourceIntegrity` in Argo CD 3.6. A newer one could require a check that the repo-server silently leaves out.
const SOURCE_INTEGRITY: &[Field] =
    &[Field(1, "git", Message(&[Field(1, "policies", List(&Message(POLICY)))]))];

const POLICY: &[Field] = &[
    Field(1, "repos", List(&Message(&[Field(1, "url", Text)]))),
    Field(2, "gpg", Message(&[Field(1, "mode", Text), Field(3, "keys", List(&Text))])),
];

/// The reason why manifests must not reach the application controller. Argo CD shows its text in the Application.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unverified {
    #[error(
        "revision {0} is not signed, but the AppProject requires a signature: push a signed commit, or request a hard refresh if \
         it is signed"
    )]
    Unsigned(String),
    #[error(
        "the control plane's repo-server has not checked the AppProject's sourceIntegrity: it needs Argo CD 3.5 or newer with GPG \
         enabled, and a policy that matches the URL in the repository's Secret"
    )]
    IgnoredByRepoServer,
    #[error(
        "the cluster's application controller ignores the AppProject's sourceIntegrity: upgrade it to Argo CD 3.5 or newer, or use \
         signatureKeys instead"
    )]
    IgnoredByController,
    #[error(
        "signatures cannot be checked for a cluster without Git access, because {0}: upgrade principal and agent"
    )]
    Unreadable(#[from] schema::Error),
}

/// A request of the application controller for manifests, with the objects that decide which signatures it needs.
#[derive(Clone, Copy, Debug)]
pub struct Demand<'a> {
    pub query: &'a Query,
    pub application: &'a Object,
    /// The Application's AppProject, or `None` if it is not known.
    pub project: Option<&'a Object>,
}

impl Demand<'_> {
    /// Checks that the controller can tell from the manifests of one source whether they are signed as the AppProject requires.
    ///
    /// # Errors
    /// Fails if the controller would deploy them without a check.
    pub fn check(&self, rendered: &Rendered) -> Result<(), Unverified> {
        let project = match self.project {
            Some(project) => ProjectSpec::of(project),
            None => ProjectSpec::new(&Value::Null),
        };
        let integrity = project.source_integrity();
        // A controller from 3.5 on asks in this way for `signatureKeys`, too. The hooks of a deletion are never verified.
        let is_asked = self.query.verification.as_ref().is_some_and(|asked| asked.source_integrity.is_some());
        if !is_asked && (integrity.is_none() || self.application.is_deleting()) {
            return Ok(());
        }
        if let Some(integrity) = integrity {
            schema::encode(SOURCE_INTEGRITY, integrity.json(), "spec.sourceIntegrity")?;
        }

        let source = Source::decode(&rendered.source)?;
        let Some(url) = verifiable_url(&source, rendered) else { return Ok(()) };
        let has_result = rendered.integrity_result.as_ref().is_some_and(|checks| !checks.is_empty());
        match Requirement::of(project, url) {
            Requirement::Nothing => Ok(()),
            Requirement::Policy if !is_asked => Err(Unverified::IgnoredByController),
            Requirement::Policy if !has_result => Err(Unverified::IgnoredByRepoServer),
            Requirement::Policy => Ok(()),
            Requirement::Keys if !is_asked || has_result || has_only_gpg_output(rendered) => Ok(()),
            Requirement::Keys => Err(Unverified::Unsigned(rendered.revision.clone())),
        }
    }
}

/// The field of an AppProject that requires signatures in a Git repository.
enum Requirement {
    Nothing,
    /// The project's `signatureKeys` apply.
    Keys,
    /// A policy in `sourceIntegrity` applies.
    Policy,
}

impl Requirement {
    /// Call this only if the project has `sourceIntegrity`, or the controller has asked for a check. A project without either
    /// field is then unknown or differs from the controller's, and a policy is assumed.
    fn of(project: ProjectSpec<'_>, url: &str) -> Self {
        let integrity = project.source_integrity();
        if let Some(mut policies) = integrity.and_then(SourceIntegrity::git_policies) {
            let is_required = policies.any(|policy| policy.requires_signature() && covers(policy, url));
            return if is_required { Self::Policy } else { Self::Nothing };
        }
        if project.has_signature_keys() {
            return Self::Keys;
        }
        if integrity.is_some() { Self::Nothing } else { Self::Policy }
    }
}

/// Returns the URL of a source's Git repository, or `None` if no repo-server verifies that source: a Helm chart, an OCI image,
/// or one of several sources that has no path, and so is not rendered.
fn verifiable_url<'a>(source: &'a Source, rendered: &Rendered) -> Option<&'a str> {
    // An empty list of manifests proves nothing, because a commit that deletes all files would prune the workload.
    let is_rendered = !source.path().is_empty() || !rendered.source_type.is_empty();
    if is_rendered { source.git_url() } else { None }
}

/// Returns true if the manifests come with the output of `git verify-commit` and no other result. A controller from 3.5 on then
/// compares that output with the project's `signatureKeys`.
fn has_only_gpg_output(rendered: &Rendered) -> bool {
    rendered.integrity_result.is_none() && !rendered.verify_result.is_empty()
}

/// Returns true if a policy is about the repository at `url`. Other spellings of the URL count too, because the repo-server
/// matches the one in the repository's Secret.
fn covers(policy: GitPolicy<'_>, url: &str) -> bool {
    let normalized = normalize_git_url(url);
    let matches = |glob: &str| glob_matches(glob, url) || glob_matches(&normalize_git_url(glob), &normalized);
    let is_included = policy.repos().any(|glob| !glob.starts_with('!') && matches(glob));
    let is_excluded = policy.repos().any(|glob| glob.strip_prefix('!').is_some_and(matches));
    is_included && !is_excluded
}

#[cfg(test)]
mod tests;
