//! Finds the metrics ports of principals, which serve the metrics and the operator API without remote commands.
//!
//! A principal in a pod is reached by a port-forward to its metrics port. That is encrypted up to the pod, and needs no other
//! port. It serves users with client certificates, and users with tokens, whose own permissions the principal then checks.
//! Principals outside pods have [recorded their address](crate::operator::outside_pods). They get no token, because another
//! process can have their port. Instead, they trust users who have the same account as they do.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use http::{HeaderName, HeaderValue, Method, StatusCode, Uri};
use kube::Config;
use tiphys_kube::client::client_of_principal;
use tiphys_kube::pod_status::NotRunning;

use super::connection::Endpoint;
use super::error::ApiError;
use super::login::{Login, credentials_of};
use super::server::{CHECK, Port, Server};
use crate::earlier_releases::PodProxy;
use crate::failure::{Failure, OrFail as _};
use crate::operator::discovery::{self, Pods, RunningPod};
use crate::operator::installation::Part;
use crate::operator::outside_pods::Address;
use crate::operator::scrape::{Sample, parse};
use crate::operator::site::Site;

/// How long a principal may take to begin its answer to a GET, unless the command allows more.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// The path of the page with the metrics, unless `--metrics-url` has another.
pub(super) const METRICS_PATH: &str = "/metrics";

/// Metrics of the principals that have answered.
pub(crate) struct Metrics {
    pub(crate) samples: Vec<Sample>,
    /// An error message for each principal that has not answered with metrics. It is not about missing series.
    pub(crate) missing: Vec<String>,
}

/// Returns the metrics port that `url`, the value of `--metrics-url`, names, and the path of its page with the metrics.
pub(super) fn at_url(url: &str) -> Result<(Server, String), Failure> {
    let wrong = || {
        Failure::usage(format!("--metrics-url {url:?} is not the URL of a page"))
            .remedy("write it as http://127.0.0.1:8000/metrics")
    };
    let uri: Uri = url.parse().map_err(|_| wrong())?;
    let (Some("http" | "https"), Some(_)) = (uri.scheme_str(), uri.authority()) else {
        return Err(wrong());
    };
    let principal = server_at(url, &uri, None).map_err(|_| wrong())?;
    let path = if uri.path() == "/" { METRICS_PATH } else { uri.path() };
    Ok((principal, path.to_owned()))
}

/// Returns the metrics ports of a control plane's running principals, in pods and outside, and the pods of those that should
/// run and do not. Fails if no principal runs.
pub(super) async fn find(site: &Site) -> Result<(Vec<Server>, Vec<NotRunning>), Failure> {
    let (pods, outside_pods) = discovery::find(site).await?;
    let mut all = at_addresses(outside_pods)?;
    all.extend(in_pods(site, Part::Principal, &pods.running).await?);
    if all.is_empty() {
        return Err(pods.absence(site, "; `tiphys status` also takes --metrics-url").await);
    }
    Ok((all, pods.stuck))
}

/// Returns the metrics ports of the running principals or agents that are not being replaced. There may be none.
pub(super) async fn of_staying(site: &Site, part: Part) -> Result<Vec<Server>, Failure> {
    let (mut pods, outside_pods) = match part {
        Part::Principal => discovery::find(site).await?,
        Part::Agent => (Pods::list(site, part).await?, Vec::new()),
    };
    pods.running.retain(|pod| !pod.is_terminating);
    let mut all = at_addresses(outside_pods)?;
    all.extend(in_pods(site, part, &pods.running).await?);
    Ok(all)
}

fn at_addresses(addresses: Vec<Address>) -> Result<Vec<Server>, Failure> {
    let mut all = Vec::new();
    for address in addresses {
        let uri = address.url.parse().or_fail("cannot use a recorded address")?;
        if let Ok(principal) = server_at(&address.name, &uri, address.recipient) {
            all.push(principal);
        }
    }
    Ok(all)
}

/// Returns `principal` if it answers a GET of `path` with a success, or says that the user lacks the permission for that.
pub(super) async fn probe(principal: Arc<Server>, path: &str) -> Result<Arc<Server>, ApiError> {
    match principal.read(Method::GET, path, Vec::new(), ANSWER_TIMEOUT).await {
        Ok(_) => Ok(principal),
        // A user with permissions for only one rollout may not see the fleet. A standby answers 503 before it checks that.
        Err(error) if error.is(StatusCode::FORBIDDEN) => Ok(principal),
        Err(error) => Err(error),
    }
}

/// Reads the page at `path` from all principals at once. Fails if none has answered with metrics.
pub(super) async fn read_metrics(
    principals: &[Arc<Server>],
    path: &str,
    timeout: Duration,
) -> Result<Metrics, Failure> {
    let pages = principals.iter().map(|principal| samples(principal, path, timeout));
    let mut metrics = Metrics { samples: Vec::new(), missing: Vec::new() };
    let mut failure = Failure::new("there is no principal");
    for outcome in join_all(pages).await {
        match outcome {
            Ok(samples) => metrics.samples.extend(samples),
            Err(error) => {
                metrics.missing.push(error.what());
                failure = error;
            }
        }
    }
    if metrics.samples.is_empty() { Err(failure) } else { Ok(metrics) }
}

/// Makes a client for the metrics port at `uri`, which is a recorded address or `--metrics-url`. It sends no token. Each
/// request carries `header`, if given, which names the principal that it is meant for.
fn server_at(name: &str, uri: &Uri, header: Option<(HeaderName, HeaderValue)>) -> Result<Server, Failure> {
    let scheme = uri.scheme_str().unwrap_or("http");
    let authority = uri.authority().or_fail("no host")?;
    let base = Uri::builder().scheme(scheme).authority(authority.clone()).path_and_query("/").build();
    let mut config = Config::new(base.or_fail("cannot use the address of a principal")?);
    // Plain HTTP needs no CAs, and loading them fails where there are none, as in the container image.
    config.root_cert = (scheme == "http").then(Vec::new);
    config.headers.extend(header);
    // A standby answers 503 for as long as it is one, so kube must not retry.
    config.default_retry = false;
    let http = client_of_principal(&config).or_fail("cannot make a client for a principal")?;
    Ok(Server { name: format!("principal {name}"), http, port: Port::Metrics { proxy: None } })
}

/// Reads the metrics of one principal. Fails if the page has none that a principal would have.
async fn samples(principal: &Server, path: &str, timeout: Duration) -> Result<Vec<Sample>, Failure> {
    let page = principal.read(Method::GET, path, Vec::new(), timeout).await;
    let page = page.map_err(|error| error.failure.remedy(CHECK))?;
    let samples = parse(&String::from_utf8_lossy(&page));
    // argocd-agent's principal uses the second and third prefix. Each principal has some of these metrics from the
    // start.
    let prefixes = ["tiphys_principal_", "argocd_principal_", "principal_"];
    let is_of_principal = |sample: &Sample| prefixes.iter().any(|prefix| sample.name.starts_with(prefix));
    if !samples.iter().any(is_of_principal) {
        return Err(Failure::new("the page has no metrics of a principal").remedy(CHECK));
    }
    Ok(samples)
}

/// Makes a client for the metrics port of each pod, which connects by a port-forward, and logs in to principals as the kubeconfig's
/// user. If a pod does not show its port, the default is assumed.
async fn in_pods(site: &Site, part: Part, pods: &[RunningPod]) -> Result<Vec<Server>, Failure> {
    // Principals outside pods get no token, so no credential plugin has to run for them.
    if pods.is_empty() {
        return Ok(Vec::new());
    }
    let (login, variable, default_port) = match part {
        Part::Principal => {
            let login = Login::new(&credentials_of(&site.config.auth_info)).await?;
            (Some(login), "ARGOCD_PRINCIPAL_METRICS_PORT", 8000)
        }
        Part::Agent => (None, "ARGOCD_AGENT_METRICS_PORT", 8181),
    };

    let mut found = Vec::new();
    for pod in pods {
        let port = pod.port(site, "metrics-port", variable, "metrics").await.unwrap_or(default_port);
        let name = &pod.name;
        let endpoint = Endpoint::Pod { pods: Box::new(site.api()), name: name.clone(), port };
        let may_have_tls = false;
        let mut http = endpoint.client(may_have_tls);
        if let Some(login) = &login {
            http = login.client(http);
        }
        let proxy = PodProxy::new(site.client.clone(), &site.namespace, name, port);
        let port = Port::Metrics { proxy: Some(proxy) };
        found.push(Server { name: format!("{} {name}", part.name()), http, port });
    }
    Ok(found)
}
