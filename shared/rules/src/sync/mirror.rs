//! Last state accepted from the owner of each resource. Local edits are reverted to it, also while the owner is
//! disconnected.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::Arc;

use jiff::Timestamp;
use serde_json::Value;
use tiphys_model::argocd::annotation;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Object, ResourceKey, SourceUid};

use super::refused;
use super::resync::digest::{self, Digest, Scope};
use super::resync::tree::{Leaf, LeafName};
use super::stored_form::{self, Fitted};

/// Maximum number of deleted originals whose UIDs are remembered. The oldest ones are forgotten first.
const MAX_TOMBSTONES: usize = 4096;

/// The state that the owner of a resource wants its copy to have: present with this content, or deleted.
#[derive(Clone, Debug, PartialEq)]
pub enum Desired {
    Present(Arc<Object>),
    Absent(Deletion),
}

/// An owner's request to delete a copy, because its original was deleted or no longer belongs on this side. It says which copy is
/// meant, and whether Argo CD deletes the workload, too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deletion {
    pub uid: SourceUid,
    /// Cascade finalizers of an original that is being deleted: with one of them, Argo CD deletes the workload. Empty
    /// if the original is already gone, because that needs all finalizers to be removed.
    pub cascade: Vec<String>,
    /// Last spec of an Application that is being deleted. Argo CD uses its destination, hooks and `Delete=confirm`. With `None`,
    /// the copy is deleted with the spec that it has.
    pub spec: Option<Value>,
    /// The value of the original's annotation `skip-reconcile`, which stops Argo CD and with it the deletion.
    pub skip_reconcile: Option<String>,
    /// True if a user approved the deletion of resources with `Delete=confirm`.
    pub approved: bool,
    /// True if the original may still exist. The copy is then deleted without its workload, and without running hooks.
    pub released: bool,
    /// True if the original has vanished while its cascade finalizer still waited for the cluster, so that somebody has removed
    /// its finalizers. As in Argo CD alone, that ends the deletion, even if a hook hangs.
    pub is_abandoned: bool,
    /// True if the original has moved to another cluster, or to the same cluster under another name.
    pub is_elsewhere: bool,
    /// UID of the control plane, if the original may have had another UID at another control plane.
    pub principal: Option<String>,
    /// When users deleted the present original of this name. The deletion applies to any copy that was created before,
    /// even if the original had another UID then, as at another site or before a restore.
    pub began: Option<Timestamp>,
}

impl Deletion {
    /// Returns true if `existing` is the copy that has to be deleted.
    ///
    /// Besides the copy with the original's UID, that is a copy from before [`Self::began`], and one whose deletion began
    /// at another control plane. The latter has the UID of the original there, and its workload must go on being deleted.
    pub fn is_about(&self, existing: &Object) -> bool {
        let Some(uid) = existing.source_uid() else { return false };
        if uid == self.uid {
            return true;
        }
        // A younger copy has a newer original, and this message comes from an outdated control plane.
        let created = existing.metadata.creation_timestamp.as_ref().map(|time| time.0);
        if created.zip(self.began).is_some_and(|(created, began)| created <= began) {
            return true;
        }
        match (existing.annotation(annotation::PRINCIPAL_UID), &self.principal) {
            (Some(of_copy), Some(of_deletion)) => existing.is_deleting() && of_copy != of_deletion,
            _ => false,
        }
    }

    /// Returns the deletion of an original that is already gone. The copy is deleted, and its workload is kept.
    pub fn keeping_workload(uid: SourceUid) -> Self {
        Self {
            uid,
            cascade: Vec::new(),
            spec: None,
            skip_reconcile: None,
            approved: false,
            released: false,
            is_abandoned: false,
            is_elsewhere: false,
            principal: None,
            began: None,
        }
    }
}

/// Why this side's API server refused to store a desired state, and how often. Times in which it is unavailable do not count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    pub reason: String,
    /// True if a retry cannot succeed: only another desired state or another CRD helps.
    pub is_final: bool,
    /// Number of writes that have failed in a row.
    pub failures: u32,
    /// Since when the API server has been giving this reason.
    pub since: Timestamp,
}

impl Refusal {
    /// Returns true if the refusal should be reported to users. A single one is not, unless it is final, because an API
    /// server that restarts can refuse a write once.
    pub fn is_lasting(&self) -> bool {
        self.is_final || self.failures > 1
    }
}

/// Everything that the mirror knows about one resource.
#[derive(Debug)]
struct MirroredResource {
    wanted: Desired,
    refusal: Option<Refusal>,
    /// Set if the API server stores something else than the owner's state. `wanted` is then the stored form.
    altered: Option<Altered>,
    /// True once a copy of the wanted original has existed on this side. It stays true when that copy is deleted.
    has_had_copy: bool,
}

/// An owner's state that the API server did not store as it was sent.
#[derive(Debug)]
struct Altered {
    /// The state as the owner sent it.
    owners: Arc<Object>,
    fitted: Fitted,
}

impl From<Desired> for MirroredResource {
    fn from(wanted: Desired) -> Self {
        Self { wanted, refusal: None, altered: None, has_had_copy: false }
    }
}

/// The in-memory record of the state that each resource's owner has last reported, to which the reconciler keeps the local
/// copies. It also remembers the UIDs of deleted originals, and the states that the API server has refused or altered.
#[derive(Debug, Default)]
pub struct Mirror {
    desired: BTreeMap<ResourceKey, MirroredResource>,
    /// UIDs of deleted originals. A copy of one that appears late is deleted, not taken for a desired state.
    tombstones: HashSet<SourceUid>,
    /// The tombstones, oldest first.
    tombstones_by_age: VecDeque<SourceUid>,
}

impl Mirror {
    /// Returns the desired state of a resource, or `None` if the owner has not reported it or its deletion is complete. `None`
    /// does not ask for a deletion.
    pub fn get(&self, key: &ResourceKey) -> Option<&Desired> {
        self.desired.get(key).map(|entry| &entry.wanted)
    }

    /// Returns the leaf that represents a resource in the hash tree of a resync, or `None` if the resource is unknown or should
    /// be absent, or `name` has no name for it.
    ///
    /// `name` returns the owner's name for the resource. If the API server refused the state, or an AppProject had to be
    /// narrowed, the leaf has a digest that differs from the owner's. Other changes by the API server do not show in it.
    pub fn leaf(&self, key: &ResourceKey, name: impl FnOnce(&Object) -> Option<LeafName>) -> Option<Leaf> {
        let MirroredResource { wanted: Desired::Present(object), refusal, altered, .. } =
            self.desired.get(key)?
        else {
            return None;
        };
        let is_narrowed = altered.as_ref().is_some_and(|altered| altered.fitted.is_narrowed);
        let is_different = refusal.is_some() || is_narrowed;
        let owners = altered.as_ref().map_or(object, |altered| &altered.owners);
        let digest = if is_different { Digest::default() } else { owners_digest(owners) };
        Some(Leaf { name: name(object)?, uid: object.source_uid()?, digest })
    }

    /// Returns the desired state like [`get`](Self::get), but also considers the object that exists. If that is a copy
    /// of an original that is known to be deleted, it must be deleted, too, unless the resource should be present.
    pub fn desired_for(&self, key: &ResourceKey, existing: Option<&Object>) -> Option<Desired> {
        let wanted = self.get(key);
        if matches!(wanted, Some(Desired::Present(_))) {
            return wanted.cloned();
        }
        if let Some(existing) = existing
            && let Some(uid) = existing.source_uid()
            && self.tombstones.contains(&uid)
            && !matches!(wanted, Some(Desired::Absent(deletion)) if deletion.is_about(existing))
        {
            return Some(Desired::Absent(Deletion::keeping_workload(uid)));
        }
        wanted.cloned()
    }

    /// Makes the state that the owner has reported the desired one. An original that it deletes or replaces gets a tombstone, so
    /// that a late copy of it is deleted; one that is present again loses its tombstone.
    pub fn accept(&mut self, key: ResourceKey, mut wanted: Desired) {
        let mut has_had_copy = false;
        if let Some(Desired::Present(old)) = self.get(&key) {
            match &mut wanted {
                Desired::Present(new) if new.source_uid() == old.source_uid() => {
                    has_had_copy = self.has_had_copy(&key);
                    // The copy must remember which operation it has started, or it would start that again.
                    if let Some(request) = old.annotation(annotation::OPERATION_TAKEN) {
                        Arc::make_mut(new).annotate(annotation::OPERATION_TAKEN, request);
                    }
                }
                // The earlier original of this name is gone.
                _ => {
                    if let Some(uid) = old.source_uid() {
                        self.add_tombstone(uid);
                    }
                }
            }
        }
        match &wanted {
            // The owner may return a resource with the same UID to this side.
            Desired::Present(object) => {
                if let Some(uid) = object.source_uid() {
                    self.tombstones.remove(&uid);
                }
            }
            Desired::Absent(ending) => self.add_tombstone(ending.uid.clone()),
        }
        // Until it is written, the API server may refuse this state for the same reason.
        let refusal = self.desired.remove(&key).and_then(|entry| entry.refusal);
        self.desired.insert(key, MirroredResource { refusal, has_had_copy, ..wanted.into() });
    }

    /// Accepts the deletion of an original. A late message about an earlier original does not delete the present copy.
    ///
    /// If the last message about that original asked to delete its workload, the deletion [is abandoned](Deletion::is_abandoned).
    pub fn accept_deletion(&mut self, key: &ResourceKey, mut ending: Deletion) {
        if let Some(Desired::Absent(earlier)) = self.get(key)
            && earlier.uid == ending.uid
        {
            ending.is_abandoned = earlier.is_abandoned || !earlier.cascade.is_empty();
        }
        let is_meant = match self.get(key) {
            Some(Desired::Present(wanted)) => wanted.source_uid().is_none_or(|present| present == ending.uid),
            Some(Desired::Absent(_)) => true,
            // If a copy appears later, its tombstone identifies it.
            None => false,
        };
        if is_meant {
            self.accept(key.clone(), Desired::Absent(ending));
        } else {
            self.add_tombstone(ending.uid);
        }
    }

    /// Call this if the API server refused a write. If `existing` is to be deleted with its original's last spec, that
    /// spec is replaced by one that the API server is likely to accept. Returns true if it was, so that a retry is useful.
    pub fn refuse_last_spec(&mut self, key: &ResourceKey, existing: &Object) -> bool {
        let Some(Desired::Absent(Deletion { spec: Some(last), .. })) = self.get_mut(key) else {
            return false;
        };
        match refused::last_spec(existing, last) {
            Some(acceptable) if acceptable != *last => {
                *last = acceptable;
                true
            }
            _ => false,
        }
    }

    /// Makes the copy of `original` at this key unwanted, so that the reconciler deletes it and keeps its workload. Adds no
    /// tombstone, because the original still exists and may have copies elsewhere.
    pub fn request_copy_deletion(&mut self, key: ResourceKey, original: SourceUid) {
        self.desired.insert(key, Desired::Absent(Deletion::keeping_workload(original)).into());
    }

    /// Remembers that a deleted copy had started the operation with the ID `request`. If the copy is restored, it does not
    /// start that operation again.
    pub fn record_taken_operation(&mut self, key: &ResourceKey, uid: &SourceUid, request: &str) {
        if let Some(Desired::Present(object)) = self.get_mut(key)
            && object.source_uid().as_ref() == Some(uid)
        {
            Arc::make_mut(object).annotate(annotation::OPERATION_TAKEN, request);
        }
    }

    /// Remembers that `object` exists or has existed at this key, if it is a copy of the wanted original.
    pub fn record_copy(&mut self, key: &ResourceKey, object: &Object) {
        if let Some(entry) = self.desired.get_mut(key)
            && let Desired::Present(wanted) = &entry.wanted
            && wanted.source_uid() == object.source_uid()
        {
            entry.has_had_copy = true;
        }
    }

    /// Returns true if a copy of the wanted original has existed. A write that creates one then reverts a deletion.
    pub fn has_had_copy(&self, key: &ResourceKey) -> bool {
        self.desired.get(key).is_some_and(|entry| entry.has_had_copy)
    }

    fn get_mut(&mut self, key: &ResourceKey) -> Option<&mut Desired> {
        self.desired.get_mut(key).map(|entry| &mut entry.wanted)
    }

    /// Returns why the API server refused the desired state of a resource, or `None` if it has not.
    pub fn refusal(&self, key: &ResourceKey) -> Option<&Refusal> {
        self.desired.get(key)?.refusal.as_ref()
    }

    /// Records that the API server refused the desired state. Returns true if the reason should be reported to users
    /// now, which is the case once for each lasting reason.
    pub fn refuse(&mut self, key: &ResourceKey, reason: String, is_final: bool, now: Timestamp) -> bool {
        let Some(entry) = self.desired.get_mut(key) else { return false };
        let known = entry.refusal.take();
        let failures = known.as_ref().map_or(1, |known| known.failures.saturating_add(1));
        let reported = known.filter(|known| known.is_lasting() && known.reason == reason);
        let since = reported.as_ref().map_or(now, |reported| reported.since);
        let refusal = entry.refusal.insert(Refusal { reason, is_final, failures, since });
        refusal.is_lasting() && reported.is_none()
    }

    /// Call when the desired state is written. Returns true if the API server had refused it before.
    pub fn end_refusal(&mut self, key: &ResourceKey) -> bool {
        self.desired.get_mut(key).is_some_and(|entry| entry.refusal.take().is_some())
    }

    /// Makes the content that the API server has `stored` the desired one, if it differs from the content that was `sent`.
    /// Returns true in that case, because the copy must be written again. Call this after a write or a dry run.
    ///
    /// An API server drops fields that its CRD lacks, and admission webhooks change others. Reverting that would never
    /// end. If a stored AppProject would allow more than its original, those parts are left out.
    pub fn accept_stored_form(
        &mut self,
        key: &ResourceKey,
        scope: Scope,
        sent: Option<&Value>,
        stored: &Object,
    ) -> bool {
        let field = key.kind.content_field();
        let Some(entry) = self.desired.get_mut(key) else { return false };
        let Desired::Present(wanted) = &mut entry.wanted else { return false };
        // Other writes, such as requests to Argo CD, leave the content as it is.
        let is_written = digest::has_original_digest(wanted) && wanted.field(field) == sent;
        if !is_written || stored.field(field) == sent {
            return false;
        }
        let desired = sent.unwrap_or(&Value::Null);
        let stored = stored.field(field).unwrap_or(&Value::Null);
        let fitted = stored_form::fit(key.kind, scope, desired, stored);
        let owners = Arc::clone(wanted);
        let copy = Arc::make_mut(wanted);
        copy.set_field(field, Some(fitted.content.clone()).filter(|content| !content.is_null()));
        digest::write_checksums(key.kind, scope, copy, Digest::default());
        entry.altered.get_or_insert(Altered { owners, fitted });
        true
    }

    /// Returns the form in which the API server stores the resource, or `None` if it stores the owner's state unchanged.
    pub fn alteration(&self, key: &ResourceKey) -> Option<&Fitted> {
        Some(&self.desired.get(key)?.altered.as_ref()?.fitted)
    }

    /// Undoes [`Self::accept_stored_form`], so that the owner's state is tried again. Returns false if the API server had
    /// not altered the resource.
    pub fn restore_owners(&mut self, key: &ResourceKey) -> bool {
        let Some(entry) = self.desired.get_mut(key) else { return false };
        let Some(mut altered) = entry.altered.take() else { return false };
        if let Desired::Present(copy) = &entry.wanted
            && let Some(request) = copy.annotation(annotation::OPERATION_TAKEN)
        {
            Arc::make_mut(&mut altered.owners).annotate(annotation::OPERATION_TAKEN, request);
        }
        entry.wanted = Desired::Present(altered.owners);
        true
    }

    /// Returns the resources that the API server stores differently from their owner's state.
    pub fn altered(&self) -> Vec<ResourceKey> {
        let altered = self.desired.iter().filter(|(_, entry)| entry.altered.is_some());
        altered.map(|(key, _)| key.clone()).collect()
    }

    /// Uses an existing copy as the desired state, until the owner reports the resource or the deletion of its
    /// original. This bridges the time between the start of the process and the owner's first events.
    pub fn insert_if_unknown(&mut self, key: ResourceKey, present: Arc<Object>) {
        let uid = present.source_uid();
        let wanted = match uid {
            Some(uid) if self.tombstones.contains(&uid) => Desired::Absent(Deletion::keeping_workload(uid)),
            _ => Desired::Present(present),
        };
        self.desired.entry(key).or_insert_with(|| wanted.into());
    }

    /// Forgets the desired states for which `is_theirs` returns true, so that those objects are no longer reverted or recreated.
    /// This deletes no object, and adds no tombstone.
    pub fn remove_matching(&mut self, is_theirs: impl Fn(&ResourceKey, &Desired) -> bool) {
        self.desired.retain(|key, entry| !is_theirs(key, &entry.wanted));
    }

    /// Like [`Self::remove_matching`], but looks only at the keys that start with `prefix`.
    pub fn remove_with_prefix(
        &mut self,
        prefix: &ResourceKey,
        is_theirs: impl Fn(&ResourceKey, &Desired) -> bool,
    ) {
        for key in self.keys_with_prefix(prefix) {
            if self.get(&key).is_some_and(|wanted| is_theirs(&key, wanted)) {
                self.desired.remove(&key);
            }
        }
    }

    /// Call when the copy of the original with this UID is gone. Returns true if the deletion was wanted, and the mirror then
    /// forgets the resource. Returns false if the owner has not asked for it.
    pub fn confirm_deletion(&mut self, key: &ResourceKey, uid: &SourceUid) -> bool {
        match self.get(key) {
            Some(Desired::Absent(absent)) if absent.uid == *uid => self.desired.remove(key).is_some(),
            Some(_) => false,
            None => self.tombstones.contains(uid),
        }
    }

    pub fn all(&self) -> impl Iterator<Item = (&ResourceKey, &Desired)> {
        self.desired.iter().map(|(key, entry)| (key, &entry.wanted))
    }

    /// Returns the keys with a desired state that [start with](ResourceKey::starts_with) `prefix`.
    pub fn keys_with_prefix(&self, prefix: &ResourceKey) -> Vec<ResourceKey> {
        let keys = self.desired.range(prefix.clone()..).map(|(key, _)| key);
        keys.take_while(|key| key.starts_with(prefix)).cloned().collect()
    }

    pub fn has_tombstone(&self, uid: &SourceUid) -> bool {
        self.tombstones.contains(uid)
    }

    fn add_tombstone(&mut self, uid: SourceUid) {
        if self.tombstones.insert(uid.clone()) {
            self.tombstones_by_age.push_back(uid);
        }
        if self.tombstones_by_age.len() > MAX_TOMBSTONES
            && let Some(oldest) = self.tombstones_by_age.pop_front()
        {
            self.tombstones.remove(&oldest);
        }
    }
}

/// Returns the digest that the owner's state had when it was sent. If that is unknown, returns the default digest, which
/// no real state has.
fn owners_digest(copy: &Object) -> Digest {
    digest::recorded_original_digest(copy).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tiphys_model::Kind;

    use super::*;

    fn key() -> ResourceKey {
        ResourceKey::new(Kind::Application, "n", "a")
    }

    fn gone(life: &str) -> Desired {
        Desired::Absent(Deletion::keeping_workload(SourceUid(life.into())))
    }

    fn copy(life: &str) -> Arc<Object> {
        let value = json!({"metadata": {"name": "a", "namespace": "n", "annotations": {annotation::SOURCE_UID: life}}});
        Arc::new(serde_json::from_value(value).unwrap())
    }

    #[test]
    fn copy_is_remembered_until_its_original_leaves() {
        for next in [Desired::Present(copy("second")), gone("first")] {
            let mut mirror = Mirror::default();
            mirror.accept(key(), Desired::Present(copy("first")));
            mirror.record_copy(&key(), &copy("earlier"));
            assert!(!mirror.has_had_copy(&key()), "that is a copy of another original");

            mirror.record_copy(&key(), &copy("first"));
            mirror.accept(key(), Desired::Present(copy("first")));
            assert!(mirror.has_had_copy(&key()), "the original has only changed");

            mirror.accept(key(), next);
            assert!(!mirror.has_had_copy(&key()));
        }
    }

    #[test]
    fn removal_with_prefix_leaves_other_keys() {
        let named = |name: &str| ResourceKey::new(Kind::AppProject, "n", name);
        let mut mirror = Mirror::default();
        for name in ["east-a", "edge-a", "edge-b", "edges-a"] {
            mirror.accept(named(name), Desired::Present(copy(name)));
        }
        mirror.remove_with_prefix(&named("edge-"), |key, _| key.name.ends_with('a'));
        assert_eq!(mirror.keys_with_prefix(&named("")), ["east-a", "edge-b", "edges-a"].map(named));
    }

    #[test]
    fn copy_found_after_end_of_original_is_deleted() {
        let mut mirror = Mirror::default();
        mirror.accept(key(), Desired::Present(copy("1")));
        mirror.accept(key(), gone("1"));
        assert!(mirror.confirm_deletion(&key(), &SourceUid("1".into())));
        assert_eq!(mirror.get(&key()), None);
        mirror.insert_if_unknown(key(), copy("1"));
        assert_eq!(mirror.get(&key()), Some(&gone("1")));
    }

    #[test]
    fn late_watch_event_does_not_hide_latest_deletion() {
        let (first, second) = (SourceUid("1".into()), SourceUid("2".into()));
        let mut mirror = Mirror::default();
        mirror.accept(key(), Desired::Present(copy("1")));
        mirror.accept(key(), Desired::Present(copy("2")));
        mirror.accept_deletion(&key(), Deletion::keeping_workload(second.clone()));
        // The watch is behind: it shows the first copy, its deletion, then the second copy.
        assert_eq!(
            mirror.desired_for(&key(), Some(&copy("1"))),
            Some(Desired::Absent(Deletion::keeping_workload(first.clone())))
        );
        assert!(!mirror.confirm_deletion(&key(), &first));
        assert_eq!(
            mirror.desired_for(&key(), Some(&copy("2"))),
            Some(Desired::Absent(Deletion::keeping_workload(second.clone())))
        );
        assert!(mirror.confirm_deletion(&key(), &second));
        assert_eq!(mirror.get(&key()), None);
        assert_eq!(
            mirror.desired_for(&key(), Some(&copy("2"))),
            Some(Desired::Absent(Deletion::keeping_workload(second)))
        );
        assert_eq!(mirror.desired_for(&key(), Some(&copy("3"))), None, "of that the owner has not spoken");
    }

    #[test]
    fn original_that_vanishes_during_cascade_abandons_it() {
        let vanished = |uid: &str| Deletion::keeping_workload(SourceUid(uid.into()));
        let cascading = |uid: &str| {
            let cascade = vec!["resources-finalizer.argocd.argoproj.io".to_owned()];
            Desired::Absent(Deletion { cascade, ..vanished(uid) })
        };
        for (earlier, is_abandoned) in [
            (cascading("1"), true),
            (cascading("2"), false),
            (gone("1"), false),
            (Desired::Present(copy("1")), false),
        ] {
            let mut mirror = Mirror::default();
            mirror.accept(key(), earlier.clone());
            let expected = Desired::Absent(Deletion { is_abandoned, ..vanished("1") });
            // The owner repeats a message that was not acknowledged.
            for _ in 0..2 {
                mirror.accept_deletion(&key(), vanished("1"));
                assert_eq!(mirror.get(&key()), Some(&expected), "{earlier:?}");
            }
        }
    }

    #[test]
    fn deletion_of_absent_copy_is_remembered_cheaply() {
        let mut mirror = Mirror::default();
        mirror.accept_deletion(&key(), Deletion::keeping_workload(SourceUid("1".into())));
        assert!(mirror.desired.is_empty());
        mirror.insert_if_unknown(key(), copy("1"));
        assert_eq!(mirror.get(&key()), Some(&gone("1")));
    }

    #[test]
    fn only_owner_can_restore_deleted_resource() {
        let mut mirror = Mirror::default();
        mirror.accept(key(), gone("1"));
        mirror.accept(key(), Desired::Present(copy("1")));
        assert_eq!(mirror.get(&key()), Some(&Desired::Present(copy("1"))));
        mirror.insert_if_unknown(key(), copy("2"));
        assert_eq!(
            mirror.get(&key()),
            Some(&Desired::Present(copy("1"))),
            "what is here outranked the owner"
        );
    }

    #[test]
    fn taken_operation_is_remembered_for_same_uid() {
        let taken = |mirror: &Mirror| match mirror.get(&key()) {
            Some(Desired::Present(object)) => {
                object.annotation(annotation::OPERATION_TAKEN).map(str::to_owned)
            }
            _ => None,
        };
        let mut mirror = Mirror::default();
        mirror.accept(key(), Desired::Present(copy("1")));
        mirror.record_taken_operation(&key(), &SourceUid("0".into()), "of another life");
        assert_eq!(taken(&mirror), None);
        mirror.record_taken_operation(&key(), &SourceUid("1".into()), "request");
        assert_eq!(taken(&mirror).as_deref(), Some("request"));
        mirror.accept(key(), Desired::Present(copy("1")));
        assert_eq!(taken(&mirror).as_deref(), Some("request"), "the owner's next word made it forget");
        mirror.accept(key(), Desired::Present(copy("2")));
        assert_eq!(taken(&mirror), None);
    }

    #[test]
    fn stored_form_becomes_desired_content() {
        let of = |content: serde_json::Value| {
            let mut copy = (*copy("1")).clone();
            copy.set_field("spec", Some(content));
            digest::write_checksums(Kind::Application, Scope::Spec, &mut copy, Digest(7));
            copy
        };
        let sent = of(json!({"project": "default", "future": 1}));
        let mut mirror = Mirror::default();
        mirror.accept(key(), Desired::Present(Arc::new(sent.clone())));
        let written = sent.field("spec");
        assert!(!mirror.accept_stored_form(&key(), Scope::Spec, written, &sent));
        let mut stored = sent.clone();
        stored.set_field("spec", Some(json!({"project": "default"})));
        let mut accepted = of(json!({"project": "default"}));
        digest::write_checksums(Kind::Application, Scope::Spec, &mut accepted, Digest::default());
        assert!(mirror.accept_stored_form(&key(), Scope::Spec, written, &stored));
        assert_eq!(mirror.get(&key()), Some(&Desired::Present(Arc::new(accepted))));
        let name = |_: &Object| {
            Some(LeafName { kind: Kind::Application, namespace: String::new(), name: "a".into() })
        };
        assert_eq!(mirror.leaf(&key(), name).unwrap().digest, Digest(7), "the owner would send it again");

        // The API server may store the owner's content one day.
        assert_eq!(mirror.alteration(&key()).unwrap().lost, ["future"]);
        assert!(mirror.restore_owners(&key()) && !mirror.restore_owners(&key()));
        assert_eq!(mirror.get(&key()), Some(&Desired::Present(Arc::new(sent.clone()))));

        // The response to an earlier write does not count.
        let newer = Desired::Present(Arc::new(of(json!({"project": "shop"}))));
        mirror.accept(key(), newer.clone());
        assert!(!mirror.accept_stored_form(&key(), Scope::Spec, written, &stored));
        assert_eq!(mirror.get(&key()), Some(&newer));
    }

    #[test]
    fn number_of_tombstones_is_bounded() {
        let mut mirror = Mirror::default();
        for n in 0..3 * MAX_TOMBSTONES {
            mirror.accept(key(), gone(&n.to_string()));
            // One original that is restored and deleted again and again.
            mirror.accept(key(), Desired::Present(copy("again")));
            mirror.accept(key(), gone("again"));
        }
        assert!(mirror.tombstones.len() <= MAX_TOMBSTONES);
        assert!(mirror.tombstones_by_age.len() <= MAX_TOMBSTONES);
        assert_eq!(mirror.desired.len(), 1);
    }
}
