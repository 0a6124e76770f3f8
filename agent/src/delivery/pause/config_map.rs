//! Pauses this agent by a ConfigMap in its own namespace, for people who have only kubectl. Unlike other commands to
//! one agent, this outlasts its restarts.

use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use tiphys_core::process::clock;
use tiphys_kube::reflector::Reflector;
use tiphys_rules::pause::{Command, Record};

use super::PauseState;
use crate::earlier_releases;

/// The name of the ConfigMap, and also of the pause that it sets.
const NAME: &str = "tiphys-control";

impl PauseState {
    /// Watches the ConfigMap `tiphys-control`, and sets or ends this agent's own pause as that says. Returns only if RBAC forbids
    /// the agent to read it; other errors are retried.
    pub(super) async fn follow_config_map(&self, maps: Api<ConfigMap>) {
        let mut states = Reflector::one(maps, NAME);
        loop {
            match states.next_state().await {
                Ok(map) => {
                    self.set_config_map(map.as_ref());
                    if !self.state.lock().is_map_read {
                        self.change(|state| state.is_map_read = true);
                    }
                }
                Err(failure) if earlier_releases::role_lacks_control_config_map(&failure) => {
                    tracing::info!("the ConfigMap {NAME} has no effect, because this agent may not read it");
                    self.change(|state| state.is_map_read = true);
                    return;
                }
                Err(error) => tracing::warn!(%error, "cannot read the ConfigMap {NAME}; retrying"),
            }
        }
    }

    /// Sets or ends the ConfigMap's pause, as its key `command` says. A missing ConfigMap or an unknown command ends it. Other
    /// pauses are not affected, and a pause that is set already keeps its first reason.
    fn set_config_map(&self, map: Option<&ConfigMap>) {
        let field =
            |key: &str| map.and_then(|map| map.data.as_ref()?.get(key)).map_or("", |text| text.trim());
        let is_paused = match field("command") {
            "pause" => true,
            "" | "running" | "resume" => false,
            other => {
                tracing::warn!("the ConfigMap {NAME} has the command {other:?}; it can be pause or running");
                false
            }
        };
        let was_paused = self.state.lock().local.iter().any(|pause| pause.name == NAME);
        if is_paused == was_paused {
            return;
        }
        tracing::info!(is_paused, reason = field("reason"), "command of the ConfigMap {NAME}");
        self.change(|state| {
            if is_paused {
                state.local.push(Record {
                    name: NAME.to_owned(),
                    reason: field("reason").to_owned(),
                    updated_by: format!("ConfigMap {NAME}"),
                    ..Record::new(Command::Pause, clock::now())
                });
            } else {
                state.local.retain(|pause| pause.name != NAME);
            }
        });
    }
}
