//! Terminals in containers for argocd-agent principals. The agent talks to the API server over WebSocket.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, Peekable, SplitSink, SplitStream};
use futures::{SinkExt as _, StreamExt as _};
use http::header::{
    CONNECTION, HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL,
    SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{Method, StatusCode};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tiphys_model::stream_requests::TerminalRequest;
use tiphys_net::http::audit::AuditRecord;
use tiphys_net::http::exec_channels::{self, Channel, CommandResult, Size, Version};
use tiphys_net::http::refusal::Refusal;
use tiphys_proto::terminal_stream::TerminalStreamData;
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::client::generate_key;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::Role;
use tonic::Status;

use super::super::Proxy;
use super::shorten_id;
use super::streams::{MAX_MESSAGE_BYTES, PodSubresource, not_served, wait_for_end};
use crate::fleet::sessions::LogAndTerminalStreams;

/// The most messages of one terminal that wait to be sent. A full queue slows down the reading of the output.
const QUEUE: usize = 16;
/// How long the agent goes on forwarding a command's output after its exit status, unless the socket closes earlier.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(5);

type Socket = WebSocketStream<TokioIo<Upgraded>>;
type Incoming = Peekable<BoxStream<'static, Result<TerminalStreamData, Status>>>;
type Outgoing = mpsc::Sender<TerminalStreamData>;

/// Serves a terminal: runs the command until it ends or the principal closes the stream. Unless the principal has closed it, a
/// last message has the command's result, or the reason why it could not start.
pub(super) async fn answer(
    proxy: Option<Arc<Proxy>>,
    answers: &LogAndTerminalStreams,
    request: &TerminalRequest,
) -> Result<(), Status> {
    let (outgoing, messages) = mpsc::channel(QUEUE);
    let blank = TerminalStreamData { request_uuid: request.uuid.clone(), ..TerminalStreamData::default() };
    // An empty first message tells the principal that the stream is open. The queue is empty, so this cannot fail.
    let _ = outgoing.try_send(blank.clone());
    let mut incoming = answers.terminal(messages).peekable();
    let ended = match proxy {
        Some(proxy) => run(&proxy, request, &blank, &mut incoming, &outgoing).await,
        None => Err(not_served()),
    };
    let result = match ended {
        Ok(EndedBy::Principal(outcome)) => return outcome,
        Ok(EndedBy::Command(result)) => result,
        Err(refusal) => CommandResult::Failed(refusal.message),
    };
    let last = match result.text() {
        None => TerminalStreamData { eof: true, ..blank },
        Some(error) => TerminalStreamData { error, ..blank },
    };
    wait_for_end(async {
        // This fails only if the stream has ended, and then its status has the reason.
        let _ = outgoing.send(last).await;
        drop(outgoing);
        while incoming.next().await.transpose()?.is_some() {}
        Ok(())
    })
    .await
}

/// The side that ended a terminal: the command, with its result, or the principal, by ending its stream.
enum EndedBy {
    Command(CommandResult),
    /// The principal ended the stream, so the command is stopped.
    Principal(Result<(), Status>),
}

/// Starts the command, and copies its input and output until either side ends. `blank` is an empty message with the request's ID,
/// from which all messages are built. The audit log records the terminal.
async fn run(
    proxy: &Proxy,
    request: &TerminalRequest,
    blank: &TerminalStreamData,
    incoming: &mut Incoming,
    outgoing: &Outgoing,
) -> Result<EndedBy, Refusal> {
    proxy.metrics.proxy_requests.inc();
    let mut record = AuditRecord::new(shorten_id(&request.uuid), Method::GET, "");
    let opened = {
        let mut opening = std::pin::pin!(exec(proxy, &mut record, request));
        tokio::select! {
            biased;
            opened = &mut opening => opened,
            // Polls the stream so that it opens meanwhile. Its messages wait for the command.
            _ = std::pin::Pin::new(&mut *incoming).peek() => opening.await,
        }
    };
    let (socket, version) = match opened {
        Ok(opened) => opened,
        Err(refusal) => return Err(proxy.refuse(record, refusal)),
    };
    record.log_start();
    let (mut to_command, mut command) = socket.split();
    let mut received = 0;
    let mut sent = 0;
    let ended_by = tokio::select! {
        biased;
        ended = output(&mut command, blank, outgoing, &mut sent) => EndedBy::Command(ended),
        outcome = input(incoming, &mut to_command, version, &mut received) => EndedBy::Principal(outcome),
    };
    record.finish_upgraded(Ok((received, sent)));
    Ok(ended_by)
}

/// Starts a command with the API server's `exec` endpoint, and checks the WebSocket handshake. Returns the socket, and the version
/// of Kubernetes' channel protocol that the API server has chosen.
async fn exec(
    proxy: &Proxy,
    record: &mut AuditRecord,
    request: &TerminalRequest,
) -> Result<(Socket, Version), Refusal> {
    let key = generate_key();
    let broken = |why: &str| {
        let why = format!("the cluster's API server does not speak WebSocket as expected: {why}");
        Refusal::new(StatusCode::BAD_GATEWAY, "api_server", why)
    };
    let headers = [
        (CONNECTION, HeaderValue::from_static("Upgrade")),
        (UPGRADE, HeaderValue::from_static("websocket")),
        (SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13")),
        (SEC_WEBSOCKET_KEY, HeaderValue::try_from(&key).map_err(|error| broken(&error.to_string()))?),
        (SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(Version::OFFER)),
    ];
    let target =
        PodSubresource { namespace: &request.namespace, pod: &request.pod_name, subresource: "exec" };
    let mut answer = proxy.ask_pod(record, target, &parameters(request), &headers).await?;
    if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Err(broken("it does not upgrade the connection"));
    }
    let accept = derive_accept_key(key.as_bytes());
    let accepted = answer.headers().get(SEC_WEBSOCKET_ACCEPT).map(HeaderValue::as_bytes);
    if accepted != Some(accept.as_bytes()) {
        return Err(broken("its Sec-WebSocket-Accept header is wrong"));
    }
    let version =
        Version::from_headers(answer.headers()).ok_or_else(|| broken("it selected no subprotocol"))?;
    let upgraded = hyper::upgrade::on(&mut answer).await.map_err(|error| broken(&error.to_string()))?;
    let config = Some(exec_channels::config());
    Ok((Socket::from_raw_socket(TokioIo::new(upgraded), Role::Client, config).await, version))
}

/// Returns the query parameters of the `exec` request.
fn parameters(request: &TerminalRequest) -> Vec<(&'static str, String)> {
    let command = request.command.iter().map(|word| ("command", word.clone()));
    let flags = [
        ("tty", request.tty),
        ("stdin", request.stdin),
        ("stdout", request.stdout),
        ("stderr", request.stderr),
    ];
    let flags = flags.map(|(name, on)| (name, on.to_string()));
    let container = Some(request.container_name.clone()).filter(|name| !name.is_empty());
    command.chain(flags).chain(container.map(|name| ("container", name))).collect()
}

/// Forwards the command's stdout and stderr to the principal, and adds their bytes to `sent`. Returns the command's result when
/// the socket closes, or five seconds after the exit status.
async fn output(
    command: &mut SplitStream<Socket>,
    blank: &TerminalStreamData,
    outgoing: &Outgoing,
    sent: &mut u64,
) -> CommandResult {
    let mut ended = None;
    // The exit status may arrive before the last output, because channels are independent.
    let mut until = std::pin::pin!(tokio::time::sleep(OUTPUT_TIMEOUT));
    loop {
        let message = tokio::select! {
            biased;
            message = command.next() => message,
            () = &mut until, if ended.is_some() => break,
        };
        let message = match message {
            Some(Ok(Message::Binary(data))) => data,
            Some(Ok(Message::Ping(_) | Message::Pong(_) | Message::Frame(_))) => continue,
            Some(Ok(Message::Close(_) | Message::Text(_))) | None => break,
            Some(Err(error)) => {
                let why = format!("the connection to the cluster's API server broke: {error}");
                return ended.unwrap_or(CommandResult::Failed(why));
            }
        };
        let (stream_type, mut data) = match Channel::split(message) {
            Some((Channel::Stdout, data)) => ("stdout", data),
            Some((Channel::Stderr, data)) => ("stderr", data),
            Some((Channel::Status, data)) if !data.is_empty() => {
                ended = Some(CommandResult::from_status(&data));
                until.as_mut().reset(tokio::time::Instant::now() + OUTPUT_TIMEOUT);
                continue;
            }
            _ => continue,
        };
        *sent += data.len() as u64;
        while !data.is_empty() {
            let data = data.split_to(MAX_MESSAGE_BYTES.min(data.len()));
            let piece = TerminalStreamData { data, stream_type: stream_type.to_owned(), ..blank.clone() };
            if outgoing.send(piece).await.is_err() {
                // The stream has ended. The other direction returns the reason.
                return std::future::pending().await;
            }
        }
    }
    // Without an exit status, Kubernetes clients assume success.
    ended.unwrap_or(CommandResult::Success)
}

/// Forwards the principal's input and window sizes to the command, and adds the bytes of input to `received`. Returns when the
/// principal ends the stream or sends an error.
async fn input(
    incoming: &mut Incoming,
    to_command: &mut SplitSink<Socket, Message>,
    version: Version,
    received: &mut u64,
) -> Result<(), Status> {
    let mut is_open = true;
    while let Some(typed) = incoming.next().await.transpose()? {
        let message = if !typed.error.is_empty() {
            return Ok(());
        } else if typed.resize {
            let clamp = |number: u32| u16::try_from(number).unwrap_or(u16::MAX);
            let size = Size { width: clamp(typed.cols), height: clamp(typed.rows) };
            let size = serde_json::to_vec(&size)
                .map_err(|error| Status::internal(format!("a size cannot be written: {error}")))?;
            Channel::Resize.message(&size)
        } else if typed.eof {
            is_open = false;
            match version {
                Version::V5 => Channel::Stdin.close_message(),
                // Version 4 has no message for the end of input.
                Version::V4 => continue,
            }
        } else if is_open && typed.stream_type == "stdin" && !typed.data.is_empty() {
            *received += typed.data.len() as u64;
            Channel::Stdin.message(&typed.data)
        } else {
            continue;
        };
        if to_command.send(Message::Binary(message)).await.is_err() {
            // The command has ended. The other direction returns its status.
            return std::future::pending().await;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_words_become_query_parameters() {
        let request = TerminalRequest {
            command: ["sh", "-c"].map(str::to_owned).into(),
            container_name: "c".into(),
            tty: true,
            stdout: true,
            ..TerminalRequest::default()
        };
        let expected = [
            ("command", "sh"),
            ("command", "-c"),
            ("tty", "true"),
            ("stdin", "false"),
            ("stdout", "true"),
            ("stderr", "false"),
            ("container", "c"),
        ];
        assert_eq!(parameters(&request), expected.map(|(name, value)| (name, value.to_owned())));
    }
}
