//! The part of an Application's spec that a rollout holds: all but its project and its cluster, which decide about permissions.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};
use tiphys_core::model::argocd::{automated_sync_in, normalize_git_url};
use tiphys_core::model::go_json;
use tiphys_sync::protocol::normalized;

const TARGET: &str = "targetRevision";
const CLUSTER: [&str; 2] = ["name", "server"];

/// Exact revisions by [`Spec::branches`].
pub type Revisions = BTreeMap<String, String>;

pub(crate) type Digest = [u8; 32];

/// Cheap to clone, to pin and to compare: a fleet has one for each Application, and each pass looks at all.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Spec {
    shape: Arc<Shape>,
    /// The `targetRevision` of each source.
    targets: Vec<String>,
}

/// A spec without its revisions.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Shape {
    /// JSON in one form, a tenth of the size of a tree.
    text: String,
    /// Repository and chart of each source.
    places: Vec<(String, String)>,
    sources: Digest,
    namespace: String,
    is_automated: bool,
    prunes: bool,
    is_hydrated: bool,
}

/// The sources in a spec, in `comparedTo`, in the result of a sync, or in an entry of the history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sources {
    /// Without the revisions, and without the empty fields that some parts of Argo CD write.
    pub(crate) digest: Digest,
    pub(crate) targets: Vec<String>,
}

impl Sources {
    pub(crate) fn of(holder: &Value) -> Option<Self> {
        let sources = sources(holder);
        let bare = sources.iter().map(|source| {
            let mut source = source.as_object().cloned().unwrap_or_default();
            source.remove(TARGET);
            normalized::normalize_source(&mut source);
            without_empty(&source.into(), false).unwrap_or_default()
        });
        let digest = Sha256::digest(canonical(&bare.collect())).into();
        let targets: Vec<_> = sources.iter().map(|source| text(&source[TARGET]).to_owned()).collect();
        (!targets.is_empty()).then_some(Self { digest, targets })
    }
}

impl Spec {
    pub fn of(spec: &Value) -> Self {
        let mut fields = spec.as_object().cloned().unwrap_or_default();
        normalized::normalize(&mut fields);
        fields.remove("project");
        if let Some(Value::Object(destination)) = fields.get_mut("destination") {
            destination.retain(|field, _| !CLUSTER.contains(&field.as_str()));
        }
        let mut spec = Value::Object(fields);
        let Sources { digest, targets } =
            Sources::of(&spec).unwrap_or_else(|| Sources { digest: Digest::default(), targets: Vec::new() });
        sources_mut(&mut spec).for_each(|source| _ = source.remove(TARGET));
        let place =
            |source: &Value| (normalize_git_url(text(&source["repoURL"])), text(&source["chart"]).to_owned());
        let shape = Shape {
            text: canonical(&spec),
            places: sources(&spec).iter().map(place).collect(),
            sources: digest,
            namespace: text(&spec["destination"]["namespace"]).to_owned(),
            is_automated: automated_sync_in(&spec).is_some(),
            prunes: spec["syncPolicy"]["automated"]["prune"] == true,
            is_hydrated: spec["sourceHydrator"].is_object(),
        };
        Self { shape: Arc::new(shape), targets }
    }

    fn to_value(&self) -> Value {
        // `of` has written the text.
        let mut spec = serde_json::from_str(&self.shape.text).unwrap_or_default();
        for (source, target) in sources_mut(&mut spec).zip(&self.targets).filter(|(_, it)| !it.is_empty()) {
            source.insert(TARGET.to_owned(), json!(target));
        }
        spec
    }

    /// A whole spec, with the project and the cluster of `original`. People turn automated sync off to stop Argo CD, so that waits for
    /// no wave.
    pub fn complete(&self, original: &Value) -> Value {
        if self.is_automated() && automated_sync_in(original).is_none() {
            return self.without_automated_sync().complete(original);
        }
        let mut spec = self.to_value();
        if let Some(project) = original.get("project") {
            spec["project"] = project.clone();
        }
        if !spec["destination"].is_object() {
            spec["destination"] = json!({});
        }
        for (field, value) in
            CLUSTER.into_iter().filter_map(|it| Some((it, original["destination"].get(it)?)))
        {
            spec["destination"][field] = value.clone();
        }
        spec
    }

    /// For each source, the name of the branch, tag or range that it follows; `None` if its revision is exact.
    pub fn branches(&self) -> impl Iterator<Item = Option<String>> {
        self.shape.places.iter().zip(&self.targets).map(|((repository, chart), target)| {
            let target = if target.is_empty() { "HEAD" } else { target };
            // A password in the URL must not get into messages.
            let repository = repository.rsplit_once('@').map_or(repository.as_str(), |(_, rest)| rest);
            let chart = if chart.is_empty() { String::new() } else { format!(" {chart}") };
            (!is_exact(target)).then(|| format!("{target} of {repository}{chart}"))
        })
    }

    pub fn repositories(&self) -> impl Iterator<Item = &str> {
        self.shape.places.iter().map(|(repository, _)| repository.as_str())
    }

    pub fn floats(&self) -> bool {
        !self.targets.iter().all(|target| is_exact(target))
    }

    /// `None` if the revision of a branch is not known.
    pub fn pinned(&self, revisions: &Revisions) -> Option<Self> {
        let pin = |(branch, target): (Option<String>, &String)| match branch {
            Some(branch) => revisions.get(&branch).cloned(),
            None => Some(target.clone()),
        };
        let targets = self.branches().zip(&self.targets).map(pin).collect::<Option<_>>()?;
        Some(Self { shape: Arc::clone(&self.shape), targets })
    }

    /// The branches with the revisions that Argo CD reports for the sources. After an error, it reports the branch itself.
    pub(crate) fn resolve(&self, reported: &[String]) -> Option<Revisions> {
        let sources = self.branches().zip(&self.shape.places).enumerate();
        let floating =
            sources.filter_map(|(at, (branch, (_, chart)))| Some((at, branch?, !chart.is_empty())));
        floating
            .map(|(at, branch, is_chart)| {
                let revision = reported.get(at).filter(|it| is_exact(it) || is_resolved(it, is_chart))?;
                Some((branch, revision.clone()))
            })
            .collect()
    }

    /// True if `pinned` is this spec at some revisions of its branches.
    pub(crate) fn is_pinned_as(&self, pinned: &Self) -> bool {
        self.shape == pinned.shape
            && self.targets.iter().zip(&pinned.targets).all(|(own, other)| own == other || !is_exact(own))
    }

    /// With this spec, Argo CD looks at the sources and deploys nothing by itself.
    pub fn without_automated_sync(&self) -> Self {
        let mut spec = self.to_value();
        if let Some(Value::Object(policy)) = spec.get_mut("syncPolicy") {
            policy.remove("automated");
        }
        Self::of(&spec)
    }

    /// This spec with the sources of a status.
    pub(crate) fn with_sources_of(&self, holder: &Value) -> Option<Self> {
        let theirs = Sources::of(holder)?;
        if theirs.digest == self.shape.sources {
            return Some(Self { shape: Arc::clone(&self.shape), targets: theirs.targets });
        }
        let mut spec = self.to_value();
        let fields = spec.as_object_mut()?;
        fields.retain(|field, _| field != "source" && field != "sources");
        let field = if has_several(holder) { "sources" } else { "source" };
        fields.insert(field.to_owned(), holder[field].clone());
        Some(Self::of(&spec))
    }

    pub(crate) fn has_sources(&self, digest: &Digest) -> bool {
        self.shape.sources == *digest
    }

    pub(crate) fn sources(&self) -> Digest {
        self.shape.sources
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

    pub(crate) fn is_automated(&self) -> bool {
        self.shape.is_automated
    }

    pub(crate) fn prunes(&self) -> bool {
        self.shape.prunes
    }

    /// The source hydrator writes its own branches, which nobody can pin.
    pub fn is_hydrated(&self) -> bool {
        self.shape.is_hydrated
    }

    /// True if the Application can give its revision to its children.
    pub(crate) fn passes_revision_on(&self) -> bool {
        ["$ARGOCD_APP_REVISION", "${ARGOCD_APP_REVISION}"].iter().any(|it| self.shape.text.contains(it))
    }

    /// The operation that Argo CD's automated sync would start.
    pub fn sync_operation(&self) -> Value {
        let policy = &self.to_value()["syncPolicy"];
        let retry = if policy["retry"].is_object() { policy["retry"].clone() } else { json!({"limit": 5}) };
        let options = policy["syncOptions"].as_array().cloned().unwrap_or_default();
        json!({
            "initiatedBy": {"automated": true}, "retry": retry,
            "sync": {"prune": self.shape.prunes, "syncOptions": options},
        })
    }

    /// The revisions as people know them.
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

/// Removes from a sync all that would deploy something else than the spec. Argo CD's server puts the original's sources there, with the
/// newest commit.
pub fn confine(operation: &mut Value) {
    if let Some(Value::Object(sync)) = operation.get_mut("sync") {
        sync.retain(|field, _| {
            !["source", "sources", "revision", "revisions", "manifests"].contains(&&**field)
        });
    }
}

pub(crate) fn short(revision: &str) -> String {
    let bare = revision.strip_prefix("sha256:").unwrap_or(revision);
    match bare {
        "" => "HEAD".to_owned(),
        _ if bare.len() >= 40 && is_hex(bare) => bare[..7].to_owned(),
        _ => bare.chars().filter(|c| !c.is_control()).take(40).collect(),
    }
}

/// A commit, a digest, or a whole version. A tag stays as it is written, because its commit lacks the tag's signature.
fn is_exact(target: &str) -> bool {
    let version = target.strip_prefix('v').unwrap_or(target);
    // Unlike `2.0.0-rc.1`, `2.0.0-dev` moves.
    let numbered =
        version.split_once(['-', '+']).filter(|(_, suffix)| suffix.contains(|c: char| c.is_ascii_digit()));
    let numbers: Vec<&str> = numbered.map_or(version, |(numbers, _)| numbers).split('.').collect();
    let is_number = |part: &&str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    let bare = target.strip_prefix("sha256:").unwrap_or(target);
    ([40, 64].contains(&bare.len()) && is_hex(bare))
        || (numbers.len() == 3 && numbers.iter().all(is_number) && is_plain(target))
}

/// Argo CD also reports a short commit as it is written, and versions of charts such as `1.2`.
fn is_resolved(revision: &str, is_chart: bool) -> bool {
    let is_version = revision.trim_start_matches('v').starts_with(|c: char| c.is_ascii_digit())
        && !revision.split('.').any(|part| part.eq_ignore_ascii_case("x"));
    is_plain(revision) && if is_chart { is_version } else { revision.len() >= 7 && is_hex(revision) }
}

fn is_plain(text: &str) -> bool {
    text.len() <= 128 && text.bytes().all(|b| b.is_ascii_alphanumeric() || b".-+_".contains(&b))
}

fn is_hex(text: &str) -> bool {
    text.bytes().all(|b| b.is_ascii_hexdigit())
}

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn canonical(value: &Value) -> String {
    let mut text = go_json::to_string(value);
    text.shrink_to_fit();
    text
}

fn has_several(holder: &Value) -> bool {
    holder["sources"].as_array().is_some_and(|sources| !sources.is_empty())
}

/// As in Argo CD, `sources` goes before `source`.
fn sources(holder: &Value) -> &[Value] {
    match (&holder["sources"], &holder["source"]) {
        (Value::Array(several), _) if !several.is_empty() => several,
        (_, one) if !text(&one["repoURL"]).is_empty() => std::slice::from_ref(one),
        _ => &[],
    }
}

fn sources_mut(spec: &mut Value) -> impl Iterator<Item = &mut Map<String, Value>> {
    let field = if has_several(spec) { "sources" } else { "source" };
    let all = match spec.get_mut(field) {
        Some(Value::Array(several)) => several.as_mut_slice(),
        Some(one) => std::slice::from_mut(one),
        None => &mut [],
    };
    all.iter_mut().filter_map(Value::as_object_mut)
}

/// In Helm's values, `false`, `0` and `""` say something. A `null` there is lost in a status, which Argo CD writes as a merge patch.
fn without_empty(value: &Value, is_in_values: bool) -> Option<Value> {
    let kept = match value {
        Value::Object(fields) => fields
            .iter()
            .filter_map(|(name, it)| Some((name, without_empty(it, is_in_values || name == "valuesObject")?)))
            .map(|(name, value)| (name.clone(), value))
            .collect(),
        Value::Array(items) => {
            items.iter().map(|item| without_empty(item, is_in_values).unwrap_or_default()).collect()
        }
        other => other.clone(),
    };
    let is_empty = match &kept {
        Value::Null => true,
        Value::Object(fields) => fields.is_empty(),
        Value::Array(items) => items.is_empty() && !is_in_values,
        Value::Bool(_) | Value::Number(_) | Value::String(_) => {
            !is_in_values && [json!(false), json!(0), json!("")].contains(&kept)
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
    fn sources_are_equal_as_argo_cd_reports_them() {
        let digest =
            |helm: Value| Sources::of(&json!({"source": {"repoURL": "a", "helm": helm}})).unwrap().digest;
        assert_eq!(digest(json!({"skipCrds": false, "parameters": []})), digest(Value::Null));
        assert_eq!(
            digest(json!({"valuesObject": {"a": 1, "b": null}})),
            digest(json!({"valuesObject": {"a": 1}}))
        );
        assert_ne!(digest(json!({"valuesObject": {"a": false}})), digest(json!({"valuesObject": {}})));
    }
}
