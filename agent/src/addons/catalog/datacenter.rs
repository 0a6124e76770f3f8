//! Warns if the catalog's datacenter is not named after the agent, because other clusters know it only by the agent's name.
//!
//! The catalog cannot tell that itself: it does not know the name of the agent.

use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use tiphys_kube::reflector::Reflector;
use tiphys_model::catalog::{DATACENTER_ENTRY, SETTINGS};
use tokio::sync::watch;

use crate::fleet::sessions::principal::Principal;

/// Watches the catalog's settings, and logs one warning for each datacenter that differs from the agent's name.
pub(super) async fn follow(
    maps: Api<ConfigMap>,
    principal: &Principal,
    mut connected: watch::Receiver<bool>,
) {
    // The agent learns its name from the principal.
    if connected.wait_for(|is_connected| *is_connected).await.is_err() {
        return;
    }
    let mut settings = Reflector::one(maps, SETTINGS);
    let mut logged = None;
    loop {
        let Ok(map) = settings.next_state().await else { continue };
        let datacenter = map.and_then(|map| map.data?.remove(DATACENTER_ENTRY));
        let names = datacenter.zip(principal.agent_name());
        let warning = names.and_then(|(datacenter, agent)| mismatch(&datacenter, &agent));
        if warning != logged
            && let Some(text) = &warning
        {
            tracing::warn!("{text}");
        }
        logged = warning;
    }
}

/// Returns the warning for a catalog whose `datacenter` is not the name of its `agent`, or `None` if the names are the same.
fn mismatch(datacenter: &str, agent: &str) -> Option<String> {
    // The catalog ignores case, and white space around the entry.
    let datacenter = datacenter.trim();
    if datacenter.eq_ignore_ascii_case(agent) {
        return None;
    }
    Some(format!(
        "the catalog's datacenter {datacenter:?} works only within this cluster: other clusters must ask for the agent's name, \
         as in ?dc={agent} or SERVICE.service.{agent}.consul"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_datacenter_than_agent_names_the_agent() {
        assert_eq!(mismatch("edge-1", "edge-1"), None);
        assert_eq!(mismatch("Edge-1\n", "edge-1"), None);
        assert!(mismatch("us-east", "edge-1").unwrap().contains("?dc=edge-1"));
    }
}
