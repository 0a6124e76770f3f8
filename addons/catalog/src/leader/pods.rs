//! Ends registrations with their pods.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use futures::StreamExt as _;
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use serde_json::Value;
use tiphys_core::process::clock;
use tiphys_model::Object;
use tiphys_model::object::ObjectExt as _;
use tokio::sync::watch;

use super::{Leader, repeat};
use crate::cluster::{self, Change, Kind, ObjectName};
use crate::node::{Node, Origin};

/// Shortest time between two comparisons.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// After the restart of a node, its pods have each other's addresses until the kubelet reports the new ones.
const STATUS_LAG: SignedDuration = SignedDuration::from_secs(60);
const CONCURRENT_WRITES: usize = 8;

pub(super) async fn run(leader: &Leader) {
    // Clusters without registrations save the largest watch.
    leader.state.until(|index| !index.local.callers.is_empty()).await;
    let (pods, changed) = (Mutex::new(Pods::default()), watch::Sender::new(()));
    let watching = cluster::watch(&leader.client, Kind::Pod, Pod::read, |change| {
        if change.is_ok_and(|change| pods.lock().apply(change)) {
            changed.send_replace(());
        }
    });
    let relaying = async {
        let mut progress = leader.state.progress();
        while progress.changed().await.is_ok() {
            changed.send_replace(());
        }
    };
    let follow = |address, node: &mut Node| pods.lock().follow(address, node, clock::now());
    let outdated = || -> Vec<IpAddr> {
        let (Ok(index), pods, now) = (leader.state.read(), pods.lock(), clock::now()) else {
            return Vec::new();
        };
        let is_outdated = |address, node| !pods.agree(address, node, now);
        index
            .local
            .callers
            .iter()
            .filter(|(address, (node, _))| is_outdated(**address, node))
            .map(|it| *it.0)
            .collect()
    };
    let step = || async {
        let write = |address| async move {
            let edit = |node: &mut Node| {
                follow(address, node);
                Ok(())
            };
            leader.writer.edit(address, &edit).await
        };
        // One caller that fails holds up no other.
        let written = futures::stream::iter(outdated()).map(write).buffer_unordered(CONCURRENT_WRITES);
        written.fold(Ok(()), |all, one| std::future::ready(all.and(one))).await
    };
    tokio::join!(watching, relaying, repeat("pods", changed.subscribe(), RETRY_DELAY, step));
}

#[derive(Clone, PartialEq)]
struct Pod {
    uid: String,
    /// Empty while it starts.
    addresses: Vec<IpAddr>,
    is_deleting: bool,
}

impl Pod {
    /// `None` for a pod that has ended, or has the address of its node.
    fn read(pod: &Object) -> Option<Self> {
        let has_ended =
            pod.at(&["status", "phase"]).is_some_and(|phase| phase == "Succeeded" || phase == "Failed");
        if has_ended || pod.at(&["spec", "hostNetwork"]) == Some(&Value::Bool(true)) {
            return None;
        }
        let listed =
            pod.at(&["status", "podIPs"]).and_then(Value::as_array).into_iter().flatten().map(|it| &it["ip"]);
        let given = pod.at(&["status", "podIP"]).into_iter().chain(listed);
        let mut addresses: Vec<_> = given.filter_map(|address| address.as_str()?.parse().ok()).collect();
        addresses.dedup();
        Some(Self { uid: pod.uid().to_owned(), addresses, is_deleting: pod.is_deleting() })
    }
}

#[derive(Default)]
struct Pods {
    /// False until the first list ends, and during later ones: a pod that is not known may still come.
    is_complete: bool,
    uids: BTreeMap<ObjectName, String>,
    by_uid: HashMap<String, Pod>,
    /// UIDs.
    by_address: HashMap<IpAddr, Vec<String>>,
}

impl Pods {
    /// False if the change says nothing new.
    fn apply(&mut self, change: Change<Option<Pod>>) -> bool {
        match change {
            Change::One { name, item, .. } => self.put(name, item.flatten()),
            Change::Listed { name, item, .. } => {
                self.is_complete = false;
                self.put(name, item);
                false
            }
            Change::Complete { names, .. } => {
                for name in Vec::from_iter(self.uids.keys().filter(|it| !names.contains(it)).cloned()) {
                    self.put(name, None);
                }
                self.is_complete = true;
                true
            }
        }
    }

    fn put(&mut self, name: ObjectName, pod: Option<Pod>) -> bool {
        let former = self.uids.remove(&name).and_then(|uid| self.by_uid.remove(&uid));
        for (address, uid) in former.iter().flat_map(|pod| pod.addresses.iter().map(|it| (it, &pod.uid))) {
            let others: Vec<_> =
                self.by_address.remove(address).into_iter().flatten().filter(|it| it != uid).collect();
            self.by_address.extend((!others.is_empty()).then_some((*address, others)));
        }
        let is_news = former != pod;
        if let Some(pod) = pod {
            for address in &pod.addresses {
                self.by_address.entry(*address).or_default().push(pod.uid.clone());
            }
            self.uids.insert(name, pod.uid.clone());
            self.by_uid.insert(pod.uid.clone(), pod);
        }
        is_news
    }

    /// The pod that a registration has, if any; `None` if the registration ends.
    fn pod_of<'a>(&'a self, address: IpAddr, origin: &'a Origin, now: Timestamp) -> Option<Option<&'a str>> {
        if !self.is_complete {
            return Some(origin.pod.as_deref());
        }
        let present = match self.by_address.get(&address).map(Vec::as_slice) {
            Some([only]) => Some(only.as_str()),
            _ => None,
        };
        let Some(uid) = &origin.pod else { return Some(present) };
        let pod = self.by_uid.get(uid)?;
        // Its address is given away a moment before it is gone.
        if pod.is_deleting {
            return Some(Some(uid));
        }
        if now.duration_since(origin.registered) < STATUS_LAG {
            return Some(present);
        }
        pod.addresses.contains(&address).then_some(Some(uid))
    }

    /// True if [`Self::follow`] would change nothing.
    fn agree(&self, address: IpAddr, node: &Node, now: Timestamp) -> bool {
        let origins =
            node.services.iter().map(|it| &it.origin).chain(node.checks.iter().map(|it| &it.origin));
        origins.flatten().all(|origin| self.pod_of(address, origin, now) == Some(origin.pod.as_deref()))
    }

    /// Names the pod in each registration, and removes those whose pod has ended.
    fn follow(&self, address: IpAddr, node: &mut Node, now: Timestamp) {
        let stays = |origin: &mut Option<Origin>| {
            let Some(origin) = origin else { return true };
            let Some(pod) = self.pod_of(address, origin, now) else { return false };
            origin.pod = pod.map(str::to_owned);
            true
        };
        let Node { services, checks, .. } = node;
        for ended in services.extract_if(.., |service| !stays(&mut service.origin)) {
            tracing::info!(%address, service = ended.id, "a registration ends with its pod");
        }
        checks.retain_mut(|check| {
            stays(&mut check.origin)
                && (check.service.is_empty() || services.iter().any(|it| it.id == check.service))
        });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::registration::read_service;

    const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));

    fn pods(listed: &[(&str, &str, Value)]) -> Pods {
        let mut pods = Pods { is_complete: true, ..Pods::default() };
        for (uid, address, patch) in listed {
            let mut pod = json!({"metadata": {"name": uid, "uid": uid}, "status": {"podIP": address}});
            json_patch::merge(&mut pod, patch);
            let pod: Object = serde_json::from_value(pod).unwrap();
            pods.put(ObjectName::of(&pod), Pod::read(&pod));
        }
        pods
    }

    /// The pod of a registration that had `before`, after `seconds`; `None` if it has ended.
    fn followed(before: Option<&str>, pods: &Pods, seconds: i64) -> Option<Option<String>> {
        let mut node = Node::new(HERE);
        let registration = read_service(br#"{"Name": "web", "Check": {"TTL": "5s"}}"#, None).unwrap();
        node.register(&registration, None, false, Timestamp::UNIX_EPOCH).unwrap();
        node.services[0].origin.as_mut().unwrap().pod = before.map(str::to_owned);
        let now = Timestamp::from_second(seconds).unwrap();
        pods.follow(HERE, &mut node, now);
        assert!(pods.agree(HERE, &node, now));
        assert_eq!(node.checks.len(), node.services.len());
        node.services.pop().map(|service| service.origin.unwrap().pod)
    }

    #[test]
    fn registration_ends_with_its_pod_and_with_no_other() {
        let (running, deleting) =
            (json!({}), json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}));
        let (ended, on_host) =
            (json!({"status": {"phase": "Failed"}}), json!({"spec": {"hostNetwork": true}}));
        let here = |uid, patch: &Value| (uid, "10.0.0.1", patch.clone());
        for (before, listed, after) in [
            (None, vec![], Some(None)),
            (None, vec![here("a", &running)], Some(Some("a"))),
            (None, vec![here("a", &on_host)], Some(None)),
            (None, vec![here("a", &deleting)], Some(Some("a"))),
            (None, vec![here("a", &running), here("b", &running)], Some(None)),
            (Some("a"), vec![here("a", &deleting)], Some(Some("a"))),
            (Some("a"), vec![here("a", &running), here("a", &ended)], None),
            (Some("a"), vec![here("b", &running)], None),
            (Some("a"), vec![here("a", &deleting), here("b", &running)], Some(Some("a"))),
            (Some("a"), vec![here("a", &running), here("b", &running)], Some(None)),
        ] {
            assert_eq!(
                followed(before, &pods(&listed), 0),
                after.map(|it| it.map(str::to_owned)),
                "{listed:?}"
            );
        }
    }

    #[test]
    fn new_registration_survives_pods_that_swap_addresses() {
        let swapped = pods(&[("a", "10.0.0.2", json!({})), ("b", "10.0.0.1", json!({}))]);
        assert_eq!(followed(Some("a"), &swapped, 5), Some(Some("b".to_owned())));
        assert_eq!(followed(Some("a"), &swapped, 600), None);
    }
}
