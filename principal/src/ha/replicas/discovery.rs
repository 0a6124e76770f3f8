//! Finds the other principals by their Leases.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::Api;
use kube::api::{DeleteParams, ObjectMeta, PostParams, Preconditions};
use parking_lot::Mutex;
use tiphys_admin::principal_lease::{
    self, ADDRESS, AGENTS, EXPIRY, IDENTITY, LABEL, MOVE_PREFIX, NAME_PREFIX, OPTIONS, RENEWAL,
};
use tiphys_core::process::readiness::Condition;
use tiphys_core::process::{clock, tasks};
use tiphys_core::security::token::PrincipalToken;
use tiphys_kube::client::{is_conflict, is_forbidden, is_not_found};
use tiphys_kube::reflector::{Change, ReadStatus, Reflector, Select};
use tiphys_model::AgentName;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::{Identity, link};
use crate::servers::Principal;

/// How often the principal looks for expired Leases of other principals, to delete them.
const CLEANUP: Duration = Duration::from_secs(30);
/// How often a principal that is not ready yet checks whether discovery is complete.
const READINESS_CHECK: Duration = Duration::from_millis(100);

/// Publishes this principal's Lease, and follows those of the others.
pub(super) struct Discovery {
    leases: Api<Lease>,
    identity: Identity,
    own_name: String,
    started: Timestamp,
    /// The time since which every renewal of this principal's Lease has succeeded. It is `None` before the first renewal, and if
    /// the last one failed.
    renewing_since: Mutex<Option<Instant>>,
    principal: Arc<Principal>,
    /// This becomes ready once this principal's Lease is written and the signatures of all other Leases are verified.
    /// It stays ready despite later problems, because those may be another principal's fault.
    readiness: Condition,
}

/// Another principal's Lease, as it was last seen.
struct PeerLease {
    /// The other principal's identity, or `None` if it is not signed with this principal's JWT signing key.
    identity: Option<Identity>,
    renewed: Option<MicroTime>,
    /// When this principal saw the last renewal. Expiry is measured from this, because the other principal's clock may
    /// differ.
    seen: Instant,
    resource_version: Option<String>,
    /// The task with the connection to the other principal, which ends when this is dropped.
    _link: Option<AbortOnDropHandle<()>>,
}

impl Discovery {
    pub(super) fn new(leases: Api<Lease>, identity: Identity, principal: Arc<Principal>) -> Self {
        let own_name = lease_name(identity.address);
        let readiness = principal.readiness.condition("other principals", "the own lease is not written yet");
        let started = clock::now();
        Self { leases, identity, own_name, started, renewing_since: Mutex::default(), principal, readiness }
    }

    pub(super) fn own_lease(&self) -> &str {
        &self.own_name
    }

    /// Renews this principal's Lease at an interval, and signs it anew when the JWT signing key is rotated. Of several
    /// failures in a row, only the first is logged. Never returns.
    pub(super) async fn publish(&self) {
        let mut version = None;
        let mut has_failed = false;
        let mut rotations = self.principal.issuer.rotations();
        let mut lease = self.lease();
        loop {
            if rotations.has_changed().unwrap_or(false) {
                rotations.borrow_and_update();
                lease = self.lease();
            }
            match self.renew(lease.clone(), version.take()).await {
                Ok(written) => {
                    version = written;
                    has_failed = false;
                    self.renewing_since.lock().get_or_insert_with(Instant::now);
                }
                Err(error) => {
                    *self.renewing_since.lock() = None;
                    if !has_failed {
                        has_failed = true;
                        let remedy = if is_forbidden(&error) {
                            "; it needs permission to create and update leases"
                        } else {
                            "; retrying"
                        };
                        tracing::warn!(
                            %error, "cannot write the lease by which other principals find this one{remedy}"
                        );
                    }
                }
            }
            tokio::time::sleep(RENEWAL).await;
        }
    }

    /// Builds this principal's Lease, with its signed identity, its address and its options as annotations.
    fn lease(&self) -> Lease {
        let text = serde_json::to_string(&self.identity).unwrap_or_default();
        let signed =
            self.principal.issuer.issue_for_principals(PrincipalToken::Identity, &text, clock::now());
        let signed = signed
            .inspect_err(|error| tracing::error!(%error, "other principals cannot find this one"))
            .unwrap_or_default();
        let options = serde_json::to_string(&self.principal.shared_options).unwrap_or_default();
        let annotations =
            [(IDENTITY, signed), (ADDRESS, self.identity.address.to_string()), (OPTIONS, options)];
        Lease {
            metadata: ObjectMeta {
                name: Some(self.own_name.clone()),
                labels: Some([(LABEL.to_owned(), "true".to_owned())].into()),
                annotations: Some(annotations.map(|(key, value)| (key.to_owned(), value)).into()),
                ..ObjectMeta::default()
            },
            spec: Some(LeaseSpec {
                holder_identity: Some(self.identity.name.clone()),
                acquire_time: Some(MicroTime(self.started)),
                lease_duration_seconds: i32::try_from(EXPIRY.as_secs()).ok(),
                ..LeaseSpec::default()
            }),
        }
    }

    /// Writes the Lease with the present time and number of agents, and returns its new resource version. `version` is
    /// the resource version from the last renewal; without one, the Lease is created.
    async fn renew(&self, mut lease: Lease, version: Option<String>) -> kube::Result<Option<String>> {
        if let Some(spec) = &mut lease.spec {
            spec.renew_time = Some(MicroTime(clock::now()));
        }
        let agents = self.principal.agents.connected().to_string();
        lease.metadata.annotations.get_or_insert_default().insert(AGENTS.to_owned(), agents);
        lease.metadata.resource_version = version;
        match self.write(&lease).await {
            // The Lease was deleted, was changed by somebody else, or is left from an earlier process with this
            // address.
            Err(error) if is_not_found(&error) || is_conflict(&error) => {
                let existing = self.leases.get_opt(&self.own_name).await?;
                lease.metadata.resource_version = existing.and_then(|lease| lease.metadata.resource_version);
                self.write(&lease).await
            }
            written => written,
        }
    }

    async fn write(&self, lease: &Lease) -> kube::Result<Option<String>> {
        let written = match lease.metadata.resource_version {
            None => self.leases.create(&PostParams::default(), lease).await?,
            Some(_) => self.leases.replace(&self.own_name, &PostParams::default(), lease).await?,
        };
        Ok(written.metadata.resource_version)
    }

    /// Watches the Leases, and keeps a connection to each other principal. It also deletes expired Leases, and reports
    /// readiness. Never returns.
    pub(super) async fn follow(&self) {
        let status = ReadStatus::default();
        let mut leases = Reflector::new(self.leases.clone(), Select::Labels(LABEL), Some)
            .warning("other principals are not found")
            .reporting_to(&status);
        let mut known: BTreeMap<String, PeerLease> = BTreeMap::new();
        let mut cleanup = tokio::time::interval(CLEANUP);
        let mut readiness = tokio::time::interval(READINESS_CHECK);
        loop {
            let changes = tokio::select! {
                biased;
                changes = leases.changed() => changes.unwrap_or_default(),
                _ = cleanup.tick() => {
                    self.delete_expired(&known).await;
                    continue;
                }
                _ = readiness.tick(), if !self.readiness.is_ready() => {
                    if status.is_read() {
                        self.check_readiness(&known);
                    }
                    continue;
                }
            };
            for Change { name, new, .. } in changes {
                match new {
                    Some(lease) => self.apply(&mut known, &lease),
                    None => {
                        known.remove(&name);
                    }
                }
            }
            // This count stays fresh even if all others hang, because each renewal of this principal's own Lease gets
            // here, too.
            let running = known.values().filter(|known| known.seen.elapsed() < 3 * RENEWAL);
            self.principal.agents.set_running_principals(running.count());
        }
    }

    /// Handles a new or changed Lease. It carries out the moves of agents that the Lease requests, and notes its
    /// renewal. For a principal that is new or has a new identity, it opens a connection if the signature is valid, and
    /// compares the options.
    fn apply(&self, known: &mut BTreeMap<String, PeerLease>, lease: &Lease) {
        let name = lease.metadata.name.clone().unwrap_or_default();
        let signed =
            lease.metadata.annotations.as_ref().and_then(|annotations| annotations.get(IDENTITY)).cloned();
        let Some(signed) = signed else { return };
        let identity = self.read_identity(&signed);
        if let Some(identity) = &identity {
            self.move_agents(lease, identity.address);
        }
        if name == self.own_name {
            return;
        }

        let renewed = lease.spec.as_ref().and_then(|spec| spec.renew_time.clone());
        let resource_version = lease.metadata.resource_version.clone();
        if let Some(known) = known.get_mut(&name).filter(|known| known.identity == identity) {
            if known.renewed != renewed {
                known.seen = Instant::now();
            }
            known.renewed = renewed;
            known.resource_version = resource_version;
            return;
        }

        let link = identity.clone().map(|identity| {
            tracing::info!(principal = identity.name, address = %identity.address, "found another principal");
            AbortOnDropHandle::new(tasks::spawn(link::run(identity, Arc::clone(&self.principal))))
        });
        if link.is_none() {
            tracing::warn!(
                lease = name,
                "ignoring another principal: all principals of a control plane need the same JWT signing key"
            );
        }
        self.compare_options(lease);
        known.insert(
            name,
            PeerLease { identity, renewed, seen: Instant::now(), resource_version, _link: link },
        );
    }

    /// Warns if another principal's Lease shows different options than this principal has. It stays ready nevertheless,
    /// because otherwise no rolling update could change an option.
    fn compare_options(&self, lease: &Lease) {
        let other = principal_lease::Principal::new(lease, clock::now());
        let Some(options) = principal_lease::differences(&self.principal.shared_options, &other.options)
        else {
            return;
        };
        let warning = format!(
            "this principal and the one at {} have different options, so agents are served differently: {options}",
            other.address
        );
        tracing::warn!("{warning}");
        self.principal.agents.recent_errors.record(None, &warning);
    }

    /// Carries out the operators' requests, which are annotations of this Lease, to move agents to the principal at
    /// `to`.
    fn move_agents(&self, lease: &Lease, to: SocketAddr) {
        for (key, request_id) in lease.metadata.annotations.iter().flatten() {
            if let Some(Ok(agent)) = key.strip_prefix(MOVE_PREFIX).map(AgentName::new) {
                self.principal.agents.move_to(&agent, &to.to_string(), request_id);
            }
        }
    }

    /// Reports readiness once this principal's Lease is written, and no other Lease is signed with a different JWT
    /// signing key.
    fn check_readiness(&self, known: &BTreeMap<String, PeerLease>) {
        if self.renewing_since.lock().is_none() {
            return;
        }
        match known.iter().find(|(_, known)| known.identity.is_none()) {
            None => self.readiness.ready(),
            Some((lease, _)) if !self.readiness.is_ready() => self.readiness.not_ready(format!(
                "the principal of lease {lease} has another JWT signing key, or has ended less than {EXPIRY:?} ago"
            )),
            Some(_) => {}
        }
    }

    fn read_identity(&self, signed: &str) -> Option<Identity> {
        let issuer = &self.principal.issuer;
        let subject = issuer.verify_of_principal(PrincipalToken::Identity, signed, clock::now());
        serde_json::from_str(&subject.ok()?).ok()
    }

    /// Deletes the Leases whose renewal this principal has not seen for [`EXPIRY`], unless they have changed meanwhile.
    /// It deletes none unless all renewals of its own Lease have succeeded for that long.
    async fn delete_expired(&self, known: &BTreeMap<String, PeerLease>) {
        // This principal must have reached the API server for all that time. Otherwise the others could not renew
        // either.
        if self.renewing_since.lock().is_none_or(|since| since.elapsed() < EXPIRY) {
            return;
        }
        for (name, known) in known.iter().filter(|(_, known)| known.seen.elapsed() > EXPIRY) {
            let preconditions = Preconditions { resource_version: known.resource_version.clone(), uid: None };
            let params = DeleteParams { preconditions: Some(preconditions), ..DeleteParams::default() };
            match self.leases.delete(name, &params).await {
                Ok(_) => tracing::info!(lease = name, "deleted the lease of a principal that is gone"),
                Err(error) => tracing::debug!(lease = name, %error, "cannot delete an expired lease"),
            }
        }
    }
}

fn lease_name(address: SocketAddr) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' };
    let ip: String = address.ip().to_string().chars().map(plain).collect();
    format!("{NAME_PREFIX}{}-{}", ip.trim_matches('-'), address.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_name_is_derived_from_address() {
        for (address, name) in [
            ("10.1.0.4:8005", "tiphys-principal-10-1-0-4-8005"),
            ("[::1]:8005", "tiphys-principal-1-8005"),
            ("[fd00::a]:1", "tiphys-principal-fd00--a-1"),
        ] {
            assert_eq!(lease_name(address.parse().unwrap()), name);
        }
    }
}
