//! A request ("call") of Argo CD's application controller for manifests, and the search for them in an answer of the principal.
//! This module does no I/O.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use tiphys_manifests::schema;
use tiphys_manifests::source::Source;
use tiphys_proto::manifests::{Answer, Cluster, Commits, Query, Rendered, Stored, Tracking, Verification};
use tiphys_proto::repository::ManifestRequest;

/// The source and revision for which the application controller wants manifests.
#[derive(Debug)]
pub(super) struct Wanted {
    /// The query that asks the principal for these manifests.
    pub(super) query: Query,
    pub(super) call: Call,
    /// A digest of the cluster's Kubernetes version and API versions, on which rendering may depend.
    pub(super) cluster: Bytes,
    /// The installation ID of this cluster's Argo CD.
    pub(super) installation: String,
    /// The Application's destination namespace.
    namespace: String,
    source: Source,
    pub(super) revision: String,
    /// The revisions of the other sources from which this one may take files, by their `ref` names without the `$`.
    refs: BTreeMap<String, String>,
}

/// The calls that the application controller makes for one source, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Call {
    /// `UpdateRevisionForPaths`, which only Applications with `manifest-generate-paths` have.
    Paths,
    /// `GenerateManifest`.
    Manifests,
}

/// The position of a wanted source among the sources of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Match {
    pub(super) index: usize,
    /// The call names exact commits, and no branch or range, so the manifests cannot become outdated.
    pub(super) is_commit: bool,
}

/// Tells whether a request matches the sources of an answer only by their exact commits, or also by the branch, tag or range that
/// those were resolved from. Names count only in an answer that is known to be the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lookup {
    /// The answer may be old, so its branches may have moved, and only its exact commits count.
    CommitOnly,
    /// The answer is the newest, so the branch, tag or range from which a commit was resolved counts, too.
    CommitOrName,
}

/// Tells whether a wanted revision is the exact commit of a rendered source, or the branch, tag or range that led to it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MatchedBy {
    Commit,
    Name,
}

impl Lookup {
    /// Returns how `revision` matches the rendered source, or `None` if it does not.
    fn matches(self, rendered: &Rendered, revision: &str) -> Option<MatchedBy> {
        if revision == rendered.revision {
            Some(MatchedBy::Commit)
        } else if self == Self::CommitOrName && revision == rendered.named {
            Some(MatchedBy::Name)
        } else {
            None
        }
    }
}

impl TryFrom<ManifestRequest> for Wanted {
    type Error = schema::Error;

    /// Decodes a call of the controller, and builds the query for the principal from it. A call without a revision wants the
    /// source's target revision.
    fn try_from(request: ManifestRequest) -> Result<Self, schema::Error> {
        let source = Source::decode(&request.source)?;
        let mut cluster = Cluster { kube_version: request.kube_version, api_versions: request.api_versions };
        cluster.api_versions.sort_unstable();
        let refs = request
            .refs
            .into_iter()
            .map(|(name, target)| (name.trim_start_matches('$').to_owned(), target.revision));
        Ok(Self {
            cluster: Bytes::copy_from_slice(&Sha256::digest(cluster.encode_to_vec())),
            query: Query {
                application: request.application,
                cluster: Some(cluster),
                tracking: Some(Tracking { method: request.tracking_method, label_key: request.label_key }),
                verification: Some(Verification {
                    signature: request.verify_signature,
                    source_integrity: request.source_integrity,
                }),
                no_cache: request.no_cache,
                no_revision_cache: request.no_revision_cache,
                ..Query::default()
            },
            call: Call::Manifests,
            installation: request.installation,
            namespace: request.namespace,
            revision: if request.revision.is_empty() { source.target.clone() } else { request.revision },
            source,
            refs: refs.collect(),
        })
    }
}

impl Wanted {
    /// Returns true if the call wants the spec's target revision. Self-healing and running syncs ask for a commit instead.
    pub(super) fn is_target(&self) -> bool {
        self.revision == self.source.target
    }

    /// Returns true if the call bypasses a cache, as after a refresh, after a change of the spec, and in a sync. Returns false when
    /// the controller polls or self-heals.
    pub(super) fn is_explicit(&self) -> bool {
        self.query.no_cache || self.query.no_revision_cache
    }

    /// Finds the wanted source in a stored answer, at its latest commits or at earlier ones, provided that it was rendered with
    /// the same resource tracking and signature verification. A call that asks for no verification, as those for deletion hooks
    /// do, accepts any.
    pub(super) fn find_stored(&self, stored: &Stored, lookup: Lookup) -> Option<Match> {
        let verification = &self.query.verification;
        let is_verified =
            stored.verification == *verification || *verification == Some(Verification::default());
        if !is_verified || stored.tracking != self.query.tracking {
            return None;
        }
        let answer = stored.answer.as_ref()?;
        let find_earlier = |commits: &Commits| self.find_in(&at_commits(answer, commits), Lookup::CommitOnly);
        self.find_in(answer, lookup).or_else(|| stored.earlier.iter().find_map(find_earlier))
    }

    /// Finds the wanted source in an answer. Returns `None` unless the answer has the same destination namespace, and has this
    /// source and all sources that it refers to at the wanted revisions.
    pub(super) fn find_in(&self, answer: &Answer, lookup: Lookup) -> Option<Match> {
        if answer.namespace != self.namespace {
            return None;
        }
        let mut sources = Vec::new();
        for rendered in &answer.sources {
            sources.push((Source::decode(&rendered.source).ok()?, rendered));
        }

        let mut are_refs_commits = true;
        for (name, revision) in &self.refs {
            let (_, rendered) = sources.iter().find(|(source, _)| source.reference() == Some(name))?;
            are_refs_commits &= lookup.matches(rendered, revision)? == MatchedBy::Commit;
        }

        for (index, (source, rendered)) in sources.iter().enumerate() {
            if source.is_same(&self.source)
                && let Some(matched_by) = lookup.matches(rendered, &self.revision)
            {
                return Some(Match { index, is_commit: are_refs_commits && matched_by == MatchedBy::Commit });
            }
        }
        None
    }
}

fn at_commits(answer: &Answer, commits: &Commits) -> Answer {
    let mut earlier = answer.clone();
    for (rendered, revision) in earlier.sources.iter_mut().zip(&commits.revisions) {
        rendered.revision.clone_from(revision);
    }
    earlier
}
