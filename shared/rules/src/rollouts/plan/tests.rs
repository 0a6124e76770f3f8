//! Plans against a model of the principal's writes, the agents and Argo CD.

mod agent;
mod examples;
mod orders;
mod rules;
mod together;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use tiphys_model::argocd::annotation;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{AgentName, Object};

use self::agent::SiteAgent;
use super::{Action, Agent, Application, Edit, Memory, Plan, Records, Snapshot, key_of, plan};
use crate::pinning::Spec;
use crate::rollouts::command::{Command, Refusal, Vote};
use crate::rollouts::comparison::{ComparisonResult, Comparisons, Question};
use crate::rollouts::policy::Rollout;
use crate::rollouts::record::Entry;
use crate::rollouts::report::{Report, Stage};
use crate::sync::rollout_mark::refusal;

const NAME: &str = "shop";
const BRANCH: &str = "main";
/// Seconds in which a change without obstacles is captured and passes all waves.
const ENOUGH: usize = 40;

/// A cluster with one Application.
struct Site {
    name: AgentName,
    wave: usize,
    agent: Agent,
    copy: Option<Object>,
    /// The commits that it has deployed, in their order.
    deployed: Vec<u32>,
    /// The health of its workload, if not that of the commit.
    health: Option<&'static str>,
    local: SiteAgent,
}

impl Site {
    fn new(index: usize, wave: usize) -> Self {
        let labels = [("wave".into(), format!("w{wave}"))].into();
        Self {
            name: AgentName::new(format!("edge-{index}")).unwrap(),
            wave,
            agent: Agent { labels, is_connected: true, reports_pins: true, ..Agent::default() },
            copy: None,
            deployed: Vec::new(),
            health: None,
            local: SiteAgent::default(),
        }
    }
}

/// The content of the control plane. A clone is a backup, or a principal's view at one moment.
#[derive(Clone, Default)]
struct Stored {
    records: Records,
    applications: BTreeMap<String, (Option<AgentName>, Arc<Application>)>,
}

struct Fleet {
    stored: Stored,
    sites: Vec<Site>,
    spec: Value,
    head: u32,
    /// Commits whose workloads are Degraded, with the first wave in which they are.
    bad: BTreeMap<u32, usize>,
    /// Commits that have been Healthy in a wave.
    proven: BTreeSet<(usize, u32)>,
    doubt: Option<&'static str>,
    comparisons: Comparisons,
    /// Commits that have the manifests of the commit before them.
    unrelated: BTreeSet<u32>,
    memory: Memory,
    now: Timestamp,
}

fn commit(number: u32) -> String {
    format!("{number:07}{}", "c".repeat(33))
}

fn vote(is_yes: bool, approver: Option<&str>) -> Command {
    Command::Vote(Vote { is_yes, approver: approver.map(str::to_owned), ..Default::default() })
}

fn rollback() -> Command {
    Command::Rollback { change: None, reason: String::new() }
}

impl Fleet {
    /// Has this many clusters in each of the waves `w0`, `w1` and so on. They run commit 0, and a rollout with these fields has seen them.
    fn new(sizes: &[usize], fields: &Value) -> Self {
        let waves = sizes.iter().enumerate().flat_map(|(wave, size)| std::iter::repeat_n(wave, *size));
        let wave = |wave| json!({"name": format!("w{wave}"), "agents": {"matchLabels": {"wave": format!("w{wave}")}}});
        let mut spec = json!({"applications": {"matchLabels": {"app": NAME}}, "waves": Vec::from_iter((0..sizes.len()).map(wave))});
        fields.as_object().unwrap().iter().for_each(|(field, value)| spec[field] = value.clone());
        let mut fleet = Self {
            stored: Stored::default(),
            sites: waves.enumerate().map(|(index, wave)| Site::new(index, wave)).collect(),
            spec,
            head: 0,
            bad: BTreeMap::new(),
            proven: BTreeSet::new(),
            doubt: None,
            comparisons: Comparisons::NotConfigured,
            unrelated: BTreeSet::new(),
            memory: Memory::default(),
            now: Timestamp::from_second(1_800_000_000).unwrap(),
        };
        (0..fleet.sites.len()).for_each(|site| fleet.create(site));
        fleet.run(1);
        fleet.apply();
        fleet.run(5);
        fleet
    }

    /// Writes [`Self::spec`].
    fn apply(&mut self) {
        let rollout = Rollout::new(NAME, Timestamp::UNIX_EPOCH, &self.spec);
        self.stored.records.rollouts.insert(NAME.to_owned(), Arc::new(rollout));
    }

    fn key(&self, site: usize) -> String {
        format!("{}/{NAME}", self.sites[site].name)
    }

    fn create(&mut self, site: usize) {
        let name = &self.sites[site].name;
        let original = json!({
            "metadata": {"name": NAME, "namespace": name, "labels": {"app": NAME}, "creationTimestamp": self.now},
            "spec": {
                "project": "default",
                "source": {"repoURL": "https://git.example.com/shop.git", "path": "deploy", "targetRevision": BRANCH},
                "destination": {"name": name, "namespace": NAME},
                "syncPolicy": {"automated": {}},
            },
        });
        self.store(site, serde_json::from_value(original).unwrap());
    }

    fn original(&self, site: usize) -> Option<Object> {
        self.stored.applications.get(&self.key(site)).map(|(_, it)| Object::clone(&it.object))
    }

    fn store(&mut self, site: usize, original: Object) {
        let (key, agent) = (key_of(&original), Some(self.sites[site].name.clone()));
        self.stored.applications.insert(key, (agent, Arc::new(Application::new(Arc::new(original)))));
    }

    fn edit_path(&mut self, path: &str) {
        for site in 0..self.sites.len() {
            let Some(mut original) = self.original(site) else { continue };
            original.data["spec"]["source"]["path"] = json!(path);
            self.store(site, original);
        }
    }

    /// The path in each cluster's spec after some time.
    fn paths(&mut self) -> Vec<Value> {
        self.run(ENOUGH);
        self.sites.iter().map(|it| it.copy.as_ref().unwrap().data["spec"]["source"]["path"].clone()).collect()
    }

    fn entry(&self, site: usize) -> Option<&Entry> {
        self.stored.records.entries.get(&self.sites[site].name)?.get(&self.key(site))
    }

    fn push(&mut self, bad_from_wave: Option<usize>) {
        self.head += 1;
        self.bad.extend(bad_from_wave.map(|wave| (self.head, wave)));
    }

    fn command(&mut self, command: &Command) -> Result<(), Refusal> {
        let records = &mut self.stored.records;
        let policy = records.rollouts.get(NAME).and_then(|it| it.policy.as_ref().ok());
        let state = records.states.get(NAME).map(|it| (**it).clone()).unwrap_or_default();
        let state = command.apply(state, policy, "ada", self.now)?;
        records.states.insert(NAME.to_owned(), Arc::new(state));
        Ok(())
    }

    fn plan_from(&self, view: &Stored, memory: &mut Memory) -> Option<Plan> {
        let agent = &|name: &AgentName| self.sites.iter().find(|it| it.name == *name).unwrap().agent.clone();
        let Stored { records, applications } = view;
        let confirm = &|_: &_, _: &_, _: &_| Ok(());
        plan(
            &Snapshot {
                records,
                applications,
                agent,
                confirm,
                comparisons: &self.comparisons,
                doubt: self.doubt,
                now: self.now,
            },
            memory,
        )
        .into_iter()
        .find(|it| it.report.name == NAME)
    }

    /// Writes the state, or else the first edits, unless their records have changed since `view`.
    fn write(&mut self, view: &Stored, plan: Plan, edits: usize) {
        let (seen, records) = (&view.records, &mut self.stored.records);
        if let Some(state) = plan.state {
            if seen.states.get(NAME).map(Arc::as_ptr) == records.states.get(NAME).map(Arc::as_ptr) {
                records.states.insert(NAME.to_owned(), Arc::new(state));
            }
            return;
        }
        for Edit { agent, key, entry } in plan.edits.into_iter().take(edits) {
            if seen.entries.get(&agent).map(Arc::as_ptr) == records.entries.get(&agent).map(Arc::as_ptr) {
                let entries = Arc::make_mut(records.entries.entry(agent).or_default());
                entries.remove(&key);
                entries.extend(entry.map(|entry| (key, entry)));
            }
        }
    }

    /// One pass of the principal's loop, which ends after this many edits.
    fn pass(&mut self, edits: usize) -> Option<Report> {
        let (view, mut memory) = (self.stored.clone(), std::mem::take(&mut self.memory));
        let plan = self.plan_from(&view, &mut memory);
        self.memory = memory;
        let report = plan.as_ref()?.report.clone();
        self.answer(&plan.as_ref()?.questions);
        for refresh in plan.as_ref()?.requests.iter().filter(|it| matches!(it.action, Action::Refresh(_))) {
            let site =
                (0..self.sites.len()).find(|site| self.key(*site) == key_of(&refresh.application.object))?;
            self.reconcile(site);
            self.report(site);
        }
        self.write(&view, plan?, edits);
        Some(report)
    }

    /// The repo-server, if there is one, compares manifests.
    fn answer(&mut self, questions: &[Question]) {
        let Comparisons::Answered(answers) = &mut self.comparisons else { return };
        let content = |spec: &Spec| {
            let commit: u32 = spec.targets()[0][..7].parse().unwrap();
            (0..=commit).rfind(|commit| !self.unrelated.contains(commit))
        };
        for question in questions {
            let is_same = content(&question.old) == content(&question.new);
            answers.insert(
                question.clone(),
                if is_same { ComparisonResult::Same } else { ComparisonResult::Different },
            );
        }
    }

    /// The principal sends the Application, and the agent takes it unless its copy has a newer mark.
    fn deliver(&mut self, site: usize) {
        let Agent { is_connected: true, is_paused: false, .. } = self.sites[site].agent else { return };
        let Some(mut seen) = self.original(site) else {
            self.sites[site].local.order.clear();
            self.sites[site].copy = None;
            return;
        };
        match self.stored.records.entry(&self.sites[site].name, &seen) {
            Some(entry) => entry.write_into(&mut seen),
            None if self.stored.records.able_to_pin(&seen).is_some() => return,
            None => {}
        }
        seen.annotate(annotation::SOURCE_UID, NAME);
        let Site { copy, local, .. } = &mut self.sites[site];
        if copy.as_ref().is_none_or(|copy| refusal(copy, &seen, None).is_none()) {
            local.wanted = Some(Arc::new(seen));
            local.write(copy);
        }
    }

    /// Argo CD compares, syncs, and writes the status. Then the agent plans.
    fn reconcile(&mut self, site: usize) {
        let Site { copy: Some(copy), deployed, health, wave, .. } = &mut self.sites[site] else { return };
        let spec = copy.data["spec"].clone();
        let wanted = match spec["source"]["targetRevision"].as_str().unwrap() {
            BRANCH => self.head,
            pin => pin[..7].parse().unwrap(),
        };
        if spec["syncPolicy"]["automated"].is_object() && deployed.last() != Some(&wanted) {
            deployed.push(wanted);
        }
        let runs = deployed.last().copied();
        let is_bad = runs.and_then(|runs| self.bad.get(&runs)).is_some_and(|first| first <= wave);
        let health = health.unwrap_or(if is_bad { "Degraded" } else { "Healthy" });
        self.proven.extend(runs.filter(|_| health == "Healthy").map(|runs| (*wave, runs)));
        let status = json!({
            "sync": {
                "status": if runs == Some(wanted) { "Synced" } else { "OutOfSync" },
                "revision": commit(wanted),
                "comparedTo": {"source": spec["source"], "destination": spec["destination"]},
            },
            "health": {"status": health},
            "history": Vec::from_iter(runs.map(|runs| json!({"source": spec["source"], "revision": commit(runs)}))),
            "reconciledAt": self.now,
        });
        copy.set_field("status", Some(status));
        let Site { copy, local, .. } = &mut self.sites[site];
        local.plan(copy, self.head, self.now);
    }

    /// The agent sends the status, with the mark of its copy.
    fn report(&mut self, site: usize) {
        let Site { copy: Some(copy), agent: Agent { is_connected: true, .. }, name, .. } = &self.sites[site]
        else {
            return;
        };
        let Some(mut original) = self.original(site) else { return };
        original.set_field("status", copy.field("status").cloned());
        self.sites[site].local.add_conditions(&mut original);
        if let Some(entry) = Entry::recovered(self.entry(site), copy, self.now) {
            let entries = Arc::new([(self.key(site), entry)].into());
            self.stored.records.entries.insert(name.clone(), entries);
        }
        self.store(site, original);
    }

    fn wait(&mut self, seconds: i64) {
        self.now += SignedDuration::from_secs(seconds);
    }

    /// All parts take one step in each second.
    fn run(&mut self, seconds: usize) {
        for _ in 0..seconds {
            self.pass(usize::MAX);
            for site in 0..self.sites.len() {
                self.deliver(site);
                self.reconcile(site);
                self.report(site);
            }
            self.wait(1);
        }
    }

    fn status(&mut self) -> Report {
        self.pass(0).unwrap()
    }

    /// The state of the rollout after this time, and the commit that each cluster runs.
    fn after(&mut self, seconds: usize) -> (Stage, Vec<u32>) {
        self.run(seconds);
        (self.status().state, self.sites.iter().map(|site| *site.deployed.last().unwrap()).collect())
    }
}
