//! Kubernetes Services and their EndpointSlices as instances. The annotations are those of consul-k8s.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use serde_json::Value;
use tiphys_kube::informer::version;
use tiphys_model::Object;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::value;

use super::Instance;
use crate::cluster::ObjectName;
use crate::node::{self, About, Check, Node, Service, Status, Weights};

const PREFIX: &str = "consul.hashicorp.com/service-";
/// Annotation of a Service that other clusters may read.
const EXPORT: &str = "tiphys.io/export";
const SERVICE_LABEL: &str = "kubernetes.io/service-name";

/// A Service that asks to be in the catalog.
pub(crate) struct Published {
    uid: String,
    /// In Unix seconds.
    created: i64,
    version: u64,
    about: Arc<About>,
    port: Port,
    /// False if it is here only for its mistake.
    is_listed: bool,
    /// By `service-sync`: only its own pods may begin to register its name.
    reserves_name: bool,
    is_exported: bool,
    /// Addresses of its load balancer.
    balancer: Vec<String>,
    ports: Vec<(String, u16)>,
    /// An annotation that has no effect, for an Event.
    mistake: Option<String>,
}

enum Port {
    /// Of the Service; each slice has its number.
    Named(String),
    Number(u16),
}

impl Published {
    pub(super) fn read(service: &Object) -> Option<Self> {
        let annotation = |name: &str| service.annotation(&format!("{PREFIX}{name}")).map(str::trim);
        let mut mistake = None;
        let mut flag = |name: &str| {
            let given = value::boolean(service.annotation(name)?.trim());
            given.inspect_err(|error| mistake = Some(format!("{name}: {error}"))).ok()
        };
        let is_exported = flag(EXPORT) == Some(true);
        let is_synced = flag(&format!("{PREFIX}sync"));
        let is_listed = is_synced.unwrap_or(is_exported);
        if !is_listed && mistake.is_none() {
            return None;
        }
        let ports = ports(service.at(&["spec", "ports"]));
        let first = || Port::Named(ports.first().map(|(name, _)| name.clone()).unwrap_or_default());
        let port = match annotation("port").map(|text| (text, text.parse())) {
            None => first(),
            Some((_, Ok(number))) => Port::Number(number),
            Some((name, Err(_))) if ports.iter().any(|(own, _)| own == name) => Port::Named(name.to_owned()),
            Some((name, Err(_))) => {
                mistake = Some(format!(
                    "{PREFIX}port: the Service has no port {name:?}, so the catalog has its first"
                ));
                first()
            }
        };
        let mut weights = Weights::default();
        match annotation("weight").map(str::parse) {
            None => {}
            Some(Ok(passing @ 1..)) => weights.passing = passing,
            Some(Ok(0) | Err(_)) => mistake = Some(format!("{PREFIX}weight is not a number from 1 to 65535")),
        }
        let mut meta = BTreeMap::new();
        meta.insert("external-source".to_owned(), "kubernetes".to_owned());
        meta.insert("external-k8s-ns".to_owned(), service.namespace().to_owned());
        meta.extend(ports.iter().map(|(name, number)| (format!("port-{name}"), number.to_string())));
        for (name, value) in service.metadata.annotations.iter().flatten() {
            let key = name.strip_prefix(PREFIX).and_then(|name| name.strip_prefix("meta-"));
            meta.extend(key.map(|key| (key.to_owned(), value.clone())));
        }
        let about = About {
            name: annotation("name")
                .filter(|name| !name.is_empty())
                .unwrap_or_else(|| service.name())
                .to_owned(),
            tags: std::iter::once("k8s".to_owned())
                .chain(tags(annotation("tags").unwrap_or_default()))
                .collect(),
            meta,
            weights,
            ..About::default()
        };
        let ingress = items(service.at(&["status", "loadBalancer", "ingress"]));
        let addresses = ingress.filter_map(|it| it["ip"].as_str().or_else(|| it["hostname"].as_str()));
        Some(Self {
            uid: service.uid().to_owned(),
            created: service.metadata.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second()),
            version: version(service),
            about: Arc::new(about),
            balancer: addresses.map(str::to_owned).collect(),
            ports,
            port,
            is_listed,
            reserves_name: is_synced == Some(true),
            is_exported,
            mistake,
        })
    }

    fn id(&self) -> String {
        self.about.name.to_lowercase()
    }

    fn node(&self, address: String, port: u16, is_ready: bool) -> Node {
        let id = format!("{}-{}", self.about.name, node::name_of(&address));
        let check = Check {
            id: format!("service:{id}"),
            name: "Kubernetes readiness".to_owned(),
            service: id.clone(),
            status: if is_ready { Status::Passing } else { Status::Critical },
            ..Check::default()
        };
        let service =
            Service { id, address: address.clone(), port, about: Arc::clone(&self.about), origin: None };
        Node { address, services: vec![service], checks: vec![check], is_unreachable: false }
    }
}

impl Port {
    /// `None` if the Service has ports, but not this one.
    fn number(&self, ports: &[(String, u16)]) -> Option<u16> {
        match self {
            Self::Number(number) => Some(*number),
            Self::Named(name) if name.is_empty() && ports.is_empty() => Some(0),
            Self::Named(name) => ports.iter().find(|(own, _)| own == name).map(|(_, number)| *number),
        }
    }
}

/// Separated by commas; `\,` is a comma in a tag.
fn tags(text: &str) -> Vec<String> {
    let marked = text.replace("\\,", "\0");
    marked.split(',').map(|tag| tag.trim().replace('\0', ",")).filter(|tag| !tag.is_empty()).collect()
}

fn items(list: Option<&Value>) -> impl Iterator<Item = &Value> {
    list.and_then(Value::as_array).into_iter().flatten()
}

fn ports(list: Option<&Value>) -> Vec<(String, u16)> {
    let port = |port: &Value| {
        Some((port["name"].as_str().unwrap_or_default().to_owned(), port["port"].as_u64()?.try_into().ok()?))
    };
    items(list).filter_map(port).collect()
}

/// Kept for all Services, as any of them can get the annotation.
pub(crate) struct Slice {
    service: String,
    version: u64,
    ports: Vec<(String, u16)>,
    /// With their readiness.
    endpoints: Vec<(IpAddr, bool)>,
}

impl Slice {
    pub(super) fn read(slice: &Object) -> Self {
        // Kubernetes uses only the first address, and counts an unknown readiness as ready.
        let endpoint = |it: &Value| {
            Some((it["addresses"][0].as_str()?.parse().ok()?, it["conditions"]["ready"] != false))
        };
        Self {
            service: slice.label(SERVICE_LABEL).unwrap_or_default().to_owned(),
            version: version(slice),
            ports: ports(slice.field("ports")),
            endpoints: items(slice.field("endpoints")).filter_map(endpoint).collect(),
        }
    }
}

#[derive(Default)]
pub(crate) struct Services {
    published: BTreeMap<ObjectName, Box<Published>>,
    /// The Services that ask for a name in lower case, in the order in which they began to; those of the first list by their age.
    claims: BTreeMap<String, Vec<(i64, ObjectName)>>,
    /// The UID of the holder of a name, as it is stored. It comes before that order, which a restart loses.
    pinned: BTreeMap<String, String>,
    /// The Service of each slice.
    owners: BTreeMap<ObjectName, ObjectName>,
    /// By Service, with their names.
    slices: BTreeMap<ObjectName, Vec<(String, Slice)>>,
}

impl Services {
    pub(super) fn put(
        &mut self,
        name: &ObjectName,
        service: Option<Box<Published>>,
        is_first_list: bool,
        outdated: &mut BTreeSet<String>,
    ) {
        let claim = |service: &Published| service.is_listed.then(|| (service.id(), service.uid.clone()));
        let (former, present) =
            (self.published.remove(name).as_deref().and_then(claim), service.as_deref().and_then(claim));
        if former != present {
            if let Some((id, _)) = &former {
                remove_from(&mut self.claims, id, |(_, claimant)| claimant == name);
            }
            if let Some(((id, _), service)) = present.as_ref().zip(service.as_ref()) {
                let (claims, claim) =
                    (self.claims.entry(id.clone()).or_default(), (service.created, name.clone()));
                claims.insert(claims.partition_point(|known| !is_first_list || *known < claim), claim);
            }
        }
        outdated.extend(former.into_iter().chain(present).map(|(id, _)| id));
        self.published.extend(service.map(|service| (name.clone(), service)));
    }

    pub(super) fn pin(&mut self, holders: BTreeMap<String, String>, outdated: &mut BTreeSet<String>) {
        if holders != self.pinned {
            // The holders stay if the pins are lost.
            for id in self.pinned.keys() {
                let position = self.position_of_holder(id).unwrap_or_default();
                self.claims.get_mut(id).into_iter().for_each(|claims| claims[..=position].rotate_right(1));
            }
            outdated.extend(holders.keys().cloned());
            self.pinned = holders;
        }
    }

    pub(crate) fn pinned(&self) -> &BTreeMap<String, String> {
        &self.pinned
    }

    /// The UID of the holder of each name that several Services ask for.
    pub(crate) fn contested(&self) -> BTreeMap<String, String> {
        let names = self.claims.iter().filter(|(_, claims)| claims.len() > 1).map(|(id, _)| id);
        names.filter_map(|id| Some((id.clone(), self.held(id)?.1.uid.clone()))).collect()
    }

    pub(super) fn put_slice(
        &mut self,
        name: &ObjectName,
        slice: Option<Slice>,
        outdated: &mut BTreeSet<String>,
    ) {
        if let Some(former) = self.owners.remove(name) {
            remove_from(&mut self.slices, &former, |(own, _)| *own == name.name);
            outdated.extend(self.published.get(&former).map(|service| service.id()));
        }
        if let Some(slice) = slice {
            let owner = ObjectName { namespace: name.namespace.clone(), name: slice.service.clone() };
            outdated.extend(self.published.get(&owner).map(|service| service.id()));
            self.slices.entry(owner.clone()).or_default().push((name.name.clone(), slice));
            self.owners.insert(name.clone(), owner);
        }
    }

    pub(super) fn service_names(&self) -> Vec<ObjectName> {
        self.published.keys().cloned().collect()
    }

    pub(super) fn slice_names(&self) -> Vec<ObjectName> {
        self.owners.keys().cloned().collect()
    }

    fn position_of_holder(&self, id: &str) -> Option<usize> {
        let (claims, pinned) = (self.claims.get(id)?, self.pinned.get(id));
        let is_pinned = |(_, name): &(_, ObjectName)| self.published.get(name).map(|it| &it.uid) == pinned;
        Some(claims.iter().position(is_pinned).unwrap_or_default())
    }

    /// The Service that has a name of the catalog, given in lower case.
    fn held(&self, id: &str) -> Option<(&ObjectName, &Published)> {
        let (_, name) = self.claims.get(id)?.get(self.position_of_holder(id)?)?;
        Some((name, self.published.get(name)?))
    }

    /// The Service that has the name by `service-sync`, unless `address` is one of its endpoints.
    pub(super) fn reserver(&self, id: &str, address: IpAddr) -> Option<&ObjectName> {
        let (name, _) = self.held(id).filter(|(_, service)| service.reserves_name)?;
        let mut endpoints =
            self.slices.get(name).into_iter().flatten().flat_map(|(_, slice)| &slice.endpoints);
        endpoints.all(|(own, _)| *own != address).then_some(name)
    }

    /// With the newest version of their objects. `None` if no Service has the name.
    pub(super) fn nodes(&self, id: &str, is_left_out: impl Fn(&IpAddr) -> bool) -> Option<(Vec<Node>, u64)> {
        let (name, service) = self.held(id)?;
        let (mut endpoints, mut version) = (BTreeMap::new(), service.version);
        for (_, slice) in self.slices.get(name).into_iter().flatten() {
            version = version.max(slice.version);
            let Some(port) = service.port.number(&slice.ports) else { continue };
            // An endpoint that moves is in two slices for a moment.
            for (address, is_ready) in slice.endpoints.iter().filter(|(address, _)| !is_left_out(address)) {
                let known = endpoints.entry(*address).or_insert((*is_ready, port));
                *known = (*is_ready, port).max(*known);
            }
        }
        let node =
            |(address, (is_ready, port)): (IpAddr, _)| service.node(address.to_string(), port, is_ready);
        Some((endpoints.into_iter().map(node).collect(), version))
    }

    pub(super) fn is_exported(&self, id: &str) -> bool {
        self.held(id).is_some_and(|(_, service)| service.is_exported)
    }

    /// Names in lower case.
    pub(super) fn exported(&self) -> impl Iterator<Item = &str> {
        self.claims.keys().map(String::as_str).filter(|id| self.is_exported(id))
    }

    /// A name's `instances` as the addresses of its Service's load balancer. `None` if it has none for their port.
    pub(super) fn balanced(&self, id: &str, instances: &[Instance]) -> Option<Vec<Node>> {
        let (name, service) = self.held(id).filter(|(_, service)| !service.balancer.is_empty())?;
        let (port, is_ready) =
            (self.balanced_port(name, service)?, instances.iter().any(|it| it.status() != Status::Critical));
        Some(service.balancer.iter().map(|address| service.node(address.clone(), port, is_ready)).collect())
    }

    /// The port of the Service that leads to the catalog's port of its pods.
    fn balanced_port(&self, name: &ObjectName, service: &Published) -> Option<u16> {
        let Port::Number(number) = service.port else { return service.port.number(&service.ports) };
        let mut of_pods = self.slices.get(name).into_iter().flatten().flat_map(|(_, slice)| &slice.ports);
        match of_pods.find(|(_, own)| *own == number) {
            Some((name, _)) => Port::Named(name.clone()).number(&service.ports),
            None => service.ports.iter().any(|(_, own)| *own == number).then_some(number),
        }
    }

    /// Services that the catalog does not list as they ask for, with their UIDs and the reasons.
    pub(crate) fn mistakes(&self) -> impl Iterator<Item = (&ObjectName, &str, String)> {
        self.published.iter().filter_map(|(name, service)| {
            let taken = self
                .held(&service.id())
                .map(|it| it.0)
                .filter(|holder| service.is_listed && *holder != name)
                .map(|holder| {
                    let ObjectName { namespace, name } = holder;
                    format!("the Service {namespace}/{name} has this name in the catalog: set {PREFIX}name")
                });
            Some((name, service.uid.as_str(), taken.or_else(|| service.mistake.clone())?))
        })
    }
}

fn remove_from<K: Ord, V>(lists: &mut BTreeMap<K, Vec<V>>, key: &K, is_gone: impl Fn(&V) -> bool) {
    if let Some(list) = lists.get_mut(key) {
        list.retain(|item| !is_gone(item));
        if list.is_empty() {
            lists.remove(key);
        }
    }
}
