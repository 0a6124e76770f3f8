//! Processes that run beside the right ones, and principals at the wrong control plane.

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::PostParams;
use tiphys_admin::agent_registry;
use tiphys_apiserver::ApiServer;
use tiphys_kube::kinds;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{AgentName, Kind, Mode, Object, ResourceKey};
use tokio::time::{Instant, sleep};

use super::super::api::Trouble;
use super::super::deletion::CASCADE;
use super::super::operations::Excuse;
use super::super::plan::AgentPlan;
use super::super::site::Site;
use super::super::world::{Declared, NAMESPACE, Place, World, furnish};
use super::super::{belongings, contents, sides};
use super::{Mistake, manifests};

/// Application of each managed agent that nobody deletes, so that its cluster always has a copy.
const ANCHOR: &str = "anchor";

/// A second replica of an agent runs beside the first one.
pub(super) async fn run_twice(world: &Arc<World>, agent: usize, lasts: Duration, rng: &mut Rng) {
    let Some(site) = world.clusters.get(agent) else { return };
    let began = Instant::now();
    run_beside(world, agent, site, " (second replica)", lasts, rng).await;
    world.operations.lock().excuse_agent(agent, began, Excuse::SecondReplica);
}

/// A new cluster connects with the certificate of an agent that the principal knows already.
pub(super) async fn run_elsewhere(world: &Arc<World>, agent: usize, lasts: Duration, rng: &mut Rng) {
    if !wait_until_known(world, &Mistake::OtherCluster(agent), lasts).await {
        return;
    }
    let site = match other_site(world, Place::Cluster(agent), rng).await {
        Ok(site) => site,
        Err(error) => {
            let violation = format!("the simulation cannot make a cluster: {error}");
            return world.ledger.lock().violation(violation);
        }
    };
    let began = Instant::now();
    run_beside(world, agent, &site, " (other cluster)", lasts, rng).await;
    if world.plan.may_admit_strangers() {
        world.operations.lock().excuse_agent(agent, began, Excuse::WrongCluster);
        return;
    }
    let copies = contents::objects(&site.client).await.unwrap_or_default();
    for key in copies.iter().filter(|(_, object)| object.source_uid().is_some()).map(|(key, _)| key) {
        let name = world.name_of(Place::Cluster(agent));
        world.ledger.lock().violation(format!("{key} of {name} was sent to another cluster"));
    }
}

async fn run_beside(
    world: &Arc<World>,
    agent: usize,
    site: &Site,
    suffix: &str,
    lasts: Duration,
    rng: &mut Rng,
) {
    let Some(settings) = world.settings.lock().agents.get(agent).cloned() else { return };
    let Some(process) = sides::run_agent(world, agent, settings, site, suffix) else { return };
    let first = lasts.mul_f64(rng.f64());
    sleep(first).await;
    match rng.u8(0..3) {
        0 => sides::crash_agent(world, agent, rng),
        1 => sides::crash_principal(world, rng),
        _ => {}
    }
    sleep(lasts - first).await;
    sides::kill_agent(world, agent, &process, suffix);
}

pub(super) async fn prepare(world: &Arc<World>) {
    for agent in world.plan.agents.iter().filter(|agent| agent.mode == Mode::Managed) {
        let key = ResourceKey::new(Kind::Application, agent.name.as_str(), ANCHOR);
        let Object { mut data, .. } = belongings::resource(Kind::Application, ANCHOR);
        data["spec"]["project"] = "default".into();
        let (labels, finalizers) = ([].into(), vec![CASCADE[0].to_owned()]);
        let declared = Declared { uid: String::new(), labels, finalizers, content: data["spec"].clone() };
        manifests::apply(world, Place::Control, &key, &declared).await;
    }
}

/// The principal is started with the API server of another control plane.
pub(super) async fn change_control_plane(world: &Arc<World>, lasts: Duration, rng: &mut Rng) {
    if !wait_until_known(world, &Mistake::OtherControlPlane, lasts).await {
        return;
    }
    let site = match other_site(world, Place::Control, rng).await {
        Ok(site) => site,
        Err(error) => {
            let violation = format!("the simulation cannot make a control plane: {error}");
            return world.ledger.lock().violation(violation);
        }
    };
    world.journal.note("people", format_args!("start the principal at another control plane"));
    *world.other_control.lock() = Some(Arc::new(site));
    sides::crash_principal(world, rng);
    sleep(lasts).await;
    world.journal.note("people", format_args!("start the principal at the right control plane"));
    *world.other_control.lock() = None;
    sides::crash_principal(world, rng);
}

/// Waits until the mistake can be recognised. Returns false if that takes longer than `limit`.
pub(super) async fn wait_until_known(world: &World, mistake: &Mistake, limit: Duration) -> bool {
    let end = Instant::now() + limit;
    while !is_known(world, mistake).await {
        if Instant::now() >= end {
            world.journal.note("people", format_args!("do not make the mistake {mistake:?}"));
            world.ledger.lock().skipped_mistakes.push(mistake.kind());
            return false;
        }
        sleep(Duration::from_secs(1)).await;
    }
    true
}

async fn is_known(world: &World, mistake: &Mistake) -> bool {
    let has_cluster = async |agent: &AgentName| {
        let maps: Api<ConfigMap> = Api::namespaced(world.control.client.clone(), NAMESPACE);
        agent_registry::read(&maps, agent).await.is_ok_and(|entry| entry.cluster.is_some())
    };
    match mistake {
        Mistake::OtherCluster(agent) => has_cluster(&world.plan.agents[*agent].name).await,
        // Agents of earlier releases do not tell their cluster.
        Mistake::Certificate(_, name) => {
            let tells = |agent: &AgentPlan| agent.name == *name && agent.knows_endings();
            !world.plan.agents.iter().any(tells) || has_cluster(name).await
        }
        // Without copies, an agent may be in the right namespace for the first time.
        Mistake::Namespace(agent) => has_copies(world, *agent).await,
        // A cluster without copies belongs to the control plane that comes first.
        _ => {
            for (index, _) in world.plan.agents.iter().enumerate().filter(|(_, it)| it.mode == Mode::Managed)
            {
                if !has_copies(world, index).await {
                    return false;
                }
            }
            true
        }
    }
}

async fn has_copies(world: &World, agent: usize) -> bool {
    let anchor = world.clusters[agent].api(Kind::Application, NAMESPACE).get_opt(ANCHOR).await;
    anchor.is_ok_and(|anchor| anchor.is_some_and(|anchor| anchor.source_uid().is_some()))
}

/// A new API server in place of another one, with Applications and an AppProject that have the same names and another
/// content.
async fn other_site(world: &World, place: Place, rng: &mut Rng) -> anyhow::Result<Site> {
    let server = ApiServer::new(world.options());
    let client = server.client();
    furnish(&client, &world.plan, place).await?;
    let agents = world.plan.agents.iter().filter(|agent| agent.mode == Mode::Managed);
    let namespaces: Vec<&str> = match place {
        Place::Control => agents.map(|agent| agent.name.as_str()).collect(),
        Place::Cluster(_) => vec![NAMESPACE],
    };
    let mut objects = vec![(Kind::AppProject, NAMESPACE, "default")];
    for namespace in namespaces {
        objects.extend(["shop", "blog", "staging"].map(|name| (Kind::Application, namespace, name)));
    }
    for (kind, namespace, name) in objects {
        let mut object = belongings::resource(kind, "staging");
        object.metadata.name = Some(name.to_owned());
        let api = kinds::api(&client, kind, Some(namespace));
        let written = api.create(&PostParams::default(), &object).await?;
        world.ledger.lock().foreign.insert(written.uid().to_owned());
    }
    let name = format!("other {}", world.name_of(place));
    let trouble = Trouble::new(&name, rng.fork(), world.plan.api, Arc::clone(&world.journal));
    Ok(Site::new(server, trouble))
}
