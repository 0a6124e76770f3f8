//! The part of an Application's spec that a rollout controls: all but its project and its cluster, which decide about
//! permissions.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};
use tiphys_model::argocd::{Application, ApplicationSpec, AutomatedSync, Source, Sources, normalize_git_url};
use tiphys_model::{Object, go_json};

use crate::sync::normalized;

const TARGET: &str = "targetRevision";
/// The fields of a destination that name the cluster.
const CLUSTER: [&str; 2] = ["name", "server"];
/// The fields of a sync with which it can deploy something else than the spec.
const SYNC_OVERRIDES: [&str; 5] = ["source", "sources", "revision", "revisions", "manifests"];
/// The fields of a source that say which files of a commit are read, as JSON pointers.
const FILE_FIELDS: [&str; 7] = [
    "/repoURL",
    "/chart",
    "/path",
    "/helm/valueFiles",
    "/helm/fileParameters",
    "/kustomize/components",
    "/directory/include",
];

/// The exact revision that each followed branch, tag or version range stands for, by the names that [`Spec::branches`] returns.
pub type Revisions = BTreeMap<String, String>;

pub(crate) type Digest = [u8; 32];

/// Identifies the sources and revisions of a spec in one word. Agents and principals of different releases compare it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeploymentId(pub(crate) String);

/// An Application's spec without its project and its cluster.
///
/// It is cheap to clone, to pin and to compare, because a fleet has one for each Application, and the planner looks at all of
/// them each time.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Spec {
    shape: Arc<Shape>,
    /// The `targetRevision` of each source.
    targets: Vec<String>,
}

/// A spec without its revisions.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Shape {
    /// The spec as canonical JSON text, which needs a tenth of the memory of parsed JSON.
    text: String,
    /// The normalized repository URL and the Helm chart of each source. The chart is empty if the source names none.
    places: Vec<(String, String)>,
    /// The [`SourcesFingerprint::digest`] of the sources.
    sources: Digest,
    /// A hash of their [`FILE_FIELDS`].
    files: Digest,
    namespace: String,
    is_automated: bool,
    prunes: bool,
    is_hydrated: bool,
}

/// A form in which the sources of a spec, of a comparison, of a sync and of an entry of the history can be compared.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SourcesFingerprint {
    /// A hash of the sources without their revisions, and without the empty fields that some parts of Argo CD write.
    pub(crate) digest: Digest,
    /// The `targetRevision` of each source.
    pub(crate) targets: Vec<String>,
}

impl SourcesFingerprint {
    /// Computes the fingerprint of the sources that Argo CD uses. Returns `None` if there is none, or only a `source` without a
    /// repository.
    pub(crate) fn of(sources: Sources<'_>) -> Option<Self> {
        let targets: Vec<_> =
            used_sources(sources).map(|source| source.target_revision().to_owned()).collect();
        if targets.is_empty() {
            return None;
        }
        let bare = used_sources(sources).map(|source| {
            let mut source = source.json().as_object().cloned().unwrap_or_default();
            source.remove(TARGET);
            normalized::normalize_source(&mut source);
            without_empty(&source.into(), Place::Source).unwrap_or_default()
        });
        let digest = Sha256::digest(canonical(&bare.collect())).into();
        Some(Self { digest, targets })
    }
}

impl Spec {
    /// Reads an Application's spec: normalizes it as Argo CD would, drops project and cluster, and sets the revisions apart.
    pub fn of(spec: &Value) -> Self {
        let mut fields = spec.as_object().cloned().unwrap_or_default();
        normalized::normalize(&mut fields);
        fields.remove("project");
        if let Some(Value::Object(destination)) = fields.get_mut("destination") {
            destination.retain(|field, _| !CLUSTER.contains(&field.as_str()));
        }
        let mut spec = Value::Object(fields);
        let SourcesFingerprint { digest, targets } =
            SourcesFingerprint::of(Sources::new(&spec)).unwrap_or_default();
        for source in sources_mut(&mut spec) {
            source.remove(TARGET);
        }

        let view = ApplicationSpec::new(&spec);
        let place = |source: Source<'_>| (normalize_git_url(source.repo_url()), source.chart().to_owned());
        let shape = Shape {
            text: canonical(&spec),
            places: used_sources(view.sources()).map(place).collect(),
            sources: digest,
            files: files_of(view.sources()),
            namespace: view.destination().namespace().to_owned(),
            is_automated: view.sync_policy().automated().is_some(),
            prunes: view.sync_policy().automated_even_if_disabled().is_some_and(AutomatedSync::prunes),
            is_hydrated: view.source_hydrator().is_some(),
        };
        Self { shape: Arc::new(shape), targets }
    }

    pub fn of_application(application: &Object) -> Self {
        Self::of(Application::of(application).spec().json())
    }

    pub(crate) fn deployment_id(&self) -> DeploymentId {
        let hash =
            Sha256::new().chain_update(self.shape.sources).chain_update(self.targets.join(" ")).finalize();
        let start = hash.iter().take(8).fold(0, |number: u64, byte| number * 256 + u64::from(*byte));
        DeploymentId(format!("{start:016x}"))
    }

    fn to_value(&self) -> Value {
        // Parsing cannot fail, because `of` has written the text.
        let mut spec = serde_json::from_str(&self.shape.text).unwrap_or_default();
        for (source, target) in sources_mut(&mut spec).zip(&self.targets) {
            if !target.is_empty() {
                source.insert(TARGET.to_owned(), json!(target));
            }
        }
        spec
    }

    /// Returns the whole spec that a cluster gets: this one, with the project and the cluster of `original`.
    ///
    /// If the original has no automated sync, the result has none either. Users turn it off to stop Argo CD, so that change must
    /// not wait for a wave.
    pub fn complete(&self, original: &Value) -> Value {
        let original_view = ApplicationSpec::new(original);
        if self.is_automated() && original_view.sync_policy().automated().is_none() {
            return self.without_automated_sync().complete(original);
        }
        let mut spec = self.to_value();
        if let Some(project) = original.get("project") {
            spec["project"] = project.clone();
        }
        if !spec["destination"].is_object() {
            spec["destination"] = json!({});
        }
        for field in CLUSTER {
            if let Some(value) = original_view.destination().json().get(field) {
                spec["destination"][field] = value.clone();
            }
        }
        spec
    }

    /// Returns, for each source, a name for the branch, tag or range that it follows, such as `main of example.com/shop`. It is
    /// `None` for a source whose revision is exact.
    pub fn branches(&self) -> impl Iterator<Item = Option<String>> {
        self.named_targets().map(|(name, target)| (!is_exact(target)).then_some(name))
    }

    /// Returns the revision of each source that names an exact one, with a name such as `v1.2.3 of example.com/shop`.
    pub(crate) fn exact_revisions(&self) -> impl Iterator<Item = (String, &str)> {
        self.named_targets().filter(|(_, target)| is_exact(target))
    }

    /// Returns the repository and chart, and this spec's revision, of each source for which `original` names an exact revision.
    pub(crate) fn named_by<'a>(
        &'a self,
        original: &'a Self,
    ) -> impl Iterator<Item = (&'a (String, String), &'a String)> {
        let sources = self.shape.places.iter().zip(&self.targets);
        sources.zip(&original.targets).filter(|(_, target)| is_exact(target)).map(|(source, _)| source)
    }

    /// Returns the `targetRevision` of each source, with a name that also has the source's repository and chart.
    fn named_targets(&self) -> impl Iterator<Item = (String, &str)> {
        self.shape.places.iter().zip(&self.targets).map(|((repository, chart), target)| {
            let target = if target.is_empty() { "HEAD" } else { target.as_str() };
            // A password in the URL must not get into messages.
            let repository = repository.rsplit_once('@').map_or(repository.as_str(), |(_, rest)| rest);
            let chart = if chart.is_empty() { String::new() } else { format!(" {chart}") };
            (format!("{target} of {repository}{chart}"), target)
        })
    }

    pub fn repositories(&self) -> impl Iterator<Item = &str> {
        self.shape.places.iter().map(|(repository, _)| repository.as_str())
    }

    /// Returns true if any source follows a branch, a tag or a range, instead of naming an exact revision. A version with three
    /// numbers, such as `v1.2.3`, counts as exact even if it is a Git tag.
    pub fn floats(&self) -> bool {
        !self.targets.iter().all(|target| is_exact(target))
    }

    /// Returns true if the source with this index follows the branch, tag or range `name`.
    pub(crate) fn follows(&self, index: usize, name: &str) -> bool {
        let is_followed = |target: &String| target == name || (target.is_empty() && name == "HEAD");
        !is_exact(name) && self.targets.get(index).is_some_and(is_followed)
    }

    /// Returns this spec with each branch replaced by its exact revision, or `None` if `revisions` lacks one.
    pub fn pinned(&self, revisions: &Revisions) -> Option<Self> {
        let pin = |(branch, target): (Option<String>, &String)| match branch {
            Some(branch) => revisions.get(&branch).cloned(),
            None => Some(target.clone()),
        };
        let targets = self.branches().zip(&self.targets).map(pin).collect::<Option<_>>()?;
        Some(Self { shape: Arc::clone(&self.shape), targets })
    }

    /// Pairs each branch of this spec with the revision that Argo CD has `reported` for its source. Returns `None` unless each
    /// is a commit, a digest or a single version: after an error, Argo CD reports the name of the branch instead.
    pub(crate) fn resolve(&self, reported: &[String]) -> Option<Revisions> {
        let mut revisions = Revisions::new();
        for (index, (branch, (_, chart))) in self.branches().zip(&self.shape.places).enumerate() {
            let Some(branch) = branch else { continue };
            let revision = reported.get(index)?;
            let is_resolved =
                if chart.is_empty() { is_short_commit(revision) } else { is_chart_version(revision) };
            if !is_resolved && !is_exact(revision) {
                return None;
            }
            revisions.insert(branch, revision.clone());
        }
        Some(revisions)
    }

    /// Returns true if `pinned` equals this spec except for the revisions of those sources that follow a branch, tag or range
    /// here.
    pub(crate) fn is_pinned_as(&self, pinned: &Self) -> bool {
        self.shape == pinned.shape
            && self.targets.iter().zip(&pinned.targets).all(|(own, other)| own == other || !is_exact(own))
    }

    /// Returns true if both specs use one repository or chart.
    pub(crate) fn shares_repository_with(&self, other: &Self) -> bool {
        self.shape.places.iter().any(|place| other.shape.places.contains(place))
    }

    /// Returns true if both specs use one repository or chart, each at another fixed revision.
    pub(crate) fn has_other_revision_than(&self, other: &Self) -> bool {
        self.named_by(self)
            .any(|(place, own)| other.named_by(other).any(|(it, theirs)| it == place && theirs != own))
    }

    /// Returns true if this spec follows a branch of a repository or chart that `other` uses at another branch or a fixed revision.
    pub(crate) fn diverges_from(&self, other: &Self) -> bool {
        let theirs: Vec<String> = other.branches().flatten().collect();
        self.shape.places.iter().zip(self.branches()).any(|(place, branch)| {
            other.shape.places.contains(place) && branch.is_some_and(|branch| !theirs.contains(&branch))
        })
    }

    /// Returns this spec with other revisions, one for each source.
    pub(crate) fn with_targets(&self, targets: Vec<String>) -> Self {
        Self { shape: Arc::clone(&self.shape), targets }
    }

    /// Returns this spec with automated sync turned off. Argo CD then compares the sources, but deploys nothing by itself.
    pub fn without_automated_sync(&self) -> Self {
        let mut spec = self.to_value();
        if let Some(Value::Object(policy)) = spec.get_mut("syncPolicy") {
            policy.remove("automated");
        }
        Self::of(&spec)
    }

    /// Returns the whole `spec` field of an Application without automated sync.
    pub fn manual(spec: &Value) -> Value {
        Self::of(spec).without_automated_sync().complete(spec)
    }

    /// Returns this spec with its sources replaced by those from a part of a status, or `None` if that has none.
    pub(crate) fn with_sources(&self, sources: Sources<'_>) -> Option<Self> {
        let theirs = SourcesFingerprint::of(sources)?;
        if theirs.digest == self.shape.sources {
            return Some(Self { shape: Arc::clone(&self.shape), targets: theirs.targets });
        }
        let mut spec = self.to_value();
        let fields = spec.as_object_mut()?;
        fields.retain(|field, _| field != "source" && field != "sources");
        let field = used_field(sources);
        fields.insert(field.to_owned(), sources.json()[field].clone());
        Some(Self::of(&spec))
    }

    pub(crate) fn has_sources(&self, digest: &Digest) -> bool {
        self.shape.sources == *digest
    }

    pub(crate) fn sources(&self) -> Digest {
        self.shape.sources
    }

    /// Returns a value that is equal for specs that read the same files, whichever parameters they have.
    pub(crate) fn files(&self) -> Digest {
        self.shape.files
    }

    /// Returns true if Argo CD renders the spec even at a commit that lacks one of its files.
    pub(crate) fn tolerates_missing_files(&self) -> bool {
        let spec = self.to_value();
        used_sources(Sources::new(&spec)).map(Source::json).any(|source| {
            source["helm"]["ignoreMissingValueFiles"] == true
                || source["kustomize"]["ignoreMissingComponents"] == true
                || source["directory"]["include"].is_string()
        })
    }

    pub(crate) fn namespace(&self) -> &str {
        &self.shape.namespace
    }

    pub(crate) fn targets(&self) -> &[String] {
        &self.targets
    }

    pub(crate) fn has_shape_of(&self, other: &Self) -> bool {
        self.shape == other.shape
    }

    pub fn is_automated(&self) -> bool {
        self.shape.is_automated
    }

    pub(crate) fn prunes(&self) -> bool {
        self.shape.prunes
    }

    /// Returns true if automated sync undoes drift. This parses the spec, so it does not suit a scan of the fleet.
    pub(crate) fn heals_itself(&self) -> bool {
        let spec = self.to_value();
        ApplicationSpec::new(&spec).sync_policy().automated().is_some_and(AutomatedSync::heals_itself)
    }

    /// Returns true if the Application uses Argo CD's source hydrator. That writes branches of its own, which cannot be pinned.
    pub fn is_hydrated(&self) -> bool {
        self.shape.is_hydrated
    }

    /// Returns true if the spec uses `$ARGOCD_APP_REVISION`, with which an app of apps can pass its revision to its children.
    pub(crate) fn passes_revision_on(&self) -> bool {
        ["$ARGOCD_APP_REVISION", "${ARGOCD_APP_REVISION}"]
            .iter()
            .any(|variable| self.shape.text.contains(variable))
    }

    /// Returns the operation that Argo CD's automated sync would start for this spec.
    pub fn sync_operation(&self) -> Value {
        let spec = self.to_value();
        let policy = ApplicationSpec::new(&spec).sync_policy();
        let retry = policy.retry_json().cloned().unwrap_or_else(|| json!({"limit": 5}));
        let options = policy.sync_options_json().as_array().cloned().unwrap_or_default();
        json!({
            "initiatedBy": {"automated": true},
            "retry": retry,
            "sync": {"prune": self.shape.prunes, "syncOptions": options},
        })
    }

    /// Makes a requested sync deploy the sources and revisions of this spec, whichever spec the cluster has.
    pub fn write_into(&self, operation: &mut Value) {
        confine(operation);
        let Some(Value::Object(sync)) = operation.get_mut("sync") else { return };
        let spec = self.to_value();
        let sources = Sources::new(&spec);
        let field = used_field(sources);
        sync.insert(field.to_owned(), spec[field].clone());
        if sources.is_multiple() {
            sync.insert("revisions".to_owned(), json!(self.targets));
        } else if let Some(target) = self.targets.first() {
            sync.insert("revision".to_owned(), json!(target));
        }
    }

    /// Returns the revisions of the sources for display, with commits abbreviated.
    pub fn short_revisions(&self) -> String {
        let mut short: Vec<_> = self.targets.iter().map(|target| short(target)).collect();
        short.dedup();
        short.join(", ")
    }
}

impl Serialize for Spec {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.to_value().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Spec {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Map::deserialize(deserializer).map(|fields| Self::of(&fields.into()))
    }
}

/// Removes the sources, revisions and manifests from a requested sync, so that it deploys only the spec that the cluster has.
/// Argo CD's server puts the original's sources there, with the newest commit, which would bypass the rollout.
pub fn confine(operation: &mut Value) {
    if let Some(Value::Object(sync)) = operation.get_mut("sync") {
        sync.retain(|field, _| !SYNC_OVERRIDES.contains(&field.as_str()));
    }
}

/// Abbreviates a revision for display: a commit or digest to seven characters, other text to 40.
pub fn short(revision: &str) -> String {
    let bare = revision.strip_prefix("sha256:").unwrap_or(revision);
    match bare {
        "" => "HEAD".to_owned(),
        _ if bare.len() >= 40 && is_hex(bare) => bare[..7].to_owned(),
        _ => bare.chars().filter(|c| !c.is_control()).take(40).collect(),
    }
}

/// Returns true if a user means this exact revision by `name`: its full text, or at least seven digits of a commit or digest.
pub fn is_named(revision: &str, name: &str) -> bool {
    let hash = revision.strip_prefix("sha256:").unwrap_or(revision);
    revision == name || (is_short_commit(name) && hash.starts_with(name))
}

/// Returns true if a `targetRevision` cannot move: it is a full commit, a digest, or a version with three numbers.
///
/// Such a version stays as it is written even if it is a Git tag, because the tag's commit lacks the tag's signature.
fn is_exact(target: &str) -> bool {
    is_full_hash(target) || is_full_version(target)
}

/// Returns true for a full commit or a digest.
pub(crate) fn is_full_hash(revision: &str) -> bool {
    let hash = revision.strip_prefix("sha256:").unwrap_or(revision);
    [40, 64].contains(&hash.len()) && is_hex(hash)
}

fn is_full_version(target: &str) -> bool {
    let version = target.strip_prefix('v').unwrap_or(target);
    // A suffix is allowed only if it has a digit: `2.0.0-rc.1` is fixed, but `2.0.0-dev` moves.
    let numbers = match version.split_once(['-', '+']) {
        Some((numbers, suffix)) if suffix.contains(|c: char| c.is_ascii_digit()) => numbers,
        Some(_) | None => version,
    };
    let is_number = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    numbers.split('.').count() == 3 && numbers.split('.').all(is_number) && is_plain(target)
}

/// Returns true for an abbreviated commit, which Argo CD reports as it is written in the spec.
fn is_short_commit(revision: &str) -> bool {
    is_plain(revision) && revision.len() >= 7 && is_hex(revision)
}

/// Returns true for one version of a Helm chart, even a short one such as `1.2`, but not for a range such as `1.x`.
fn is_chart_version(revision: &str) -> bool {
    is_plain(revision)
        && revision.trim_start_matches('v').starts_with(|c: char| c.is_ascii_digit())
        && !revision.split('.').any(|part| part.eq_ignore_ascii_case("x"))
}

fn is_plain(text: &str) -> bool {
    text.len() <= 128 && text.bytes().all(|b| b.is_ascii_alphanumeric() || b".-+_".contains(&b))
}

fn is_hex(text: &str) -> bool {
    text.bytes().all(|b| b.is_ascii_hexdigit())
}

fn files_of(sources: Sources<'_>) -> Digest {
    let fields = |source: Source<'_>| json!(FILE_FIELDS.map(|field| source.json().pointer(field)));
    Sha256::digest(canonical(&used_sources(sources).map(fields).collect())).into()
}

fn canonical(value: &Value) -> String {
    let mut text = go_json::to_string(value);
    text.shrink_to_fit();
    text
}

/// Returns the name of the field that Argo CD reads the sources from.
fn used_field(sources: Sources<'_>) -> &'static str {
    if sources.is_multiple() { "sources" } else { "source" }
}

/// Returns the sources that Argo CD uses. A `source` without a repository is only a placeholder, and is left out.
fn used_sources(sources: Sources<'_>) -> impl Iterator<Item = Source<'_>> {
    sources.iter().filter(move |source| sources.is_multiple() || !source.repo_url().is_empty())
}

fn sources_mut(spec: &mut Value) -> impl Iterator<Item = &mut Map<String, Value>> {
    let field = used_field(Sources::new(spec));
    let all = match spec.get_mut(field) {
        Some(Value::Array(several)) => several.as_mut_slice(),
        Some(one) => std::slice::from_mut(one),
        None => &mut [],
    };
    all.iter_mut().filter_map(Value::as_object_mut)
}

/// Where in a source a JSON value stands, which decides whether it counts as empty.
#[derive(Clone, Copy, PartialEq)]
enum Place {
    /// Among Argo CD's own fields, where `false`, `0`, `""` and `[]` are the same as an absent field.
    Source,
    /// Below `valuesObject`, where these have a meaning. Only `null` and `{}` are empty: Argo CD writes a status as a merge
    /// patch, in which a `null` is lost.
    HelmValues,
}

/// Returns `value` without its empty fields, or `None` if it is empty itself.
fn without_empty(value: &Value, place: Place) -> Option<Value> {
    let kept = match value {
        Value::Object(fields) => {
            let mut kept = Map::new();
            for (name, value) in fields {
                let inner_place = if name == "valuesObject" { Place::HelmValues } else { place };
                if let Some(value) = without_empty(value, inner_place) {
                    kept.insert(name.clone(), value);
                }
            }
            Value::Object(kept)
        }
        Value::Array(items) => {
            items.iter().map(|item| without_empty(item, place).unwrap_or_default()).collect()
        }
        other => other.clone(),
    };
    let is_empty = match &kept {
        Value::Null => true,
        Value::Object(fields) => fields.is_empty(),
        Value::Array(items) => items.is_empty() && place == Place::Source,
        Value::Bool(_) | Value::Number(_) | Value::String(_) => {
            place == Place::Source && [json!(false), json!(0), json!("")].contains(&kept)
        }
    };
    (!is_empty).then_some(kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMIT: &str = "4f1c2aa0000000000000000000000000000000ff";

    fn following(target: &str, chart: &str) -> Spec {
        Spec::of(
            &json!({"source": {"repoURL": "https://git.example.com/a.git", "chart": chart, TARGET: target}}),
        )
    }

    #[test]
    fn only_commits_digests_and_versions_are_exact() {
        let digest = format!("sha256:{}", "a".repeat(64));
        for exact in [COMMIT, &digest, "v1.2.3", "1.2.3", "1.2.3-rc.1+b7"] {
            assert!(!following(exact, "").floats(), "{exact}");
        }
        for floating in [
            "",
            "HEAD",
            "main",
            "v1",
            "1.2",
            "1.2.*",
            "1.2.x",
            "^1.2.3",
            "1.2.3 - 1.4.0",
            "2.0.0-dev",
            "4f1c2aa",
        ] {
            assert!(following(floating, "").floats(), "{floating}");
        }
    }

    #[test]
    fn branch_reported_after_an_error_is_no_revision() {
        for (target, chart, reported, is_pin) in [
            ("main", "", COMMIT, true),
            ("main", "", "main", false),
            ("main", "", "", false),
            ("4f1c2aa", "", "4f1c2aa", true),
            ("1.*", "web", "1.4.0", true),
            ("1.*", "web", "1.*", false),
            ("1.x", "web", "1.x", false),
            ("1.2", "web", "1.2", true),
            ("2.0.0-dev", "web", "2.0.0-dev", true),
            ("2.0.0-dev", "", "2.0.0-dev", false),
        ] {
            assert_eq!(
                following(target, chart).resolve(&[reported.to_owned()]).is_some(),
                is_pin,
                "{reported}"
            );
        }
    }

    #[test]
    fn pin_keeps_the_rest_and_follows_project_and_cluster() {
        let spec = |project: &str, cluster: &str, chart: &str, values: &str| {
            json!({
                "project": project, "destination": {"name": cluster, "namespace": "shop"}, "unknown": [1.5],
                "sources": [
                    {"repoURL": "https://charts.example.com", "chart": "web", TARGET: chart},
                    {"repoURL": "https://ada:secret@git.example.com/a.git", "ref": "values", TARGET: values},
                ],
            })
        };
        let original = Spec::of(&spec("old", "here", "1.*", "main"));
        let revisions = original.resolve(&["1.4.0".to_owned(), COMMIT.to_owned()]).unwrap();
        assert_eq!(
            Vec::from_iter(revisions.keys()),
            ["1.* of https://charts.example.com web", "main of git.example.com/a"]
        );
        let pinned = original.pinned(&revisions).unwrap();
        assert_eq!(
            pinned.complete(&spec("new", "there", "2.*", "next")),
            spec("new", "there", "1.4.0", COMMIT)
        );
        assert_eq!(serde_json::from_value::<Spec>(json!(pinned)).unwrap(), pinned);
        assert!(original.is_pinned_as(&pinned) && original.pinned(&Revisions::new()).is_none());
    }

    #[test]
    fn sync_gets_the_sources_and_revisions_of_a_spec() {
        let source = json!({"repoURL": "https://git.example.com/a.git", "path": "deploy", TARGET: COMMIT});
        for (spec, expected) in [
            (json!({"source": source}), json!({"prune": true, "source": source, "revision": COMMIT})),
            (
                json!({"sources": [source]}),
                json!({"prune": true, "sources": [source], "revisions": [COMMIT]}),
            ),
        ] {
            let mut operation =
                json!({"sync": {"prune": true, "revision": "main", "source": {"path": "next"}}});
            Spec::of(&spec).write_into(&mut operation);
            assert_eq!(operation["sync"], expected);
        }
    }

    #[test]
    fn sources_are_equal_as_argo_cd_reports_them() {
        let digest = |helm: Value| {
            let spec = json!({"source": {"repoURL": "a", "helm": helm}});
            SourcesFingerprint::of(Sources::new(&spec)).unwrap().digest
        };
        assert_eq!(digest(json!({"skipCrds": false, "parameters": []})), digest(Value::Null));
        assert_eq!(
            digest(json!({"valuesObject": {"a": 1, "b": null}})),
            digest(json!({"valuesObject": {"a": 1}}))
        );
        assert_ne!(digest(json!({"valuesObject": {"a": false}})), digest(json!({"valuesObject": {}})));
    }
}
