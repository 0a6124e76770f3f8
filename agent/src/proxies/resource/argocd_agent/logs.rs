//! Container logs for argocd-agent principals.

use std::sync::Arc;

use http::{Method, StatusCode};
use http_body_util::BodyExt as _;
use tiphys_core::body::Body;
use tiphys_model::stream_requests::LogRequest;
use tiphys_net::http::audit::AuditRecord;
use tiphys_net::http::refusal::Refusal;
use tiphys_proto::log_stream::LogStreamData;
use tokio::sync::mpsc;
use tonic::Status;

use super::super::Proxy;
use super::shorten_id;
use super::streams::{MAX_MESSAGE_BYTES, PodSubresource, not_served, wait_for_end};
use crate::fleet::sessions::LogAndTerminalStreams;

/// The most messages of one log that wait to be sent. A full queue slows down the reading of the log.
const QUEUE: usize = 4;

/// Streams a log until it ends or the principal cancels it.
pub(super) async fn answer(
    proxy: Option<Arc<Proxy>>,
    answers: &LogAndTerminalStreams,
    request: &LogRequest,
) -> Result<(), Status> {
    let (outgoing, messages) = mpsc::channel(QUEUE);
    let mut sending = std::pin::pin!(async { answers.log(messages).await.map(drop) });
    tokio::select! {
        biased;
        outcome = &mut sending => outcome,
        () = send_log(proxy, request, outgoing) => wait_for_end(sending).await,
    }
}

/// Sends a container's log in messages, and then a last message with the error, if any. Returns early if the stream to the
/// principal has ended, whose status then has the reason.
async fn send_log(proxy: Option<Arc<Proxy>>, request: &LogRequest, outgoing: mpsc::Sender<LogStreamData>) {
    let blank = LogStreamData { request_uuid: request.uuid.clone(), ..LogStreamData::default() };
    // An empty first message tells the principal that the stream is open.
    if outgoing.send(blank.clone()).await.is_err() {
        return;
    }
    let log = match proxy {
        Some(proxy) => open_log(&proxy, request).await,
        None => Err(not_served()),
    };
    let mut error = String::new();
    match log {
        Err(refusal) => error = refusal.message,
        Ok(mut log) => {
            while let Some(frame) = log.frame().await {
                let mut data = match frame.map(http_body::Frame::into_data) {
                    Ok(Ok(data)) => data,
                    Ok(Err(_trailers)) => continue,
                    Err(broken) => {
                        error = format!("the log broke off: {broken}");
                        break;
                    }
                };
                while !data.is_empty() {
                    let piece = data.split_to(MAX_MESSAGE_BYTES.min(data.len()));
                    if outgoing.send(LogStreamData { data: piece, ..blank.clone() }).await.is_err() {
                        return;
                    }
                }
            }
        }
    }
    // This fails only if the stream has ended meanwhile, and then the message is not needed.
    let _ = outgoing.send(LogStreamData { eof: true, error, ..blank }).await;
}

/// Requests a container's log from the API server, and returns its body. The audit log records the request.
async fn open_log(proxy: &Proxy, request: &LogRequest) -> Result<Body, Refusal> {
    proxy.metrics.proxy_requests.inc();
    let mut record = AuditRecord::new(shorten_id(&request.uuid), Method::GET, "");
    let target = PodSubresource { namespace: &request.namespace, pod: &request.pod_name, subresource: "log" };
    match proxy.ask_pod(&mut record, target, &parameters(request), &[]).await {
        Ok(answer) => {
            if request.follow {
                record.log_start();
            }
            Ok(record.count_body(StatusCode::OK, answer.into_body()))
        }
        Err(refusal) => Err(proxy.refuse(record, refusal)),
    }
}

/// Returns the query parameters for the API server. Options that the request does not set are left out.
fn parameters(request: &LogRequest) -> Vec<(&'static str, String)> {
    let flag = |on: bool| on.then(|| "true".to_owned());
    let number = |number: Option<i64>| number.map(|number| number.to_string());
    let text = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let parameters = [
        ("follow", flag(request.follow)),
        ("previous", flag(request.previous)),
        ("timestamps", flag(request.timestamps)),
        ("insecureSkipTLSVerifyBackend", flag(request.insecure_skip_tls_verify_backend)),
        ("tailLines", number(request.tail_lines)),
        ("sinceSeconds", number(request.since_seconds)),
        ("limitBytes", number(request.limit_bytes)),
        ("container", text(&request.container)),
        ("sinceTime", text(&request.since_time)),
    ];
    parameters.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_request_becomes_query_parameters() {
        assert!(parameters(&LogRequest::default()).is_empty());
        let request = LogRequest {
            container: "c".into(),
            follow: true,
            tail_lines: Some(0),
            since_time: "2026-11-21T20:00:00Z".into(),
            ..LogRequest::default()
        };
        let expected = [
            ("follow", "true"),
            ("tailLines", "0"),
            ("container", "c"),
            ("sinceTime", "2026-11-21T20:00:00Z"),
        ];
        assert_eq!(parameters(&request), expected.map(|(name, value)| (name, value.to_owned())));
    }
}
