use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response};
use http_body::Frame;
use http_body_util::StreamBody;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::client::Body;
use parking_lot::Mutex;
use serde_json::json;
use tower::{BoxError, service_fn};

use super::*;

/// Response to one watch.
enum Answer {
    /// No events, and an end after this many seconds.
    Silence(u64),
    Status(u16),
}

/// An API server without objects, at version 7. After the given answers, watches last their full time.
struct Server {
    version: u64,
    answers: VecDeque<Answer>,
    /// The version after the first watch.
    then: u64,
    requests: Vec<String>,
}

impl Server {
    fn answer(&mut self, request: &Request<Body>) -> (u16, String, u64) {
        let query = request.uri().query().unwrap_or_default();
        if let Some(from) = query.split('&').find_map(|part| part.strip_prefix("resourceVersion=")) {
            self.requests.push(format!("watch {from}"));
            self.version = self.then;
            return match self.answers.pop_front().unwrap_or(Answer::Silence(30)) {
                Answer::Silence(seconds) => (200, String::new(), seconds),
                Answer::Status(code) => {
                    let status = json!({"kind": "Status", "status": "Failure", "message": "", "reason": "", "code": code});
                    (code, status.to_string(), 0)
                }
            };
        }
        self.requests.push(if query.contains("includeObject=None") { "version" } else { "list" }.to_owned());
        let metadata = json!({"resourceVersion": self.version.to_string()});
        let list = json!({"kind": "ConfigMapList", "apiVersion": "v1", "metadata": metadata, "items": []});
        (200, list.to_string(), 0)
    }
}

/// The requests that a [`ListWatch`] sends within this many seconds.
async fn requests(seconds: u64, answers: impl Into<VecDeque<Answer>>, then: u64) -> Vec<String> {
    let server = Server { version: 7, answers: answers.into(), then, requests: Vec::new() };
    let server = Arc::new(Mutex::new(server));
    let asked = Arc::clone(&server);
    let service = service_fn(move |request: Request<Body>| {
        let (code, text, seconds) = asked.lock().answer(&request);
        let frames = futures::stream::iter([Ok::<_, BoxError>(Frame::data(Bytes::from(text)))]);
        let silence = futures::stream::pending().take_until(sleep(Duration::from_secs(seconds)));
        let response = Response::builder().status(code).body(StreamBody::new(frames.chain(silence).boxed()));
        std::future::ready(response.map_err(BoxError::from))
    });
    let api: Api<ConfigMap> = Api::default_namespaced(kube::Client::new(service, "default"));
    let mut source = ListWatch::new(api, "ConfigMap".to_owned(), None, None);
    let endless = async {
        loop {
            _ = source.next_event().await;
        }
    };
    _ = timeout(Duration::from_secs(seconds), endless).await;
    std::mem::take(&mut server.lock().requests)
}

#[tokio::test(start_paused = true)]
async fn expired_watch_is_resumed_without_other_request() {
    assert_eq!(requests(80, [], 7).await, ["list", "watch 7", "watch 7", "watch 7"]);
}

#[tokio::test(start_paused = true)]
async fn interrupted_watch_resumes_if_version_is_not_lower() {
    let cut = [Answer::Silence(3)];
    assert_eq!(requests(20, cut, 9).await, ["list", "watch 7", "version", "watch 7"]);
}

#[tokio::test(start_paused = true)]
async fn lower_version_after_interruption_causes_list() {
    let cut = [Answer::Silence(3)];
    assert_eq!(requests(20, cut, 5).await, ["list", "watch 7", "version", "list", "watch 5"]);
}

#[tokio::test(start_paused = true)]
async fn dead_connection_counts_as_interruption() {
    let dead = [Answer::Silence(1_000)];
    assert_eq!(requests(40, dead, 7).await, ["list", "watch 7", "version", "watch 7"]);
}

#[tokio::test(start_paused = true)]
async fn watch_refused_with_410_causes_list() {
    let gone = [Answer::Status(410)];
    assert_eq!(requests(20, gone, 9).await, ["list", "watch 7", "list", "watch 9"]);
}

#[tokio::test(start_paused = true)]
async fn interruptions_cause_one_list_per_minute() {
    // A proxy that ends every watch after 20 s.
    let cuts: VecDeque<Answer> = (0..200).map(|_| Answer::Silence(20)).collect();
    let requests = requests(200, cuts, 7).await;
    assert_eq!(requests.iter().filter(|request| *request == "list").count(), 4, "{requests:?}");
}

#[tokio::test(start_paused = true)]
async fn immediate_watch_ends_are_retried_rarely() {
    let ends: VecDeque<Answer> = (0..10_000).map(|_| Answer::Silence(0)).collect();
    let requests = requests(300, ends, 7).await;
    assert!(requests.len() < 100, "{} requests in 300 s", requests.len());
}

#[test]
fn lower_and_skipped_versions_show_a_restore() {
    assert!(is_restored(7, 6) && is_restored(7, 1_000_000_007));
    assert!(!is_restored(7, 7) && !is_restored(7, 90_000), "changes");
    assert!(!is_restored(1_758_568_538_175_839_001, 1_758_568_599_000_000_001), "a minute on GKE");
    assert!(!is_restored(0, 1_000_000_007), "no version was seen before");
}
