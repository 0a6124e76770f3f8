//! The order against a model of the agent's reconciler and of Argo CD.

mod examples;
mod orders;
mod steps;

use tiphys_model::Kind;

use super::*;
use crate::sync::held_spec;
use crate::sync::mirror::{Deletion, Mirror};
use crate::sync::ownership::{self, AdoptionPolicy, Decision, MismatchPolicy, Policy};
use crate::sync::resync::digest::Scope;

const BRANCH: &str = "main";
const CASCADE: &str = "resources-finalizer.argocd.argoproj.io";
/// Seconds in which a change without obstacles passes a chain of ten.
const ENOUGH: usize = 60;

/// One commit, deployed with one version of the spec. That version is the source's path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Release {
    commit: u32,
    version: u32,
}

#[derive(Default)]
struct Workload {
    /// The releases that Argo CD has synced, in their order.
    deployed: Vec<Release>,
    /// The last release that has been Healthy.
    proven: Option<Release>,
    /// The commit of the last comparison.
    compared: u32,
}

struct Cluster {
    mirror: Mirror,
    copies: BTreeMap<ResourceKey, Object>,
    workloads: BTreeMap<String, Workload>,
    order: Order,
    /// The writes that a plan has asked for, and that the reconciler has yet to make.
    marked: BTreeSet<ResourceKey>,
    conditions: BTreeMap<ResourceKey, Value>,
    /// The number of the agent's writes so far, including its refreshes.
    writes: usize,
    head: u32,
    /// The commits with which an Application is Degraded.
    bad: BTreeSet<(String, u32)>,
    is_paused: bool,
    now: Timestamp,
}

fn key(name: &str) -> ResourceKey {
    ResourceKey::new(Kind::Application, "argocd", name)
}

fn commit(number: u32) -> String {
    format!("{number:07}{}", "c".repeat(33))
}

/// Returns the desired copy of an Application that follows the branch with automated sync.
fn application(name: &str, dependencies: &str) -> Object {
    let annotations = json!({annotation::SOURCE_UID: name, annotation::DEPENDS_ON: dependencies});
    serde_json::from_value(json!({
        "metadata": {"name": name, "namespace": "argocd", "annotations": annotations, "finalizers": [CASCADE]},
        "spec": {
            "project": "default",
            "source": {"repoURL": "https://git.example.com/shop.git", "path": "0", "targetRevision": BRANCH},
            "destination": {"server": "https://kubernetes.default.svc", "namespace": "shop"},
            "syncPolicy": {"automated": {"selfHeal": true}},
        },
    }))
    .unwrap()
}

impl Cluster {
    fn empty(has_git: bool) -> Self {
        Self {
            mirror: Mirror::default(),
            copies: BTreeMap::new(),
            workloads: BTreeMap::new(),
            order: Order::new(has_git),
            marked: BTreeSet::new(),
            conditions: BTreeMap::new(),
            writes: 0,
            head: 0,
            bad: BTreeSet::new(),
            is_paused: false,
            now: Timestamp::from_second(1_800_000_000).unwrap(),
        }
    }

    /// Returns a cluster at rest with these Applications, each with the names of its dependencies.
    fn running(applications: &[(&str, &str)]) -> Self {
        let mut cluster = Self::empty(true);
        for (name, dependencies) in applications {
            cluster.deliver(application(name, dependencies));
        }
        cluster.run(ENOUGH);
        cluster
    }

    /// The agent accepts a desired state, and writes it at once.
    fn deliver(&mut self, wanted: Object) {
        let key = key(wanted.name());
        self.mirror.accept(key.clone(), Desired::Present(Arc::new(wanted)));
        self.write(&key);
    }

    /// A user changes an original.
    fn edit(&mut self, name: &str, edit: impl FnOnce(&mut Object)) {
        let Some(Desired::Present(wanted)) = self.mirror.get(&key(name)) else { panic!("{name} is unknown") };
        let mut wanted = Object::clone(wanted);
        edit(&mut wanted);
        self.deliver(wanted);
    }

    fn set_version(&mut self, name: &str, version: u32) {
        self.edit(name, |it| it.data["spec"]["source"]["path"] = json!(version.to_string()));
    }

    /// A user deletes an original with these finalizers.
    fn delete(&mut self, name: &str, cascade: &[&str]) {
        let original = application(name, "");
        let deletion = Deletion {
            cascade: cascade.iter().copied().map(str::to_owned).collect(),
            spec: original.field("spec").cloned(),
            ..Deletion::keeping_workload(original.origin_uid())
        };
        self.mirror.accept(key(name), Desired::Absent(deletion));
        self.write(&key(name));
    }

    /// Argo CD has deleted the workload, and lets the copy go.
    fn finish_deletion(&mut self, name: &str) {
        let last = self.copies.remove(&key(name)).unwrap();
        self.mirror.confirm_deletion(&key(name), &last.origin_uid());
    }

    /// A user syncs the newest commit.
    fn sync(&mut self, name: &str) {
        self.request_sync(name, json!({"sync": {"revision": commit(self.head)}}));
        self.reconcile(name);
    }

    fn request_sync(&mut self, name: &str, operation: Value) {
        assert!(self.order.on_operation(&key(name), Operation::new(&operation)));
        self.copies.get_mut(&key(name)).unwrap().set_field("operation", Some(operation));
        self.write(&key(name));
    }

    /// The reconciler gives a copy the state that the order allows.
    fn write(&mut self, key: &ResourceKey) {
        let existing = self.copies.get(key);
        let desired = self.mirror.desired_for(key, existing);
        let allowed = desired.and_then(|desired| self.order.allowed(key, desired, existing));
        let policy = Policy { mismatch: MismatchPolicy::Recreate, adoption: AdoptionPolicy::Always };
        let decision =
            ownership::decide(key.kind, Scope::Spec, existing, allowed.as_ref(), policy, &|| false);
        let now = Some(self.now.into());
        let next = match decision {
            Decision::Nothing => return,
            Decision::Create(mut new) => {
                new.metadata.creation_timestamp = now;
                *new
            }
            Decision::Replace(next) => *next,
            Decision::ReplaceThenDelete(mut last) => {
                last.metadata.deletion_timestamp = now;
                *last
            }
            Decision::Delete => {
                let mut last = existing.unwrap().clone();
                last.metadata.deletion_timestamp = now;
                last
            }
        };
        self.copies.insert(key.clone(), next);
        self.writes += 1;
    }

    /// The agent plans, and requests the refreshes. It leaves the writes to [`Self::flush`].
    fn plan(&mut self) -> Option<Timestamp> {
        let applications: Vec<Arc<Object>> = self.copies.values().cloned().map(Arc::new).collect();
        let graph = Graph::new(&self.mirror, &applications, |_, name| Some(key(name)));
        let plan = self.order.plan(&graph, self.is_paused, self.now);
        self.marked.extend(plan.writes);
        self.conditions = plan.conditions;
        for key in plan.refreshes {
            self.refresh(&key.name);
            self.writes += 1;
        }
        plan.next
    }

    fn flush(&mut self) {
        for key in std::mem::take(&mut self.marked) {
            self.write(&key);
        }
    }

    fn refresh(&mut self, name: &str) {
        self.copies.get_mut(&key(name)).unwrap().annotate(annotation::REFRESH, "normal");
        self.order.on_refresh(&key(name));
    }

    /// The agent starts again without a principal, and knows only the copies.
    fn restart(&mut self) {
        self.order.clear();
        self.marked.clear();
        self.mirror = Mirror::default();
        for (key, copy) in self.copies.clone() {
            if let Some(wanted) =
                ownership::desired_from_copy(key.kind, Scope::Spec, &held_spec::as_wanted(&copy))
            {
                self.mirror.insert_if_unknown(key.clone(), Arc::new(wanted));
            }
            self.write(&key);
        }
        self.plan();
    }

    /// Argo CD compares an Application, and syncs it. It reads the branch only for a refresh or a changed source. A new release is
    /// Progressing until the next call.
    fn reconcile(&mut self, name: &str) {
        let Some(copy) = self.copies.get_mut(&key(name)).filter(|copy| !copy.is_deleting()) else { return };
        let workload = self.workloads.entry(name.to_owned()).or_default();
        let spec = copy.data["spec"].clone();
        let source = &spec["source"];
        let is_refreshed = copy.metadata.annotations.as_mut().unwrap().remove(annotation::REFRESH).is_some();
        let has_same_source = copy.at(&["status", "sync", "comparedTo", "source"]) == Some(source);
        workload.compared = match source["targetRevision"].as_str().unwrap() {
            BRANCH if has_same_source && !is_refreshed => workload.compared,
            BRANCH => self.head,
            pin => pin[..7].parse().unwrap(),
        };
        let due =
            Release { commit: workload.compared, version: source["path"].as_str().unwrap().parse().unwrap() };

        let syncs = spec["syncPolicy"]["automated"].is_object() && workload.deployed.last() != Some(&due);
        if syncs {
            workload.deployed.push(due);
        }
        let runs = workload.deployed.last().copied();
        let health = match runs {
            None => "Missing",
            Some(_) if syncs => "Progressing",
            Some(runs) if self.bad.contains(&(name.to_owned(), runs.commit)) => "Degraded",
            Some(_) => "Healthy",
        };
        if health == "Healthy" {
            workload.proven = runs;
        }
        let mut status = json!({
            "sync": {
                "status": if runs == Some(due) { "Synced" } else { "OutOfSync" },
                "revision": commit(due.commit),
                "comparedTo": {"source": source, "destination": spec["destination"]},
            },
            "health": {"status": health},
            "reconciledAt": self.now,
        });
        if copy.field("operation").is_some() || copy.at(&["status", "operationState"]).is_some() {
            status["operationState"] = json!({"phase": "Succeeded"});
        }
        copy.set_field("operation", None);
        copy.set_field("status", Some(status));
    }

    /// Makes a commit, with which the Applications in `broken` are Degraded.
    fn push(&mut self, broken: &[&str]) {
        self.head += 1;
        for name in broken {
            self.bad.insert(((*name).to_owned(), self.head));
        }
    }

    /// Makes a commit, and refreshes all Applications as Git's webhook does.
    fn release(&mut self, broken: &[&str]) {
        self.push(broken);
        for name in self.names() {
            self.refresh(&name);
        }
    }

    fn names(&self) -> Vec<String> {
        self.copies.keys().map(|key| key.name.clone()).collect()
    }

    fn wait(&mut self, seconds: i64) {
        self.now += SignedDuration::from_secs(seconds);
    }

    /// All parts take one step in each second.
    fn run(&mut self, seconds: usize) {
        for _ in 0..seconds {
            self.plan();
            self.flush();
            for name in self.names() {
                self.reconcile(&name);
            }
            self.wait(1);
        }
    }

    fn copy(&self, name: &str) -> &Object {
        &self.copies[&key(name)]
    }

    /// Returns the release that an Application has deployed last.
    fn runs(&self, name: &str) -> Option<Release> {
        self.workloads.get(name)?.deployed.last().copied()
    }

    /// Returns the commits that an Application has deployed, in their order.
    fn commits(&self, name: &str) -> Vec<u32> {
        self.workloads[name].deployed.iter().map(|release| release.commit).collect()
    }

    /// Returns an Application's condition as `TYPE: MESSAGE`, or an empty text if it has none.
    fn condition(&self, name: &str) -> String {
        let Some(condition) = self.conditions.get(&key(name)) else { return String::new() };
        format!("{}: {}", condition["type"].as_str().unwrap(), condition["message"].as_str().unwrap())
    }
}
