//! A request of the controller, and its search in an answer of the principal. Pure.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use tiphys_manifests::schema;
use tiphys_manifests::source::Source;
use tiphys_proto::manifests::{Answer, Cluster, Query, Rendered, Stored, Tracking, Verification};
use tiphys_proto::repository::ManifestRequest;

#[derive(Debug)]
pub(super) struct Wanted {
    pub(super) query: Query,
    /// Digest of the query's versions.
    pub(super) cluster: Bytes,
    /// The installation ID of this cluster's Argo CD.
    pub(super) installation: String,
    namespace: String,
    source: Source,
    revision: String,
    /// The revisions of the sources from which this one may take files, by their names without the `$`.
    refs: BTreeMap<String, String>,
}

/// The place of a wanted source in an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Match {
    pub(super) index: usize,
    /// No branch or range is wanted, so the manifests stay right.
    pub(super) is_commit: bool,
}

impl TryFrom<ManifestRequest> for Wanted {
    type Error = schema::Error;

    fn try_from(request: ManifestRequest) -> Result<Self, schema::Error> {
        let source = Source::decode(&request.source)?;
        let mut cluster = Cluster { kube_version: request.kube_version, api_versions: request.api_versions };
        cluster.api_versions.sort_unstable();
        let refs =
            request.refs.into_iter().map(|(name, it)| (name.trim_start_matches('$').to_owned(), it.revision));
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
            installation: request.installation,
            namespace: request.namespace,
            revision: if request.revision.is_empty() { source.target.clone() } else { request.revision },
            source,
            refs: refs.collect(),
        })
    }
}

impl Wanted {
    /// True if it is the revision of the spec. Self-healing and running syncs ask for its commit instead.
    pub(super) fn is_target(&self) -> bool {
        self.revision == self.source.target
    }

    /// True after a refresh or a change of the spec, and in a sync. False when the controller polls or heals.
    pub(super) fn is_explicit(&self) -> bool {
        self.query.no_cache || self.query.no_revision_cache
    }

    /// Like [`Self::find_in`], if the answer was made for a query like this one. Hooks of deletions ask for no verification.
    pub(super) fn find_stored(&self, stored: &Stored, by_name: bool) -> Option<Match> {
        let verification = &self.query.verification;
        let is_verified =
            stored.verification == *verification || *verification == Some(Verification::default());
        self.find_in(
            stored.answer.as_ref().filter(|_| is_verified && stored.tracking == self.query.tracking)?,
            by_name,
        )
    }

    /// `by_name`: the answer knows where branches are.
    pub(super) fn find_in(&self, answer: &Answer, by_name: bool) -> Option<Match> {
        let sources: Vec<_> = answer
            .sources
            .iter()
            .map(|it| Some((Source::decode(&it.source).ok()?, it)))
            .collect::<Option<_>>()?;
        // `Some(true)` for its commit, `Some(false)` for its name.
        let is_at = |rendered: &Rendered, revision: &str| match revision == rendered.revision {
            true => Some(true),
            false => (by_name && revision == rendered.named).then_some(false),
        };
        let mut are_commits = true;
        for (name, revision) in &self.refs {
            let (_, rendered) = sources.iter().find(|(source, _)| source.reference() == Some(name))?;
            are_commits &= is_at(rendered, revision)?;
        }
        let mut same = sources.iter().enumerate().filter(|(_, (source, _))| source.is_same(&self.source));
        let (index, is_commit) =
            same.find_map(|(index, (_, it))| Some((index, is_at(it, &self.revision)?)))?;
        (answer.namespace == self.namespace).then_some(Match { index, is_commit: is_commit && are_commits })
    }
}
