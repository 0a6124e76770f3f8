//! Follows Argo CD's client certificates in the cluster Secrets of agents, and renews those from joining.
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
use tiphys_core::model::AgentName;
use tiphys_core::model::argocd::label;
use tiphys_core::process::clock;
use tiphys_core::security::pki::{Ca, Certificate, Purpose, Usage, verify_chain};
use tiphys_core::security::tls::{ClientTls, Policy, TlsCredentials, Validity};
use tiphys_kube::cluster_secret::{self, Cluster};
use tiphys_kube::reflector::{Change, Reflector, Select};
use tokio_util::sync::CancellationToken;

use super::authority::Authority;
use super::refusal::Refusal;

/// Longest sleep, because the system clock may change.
const MAX_SLEEP: Duration = Duration::from_secs(3600);
/// Shortest time before another attempt.
const MIN_RETRY: Duration = Duration::from_secs(5);

/// Argo CD's client certificates. Clones share them.
#[derive(Clone)]
pub(crate) struct ClusterCertificates {
    secrets: Api<Secret>,
    known: Arc<Mutex<BTreeMap<String, Known>>>,
}

/// The certificate in a Secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Known {
    end: Timestamp,
    /// See [`Certificate::due`].
    late: Timestamp,
    /// `None`: somebody else renews it.
    renew_at: Option<Timestamp>,
}

impl Known {
    fn is_due(&self, now: Timestamp) -> bool {
        self.renew_at.is_some_and(|time| time <= now)
    }
}

impl ClusterCertificates {
    pub(crate) fn new(client: Client, namespace: &str) -> Self {
        Self { secrets: Api::namespaced(client, namespace), known: Arc::default() }
    }

    /// When the first of the certificates expires.
    pub(crate) fn validity(&self) -> Validity {
        let known = self.known.lock();
        let first = |time: fn(&Known) -> Timestamp| known.values().map(time).min();
        Validity {
            certificate: first(|known| known.end),
            due: first(|known| known.late),
            ..Validity::default()
        }
    }

    /// Follows the certificates until `cancel`. Without `authority`, none is renewed.
    pub(crate) async fn run(self, authority: Option<Arc<Authority>>, cancel: CancellationToken) {
        _ = cancel.run_until_cancelled(self.follow(authority.as_deref())).await;
    }

    async fn follow(&self, authority: Option<&Authority>) {
        let lifetime = authority.map(|authority| authority.config.lifetime);
        let labels = format!("{}=cluster", label::SECRET_TYPE);
        let read = |secret| Some(read(&secret, lifetime)?.1);
        let mut secrets = Reflector::new(self.secrets.clone(), Select::Labels(&labels), read)
            .warning("the certificates in cluster Secrets are not renewed");
        loop {
            let next = self.known.lock().values().filter_map(|known| known.renew_at).min();
            let sleep = next.map_or(MAX_SLEEP, |next| clock::until(next).min(MAX_SLEEP));
            tokio::select! {
                biased;
                changes = secrets.changed() => {
                    let mut known = self.known.lock();
                    for Change { name, new, .. } in changes.unwrap_or_default() {
                        match new {
                            Some(certificate) => known.insert(name, certificate),
                            None => known.remove(&name),
                        };
                    }
                }
                () = tokio::time::sleep(sleep) => if let Some(authority) = authority {
                    self.renew_due(authority).await;
                }
            }
        }
    }

    async fn renew_due(&self, authority: &Authority) {
        let now = clock::now();
        let mut due = self.known.lock().clone();
        due.retain(|_, known| known.is_due(now));
        if due.is_empty() {
            return;
        }
        let ca =
            async { Ok::<_, Refusal>((authority.read_ca().await?, authority.read_ca_certificates().await?)) };
        let ca = ca.await;
        if let Err(refusal) = &ca {
            tracing::warn!(secrets = due.len(), reason = %refusal, "certificates in cluster Secrets cannot be renewed");
        }
        let retry = (authority.config.lifetime / 100).clamp(MIN_RETRY, MAX_SLEEP);
        for (name, Known { end, .. }) in due {
            if let Ok((ca, trusted)) = &ca {
                let outcome = self.renew(&name, ca, trusted, authority).await;
                if !matches!(outcome, Ok(false)) {
                    authority.count("cluster", &outcome);
                }
                if let Err(refusal) = outcome {
                    tracing::warn!(secret = name, %end, reason = %refusal, "the certificate in a cluster Secret cannot be renewed");
                }
            }
            // The watch reports the new certificate. Without one, this is the time of the next attempt.
            if let Some(known) = self.known.lock().get_mut(&name) {
                known.renew_at = clock::now().checked_add(retry).ok();
            }
        }
    }

    /// Returns false if there is nothing to renew any more. `trusted` are the CA certificates for the present one.
    async fn renew(
        &self,
        name: &str,
        ca: &Ca,
        trusted: &str,
        authority: &Authority,
    ) -> Result<bool, Refusal> {
        let Some(mut secret) = self.secrets.get_opt(name).await? else { return Ok(false) };
        let known = read(&secret, Some(authority.config.lifetime)).map(|(_, known)| known);
        let Some(known) = known.filter(|known| known.is_due(clock::now())) else { return Ok(false) };
        let (Some(agent), Ok(mut cluster)) = (cluster_secret::agent(&secret), Cluster::read(&secret)) else {
            return Ok(false);
        };
        if !gives_access(&cluster, &agent, trusted, clock::now().min(known.end)) {
            return Err(Refusal::NoAccess);
        }
        let issued = authority.issue_for_argo_cd(ca, &agent).map_err(Refusal::Request)?;
        let end = issued.validity().certificate.unwrap_or(known.end);
        if end <= known.end {
            // The CA ends as soon. Its own expiry is reported.
            return Ok(false);
        }
        // The CA of the resource proxy stays: the proxy may have a certificate from elsewhere.
        cluster.set_certificate(&issued);
        cluster.write_to(&mut secret);
        match self.secrets.replace(name, &PostParams::default(), &secret).await {
            // Another principal or a user was first, and the watch reports the result.
            Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => Ok(false),
            written => {
                written?;
                tracing::info!(%agent, secret = name, %end, "Argo CD's certificate for the cluster renewed");
                Ok(true)
            }
        }
    }
}

/// Whether the present certificate gives access to the agent's cluster. Some of Argo CD's users may create cluster Secrets, and a
/// renewal must not give them another agent's cluster.
fn gives_access(cluster: &Cluster, agent: &AgentName, trusted: &str, now: Timestamp) -> bool {
    let part = |field| cluster.tls_part(field).unwrap_or_default();
    let material = TlsCredentials::new(part("certData"), part("keyData"), trusted);
    let is_signed =
        verify_chain(&material.chain, &material.ca, Usage::Client, now).is_ok_and(|it| it.is_ok());
    let certificate = cluster.certificate();
    let is_of_agent = certificate.is_some_and(|certificate| {
        certificate.common_name.as_deref() == Some(agent.as_str())
            && certificate.check_purpose(Purpose::Cluster).is_ok()
    });
    is_signed && is_of_agent && ClientTls::new(&material, Policy::default(), false).is_ok()
}

/// Returns `None` if the Secret is of no agent, or has no client certificate. `lifetime` is that of certificates from
/// joining; `None`: none are renewed.
fn read(secret: &Secret, lifetime: Option<Duration>) -> Option<(String, Known)> {
    let agent = cluster_secret::agent(secret)?;
    let certificate = Cluster::read(secret).ok()?.certificate()?;
    let is_renewed = lifetime.is_some_and(|lifetime| match secret.labels().get(label::RENEW) {
        Some(value) => value == "true",
        None => is_from_joining(&certificate, &agent, lifetime),
    });
    let renew_at = is_renewed.then(|| certificate.renew_at());
    Some((secret.name_any(), Known { end: certificate.not_after, late: certificate.due(), renew_at }))
}

/// The certificate itself says so, because Argo CD's users replace labels and annotations. Those of earlier releases have no
/// purpose, and exactly the lifetime of certificates from joining.
fn is_from_joining(certificate: &Certificate, agent: &AgentName, lifetime: Duration) -> bool {
    let is_earlier = || {
        certificate.lifetime() == lifetime
            && certificate.common_name.as_deref() == Some(agent.as_str())
            && !certificate.has_purpose()
    };
    certificate.is_renewed_by_principal() || is_earlier()
}

#[cfg(test)]
mod tests {
    use tiphys_core::security::pki::Mark;

    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    /// The time of the renewal in a Secret with these labels.
    fn renew_at(lifetime: Duration, mark: Option<Mark>, labels: &[(&str, &str)]) -> Option<Timestamp> {
        let ca = Ca::generate("root", now(), 1000 * DAY).unwrap();
        let uris: Vec<String> = mark.iter().map(Mark::to_string).collect();
        let material = ca.issue_client("edge-1", &uris, now(), lifetime).unwrap();
        let agent = AgentName::new("edge-1").unwrap();
        let server = cluster_secret::server("proxy:9090", &agent);
        let mut secret = Cluster::new(&agent, server, &material).into_secret(&agent, BTreeMap::new());
        let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        secret.metadata.labels = Some(labels.collect());
        let (name, known) = read(&secret, Some(90 * DAY)).unwrap();
        assert_eq!((name.as_str(), known.end), ("cluster-edge-1", now() + lifetime));
        known.renew_at
    }

    fn now() -> Timestamp {
        Timestamp::UNIX_EPOCH + 10 * DAY
    }

    const AGENT: (&str, &str) = (label::AGENT_NAME, "edge-1");

    #[test]
    fn only_certificates_from_joining_are_renewed() {
        let due = Some(Timestamp::UNIX_EPOCH + 70 * DAY);
        let created = Some(Purpose::Cluster.since(now()));
        let joined = created.map(Mark::renewed_by_principal);
        assert_eq!(renew_at(90 * DAY, joined, &[AGENT]), due);
        assert_eq!(renew_at(90 * DAY, joined, &[AGENT, (label::RENEW, "false")]), None);
        assert_eq!(renew_at(90 * DAY, created, &[AGENT]), None, "`tiphys agent create` issued it");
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
    fn labels_replaced_by_argo_cd_keep_the_renewal() {
        let labels = [(label::SECRET_TYPE, "cluster"), ("region", "eu")];
        let joined = Purpose::Cluster.since(now()).renewed_by_principal();
        for mark in [Some(joined), None] {
            assert_eq!(renew_at(90 * DAY, mark, &labels), Some(Timestamp::UNIX_EPOCH + 70 * DAY), "{mark:?}");
        }
    }
}
