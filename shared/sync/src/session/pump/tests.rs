use futures::future::BoxFuture;
use futures::stream::{self, Stream};
use tiphys_model::event::EventKind;

use super::*;
use crate::session::topic::{Heartbeat, Monitor, Topic};

/// Asks one question when the stream opens.
struct Question(Arc<SharedOutbox>);

impl Topic for Question {
    fn targets(&self) -> &'static [Target] {
        &[Target::ResourceResync]
    }

    fn on_open(&self) {
        let event = Event::request(Target::ResourceResync, EventKind::ResyncReport, Payload::Empty);
        self.0.fill(|outbox| outbox.request("question", Outgoing::Message(Box::new(event))));
    }

    fn handle(&self, _event: Event) -> BoxFuture<'_, Outcome> {
        Box::pin(std::future::ready(Outcome::Done))
    }
}

struct NoMonitor;

impl Monitor for NoMonitor {
    fn sent(&self) {}
    fn received(&self, _event: &Event) {}
    fn handled(&self, _target: &Target, _kind: &EventKind, _outcome: &Outcome, _duration: Duration) {}
    fn unsendable(&self, _event: &Event, _reason: &str) {}
    fn refused(&self, _event: Option<&Event>, _reason: &str) {}
}

/// Handles no event to its end, except for one.
struct Stuck;

impl Topic for Stuck {
    fn targets(&self) -> &'static [Target] {
        &[Target::Application]
    }

    fn lane(&self, event: &Event) -> String {
        event.resource_id.clone()
    }

    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome> {
        if event.resource_id == "quick" {
            return Box::pin(std::future::ready(Outcome::Done));
        }
        Box::pin(std::future::pending())
    }
}

async fn run_with(
    features: Features,
    incoming: impl Stream<Item = Result<WireEvent, tonic::Status>> + Send + 'static,
) -> Option<End> {
    let (outgoing, _said) = mpsc::channel(1024);
    run_to(outgoing, features, incoming).await
}

async fn run_to(
    outgoing: mpsc::Sender<WireEvent>,
    features: Features,
    incoming: impl Stream<Item = Result<WireEvent, tonic::Status>> + Send + 'static,
) -> Option<End> {
    let outbox = Arc::new(SharedOutbox::default());
    let (_known, features) = watch::channel(Some(features));
    let topics: Vec<Arc<dyn Topic>> =
        vec![Arc::new(Question(Arc::clone(&outbox))), Arc::new(Heartbeat), Arc::new(Stuck)];
    let topics = Arc::new(Topics::new(Arc::new(NoMonitor), topics));
    let pump = run(topics, outbox, features, 1 << 20, incoming.boxed(), outgoing, CancellationToken::new());
    tokio::time::timeout(Duration::from_secs(3600), pump).await.ok()
}

#[tokio::test(start_paused = true)]
async fn silent_connection_is_closed() {
    let end = run_with(Features::all(), stream::pending()).await;
    assert!(matches!(end, Some(End::Silent)), "{end:?}");
}

#[tokio::test(start_paused = true)]
async fn heartbeats_keep_connection_and_go_peer_needs_none() {
    let beat = Event::request(Target::Heartbeat, EventKind::Ping, Payload::Empty);
    let beats = stream::unfold((), move |()| {
        let beat = codec::encode(&beat).map_err(|_| tonic::Status::internal("heartbeat"));
        async move {
            tokio::time::sleep(Duration::from_secs(60)).await;
            Some((beat, ()))
        }
    });
    assert!(run_with(Features::all(), beats).await.is_none());
    assert!(run_with(Features::default(), stream::pending()).await.is_none());
}

/// Asks a question after half an hour without any traffic.
struct LateQuestion {
    question: Question,
    is_due: std::sync::atomic::AtomicBool,
}

impl Topic for LateQuestion {
    fn targets(&self) -> &'static [Target] {
        self.question.targets()
    }

    fn compare(&self, _peer: &Features) -> Option<Duration> {
        if self.is_due.swap(true, std::sync::atomic::Ordering::Relaxed) {
            self.question.on_open();
            return None;
        }
        Some(Duration::from_mins(30))
    }

    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome> {
        self.question.handle(event)
    }
}

#[tokio::test(start_paused = true)]
async fn quiet_peer_that_answers_only_heartbeats_is_kept() {
    let outbox = Arc::new(SharedOutbox::default());
    let topic = LateQuestion { question: Question(Arc::clone(&outbox)), is_due: false.into() };
    let topics: Vec<Arc<dyn Topic>> = vec![Arc::new(topic)];
    let topics = Arc::new(Topics::new(Arc::new(NoMonitor), topics));
    let (_known, features) = watch::channel(Some(Features::all()));

    let (outgoing, mut said) = mpsc::channel::<WireEvent>(16);
    let answers = stream::poll_fn(move |context| said.poll_recv(context)).filter_map(|message| {
        let event = codec::decode(message).unwrap();
        let answer = (event.target == Target::Heartbeat).then(|| codec::encode(&event.ack()).unwrap());
        std::future::ready(answer)
    });
    let incoming = answers.map(Ok).boxed();
    let pump =
        run(topics, Arc::clone(&outbox), features, 1 << 20, incoming, outgoing, CancellationToken::new());
    let end = tokio::time::timeout(Duration::from_secs(3600), pump).await.ok();
    assert!(end.is_none(), "{end:?}");
    assert!(outbox.acks() > 0);
}

fn creation(resource: &str, size: usize) -> Result<WireEvent, tonic::Status> {
    let object = serde_json::json!({"metadata": {"name": "a"}, "spec": "x".repeat(size)});
    let payload = Payload::Object(serde_json::from_value(object).unwrap());
    let event = Event {
        resource_id: resource.to_owned(),
        ..Event::request(Target::Application, EventKind::Create, payload)
    };
    codec::encode(&event).map_err(|_| tonic::Status::internal("event"))
}

#[tokio::test(start_paused = true)]
async fn reading_pauses_at_16_mib_of_unhandled_events() {
    let read = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let count = Arc::clone(&read);
    let events = stream::iter(0..100).map(move |n: i32| {
        count.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        creation(&n.to_string(), 500_000)
    });
    run_with(Features::default(), events.chain(stream::pending())).await;
    // The first 16 MiB.
    assert_eq!(read.load(std::sync::atomic::Ordering::Relaxed), 34);
}

#[tokio::test(start_paused = true)]
async fn events_that_hang_delay_no_others() {
    let (outgoing, mut said) = mpsc::channel(1024);
    let hanging = stream::iter(0..300).map(|n: i32| creation(&n.to_string(), 1));
    let events = hanging.chain(stream::iter([creation("quick", 1)])).chain(stream::pending());
    run_to(outgoing, Features::default(), events).await;
    let mut acks = 0;
    while let Some(message) = said.recv().await {
        acks += usize::from(codec::decode(message).is_ok_and(|event| event.is_ack()));
    }
    assert_eq!(acks, 1);
}

#[tokio::test(start_paused = true)]
async fn event_above_byte_limit_is_handled() {
    // An answer of 32 MiB to a principal of argocd-agent, in base64.
    let payload = Payload::Document("x".repeat(43 << 20).into());
    let event =
        codec::encode(&Event::request(Target::ResourceResync, EventKind::ResyncReport, payload)).unwrap();
    let end = run_with(Features::default(), stream::iter([Ok(event.clone()), Ok(event)])).await;
    assert!(matches!(end, Some(End::Closed)), "{end:?}");
}

#[test]
fn broken_stream_gives_short_reason() {
    let io =
        std::io::Error::new(std::io::ErrorKind::UnexpectedEof, "nothing more came: https://example.com/eof");
    let end = End::Broken(Box::new(tonic::Status::from_error(Box::new(io))));
    assert_eq!(end.to_string(), "broken: nothing more came");
    let end = End::Broken(Box::new(tonic::Status::unavailable("the principal drains")));
    assert_eq!(end.to_string(), "broken: the principal drains");
    let end = End::Broken(Box::new(tonic::Status::out_of_range("message too large")));
    assert_eq!(end.to_string(), "broken: message too large; --grpc-max-message-size can allow more");
    let end = End::Broken(Box::new(tonic::Status::resource_exhausted("Error decompressing: size limit")));
    assert!(end.to_string().ends_with("--grpc-max-message-size can allow more"), "{end}");
}
