//! Views of an AppProject.

use super::spec::Destination;
use super::view::{list, object, text, texts, view};
use crate::Object;

view! {
    /// The `spec` of an AppProject.
    ProjectSpec
}

impl<'a> ProjectSpec<'a> {
    pub fn of(project: &'a Object) -> Self {
        Self(&project.data["spec"])
    }

    /// Returns patterns for the clusters and namespaces that the project's Applications may deploy to.
    pub fn destinations(self) -> impl ExactSizeIterator<Item = Destination<'a>> + Clone {
        list(&self.0["destinations"]).iter().map(Destination::new)
    }

    /// Returns patterns for the repositories that the project's Applications may deploy from.
    pub fn source_repos(self) -> impl Iterator<Item = &'a str> + Clone {
        texts(&self.0["sourceRepos"])
    }

    /// Returns patterns for the namespaces, besides Argo CD's own, that may contain the project's Applications.
    pub fn source_namespaces(self) -> impl Iterator<Item = &'a str> + Clone {
        texts(&self.0["sourceNamespaces"])
    }

    pub fn sync_windows(self) -> impl ExactSizeIterator<Item = SyncWindow<'a>> + Clone {
        list(&self.0["syncWindows"]).iter().map(SyncWindow)
    }

    /// Returns true if the project's Applications may deploy only to clusters whose Secret names the project.
    pub fn permits_only_project_scoped_clusters(self) -> bool {
        self.0["permitOnlyProjectScopedClusters"] == true
    }

    /// Returns true if `signatureKeys` lists keys, with one of which each revision must be signed.
    pub fn has_signature_keys(self) -> bool {
        !list(&self.0["signatureKeys"]).is_empty()
    }

    pub fn source_integrity(self) -> Option<SourceIntegrity<'a>> {
        object(&self.0["sourceIntegrity"]).map(SourceIntegrity)
    }
}

view! {
    /// The policies by which Argo CD 3.5 and newer verifies the sources of a project. Older versions ignore them.
    SourceIntegrity
}

impl<'a> SourceIntegrity<'a> {
    /// Returns the policies for Git repositories, or `None` without the field `git`. Even an empty list takes the place of
    /// the project's `signatureKeys`.
    pub fn git_policies(self) -> Option<impl Iterator<Item = GitPolicy<'a>>> {
        let git = object(&self.0["git"])?;
        Some(list(&git["policies"]).iter().map(GitPolicy))
    }
}

view! {
    /// The signatures that the commits of some Git repositories must have.
    GitPolicy
}

impl<'a> GitPolicy<'a> {
    /// Returns globs for the URLs of the repositories. One that begins with `!` excludes those that it matches.
    pub fn repos(self) -> impl Iterator<Item = &'a str> + Clone {
        list(&self.0["repos"]).iter().map(|repo| text(&repo["url"]))
    }

    /// Returns false if the policy has no `gpg`, or has the mode `none`.
    pub fn requires_signature(self) -> bool {
        object(&self.0["gpg"]).is_some_and(|gpg| gpg["mode"] != "none")
    }
}

view! {
    /// A recurring time in which an AppProject allows or denies syncs.
    SyncWindow
}

impl<'a> SyncWindow<'a> {
    /// Returns true for a window of the kind `allow`, outside of which Argo CD holds syncs back, and false for `deny`. It
    /// does not say whether the window is active now.
    pub fn is_allow(self) -> bool {
        self.0["kind"] == "allow"
    }

    /// Returns the times at which the window begins, in cron's syntax.
    pub fn schedule(self) -> &'a str {
        text(&self.0["schedule"])
    }

    /// Returns the length of the window, in Go's syntax.
    pub fn duration(self) -> &'a str {
        text(&self.0["duration"])
    }

    pub fn time_zone(self) -> &'a str {
        text(&self.0["timeZone"])
    }

    pub fn description(self) -> &'a str {
        text(&self.0["description"])
    }

    /// Returns true if users may sync by hand while the window holds back automated syncs.
    pub fn allows_manual_sync(self) -> bool {
        self.0["manualSync"] == true
    }

    /// Returns true if an Application must match each of the window's lists that is not empty, and not just one.
    pub fn needs_all_matches(self) -> bool {
        self.0["andOperator"] == true
    }

    /// Returns patterns for the names of the Applications that the window applies to.
    pub fn applications(self) -> impl Iterator<Item = &'a str> + Clone {
        texts(&self.0["applications"])
    }

    /// Returns patterns for the destination namespaces that the window applies to.
    pub fn namespaces(self) -> impl Iterator<Item = &'a str> + Clone {
        texts(&self.0["namespaces"])
    }

    /// Returns patterns for the destination clusters that the window applies to.
    pub fn clusters(self) -> impl Iterator<Item = &'a str> + Clone {
        texts(&self.0["clusters"])
    }
}
