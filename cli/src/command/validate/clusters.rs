//! Checks the cluster Secrets at the control plane, without I/O.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use tiphys_core::process::options::duration;
use tiphys_core::security::pki::{Certificate, Purpose, Usage, VerifyError, verify_chain};
use tiphys_core::security::token;
use tiphys_kube::cluster_secret::{Cluster, InvalidSecret, awaits_credentials, candidate, is_skipped};
use tiphys_model::AgentName;
use tiphys_model::argocd::annotation::SKIP_RECONCILE;
use tiphys_model::argocd::label::{
    AGENT_NAME, DISCONNECT_GRACE_PERIOD, QUEUE_SYNCS_FOR, RENEW_EXPIRED_FOR, SECRET_TYPE,
};

use super::check::Check;
use super::finding::Findings;
use super::material::{Trust, check_not_blocked, check_trusted, check_validity};
use super::snapshot::{ControlPlane, is_cluster};
use crate::operator::shell;

/// The certificates of the control plane that cluster Secrets must fit, in PEM. Each is `None` if it is not known.
#[derive(Clone, Copy)]
struct Certificates<'a> {
    /// The CA that must have signed Argo CD's client certificates.
    ca: Option<&'a [u8]>,
    /// The server certificate of the resource proxy.
    proxy: Option<&'a [u8]>,
}

/// Checks the cluster Secrets of agents, and that no agent has more than one. Clusters without an agent are skipped. `ca` is
/// the control plane's CA in PEM; with `None`, the issuer of Argo CD's client certificates is not checked.
pub(super) fn check(findings: &mut Findings<'_>, control: &ControlPlane, ca: Option<&[u8]>) {
    let proxy = control.options.proxy_tls.as_ref();
    let proxy = proxy.and_then(|name| control.facts.secret_entry(name, &["tls.crt"]));
    let mut secrets_by_agent: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, secret, agent) in control.cluster_secrets() {
        if let Some(candidate) = candidate(secret) {
            check_candidate(findings, name, secret, &candidate);
            continue;
        }
        if let Some(agent) = check_agent_label(findings, name, secret, agent) {
            secrets_by_agent.entry(agent).or_default().push(name);
            check_secret(findings, name, secret, agent, Certificates { ca, proxy });
        }
    }
    let clusters = control.clusters();
    for (agent, secrets) in secrets_by_agent.into_iter().filter(|(_, secrets)| secrets.len() > 1) {
        let what = format!("agent {agent} has several cluster Secrets: {}", secrets.join(", "));
        let chosen = AgentName::new(agent).ok().and_then(|agent| clusters.secret_name(&agent));
        let remedy = match chosen {
            Some(chosen) => format!(
                "only {chosen} counts: let Applications and AppProjects use that one, and delete the others, or remove the \
                 agent's name from those that are for other clusters"
            ),
            None => "leave one and delete the others".to_owned(),
        };
        findings.error(Check::ClusterDuplicate, what, remedy);
    }
    // The Secrets of machines have these labels, too.
    for (name, secret) in control.facts.secrets.iter().flatten() {
        if secret.labels().contains_key(AGENT_NAME) {
            check_durations(findings, name, secret);
        }
    }
}

/// Reports a move that has stopped between the two controllers. Otherwise a candidate's cluster belongs to Argo CD alone.
fn check_candidate(findings: &mut Findings<'_>, name: &str, secret: &Secret, agent: &AgentName) {
    if is_skipped(secret) {
        let namespace = &findings.facts.namespace;
        findings.error(
            Check::ClusterReconciled,
            format!("cluster Secret {namespace}/{name} has {SKIP_RECONCILE}, and agent {agent} is only a candidate: no controller deploys"),
            format!("`agent handover {agent}` or `agent handback {agent}`"),
        );
    }
}

/// Warns of durations on an agent's Secret that the principal ignores: labels that it cannot parse, and annotations in the
/// place of labels. Also warns of a number without a unit, which counts as seconds but may be meant as hours.
fn check_durations(findings: &mut Findings<'_>, name: &str, secret: &Secret) {
    let namespace = &findings.facts.namespace;
    let at = format!("cluster Secret {namespace}/{name}");
    for key in [DISCONNECT_GRACE_PERIOD, QUEUE_SYNCS_FOR, RENEW_EXPIRED_FOR] {
        let set_label = format!("kubectl -n {namespace} label --overwrite secret {name} {key}=DURATION");
        if let Some(value) = secret.labels().get(key)
            && duration(value).is_err()
        {
            findings.warn(
                Check::ClusterDuration,
                format!("{at}: the label {key} has no effect, because {value:?} is not a duration"),
                format!("write a number with a unit, such as 90s, 30m, 12h or 3d: {set_label}"),
            );
        }
        if let Some(value) = secret.labels().get(key)
            && lacks_unit(value)
        {
            findings.warn(
                Check::ClusterDuration,
                format!("{at}: the label {key} has no unit, so {value:?} counts as seconds"),
                format!("write {value}h for hours, or {value}s for seconds: {set_label}"),
            );
        }
        if secret.annotations().contains_key(key) {
            findings.warn(
                Check::ClusterDuration,
                format!("{at}: {key} has no effect as an annotation"),
                format!("remove the annotation, and set a label: {set_label}"),
            );
        }
    }
}

/// Returns true for a duration other than zero that is only a number.
fn lacks_unit(text: &str) -> bool {
    !text.contains(char::is_alphabetic) && duration(text).is_ok_and(|time| !time.is_zero())
}

/// Checks that the agent in a cluster Secret's label, `labelled`, is the one in its server URL, if that names one. Returns that
/// agent, or `None` if the Secret has no such label or the two differ.
fn check_agent_label<'a>(
    findings: &mut Findings<'_>,
    name: &str,
    secret: &Secret,
    labelled: Option<&'a str>,
) -> Option<&'a str> {
    let namespace = &findings.facts.namespace;
    let at = format!("cluster Secret {namespace}/{name}");
    let cluster = Cluster::read(secret).ok();
    match (labelled, cluster.as_ref().and_then(Cluster::agent_in_url)) {
        // A cluster without an agent belongs to Argo CD alone.
        (None, None) => None,
        (None, Some(agent)) => {
            findings.error(
                Check::ClusterLabel,
                format!("{at} is for agent {agent} but lacks the label {AGENT_NAME}"),
                format!("kubectl -n {namespace} label secret {name} {AGENT_NAME}={agent}"),
            );
            None
        }
        (Some(agent), Some(other)) if other != agent => {
            let what = format!("{at}: the server names agent {other}, the label {agent}");
            // If the Secret is named after the agent, its server was changed. Otherwise it is a copy with a stale label.
            let remedy = if name.ends_with(&format!("cluster-{agent}")) {
                format!("`agent reconfigure {agent} --resource-proxy-server HOST:PORT`")
            } else {
                format!("kubectl -n {namespace} label --overwrite secret {name} {AGENT_NAME}={other}")
            };
            findings.error(Check::ClusterServer, what, remedy);
            None
        }
        (Some(agent), _) => Some(agent),
    }
}

/// Checks the labels, the annotation and the content of an agent's cluster Secret. If Argo CD reaches the cluster directly,
/// that is only a warning, and URL and credentials are not checked.
fn check_secret(
    findings: &mut Findings<'_>,
    name: &str,
    secret: &Secret,
    agent: &str,
    certificates: Certificates<'_>,
) {
    let namespace = &findings.facts.namespace;
    let at = format!("cluster Secret {namespace}/{name}");
    let recreate = format!("delete it and create it again with `agent create {agent}`");
    if !is_cluster(secret) {
        findings.error(
            Check::ClusterLabel,
            format!("{at} lacks the label {SECRET_TYPE}: cluster, so Argo CD ignores it"),
            format!("kubectl -n {namespace} label --overwrite secret {name} {SECRET_TYPE}=cluster"),
        );
    }
    if AgentName::new(agent).is_err() {
        let what = format!("{at} is labelled with {agent:?}, which is not a valid agent name");
        findings.error(Check::ClusterLabel, what, recreate);
        return;
    }
    let cluster = match Cluster::read(secret) {
        Ok(cluster) => cluster,
        Err(what) => {
            let is_declared = matches!(what, InvalidSecret::NoConfig);
            let remedy = if is_declared { remedy_without_config(secret, agent) } else { recreate };
            findings.error(Check::ClusterConfig, format!("{at} {what}"), remedy);
            return;
        }
    };

    if !is_skipped(secret) {
        findings.warn(
            Check::ClusterReconciled,
            format!("{at} lacks the annotation {SKIP_RECONCILE}: \"true\", so an application controller at the control plane would manage the cluster"),
            format!("kubectl -n {namespace} annotate --overwrite secret {name} {SKIP_RECONCILE}=true"),
        );
    }
    if cluster.is_direct(agent) {
        findings.warn(
            Check::ClusterDirect,
            format!("{at} has the URL and the credentials of the cluster itself: Argo CD's server does not use the agent"),
            format!("`agent handover {agent}`, which keeps the URL"),
        );
        return;
    }
    if cluster.certificate().is_none()
        && cluster.token().is_some_and(|text| !token::is_for_resource_proxy(text))
    {
        let kubectl = shell::kubectl(&findings.facts.access, namespace);
        let what = format!("{at} still has the cluster's own token, so the principal adds no credentials");
        let remedy = format!("{kubectl} patch secret {name} --patch 'data: {{config: null}}'");
        return findings.error(Check::ClusterConfig, what, remedy);
    }
    check_server(findings, agent, &at, &cluster, certificates.proxy);
    check_credentials(findings, agent, &at, &cluster, certificates);
}

/// Returns what the principal needs to add the credentials to a cluster Secret that lacks them. Such a Secret is usually applied
/// from Git, so it would return if it were deleted.
fn remedy_without_config(secret: &Secret, agent: &str) -> String {
    if awaits_credentials(secret).is_some() {
        return "the principal adds it, if it runs with the resource proxy and with joining or self-registration; its log \
                says why that fails"
            .to_owned();
    }
    format!(
        "the principal adds it only if the Secret's label and server are for the same agent. The label says {agent}, \
         which needs agentName={agent} in the server, or the annotation {SKIP_RECONCILE} for a cluster that keeps its URL; correct the Secret where it is declared"
    )
}

/// Returns true if Argo CD sends a token to the resource proxy. The token then names the agent, and not the certificate.
fn has_token(cluster: &Cluster) -> bool {
    cluster.config.contains_key("bearerToken")
}

/// Checks that the server URL in a cluster Secret leads to the agent. Unless the Secret has a bearer token, the `proxy`'s
/// certificate must also be valid for its host. `at` names the Secret in messages.
fn check_server(findings: &mut Findings<'_>, agent: &str, at: &str, cluster: &Cluster, proxy: Option<&[u8]>) {
    let address = format!("`agent reconfigure {agent} --resource-proxy-server HOST:PORT`");
    let server = &cluster.server;
    let mut wrong_server =
        |what: String| findings.error(Check::ClusterServer, format!("{at}: the server {what}"), &address);
    if !server.starts_with("https://") {
        wrong_server(format!("{server} is not https"));
    }
    if cluster.agent_in_url().is_none() {
        wrong_server(format!("{server} lacks the parameter agentName={agent}"));
    }
    if let (Some(host), Some(Ok(proxy))) = (cluster.host(), proxy.map(Certificate::from_pem))
        && !proxy.matches_host(&host)
        && !has_token(cluster)
    {
        findings.error(
            Check::SanMissing,
            format!("the resource proxy's certificate is not valid for {host}, the host in {at}"),
            format!("`pki issue resource-proxy --dns {host} --upsert`, or {address}"),
        );
    }
}

/// Checks that the resource proxy accepts Argo CD's credentials in a cluster Secret for this agent, and that Argo CD
/// trusts the proxy. `at` names the Secret in messages.
fn check_credentials(
    findings: &mut Findings<'_>,
    agent: &str,
    at: &str,
    cluster: &Cluster,
    Certificates { ca, proxy }: Certificates<'_>,
) {
    let reissue = format!("`agent reconfigure {agent} --reissue-client-cert`");
    let has_token = has_token(cluster);
    let what = format!("the certificate in {at}");
    if let Some(certificate) = cluster.certificate() {
        check_validity(findings, &certificate, &what, &reissue);
        let facts = findings.facts;
        check_not_blocked(findings, facts, &certificate, &what);
        if let Err(error) = certificate.check_purpose(Purpose::Cluster)
            && !has_token
        {
            findings.error(Check::ClusterIdentity, format!("the proxy rejects {what}: {error}"), &reissue);
        } else if !has_token && certificate.common_name.as_deref() != Some(agent) {
            findings.warn(
                Check::ClusterIdentity,
                format!("{what} is for {}, so the proxy connects Argo CD to that agent", certificate.subject),
                format!("{reissue}, unless this is an operator of the proxy"),
            );
        }
    } else if !has_token {
        let what = format!("{at} has neither a client certificate nor a token: the proxy rejects Argo CD");
        findings.error(Check::ClusterConfig, what, &reissue);
    }

    if let (Some(proxy), Some(trusted_ca)) = (proxy, cluster.tls_part("caData"))
        && let Ok(Err(VerifyError::UnknownIssuer)) =
            verify_chain(proxy, &trusted_ca, Usage::Server, findings.now)
    {
        let what = format!(
            "the resource proxy's certificate is not signed by the CA in {at}: Argo CD cannot connect to the cluster"
        );
        findings.error(Check::ClusterCa, what, format!("write the current CA into it with {reissue}"));
    }
    if let (Some(chain), Some(ca)) = (cluster.tls_part("certData"), ca) {
        let trust = Trust { ca, ca_name: "the CA of the control plane", usage: Usage::Client };
        check_trusted(findings, &chain, &what, trust, &reissue);
    }
}
