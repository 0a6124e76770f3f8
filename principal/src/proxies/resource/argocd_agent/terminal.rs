//! Commands in containers through argocd-agent: requested by an event, and connected by a stream. Clients use
//! WebSocket, as kubectl and Argo CD do.
//!
//! argocd-agent sends all output as stdout, and runs commands in managed mode only.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt as _, StreamExt as _};
use http::header::{
    CONNECTION, HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL,
    SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{HeaderMap, Method, Response, StatusCode, request};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tiphys_core::body;
use tiphys_model::api_request::{ApiRequest, ResourcePath};
use tiphys_model::stream_requests::TerminalRequest;
use tiphys_model::{EventKind, Mode, Payload, Target};
use tiphys_net::http::audit::AuditRecord;
use tiphys_net::http::exec_channels::{self, Channel, CommandResult, Size, Version};
use tiphys_net::http::proxy_answer::ProxyAnswer;
use tiphys_net::http::refusal::Refusal;
use tiphys_net::transport::tunnel::upgrade;
use tiphys_proto::terminal_stream::TerminalStreamData;
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role};
use tokio_tungstenite::tungstenite::{Message, Utf8Bytes};
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::super::{Proxy, bad_request};
use super::pending_requests;
use super::streams::{Streams, Terminal};
use super::translate::{is_on, pairs, unsupported_request};
use crate::fleet::sessions::Agent;

/// Input is sent in pieces of at most this many bytes. argocd-agent truncates pieces that exceed its buffer, which is twice
/// this size.
const MAX_PIECE: usize = 16 << 10;
/// Closing a command's stdin is delayed by this time, because argocd-agent then drops the input that is still unread.
const CLOSE_INPUT_DELAY: Duration = Duration::from_secs(2);
/// Time limit for sending the result of the command to the client.
const CLOSE_LIMIT: Duration = Duration::from_secs(5);

type Socket = WebSocketStream<TokioIo<Upgraded>>;

impl Proxy {
    /// Asks argocd-agent to run a command in a container, and waits until it has opened a stream for it. Returns the
    /// response that upgrades the client's connection to a WebSocket, with the future that then carries the data.
    pub(super) async fn terminal(
        &self,
        record: &AuditRecord,
        agent: &Agent,
        asked: &ApiRequest,
        path: &ResourcePath,
        query: Option<&str>,
        mut parts: request::Parts,
    ) -> Result<ProxyAnswer, Refusal> {
        if agent.mode != Mode::Managed {
            return Err(unsupported_request(asked, "it runs commands in managed mode only"));
        }
        let (version, accept) = handshake(asked, &parts.method, &parts.headers)?;
        let on_client = parts.extensions.remove::<OnUpgrade>();
        let on_client = on_client.ok_or_else(|| bad_request("the connection cannot be upgraded"))?;
        let request = read_options(path, query)?;

        let streams = agent.state::<Streams>();
        let permit = streams.reserve()?;
        let session = pending_requests::session(agent)?;
        let payload = |uuid| Payload::TerminalRequest(TerminalRequest { uuid, ..request.clone() });
        let kind = EventKind::TerminalRequest;
        let terminal =
            pending_requests::ask(agent, &streams.terminals, Target::Terminal, kind, payload).await?;
        record.log_start();

        let stop = self.principal.stop.clone();
        let upgraded = async move {
            let _permit = permit;
            run_terminal(on_client, version, &request, terminal, session, stop).await
        };
        Ok(ProxyAnswer { response: upgrade_response(version, accept), upgraded: Some(Box::pin(upgraded)) })
    }
}

/// Builds the response that completes a WebSocket handshake. `accept` is the value of `Sec-WebSocket-Accept`.
fn upgrade_response(version: Version, accept: HeaderValue) -> Response<body::Body> {
    let mut response = Response::new(body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(SEC_WEBSOCKET_ACCEPT, accept);
    headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(version.as_str()));
    response
}

/// Translates the query of an `exec` request into the request for argocd-agent. Its UUID is added when it is sent.
fn read_options(path: &ResourcePath, query: Option<&str>) -> Result<TerminalRequest, Refusal> {
    let pairs = pairs(query)?;
    let value_of = |name: &str| pairs.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str());
    // The parameter `command` is repeated for each word.
    let command = pairs.iter().filter(|(name, _)| name == "command").map(|(_, word)| word.clone());
    Ok(TerminalRequest {
        uuid: String::new(),
        namespace: path.namespace.clone(),
        pod_name: path.name.clone(),
        container_name: value_of("container").unwrap_or_default().to_owned(),
        command: command.collect(),
        tty: value_of("tty").is_some_and(is_on),
        stdin: value_of("stdin").is_some_and(is_on),
        stdout: value_of("stdout").is_none_or(is_on),
        stderr: value_of("stderr").is_none_or(is_on),
    })
}

/// Checks a client's WebSocket handshake. Returns the agreed version of Kubernetes' channel protocol, and the value of
/// `Sec-WebSocket-Accept` (RFC 6455, 4.2.2).
fn handshake(
    asked: &ApiRequest,
    method: &Method,
    headers: &HeaderMap,
) -> Result<(Version, HeaderValue), Refusal> {
    let protocol = upgrade::requested_protocol(headers).and_then(|protocol| protocol.to_str().ok());
    match protocol {
        Some(protocol) if protocol.eq_ignore_ascii_case("websocket") && method == Method::GET => {}
        Some(_) => return Err(unsupported_request(asked, "it runs commands over WebSocket only")),
        None => return Err(bad_request("the request must upgrade its connection to websocket")),
    }
    if headers.get(SEC_WEBSOCKET_VERSION).is_none_or(|version| version != "13") {
        return Err(bad_request("the version of WebSocket must be 13"));
    }
    let key = headers
        .get(SEC_WEBSOCKET_KEY)
        .ok_or_else(|| bad_request("the header Sec-WebSocket-Key is missing"))?;
    let version = Version::from_headers(headers).ok_or_else(|| {
        bad_request("none of the protocols in Sec-WebSocket-Protocol is known: v5.channel.k8s.io and v4.channel.k8s.io are")
    })?;
    let accept = HeaderValue::try_from(derive_accept_key(key.as_bytes()))
        .map_err(|error| bad_request(format!("the header Sec-WebSocket-Key is unusable: {error}")))?;
    Ok((version, accept))
}

/// The reason why a terminal ends: the command or its stream has ended, the principal or the agent has gone, or the client has.
enum Ending {
    /// The command has ended, or the agent's stream has failed.
    Command(CommandResult),
    /// The principal stops or the agent has disconnected, while the command was running.
    Interrupted(&'static str),
    ClientLeft,
}

/// Forwards data between client and command until either ends, and then tells the other one. Returns the numbers of bytes
/// that went to the command and that came from it, or an error if the terminal was interrupted.
async fn run_terminal(
    on_client: OnUpgrade,
    version: Version,
    request: &TerminalRequest,
    terminal: Terminal,
    session: CancellationToken,
    stop: CancellationToken,
) -> io::Result<(u64, u64)> {
    let Terminal { first, mut messages, outgoing } = terminal;
    let blank =
        TerminalStreamData { request_uuid: first.request_uuid.clone(), ..TerminalStreamData::default() };
    let upgraded = on_client.await.map_err(io::Error::other)?;
    let socket =
        Socket::from_raw_socket(TokioIo::new(upgraded), Role::Server, Some(exec_channels::config())).await;
    let (mut to_client, mut from_client) = socket.split();

    let mut received = 0;
    let mut sent = 0;
    let ending = tokio::select! {
        biased;
        () = stop.cancelled() => Ending::Interrupted("the principal stops"),
        () = session.cancelled() => Ending::Interrupted("the connection of the cluster's agent ended"),
        result = output(first, &mut messages, &mut to_client, &mut sent) => match result {
            Some(result) => Ending::Command(result),
            None => Ending::ClientLeft,
        },
        () = input(request, version, &blank, &mut from_client, &outgoing, &mut received) => Ending::ClientLeft,
    };

    match ending {
        Ending::ClientLeft => {
            // An error makes the agent end the command. If the queue is full, the end of the stream has to suffice, upon
            // which the agent only closes the command's input.
            let message = TerminalStreamData { error: "the client has left".to_owned(), ..blank };
            let _ = outgoing.try_send(Ok(message));
            Ok((received, sent))
        }
        Ending::Command(result) => {
            drop(outgoing);
            close(&result, to_client, from_client).await;
            Ok((received, sent))
        }
        Ending::Interrupted(why) => {
            drop(outgoing);
            close(&CommandResult::Failed(why.to_owned()), to_client, from_client).await;
            Err(io::Error::other(why))
        }
    }
}

/// Forwards the output of the command to the client, and adds its size to `sent`. Returns the result of the command when it
/// has ended, or `None` if the client has disconnected.
async fn output(
    first: TerminalStreamData,
    messages: &mut Streaming<TerminalStreamData>,
    to_client: &mut SplitSink<Socket, Message>,
    sent: &mut u64,
) -> Option<CommandResult> {
    let failed = |why: &str| Some(CommandResult::Failed(why.to_owned()));
    let uuid = first.request_uuid.clone();
    let mut next: Result<_, Status> = Ok(Some(first));
    loop {
        let message = match next {
            Ok(Some(message)) => message,
            Ok(None) => return failed("the cluster's agent ended the stream before the command ended"),
            Err(status) => {
                let why: String = status.message().chars().take(200).collect();
                return failed(&format!("the stream of the cluster's agent broke: {why}"));
            }
        };
        if message.request_uuid != uuid {
            return failed("the cluster's agent sent data of another request");
        }
        if !message.error.is_empty() {
            return Some(CommandResult::from_error_text(&message.error));
        }
        let channel = if message.stream_type == "stderr" { Channel::Stderr } else { Channel::Stdout };
        if !message.data.is_empty() {
            *sent += message.data.len() as u64;
            to_client.send(Message::Binary(channel.message(&message.data))).await.ok()?;
        }
        if message.eof {
            return Some(CommandResult::Success);
        }
        next = messages.message().await;
    }
}

/// Forwards the client's input and window sizes to the command until the client disconnects, and adds the size of the input
/// to `received`. `blank` is a message with only the request's UUID, on which all others are based.
async fn input(
    request: &TerminalRequest,
    version: Version,
    blank: &TerminalStreamData,
    client: &mut SplitStream<Socket>,
    outgoing: &mpsc::Sender<Result<TerminalStreamData, Status>>,
    received: &mut u64,
) {
    let mut is_stdin_open = request.stdin;
    let send = |message| async move {
        // Sending fails only if the agent's stream has ended, which `output` notices and reports.
        let _ = outgoing.send(Ok(message)).await;
    };
    while let Some(Ok(message)) = client.next().await {
        let message: Bytes = match message {
            Message::Binary(data) => data,
            Message::Text(text) => text.into(),
            Message::Close(_) => return,
            Message::Ping(_) | Message::Pong(_) | Message::Frame(_) => continue,
        };
        match Channel::split(message) {
            Some((Channel::Stdin, mut data)) if is_stdin_open => {
                *received += data.len() as u64;
                while !data.is_empty() {
                    let piece = data.split_to(MAX_PIECE.min(data.len()));
                    let stream_type = "stdin".to_owned();
                    send(TerminalStreamData { data: piece, stream_type, ..blank.clone() }).await;
                }
            }
            Some((Channel::Resize, data)) if request.tty => {
                let Ok(Size { width, height }) = serde_json::from_slice(&data) else { continue };
                let rows = height.into();
                let cols = width.into();
                send(TerminalStreamData { resize: true, rows, cols, ..blank.clone() }).await;
            }
            Some((Channel::Close, data))
                if is_stdin_open && version == Version::V5 && Channel::Stdin.is_closed_by(&data) =>
            {
                is_stdin_open = false;
                tokio::time::sleep(CLOSE_INPUT_DELAY).await;
                send(TerminalStreamData { eof: true, ..blank.clone() }).await;
            }
            // The command does not read this channel, so the message is dropped.
            _ => {}
        }
    }
}

/// Sends the result of the command to the client, and closes the WebSocket. Gives up after [`CLOSE_LIMIT`].
async fn close(
    ended: &CommandResult,
    mut to_client: SplitSink<Socket, Message>,
    mut client: SplitStream<Socket>,
) {
    let telling = async {
        let outcome = Channel::Status.message(ended.status().to_string().as_bytes());
        to_client.send(Message::Binary(outcome)).await?;
        // Without a code, clients would assume that the connection broke.
        let normal = CloseFrame { code: CloseCode::Normal, reason: Utf8Bytes::default() };
        to_client.send(Message::Close(Some(normal))).await?;
        // Read on until the client closes: otherwise the connection may be reset before the client has read the result.
        while client.next().await.transpose()?.is_some() {}
        Ok::<_, tokio_tungstenite::tungstenite::Error>(())
    };
    match tokio::time::timeout(CLOSE_LIMIT, telling).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "a client disconnected before the result of its command"),
        Err(_) => tracing::debug!("a client took too long to read the result of its command"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_becomes_terminal_request() {
        let path = ResourcePath { namespace: "n".into(), name: "p".into(), ..ResourcePath::default() };
        let query = "command=sh&command=-c&command=echo+%26&container=c&tty=true&stdin=1&stderr=false";
        let request = TerminalRequest {
            uuid: String::new(),
            namespace: "n".into(),
            pod_name: "p".into(),
            container_name: "c".into(),
            command: ["sh", "-c", "echo &"].map(str::to_owned).into(),
            tty: true,
            stdin: true,
            stdout: true,
            stderr: false,
        };
        assert_eq!(read_options(&path, Some(query)).unwrap(), request);
        let plain = read_options(&path, None).unwrap();
        assert_eq!((plain.tty, plain.stdin, plain.stdout, plain.stderr), (false, false, true, true));
    }

    #[test]
    fn upgrade_needs_websocket_and_known_protocol() {
        let asked = ApiRequest::parse(&Method::GET, "/api/v1/namespaces/n/pods/p/exec", None).unwrap();
        let good = [
            ("connection", "keep-alive, Upgrade"),
            ("upgrade", "WebSocket"),
            ("sec-websocket-version", "13"),
            ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
            ("sec-websocket-protocol", "v5.channel.k8s.io"),
        ];
        let of = |headers: &[(&'static str, &'static str)]| {
            let headers = headers
                .iter()
                .map(|(name, value)| (http::HeaderName::from_static(name), HeaderValue::from_static(value)));
            headers.collect::<HeaderMap>()
        };
        let (version, accept) = handshake(&asked, &Method::GET, &of(&good)).unwrap();
        assert_eq!((version, accept.to_str().unwrap()), (Version::V5, "s3pPLMBiTxaQ9kYGzzhZRbK+xOo="));
        for (left_out, code) in [(0, 400), (1, 400), (2, 400), (3, 400), (4, 400)] {
            let rest: Vec<_> = good
                .iter()
                .enumerate()
                .filter(|(at, _)| *at != left_out)
                .map(|(_, header)| *header)
                .collect();
            let refusal = handshake(&asked, &Method::GET, &of(&rest)).unwrap_err();
            assert_eq!(refusal.code, code, "without {}", good[left_out].0);
        }
        let mut spdy = good;
        spdy[1].1 = "SPDY/3.1";
        assert_eq!(handshake(&asked, &Method::POST, &of(&spdy)).unwrap_err().code, 405);
        assert_eq!(handshake(&asked, &Method::POST, &of(&good)).unwrap_err().code, 405);
    }
}
