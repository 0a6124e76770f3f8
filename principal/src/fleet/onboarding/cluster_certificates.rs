//! Watches Argo CD's client certificates in the cluster Secrets of agents, and renews those that Tiphys has issued. A label
//! on a Secret turns the renewal on or off regardless of the certificate's origin.
//!
//! Every principal does this. Each reads a Secret again before it renews the certificate, and only the first of several
//! simultaneous writes succeeds.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, PostParams};
use kube::{Client, ResourceExt as _};
use parking_lot::Mutex;
use tiphys_core::process::clock;
use tiphys_core::security::pki::{self, Ca, Certificate, Purpose, Usage};
use tiphys_core::security::tls::{ClientTls, Policy, TlsCredentials, Validity};
use tiphys_kube::client::{is_conflict, is_not_found};
use tiphys_kube::cluster_secret::{self, Cluster};
use tiphys_kube::reflector::{Change, Reflector, Select};
use tiphys_model::AgentName;
use tiphys_model::argocd::label;
use tokio_util::sync::CancellationToken;

use super::authority::Authority;
use super::refusal::Refusal;
use crate::earlier_releases;

/// The renewal times are checked at least this often, because the system clock may change.
const MAX_SLEEP: Duration = Duration::from_secs(3600);
/// Shortest delay before a failed renewal is tried again.
const MIN_RETRY: Duration = Duration::from_secs(5);

/// Tracks when Argo CD's client certificates in cluster Secrets expire, and renews them. Clones share their state.
#[derive(Clone)]
pub(crate) struct ClusterCertificates {
    secrets: Api<Secret>,
    /// The times of each certificate, by the name of its Secret.
    known: Arc<Mutex<BTreeMap<String, CertificateTimes>>>,
}

/// When the certificate in a cluster Secret expires, and when it is renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct CertificateTimes {
    expiry: Timestamp,
    /// From this time on, it is reported as a problem that the certificate has not been renewed.
    overdue_at: Timestamp,
    /// When the principal renews the certificate or, after an attempt, tries again. It is `None` if the principal only watches
    /// the certificate's expiry.
    renew_at: Option<Timestamp>,
}

/// The CA, as it was read for one round of renewals.
struct Signer {
    ca: Ca,
    /// The CA certificates, in PEM, one of which must have signed a certificate that is renewed.
    trusted: String,
}

impl Signer {
    async fn read(authority: &Authority) -> Result<Self, Refusal> {
        let ca = authority.read_ca().await?;
        let trusted = authority.read_bundle().await?;
        Ok(Self { ca, trusted })
    }
}

impl CertificateTimes {
    fn is_due(&self, now: Timestamp) -> bool {
        self.renew_at.is_some_and(|time| time <= now)
    }
}

impl ClusterCertificates {
    pub(crate) fn new(client: Client, namespace: &str) -> Self {
        Self { secrets: Api::namespaced(client, namespace), known: Arc::default() }
    }

    /// Returns the earliest times at which one of the certificates expires, and at which one is overdue for renewal.
    pub(crate) fn validity(&self) -> Validity {
        let known = self.known.lock();
        Validity {
            certificate: known.values().map(|times| times.expiry).min(),
            due: known.values().map(|times| times.overdue_at).min(),
            ..Validity::default()
        }
    }

    /// Watches and renews the certificates until `cancel`. Without `authority`, they are only watched.
    pub(crate) async fn run(self, authority: Option<Arc<Authority>>, cancel: CancellationToken) {
        cancel.run_until_cancelled(self.follow(authority.as_deref())).await;
    }

    /// Keeps the known times up to date with the cluster Secrets, and wakes up whenever a certificate has to be renewed.
    async fn follow(&self, authority: Option<&Authority>) {
        let lifetime = authority.map(|authority| authority.config.lifetime);
        let labels = format!("{}=cluster", label::SECRET_TYPE);
        let read = |secret| read(&secret, lifetime);
        let mut secrets = Reflector::new(self.secrets.clone(), Select::Labels(&labels), read)
            .warning("the certificates in cluster Secrets are not renewed");
        loop {
            let next_renewal = self.known.lock().values().filter_map(|times| times.renew_at).min();
            let delay = next_renewal.map_or(MAX_SLEEP, |next| clock::until(next).min(MAX_SLEEP));
            tokio::select! {
                biased;
                changes = secrets.changed() => {
                    let mut known = self.known.lock();
                    for Change { name, new, .. } in changes.unwrap_or_default() {
                        match new {
                            Some(times) => known.insert(name, times),
                            None => known.remove(&name),
                        };
                    }
                }
                () = tokio::time::sleep(delay) => if let Some(authority) = authority {
                    self.renew_due(authority).await;
                }
            }
        }
    }

    /// Renews each certificate whose time has come, and schedules another attempt in case that has no effect.
    async fn renew_due(&self, authority: &Authority) {
        let now = clock::now();
        let mut due = self.known.lock().clone();
        due.retain(|_, times| times.is_due(now));
        if due.is_empty() {
            return;
        }

        let signer = Signer::read(authority).await;
        if let Err(refusal) = &signer {
            tracing::warn!(secrets = due.len(), reason = %refusal, "certificates in cluster Secrets cannot be renewed");
        }

        let retry_delay = (authority.config.lifetime / 100).clamp(MIN_RETRY, MAX_SLEEP);
        for (name, times) in due {
            if let Ok(signer) = &signer {
                let outcome = self.renew(&name, signer, authority).await;
                let was_needless = matches!(outcome, Ok(false));
                if !was_needless {
                    authority.count("cluster", &outcome);
                }
                if let Err(refusal) = outcome {
                    tracing::warn!(secret = name, end = %times.expiry, reason = %refusal, "the certificate in a cluster Secret cannot be renewed");
                }
            }
            // After a renewal, the watch replaces this time with that of the new certificate.
            if let Some(times) = self.known.lock().get_mut(&name) {
                times.renew_at = clock::now().checked_add(retry_delay).ok();
            }
        }
    }

    /// Reads a cluster Secret again, and replaces its certificate if that is still due. Returns true if it did, and false
    /// if there was nothing to do: another principal was faster, for example, or the CA expires no later than the certificate.
    /// Fails unless the present certificate already gives access to the agent's cluster.
    async fn renew(&self, name: &str, signer: &Signer, authority: &Authority) -> Result<bool, Refusal> {
        let Some(mut secret) = self.secrets.get_opt(name).await? else { return Ok(false) };
        let Some(times) = read(&secret, Some(authority.config.lifetime)) else { return Ok(false) };
        if !times.is_due(clock::now()) {
            return Ok(false);
        }
        let Some(agent) = cluster_secret::agent(&secret) else { return Ok(false) };
        let Ok(mut cluster) = Cluster::read(&secret) else { return Ok(false) };
        if !gives_access(&cluster, &agent, &signer.trusted, clock::now()) {
            return Err(Refusal::NoAccess);
        }

        let issued = authority.issue_for_argo_cd(&signer.ca, &agent).map_err(Refusal::Request)?;
        let end = issued.validity().certificate.unwrap_or(times.expiry);
        if end <= times.expiry && !lacks_intermediates(&cluster) {
            // The CA expires first, so a new certificate would last no longer. The CA's expiry is reported elsewhere.
            return Ok(false);
        }

        set_renewed(&mut cluster, issued, &signer.trusted);
        cluster.write_to(&mut secret);
        match self.secrets.replace(name, &PostParams::default(), &secret).await {
            Ok(_) => {
                tracing::info!(%agent, secret = name, %end, "Argo CD's certificate for the cluster renewed");
                Ok(true)
            }
            // Another principal or a user was first, and the watch reports the result.
            Err(error) if is_not_found(&error) || is_conflict(&error) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

/// Puts a renewed certificate into a cluster Secret. The Secret's CAs for the resource proxy stay, because the proxy's
/// certificate may come from another CA. Those that have a renewal in `trusted` are replaced by it, because Argo CD refuses
/// a CA that has expired.
fn set_renewed(cluster: &mut Cluster, issued: TlsCredentials, trusted: &str) {
    let proxy_cas = cluster.tls_part("caData").unwrap_or_default();
    let chain = pki::whole_chain(&issued.chain, &proxy_cas);
    cluster.set_certificate(&TlsCredentials { chain, ..issued });
    if let Some(renewed) = pki::with_renewed_cas(&proxy_cas, trusted.as_bytes()) {
        cluster.set_ca(&renewed);
    }
}

/// Returns the certificate in a cluster Secret with its intermediate CAs, including those that are only among the Secret's CAs.
fn whole_chain(cluster: &Cluster) -> Vec<u8> {
    let part = |field| cluster.tls_part(field).unwrap_or_default();
    pki::whole_chain(&part("certData"), &part("caData"))
}

/// Returns true if Argo CD presents its certificate without an intermediate CA that has signed it. The resource proxy refuses
/// such a certificate as soon as that CA is renewed.
fn lacks_intermediates(cluster: &Cluster) -> bool {
    cluster.tls_part("certData").is_some_and(|chain| chain != whole_chain(cluster))
}

/// Returns true if the certificate in a cluster Secret already gives access to the agent's cluster: a trusted CA has signed
/// it for this agent and this purpose, and the Secret has its key. It may have expired, so that it can still be renewed.
///
/// Some of Argo CD's users may create cluster Secrets, and a renewal must not hand them another agent's cluster.
fn gives_access(cluster: &Cluster, agent: &AgentName, trusted: &str, now: Timestamp) -> bool {
    let key = cluster.tls_part("keyData").unwrap_or_default();
    let material = TlsCredentials::new(whole_chain(cluster), key, trusted);
    let is_signed = pki::verify_despite_expiry(&material.chain, &material.ca, Usage::Client, now).is_some();
    let is_of_agent = cluster.certificate().is_some_and(|certificate| {
        certificate.common_name.as_deref() == Some(agent.as_str())
            && certificate.check_purpose(Purpose::Cluster).is_ok()
    });
    // Building a TLS client fails unless the key belongs to the certificate.
    is_signed && is_of_agent && ClientTls::new(&material, Policy::default()).is_ok()
}

/// Returns the times of the client certificate in a cluster Secret, or `None` if it has none or belongs to no agent.
///
/// `lifetime` is that of the certificates which this principal issues. If it is `None`, the principal renews none. Otherwise
/// the Secret's label for renewal decides, and without that label only certificates that ask for it are renewed.
fn read(secret: &Secret, lifetime: Option<Duration>) -> Option<CertificateTimes> {
    let agent = cluster_secret::agent(secret)?;
    let cluster = Cluster::read(secret).ok()?;
    let certificate = cluster.certificate()?;
    let is_renewed = lifetime.is_some_and(|lifetime| match secret.labels().get(label::RENEW) {
        Some(value) => value == "true",
        None => asks_for_renewal(&certificate, &agent, lifetime),
    });
    let time = if lacks_intermediates(&cluster) { certificate.not_before } else { certificate.renew_at() };
    let renew_at = is_renewed.then_some(time);
    Some(CertificateTimes { expiry: certificate.not_after, overdue_at: certificate.due(), renew_at })
}

/// Returns true if a principal or a command has issued this certificate for this agent, and has marked it for renewal. The shared
/// certificate of self-registration names no agent, and is renewed in its own Secret.
///
/// The mark for that is in the certificate itself, because Argo CD's users replace the labels and annotations of a Secret.
fn asks_for_renewal(certificate: &Certificate, agent: &AgentName, lifetime: Duration) -> bool {
    let is_of_agent = certificate.common_name.as_deref() == Some(agent.as_str());
    (is_of_agent && certificate.is_renewed_by_principal())
        || earlier_releases::is_unmarked_join_certificate(certificate, agent, lifetime)
}

#[cfg(test)]
mod tests {
    use tiphys_core::security::pki::PurposeMark;

    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    /// The time of the renewal in a Secret with these labels.
    fn renew_at(lifetime: Duration, mark: Option<PurposeMark>, labels: &[(&str, &str)]) -> Option<Timestamp> {
        let ca = Ca::generate("root", now(), 1000 * DAY).unwrap();
        let uris: Vec<String> = mark.iter().map(PurposeMark::to_string).collect();
        let material = ca.issue_client("edge-1", &uris, now(), lifetime).unwrap();
        let agent = AgentName::new("edge-1").unwrap();
        let server = cluster_secret::server("proxy:9090", &agent);
        let mut secret = Cluster::new(&agent, server, &material).into_secret(&agent, BTreeMap::new());
        let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        secret.metadata.labels = Some(labels.collect());
        let known = read(&secret, Some(90 * DAY)).unwrap();
        assert_eq!((secret.name_any().as_str(), known.expiry), ("cluster-edge-1", now() + lifetime));
        known.renew_at
    }

    fn now() -> Timestamp {
        Timestamp::UNIX_EPOCH + 10 * DAY
    }

    const AGENT: (&str, &str) = (label::AGENT_NAME, "edge-1");

    #[test]
    fn only_marked_or_labelled_certificates_are_renewed() {
        let due = Some(Timestamp::UNIX_EPOCH + 70 * DAY);
        let created = Some(Purpose::Cluster.since(now()));
        let joined = created.map(PurposeMark::renewed_by_principal);
        assert_eq!(renew_at(90 * DAY, joined, &[AGENT]), due);
        assert_eq!(renew_at(90 * DAY, joined, &[AGENT, (label::RENEW, "false")]), None);
        assert_eq!(renew_at(90 * DAY, created, &[AGENT]), None, "`agent create` of c79e909e issued it");
        assert_eq!(renew_at(90 * DAY, created, &[AGENT, (label::RENEW, "true")]), due);
        assert_eq!(renew_at(90 * DAY, None, &[AGENT]), due, "an earlier release issued it");
        assert_eq!(renew_at(180 * DAY, None, &[AGENT]), None);
    }

    #[test]
    fn only_a_certificate_with_access_is_renewed() {
        let [ca, other] = ["root", "other"].map(|name| Ca::generate(name, now(), 100 * DAY).unwrap());
        let agent = AgentName::new("edge-1").unwrap();
        let issue = |ca: &Ca, name, purpose: Purpose| {
            ca.issue_client(name, &[purpose.since(now()).to_string()], now(), DAY).unwrap()
        };
        let own = issue(&ca, "edge-1", Purpose::Cluster);
        let without_key = TlsCredentials { key: issue(&ca, "edge-1", Purpose::Cluster).key, ..own.clone() };
        for (material, has_access) in [
            (own, true),
            (without_key, false),
            (issue(&other, "edge-1", Purpose::Cluster), false),
            (issue(&ca, "edge-2", Purpose::Cluster), false),
            (issue(&ca, "edge-1", Purpose::Agent), false),
        ] {
            let cluster = Cluster::new(&agent, "https://proxy:9090".to_owned(), &material);
            assert_eq!(gives_access(&cluster, &agent, ca.certificate_pem(), now()), has_access);
        }
    }

    #[test]
    fn certificate_without_its_intermediate_is_renewed_at_once() {
        let root = Ca::generate("root", now(), 100 * DAY).unwrap();
        let [old, new] = [90, 91].map(|days| root.issue_intermediate("signer", now(), days * DAY).unwrap());
        let bundle = |signer: &Ca| [root.certificate_pem(), signer.certificate_pem()].concat();
        let mark = Purpose::Cluster.since(now()).renewed_by_principal().to_string();
        let issue = |signer: &Ca| signer.issue_client("edge-1", &[&mark], now(), 30 * DAY).unwrap();
        let agent = AgentName::new("edge-1").unwrap();
        let is_due = |cluster: &Cluster| {
            let secret = cluster.clone().into_secret(&agent, BTreeMap::new());
            read(&secret, Some(90 * DAY)).unwrap().is_due(now())
        };

        let issued = issue(&old);
        let bare = TlsCredentials::new(issued.leaf().unwrap().unwrap().to_pem(), issued.key, bundle(&old));
        let mut cluster = Cluster::new(&agent, "https://proxy:9090".to_owned(), &bare);
        assert!(is_due(&cluster) && gives_access(&cluster, &agent, &bundle(&new), now()));
        set_renewed(&mut cluster, issue(&new), &bundle(&new));
        assert!(!is_due(&cluster));
    }

    #[test]
    fn renewal_passes_renewed_ca_to_argo_cd() {
        let old = Ca::generate("root", now(), 10 * DAY).unwrap();
        let renewed = old.with_validity(now(), 100 * DAY).unwrap();
        let issue = |ca: &Ca| ca.issue_client::<&str>("edge-1", &[], now(), DAY).unwrap();
        let agent = AgentName::new("edge-1").unwrap();
        let mut cluster = Cluster::new(&agent, "https://proxy:9090".to_owned(), &issue(&old));
        set_renewed(&mut cluster, issue(&renewed), renewed.certificate_pem());
        assert_eq!(cluster.tls_part("caData").unwrap(), renewed.certificate_pem().as_bytes());
    }

    #[test]
    fn labels_replaced_by_argo_cd_keep_the_renewal() {
        let labels = [(label::SECRET_TYPE, "cluster"), ("region", "eu")];
        let joined = Purpose::Cluster.since(now()).renewed_by_principal();
        for mark in [Some(joined), None] {
            assert_eq!(renew_at(90 * DAY, mark, &labels), Some(Timestamp::UNIX_EPOCH + 70 * DAY), "{mark:?}");
        }
    }
}
