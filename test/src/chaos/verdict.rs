//! Compares the API servers with the ledger.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kube::api::ListParams;
use serde_json::Value;
use tiphys_model::argocd::annotation;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Mode, Object};

use super::ledger::{Content, Ledger, Operation, Owned, Place};
use super::users::{LABEL, NOTE};
use crate::installation::realm::{KINDS, Realm};
use crate::simulation::comparisons::promised_status;

/// Descriptions of all violations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// Declarations of owners that do not hold, and operations that did not finish.
    pub lost: Vec<String>,
    /// Operations that started too often or without a request.
    pub duplicated: Vec<String>,
    /// Resources that should not exist.
    pub orphaned: Vec<String>,
    /// Workloads that were removed although their Application was not deleted with its resources, or that are left
    /// although it was.
    pub removed: Vec<String>,
}

impl Verdict {
    pub fn is_clean(&self) -> bool {
        self.all().next().is_none()
    }

    /// All violations, each with its category.
    pub fn all(&self) -> impl Iterator<Item = String> {
        let lists = [
            ("lost", &self.lost),
            ("duplicated", &self.duplicated),
            ("orphaned", &self.orphaned),
            ("removed", &self.removed),
        ];
        lists.into_iter().flat_map(|(what, list)| list.iter().map(move |text| format!("{what}: {text}")))
    }
}

/// Compares all API servers with the ledger.
///
/// # Errors
/// If an API server, which is called directly, fails.
pub async fn look(realms: &[Arc<Realm>], ledger: &Ledger) -> anyhow::Result<Verdict> {
    let mut verdict = Verdict::default();
    let mut applications = BTreeSet::new();
    for realm in realms {
        for kind in KINDS {
            let owners = list(realm, kind, true).await?;
            let holders = list(realm, kind, false).await?;
            if kind == Kind::Application {
                let there = if realm.mode == Mode::Managed { &holders } else { &owners };
                applications.extend(there.keys().map(|name| (realm.agent.clone(), name.clone())));
            }
            judge(realm, kind, &ledger.snapshot(), &owners, &holders, &mut verdict);
        }
    }
    let content = ledger.snapshot();
    judge_operations(&content, &mut verdict);
    verdict.removed.extend(content.removed.iter().cloned());
    let there = |agent: &str, name: &str| applications.contains(&(agent.to_owned(), name.to_owned()));
    verdict.removed.extend(content.workloads.left_behind(there));
    Ok(verdict)
}

type Objects = BTreeMap<String, Object>;

async fn list(realm: &Realm, kind: Kind, at_owner: bool) -> anyhow::Result<Objects> {
    let api = if at_owner { realm.at_owner(kind) } else { realm.at_holder(kind) };
    let objects = api.list(&ListParams::default()).await?.items;
    let mine = objects.into_iter().filter(|object| realm.is_of_realm(kind, object.name(), at_owner));
    Ok(mine.map(|object| (object.name().to_owned(), object)).collect())
}

fn judge(
    realm: &Realm,
    kind: Kind,
    ledger: &Content,
    owners: &Objects,
    holders: &Objects,
    verdict: &mut Verdict,
) {
    let place = |name: &str| Place { agent: realm.agent.clone(), kind, name: name.to_owned() };
    for (place, owned) in &ledger.owned {
        if place.agent != realm.agent || place.kind != kind {
            continue;
        }
        let there = owners.get(&place.name);
        match (&owned.life, there) {
            (None, None) => {}
            (None, Some(_)) => verdict.orphaned.push(format!("{place} was deleted and is at its owner's")),
            (Some(life), Some(there)) if there.uid() == life && !there.is_deleting() => {
                let held = holders.get(&realm.held_name(kind, &place.name));
                for what in differences(realm, kind, owned, there, held) {
                    verdict.lost.push(format!("{place}: {what}"));
                }
            }
            (Some(_), _) => verdict.lost.push(format!("{place} is gone, or another one, at its owner's")),
        }
    }
    for name in owners.keys() {
        if !ledger.owned.contains_key(&place(name)) {
            verdict.orphaned.push(format!("{} is at its owner's, and no user made it", place(name)));
        }
    }
    let names: BTreeMap<String, &String> =
        owners.keys().map(|name| (realm.held_name(kind, name), name)).collect();
    for name in holders.keys().filter(|name| !names.contains_key(*name)) {
        verdict.orphaned.push(format!("{} as {name} has no owner", place(name)));
    }
}

/// Differences between a declaration, the owner's resource and its copy.
fn differences(
    realm: &Realm,
    kind: Kind,
    owned: &Owned,
    there: &Object,
    held: Option<&Object>,
) -> Vec<String> {
    let mut found = Vec::new();
    let mut same = |what: &str, is: Option<&Value>, is_to_be: Option<&Value>| {
        if is != is_to_be {
            found.push(format!("{what} is {} instead of {}", text(is), text(is_to_be)));
        }
    };
    let value = |text: Option<&str>| text.map(|text| Value::String(text.to_owned()));
    let content = |object: &Object| match kind {
        Kind::Application => object.at(&["spec", "source", "targetRevision"]).cloned(),
        _ => object.at(&["spec", "description"]).cloned(),
    };
    let (to_be, label, note) =
        (value(Some(&owned.content)), value(Some(&owned.label)), value(Some(&owned.note)));
    for (where_, object) in [("the owner's", Some(there)), ("the holder's", held)] {
        let Some(object) = object else {
            found.push("there is no copy".to_owned());
            return found;
        };
        same(&format!("content at {where_}"), content(object).as_ref(), to_be.as_ref());
        same(&format!("label at {where_}"), value(object.label(LABEL)).as_ref(), label.as_ref());
        same(&format!("note at {where_}"), value(object.annotation(NOTE)).as_ref(), note.as_ref());
        same(&format!("operation at {where_}"), object.field("operation"), None);
        same(&format!("refresh at {where_}"), value(object.annotation(annotation::REFRESH)).as_ref(), None);
    }
    let Some(held) = held else { return found };
    let life = value(held.source_uid().as_ref().map(|life| life.0.as_str()));
    same("life of the copy", life.as_ref(), value(owned.life.as_deref()).as_ref());
    if kind == Kind::Application {
        same("status of the copy", promised_status(held).as_ref(), promised_status(there).as_ref());
        same("spec of the copy", Some(&comparable(realm, held)), Some(&comparable(realm, there)));
    }
    if held.is_deleting() {
        found.push("the copy is being deleted".to_owned());
    }
    found
}

/// The part of a spec that must be equal on both sides.
fn comparable(realm: &Realm, object: &Object) -> Value {
    let mut spec = object.field("spec").cloned().unwrap_or_default();
    if let Value::Object(fields) = &mut spec {
        fields.remove("destination");
        if realm.mode == Mode::Autonomous {
            fields.remove("project");
        }
    }
    spec
}

fn text(value: Option<&Value>) -> String {
    value.map_or_else(|| "nothing".to_owned(), ToString::to_string)
}

fn judge_operations(ledger: &Content, verdict: &mut Verdict) {
    for (content, operation) in &ledger.operations {
        let Operation { place, life, started, finished, disturbed, deletions } = operation;
        if *started > 1 + deletions {
            verdict
                .duplicated
                .push(format!("{content} of {place}, life {life}, was started {started} times"));
        }
        let lives = ledger.owned.get(place).is_some_and(|owned| owned.life.as_ref() == Some(life));
        if lives && !disturbed && !finished {
            verdict.lost.push(format!(
                "{content} of {place}, life {life}, was started {started} times and not finished"
            ));
        }
    }
    for content in &ledger.unknown {
        verdict.duplicated.push(format!("{content} was started, and nobody had asked for it"));
    }
}

#[cfg(test)]
mod tests;
