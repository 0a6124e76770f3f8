//! The terminal of a run, as a WebSocket with the channels of `kubectl exec`. The command does not depend on it.

use std::io;
use std::time::Duration;

use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt as _, StreamExt as _};
use http::StatusCode;
use http::header::{CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tiphys_core::body::BoxError;
use tiphys_core::process::tasks;
use tiphys_keeper::{Control, STDOUT};
use tiphys_net::http::exec_channels::{self, Channel, CommandResult, Size, Version};
use tiphys_net::transport::tunnel::upgrade;
use tiphys_runs::runner::Caller;
use tiphys_runs::{Outcome, State};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::Role;
use tokio_util::sync::CancellationToken;

use crate::output::Reader;
use crate::reply::{ApiError, Query};
use crate::run::Run;

/// Time for the client to read the last messages and close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Ctrl-D, a terminal's end of input.
const END_OF_INPUT: u8 = 4;

type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// Answers the handshake, and serves the connection until the run ends, the client leaves, or `stop`.
pub(crate) fn attach(
    run: Run,
    caller: &Caller,
    query: &Query,
    mut request: Request,
    stop: CancellationToken,
) -> Result<Response, ApiError> {
    let upgraded = hyper::upgrade::on(&mut request);
    let headers = request.headers();
    let protocol = upgrade::requested_protocol(headers);
    let is_websocket =
        protocol.is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"));
    let (true, Some(key), Some(version)) =
        (is_websocket, headers.get(SEC_WEBSOCKET_KEY), Version::from_headers(headers))
    else {
        return Err(ApiError::bad_request(format!(
            "a terminal is a WebSocket with one of {}",
            Version::OFFER
        )));
    };
    let entry = &run.record.entry;
    if entry.order.terminal.is_none() {
        let message = format!("{0} has no terminal; see `tiphys runs output {0} --follow`", entry.id);
        return Err(ApiError(StatusCode::CONFLICT, message));
    }
    let reader = Reader::open(run.clone(), caller, STDOUT, query, true)?;
    let may_type = entry.by == caller.user;
    tracing::info!(target: "audit", stage = "attach", id = %entry.id, user = caller.user, may_type);
    tasks::spawn(stop.run_until_cancelled_owned(async move {
        if let Err(error) = serve(upgraded, &run, reader, may_type).await {
            tracing::debug!(id = %run.record.entry.id, %error, "the connection of a terminal broke");
        }
    }));
    let accept = derive_accept_key(key.as_bytes());
    let headers = [
        (CONNECTION, "Upgrade"),
        (UPGRADE, "websocket"),
        (SEC_WEBSOCKET_ACCEPT, accept.as_str()),
        (SEC_WEBSOCKET_PROTOCOL, version.as_str()),
    ];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

async fn serve(upgraded: OnUpgrade, run: &Run, reader: Reader, may_type: bool) -> Result<(), BoxError> {
    let io = TokioIo::new(upgraded.await?);
    let (sink, stream) =
        Socket::from_raw_socket(io, Role::Server, Some(exec_channels::config())).await.split();
    // Both run at once: a command that does not read its input may still write.
    let mut input = std::pin::pin!(receive(stream, run, may_type));
    tokio::select! {
        sent = send(sink, run, reader) => sent?,
        received = &mut input => return received,
    }
    tokio::time::timeout(CLOSE_TIMEOUT, input).await?
}

async fn send(mut sink: SplitSink<Socket, Message>, run: &Run, mut reader: Reader) -> Result<(), BoxError> {
    while let Some(piece) = reader.next().await? {
        sink.send(Message::Binary(Channel::Stdout.message(&piece))).await?;
    }
    let status = result(&run.end().await?).status().to_string();
    sink.send(Message::Binary(Channel::Status.message(status.as_bytes()))).await?;
    Ok(sink.close().await?)
}

fn result(outcome: &Outcome) -> CommandResult {
    match (outcome.state, outcome.exit_code) {
        (State::Finished, Some(0)) => CommandResult::Success,
        (State::Finished, Some(code)) => CommandResult::Exit(code.unsigned_abs()),
        (state, _) if outcome.message.is_empty() => CommandResult::Failed(state.as_str().to_owned()),
        (state, _) => CommandResult::Failed(format!("{}: {}", state.as_str(), outcome.message)),
    }
}

async fn receive(mut stream: SplitStream<Socket>, run: &Run, may_type: bool) -> Result<(), BoxError> {
    while let Some(message) = stream.next().await {
        if let (Message::Binary(message), true) = (message?, may_type)
            && let Some((channel, data)) = Channel::split(message)
        {
            pass_on(run, channel, &data).await?;
        }
    }
    Ok(())
}

async fn pass_on(run: &Run, channel: Channel, data: &[u8]) -> io::Result<()> {
    match channel {
        Channel::Stdin => run.type_keys(data).await,
        Channel::Close if Channel::Stdin.is_closed_by(data) => run.type_keys(&[END_OF_INPUT]).await,
        Channel::Resize => {
            let Size { width, height } = serde_json::from_slice(data)?;
            run.control(Control::Resize([width, height])).await
        }
        Channel::Close | Channel::Stdout | Channel::Stderr | Channel::Status => Ok(()),
    }
}
