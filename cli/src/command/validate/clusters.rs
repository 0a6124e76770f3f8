//! Checks of the cluster Secrets at the control plane. Pure.

use std::collections::BTreeMap;

use kube::ResourceExt as _;
use tiphys_core::model::AgentName;
use tiphys_core::model::argocd::annotation::SKIP_RECONCILE;
use tiphys_core::model::argocd::label::{AGENT_NAME, SECRET_TYPE};
use tiphys_core::security::pki::{Certificate, Purpose, Usage, VerifyError, verify_chain};
use tiphys_kube::cluster_secret::Cluster;

use super::check::Check;
use super::finding::Findings;
use super::material::{blocked, trusted, validity};
use super::snapshot::{ControlPlane, is_cluster};

pub(super) fn check(findings: &mut Findings<'_>, control: &ControlPlane, ca: Option<&[u8]>) {
    let namespace = &control.facts.namespace;
    let proxy = control.options.proxy_tls.as_ref();
    let proxy = proxy.and_then(|name| control.facts.secret_entry(name, &["tls.crt"]));
    let mut known: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, secret, agent) in control.cluster_secrets() {
        let at = format!("cluster Secret {namespace}/{name}");
        let cluster = Cluster::read(secret);
        let Some(agent) = agent else {
            // A cluster without an agent belongs to Argo CD alone.
            if let Some(agent) = cluster.as_ref().ok().and_then(Cluster::agent_in_url) {
                findings.error(
                    Check::ClusterLabel,
                    format!("{at} is for agent {agent} but lacks the label {AGENT_NAME}"),
                    format!("kubectl -n {namespace} label secret {name} {AGENT_NAME}={agent}"),
                );
            }
            continue;
        };
        if let Some(other) = cluster.as_ref().ok().and_then(Cluster::agent_in_url).filter(|it| *it != agent) {
            let what = format!("{at}: the server names agent {other}, the label {agent}");
            // Somebody has changed the server of the Secret with the agent's name, or has copied that Secret.
            let remedy = if *name == format!("cluster-{agent}") {
                format!("`agent reconfigure {agent} --resource-proxy-server HOST:PORT`")
            } else {
                format!("kubectl -n {namespace} label --overwrite secret {name} {AGENT_NAME}={other}")
            };
            findings.error(Check::ClusterServer, what, remedy);
            continue;
        }
        known.entry(agent).or_default().push(name);
        let anew = format!("delete it and create it again with `agent create {agent}`");
        if !is_cluster(secret) {
            findings.error(
                Check::ClusterLabel,
                format!("{at} lacks the label {SECRET_TYPE}: cluster, so Argo CD ignores it"),
                format!("kubectl -n {namespace} label --overwrite secret {name} {SECRET_TYPE}=cluster"),
            );
        }
        if AgentName::new(agent).is_err() {
            let what = format!("{at} is labelled with {agent:?}, which is not a valid agent name");
            findings.error(Check::ClusterLabel, what, anew);
            continue;
        }
        let cluster = match cluster {
            Ok(cluster) => cluster,
            Err(what) => {
                findings.error(Check::ClusterConfig, format!("{at} {what}"), anew);
                continue;
            }
        };
        if secret.annotations().get(SKIP_RECONCILE).is_none_or(|value| value != "true") {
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
                format!(
                    "name the cluster instead of its URL in Applications and AppProjects, then `agent reconfigure {agent} \
                     --resource-proxy-server HOST:PORT --reissue-client-cert`"
                ),
            );
            continue;
        }
        one_cluster(findings, agent, &at, &cluster, ca, proxy);
    }
    for (agent, secrets) in known.into_iter().filter(|(_, secrets)| secrets.len() > 1) {
        let what = format!("agent {agent} has several cluster Secrets: {}", secrets.join(", "));
        findings.error(Check::ClusterDuplicate, what, "leave one and delete the others");
    }
}

/// Checks an agent's cluster. `ca` must have signed Argo CD's certificate; `proxy` is the resource proxy's certificate.
fn one_cluster(
    findings: &mut Findings<'_>,
    agent: &str,
    at: &str,
    cluster: &Cluster,
    ca: Option<&[u8]>,
    proxy: Option<&[u8]>,
) {
    let address = format!("`agent reconfigure {agent} --resource-proxy-server HOST:PORT`");
    // This command renews Argo CD's certificate for the cluster.
    let reissue = format!("`agent reconfigure {agent} --reissue-client-cert`");
    // With a token, the token names the agent, and not the certificate.
    let has_token = cluster.config.contains_key("bearerToken");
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
        && !has_token
    {
        findings.error(
            Check::SanMissing,
            format!("the resource proxy's certificate is not valid for {host}, the host in {at}"),
            format!("`pki issue resource-proxy --dns {host} --upsert`, or {address}"),
        );
    }
    let what = format!("the certificate in {at}");
    if let Some(certificate) = cluster.certificate() {
        validity(findings, &certificate, &what, &reissue);
        let facts = findings.facts;
        blocked(findings, facts, &certificate, &what);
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
    if let (Some(proxy), Some(believed)) = (proxy, cluster.tls_part("caData"))
        && let Ok(Err(VerifyError::UnknownIssuer)) =
            verify_chain(proxy, &believed, Usage::Server, findings.now)
    {
        let what = format!(
            "the resource proxy's certificate is not signed by the CA in {at}: Argo CD cannot connect to the cluster"
        );
        findings.error(Check::ClusterCa, what, format!("write the current CA into it with {reissue}"));
    }
    if let (Some(chain), Some(ca)) = (cluster.tls_part("certData"), ca) {
        trusted(findings, &chain, ca, Usage::Client, (&what, "the CA of the control plane"), &reissue);
    }
}
