//! Passes requests from the tunnel to the runner. The agent itself starts no command, and reads none of these requests' bodies.

pub(crate) mod options;

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, Client};
use tiphys_core::body::{self, Body, BoxError};
use tiphys_core::process::options::check_namespace_name;
use tiphys_core::process::{clock, tasks};
use tiphys_kube::client::api_message;
use tiphys_kube::pod_port;
use tiphys_kube::pod_status::{NotRunning, Outlook};
use tiphys_model::selector::Selector;
use tiphys_net::http::proxy_answer::relay;
use tiphys_net::http::refusal::Refusal;
use tiphys_net::transport::Stream;
use tiphys_net::transport::tunnel::{self, Requester, StrictBody};
use tiphys_runs::runner::{Caller, PAUSE, PORT};
use tokio::net::UnixStream;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// How long a request waits for a connection to the runner, including the search for its pod. After that, it gets status 503.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time between two pings of the runner. They are needed, because a port-forward stays open when its pod's node is lost.
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// The address of the runner of remote commands, as given in `--runner`: a Unix socket on this host, or the namespace and labels
/// of a pod that the agent reaches by a port-forward.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RunnerAddress {
    Unix(PathBuf),
    /// The runner is in a pod with these labels, and is reached by a port-forward.
    Pod {
        namespace: String,
        labels: String,
    },
}

impl RunnerAddress {
    /// Returns the namespace of the runner's pod, or `None` for a Unix socket.
    pub fn namespace(&self) -> Option<String> {
        match self {
            Self::Unix(_) => None,
            Self::Pod { namespace, .. } => Some(namespace.clone()),
        }
    }
}

impl FromStr for RunnerAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(path) = text.strip_prefix("unix:")
            && !path.is_empty()
        {
            return Ok(Self::Unix(path.into()));
        }
        if let Some(pod) = text.strip_prefix("pod:")
            && let Some((namespace, labels)) = pod.split_once('/')
            && !labels.trim().is_empty()
        {
            check_namespace_name("--runner", namespace).map_err(|problem| problem.message)?;
            Selector::parse(labels).map_err(|mistake| mistake.to_string())?;
            return Ok(Self::Pod { namespace: namespace.to_owned(), labels: labels.to_owned() });
        }
        Err(format!("{text:?} is neither unix:PATH nor pod:NAMESPACE/LABELS"))
    }
}

/// Forwards the principal's requests about remote commands to the runner. They share one HTTP/2 connection, which a request opens
/// if it is missing or has closed.
pub(crate) struct RunnerLink {
    address: RunnerAddress,
    client: Client,
    /// Returns the reason of an active pause, or `None` if the agent is not paused.
    pause: Box<dyn Fn() -> Option<String> + Send + Sync>,
    /// The last connection to the runner, which may have closed since, with the task that drives it. It is `None` at first.
    connection: Mutex<Option<(Requester, AbortOnDropHandle<()>)>>,
}

impl RunnerLink {
    pub(crate) fn new(
        address: RunnerAddress,
        client: Client,
        pause: impl Fn() -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        Self { address, client, pause: Box::new(pause), connection: Mutex::default() }
    }

    /// Forwards a request to the runner, and answers with status 503 if the runner does not answer. If the agent is paused, a
    /// header tells the runner so. A terminal is closed when `scope` is cancelled.
    pub(crate) async fn serve(&self, request: Request<Incoming>, scope: CancellationToken) -> Response<Body> {
        let mut request = request.map(|incoming| body::boxed(StrictBody::from(incoming)));
        // The runner must hear of a pause. If the principal has named none, the agent adds any that it knows itself.
        if !request.headers().contains_key(PAUSE) {
            Caller { pause: (self.pause)(), ..Caller::default() }.write(request.headers_mut());
        }
        let answer = async {
            let runner = tokio::time::timeout(CONNECT_TIMEOUT, self.connect()).await;
            let runner = runner.map_err(|_| "it cannot be connected to in time")??;
            Ok::<_, BoxError>(relay(&runner, request, scope).await?)
        };
        answer.await.unwrap_or_else(|error| {
            let why = format!("the runner does not answer: {error}");
            Refusal::new(StatusCode::SERVICE_UNAVAILABLE, "runner", why).into_response()
        })
    }

    /// Returns the open connection to the runner, or opens a new one over its Unix socket or a port-forward.
    async fn connect(&self) -> Result<Requester, BoxError> {
        let mut connection = self.connection.lock().await;
        if let Some((open, _)) = connection.as_ref().filter(|(open, _)| !open.is_closed()) {
            return Ok(open.clone());
        }
        let stream: Box<dyn Stream> = match &self.address {
            RunnerAddress::Unix(path) => {
                let stream = UnixStream::connect(path).await;
                Box::new(stream.map_err(|error| format!("{}: {error}", path.display()))?)
            }
            RunnerAddress::Pod { namespace, labels } => {
                let pods = Api::namespaced(self.client.clone(), namespace);
                let pod = running_pod(&pods, labels).await?;
                let pod = pod.ok_or_else(|| format!("no pod with {labels} runs in namespace {namespace}"))?;
                Box::new(pod_port::connect(&pods, &pod, PORT).await?)
            }
        };
        let (requester, driver) = tunnel::open(stream, Some(PING_INTERVAL)).await?;
        let task = tasks::spawn(async move {
            if let Err(error) = driver.await {
                tracing::debug!(%error, "the connection to the runner broke");
            }
        });
        *connection = Some((requester.clone(), AbortOnDropHandle::new(task)));
        Ok(requester)
    }
}

/// Returns the name of the oldest running pod with `labels`, so that all requests reach the same runner and its records on disk.
/// A pod that is being deleted counts until its grace period is over, because it has the outcomes of its commands.
///
/// If no pod runs, this fails with the reason why one of them does not, or returns `None` if it finds no such reason.
async fn running_pod(pods: &Api<Pod>, labels: &str) -> Result<Option<String>, BoxError> {
    let listed =
        pods.list(&ListParams::default().labels(labels)).await.map_err(|error| api_message(&error))?;
    // A pod whose grace period is over is ignored, because that of a lost node is never removed.
    let now = clock::now();
    let listed = listed
        .items
        .iter()
        .filter(|pod| pod.metadata.deletion_timestamp.as_ref().is_none_or(|end| end.0 > now));
    let running = listed.clone().filter(|pod| NotRunning::of_container(pod, "runner").is_none());
    if let Some(pod) = running.min_by_key(|pod| &pod.metadata.creation_timestamp) {
        return Ok(pod.metadata.name.clone());
    }
    // A pod that has not ended explains more than one that has.
    match listed.filter_map(NotRunning::of).min_by_key(|pod| pod.outlook == Outlook::Ended) {
        Some(stuck) => Err(stuck.to_string().into()),
        None => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_a_socket_or_labelled_pods() {
        assert_eq!("unix:/run/r.sock".parse(), Ok(RunnerAddress::Unix("/run/r.sock".into())));
        let (namespace, labels) = ("ops".to_owned(), "app.kubernetes.io/name=runner".to_owned());
        assert_eq!(format!("pod:ops/{labels}").parse(), Ok(RunnerAddress::Pod { namespace, labels }));
        for wrong in ["", "unix:", "/run/r.sock", "pod:ops", "pod:ops/", "pod:/a=b", "127.0.0.1:8505"] {
            assert!(wrong.parse::<RunnerAddress>().is_err(), "{wrong}");
        }
    }
}
