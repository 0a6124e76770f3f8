//! Pods beside the runner, made with its service account.

use std::time::Duration;

use bytes::Bytes;
use futures::{SinkExt as _, StreamExt as _};
use http::{Method, Request};
use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use kube::api::AttachParams;
use rustix::termios::{OptionalActions, tcgetattr, tcgetwinsize, tcsetattr};
use serde::Deserialize as _;
use serde_json::{Value, json};
use tiphys_kube::client::{self, Access, api_message};
use tiphys_kube::pod_status::{NotRunning, Outlook};
use tiphys_net::http::exec_channels::{self, Channel, CommandResult};
use tokio::io::AsyncReadExt as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::OnceCell;
use tokio::time::{Instant, interval, sleep};
use tokio_tungstenite::tungstenite::Message;

use super::spec::{self, Spec};
use super::{Found, IDLE, Labels, OWNER, POLL, Presence, RECORD, Sink, Stdin};

/// Fields of the pod's spec that a file cannot set.
pub(super) const OWN_FIELDS: [&str; 4] =
    ["containers", "restartPolicy", "activeDeadlineSeconds", "automountServiceAccountToken"];
/// The same for its container.
pub(super) const OWN_CONTAINER_FIELDS: [&str; 5] = ["name", "image", "command", "args", "resources"];
const CONTAINER: &str = "session";
/// Time for which Kubernetes may fail to start a pod. An autoscaler needs minutes for a node.
const START_TIMEOUT: Duration = Duration::from_mins(10);

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Client(#[from] Box<client::Error>),
    #[error(transparent)]
    BuildRequest(#[from] http::Error),
    #[error(transparent)]
    BuildExec(#[from] kube::core::request::Error),
    #[error("{}", api_message(.0))]
    Request(#[source] Box<kube::Error>),
    #[error(transparent)]
    Spec(#[from] spec::Error),
    #[error("this API server cannot end the input of a command; that needs Kubernetes 1.30")]
    CloseInput,
    #[error("its pod is gone")]
    Gone,
    /// See [`Presence::Lost`].
    #[error("{0}")]
    Lost(String),
    #[error("its pod has not started in 10 minutes: {0}")]
    StartTimeout(String),
    #[error("the connection to the pod has failed: {0}")]
    Stream(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The API server's message.
    #[error("{0}")]
    Exec(String),
}

pub(crate) fn is_in_pod() -> bool {
    std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
}

/// The client with the service account of the runner's pod.
pub(crate) async fn cluster_client() -> Result<&'static Client, Error> {
    static CLIENT: OnceCell<Client> = OnceCell::const_new();
    let make = async || client::client(&client::process_config(&Access::default()).await?);
    Ok(CLIENT.get_or_try_init(make).await.map_err(Box::new)?)
}

/// The client, and the path of the pods in its namespace.
async fn connect() -> Result<(&'static Client, String), Error> {
    let client = cluster_client().await?;
    Ok((client, format!("/api/v1/namespaces/{}/pods", client.default_namespace())))
}

/// `None` if the object is not found.
async fn request(method: Method, rest: &str, body: Option<Value>) -> Result<Option<Value>, Error> {
    let (client, pods) = connect().await?;
    let body = body.map(|body| body.to_string().into_bytes()).unwrap_or_default();
    let request =
        Request::builder().method(method).uri(pods + rest).header("content-type", "application/json");
    match client.request(request.body(body)?).await {
        Ok(answer) => Ok(Some(answer)),
        Err(kube::Error::Api(status)) if status.code == 404 && rest.starts_with('/') => Ok(None),
        Err(error) => Err(Error::Request(error.into())),
    }
}

pub(super) async fn create(name: &str, spec: &Spec, labels: &Labels<'_>) -> Result<(), Error> {
    let mut container = json!({
        "name": CONTAINER,
        "image": spec.image(),
        "command": ["/bin/sh", "-c", IDLE],
        "securityContext": {"allowPrivilegeEscalation": false, "seccompProfile": {"type": "RuntimeDefault"}},
    });
    let limits = [
        ("memory", spec.memory.map(String::from)),
        ("cpu", spec.cpu.map(String::from)),
        ("ephemeral-storage", spec.disk.map(String::from)),
    ];
    for (resource, limit) in limits.into_iter().filter(|(_, limit)| limit.is_some()) {
        container["resources"]["limits"][resource] = json!(limit);
    }
    let mut pod = json!({"enableServiceLinks": false, "terminationGracePeriodSeconds": 10});
    for (field, value) in &spec.pod {
        pod[field] = value.clone();
    }
    // The level "restricted" of pod security asks for it. Root keeps the capabilities that package managers need.
    if pod["securityContext"]["runAsNonRoot"] == true {
        container["securityContext"]["capabilities"] = json!({"drop": ["ALL"]});
    }
    for (field, value) in &spec.container {
        match (&mut container[field], value) {
            (Value::Object(defaults), Value::Object(given)) => defaults.extend(given.clone()),
            (place, _) => *place = value.clone(),
        }
    }
    // The deadline of a pod cannot be extended.
    let own = [json!([container]), json!("Never"), json!(spec.max_ttl()?.as_secs()), json!(false)];
    for (field, value) in OWN_FIELDS.into_iter().zip(own) {
        pod[field] = value;
    }
    let metadata =
        json!({"name": name, "labels": {OWNER: labels.owner}, "annotations": {RECORD: labels.record}});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod});
    request(Method::POST, "?fieldValidation=Strict", Some(pod)).await.map(drop)
}

fn not_running(pod: &Value) -> Option<NotRunning> {
    NotRunning::of(&Pod::deserialize(pod).ok()?)
}

fn presence(pod: &Value) -> Presence {
    if !pod["metadata"]["deletionTimestamp"].is_null() {
        return Presence::Lost("its pod is deleted".to_owned());
    }
    match not_running(pod).filter(|pod| pod.outlook >= Outlook::Invalid) {
        Some(NotRunning { cause, .. }) => Presence::Lost(format!("its pod cannot run: {cause}")),
        None => Presence::Present,
    }
}

pub(super) async fn started(name: &str, waits: impl Fn(String)) -> Result<(), Error> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        let pod = request(Method::GET, &format!("/{name}"), None).await?.ok_or(Error::Gone)?;
        if let Presence::Lost(cause) = presence(&pod) {
            return Err(Error::Lost(cause));
        }
        let Some(NotRunning { cause, outlook, .. }) = not_running(&pod) else { return Ok(()) };
        if outlook == Outlook::Retrying {
            if Instant::now() > deadline {
                return Err(Error::StartTimeout(cause));
            }
            waits(format!("its pod waits: {cause}"));
        }
        sleep(2 * POLL).await;
    }
}

pub(super) async fn destroy(name: &str) -> Result<(), Error> {
    let path = format!("/{name}");
    let mut pod = request(Method::DELETE, &path, None).await?;
    while pod.is_some() {
        sleep(2 * POLL).await;
        pod = request(Method::GET, &path, None).await?;
    }
    Ok(())
}

pub(super) async fn list(owner: &str) -> Result<Vec<Found>, Error> {
    let list =
        request(Method::GET, &format!("?labelSelector={OWNER}%3D{owner}"), None).await?.unwrap_or_default();
    let found = |pod: &Value| {
        Some(Found {
            name: pod["metadata"]["name"].as_str()?.to_owned(),
            record: pod["metadata"]["annotations"][RECORD].as_str().unwrap_or_default().to_owned(),
            presence: presence(pod),
        })
    };
    Ok(list["items"].as_array().into_iter().flatten().filter_map(found).collect())
}

pub(super) async fn attach(
    name: &str,
    argv: &[String],
    stdin: Stdin,
    sink: &mut dyn Sink,
) -> Result<i32, Error> {
    let (client, pods) = connect().await?;
    let terminal = stdin == Stdin::Terminal;
    let streams = if terminal { AttachParams::interactive_tty() } else { AttachParams::default() };
    let streams = streams.stdin(stdin != Stdin::Empty).container(CONTAINER);
    let connection = client.connect(kube::core::Request::new(pods).exec(name, argv, &streams)?).await;
    let connection = connection.map_err(|error| Error::Request(error.into()))?;
    if stdin == Stdin::Passed && !connection.supports_stream_close() {
        return Err(Error::CloseInput);
    }
    let (mut sender, mut receiver) = connection.into_stream().split();
    let sending = async {
        let mut resized = signal(SignalKind::window_change())?;
        let mut message = Message::Ping(Bytes::new());
        if terminal {
            // The terminal in the pod echoes, edits lines and makes signals.
            let mut settings = tcgetattr(std::io::stdin())?;
            settings.make_raw();
            tcsetattr(std::io::stdin(), OptionalActions::Now, &settings)?;
            message = Message::Binary(size()?);
        }
        let (mut input, mut piece, mut has_input) =
            (tokio::io::stdin(), vec![0; 32 << 10], stdin != Stdin::Empty);
        // The client ends a connection that is silent for a minute.
        let mut pings = interval(80 * POLL);
        while sender.send(message).await.is_ok() {
            message = tokio::select! {
                read = input.read(&mut piece), if has_input => {
                    let length = read?;
                    has_input = length > 0;
                    let is_end = length == 0 && !terminal;
                    Message::Binary(if is_end { Channel::Stdin.close_message() } else { Channel::Stdin.message(&piece[..length]) })
                }
                _ = resized.recv(), if terminal => Message::Binary(size()?),
                _ = pings.tick() => Message::Ping(Bytes::new()),
            };
        }
        // The result may still be waiting to be read, and reading reports a broken connection.
        std::future::pending().await
    };
    let receiving = async {
        loop {
            let Message::Binary(data) = receiver.next().await.ok_or("it was closed")?? else { continue };
            match Channel::split(data) {
                Some((Channel::Stdout, data)) => sink.stdout(&data)?,
                Some((Channel::Stderr, data)) => sink.stderr(&data)?,
                Some((Channel::Status, data)) if !data.is_empty() => {
                    return Ok(CommandResult::from_status(&data));
                }
                Some(_) | None => {}
            }
        }
    };
    // Both run at once: a program may write before it reads on.
    let ended: Result<_, Box<dyn std::error::Error + Send + Sync>> = tokio::select! {
        ended = receiving => ended,
        failed = sending => failed,
    };
    match ended.map_err(Error::Stream)? {
        CommandResult::Success => Ok(0),
        CommandResult::Exit(code) => Ok(u8::try_from(code).map_or(1, i32::from)),
        CommandResult::Failed(cause) => Err(Error::Exec(cause)),
    }
}

/// The message with the size of this process's terminal.
fn size() -> std::io::Result<Bytes> {
    let size = tcgetwinsize(std::io::stdin())?;
    let size = exec_channels::Size { width: size.ws_col, height: size.ws_row };
    Ok(Channel::Resize.message(&serde_json::to_vec(&size)?))
}
