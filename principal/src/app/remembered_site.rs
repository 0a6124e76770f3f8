//! Recovers the failover settings of a principal that was started without `--ha-enabled`, although its site is one of
//! two.

use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::ListParams;
use tiphys_admin::site_record::{self, Role};
use tiphys_core::process::options::Problem;
use tiphys_kube::client::api_message;

use crate::options::SiteSettings;

/// Returns the last known failover settings if a ConfigMap records that this site is one of two. Without them, an
/// operator who forgets `--ha-enabled` could have both sites serve agents. Automatic promotion is off in the result. Returns
/// `None` if there is no such record, and also if reading it fails for any reason.
///
/// # Errors
/// Fails if the record says that this site is the standby, which cannot run without its options.
pub(super) async fn remembered_site(
    client: kube::Client,
    namespace: &str,
) -> Result<Option<SiteSettings>, Problem> {
    let maps: Api<ConfigMap> = Api::namespaced(client, namespace);
    let params = ListParams::default().fields(&format!("metadata.name={}", site_record::NAME));
    // A failure counts as "no record": a principal that may not list ConfigMaps cannot have been one of two sites.
    let found = maps.list(&params).await.map(|found| found.items).unwrap_or_default();
    let Some((map, record)) = found.first().and_then(|map| Some((map, site_record::read(map)?))) else {
        return Ok(None);
    };
    let remedy = format!(
        "set --ha-enabled as before; if the other site is gone for good, delete the ConfigMap {} in namespace {namespace}",
        site_record::NAME
    );
    if record.role == Role::Standby {
        return Err(Problem::new("this site is on standby, but --ha-enabled is not set", remedy));
    }
    // Keeping the role takes the permission to get the ConfigMap, not only to list it.
    if let Err(error) = maps.get_opt(site_record::NAME).await {
        tracing::warn!(
            error = api_message(&error),
            remedy,
            "this site is one of two, but --ha-enabled is not set, and its role cannot be read: do not promote the other site"
        );
        return Ok(None);
    }
    tracing::warn!(
        remedy,
        "this site is one of two, but --ha-enabled is not set; using the last known settings"
    );
    let last = site_record::read_status(map).unwrap_or_default();
    let other = last.other_address.parse().ok();
    Ok(Some(SiteSettings { preferred: record.role, other, auto_promote: None }))
}
