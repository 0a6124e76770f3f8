//! DNS for the domain `consul`, over UDP and TCP.

mod answer;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Message, MessageType};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::metrics::Metrics;
use crate::state::State;

/// Longest query over UDP.
const MAX_QUERY: u16 = 4096;
/// Longest answer over UDP, for a client that offers as much. HAProxy does not ask again over TCP.
const MAX_DATAGRAM: u16 = 65_000;
const MAX_CONNECTIONS: usize = 512;
const IDLE: Duration = Duration::from_secs(10);
/// Pause after a failure of a socket, for example without free file descriptors.
const FAILURE_DELAY: Duration = Duration::from_millis(200);

pub(crate) struct Sockets {
    udp: UdpSocket,
    tcp: TcpListener,
}

impl Sockets {
    pub(crate) async fn bind(address: SocketAddr) -> io::Result<Self> {
        // A free port of TCP may be in use for UDP.
        let mut attempts = if address.port() == 0 { 10 } else { 1 };
        loop {
            let tcp = TcpListener::bind(address).await?;
            attempts -= 1;
            match UdpSocket::bind(tcp.local_addr()?).await {
                Err(_) if attempts > 0 => {}
                udp => return Ok(Self { udp: udp?, tcp }),
            }
        }
    }

    pub(crate) fn address(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }

    /// Never ends.
    pub(crate) async fn serve(self, state: Arc<State>, metrics: Arc<Metrics>) {
        let resolver = Arc::new(Resolver { state, metrics });
        let (mut connections, mut datagram) = (JoinSet::new(), [0; MAX_QUERY as usize]);
        loop {
            let served = tokio::select! {
                Some(_) = connections.join_next() => Ok(()),
                accepted = self.tcp.accept(), if connections.len() < MAX_CONNECTIONS => {
                    accepted.map(|(stream, _)| drop(connections.spawn(Arc::clone(&resolver).converse(stream))))
                }
                received = self.udp.recv_from(&mut datagram) => received.map(|(length, from)| {
                    let Some(answer) = resolver.resolve(&datagram[..length], false) else { return };
                    if let Err(error) = self.udp.try_send_to(&answer, from) {
                        tracing::debug!(%from, %error, "cannot send a DNS answer; the client will ask again");
                    }
                }),
            };
            if let Err(error) = served {
                tracing::warn!(%error, "cannot receive DNS queries");
                sleep(FAILURE_DELAY).await;
            }
        }
    }
}

struct Resolver {
    state: Arc<State>,
    metrics: Arc<Metrics>,
}

impl Resolver {
    async fn converse(self: Arc<Self>, mut stream: TcpStream) -> io::Result<()> {
        loop {
            let exchange = async {
                let mut query = vec![0; stream.read_u16().await?.into()];
                stream.read_exact(&mut query).await?;
                let answer = self.resolve(&query, true).ok_or(io::ErrorKind::InvalidData)?;
                let length = u16::try_from(answer.len()).map_err(io::Error::other)?;
                stream.write_all(&[&length.to_be_bytes(), answer.as_slice()].concat()).await
            };
            timeout(IDLE, exchange).await??;
        }
    }

    /// `None` for bytes that are no query.
    fn resolve(&self, query: &[u8], is_tcp: bool) -> Option<Vec<u8>> {
        let query =
            Message::from_vec(query).ok().filter(|it| it.metadata.message_type == MessageType::Query)?;
        let mut answer = answer::answer(&query, self.state.read().ok().as_deref(), MAX_QUERY);
        self.metrics.dns_queries.with_label_values(&[format!("{:?}", answer.metadata.response_code)]).inc();
        let limit = if is_tcp { u16::MAX } else { query.max_payload().min(MAX_DATAGRAM) };
        loop {
            let encoded = answer.to_vec().ok().filter(|encoded| encoded.len() <= limit.into());
            if encoded.is_some() || answer.answers.is_empty() {
                return encoded;
            }
            // Clients can ask for the addresses of SRV targets.
            if std::mem::take(&mut answer.additionals).is_empty() {
                answer.answers.truncate(answer.answers.len() * 3 / 4);
                answer.metadata.truncation = !is_tcp;
            }
        }
    }
}
