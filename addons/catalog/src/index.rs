//! All answers of the catalog, as a fold over the events of three watches. No I/O, no clock.

mod directory;
mod exports;
mod imports;
mod keys;
mod kubernetes;
mod maps;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tiphys_model::Object;
use tiphys_model::object::ObjectExt as _;

pub(crate) use self::directory::{Directory, Instance};
pub use self::exports::ExportPolicy;
pub(crate) use self::exports::{EXPORTED_KEYS, Exports};
use self::imports::Imports;
pub(crate) use self::keys::{Key, Owner};
use self::kubernetes::{Published, Services, Slice};
use self::maps::Content;
pub(crate) use self::maps::{
    CALLER, CALLER_ENTRY, DEFAULTS_ENTRY, FLAGS, HOLDERS_ENTRY, KEY, KEY_ENTRY, caller_map, read_node,
};
use crate::budget::{Budget, Stored};
use crate::cluster::{Change, Kind, ObjectName};
use crate::node::Node;

/// The kinds without which an answer could be too short.
pub(crate) const SOURCES: [Kind; 3] = [Kind::Service, Kind::EndpointSlice, Kind::ConfigMap];

/// The part of an object that the catalog needs.
pub(crate) enum Item {
    /// `None` if it is not for the catalog.
    Service(Option<Box<Published>>),
    Slice(Slice),
    Map(Content),
    /// The last readable state stays.
    Unreadable,
}

impl Item {
    pub(crate) fn read(kind: Kind, object: &Object) -> Self {
        let read = match kind {
            Kind::Service => Ok(Self::Service(Published::read(object).map(Box::new))),
            Kind::EndpointSlice => Ok(Self::Slice(Slice::read(object))),
            Kind::ConfigMap => Content::read(object).map(Self::Map),
            Kind::Pod | Kind::Lease => Err("the index has no such objects".to_owned()),
        };
        read.unwrap_or_else(|reason| {
            tracing::warn!(%kind, name = object.name(), reason, "an object cannot be read; its last state stays");
            Self::Unreadable
        })
    }
}

/// A part of the index for which queries wait.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    /// The instances of a service, by its name in lower case.
    Service(String),
    /// The names and tags of all services.
    Names,
    /// Any instance, node or check.
    Nodes,
    /// A key; for a query, all keys with this prefix.
    Key(String),
}

/// Contribution of a ConfigMap to the index.
enum Held {
    Keys(Vec<String>),
    /// With the memory of its registrations.
    Caller(IpAddr, usize),
    Datacenter(String),
    Settings,
    Nothing,
}

pub(crate) struct Index {
    pub(crate) local: Directory,
    pub(crate) imports: Imports,
    pub(crate) services: Services,
    /// The callers of each service name in lower case.
    registered: BTreeMap<String, BTreeSet<IpAddr>>,
    /// The nodes that have services which another address has registered.
    other_hosts: BTreeSet<IpAddr>,
    /// The ConfigMap `catalog` says which defaults the cluster has.
    pub(crate) has_defaults: bool,
    /// Memory of all registrations.
    registered_bytes: usize,
    budget: Arc<Budget>,
    /// Each ConfigMap with its version.
    maps: BTreeMap<String, (u64, Held)>,
    /// The newest version that each kind's watch has reported. A kind is absent until it has been listed.
    reached: BTreeMap<Kind, u64>,
    /// Names of services whose instances may have changed.
    outdated: BTreeSet<String>,
    changed: Vec<Subject>,
}

impl Index {
    pub(crate) fn new(datacenter: &str, budget: Arc<Budget>) -> Self {
        Self {
            local: Directory::new(datacenter),
            imports: Imports::default(),
            services: Services::default(),
            registered: BTreeMap::new(),
            other_hosts: BTreeSet::new(),
            has_defaults: false,
            registered_bytes: 0,
            budget,
            maps: BTreeMap::new(),
            reached: BTreeMap::new(),
            outdated: BTreeSet::new(),
            changed: Vec::new(),
        }
    }

    pub(crate) fn stored(&self) -> Stored {
        Stored { own: self.registered_bytes + self.local.keys.memory(), imports: self.imports.memory() }
    }

    /// Returns the subjects whose answers may have changed.
    pub(crate) fn apply(&mut self, kind: Kind, change: Change<Item>) -> Vec<Subject> {
        // Without a cause, versions are those of the objects, and so the same after each start.
        let (reached, cause) = match change {
            Change::One { name, version, item } => {
                self.put(kind, &name, version, item);
                (version, version)
            }
            Change::Listed { name, version, item } => {
                self.put(kind, &name, version, Some(item));
                return std::mem::take(&mut self.changed);
            }
            Change::Complete { version, names } => {
                let gone: Vec<_> = self.names(kind).into_iter().filter(|it| !names.contains(it)).collect();
                for name in gone {
                    self.put(kind, &name, version, None);
                }
                (version, if self.missing().is_none() { version } else { 0 })
            }
        };
        self.reached.insert(kind, reached);
        for name in std::mem::take(&mut self.outdated) {
            let (instances, version) = self.instances(&name);
            self.local.set_service(name, instances, version.max(cause), &mut self.changed);
        }
        std::mem::take(&mut self.changed)
    }

    /// A kind that has not been listed yet.
    pub(crate) fn missing(&self) -> Option<Kind> {
        SOURCES.into_iter().find(|kind| !self.reached.contains_key(kind))
    }

    pub(crate) fn reached(&self, kind: Kind) -> u64 {
        self.reached.get(&kind).copied().unwrap_or_default()
    }

    /// The newest version of all watches.
    pub(crate) fn newest(&self) -> u64 {
        self.reached.values().copied().max().unwrap_or_default()
    }

    pub(crate) fn map_version(&self, name: &str) -> Option<u64> {
        self.maps.get(name).map(|(version, _)| *version)
    }

    /// An empty name is the cluster's own.
    ///
    /// # Errors
    /// The reason why this cluster does not know the datacenter.
    pub(crate) fn directory(&self, datacenter: &str) -> Result<&Directory, String> {
        if datacenter.is_empty() || datacenter.eq_ignore_ascii_case(&self.local.datacenter) {
            return Ok(&self.local);
        }
        self.imports.directory(datacenter)
    }

    /// The other clusters that were looked up since the last call, and how often.
    pub(crate) fn take_lookups(&self) -> Vec<(String, u64)> {
        let counts = self.imports.served().map(|it| (it.datacenter.clone(), it.take_lookups()));
        counts.filter(|(_, count)| *count > 0).collect()
    }

    /// The cluster's own first. Those whose exports are refused are listed, too: clients get an error for them instead of missing them.
    pub(crate) fn datacenters(&self) -> impl Iterator<Item = &str> {
        let own = self.local.datacenter.as_str();
        let others = self.imports.names();
        std::iter::once(own).chain(others.filter(|name| !name.eq_ignore_ascii_case(own)))
    }

    pub(crate) fn caller(&self, address: IpAddr) -> Option<&Arc<Node>> {
        self.local.callers.get(&address).map(|(node, _)| node)
    }

    pub(crate) fn other_hosts(&self) -> impl Iterator<Item = (IpAddr, &Arc<Node>)> {
        self.other_hosts.iter().filter_map(|address| Some((*address, self.caller(*address)?)))
    }

    /// The Service that keeps `address` from registering a name, given in lower case. One that comes later than a registration
    /// keeps nobody out: programs would fail at their next start.
    pub(crate) fn reserver(&self, id: &str, address: IpAddr) -> Option<&ObjectName> {
        self.services.reserver(id, address).filter(|_| !self.registered.contains_key(id))
    }

    fn names(&self, kind: Kind) -> Vec<ObjectName> {
        match kind {
            Kind::Service => self.services.service_names(),
            Kind::EndpointSlice => self.services.slice_names(),
            Kind::ConfigMap => self.maps.keys().map(|name| ObjectName::of_map(name)).collect(),
            Kind::Pod | Kind::Lease => Vec::new(),
        }
    }

    fn put(&mut self, kind: Kind, name: &ObjectName, version: u64, item: Option<Item>) {
        match (item, kind) {
            (Some(Item::Service(service)), _) => {
                let is_first_list = !self.reached.contains_key(&Kind::Service);
                self.services.put(name, service, is_first_list, &mut self.outdated);
            }
            (None, Kind::Service) => self.services.put(name, None, false, &mut self.outdated),
            (Some(Item::Slice(slice)), _) => self.services.put_slice(name, Some(slice), &mut self.outdated),
            (None, Kind::EndpointSlice) => self.services.put_slice(name, None, &mut self.outdated),
            (Some(Item::Map(content)), _) => self.put_map(&name.name, version, Some(content)),
            (None, Kind::ConfigMap) => self.put_map(&name.name, version, None),
            (Some(Item::Unreadable), _) | (None, Kind::Pod | Kind::Lease) => {}
        }
    }

    fn put_map(&mut self, name: &str, version: u64, content: Option<Content>) {
        let former = self.maps.remove(name).map_or(Held::Nothing, |(_, held)| held);
        let exists = content.is_some();
        let (mut keys, mut former_keys) = (Vec::new(), Vec::new());
        let held = match content.unwrap_or(Content::Other) {
            Content::Keys(listed) => {
                keys = listed;
                Held::Keys(keys.iter().map(|(key, _)| key.clone()).collect())
            }
            Content::Caller(address, node) => {
                let bytes = node.whole_memory();
                self.registered_bytes += bytes;
                self.put_caller(address, Some(node), version);
                Held::Caller(address, bytes)
            }
            Content::Datacenter(datacenter, import) => {
                let free = self.budget.free(self.stored()).imports;
                self.imports.put(&datacenter, import, free, version, &mut self.changed);
                Held::Datacenter(datacenter.to_ascii_lowercase())
            }
            Content::Settings(holders, has_defaults) => {
                self.services.pin(holders, &mut self.outdated);
                self.has_defaults = has_defaults;
                Held::Settings
            }
            Content::Other => Held::Nothing,
        };
        match (former, &held) {
            (Held::Keys(names), _) => former_keys = names,
            (Held::Nothing, _) | (Held::Settings, Held::Settings) => {}
            (Held::Settings, _) => {
                self.services.pin(BTreeMap::new(), &mut self.outdated);
                self.has_defaults = false;
            }
            (Held::Caller(address, bytes), present) => {
                self.registered_bytes -= bytes;
                if !matches!(present, Held::Caller(..)) {
                    self.put_caller(address, None, version);
                }
            }
            (Held::Datacenter(former), Held::Datacenter(present)) if former == *present => {}
            (Held::Datacenter(former), _) => self.imports.remove(&former, version, &mut self.changed),
        }
        self.local.keys.replace(Some(name), former_keys, keys, version, &mut self.changed);
        if exists {
            self.maps.insert(name.to_owned(), (version, held));
        }
    }

    fn put_caller(&mut self, address: IpAddr, node: Option<Node>, version: u64) {
        // A list repeats all registrations, and instances keep the former ones until it ends.
        let known = self.caller(address).filter(|known| Some(known.as_ref()) == node.as_ref()).cloned();
        let node = known.or_else(|| node.map(|node| Arc::new(self.sharing(node))));
        match node.iter().flat_map(|node| &node.services).any(|service| service.registrant().is_some()) {
            true => self.other_hosts.insert(address),
            false => self.other_hosts.remove(&address),
        };
        let former = self.local.set_caller(address, node.clone(), version, &mut self.changed);
        let names = |node: Option<Arc<Node>>| -> Vec<String> {
            node.iter().flat_map(|node| &node.services).map(|it| it.about.name.to_lowercase()).collect()
        };
        for name in names(former) {
            if self.registered.get_mut(&name).is_some_and(|all| all.remove(&address) && all.is_empty()) {
                self.registered.remove(&name);
            }
            self.outdated.insert(name);
        }
        for name in names(node) {
            self.registered.entry(name.clone()).or_default().insert(address);
            self.outdated.insert(name);
        }
    }

    /// Replicas register the same description and probes, which take most of their memory.
    fn sharing(&self, mut node: Node) -> Node {
        for service in &mut node.services {
            let first = self.registered.get(&service.about.name.to_lowercase()).and_then(BTreeSet::first);
            let Some(replica) = first.and_then(|address| self.caller(*address)) else { continue };
            if let Some(same) = replica.services.iter().find(|other| other.about == service.about) {
                service.about = Arc::clone(&same.about);
            }
            for check in node.checks.iter_mut().filter(|check| check.service == service.id) {
                if let Some(same) = replica.checks.iter().find(|other| other.probe == check.probe) {
                    check.probe.clone_from(&same.probe);
                }
            }
        }
        node
    }

    /// With the newest version of their objects. A pod that has registered the name is not listed as an endpoint, too.
    fn instances(&self, name: &str) -> (Vec<Instance>, u64) {
        let addresses = self.registered.get(name);
        let callers = addresses.into_iter().flatten().filter_map(|address| self.local.callers.get(address));
        let registered = callers.clone().flat_map(|(node, _)| Instance::all(node));
        let registered = registered.filter(|instance| instance.service().about.name.to_lowercase() == name);
        let is_registered = |address: &IpAddr| addresses.is_some_and(|all| all.contains(address));
        let (endpoints, version) = self.services.nodes(name, is_registered).unwrap_or_default();
        let endpoints = endpoints.into_iter().flat_map(|node| Instance::all(&Arc::new(node)));
        (endpoints.chain(registered).collect(), callers.map(|(_, version)| *version).fold(version, u64::max))
    }
}

#[cfg(test)]
mod tests;
