//! Requests to all principals at once, at their metrics ports; [`super::api`] has the routes of the web port.
//!
//! A principal in a pod is reached by a port-forward to its metrics port. That is encrypted up to the pod, and needs no other
//! port. It serves users with client certificates, and users with tokens, whose own permissions the principal then checks.
//! Principals outside pods have [recorded their address](super::outside_pods). They get no token, because another process can have
//! their port. Instead, they trust users who have the same account as they do.

use std::time::Duration;

use futures::future::join_all;
use http::{HeaderName, HeaderValue, Method, Uri};
use kube::Config;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tiphys_kube::client::client_of_principal;
use tiphys_kube::pod_status::NotRunning;

use super::client::{ApiClient, ApiError, CHECK, LONG_TIMEOUT, Port, first_answer, json};
use super::connection::{Endpoint, login, token_of};
use super::discovery::{self, PrincipalPod};
use super::scrape::{Sample, parse};
use super::site::Site;
use crate::failure::{Failure, OrFail as _};

/// How long a principal may take to begin its answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// The default of the principal's `--metrics-port`.
const METRICS_PORT: u16 = 8000;
const METRICS: &str = "/metrics";

/// A client for the metrics ports of all principals of a control plane.
pub(crate) struct Principals {
    all: Vec<ApiClient>,
    /// The pods of further principals, which do not run.
    pub(crate) stuck: Vec<NotRunning>,
    /// The path of the page with the metrics.
    metrics: String,
    /// The path that is read before a POST. The first principal that answers it gets the POST.
    probe: &'static str,
    /// How long a principal may take to begin its answer to a GET.
    timeout: Duration,
}

/// Metrics of the principals that have answered.
pub(crate) struct Metrics {
    pub(crate) samples: Vec<Sample>,
    /// An error message for each principal that has not answered.
    pub(crate) missing: Vec<String>,
}

impl Principals {
    fn new(all: Vec<ApiClient>) -> Self {
        Self {
            all,
            stuck: Vec::new(),
            metrics: METRICS.to_owned(),
            probe: "/api/store/status",
            timeout: ANSWER_TIMEOUT,
        }
    }

    /// Returns a client for the one principal whose metrics are at `url`, the value of `--metrics-url`.
    pub(crate) fn at(url: &str) -> Result<Self, Failure> {
        let wrong = || {
            Failure::usage(format!("--metrics-url {url:?} is not the URL of a page"))
                .remedy("write it as http://127.0.0.1:8000/metrics")
        };
        let uri: Uri = url.parse().map_err(|_| wrong())?;
        let (Some("http" | "https"), Some(_)) = (uri.scheme_str(), uri.authority()) else {
            return Err(wrong());
        };
        let principal = client_at(url, &uri, None).map_err(|_| wrong())?;
        let metrics = if uri.path() == "/" { METRICS } else { uri.path() };
        Ok(Self { metrics: metrics.to_owned(), ..Self::new(vec![principal]) })
    }

    /// Finds the principals of a control plane, in pods and outside.
    pub(crate) async fn find(site: &Site) -> Result<Self, Failure> {
        let (pods, outside_pods) = discovery::find(site).await?;
        let mut all = Vec::new();
        for address in outside_pods {
            let uri = address.url.parse().or_fail("cannot use a recorded address")?;
            if let Ok(principal) = client_at(&address.name, &uri, address.recipient) {
                all.push(principal);
            }
        }
        all.extend(in_pods(site, &pods.running).await?);
        if all.is_empty() {
            return Err(pods.absence(site, "; `tiphys status` also takes --metrics-url").await);
        }
        Ok(Self { stuck: pods.stuck, ..Self::new(all) })
    }

    /// Gives the principals more time to answer. Use it for requests that principals forward to each other.
    pub(crate) fn with_long_timeout(self) -> Self {
        Self { timeout: LONG_TIMEOUT, ..self }
    }

    /// Sends POSTs to the first principal that answers a GET of `probe`. Use it for commands that a principal accepts even
    /// while it serves no agents.
    pub(crate) fn that_answer(self, probe: &'static str) -> Self {
        Self { probe, ..self }
    }

    /// Asks all principals for `path`, and returns the first answer. Use it only where all principals give the same answer.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        Ok(self.get_or_refusal(path).await?)
    }

    /// Asks like [`Self::get`], but keeps the HTTP status in the error, for callers that have another way to the answer.
    pub(crate) async fn get_or_refusal<T: DeserializeOwned>(&self, path: &str) -> Result<T, ApiError> {
        let requests =
            self.all.iter().map(|principal| principal.read(Method::GET, path, Vec::new(), self.timeout));
        // If all fail, the earliest error is reported, because it says more than the timeouts that follow it.
        let answer = first_answer(requests, |_| true).await?;
        Ok(serde_json::from_slice(&answer).or_fail(format!("the principal's {path} is unreadable"))?)
    }

    /// Sends a command to the first principal that answers.
    pub(crate) async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: Option<&(impl Serialize + Sync)>,
    ) -> Result<T, Failure> {
        Ok(self.post_or_refusal(path, body).await?)
    }

    /// Sends a command like [`Self::post`], but keeps the HTTP status in the error, so that the caller can turn to the web port
    /// if the command needs a token.
    pub(crate) async fn post_or_refusal<T: DeserializeOwned>(
        &self,
        path: &str,
        body: Option<&(impl Serialize + Sync)>,
    ) -> Result<T, ApiError> {
        let body = json(body)?;
        let probes = self.all.iter().map(|principal| async move {
            principal.read(Method::GET, self.probe, Vec::new(), ANSWER_TIMEOUT).await.map(|_| principal)
        });
        let principal = first_answer(probes, |_| false).await?;
        let answer = principal.read(Method::POST, path, body, LONG_TIMEOUT).await?;
        Ok(serde_json::from_slice(&answer)
            .or_fail(format!("the principal's answer to {path} is unreadable"))?)
    }

    /// Reads the metrics of all principals.
    ///
    /// # Errors
    /// No principal has answered with metrics.
    pub(crate) async fn metrics(&self) -> Result<Metrics, Failure> {
        let pages = self.all.iter().map(|principal| samples(principal, &self.metrics, self.timeout));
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
}

/// Returns a client for the metrics port of a principal outside pods. Each request carries `header`.
fn client_at(name: &str, uri: &Uri, header: Option<(HeaderName, HeaderValue)>) -> Result<ApiClient, Failure> {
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
    Ok(ApiClient { name: format!("principal {name}"), http, port: Port::Metrics { proxy: None } })
}

/// Reads the metrics of one principal. Fails if the page has none that a principal would have.
async fn samples(principal: &ApiClient, path: &str, timeout: Duration) -> Result<Vec<Sample>, Failure> {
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

/// Returns a client for the metrics port of each pod.
async fn in_pods(site: &Site, pods: &[PrincipalPod]) -> Result<Vec<ApiClient>, Failure> {
    let mut found = Vec::new();
    for pod in pods {
        let port = pod.port(site, "metrics-port", "ARGOCD_PRINCIPAL_METRICS_PORT", "metrics").await;
        let port = port.unwrap_or(METRICS_PORT);
        let name = &pod.name;
        let login = login(&token_of(&site.config.auth_info)).await?;
        let endpoint = Endpoint::Pod { pods: Box::new(site.api()), name: name.clone(), port };
        let may_have_tls = false;
        let http = endpoint.client(login, may_have_tls);
        let prefix = format!("/api/v1/namespaces/{}/pods/{name}:{port}/proxy", site.namespace);
        let port = Port::Metrics { proxy: Some((site.client.clone(), prefix)) };
        found.push(ApiClient { name: format!("principal {name}"), http, port });
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// Serves one request with `body` repeated `times` times, and keeps the connection open. If `ends` is false, the
    /// `content-length` promises more.
    async fn serving(body: &'static [u8], times: usize, ends: bool) -> Principals {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let (mut asked, mut bytes) = (Vec::new(), [0; 1024]);
            while !asked.ends_with(b"\r\n\r\n") {
                let read = stream.read(&mut bytes).await.unwrap();
                assert_ne!(read, 0, "nobody asks");
                asked.extend_from_slice(&bytes[..read]);
            }
            let length = if ends { body.len() * times } else { 1 << 50 };
            let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n");
            stream.write_all(head.as_bytes()).await.unwrap();
            for _ in 0..times {
                // The client closes the connection at its limit.
                if stream.write_all(body).await.is_err() {
                    return;
                }
            }
            std::future::pending::<()>().await;
        });
        Principals::at(&url).unwrap()
    }

    async fn refused(principal: &Principals) -> String {
        principal.metrics().await.err().unwrap().what()
    }

    #[tokio::test]
    async fn page_without_metrics_of_a_principal_is_refused() {
        for body in [&b"hello\n"[..], b"<html>1</html>\n", b"go_goroutines 7\n", b""] {
            let said = refused(&serving(body, 1, true).await).await;
            assert!(said.contains("no metrics of a principal"), "{said}");
        }
        let own = serving(b"argocd_principal_connected_agents 0\n", 1, true).await;
        assert_eq!(own.metrics().await.unwrap().samples.len(), 1);
    }

    #[tokio::test]
    async fn page_without_end_is_read_to_the_limit() {
        let body: &'static [u8] = vec![b'x'; 1 << 20].leak();
        let principal = serving(body, 1 << 20, false).await;
        // A busy machine may need more than the usual time.
        let said = refused(&Principals { timeout: ANSWER_TIMEOUT * 1000, ..principal }).await;
        assert!(said.contains("cannot be read"), "{said}");
    }

    #[tokio::test]
    async fn hung_principal_is_not_waited_for() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let hung = Principals::at(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
        let said = refused(&Principals { timeout: Duration::from_millis(1), ..hung }).await;
        assert!(said.contains("does not answer"), "{said}");
    }

    #[tokio::test]
    async fn principal_that_fails_is_named_beside_others() {
        let mut both = serving(b"argocd_principal_connected_agents 0\n", 1, true).await;
        let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        both.all.extend(Principals::at(&format!("http://{closed}")).unwrap().all);
        let metrics = both.metrics().await.unwrap();
        assert_eq!((metrics.samples.len(), metrics.missing.len()), (1, 1));
        assert!(metrics.missing[0].contains(&closed.to_string()), "{:?}", metrics.missing);
    }

    #[tokio::test]
    async fn address_leads_to_its_page() {
        let page = |url: &str| Principals::at(url).unwrap().metrics;
        assert_eq!(page("http://127.0.0.1:8000"), "/metrics");
        assert_eq!(page("http://h:1/m"), "/m");
        for wrong in ["", "127.0.0.1:8000", "ftp://h/", "http://"] {
            assert!(Principals::at(wrong).is_err(), "{wrong:?}");
        }
    }
}
