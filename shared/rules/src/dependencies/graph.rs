//! The Applications of a cluster that depend on others or are depended on, at one moment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, ResourceKey};

use super::{MAX_NAMES, Wait, is_dependent, names};
use crate::sync::held_spec;
use crate::sync::mirror::{Desired, Mirror};

/// The most Applications that the message about a cycle names.
const MAX_NAMED: usize = 12;

/// One name in the annotation of a dependent.
#[derive(Debug)]
struct Edge {
    name: String,
    /// The key that the name stands for, or `None` if no Application of this cluster can have the name.
    key: Option<ResourceKey>,
}

/// An Application, or a name of a dependency that no Application has.
#[derive(Debug)]
pub(super) struct Node {
    /// The state that the control plane wants. An Application that was created on the cluster has none.
    pub(super) desired: Option<Desired>,
    /// The object on the cluster.
    pub(super) copy: Option<Arc<Object>>,
    edges: Vec<Edge>,
    pub(super) dependents: Vec<ResourceKey>,
    /// True if its dependencies lead into a cycle.
    pub(super) is_cyclic: bool,
}

impl Node {
    /// Returns the Application as its owner wants it, or `None` if it does not exist or is to be deleted.
    pub(super) fn wanted(&self) -> Option<&Arc<Object>> {
        match &self.desired {
            Some(Desired::Present(wanted)) => Some(wanted),
            Some(Desired::Absent(_)) => None,
            None => self.copy.as_ref().filter(|own| !own.is_deleting()),
        }
    }

    /// Returns the state that the control plane wants, if that names dependencies.
    pub(super) fn as_dependent(&self) -> Option<&Arc<Object>> {
        match &self.desired {
            Some(Desired::Present(wanted)) if !self.edges.is_empty() => Some(wanted),
            Some(Desired::Present(_) | Desired::Absent(_)) | None => None,
        }
    }

    /// Returns the keys of its dependencies.
    pub(super) fn keys(&self) -> impl Iterator<Item = &ResourceKey> {
        self.edges.iter().filter_map(|edge| edge.key.as_ref())
    }
}

/// The dependents of a cluster, and the Applications that they name. Each key in a node has a node itself.
#[derive(Debug)]
pub struct Graph {
    nodes: BTreeMap<ResourceKey, Node>,
    /// The keys of the nodes that are not cyclic, each after those of its dependencies.
    sorted: Vec<ResourceKey>,
    /// The copies that keep a deployment of which their rollout has yet to hear. They need not have nodes.
    pub(super) ahead_of_rollouts: Vec<Arc<Object>>,
}

impl Graph {
    /// Finds the dependents among the desired states in `mirror` and among the cluster's `applications`. `locate` returns the key
    /// that a name in the annotation of a dependent stands for.
    pub fn new(
        mirror: &Mirror,
        applications: &[Arc<Object>],
        locate: impl Fn(&Object, &str) -> Option<ResourceKey>,
    ) -> Self {
        // The copy of a deleted original is a dependent until it is gone.
        let mut dependents: BTreeMap<ResourceKey, &Arc<Object>> = BTreeMap::new();
        for copy in applications.iter().filter(|it| is_dependent(it) && it.source_uid().is_some()) {
            dependents.insert(copy.key(Kind::Application), copy);
        }
        for (key, desired) in mirror.all().filter(|(key, _)| key.kind == Kind::Application) {
            let Desired::Present(wanted) = desired else { continue };
            if is_dependent(wanted) {
                dependents.insert(key.clone(), wanted);
            } else {
                dependents.remove(key);
            }
        }

        let by_name: BTreeMap<(&str, &str), &Arc<Object>> =
            applications.iter().map(|it| ((it.namespace(), it.name()), it)).collect();
        let new_node = |key: &ResourceKey| Node {
            desired: mirror.get(key).cloned(),
            copy: by_name.get(&(key.namespace.as_str(), key.name.as_str())).copied().cloned(),
            edges: Vec::new(),
            dependents: Vec::new(),
            is_cyclic: true,
        };
        let mut nodes: BTreeMap<ResourceKey, Node> = BTreeMap::new();
        for (key, dependent) in dependents {
            let edge = |name: &str| Edge { name: name.to_owned(), key: locate(dependent, name) };
            let edges: Vec<Edge> = names(dependent).map(edge).collect();
            for dependency in edges.iter().filter_map(|edge| edge.key.clone()) {
                nodes.entry(dependency).or_insert_with_key(new_node).dependents.push(key.clone());
            }
            nodes.entry(key).or_insert_with_key(new_node).edges = edges;
        }

        let sorted = sort(&nodes);
        for key in &sorted {
            if let Some(node) = nodes.get_mut(key) {
                node.is_cyclic = false;
            }
        }
        let ahead_of_rollouts =
            applications.iter().filter(|it| held_spec::is_ahead_of_rollout(it)).cloned().collect();
        Self { nodes, sorted, ahead_of_rollouts }
    }

    pub(super) fn get(&self, key: &ResourceKey) -> Option<&Node> {
        self.nodes.get(key)
    }

    /// Returns all nodes, each after its dependencies. The cyclic ones come last.
    pub(super) fn in_order(&self) -> impl Iterator<Item = (&ResourceKey, &Node)> {
        let sorted = self.sorted.iter().filter_map(|key| self.nodes.get_key_value(key));
        sorted.chain(self.nodes.iter().filter(|(_, node)| node.is_cyclic))
    }

    /// Returns the direct and the indirect dependencies of an Application.
    pub(super) fn above(&self, key: &ResourceKey) -> BTreeSet<&ResourceKey> {
        let mut found = BTreeSet::new();
        let mut open = Vec::from_iter(self.get(key));
        while let Some(node) = open.pop() {
            for dependency in node.keys() {
                if found.insert(dependency) {
                    open.extend(self.get(dependency));
                }
            }
        }
        found
    }

    /// Returns the wait of a dependent whose dependencies can never be ready, or `None` if they can.
    pub(super) fn mistake(&self, key: &ResourceKey) -> Option<Wait> {
        let node = self.get(key)?;
        let remedy = "correct the annotation tiphys.io/depends-on";
        if node.edges.len() > MAX_NAMES {
            return Some(Wait::Mistake(format!("has more than {MAX_NAMES} dependencies, so {remedy}")));
        }
        if node.is_cyclic {
            return Some(Wait::Mistake(format!(
                "the dependencies form a cycle, so {remedy}: {}",
                self.cycle(key)
            )));
        }
        let exists = |key: &ResourceKey| self.get(key).is_some_and(|node| node.wanted().is_some());
        let name = &node.edges.iter().find(|edge| !edge.key.as_ref().is_some_and(exists))?.name;
        Some(Wait::Mistake(format!(
            "depends on {name}, which is no Application of this cluster: create it, or {remedy}"
        )))
    }

    /// Describes the way from a cyclic node to the first Application that it meets twice, as in `web → db → web`.
    fn cycle(&self, start: &ResourceKey) -> String {
        let is_cyclic = |key: &&ResourceKey| self.get(key).is_some_and(|node| node.is_cyclic);
        let mut way = vec![start];
        let mut last = start;
        while way.len() < MAX_NAMED
            && let Some(next) = self.get(last).and_then(|node| node.keys().find(is_cyclic))
        {
            let is_closed = way.contains(&next);
            way.push(next);
            if is_closed {
                break;
            }
            last = next;
        }
        way.iter().map(|key| key.name.as_str()).collect::<Vec<_>>().join(" → ")
    }
}

/// Returns the keys, each after those of its dependencies. It leaves out those whose dependencies lead into a cycle.
fn sort(nodes: &BTreeMap<ResourceKey, Node>) -> Vec<ResourceKey> {
    let mut unsorted_dependencies: BTreeMap<&ResourceKey, usize> =
        nodes.iter().map(|(key, node)| (key, node.keys().count())).collect();
    let mut free: Vec<&ResourceKey> =
        unsorted_dependencies.iter().filter(|(_, count)| **count == 0).map(|(key, _)| *key).collect();
    let mut sorted = Vec::new();
    while let Some(key) = free.pop() {
        sorted.push(key.clone());
        for dependent in nodes.get(key).into_iter().flat_map(|node| &node.dependents) {
            let Some(count) = unsorted_dependencies.get_mut(dependent) else { continue };
            *count -= 1;
            if *count == 0 {
                free.push(dependent);
            }
        }
    }
    sorted
}
