//! Warns of a site on standby, and refuses commands that belong at the active site.

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::ConfigMap;
use tiphys_admin::site_record::{self, Role};
use tiphys_core::process::clock;

use super::site::Site;
use crate::failure::Failure;
use crate::output;

/// How long the other site may be silent before a standby counts as having lost contact with it.
const CONTACT_TIMEOUT: SignedDuration = SignedDuration::from_secs(30);

/// Returns the failover status of the control plane `site` if it is on standby. Returns `None` if it is active or has no second
/// site, and for users who may not read its role. Their commands go through a principal, which refuses them on standby.
async fn standby_status(site: &Site) -> Option<site_record::Status> {
    let map = site.api::<ConfigMap>().get_opt(site_record::NAME).await.ok()??;
    if site_record::read(&map)?.role == Role::Active {
        return None;
    }
    Some(site_record::read_status(&map).unwrap_or_default())
}

/// Warns if the site is on standby. Commands that only read call this, because a standby has no agents, and only some of the
/// active site's records.
pub(crate) async fn warn_of_standby(site: &Site) {
    if standby_status(site).await.is_some() {
        output::say("this site is on standby: the active site may answer differently");
    }
}

/// Fails if the control plane `site` is on standby and has recently seen the other site active. On a standby that has not, this
/// only warns that the command reaches no agent before a failover. Commands that change something call this.
pub(crate) async fn check_role(site: &Site) -> Result<(), Failure> {
    let Some(status) = standby_status(site).await else { return Ok(()) };
    let is_seen = status.other_seen.is_some_and(|seen| clock::now().duration_since(seen) < CONTACT_TIMEOUT);
    if is_seen && status.other.is_some_and(|other| other.role == Role::Active) {
        return Err(Failure::new(format!(
            "this site is on standby; {} serves the agents",
            status.other_address
        ))
        .remedy("choose the active site with --principal-context"));
    }
    output::say("this site is on standby: the command has no effect before `tiphys ha promote` here");
    Ok(())
}
