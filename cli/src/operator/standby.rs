//! Warns of a site on standby, and refuses commands that belong at the active site.

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::ConfigMap;
use tiphys_admin::site_record::{self, Role};
use tiphys_core::process::clock;

use crate::failure::Failure;
use crate::operator::Site;
use crate::output;

/// A standby has lost the other site if that has not answered for this long.
const CONTACT: SignedDuration = SignedDuration::from_secs(30);

/// `None` at an active site, and for users who may not read the role: they ask a principal, which refuses on standby.
async fn standby_status(site: &Site) -> Option<site_record::Status> {
    let map = site.api::<ConfigMap>().get_opt(site_record::NAME).await.ok()??;
    (site_record::read(&map)?.role != Role::Active)
        .then(|| site_record::read_status(&map).unwrap_or_default())
}

/// For commands that only read: a standby has no agents, and only some of the active site's records.
pub(crate) async fn warn_of_standby(site: &Site) {
    if standby_status(site).await.is_some() {
        output::say("this site is on standby: the active site may answer differently");
    }
}

/// A command at a standby reaches no agent until it takes over.
pub(crate) async fn check_role(site: &Site) -> Result<(), Failure> {
    let Some(status) = standby_status(site).await else { return Ok(()) };
    let is_seen = status.other_seen.is_some_and(|seen| clock::now().duration_since(seen) < CONTACT);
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
