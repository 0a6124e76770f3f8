//! The agent of one cluster, with the real [`Order`], and a database that no rollout selects.

use tiphys_model::argocd::add_condition;
use tiphys_model::{Kind, ResourceKey};

use super::*;
use crate::dependencies::{Graph, Order};
use crate::sync::mirror::{Desired, Mirror};

const DATABASE: &str = "db";

/// The revision of the Application on which those of the rollout depend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Database {
    SameBranch,
    Fixed,
}

pub(super) struct SiteAgent {
    pub(super) wanted: Option<Arc<Object>>,
    pub(super) order: Order,
    pub(super) database: Option<Database>,
    pub(super) is_database_broken: bool,
    conditions: Vec<Value>,
}

impl Default for SiteAgent {
    fn default() -> Self {
        Self {
            wanted: None,
            order: Order::new(true),
            database: None,
            is_database_broken: false,
            conditions: Vec::new(),
        }
    }
}

impl SiteAgent {
    /// Gives the copy the spec that the order allows.
    pub(super) fn write(&mut self, copy: &mut Option<Object>) {
        let Some(wanted) = self.wanted.clone() else { return };
        let key = wanted.key(Kind::Application);
        let Some(Desired::Present(allowed)) =
            self.order.allowed(&key, Desired::Present(wanted), copy.as_ref())
        else {
            panic!("the order has left {key} without a spec");
        };
        let status = copy.take().and_then(|copy| copy.status);
        *copy = Some(Object { status, ..Object::clone(&allowed) });
    }

    pub(super) fn plan(&mut self, copy: &mut Option<Object>, head: u32, now: Timestamp) {
        let (Some(wanted), Some(existing)) = (&self.wanted, &*copy) else { return };
        let mut mirror = Mirror::default();
        mirror.accept(wanted.key(Kind::Application), Desired::Present(Arc::clone(wanted)));
        let mut applications = vec![Arc::new(existing.clone())];
        applications.extend(self.database(wanted.namespace(), head, now).map(Arc::new));
        let locate = |dependent: &Object, name: &str| {
            Some(ResourceKey::new(Kind::Application, dependent.namespace(), name))
        };
        let plan = self.order.plan(&Graph::new(&mirror, &applications, locate), false, now);
        self.conditions = plan.conditions.into_values().chain(plan.pins.into_values()).collect();
        if !plan.writes.is_empty() {
            self.write(copy);
        }
    }

    pub(super) fn add_conditions(&self, reported: &mut Object) {
        for condition in &self.conditions {
            add_condition(reported, condition.clone());
        }
    }

    fn database(&self, namespace: &str, head: u32, now: Timestamp) -> Option<Object> {
        let (target, revision) = match self.database? {
            Database::SameBranch => (BRANCH.to_owned(), commit(head)),
            Database::Fixed => (commit(0), commit(0)),
        };
        let source = json!({"repoURL": "https://git.example.com/shop.git", "path": DATABASE, "targetRevision": target});
        let database = json!({
            "metadata": {"name": DATABASE, "namespace": namespace, "creationTimestamp": Timestamp::UNIX_EPOCH},
            "spec": {"source": source, "syncPolicy": {"automated": {}}},
            "status": {
                "sync": {"status": "Synced", "revision": revision, "comparedTo": {"source": source}},
                "health": {"status": if self.is_database_broken { "Degraded" } else { "Healthy" }},
                "reconciledAt": now,
            },
        });
        Some(serde_json::from_value(database).unwrap())
    }
}

impl Fleet {
    /// Makes each Application depend on a database of its cluster.
    pub(super) fn depending_on(mut self, database: Option<Database>) -> Self {
        if database.is_none() {
            return self;
        }
        for site in 0..self.sites.len() {
            self.sites[site].local.database = database;
            let mut original = self.original(site).unwrap();
            original.annotate(annotation::DEPENDS_ON, DATABASE);
            self.store(site, original);
        }
        self.run(10);
        self
    }
}
