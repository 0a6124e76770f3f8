//! The services and keys of one datacenter.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use jiff::Timestamp;

use super::Subject;
use super::exports::Omitted;
use super::keys::{Key, Keys};
use crate::node::{About, Check, Node, Service, Status};

/// Consul's name for its own servers. People look it up to test an installation.
const SERVER: &str = "consul";

/// One service of a node.
#[derive(Clone)]
pub(crate) struct Instance {
    pub(crate) node: Arc<Node>,
    position: usize,
}

impl Instance {
    pub(super) fn all(node: &Arc<Node>) -> impl Iterator<Item = Self> + use<> {
        let node = Arc::clone(node);
        (0..node.services.len()).map(move |position| Self { node: Arc::clone(&node), position })
    }

    pub(crate) fn service(&self) -> &Service {
        &self.node.services[self.position]
    }

    /// With those of the whole node.
    pub(crate) fn checks(&self) -> impl Iterator<Item = &Check> {
        self.node.checks.iter().filter(|check| check.counts_for(self.service()))
    }

    pub(crate) fn status(&self) -> Status {
        let of_node = if self.node.is_unreachable { Status::Critical } else { Status::Passing };
        self.checks().map(|check| check.status).fold(of_node, Status::max)
    }

    /// False for the endpoint of a Kubernetes Service.
    pub(super) fn is_registered(&self) -> bool {
        self.service().origin.is_some()
    }

    pub(crate) fn address(&self) -> &str {
        Some(&self.service().address).filter(|address| !address.is_empty()).unwrap_or(&self.node.address)
    }

    pub(crate) fn has_tag(&self, tag: &str) -> bool {
        self.service().about.tags.iter().any(|own| own.eq_ignore_ascii_case(tag))
    }

    /// True if clients cannot tell them apart.
    fn looks_like(&self, other: &Self) -> bool {
        let (own, others) = (self.service(), other.service());
        (&self.node.address, &own.id, &own.address, own.port, &own.about)
            == (&other.node.address, &others.id, &others.address, others.port, &others.about)
            && self.node.is_unreachable == other.node.is_unreachable
            && self.checks().map(visible).eq(other.checks().map(visible))
    }
}

fn visible(check: &Check) -> (&str, &str, Status, &str, &str) {
    (&check.id, &check.name, check.status, &check.output, &check.notes)
}

struct Listed {
    name: String,
    /// Of all instances.
    tags: Vec<String>,
    /// Never empty.
    instances: Vec<Instance>,
    version: u64,
}

#[derive(Default)]
pub(crate) struct Directory {
    pub(crate) datacenter: String,
    /// By name in lower case, as DNS ignores the case.
    services: BTreeMap<String, Listed>,
    /// Registrations, with their versions. They can have checks and no service.
    pub(crate) callers: BTreeMap<IpAddr, (Arc<Node>, u64)>,
    pub(crate) keys: Keys,
    /// Of another cluster: its exports that did not fit.
    pub(super) omitted: Omitted,
    /// Of another cluster.
    pub(crate) disconnected_since: Option<Timestamp>,
    /// This process as the service [`SERVER`], unless another has that name. Lists omit it: Prometheus and Traefik would take it
    /// for a target.
    server: Vec<Instance>,
    /// Versions of the last changes of [`Subject::Names`] and [`Subject::Nodes`].
    pub(crate) names_version: u64,
    pub(crate) nodes_version: u64,
    /// Answers since [`Self::take_lookups`]. Each open blocking query has a clone.
    lookups: Arc<AtomicU64>,
}

impl Directory {
    pub(super) fn new(datacenter: &str) -> Self {
        Self { datacenter: datacenter.to_owned(), ..Self::default() }
    }

    /// A query that stays open keeps the result.
    pub(crate) fn count_lookup(&self) -> Arc<AtomicU64> {
        self.lookups.fetch_add(1, Ordering::Relaxed);
        Arc::clone(&self.lookups)
    }

    /// The answers since the last call, and the queries that are open.
    pub(super) fn take_lookups(&self) -> u64 {
        self.lookups.swap(0, Ordering::Relaxed) + Arc::strong_count(&self.lookups) as u64 - 1
    }

    /// With the version of their last change. `name` is in lower case.
    pub(crate) fn service(&self, name: &str) -> (&[Instance], u64) {
        let unlisted = if name == SERVER { self.server.as_slice() } else { &[] };
        self.services.get(name).map_or((unlisted, self.names_version), |it| (&it.instances, it.version))
    }

    /// `name` is in lower case.
    pub(crate) fn require_service(&self, name: &str) -> Result<(), String> {
        self.omitted.services.get(name).map_or(Ok(()), |name| Err(self.lacks(name)))
    }

    pub(crate) fn require_keys(&self, name: &str, is_prefix: bool) -> Result<(), String> {
        let is_meant = |key: &&String| *key == name || (is_prefix && key.starts_with(name));
        self.omitted.keys.iter().find(is_meant).map_or(Ok(()), |key| Err(self.lacks(key)))
    }

    fn lacks(&self, name: &str) -> String {
        format!("the exports of {} are too large, and lack {name:?}", self.datacenter)
    }

    /// The node of a name in DNS.
    pub(crate) fn node(&self, name: &str) -> Option<&Node> {
        let listed = self.instances().chain(&self.server).map(|it| &it.node);
        let mut all = self.callers.values().map(|(node, _)| node).chain(listed);
        all.find(|node| node.name().eq_ignore_ascii_case(name)).map(Arc::as_ref)
    }

    pub(crate) fn set_server(&mut self, address: SocketAddr) {
        let about = Arc::new(About { name: SERVER.to_owned(), ..About::default() });
        let service = Service {
            id: SERVER.to_owned(),
            address: String::new(),
            port: address.port(),
            about,
            origin: None,
        };
        self.server =
            Instance::all(&Arc::new(Node { services: vec![service], ..Node::new(address.ip()) })).collect();
    }

    /// Names with their tags.
    pub(crate) fn names(&self) -> impl Iterator<Item = (&str, &[String])> {
        self.services.values().map(|listed| (listed.name.as_str(), listed.tags.as_slice()))
    }

    pub(crate) fn instances(&self) -> impl Iterator<Item = &Instance> {
        self.services.values().flat_map(|listed| &listed.instances)
    }

    /// One for each address: its registration, if it has one.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &Node> {
        let all = self.instances().map(|it| &it.node).chain(self.callers.values().map(|(node, _)| node));
        let mut by_address = BTreeMap::new();
        by_address.extend(all.map(|node| (node.address.as_str(), node.as_ref())));
        by_address.into_values()
    }

    pub(super) fn set_service(
        &mut self,
        id: String,
        instances: Vec<Instance>,
        version: u64,
        changed: &mut Vec<Subject>,
    ) {
        let former = self.services.remove(&id);
        let known = former.as_ref().map_or(&[][..], |former| &former.instances);
        let is_same =
            known.len() == instances.len() && known.iter().zip(&instances).all(|(a, b)| a.looks_like(b));
        let former_version = former.as_ref().map_or(0, |former| former.version);
        let version = if is_same { former_version } else { version.max(former_version) };
        let name = instances.first().map(|first| first.service().about.name.clone());
        let listed = name.map(|name| {
            let mut tags = BTreeSet::new();
            tags.extend(instances.iter().flat_map(|instance| &instance.service().about.tags));
            Listed { name, tags: tags.into_iter().cloned().collect(), instances, version }
        });
        if former.as_ref().map(|it| (&it.name, &it.tags)) != listed.as_ref().map(|it| (&it.name, &it.tags)) {
            self.names_version = self.names_version.max(version);
            changed.push(Subject::Names);
        }
        if !is_same {
            self.nodes_version = self.nodes_version.max(version);
            changed.extend([Subject::Service(id.clone()), Subject::Nodes]);
        }
        self.services.extend(listed.map(|listed| (id, listed)));
    }

    /// Returns the former registration.
    pub(super) fn set_caller(
        &mut self,
        address: IpAddr,
        node: Option<Arc<Node>>,
        version: u64,
        changed: &mut Vec<Subject>,
    ) -> Option<Arc<Node>> {
        let former = self.callers.remove(&address).map(|(former, _)| former);
        let is_same = match (&former, &node) {
            (Some(former), Some(node)) => {
                former.checks.iter().map(visible).eq(node.checks.iter().map(visible))
            }
            (former, node) => former.is_none() && node.is_none(),
        };
        if !is_same {
            self.nodes_version = self.nodes_version.max(version);
        }
        // The caller's own queries also show registrations that a Kubernetes Service hides.
        changed.push(Subject::Nodes);
        self.callers.extend(node.map(|node| (address, (node, version))));
        former
    }

    /// For the directory of another cluster, which comes as a whole.
    pub(super) fn replace(
        &mut self,
        nodes: Vec<Node>,
        keys: Vec<(String, Key)>,
        version: u64,
        changed: &mut Vec<Subject>,
    ) {
        let mut services: BTreeMap<_, Vec<_>> = BTreeMap::new();
        services.extend(self.services.keys().map(|name| (name.clone(), Vec::new())));
        for instance in nodes.into_iter().flat_map(|node| Instance::all(&Arc::new(node))) {
            services.entry(instance.service().about.name.to_lowercase()).or_default().push(instance);
        }
        for (name, instances) in services {
            self.set_service(name, instances, version, changed);
        }
        let former = self.keys.below("").map(|(key, _)| key.to_owned()).collect();
        self.keys.replace(None, former, keys, version, changed);
    }
}
