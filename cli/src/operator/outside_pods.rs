//! Principals that run outside pods. Each records its address in a ConfigMap of the control plane, where commands find it.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use http::{HeaderName, HeaderValue, StatusCode};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{DeleteParams, ListParams, ObjectMeta};
use kube::{Api, Client};
use tiphys_kube::compare_and_swap;
use tiphys_net::http::local_account;
use tokio::net::TcpStream;

use super::names::RECORDED_OPTIONS;
use super::site::Site;
use crate::earlier_releases;

/// The label of the ConfigMaps with the principals' addresses. These ConfigMaps mean nothing at another control plane.
pub(crate) const LABEL: &str = "tiphys.io/principal-address";
/// The header with the ID of the principal that a request is meant for. After a crash, another principal can have its port.
const RECIPIENT: HeaderName = HeaderName::from_static("tiphys-principal");
/// How long writing or deleting the ConfigMap may delay a principal's start or end. It also limits the check of a recorded
/// port.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The address at which operators' commands reach the metrics port, and possibly the web port, of a principal outside pods. It
/// is not the address for agents.
pub(super) struct Address {
    pub(super) name: String,
    /// The URL of the principal's metrics port.
    pub(super) url: String,
    /// The header that requests must carry, so that no other principal at the same port accepts them. It is `None` for an earlier
    /// release, which has recorded only its options.
    pub(super) recipient: Option<(HeaderName, HeaderValue)>,
    /// The principal's options that differ from the defaults, or `None` if they were not recorded with the address.
    pub(super) options: Option<BTreeMap<String, String>>,
    /// The principal's web port, or `None` if it is turned off or was not recorded.
    pub(super) web: Option<WebPort>,
}

/// The web port of a principal outside pods. Users send their tokens there, and after a crash any process can listen on it,
/// so the listener's account is checked first.
pub(super) struct WebPort {
    address: SocketAddr,
    /// The account that runs the principal, as `UID@HOST`.
    owner: String,
}

impl WebPort {
    /// Returns the web port that a principal's options name, or `None` if it is turned off.
    fn new(options: &BTreeMap<String, String>, owner: &str) -> Option<Self> {
        let port = options.get("web-port")?.parse().ok().filter(|port| *port != 0)?;
        let host = options.get("web-host").and_then(|host| host.parse::<IpAddr>().ok());
        Some(Self {
            address: (host.unwrap_or_else(|| Ipv4Addr::LOCALHOST.into()), port).into(),
            owner: owner.to_owned(),
        })
    }

    pub(super) fn is_loopback(&self) -> bool {
        self.address.ip().is_loopback()
    }

    /// Connects to the port, and fails unless the process that has accepted the connection runs under the principal's account.
    pub(super) async fn connect(&self) -> io::Result<TcpStream> {
        if !self.owner.ends_with(&format!("@{}", host())) {
            return Err(io::Error::other("it runs on another machine"));
        }
        let stream = TcpStream::connect(self.address).await?;
        stream.set_nodelay(true)?;
        // The kernel knows the account of the other end only once the connection is accepted, so ask with growing delays.
        for attempt in 0..10 {
            tokio::time::sleep(Duration::from_millis((4 << attempt) - 4)).await;
            let server = stream.peer_addr()?;
            let client = stream.local_addr()?;
            match tokio::task::spawn_blocking(move || local_account::of(server, client)).await? {
                Some(user) if account(user) == self.owner => return Ok(stream),
                Some(_other_account) => break,
                None => {}
            }
        }
        Err(io::Error::other(format!("nothing proves that it is the one that listens at {}", self.address)))
    }
}

/// Returns this machine's host name, reduced to the characters that the name of a ConfigMap can have.
fn host() -> String {
    let host = tiphys_net::host_name().to_lowercase();
    host.chars().filter(|letter| matches!(letter, 'a'..='z' | '0'..='9' | '-')).collect()
}

/// Returns `UID@HOST` for an account of this machine.
fn account(user: u32) -> String {
    format!("{user}@{}", host())
}

/// The ConfigMap in which the principal of this process has recorded its address.
pub(crate) struct Record {
    maps: Api<ConfigMap>,
    name: String,
    /// A random ID of this start, which requests repeat in the header [`RECIPIENT`].
    id: String,
}

impl Record {
    /// Records in a ConfigMap that the principal of this process serves its metrics at `port`, with its `options` and its
    /// account. A failure is only logged, and a timeout is ignored.
    ///
    /// With `is_embedded`, commands look for the port on the host of the control plane's API server, and otherwise on loopback.
    pub(crate) async fn write(
        client: Client,
        namespace: &str,
        port: u16,
        is_embedded: bool,
        options: &BTreeMap<String, String>,
    ) -> Self {
        let record = Self {
            maps: Api::namespaced(client, namespace),
            name: format!("tiphys-principal-{}-{port}", host()),
            id: uuid::Uuid::new_v4().to_string(),
        };
        let data = [
            ("port", port.to_string()),
            ("id", record.id.clone()),
            ("account", account(rustix::process::geteuid().as_raw())),
            ("embedded", is_embedded.to_string()),
            ("options", serde_json::json!(options).to_string()),
        ];
        let map = ConfigMap {
            metadata: ObjectMeta {
                labels: Some([(LABEL.to_owned(), "true".to_owned())].into()),
                ..ObjectMeta::default()
            },
            data: Some(data.map(|(key, value)| (key.to_owned(), value)).into()),
            ..ConfigMap::default()
        };
        // This overwrites the ConfigMap that a killed process may have left.
        let written = compare_and_swap::update_known(&record.maps, &record.name, None, |_| Some(map.clone()));
        if let Ok(Err(error)) = tokio::time::timeout(TIMEOUT, written).await {
            tracing::warn!(%error, "the address cannot be recorded, so `tiphys status` and others need --metrics-url");
        }
        record
    }

    /// Wraps `router`, so that it answers 421 to requests whose header names another principal.
    pub(crate) fn guard(&self, router: Router) -> Router {
        async fn check(State(id): State<String>, request: Request, next: Next) -> Response {
            let recipient = request.headers().get(RECIPIENT);
            if recipient.is_some_and(|recipient| recipient.as_bytes() != id.as_bytes()) {
                let message = "the principal has just restarted, or another one has its port\n";
                return (StatusCode::MISDIRECTED_REQUEST, message).into_response();
            }
            next.run(request).await
        }
        router.layer(from_fn_with_state(self.id.clone(), check))
    }

    pub(crate) async fn delete(self) {
        // A failure does no harm, because commands skip a ConfigMap whose port refuses connections.
        let _ = tokio::time::timeout(TIMEOUT, self.maps.delete(&self.name, &DeleteParams::default())).await;
    }
}

/// Returns the recorded addresses of the principals that run outside pods, without those whose port refuses connections. If none
/// is left, the address is derived from the options that an embedded control plane has recorded. The list is empty if the user
/// may not read ConfigMaps.
pub(super) async fn find(site: &Site) -> Vec<Address> {
    let listed = site.api::<ConfigMap>().list(&ListParams::default().labels(LABEL)).await;
    let maps = listed.map(|list| list.items).unwrap_or_default();
    let mut found = Vec::new();
    for map in maps {
        // A process that was killed leaves its ConfigMap behind.
        if let Some(address) = recorded_address(site, &map)
            && !refuses_connections(&address).await
        {
            found.push(address);
        }
    }
    if found.is_empty() {
        found.extend(address_in_options(site).await);
    }
    found
}

async fn refuses_connections(address: &Address) -> bool {
    let connecting = TcpStream::connect(address.url.trim_start_matches("http://"));
    let connected = tokio::time::timeout(TIMEOUT, connecting).await;
    matches!(connected, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}

/// Derives the address of an embedded control plane's principal from its recorded options, for an earlier release that has
/// recorded no address. Returns `None` without such options, or if they turn the metrics port off.
async fn address_in_options(site: &Site) -> Option<Address> {
    let options = site.api::<ConfigMap>().get_opt(RECORDED_OPTIONS).await.ok()??;
    let port = earlier_releases::metrics_port_in_options(&options.data.unwrap_or_default())?;
    let url = format!("http://{}", site.neighbour(port)?);
    let name = "of the embedded control plane".to_owned();
    Some(Address { name, url, recipient: None, options: None, web: None })
}

/// Reads a ConfigMap that [`Record::write`] has written. Returns `None` if it lacks the port or the ID.
fn recorded_address(site: &Site, map: &ConfigMap) -> Option<Address> {
    let data = map.data.as_ref()?;
    let port = data.get("port")?.parse().ok()?;
    let is_embedded = data.get("embedded").is_some_and(|value| value == "true");
    let url = if is_embedded {
        format!("http://{}", site.neighbour(port)?)
    } else {
        format!("http://127.0.0.1:{port}")
    };
    let name = map.metadata.name.as_ref()?.trim_start_matches("tiphys-principal-").to_owned();
    let options = data.get("options").and_then(|options| serde_json::from_str(options).ok());
    let web = options.as_ref().and_then(|options| WebPort::new(options, data.get("account")?));
    let id = data.get("id")?.parse().ok()?;
    Some(Address { name, url, recipient: Some((RECIPIENT, id)), options, web })
}
