//! Client of an API server with simulated faults: delays, outages, error responses and lost responses.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use http::{Method, Request, Response};
use http_body::{Body, Frame};
use http_body_util::{BodyExt as _, Full};
use kube::client::Body as RequestBody;
use parking_lot::Mutex;
use serde_json::json;
use tiphys_admin::held_deletion::KNOWN_ORIGINALS;
use tiphys_apiserver::ResponseBody;
use tokio::time::{Instant, Sleep, sleep, sleep_until};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tower::BoxError;

use super::heard::Heard;
use super::history::RECORDING_TIME;
use super::journal::Journal;
use super::site::{Site, Slot};

/// Simulated faults between one side and its API server.
#[derive(Debug)]
pub(crate) struct Trouble {
    name: String,
    state: Mutex<State>,
    heard: Mutex<Heard>,
    journal: Arc<Journal>,
}

#[derive(Debug)]
struct State {
    rng: Rng,
    /// Share of calls that fail, from 0 to 1.
    rate: f64,
    /// The server cannot be reached until this time.
    unreachable_until: Option<Instant>,
    /// This side may not read or write the ConfigMaps whose names begin with this text.
    forbidden: Option<&'static str>,
    /// The last request to list or watch Applications has failed.
    are_applications_unreadable: bool,
    /// When a fault last hit one of the calls that the principal needs for writing its record of originals.
    record_failed_at: Option<Instant>,
}

/// Outcome of one call.
enum Fate {
    Well,
    /// Error response with this status code; the call has no effect.
    Refused(u16, &'static str),
    /// Connection error; the call has no effect.
    Unreachable,
    /// The call takes effect, but its response is lost.
    Unheard,
    /// The call takes effect, but the client gets an error response, as from a faulty proxy.
    Misheard,
}

impl Trouble {
    pub(crate) fn new(name: &str, rng: Rng, rate: f64, journal: Arc<Journal>) -> Arc<Self> {
        let state = Mutex::new(State {
            rng,
            rate,
            unreachable_until: None,
            forbidden: None,
            are_applications_unreadable: false,
            record_failed_at: None,
        });
        Arc::new(Self { name: name.to_owned(), state, heard: Mutex::default(), journal })
    }

    /// Ends all faults: from now on every call succeeds.
    pub(crate) fn end(&self) {
        let mut state = self.state.lock();
        state.rate = 0.0;
        state.unreachable_until = None;
    }

    /// Makes the server unreachable for `time`.
    pub(crate) fn make_unreachable(&self, time: Duration) {
        self.state.lock().unreachable_until = Some(Instant::now() + time);
    }

    /// Refuses access to the ConfigMaps whose names begin with this text. `None` allows all again.
    pub(crate) fn forbid(&self, config_map: Option<&'static str>) {
        self.state.lock().forbidden = config_map;
    }

    /// True if the request names a forbidden ConfigMap. As with a role that names its ConfigMaps, `create` cannot be refused
    /// for one of them.
    fn is_forbidden(&self, request: &Request<RequestBody>) -> bool {
        let Some(name) = self.state.lock().forbidden else { return false };
        let query = request.uri().query().unwrap_or_default();
        request.uri().path().contains(&format!("/configmaps/{name}"))
            || query.split('&').any(|part| part == format!("fieldSelector=metadata.name%3D{name}"))
    }

    /// True from a failed request to list or watch Applications until the next one that succeeds.
    pub(crate) fn are_applications_unreadable(&self) -> bool {
        self.state.lock().are_applications_unreadable
    }

    /// True once a list or watch response has shown this side that the object was deleted.
    pub(crate) fn knows_the_end_of(&self, uid: &str) -> bool {
        self.heard.lock().is_gone(uid)
    }

    /// True if a list lacked the object before the principal had recorded it, and no watch had shown its deletion. The principal
    /// cannot tell that from a restore of the API server.
    pub(crate) fn has_vanished_unrecorded(&self, uid: &str) -> bool {
        self.heard.lock().has_vanished_unrecorded(uid)
    }

    /// Returns for how long faults may have kept the principal from writing its record of originals: since its last write, if it
    /// is still backing off after a failure. One attempt takes several calls, so many attempts in a row can fail.
    pub(crate) fn record_failing_for(&self) -> Duration {
        let failed_at = self.state.lock().record_failed_at;
        let is_retrying = failed_at.is_some_and(|failed| failed.elapsed() <= RECORDING_TIME);
        match self.heard.lock().recorded_at() {
            Some(written) if is_retrying => written.elapsed(),
            Some(_) | None => Duration::ZERO,
        }
    }

    fn fate(&self, method: &Method, watch: bool) -> Fate {
        let mut state = self.state.lock();
        if state.unreachable_until.is_some_and(|until| until > Instant::now()) {
            return Fate::Unreachable;
        }
        let (rate, rng) = (state.rate, &mut state.rng);
        if rng.f64() >= rate {
            return Fate::Well;
        }
        let write = method != Method::GET;
        match rng.u8(0..8) {
            0 => Fate::Unreachable,
            1 => Fate::Refused(500, "InternalError"),
            2 => Fate::Refused(429, "TooManyRequests"),
            3 => Fate::Refused(503, "ServiceUnavailable"),
            4 if watch => Fate::Refused(410, "Expired"),
            4 | 5 if method == Method::PUT || method == Method::DELETE => Fate::Refused(409, "Conflict"),
            6 if write => Fate::Misheard,
            _ => Fate::Unheard,
        }
    }

    /// Delay of a call or of a watch event.
    fn delay(&self) -> Duration {
        let mut state = self.state.lock();
        let (rate, rng) = (state.rate, &mut state.rng);
        if rng.f64() < 0.5 {
            return Duration::ZERO;
        }
        let longest = if rng.f64() < rate / 2.0 { 4_000 } else { 20 };
        Duration::from_millis(rng.u64(0..longest))
    }

    /// Time until a watch breaks; `None` after the faults have ended.
    fn end_of_watch(&self) -> Option<Duration> {
        let mut state = self.state.lock();
        let (rate, rng) = (state.rate, &mut state.rng);
        (rate > 0.0).then(|| Duration::from_secs_f64(rng.f64() * 6.0 / rate))
    }
}

/// Client of a site's server with simulated faults. Once `dead` is cancelled, calls neither take effect nor return.
pub(crate) fn client(site: &Site, dead: &CancellationToken) -> kube::Client {
    let (slot, trouble) = (Arc::clone(&site.slot), Arc::clone(&site.trouble));
    kube::Client::new(Faulty { slot, trouble, dead: dead.clone() }, "default")
}

struct Faulty {
    slot: Arc<Slot>,
    trouble: Arc<Trouble>,
    dead: CancellationToken,
}

impl tower::Service<Request<RequestBody>> for Faulty {
    type Response = Response<Answer>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<RequestBody>) -> Self::Future {
        let (slot, trouble, dead) = (Arc::clone(&self.slot), Arc::clone(&self.trouble), self.dead.clone());
        Box::pin(async move {
            let crashed = dead.clone();
            tokio::select! {
                biased;
                // A crashed process gets no response.
                () = crashed.cancelled() => std::future::pending().await,
                answer = carry_out(slot, trouble, dead, request) => answer,
            }
        })
    }
}

async fn carry_out(
    slot: Arc<Slot>,
    trouble: Arc<Trouble>,
    dead: CancellationToken,
    request: Request<RequestBody>,
) -> Result<Response<Answer>, BoxError> {
    let watch = request.uri().query().is_some_and(|query| query.contains("watch=true"));
    let (method, path) = (request.method().clone(), request.uri().path().to_owned());
    let selector = request.uri().query().into_iter().flat_map(|query| query.split('&'));
    let selector = selector.filter(|part| part.contains("Selector")).collect::<Vec<_>>().join("&");
    let what = format!("{path}?{selector}");
    let sent = Instant::now();
    pass(trouble.delay()).await;
    let is_forbidden = trouble.is_forbidden(&request);
    let fate = if is_forbidden { Fate::Refused(403, "Forbidden") } else { trouble.fate(&method, watch) };
    if method == Method::GET && path.ends_with("/applications") {
        trouble.state.lock().are_applications_unreadable = !matches!(fate, Fate::Well);
    }
    let is_for_record = path.ends_with(KNOWN_ORIGINALS) || path.contains("/customresourcedefinitions/");
    if is_for_record && !matches!(fate, Fate::Well) {
        trouble.state.lock().record_failed_at = Some(Instant::now());
    }
    let note = |what: &str| trouble.journal.note(&trouble.name, format_args!("{what}: {method} {path}"));
    match fate {
        Fate::Unreachable => {
            note("unreachable");
            return Err(reset());
        }
        Fate::Refused(code, reason) => {
            note(reason);
            return Ok(failure(code, reason));
        }
        _ => {}
    }
    let replaced = slot.replaced();
    let response = tower::Service::call(&mut slot.service(), request).await?;
    pass(trouble.delay()).await;
    match fate {
        Fate::Unheard => {
            note("unheard");
            Err(reset())
        }
        Fate::Misheard => {
            note("misheard");
            Ok(failure(500, "InternalError"))
        }
        _ => {
            let (parts, mut body) = response.into_parts();
            if method == Method::PUT && path.ends_with(KNOWN_ORIGINALS) && parts.status.is_success() {
                trouble.heard.lock().record_written(sent);
            }
            if method == Method::GET && !watch {
                let whole =
                    body.collect().await.map_or_else(|never| match never {}, |whole| whole.to_bytes());
                trouble.heard.lock().list(&what, &whole);
                body = Full::new(whole).boxed_unsync();
            }
            let breaks = watch.then(|| trouble.end_of_watch()).flatten();
            let body = Answer {
                inner: body,
                breaks: breaks.map(|after| Box::pin(sleep(after))),
                delay: None,
                waiting: None,
                replaced: watch.then(|| Box::pin(replaced.cancelled_owned())),
                trouble: watch.then_some(trouble),
                what,
                dead,
            };
            Ok(Response::from_parts(parts, body))
        }
    }
}

async fn pass(time: Duration) {
    if !time.is_zero() {
        sleep(time).await;
    }
}

fn reset() -> BoxError {
    std::io::Error::from(std::io::ErrorKind::ConnectionReset).into()
}

fn failure(code: u16, reason: &str) -> Response<Answer> {
    let status = json!({
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "reason": reason, "code": code, "message": "simulated",
    });
    let body = Full::new(Bytes::from(status.to_string())).boxed_unsync();
    let body = Answer {
        inner: body,
        breaks: None,
        delay: None,
        waiting: None,
        replaced: None,
        trouble: None,
        what: String::new(),
        dead: CancellationToken::new(),
    };
    let mut response = Response::new(body);
    *response.status_mut() = http::StatusCode::from_u16(code).unwrap_or_default();
    response.headers_mut().insert("content-type", http::HeaderValue::from_static("application/json"));
    response
}

/// Response body. Watch responses are delayed and can break.
pub(crate) struct Answer {
    inner: ResponseBody,
    breaks: Option<Pin<Box<Sleep>>>,
    /// Delivers the frame in `waiting` when it completes.
    delay: Option<Pin<Box<Sleep>>>,
    waiting: Option<Frame<Bytes>>,
    /// Completes when another API server replaces the one that this watch reads from.
    replaced: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    trouble: Option<Arc<Trouble>>,
    what: String,
    dead: CancellationToken,
}

impl Answer {
    /// Records the events in a frame, then passes it on.
    fn tell(&self, frame: Frame<Bytes>) -> Frame<Bytes> {
        if let (Some(trouble), Some(part)) = (&self.trouble, frame.data_ref()) {
            trouble.heard.lock().watch(&self.what, part);
        }
        frame
    }
}

impl Body for Answer {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = &mut *self;
        if this.dead.is_cancelled() {
            return Poll::Pending;
        }
        let is_over = this.breaks.as_mut().is_some_and(|breaks| breaks.as_mut().poll(context).is_ready())
            || this.replaced.as_mut().is_some_and(|replaced| replaced.as_mut().poll(context).is_ready());
        if is_over {
            this.breaks = None;
            this.replaced = None;
            this.inner = Full::default().boxed_unsync();
            this.waiting = None;
            this.delay = None;
            if let Some(trouble) = this.trouble.take() {
                trouble.journal.note(&trouble.name, format_args!("a watch breaks"));
            }
            return Poll::Ready(Some(Err(reset())));
        }
        if this.waiting.is_none() {
            match ready!(Pin::new(&mut this.inner).poll_frame(context)) {
                Some(Ok(frame)) => {
                    let Some(trouble) = &this.trouble else { return Poll::Ready(Some(Ok(frame))) };
                    let delay = trouble.delay();
                    if delay.is_zero() {
                        return Poll::Ready(Some(Ok(this.tell(frame))));
                    }
                    this.waiting = Some(frame);
                    this.delay = Some(Box::pin(sleep_until(Instant::now() + delay)));
                }
                Some(Err(never)) => match never {},
                None => return Poll::Ready(None),
            }
        }
        if let Some(delay) = &mut this.delay {
            ready!(delay.as_mut().poll(context));
        }
        this.delay = None;
        Poll::Ready(this.waiting.take().map(|frame| Ok(this.tell(frame))))
    }
}
