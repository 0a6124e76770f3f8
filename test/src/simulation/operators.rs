//! People and controllers that complete deletions: they confirm pending ones and remove their own finalizers.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use serde_json::json;
use tiphys_admin::held_deletion::{self, CONFIG_MAP, CONFIRMED, HeldDeletion, LISTING, Listing, Reason};
use tiphys_admin::held_deletions;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::deletion::{APPROVED, waits_for_a_person};
use super::plan::random_delay;
use super::promises::holds::{self, Hold, Verdict};
use super::world::{NAMESPACE, Place, World};

/// Finalizer of a controller unrelated to Argo CD, which runs only where users set the finalizer.
pub(crate) const FOREIGN: &str = "dns.example.com/records";
/// Seconds until a person confirms a deletion again.
const AGAIN: i64 = 60;

pub(crate) fn start(world: &Arc<World>, tasks: &mut JoinSet<()>) {
    if !world.plan.argo_cd_deletions {
        return;
    }
    for (place, _) in world.places() {
        tasks.spawn(work(Arc::clone(world), place));
    }
}

async fn work(world: Arc<World>, place: Place) {
    let Some(site) = world.site(place) else { return };
    let mut rng = world.plan.rng(&format!("operators at {place:?}"));
    let everywhere = site.everywhere(Kind::Application);
    let at_control = world.control.everywhere(Kind::Application);
    let is_untold = match place {
        Place::Control => false,
        Place::Cluster(index) => world.plan.agents.get(index).is_some_and(|agent| !agent.knows_endings()),
    };
    let mut idle_at = None;
    loop {
        sleep(random_delay(&mut rng, Duration::from_secs(3))).await;
        let state = site.slot.state();
        if idle_at == Some(state) {
            continue;
        }
        let Ok(listed) = everywhere.list(&ListParams::default()).await else { continue };
        let deleting: Vec<Object> = listed.items.into_iter().filter(|it| it.is_deleting()).collect();
        idle_at = deleting.is_empty().then_some(state);
        if idle_at.is_some() {
            continue;
        }
        // The control plane may have been restored to a state before the original was deleted, or even created.
        let Ok(originals) = at_control.list(&ListParams::default()).await else { continue };
        for application in deleting {
            // People confirm deletions where they made them. A copy learns this from its original, if the agent's
            // release supports it.
            let original = application.source_uid();
            let is_untold = original.as_ref().is_some_and(|original| {
                is_untold
                    || !originals.items.iter().any(|there| there.uid() == original.0 && there.is_deleting())
            });
            if !is_untold && !world.ledger.lock().deleted_by_users.contains(application.uid()) {
                continue;
            }
            let mut next = application.clone();
            if let Some(finalizers) =
                next.metadata.finalizers.as_mut().filter(|_| application.source_uid().is_none())
            {
                finalizers.retain(|finalizer| finalizer != FOREIGN);
            }
            if waits_for_a_person(&next) && !was_just_approved(&next, world.now()) {
                next.annotate(APPROVED, world.now().to_string());
            }
            if next != application {
                let api = site.api(Kind::Application, application.namespace());
                // On a conflict, the next pass retries.
                _ = api.replace(application.name(), &PostParams::default(), &next).await;
            }
        }
    }
}

fn was_just_approved(application: &Object, now: jiff::Timestamp) -> bool {
    let approved = application.annotation(APPROVED).and_then(|text| text.parse::<jiff::Timestamp>().ok());
    approved.is_some_and(|approved| now.as_second() - approved.as_second() < AGAIN)
}

/// Confirms the held deletions that users asked for, and releases stray copies. A confirmation gives no permission to remove
/// a workload: only the user's own deletion does.
pub(crate) async fn confirm_wanted(world: &World) -> anyhow::Result<()> {
    let mut wanted = Vec::new();
    for Hold { listed, verdict } in holds::judge(world).await? {
        if !matches!(verdict, Verdict::Confirm | Verdict::Release) {
            continue;
        }
        let HeldDeletion { agent, namespace, name, reason, uid, .. } = &listed;
        world
            .journal
            .note("people", format_args!("confirm the deletion of {namespace}/{name} at {agent} ({reason})"));
        if verdict == Verdict::Confirm {
            let mut ledger = world.ledger.lock();
            ledger.losses.confirm(&uid.0);
            // For all other reasons, the manual does not promise that the workload goes as requested.
            if !matches!(reason, Reason::TooMany | Reason::Unrecorded | Reason::DefinitionDeleted) {
                ledger.workloads.keep(&uid.0);
            }
        }
        wanted.push(listed);
    }
    if wanted.is_empty() {
        return Ok(());
    }

    let maps = Api::namespaced(world.control.client.clone(), NAMESPACE);
    match held_deletions::confirm(&maps, &held_deletion::shown(&wanted), "", false).await {
        // The operator looks at the new list next time.
        Ok(()) | Err(held_deletions::Error::Changed) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Deletions that need confirmation, as listed by `tiphys deletions`.
pub(crate) async fn held(control: &kube::Client) -> anyhow::Result<Vec<HeldDeletion>> {
    let maps: Api<ConfigMap> = Api::namespaced(control.clone(), NAMESPACE);
    let data = maps.get_opt(CONFIG_MAP).await?.and_then(|map| map.data).unwrap_or_default();
    let Some(listing) = data.get(LISTING) else { return Ok(Vec::new()) };
    Ok(serde_json::from_str::<Listing>(listing)?.held)
}

/// Confirms deletions, as `tiphys deletions confirm` does.
pub(crate) async fn confirm(control: &kube::Client, held: &[HeldDeletion]) -> anyhow::Result<()> {
    if held.is_empty() {
        return Ok(());
    }
    let maps: Api<ConfigMap> = Api::namespaced(control.clone(), NAMESPACE);
    let uids: Vec<&str> = held.iter().map(|held| held.uid.0.as_str()).collect();
    let patch = Patch::Merge(json!({"data": {CONFIRMED: uids.join("\n")}}));
    maps.patch(CONFIG_MAP, &PatchParams::default(), &patch).await?;
    Ok(())
}
