//! Has the repo-server compare manifests in the background, for the planner and for `tiphys rollout diff`.
//!
//! Both ask again and again for the comparisons that they need. One that they stop asking for is not begun, or is forgotten.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tiphys_core::process::work_queue::{Progress, WorkQueue};
use tiphys_model::argocd::{Application, annotation, project_of};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{AgentName, Kind, Object, ResourceKey};
use tiphys_rules::pinning::Spec;
use tiphys_rules::rollouts::comparison::{ComparisonResult, Comparisons, Question};
use tiphys_rules::rollouts::diff::Comparison;
use tiphys_rules::rollouts::plan::{Plan, key_of};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Rollouts;
use crate::routing::renderer::{Job, Renderer};

/// How many comparisons run at a time. The repo-server also has Argo CD and the clusters without Git access to serve.
const AT_ONCE: usize = 4;
/// The first delay before a failed comparison is repeated. It doubles with each failure.
const BACKOFF: Duration = Duration::from_secs(5);
/// The planner is told of a failure after this many attempts. Otherwise a restart of the repo-server, or of this principal,
/// would make a change of a commit that has the same manifests.
const ATTEMPTS: u32 = 3;
/// A comparison begins only if it was asked for this recently. The first difference ends the planner's other questions.
const START_WITHIN: Duration = Duration::from_secs(3);
/// A comparison is forgotten if it was not asked for in this time, which is longer than that between two passes.
const LIFETIME: Duration = Duration::from_mins(2);

/// A hash of all that the manifests of a job depend on. Jobs with equal ones share a comparison.
pub(super) type Fingerprint = [u8; 32];

/// The name is a part of the fingerprint, because it selects files such as `.argocd-source-NAME.yaml`.
pub(super) fn fingerprint(job: &Job) -> Fingerprint {
    let paths = job.original.annotation(annotation::GENERATE_PATHS);
    let project = project_of(&job.original);
    let inputs = json!([job.identity, project, paths, job.old, job.new, *job.api_versions, job.has_plugin]);
    Sha256::digest(inputs.to_string()).into()
}

/// The state of one comparison.
#[derive(Clone)]
pub(super) struct Task {
    /// When the comparison was last asked for.
    asked: Instant,
    /// The result of the last attempt, or `None` until the first has ended.
    pub(super) outcome: Option<Result<Arc<Comparison>, String>>,
    attempts: u32,
}

impl Task {
    /// Returns the answer for the planner, or `None` if that should wait.
    fn answer(&self) -> Option<ComparisonResult> {
        match self.outcome.as_ref()? {
            Ok(comparison) => Some(comparison.answer),
            Err(_) => (self.attempts >= ATTEMPTS).then_some(ComparisonResult::Unknown),
        }
    }

    fn is_wanted(&self) -> bool {
        self.asked.elapsed() < if self.outcome.is_some() { LIFETIME } else { START_WITHIN }
    }
}

pub(super) struct Comparer {
    renderer: Arc<dyn Renderer>,
    tasks: Mutex<HashMap<Fingerprint, Task>>,
    queue: WorkQueue<Fingerprint, Arc<Job>>,
}

impl Comparer {
    pub(super) fn new(renderer: Arc<dyn Renderer>) -> Self {
        Self { renderer, tasks: Mutex::default(), queue: WorkQueue::default() }
    }

    /// Asks for a comparison, and returns its state. It is queued unless an equal one is known.
    pub(super) fn ask(&self, fingerprint: Fingerprint, job: &Arc<Job>) -> Task {
        let asked = Instant::now();
        let mut tasks = self.tasks.lock();
        let task = tasks.entry(fingerprint).or_insert_with(|| {
            self.queue.enqueue_now(fingerprint, Arc::clone(job));
            Task { asked, outcome: None, attempts: 0 }
        });
        task.asked = asked;
        task.clone()
    }

    /// Like [`Self::ask`], but returns `None` if the comparison is forgotten. This spares the caller building the job.
    fn ask_again(&self, fingerprint: Fingerprint) -> Option<Task> {
        let mut tasks = self.tasks.lock();
        let task = tasks.get_mut(&fingerprint)?;
        task.asked = Instant::now();
        Some(task.clone())
    }

    fn forget_unasked(&self) {
        self.tasks.lock().retain(|_, task| task.asked.elapsed() < LIFETIME);
    }

    /// Works off the comparisons until `cancel`, and notifies `changed` after each attempt.
    pub(super) async fn run(&self, changed: &Notify, cancel: CancellationToken) {
        let work = |fingerprint: Fingerprint, job: Arc<Job>| async move {
            let progress = self.attempt(fingerprint, &job).await;
            changed.notify_one();
            progress
        };
        self.queue.run(AT_ONCE, BACKOFF, cancel, work).await;
    }

    async fn attempt(&self, fingerprint: Fingerprint, job: &Job) -> Progress {
        if !self.keep_if_wanted(fingerprint) {
            return Progress::Done;
        }
        let outcome = self.renderer.compare(job).await;
        let progress = if outcome.is_ok() { Progress::Done } else { Progress::Failed };
        if let Some(task) = self.tasks.lock().get_mut(&fingerprint) {
            task.attempts = task.attempts.saturating_add(1);
            if let Err(error) = &outcome
                && task.attempts == ATTEMPTS
            {
                let application = key_of(&job.original);
                tracing::warn!(
                    application,
                    error,
                    "a rollout cannot compare manifests, so they count as changed"
                );
            }
            task.outcome = Some(outcome.map(Arc::new));
        }
        progress
    }

    /// Returns true if a comparison is still wanted, and forgets it otherwise.
    fn keep_if_wanted(&self, fingerprint: Fingerprint) -> bool {
        let mut tasks = self.tasks.lock();
        let is_wanted = tasks.get(&fingerprint).is_some_and(Task::is_wanted);
        if !is_wanted {
            tasks.remove(&fingerprint);
        }
        is_wanted
    }
}

/// The questions of the planner's last pass, and the answers for its next one.
pub(super) struct Asked {
    fingerprints: HashMap<Question, Fingerprint>,
    pub(super) answers: Comparisons,
}

impl Rollouts {
    pub(super) fn nothing_asked(&self) -> Asked {
        let answers = if self.comparer.is_some() {
            Comparisons::Answered(HashMap::new())
        } else {
            Comparisons::NotConfigured
        };
        Asked { fingerprints: HashMap::new(), answers }
    }

    /// Asks for the comparisons that the plans depend on, and wakes the planner if it has planned with other answers.
    pub(super) fn ask_repo_server(&self, plans: &[Plan], asked: &mut Asked) {
        let Some(comparer) = &self.comparer else { return };
        let mut known = std::mem::take(&mut asked.fingerprints);
        let mut answers = HashMap::new();
        for question in plans.iter().flat_map(|plan| &plan.questions) {
            let ask_again = |fingerprint: Fingerprint| Some((fingerprint, comparer.ask_again(fingerprint)?));
            let ask_anew = || {
                let original = self.original(&question.application)?;
                let job = Arc::new(self.job(&question.agent, original, &question.old, &question.new));
                let fingerprint = fingerprint(&job);
                Some((fingerprint, comparer.ask(fingerprint, &job)))
            };
            let Some((fingerprint, task)) = known.remove(question).and_then(ask_again).or_else(ask_anew)
            else {
                continue;
            };
            asked.fingerprints.insert(question.clone(), fingerprint);
            answers.extend(task.answer().map(|answer| (question.clone(), answer)));
        }
        comparer.forget_unasked();

        let answers = Comparisons::Answered(answers);
        if answers != asked.answers {
            asked.answers = answers;
            self.holds.changed.notify_one();
        }
    }

    /// Returns the Application with this `NAMESPACE/NAME`.
    pub(super) fn original(&self, key: &str) -> Option<Arc<Object>> {
        let (namespace, name) = key.split_once('/')?;
        self.applications.store.get(&ResourceKey::new(Kind::Application, namespace, name))
    }

    pub(super) fn job(&self, agent: &AgentName, original: Arc<Object>, old: &Spec, new: &Spec) -> Job {
        let keeps_namespace = self.applications.mapping.by_destination;
        let identity = if keeps_namespace { key_of(&original) } else { original.name().to_owned() };
        let reported = self.cluster_view.as_ref().and_then(|view| view.api_versions(agent));
        let api_versions = reported.unwrap_or_else(|| Arc::new(apis_in_use(&original)));
        let has_plugin = Application::of(&original).status().has_plugin();
        Job {
            agent: agent.clone(),
            original,
            identity,
            old: old.clone(),
            new: new.clone(),
            api_versions,
            has_plugin,
        }
    }
}

/// Returns the APIs of the resources in an Application's status, in both forms for which a chart can ask Helm. They
/// stand in for those of a cluster that reports none, because its agent is older or has no Redis.
fn apis_in_use(application: &Object) -> BTreeSet<String> {
    let status = Application::of(application).status();
    let mut versions = BTreeSet::new();
    for resource in status.resources().filter(|resource| !resource.group().is_empty()) {
        let version = format!("{}/{}", resource.group(), resource.version());
        versions.insert(format!("{version}/{}", resource.kind()));
        versions.insert(version);
    }
    versions
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    /// Fails its first calls, and finds the same manifests after them.
    struct Flaky {
        failures: u32,
        calls: AtomicU32,
    }

    #[tonic::async_trait]
    impl Renderer for Flaky {
        async fn compare(&self, _: &Job) -> Result<Comparison, String> {
            let earlier = self.calls.fetch_add(1, Ordering::SeqCst);
            if earlier < self.failures { Err("it is down".to_owned()) } else { Ok(Comparison::SAME) }
        }
    }

    fn flaky(failures: u32) -> Arc<Flaky> {
        Arc::new(Flaky { failures, calls: AtomicU32::new(0) })
    }

    fn job(agent: &str, name: &str) -> Arc<Job> {
        let original =
            serde_json::from_value(json!({"metadata": {"name": name, "namespace": agent}})).unwrap();
        let spec =
            |revision: &str| Spec::of(&json!({"source": {"repoURL": "a", "targetRevision": revision}}));
        Arc::new(Job {
            agent: AgentName::new(agent).unwrap(),
            original: Arc::new(original),
            identity: name.to_owned(),
            old: spec("1.0.0"),
            new: spec("1.0.1"),
            api_versions: Arc::default(),
            has_plugin: false,
        })
    }

    #[test]
    fn applications_share_a_comparison_only_with_equal_names() {
        assert_eq!(fingerprint(&job("east", "shop")), fingerprint(&job("west", "shop")));
        assert_ne!(fingerprint(&job("east", "shop")), fingerprint(&job("east", "bank")));
    }

    #[tokio::test(start_paused = true)]
    async fn failure_counts_after_three_attempts_and_heals() {
        let renderer = flaky(ATTEMPTS);
        let comparer = Comparer::new(renderer.clone());
        let job = job("east", "shop");
        let changed = Notify::new();
        let cancel = CancellationToken::new();
        let ask = async {
            let mut answers = vec![comparer.ask(fingerprint(&job), &job).answer()];
            for _ in 0..=ATTEMPTS {
                changed.notified().await;
                answers.push(comparer.ask(fingerprint(&job), &job).answer());
            }
            cancel.cancel();
            answers
        };
        let (answers, ()) = tokio::join!(ask, comparer.run(&changed, cancel.clone()));
        assert_eq!(
            answers,
            [None, None, None, Some(ComparisonResult::Unknown), Some(ComparisonResult::Same)]
        );
        assert_eq!(renderer.calls.load(Ordering::SeqCst), ATTEMPTS + 1);
    }

    #[tokio::test(start_paused = true)]
    async fn comparison_that_is_not_asked_again_is_not_begun() {
        let renderer = flaky(0);
        let comparer = Comparer::new(renderer.clone());
        let job = job("east", "shop");
        comparer.ask(fingerprint(&job), &job);
        tokio::time::advance(START_WITHIN).await;
        assert_eq!(comparer.attempt(fingerprint(&job), &job).await, Progress::Done);
        assert_eq!(renderer.calls.load(Ordering::SeqCst), 0);
        assert!(comparer.ask_again(fingerprint(&job)).is_none());
    }

    #[test]
    fn api_versions_are_those_of_the_resources() {
        let resources =
            json!([{"version": "v1", "kind": "Service"}, {"group": "a.io", "version": "v2", "kind": "B"}]);
        let application = json!({"metadata": {"name": "shop"}, "status": {"resources": resources}});
        assert_eq!(
            Vec::from_iter(apis_in_use(&serde_json::from_value(application).unwrap())),
            ["a.io/v2", "a.io/v2/B"]
        );
    }
}
