//! Views of an AppProject.

use super::spec::Destination;
use super::view::{list, text, texts, view};
use crate::model::Object;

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
