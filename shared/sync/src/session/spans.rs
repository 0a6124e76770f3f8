//! OpenTelemetry traces of the events between principal and agent.
//!
//! A trace begins with a change to a resource. Its first span ends when the peer has acknowledged the event. The event
//! carries the trace as `traceparent` (CloudEvents' tracing extension, as in argocd-agent), and the peer's span becomes
//! a child of the first. The agent's next event about the same resource continues the trace. Without a collector, none
//! of this happens.
//!
//! Spans stay in memory until their batch is exported. A long queue displaces other data from the CPU's cache, which
//! costs several times as much as creating the spans. Therefore the queue is short, and strings are shared between
//! spans.

use std::collections::HashMap;
use std::hash::Hash;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use opentelemetry::trace::{
    Span as _, SpanBuilder, SpanContext, SpanId, SpanKind, Status, TraceContextExt as _, TraceFlags, TraceId,
    TraceState, TracerProvider as _,
};
use opentelemetry::{Context, KeyValue, StringValue};
use opentelemetry_otlp::WithTonicConfig as _;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{
    BatchConfig, BatchConfigBuilder, BatchSpanProcessor, SdkTracer, SdkTracerProvider, Span, SpanData,
    SpanExporter,
};
use parking_lot::Mutex;
use tiphys_core::body::BoxError;
use tiphys_core::process::clock;
use tiphys_core::process::options::TraceCollector;
use tiphys_core::security::tls::{ClientTls, Policy, TlsCredentials, Version};
use tiphys_model::event::{Event, EventId, Payload, Target};
use tiphys_model::object::ObjectExt as _;
use tiphys_net::transport::{self, DialOptions};

use super::pump::age;
use super::topic::Outcome;

const TRACEPARENT: &str = "traceparent";
/// An agent's event continues the trace of the last event received about its resource, if that is not older than this.
const CONTINUATION_WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of sent events, and of received ones, whose spans are remembered for each peer. A full map is emptied as a
/// whole.
const MAX_ENTRIES: usize = 1024;
/// Maximum number of spans that wait for export, unless `OTEL_BSP_*` variables set the sizes. Further spans are dropped.
const MAX_QUEUED: usize = 512;
/// Maximum number of spans in one export request, unless `OTEL_BSP_*` variables set the sizes.
const MAX_BATCH: usize = 128;
/// The largest number of attributes that a span gets. Their memory is allocated in advance.
const ATTRIBUTES: usize = 8;
const REMEDY: &str = "check --otlp-address, --otlp-ca-path and --otlp-insecure";

/// Exports spans to a collector, or drops them if none is configured. Clones share the exporter.
#[derive(Clone, Debug, Default)]
pub struct Traces {
    exported: Option<Arc<Exported>>,
}

#[derive(Debug)]
struct Exported {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
}

impl Traces {
    /// Exports the spans of `service` over OTLP. While the collector is unavailable, spans are lost, but nothing else
    /// is affected. Must be called within the runtime.
    ///
    /// # Errors
    /// If the collector's address or the exporter's configuration is invalid.
    pub fn export(service: &'static str, collector: &DialOptions) -> Result<Self, BoxError> {
        let channel = transport::lazy(collector)?;
        let exporter = opentelemetry_otlp::SpanExporter::builder().with_tonic().with_channel(channel).build();
        let inner = exporter.map_err(|error| format!("invalid exporter configuration: {error}"))?;
        let exporter = LoggingExporter { inner, is_failing: AtomicBool::new(false) };
        let version = KeyValue::new("service.version", env!("CARGO_PKG_VERSION"));
        let name = std::env::var("OTEL_SERVICE_NAME").ok().filter(|name| !name.is_empty());
        let resource = Resource::builder()
            .with_service_name(name.unwrap_or_else(|| service.to_owned()))
            .with_attribute(version)
            .build();
        let batches = BatchSpanProcessor::builder(exporter).with_batch_config(batch_config()).build();
        let provider =
            SdkTracerProvider::builder().with_span_processor(batches).with_resource(resource).build();
        let tracer = provider.tracer("tiphys");
        Ok(Self { exported: Some(Arc::new(Exported { provider, tracer })) })
    }

    /// Exports the remaining spans and stops. Blocks for up to five seconds.
    pub fn close(&self) {
        if let Some(exported) = &self.exported
            && let Err(error) = exported.provider.shutdown()
        {
            tracing::warn!(%error, "the last traces could not be sent");
        }
    }
}

/// Returns true if OpenTelemetry's environment variables turn tracing off. The sampler `parentbased_always_off` does not,
/// because a peer may still request traces.
fn are_disabled(variable: impl Fn(&str) -> Option<String>) -> bool {
    let is = |name, value: &str| variable(name).is_some_and(|given| given.trim().eq_ignore_ascii_case(value));
    is("OTEL_SDK_DISABLED", "true") || is("OTEL_TRACES_SAMPLER", "always_off")
}

/// Limits queue and batch, unless the environment does. OpenTelemetry's defaults use enough memory to displace most of
/// the CPU's cache, which slows down the whole process.
fn batch_config() -> BatchConfig {
    let given = |name| std::env::var_os(name).is_some();
    let mut batches = BatchConfigBuilder::default();
    if !given("OTEL_BSP_MAX_QUEUE_SIZE") && !given("OTEL_BSP_MAX_EXPORT_BATCH_SIZE") {
        batches = batches.with_max_queue_size(MAX_QUEUED).with_max_export_batch_size(MAX_BATCH);
    }
    batches.build()
}

/// Starts to export the spans of `service` to `collector`. The result drops all spans if `collector` is `None`, OpenTelemetry's
/// variables disable tracing, or the setup fails, which is only logged.
pub fn to_collector(service: &'static str, collector: Option<&TraceCollector>) -> Traces {
    let Some(collector) = collector else { return Traces::default() };
    if are_disabled(|name| std::env::var(name).ok()) {
        return Traces::default();
    }
    dial_options(collector).and_then(|options| Traces::export(service, &options)).unwrap_or_else(|error| {
        tracing::error!(collector = %collector.address, %error, "traces are off: {REMEDY}, then restart");
        Traces::default()
    })
}

fn dial_options(collector: &TraceCollector) -> Result<DialOptions, BoxError> {
    let tls = if collector.insecure {
        None
    } else {
        let ca = collector.ca.as_deref().map(read_ca).transpose()?.unwrap_or_default();
        let policy = Policy { min_version: Version::Tls12, ..Policy::default() };
        Some(ClientTls::new(&TlsCredentials::ca_only(ca), policy)?)
    };
    Ok(DialOptions::new(collector.address.host.clone(), collector.address.port, tls))
}

/// Reads the collector's CA. An empty file is an error, because it would select the system's trust store.
fn read_ca(path: &Path) -> Result<Vec<u8>, BoxError> {
    let ca = std::fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    if ca.is_empty() {
        return Err(format!("{} is empty", path.display()).into());
    }
    Ok(ca)
}

/// Logs when exports begin to fail and when they succeed again. OpenTelemetry drops the spans without a word.
#[derive(Debug)]
struct LoggingExporter {
    inner: opentelemetry_otlp::SpanExporter,
    is_failing: AtomicBool,
}

impl SpanExporter for LoggingExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let outcome = self.inner.export(batch).await;
        match (&outcome, self.is_failing.swap(outcome.is_err(), Ordering::Relaxed)) {
            (Err(error), false) => tracing::warn!(%error, "traces do not reach the collector: {REMEDY}"),
            (Ok(()), true) => tracing::info!("traces reach the collector again"),
            (Err(_), true) | (Ok(()), false) => {}
        }
        outcome
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.inner.set_resource(resource);
    }
}

/// Creates the spans of the events that are exchanged with one peer. It outlives the streams to that peer.
#[derive(Debug, Default)]
pub struct EventSpans {
    traces: Traces,
    /// Name of the agent; empty at the agent itself.
    agent: Arc<str>,
    /// True if an event that is sent continues the trace of the last event received about the same resource.
    answers: bool,
    /// The open spans of events that the peer has not acknowledged.
    sent: Mutex<HashMap<EventId, Span>>,
    /// The span and the time of the last event that was handled for each resource.
    received: Mutex<HashMap<ResourceRef, (SpanContext, Instant)>>,
}

/// Adds an entry to a map, which is cleared first if it is full.
fn insert_bounded<K: Eq + Hash, V>(map: &mut HashMap<K, V>, key: K, value: V) {
    if map.len() >= MAX_ENTRIES {
        map.clear();
    }
    map.insert(key, value);
}

/// Open span of an event that is being handled.
#[derive(Debug)]
pub(super) struct Handling {
    span: Span,
    about: Option<ResourceRef>,
}

/// Kind and name of a resource, without the namespace, which may differ between the two sides.
type ResourceRef = (Target, Box<str>);

impl EventSpans {
    /// `agent` is the peer's name, and empty at the agent. With `answers`, which only agents set, an event continues
    /// the trace of the last event received about the same resource.
    pub fn new(traces: Traces, agent: impl Into<Arc<str>>, answers: bool) -> Self {
        Self { traces, agent: agent.into(), answers, ..Self::default() }
    }

    /// Starts the span of an event that is about to be sent, and adds its `traceparent` to the event. `since` is the time of the
    /// change, and becomes the span's start. Does nothing without a collector.
    pub(super) fn sending(&self, event: &mut Event, since: Option<Instant>) {
        let Some(exported) = &self.traces.exported else { return };
        let now = SystemTime::from(clock::now());
        let began = since.and_then(|since| now.checked_sub(age(since))).unwrap_or(now);
        let about = self.traced_resource(event);
        let cause = about.and_then(|about| self.received.lock().remove(&about));
        let parent = cause.filter(|(_, heard)| age(*heard) < CONTINUATION_WINDOW).map(|(cause, _)| cause);
        let mut span = self.start(exported, event, SpanKind::Producer, parent, Some(began));
        // The context of an unsampled span is sent too. Otherwise the peer's answer would start a new trace.
        event.extensions.insert(TRACEPARENT.to_owned(), to_traceparent(span.span_context()));
        if span.is_recording() {
            let waited = now.duration_since(began).unwrap_or_default();
            span.set_attribute(KeyValue::new("tiphys.outbox.seconds", waited.as_secs_f64()));
            insert_bounded(&mut self.sent.lock(), event.id.clone(), span);
        }
    }

    /// Returns the resource whose trace this event takes part in, or `None` if this side does not continue traces.
    fn traced_resource(&self, event: &Event) -> Option<ResourceRef> {
        if self.answers { resource_ref(event) } else { None }
    }

    /// Starts a span for an event, as a child of `parent` if there is one. `began` backdates its start.
    fn start(
        &self,
        exported: &Exported,
        event: &Event,
        kind: SpanKind,
        parent: Option<SpanContext>,
        began: Option<SystemTime>,
    ) -> Span {
        let parent =
            parent.map_or_else(Context::new, |parent| Context::new().with_remote_span_context(parent));
        let verb = if kind == SpanKind::Producer { "tell" } else { "handle" };
        let name = format!("{verb} {} {}", event.target, event.kind);
        let mut builder = SpanBuilder::from_name(name).with_kind(kind);
        builder.start_time = began;
        builder.attributes = Some(Vec::with_capacity(ATTRIBUTES));
        let mut span = builder.start_with_context(&exported.tracer, &parent);
        if span.is_recording() {
            self.describe(&mut span, event);
        }
        span
    }

    /// Ends the span of a sent event. `refused` is the peer's reason if it refused the event.
    pub(super) fn acknowledged(&self, id: &EventId, refused: Option<&str>) {
        if let Some(mut span) = self.sent.lock().remove(id) {
            if let Some(reason) = refused {
                span.set_status(Status::error(reason.to_owned()));
            }
            span.end();
        }
    }

    /// Starts the span of an event that is about to be handled. Returns `None` if the event has no valid `traceparent`, or this
    /// side has no collector.
    pub(super) fn handling(&self, event: &Event) -> Option<Handling> {
        let exported = self.traces.exported.as_ref()?;
        let parent = event.extensions.get(TRACEPARENT).and_then(|text| from_traceparent(text))?;
        let span = self.start(exported, event, SpanKind::Consumer, Some(parent), None);
        Some(Handling { span, about: self.traced_resource(event) })
    }

    /// Ends the span of a handled event. After a success at an agent, the agent's next event about the resource continues the
    /// trace.
    pub(super) fn handled(&self, handling: Option<Handling>, outcome: &Outcome) {
        let Some(Handling { mut span, about }) = handling else { return };
        if let Outcome::Refused(reason) | Outcome::Retry(reason) = outcome {
            span.set_status(Status::error(reason.clone()));
        } else if let Some(about) = about {
            let heard = tokio::time::Instant::now().into_std();
            insert_bounded(&mut self.received.lock(), about, (span.span_context().clone(), heard));
        }
        span.end();
    }

    /// Sets the span's attributes. Called only for sampled spans, because it allocates.
    fn describe(&self, span: &mut Span, event: &Event) {
        let mut tell = |key, value: StringValue| span.set_attribute(KeyValue::new(key, value));
        tell("argocd.event.id", event.id.0.clone().into());
        let kind = event.kind.as_known().map(StringValue::from);
        tell("argocd.event.type", kind.unwrap_or_else(|| event.kind.to_string().into()));
        tell("argocd.event.target", event.target.label().into());
        if !self.agent.is_empty() {
            tell("argocd.agent.name", Arc::clone(&self.agent).into());
        }
        if let Payload::Object(object) = &event.payload {
            tell("k8s.resource.name", object.name().to_owned().into());
            tell("k8s.resource.namespace", object.namespace().to_owned().into());
            tell("k8s.resource.uid", object.uid().to_owned().into());
        }
    }
}

fn resource_ref(event: &Event) -> Option<ResourceRef> {
    match &event.payload {
        Payload::Object(object) => Some((event.target.clone(), object.name().into())),
        _ => None,
    }
}

fn to_traceparent(span: &SpanContext) -> String {
    format!("00-{}-{}-{:02x}", span.trace_id(), span.span_id(), span.trace_flags().to_u8())
}

/// Parses a W3C `traceparent`, of version 00 or later. The text comes from a peer and may be malformed.
fn from_traceparent(text: &str) -> Option<SpanContext> {
    let mut parts = text.split('-');
    let version = parts.next()?;
    let trace = parts.next()?;
    let span = parts.next()?;
    let flags = parts.next()?;
    let is_hex = |part: &str, length| {
        part.len() == length && part.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
    };
    let well_formed =
        is_hex(version, 2) && version != "ff" && is_hex(trace, 32) && is_hex(span, 16) && is_hex(flags, 2);
    if !well_formed || (version == "00" && parts.next().is_some()) {
        return None;
    }
    let flags = TraceFlags::new(u8::from_str_radix(flags, 16).ok()?);
    let trace = TraceId::from_hex(trace).ok()?;
    let span = SpanId::from_hex(span).ok()?;
    Some(SpanContext::new(trace, span, flags, true, TraceState::default())).filter(SpanContext::is_valid)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tiphys_core::process::options::HostPort;
    use tiphys_core::security::pki::Ca;
    use tiphys_core::security::tls::{ClientCertificate, ServerTls};

    use super::*;

    const EXAMPLE: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn traceparent_survives_round_trip() {
        let span = from_traceparent(EXAMPLE).unwrap();
        assert!(span.is_remote() && span.is_sampled());
        assert_eq!(to_traceparent(&span), EXAMPLE);
        let later = from_traceparent(&EXAMPLE.replacen("00", "01", 1)).unwrap();
        assert_eq!(later.trace_id(), span.trace_id());
    }

    #[test]
    fn invalid_traceparent_is_ignored() {
        for wrong in [
            "",
            "00",
            "ff-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "00-4BF92F3577B34DA6A3CE929D0E0E4736-00f067aa0ba902b7-01",
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01-x",
            "00-+bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
        ] {
            assert_eq!(from_traceparent(wrong), None, "{wrong}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_traceparent_never_panics(text in ".{0,80}") {
            _ = from_traceparent(&text);
        }
    }

    #[test]
    fn environment_disables_traces() {
        let off = |name: &str, value: &str| are_disabled(|it| (it == name).then(|| value.to_owned()));
        assert!(off("OTEL_TRACES_SAMPLER", "always_off") && off("OTEL_SDK_DISABLED", "True"));
        assert!(!off("OTEL_TRACES_SAMPLER", "parentbased_always_off"), "a peer may want them");
        assert!(!off("OTEL_SDK_DISABLED", "false") && !are_disabled(|_| None));
    }

    fn collector(port: u16, ca: &Path) -> TraceCollector {
        let address = HostPort::new("127.0.0.1", port).unwrap();
        TraceCollector { address, insecure: false, ca: Some(ca.to_owned()) }
    }

    #[tokio::test]
    async fn unusable_ca_only_turns_traces_off() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("empty"), "").unwrap();
        std::fs::write(folder.path().join("text"), "no certificate").unwrap();
        for name in ["missing", "empty", "text"] {
            let traces = to_collector("agent", Some(&collector(1, &folder.path().join(name))));
            assert!(traces.exported.is_none(), "{name}");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn collector_is_trusted_only_with_its_ca() {
        let (now, day) = (clock::now(), Duration::from_secs(86_400));
        let [own, other] = ["own", "other"].map(|name| Ca::generate(name, now, day).unwrap());
        let policy = Policy { client_certificate: ClientCertificate::None, ..Policy::default() };
        let tls = ServerTls::new(&own.issue_server(&["127.0.0.1"], now, day).unwrap(), policy).unwrap();
        for (ca, is_trusted) in [(own, true), (other, false)] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, ca.certificate_pem()).unwrap();
            let port = listener.local_addr().unwrap().port();
            let traces = to_collector("agent", Some(&collector(port, file.path())));
            let tracer = &traces.exported.as_ref().unwrap().tracer;
            SpanBuilder::from_name("span").start(tracer).end();
            let closed = tokio::task::spawn_blocking(move || traces.close());
            let (stream, _) = listener.accept().await.unwrap();
            let shaken = tokio_rustls::TlsAcceptor::from(tls.current()).accept(stream).await.is_ok();
            assert_eq!(shaken, is_trusted);
            drop(listener);
            closed.await.unwrap();
        }
    }

    #[test]
    fn number_of_entries_is_bounded() {
        let mut kept = HashMap::new();
        for n in 0..3 * MAX_ENTRIES {
            insert_bounded(&mut kept, n, ());
            assert!(kept.len() <= MAX_ENTRIES);
        }
    }
}
