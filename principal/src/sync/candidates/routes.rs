//! The requests with which `tiphys agent handover` checks a cluster. They go to the principal that the agent is connected to.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, Query, State};
use http::StatusCode;
use serde::Deserialize;
use serde_json::Value;
use tiphys_admin::candidate::{AgentSession, HandoverState, Preview};
use tiphys_core::process::clock;
use tiphys_model::argocd::overlay::Reported;
use tiphys_model::argocd::{Application, label};
use tiphys_model::candidate::{Answer, ManifestDigests, Request};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::text::{abridged, without_credentials};
use tiphys_model::{AgentName, Kind, Mode, Object, ResourceKey};
use tiphys_rules::sync::outbox::Outbox;
use tiphys_rules::sync::preview::Comparison;
use tiphys_sync::session::features::Feature;

use super::{Candidates, ask};
use crate::endpoint::row::{Row, TEXT};
use crate::endpoint::{FLEET, Refused, Running};
use crate::fleet::sessions::Agent;
use crate::routing::clusters::Destination;
use crate::servers::Principal;
use crate::sync::status::rendering_gaps;

pub(crate) fn rows() -> Vec<Row> {
    vec![
        Row::get(
            "/api/agents/{agent}/handover",
            FLEET,
            "Whether an agent is a candidate, and ready for the handover",
            state,
        ),
        Row::post(
            "/api/agents/{agent}/handover/preview",
            "/tiphys/fleet/preview",
            "What a candidate's Argo CD would do otherwise to an Application than the control plane's",
            preview,
        )
        .takes(&[
            ("namespace", TEXT, "Namespace of the Application"),
            ("name", TEXT, "Name of the Application"),
        ]),
    ]
}

async fn state(
    State(principal): State<Arc<Principal>>,
    Running(candidates): Running<Candidates>,
    Path(name): Path<AgentName>,
) -> Json<HandoverState> {
    let inventory = &candidates.outbound.inventory;
    let is_candidate = candidates.clusters().is_candidate(&name);
    let applications = inventory.applications_after_handover(&name);
    let applications = applications.iter().map(|it| format!("{}/{}", it.namespace(), it.name())).collect();
    let Some(agent) = candidates.connected_here(&name) else {
        return Json(HandoverState { is_candidate, applications, session: None });
    };

    let can_be_candidate = can_be_candidate(&agent);
    let mut copies = None;
    if is_candidate
        && can_be_candidate
        && let Ok(Answer::Copies(count)) = ask(&agent, &Request::CountCopies).await
    {
        copies = Some(count);
    }
    let session = AgentSession {
        can_be_candidate,
        is_paused: principal.pauses.is_paused(&name, Some(&agent), clock::now()),
        is_settled: agent.kubernetes_version().is_some() && agent.outbox.read(Outbox::is_empty),
        argocd_problems: agent.argocd_problems(),
        copies,
    };
    Json(HandoverState { is_candidate, applications, session: Some(session) })
}

fn can_be_candidate(agent: &Agent) -> bool {
    agent.mode == Mode::Managed && agent.has(Feature::Candidate)
}

#[derive(Deserialize)]
struct Named {
    namespace: String,
    name: String,
}

async fn preview(
    Running(candidates): Running<Candidates>,
    Path(agent): Path<AgentName>,
    Query(Named { namespace, name }): Query<Named>,
) -> Result<Json<Preview>, Refused> {
    let unavailable = |why: String| Refused(StatusCode::SERVICE_UNAVAILABLE, why);
    if !candidates.clusters().is_candidate(&agent) {
        return Err(Refused(StatusCode::CONFLICT, format!("agent {agent} is no candidate")));
    }
    let connected = candidates.connected_here(&agent).filter(|agent| can_be_candidate(agent));
    let agent =
        connected.ok_or_else(|| unavailable(format!("agent {agent} is not connected to this principal")))?;

    let inventory = &candidates.outbound.inventory;
    let key = ResourceKey::new(Kind::Application, &namespace, &name);
    let original = match candidates.original(&agent.name, &key) {
        Ok(original) => original,
        Err(cause) => {
            return Ok(Json(differing(["would be deployed by no controller".to_owned()], Some(cause))));
        }
    };
    // The copy gets this annotation, too, so neither controller would look at it.
    if Application::of(&original).skips_reconcile() {
        return Ok(Json(Preview::default()));
    }

    let request = Request::Preview(Box::new(inventory.seen_by(&agent, Kind::Application, &original)));
    let preview = match ask(&agent, &request).await.map_err(|error| unavailable(error.to_string()))? {
        Answer::Compared { status, manifests } => {
            // The control plane's controller may have compared the Application again meanwhile.
            let original = inventory.application_store().get(&key).unwrap_or(original);
            candidates.judge(&agent, &original, status, manifests).await
        }
        Answer::Refused(why) => differing([format!("is refused by the agent: {why}")], None),
        Answer::Pending | Answer::Copies(_) => Preview { is_pending: true, ..Preview::default() },
    };
    Ok(Json(preview))
}

/// The texts can quote the errors of a repo-server, and with them the URL of a repository.
fn differing(differences: impl IntoIterator<Item = String>, cause: Option<String>) -> Preview {
    let differences = differences.into_iter().map(|text| abridged(&without_credentials(&text)));
    Preview { is_pending: false, differences: differences.collect(), cause }
}

impl Candidates {
    fn connected_here(&self, name: &AgentName) -> Option<Arc<Agent>> {
        self.outbound.inventory.agents().get(name).filter(|agent| agent.connected_since().is_some())
    }

    /// Returns an Application that the agent gets with the handover, or else the reason why it would not.
    fn original(&self, agent: &AgentName, key: &ResourceKey) -> Result<Arc<Object>, String> {
        let inventory = &self.outbound.inventory;
        let mapping = inventory.mapping();
        let original = inventory.application_store().get(key);
        let original = original.ok_or("the principal does not see it: check its --label-selector")?;
        if mapping.owner_after_handovers(&original).as_ref() == Some(agent) {
            return Ok(original);
        }
        Err(if original.label(label::IGNORE_SYNC) == Some("true") {
            format!("it has the label {}", label::IGNORE_SYNC)
        } else if !mapping.by_destination && key.namespace != agent.as_str() {
            format!(
                "the agent gets only the Applications in namespace {agent}: give principal and agent --destination-based-mapping"
            )
        } else if let Destination::Nowhere(why) = mapping.destination_after_handovers(&original) {
            without_credentials(&why)
        } else {
            format!(
                "the principal's --allowed-namespaces lacks {}, or the destination is another cluster",
                key.namespace
            )
        })
    }

    /// Compares the `status` of an Application's preview with that of its original.
    async fn judge(
        &self,
        agent: &Agent,
        original: &Object,
        status: Value,
        manifests: ManifestDigests,
    ) -> Preview {
        let mut previewed = Object::default();
        previewed.set_field("status", Some(status));
        let reported = Reported(previewed.status);
        let Some(mut cluster) = Comparison::of(&reported.status()) else {
            return Preview { is_pending: true, ..Preview::default() };
        };
        let Some(mut today) = Comparison::of(&Application::of(original).status()) else {
            return differing(["has never been compared at the control plane".to_owned()], None);
        };
        let inventory = &self.outbound.inventory;
        if cluster.applies_any()
            && let Some(redis) = &self.redis
        {
            let namespace = Some(original.namespace()).filter(|it| *it != inventory.mapping().namespace);
            today.manifests = redis.manifest_digests(namespace, original.name()).await;
            cluster.manifests = manifests;
        }

        let mut differences = cluster.differences_from(&today);
        if cluster.lacks_plugin_of(&today) {
            differences.push("is rendered without its plugin".to_owned());
            return differing(differences, Some(rendering_gaps::lacking_plugin(&agent.name)));
        }
        let notices = rendering_gaps::notices(inventory, agent, original, &reported);
        let cause = notices.into_iter().find_map(|(_, text)| Some(text?.message));
        Preview { is_pending: cluster.lacks_repo_server(), ..differing(differences, cause) }
    }
}
