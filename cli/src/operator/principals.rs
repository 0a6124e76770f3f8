//! The client of the operator API. Commands ask all principals through it at once; [`super::api`] has the routes of the web port.
//!
//! A principal in a pod is reached by a port-forward to its port of the metrics. This is encrypted up to the pod, serves users
//! with tokens, whose own rights the principal then checks, and those with client certificates, and needs no other port.
//! Principals outside pods have [recorded their address](super::beside). They get no token, because another process can have
//! their port, and trust users with their own account.

use std::time::Duration;

use futures::future::{join_all, select_ok};
use futures::stream::{FuturesUnordered, StreamExt as _};
use http::header::CONTENT_TYPE;
use http::{HeaderName, HeaderValue, Method, StatusCode, Uri};
use kube::{Client, Config};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tiphys_shared::body;
use tiphys_shared::kube::client::client_of_principal;
use tiphys_shared::kube::pod_status::NotRunning;

use super::beside;
use super::connection::{Endpoint, login, token_of};
use super::discovery::{PrincipalPod, PrincipalPods};
use super::scrape::{Sample, parse};
use super::targets::Site;
use crate::failure::{Failure, OrFail as _};
use crate::output;

/// Largest answer in bytes. `--metrics-url` may point to any server.
pub(super) const LARGEST: usize = 64 << 20;
/// Time for a principal to begin its answer.
const PATIENCE: Duration = Duration::from_secs(2);
/// Time for the answer to a command, and for the end of a long answer.
pub(super) const LONG_PATIENCE: Duration = Duration::from_secs(30);
const METRICS_PORT: u16 = 8000;
const METRICS: &str = "/metrics";
const CHECK: &str =
    "check that the principal runs, and --metrics-url or the right to forward ports of its pod";

struct Principal {
    /// For people.
    name: String,
    client: Client,
    /// Client and path of the API server's proxy for the pod.
    proxy: Option<(Client, String)>,
}

/// The principals of a control plane.
pub(crate) struct Principals {
    all: Vec<Principal>,
    /// Pods beside them that do not run.
    pub(crate) stuck: Vec<NotRunning>,
    /// Path of the page with the metrics.
    metrics: String,
    /// A principal that answers this question gets the commands.
    probe: &'static str,
    patience: Duration,
}

/// Why a principal has not answered a question.
pub(crate) struct Refusal {
    pub(crate) failure: Failure,
    /// It knows the question, and has looked.
    pub(crate) is_answer: bool,
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Self {
        Self { failure, is_answer: false }
    }
}

/// Metrics of the principals that have answered.
pub(crate) struct Metrics {
    pub(crate) samples: Vec<Sample>,
    /// Why others have not answered.
    pub(crate) missing: Vec<String>,
}

impl Principals {
    fn new(all: Vec<Principal>) -> Self {
        Self {
            all,
            stuck: Vec::new(),
            metrics: METRICS.to_owned(),
            probe: "/api/store/status",
            patience: PATIENCE,
        }
    }

    /// The principal with this page of metrics.
    pub(crate) fn at(url: &str) -> Result<Self, Failure> {
        let wrong = || {
            Failure::usage(format!("--metrics-url {url:?} is not the URL of a page"))
                .remedy("write it as http://127.0.0.1:8000/metrics")
        };
        let uri: Uri = url.parse().map_err(|_| wrong())?;
        let (Some("http" | "https"), Some(_)) = (uri.scheme_str(), uri.authority()) else {
            return Err(wrong());
        };
        let principal = Principal::at(url.to_owned(), &uri, None).map_err(|_| wrong())?;
        let metrics = if uri.path() == "/" { METRICS } else { uri.path() };
        Ok(Self { metrics: metrics.to_owned(), ..Self::new(vec![principal]) })
    }

    /// Finds the principals of a control plane, in pods and outside.
    pub(crate) async fn find(site: &Site) -> Result<Self, Failure> {
        let (pods, beside) = tokio::join!(PrincipalPods::list(site), beside::find(site));
        let mut all = Vec::new();
        for address in beside {
            let uri = address.url.parse().or_fail("cannot use a recorded address")?;
            all.extend(Principal::at(address.name, &uri, address.recipient).ok());
        }
        let pods = match pods {
            // An embedded control plane has no pods.
            Err(_) if !all.is_empty() => PrincipalPods::default(),
            pods => pods?,
        };
        all.extend(in_pods(site, &pods.running).await?);
        if all.is_empty() {
            return Err(pods.absence(site, "; `tiphys status` also takes --metrics-url").await);
        }
        Ok(Self { stuck: pods.stuck, ..Self::new(all) })
    }

    /// For questions that principals pass on to each other.
    pub(crate) fn patiently(self) -> Self {
        Self { patience: LONG_PATIENCE, ..self }
    }

    /// For commands that a principal takes although it serves no agents.
    pub(crate) fn that_answer(self, probe: &'static str) -> Self {
        Self { probe, ..self }
    }

    /// The first answer to a question to which all principals have the same.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        self.get_or_refusal(path).await.map_err(|refusal| refusal.failure)
    }

    /// The same, for questions that the caller can answer itself if no principal does.
    pub(crate) async fn get_or_refusal<T: DeserializeOwned>(&self, path: &str) -> Result<T, Refusal> {
        let answer = self.ask(path).await?;
        Ok(serde_json::from_slice(&answer).or_fail(format!("the principal's {path} is unreadable"))?)
    }

    async fn ask(&self, path: &str) -> Result<Vec<u8>, Refusal> {
        let ask = |principal| Principal::send(principal, Method::GET, path, Vec::new(), self.patience);
        let mut answers: FuturesUnordered<_> = self.all.iter().map(ask).collect();
        let mut refusal = None;
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(answer) => return Ok(answer),
                // The first one says more than the silence of others.
                Err(other) => _ = refusal.get_or_insert(other),
            }
        }
        Err(refusal.unwrap_or_else(|| Failure::new("there is no principal").into()))
    }

    /// Sends a command to the first principal that answers.
    pub(crate) async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: Option<&(impl Serialize + Sync)>,
    ) -> Result<T, Failure> {
        let body = body.map(serde_json::to_vec).transpose().or_fail("cannot write the request")?;
        let probes = self.all.iter().map(|principal| {
            Box::pin(async move {
                let probe = principal.send(Method::GET, self.probe, Vec::new(), PATIENCE).await;
                probe.map(|_| principal)
            })
        });
        let asked = async {
            let (principal, _) = select_ok(probes).await?;
            principal.send(Method::POST, path, body.unwrap_or_default(), LONG_PATIENCE).await
        };
        let answer = asked.await.map_err(|refusal| refusal.failure)?;
        serde_json::from_slice(&answer).or_fail(format!("the principal's answer to {path} is unreadable"))
    }

    /// Reads the metrics of all principals.
    ///
    /// # Errors
    /// No principal has answered with metrics.
    pub(crate) async fn metrics(&self) -> Result<Metrics, Failure> {
        let pages = self.all.iter().map(|principal| principal.metrics(&self.metrics, self.patience));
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

impl Principal {
    /// One outside pods.
    fn at(name: String, uri: &Uri, header: Option<(HeaderName, HeaderValue)>) -> Result<Self, Failure> {
        let (scheme, authority) = (uri.scheme_str().unwrap_or("http"), uri.authority().or_fail("no host")?);
        let base = Uri::builder().scheme(scheme).authority(authority.clone()).path_and_query("/").build();
        let mut config = Config::new(base.or_fail("cannot use the address of a principal")?);
        // Plain HTTP needs no CAs, and loading them fails where there are none, as in the container image.
        config.root_cert = (scheme == "http").then(Vec::new);
        config.headers.extend(header);
        let client = client_of_principal(&config).or_fail("cannot make a client for a principal")?;
        Ok(Self { name, client, proxy: None })
    }

    async fn metrics(&self, path: &str, patience: Duration) -> Result<Vec<Sample>, Failure> {
        let page = self.send(Method::GET, path, Vec::new(), patience).await;
        let page = page.map_err(|refusal| refusal.failure.remedy(CHECK))?;
        let samples = parse(&String::from_utf8_lossy(&page));
        // argocd-agent's principal uses the second and third prefix. Each principal has some of these metrics from the
        // start.
        let of_principal = ["tiphys_principal_", "argocd_principal_", "principal_"];
        if samples.iter().all(|sample| !of_principal.iter().any(|prefix| sample.name.starts_with(prefix))) {
            return Err(Failure::new("the page has no metrics of a principal").remedy(CHECK));
        }
        Ok(samples)
    }

    /// Returns the answer, of up to [`LARGEST`] bytes.
    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Vec<u8>,
        patience: Duration,
    ) -> Result<Vec<u8>, Refusal> {
        let name = &self.name;
        let request =
            http::Request::builder().method(method).uri(path).header(CONTENT_TYPE, "application/json");
        let request = request.body(body.into()).or_fail("cannot write the request")?;
        let late = || Failure::new(format!("principal {name} does not answer")).remedy(CHECK);
        let is_read = request.method() == Method::GET;
        let sent = tokio::time::timeout(patience, self.client.send(request)).await.map_err(|_| late())?;
        let answer = match (sent, &self.proxy) {
            // Users whose role is of an earlier version may read the metrics in this way, and no more.
            (Err(kube::Error::Api(refusal)), Some((client, prefix))) if is_read && refusal.code == 403 => {
                let request = http::Request::get(format!("{prefix}{path}")).body(Vec::new().into());
                let sent = client.send(request.or_fail("cannot write the request")?);
                tokio::time::timeout(patience, sent).await.map_err(|_| late())?
            }
            (sent, _) => sent,
        };
        let answer = answer.or_fail(format!("cannot ask principal {name}"))?;
        let status = answer.status();
        let page = body::read_limited(body::boxed(answer.into_body()), LARGEST);
        let page = tokio::time::timeout(patience.max(LONG_PATIENCE), page).await.map_err(|_| late())?;
        let page = page.or_fail(format!("the answer of principal {name} cannot be read"))?;
        if status.is_success() {
            return Ok(page.into());
        }
        let message = message_of(status, &page);
        let failure = match status {
            StatusCode::NOT_FOUND if page.is_empty() => {
                let unknown = format!("principal {name} does not know {path}");
                return Err(Failure::new(unknown).remedy("upgrade it to the version of this command").into());
            }
            StatusCode::UNAUTHORIZED => {
                Failure::new(format!("principal {name}: {message}")).remedy(match self.proxy {
                    Some(_) => "use a kubeconfig with a token, as `kubectl create token NAME` makes one",
                    None if is_read => "use the account of the principal, or sudo",
                    None => "use a kubeconfig that may create ConfigMaps in the principal's namespace",
                })
            }
            _ => Failure::new(message),
        };
        let is_answer =
            [StatusCode::BAD_REQUEST, StatusCode::NOT_FOUND, StatusCode::CONFLICT].contains(&status);
        Err(Refusal { failure, is_answer })
    }
}

/// The text of a refusal, safe to print.
pub(super) fn message_of(status: StatusCode, page: &[u8]) -> String {
    let message = serde_json::from_slice::<Value>(page).ok();
    let message = message.as_ref().and_then(|answer| answer["message"].as_str());
    let text = String::from_utf8_lossy(page);
    let message = message.or_else(|| text.lines().next()).filter(|text| !text.is_empty());
    output::visible(message.unwrap_or(status.as_str())).into_owned()
}

/// A path with parameters.
pub(crate) fn with_query<'a>(
    path: &str,
    parameters: impl IntoIterator<Item = (&'a str, impl AsRef<str>)>,
) -> String {
    format!("{path}?{}", form_urlencoded::Serializer::new(String::new()).extend_pairs(parameters).finish())
}

/// The principals in running pods.
async fn in_pods(site: &Site, pods: &[PrincipalPod]) -> Result<Vec<Principal>, Failure> {
    let mut found = Vec::new();
    for pod in pods {
        let port = pod.port(site, "metrics-port", "ARGOCD_PRINCIPAL_METRICS_PORT", "metrics").await;
        let (name, port) = (pod.name.clone(), port.unwrap_or(METRICS_PORT));
        let login = login(&token_of(&site.config.auth_info)).await?;
        let client =
            Endpoint::Pod { pods: Box::new(site.api()), name: name.clone(), port }.client(login, false);
        let prefix = format!("/api/v1/namespaces/{}/pods/{name}:{port}/proxy", site.namespace);
        found.push(Principal { name, client, proxy: Some((site.client.clone(), prefix)) });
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
        let said = refused(&Principals { patience: PATIENCE * 1000, ..principal }).await;
        assert!(said.contains("cannot be read"), "{said}");
    }

    #[tokio::test]
    async fn hung_principal_is_not_waited_for() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let hung = Principals::at(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
        let said = refused(&Principals { patience: Duration::from_millis(1), ..hung }).await;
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
