//! Views of an Application's sources and of their revisions.

use serde_json::Value;

use super::view::{list, object, text, view};

view! {
    /// One place that manifests come from: a directory in Git, a Helm chart or an OCI image.
    Source
}

impl<'a> Source<'a> {
    pub fn repo_url(self) -> &'a str {
        text(&self.0["repoURL"])
    }

    /// Returns the branch, tag, commit or range of versions that the source follows.
    pub fn target_revision(self) -> &'a str {
        text(&self.0["targetRevision"])
    }

    pub fn path(self) -> &'a str {
        text(&self.0["path"])
    }

    /// Returns the name of the Helm chart, which is empty unless the repository is one of Helm.
    pub fn chart(self) -> &'a str {
        text(&self.0["chart"])
    }

    /// Returns the name under which the other sources refer to this one's files, as `$NAME`.
    pub fn ref_name(self) -> &'a str {
        text(&self.0["ref"])
    }

    /// Returns the prefix that is removed from Git tags before they are compared with a range of versions.
    pub fn tag_prefix(self) -> &'a str {
        text(&self.0["tagPrefix"])
    }

    /// Returns the branch that the source hydrator writes to. Only its `syncSource` and `hydrateTo` have one.
    pub fn target_branch(self) -> &'a str {
        text(&self.0["targetBranch"])
    }
}

view! {
    /// The fields `source` and `sources` of a spec, a comparison, an operation or an entry of the history.
    ///
    /// Argo CD uses `sources` if that has an entry, and `source` otherwise.
    Sources
}

impl<'a> Sources<'a> {
    /// Returns true if Argo CD uses `sources`, even if that has only one entry.
    pub fn is_multiple(self) -> bool {
        !list(&self.0["sources"]).is_empty()
    }

    /// Returns the sources that Argo CD uses.
    pub fn iter(self) -> impl ExactSizeIterator<Item = Source<'a>> + Clone {
        let used: &[Value] = match self.single() {
            Some(source) if !self.is_multiple() => std::slice::from_ref(source.json()),
            _ => list(&self.0["sources"]),
        };
        used.iter().map(Source::new)
    }

    /// Returns `source`, even if Argo CD ignores it.
    pub fn single(self) -> Option<Source<'a>> {
        object(&self.0["source"]).map(Source::new)
    }

    /// Returns the entries of `sources`.
    pub fn multiple(self) -> impl ExactSizeIterator<Item = Source<'a>> + Clone {
        list(&self.0["sources"]).iter().map(Source::new)
    }
}

/// The revision of each source, in a comparison, an operation or an entry of the history.
///
/// Argo CD writes `revisions` for an Application with `sources`, and `revision` otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revisions<'a> {
    single: &'a Value,
    multiple: &'a Value,
}

impl<'a> Revisions<'a> {
    /// Reads the fields `revision` and `revisions` of `holder`.
    pub fn new(holder: &'a Value) -> Self {
        Self::of_fields(&holder["revision"], &holder["revisions"])
    }

    pub(super) fn of_fields(single: &'a Value, multiple: &'a Value) -> Self {
        Self { single, multiple }
    }

    /// Returns `revisions` if that has an entry, otherwise `revision` unless that is empty.
    pub fn iter(self) -> impl ExactSizeIterator<Item = &'a str> + Clone {
        let mut used = list(self.multiple);
        if used.is_empty() && !self.single().is_empty() {
            used = std::slice::from_ref(self.single);
        }
        used.iter().map(text)
    }

    /// Returns `revision`, for callers that know that the Application has a single source.
    pub fn single(self) -> &'a str {
        text(self.single)
    }

    /// Returns an entry of `revisions`, for callers that know that the Application has `sources`.
    pub fn of_source(self, index: usize) -> &'a str {
        text(&self.multiple[index])
    }
}
