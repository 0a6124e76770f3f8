//! Reads and writes the ConfigMap with the blocked certificates.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use tiphys_core::process::clock;
use tiphys_core::security::blocklist::Revoked;
use tiphys_model::AgentName;

use super::names;
use super::site::Site;
use super::write::DryRun;
use crate::failure::{Failure, OrFail as _};
use crate::output;

/// Returns the entries of the blocklist with their reasons, or `None` if its ConfigMap does not exist.
pub(crate) async fn read(site: &Site) -> Result<Option<BTreeMap<String, String>>, Failure> {
    let found = site.api::<ConfigMap>().get_opt(names::BLOCKLIST).await;
    let found = found.or_fail(format!("cannot read ConfigMap {}/{}", site.namespace, names::BLOCKLIST))?;
    Ok(found.map(|map| map.data.unwrap_or_default()))
}

/// Changes entries of the ConfigMap, which must exist; `null` removes one. Entries that others add at the same time are kept. In
/// a dry run, the API server only checks the change.
pub(crate) async fn patch(site: &Site, entries: Value, dry_run: DryRun) -> Result<(), Failure> {
    let params = PatchParams { dry_run: dry_run.dry_run, ..PatchParams::default() };
    let patch = Patch::Merge(json!({"data": entries}));
    let written = site.api::<ConfigMap>().patch(names::BLOCKLIST, &params, &patch).await;
    written.map(drop).or_fail(unwritten(site))
}

fn unwritten(site: &Site) -> String {
    format!("cannot write ConfigMap {}/{}", site.namespace, names::BLOCKLIST)
}

/// Returns the keys of the entries for which `is_meant` is true. Keys are parsed before they are compared, because other tools
/// may write a fingerprint in lower case or with colons.
pub(crate) fn keys(entries: &BTreeMap<String, String>, is_meant: impl Fn(&Revoked) -> bool) -> Vec<&str> {
    let keys = entries.keys().map(String::as_str);
    keys.filter(|key| Revoked::parse(key).as_ref().is_some_and(&is_meant)).collect()
}

/// Returns the entries that keep an agent out. Its certificates stay revoked when its name is admitted again.
pub(crate) fn of_agent(agent: &AgentName) -> Vec<Revoked> {
    vec![Revoked::Name(agent.clone()), Revoked::agent_until(agent.clone(), clock::now())]
}

/// Returns true if the blocklist has this name.
pub(crate) async fn is_removed(site: &Site, agent: &AgentName) -> Result<bool, Failure> {
    Ok(read(site)
        .await?
        .is_some_and(|entries| entries.contains_key(&Revoked::Name(agent.clone()).to_string())))
}

/// Takes a name off the blocklist, if it is there. Each command that adds an agent calls this.
pub(crate) async fn admit_name(site: &Site, agent: &AgentName, dry_run: DryRun) -> Result<(), Failure> {
    // People may add agents without the permission to read the list. The principal's refusal names the remedy then.
    if !is_removed(site, agent).await.unwrap_or(false) {
        return Ok(());
    }
    patch(site, json!({Revoked::Name(agent.clone()).to_string(): null}), dry_run).await?;
    let verb = if dry_run.dry_run { "would admit" } else { "admitted" };
    output::finish(&format!(
        "{verb} the removed name {agent} again; its certificates from before stay revoked, but a password or an issuer that \
         the former cluster still has can let that back in"
    ))
}

/// Adds an entry to the blocklist, creates the ConfigMap if it is missing, and tells the user. If the entry exists, only its
/// reason changes, and an empty `reason` keeps the present one. In a dry run, the API server only checks the change.
pub(crate) async fn add(
    revoked: &Revoked,
    reason: &str,
    site: &Site,
    dry_run: DryRun,
) -> Result<(), Failure> {
    let existing = read(site).await?;
    let entry = revoked.to_string();
    if let Some(entries) = &existing
        && let [key, ..] = keys(entries, |known| known == revoked).as_slice()
    {
        let known = entries.get(*key).map(String::as_str).unwrap_or_default();
        if reason.is_empty() || reason == known {
            return output::finish(&format!("{entry} is already on the blocklist"));
        }
        patch(site, json!({*key: reason}), dry_run).await?;
        let verb = if dry_run.dry_run { "would be" } else { "is" };
        return output::finish(&format!(
            "{entry} is already on the blocklist; its reason {verb} changed from {known:?} to {reason:?}"
        ));
    }

    if existing.is_some() {
        patch(site, json!({entry.as_str(): reason}), dry_run).await?;
    } else {
        let mut map = ConfigMap::default();
        map.metadata.name = Some(names::BLOCKLIST.to_owned());
        map.data = Some([(entry.clone(), reason.to_owned())].into());
        let params = PostParams { dry_run: dry_run.dry_run, ..PostParams::default() };
        site.api::<ConfigMap>().create(&params, &map).await.or_fail(unwritten(site))?;
    }
    let verb = if dry_run.dry_run { "would block" } else { "blocked" };
    output::finish(&format!("{verb} {entry}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_entry_is_found_in_any_case() {
        let entries: BTreeMap<String, String> =
            [("ab".repeat(32), String::new()), ("note".into(), String::new())].into();
        let found = |text: &str| keys(&entries, |entry| *entry == Revoked::Certificate(text.repeat(32)));
        assert_eq!(found("AB"), ["ab".repeat(32)]);
        assert!(found("CD").is_empty());
    }
}
