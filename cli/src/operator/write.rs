//! Writes Secrets. A dry run of all comes first, so that usually all are written or none.

mod loss;

use std::collections::BTreeMap;

use clap::{ArgAction, Args};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use kube::api::{DeleteParams, ObjectMeta, PostParams, Preconditions};
use tiphys_kube::private_key;

pub(crate) use self::loss::{BUNDLE, merged};
use super::confirm::Consent;
use super::site::Site;
use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::output;

/// Change nothing.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct DryRun {
    /// Check the changes with the API server and print them, but do not apply them
    #[arg(long, action = ArgAction::Set, default_value = "false")]
    pub(crate) dry_run: bool,
}

/// How a write treats a Secret that exists: it fails, replaces the data, or replaces it but keeps the trusted CAs. Even a
/// replacement is refused if it would drop an entry with a private key, or change the Secret's type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfExists {
    /// Fail, with this remedy.
    Refuse(&'static str),
    /// Replace the Secret's data, and keep its labels and annotations.
    Replace,
    /// Replace the Secret's data like `Replace`, but keep the CAs in its `ca.crt`, if it has one.
    Extend,
}

/// Builds a Secret of the type `kind` with these entries.
pub(crate) fn secret<const N: usize>(name: &str, kind: &str, data: [(&str, &[u8]); N]) -> Secret {
    let data = data.map(|(key, value)| (key.to_owned(), ByteString(value.to_vec())));
    Secret {
        metadata: ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() },
        type_: Some(kind.to_owned()),
        data: Some(data.into()),
        ..Secret::default()
    }
}

pub(crate) const TLS: &str = "kubernetes.io/tls";
pub(crate) const OPAQUE: &str = "Opaque";

/// Reads a Secret in the namespace of `site`, or returns `None` if it does not exist.
pub(crate) async fn read(site: &Site, name: &str) -> Result<Option<Secret>, Failure> {
    let found = site.api::<Secret>().get_opt(name).await;
    found.or_fail(format!("cannot read Secret {}/{name} at {}", site.namespace, site.server))
}

/// Reads a Secret that must exist. `remedy` is the advice if it does not.
pub(crate) async fn read_existing(site: &Site, name: &str, remedy: &str) -> Result<Secret, Failure> {
    let missing = format!("there is no Secret {}/{name}", site.namespace);
    read(site, name).await?.or_fail(missing).remedy(remedy)
}

/// Deletes a Secret after the user's confirmation. For the question, `what` names the Secret's content, and `loss` describes
/// the consequence of deleting it. A dry run neither asks nor deletes, and only prints which Secret would be deleted.
pub(crate) async fn delete(
    site: &Site,
    found: Secret,
    what: &str,
    loss: &str,
    consent: Consent,
    dry_run: DryRun,
) -> Result<(), Failure> {
    if !dry_run.dry_run {
        let at = format!("{}/{} at {}", site.namespace, found.name_any(), site.server);
        consent.obtain(&format!("this deletes {what} in Secret {at}: {loss}")).await?;
    }
    remove(site, &found, dry_run).await
}

/// Deletes a Secret without asking for confirmation, and tells the user. A dry run only prints which Secret would be deleted, and
/// sends no request.
pub(crate) async fn remove(site: &Site, found: &Secret, dry_run: DryRun) -> Result<(), Failure> {
    let at = format!("{}/{}", site.namespace, found.name_any());
    if dry_run.dry_run {
        return output::finish(&format!("would delete Secret {at}"));
    }
    // Do not delete a new Secret that was created in the meantime.
    let only = Preconditions { uid: found.uid(), ..Preconditions::default() };
    let params = DeleteParams::default().preconditions(only);
    let deleted = site.api::<Secret>().delete(&found.name_any(), &params).await;
    deleted.or_fail(format!("cannot delete Secret {at}"))?;
    output::finish(&format!("deleted Secret {at}"))
}

/// Checks with a dry run that [`all`] could write these Secrets, so that a slow key generation is not wasted.
///
/// # Errors
/// The errors are those of [`all`].
pub(crate) async fn check(site: &Site, secrets: Vec<(Secret, IfExists)>) -> Result<(), Failure> {
    planned(site, secrets).await.map(drop)
}

/// Plans the write of each Secret, and tries all plans in a dry run at the API server. Returns the plans, and writes nothing.
async fn planned(site: &Site, secrets: Vec<(Secret, IfExists)>) -> Result<Vec<Plan>, Failure> {
    let mut plans = Vec::with_capacity(secrets.len());
    for (secret, if_exists) in secrets {
        plans.push(Plan::new(site, secret, if_exists).await?);
    }
    for plan in &plans {
        plan.carry_out(site, DryRun { dry_run: true }).await?;
    }
    Ok(plans)
}

/// Tries all Secrets in a dry run at the API server, then writes them one by one, and prints a line for each. With `dry_run`,
/// nothing is written, and the lines say which Secrets would be. After a failed write, the earlier ones stay.
///
/// # Errors
/// A Secret exists and must not be replaced, a private key would be lost, or an API server rejects a Secret.
pub(crate) async fn all(
    site: &Site,
    secrets: Vec<(Secret, IfExists)>,
    dry_run: DryRun,
) -> Result<(), Failure> {
    let plans = planned(site, secrets).await?;
    for (done, plan) in plans.iter().enumerate() {
        if !dry_run.dry_run {
            plan.carry_out(site, dry_run).await.map_err(|failure| match done {
                0 => failure,
                _ => failure.after(&format!("{done} of {} Secrets were written", plans.len())),
            })?;
        }
        output::say(&plan.message(dry_run.dry_run));
        for remark in &plan.remarks {
            output::say(&format!("  {remark}"));
        }
    }
    Ok(())
}

/// The write of one Secret, as decided from the Secret that exists.
struct Plan {
    secret: Secret,
    /// Namespace and name of the Secret.
    at: String,
    /// Whether a Secret of this name exists, and is replaced.
    replaces: bool,
    /// Notes for the user about entries and CAs that are dropped or kept.
    remarks: Vec<String>,
}

impl Plan {
    /// Decides how `secret` is written. A replacement keeps the metadata of the existing Secret.
    ///
    /// # Errors
    /// The Secret exists, and `if_exists` refuses that, it has a private key that would be lost, or it has another type.
    async fn new(site: &Site, mut secret: Secret, if_exists: IfExists) -> Result<Self, Failure> {
        let name = secret.name_any();
        let at = format!("{}/{name}", site.namespace);
        let Some(existing) = read(site, &name).await? else {
            return Ok(Self { secret, at, replaces: false, remarks: Vec::new() });
        };
        if let IfExists::Refuse(hint) = if_exists {
            return Err(Failure::new(format!("Secret {at} exists already")).remedy(hint));
        }

        let Site { namespace, server, .. } = site;
        let old = existing.data.unwrap_or_default();
        let new = secret.data.get_or_insert_default();
        if let Some(entry) = private_key::missing_private_key(&old, new) {
            return Err(Failure::new(format!(
                "Secret {at} at {server} holds a private key, {entry}, which would be lost"
            ))
            .remedy("the Secret belongs to a control plane: choose another cluster or namespace"));
        }
        let mut remarks = if if_exists == IfExists::Extend { loss::extend(&old, new) } else { Vec::new() };
        remarks.extend(loss::dropped(&old, new));

        let old_type = existing.type_.as_deref().unwrap_or(OPAQUE);
        let new_type = secret.type_.as_deref().unwrap_or(OPAQUE);
        if old_type != new_type {
            return Err(Failure::new(format!(
                "Secret {at} has the type {old_type} instead of {new_type}, and a type cannot be changed"
            ))
            .remedy(format!(
                "if its content is not needed, delete it at {server} first: kubectl -n {namespace} delete secret {name}"
            )));
        }

        let wanted = secret.metadata;
        secret.metadata = ObjectMeta {
            name: Some(name),
            resource_version: existing.metadata.resource_version,
            labels: joined(existing.metadata.labels, wanted.labels),
            annotations: joined(existing.metadata.annotations, wanted.annotations),
            owner_references: existing.metadata.owner_references,
            finalizers: existing.metadata.finalizers,
            ..ObjectMeta::default()
        };
        Ok(Self { secret, at, replaces: true, remarks })
    }

    async fn carry_out(&self, site: &Site, DryRun { dry_run }: DryRun) -> Result<(), Failure> {
        let api = site.api::<Secret>();
        let params = PostParams { dry_run, ..PostParams::default() };
        let written = if self.replaces {
            api.replace(&self.secret.name_any(), &params, &self.secret).await
        } else {
            api.create(&params, &self.secret).await
        };
        written.map(drop).or_fail(format!("cannot write Secret {}", self.at))
    }

    fn message(&self, dry_run: bool) -> String {
        let verb = match (dry_run, self.replaces) {
            (true, true) => "would replace",
            (true, false) => "would create",
            (false, true) => "replaced",
            (false, false) => "created",
        };
        let keys: Vec<&str> = self.secret.data.iter().flatten().map(|(key, _)| key.as_str()).collect();
        let kind = self.secret.type_.as_deref().unwrap_or(OPAQUE);
        format!("{verb} Secret {} ({kind}: {})", self.at, keys.join(", "))
    }
}

type Texts = Option<BTreeMap<String, String>>;

/// Merges the labels or annotations of an existing Secret with the wanted ones, which win. Returns `None` if both are empty.
fn joined(existing: Texts, wanted: Texts) -> Texts {
    let mut all = existing.unwrap_or_default();
    all.extend(wanted.unwrap_or_default());
    (!all.is_empty()).then_some(all)
}
