//! Protobuf CloudEvent ⇄ [`Event`]. No other module uses the CloudEvents SDK.
//!
//! Protobuf is converted to a [`cloudevents::Event`], that to a typed event, and back. The SDK accepts only a URL as
//! `dataschema`, but argocd-agent sends a single word. Therefore the SDK's event holds it as an extension.

use std::collections::BTreeMap;

use cloudevents::event::ExtensionValue;
use cloudevents::{AttributesReader as _, AttributesWriter as _, Data, EventBuilder as _, EventBuilderV10};
use serde_json::{from_slice, to_vec};
use tiphys_model::Object;
use tiphys_model::event::{Event, EventId, EventKind, Payload, Target};
use tiphys_model::resource::Kind;
use tiphys_proto::cloudevents::CloudEvent;
use tiphys_proto::cloudevents::cloud_event::cloud_event_attribute_value::Attr;
use tiphys_proto::cloudevents::cloud_event::{CloudEventAttributeValue, Data as WireData};

const TYPE_PREFIX: &str = "io.argoproj.argocd-agent.event.";
const SPEC_VERSION: &str = "1.0";
const JSON: &str = "application/json";
const DATA_SCHEMA: &str = "dataschema";
const CONTENT_TYPE: &str = "datacontenttype";
const SUBJECT: &str = "subject";
const EVENT_ID: &str = "eventid";
const RESOURCE_ID: &str = "resourceid";
const SENT_AT: &str = "sentat";
const PRINCIPAL_UID: &str = "principaluid";

#[derive(Debug, thiserror::Error)]
#[error("malformed event: {reason}")]
pub struct Malformed {
    #[source]
    pub reason: Reason,
    /// Acknowledgement to send, if the event's id is readable. Without it the sender would repeat the event for ever.
    pub ack: Option<Box<Event>>,
}

#[derive(Debug, thiserror::Error)]
pub enum Reason {
    #[error("no event in the message")]
    Empty,
    #[error("attribute {0:?} is missing or has the wrong type")]
    Attribute(&'static str),
    #[error("content is invalid for a {kind} of {target}: {source}")]
    Content { target: Target, kind: EventKind, source: serde_json::Error },
    /// The content is text or protobuf instead of JSON bytes.
    #[error("content is not in the binary field")]
    Field,
    #[error("CloudEvents version {0:?} is not 1.0")]
    Version(String),
}

/// An event cannot be encoded, because its payload has content that JSON cannot express.
#[derive(Debug, thiserror::Error)]
#[error("event could not be encoded: {0}")]
pub struct EncodeError(#[from] serde_json::Error);

/// Converts a message from the stream to a typed event, with its payload parsed.
///
/// # Errors
/// [`Malformed`], with an acknowledgement if the event's id is readable.
pub fn decode(message: tiphys_proto::event_stream::Event) -> Result<Event, Malformed> {
    let raw = message.event.ok_or(Malformed { reason: Reason::Empty, ack: None })?;
    let mut event = from_wire(*raw).map_err(|reason| Malformed { reason, ack: None })?;
    let (_, _, data) = event.take_data();
    let mut envelope = envelope(&event).map_err(|reason| Malformed { reason, ack: None })?;
    match payload(&envelope.target, &envelope.kind, data) {
        Ok(payload) => {
            envelope.payload = payload;
            Ok(envelope)
        }
        Err(reason) => Err(Malformed { reason, ack: Some(Box::new(envelope.ack())) }),
    }
}

/// Converts a typed event to a message for the stream. Its fields become attributes and extensions, as argocd-agent has them.
pub fn encode(event: &Event) -> Result<tiphys_proto::event_stream::Event, EncodeError> {
    let ty = match &event.kind {
        EventKind::Verb(verb) => verb.clone(),
        kind => format!("{TYPE_PREFIX}{kind}"),
    };
    let mut out = new_event(ty, event.source.clone());
    if let Some(subject) = &event.subject {
        out.set_subject(Some(subject.as_str()));
    }
    for (name, value) in &event.extensions {
        out.set_extension(name, value.as_str());
    }
    out.set_extension(DATA_SCHEMA, event.target.as_str());
    out.set_extension(EVENT_ID, event.id.0.as_str());
    out.set_extension(RESOURCE_ID, event.resource_id.as_str());
    if let Some(at) = event.sent_at {
        out.set_extension(SENT_AT, at.to_string());
    }
    if let Some(uid) = &event.principal_uid {
        out.set_extension(PRINCIPAL_UID, uid.as_str());
    }
    let content = content(&event.payload)?;
    if content.is_some() {
        out.set_datacontenttype(Some(JSON));
    }
    Ok(tiphys_proto::event_stream::Event {
        event: Some(Box::new(into_wire(&out, content.unwrap_or_default()))),
    })
}

fn new_event(ty: String, source: String) -> cloudevents::Event {
    let mut event = EventBuilderV10::new().id("").ty(ty).source("-").build().unwrap_or_default();
    // The builder refuses an empty source.
    event.set_source(source);
    event
}

/// Adds the reason for refusing an event to its acknowledgement.
pub fn refusal(mut ack: Event, reason: &str) -> Event {
    // The reason is for people, and may quote long input.
    ack.extensions.insert(tiphys_model::event::REFUSED.to_owned(), reason.chars().take(1024).collect());
    ack
}

/// Reads the attributes of a CloudEvent into an event without a payload. Unknown extensions are kept.
fn envelope(event: &cloudevents::Event) -> Result<Event, Reason> {
    let mut extensions: BTreeMap<String, String> =
        event.iter_extensions().map(|(name, value)| (name.to_owned(), value.to_string())).collect();
    let mut take = |name: &'static str| extensions.remove(name).ok_or(Reason::Attribute(name));
    let target = Target::from(take(DATA_SCHEMA)?.as_str());
    let id = EventId(take(EVENT_ID)?);
    let resource_id = take(RESOURCE_ID)?;
    let sent_at = take(SENT_AT).ok().and_then(|text| text.parse().ok());
    let principal_uid = take(PRINCIPAL_UID).ok();
    let kind = match event.ty().strip_prefix(TYPE_PREFIX) {
        Some(word) => EventKind::from(word),
        None => EventKind::Verb(event.ty().to_owned()),
    };
    Ok(Event {
        source: event.source().to_owned(),
        target,
        kind,
        id,
        resource_id,
        subject: event.subject().map(str::to_owned),
        sent_at,
        principal_uid,
        extensions,
        payload: Payload::Empty,
        acks_before: 0,
    })
}

fn payload(target: &Target, kind: &EventKind, data: Option<Data>) -> Result<Payload, Reason> {
    let bytes = match data {
        None => Vec::new(),
        Some(Data::Binary(bytes)) => bytes,
        Some(Data::String(_) | Data::Json(_)) => return Err(Reason::Field),
    };
    let parsed = parse(target, kind, &bytes);
    parsed.map_err(|source| Reason::Content { target: target.clone(), kind: kind.clone(), source })
}

/// Parses the JSON of an event into the payload that its target and kind call for. Other JSON is kept as a document.
fn parse(target: &Target, kind: &EventKind, bytes: &[u8]) -> serde_json::Result<Payload> {
    let is_object = Kind::from_target(target).is_some() || *target == Target::ApplicationSet;
    Ok(match (target, kind) {
        (Target::EventProcessed, _) => Payload::Empty,
        (_, EventKind::Error) => Payload::Failure(from_slice(bytes)?),
        _ if is_object => {
            let text = str::from_utf8(bytes).map_err(serde::de::Error::custom);
            Payload::Object(Box::new(text.and_then(Object::from_json)?))
        }
        (Target::ResourceResync, EventKind::RequestSyncedResourceList) => {
            Payload::SyncedResourceList(from_slice(bytes)?)
        }
        (Target::ResourceResync, EventKind::ResponseSyncedResource) => {
            Payload::SyncedResource(from_slice(bytes)?)
        }
        (Target::ResourceResync, EventKind::RequestUpdate) => Payload::RequestUpdate(from_slice(bytes)?),
        (Target::Resource, EventKind::Response) => Payload::ResourceResponse(from_slice(bytes)?),
        (Target::Resource, _) => Payload::ResourceRequest(from_slice(bytes)?),
        (Target::Redis, EventKind::RedisRequest) => Payload::RedisRequest(from_slice(bytes)?),
        (Target::Redis, EventKind::RedisResponse) => Payload::RedisResponse(from_slice(bytes)?),
        (Target::ContainerLog, EventKind::Verb(_)) => Payload::LogRequest(from_slice(bytes)?),
        (Target::Terminal, EventKind::TerminalRequest) => Payload::TerminalRequest(from_slice(bytes)?),
        _ if bytes.is_empty() => Payload::Empty,
        _ => Payload::Document(from_slice(bytes)?),
    })
}

/// Returns the JSON of a payload, or `None` for an empty one.
fn content(payload: &Payload) -> Result<Option<Vec<u8>>, EncodeError> {
    Ok(Some(match payload {
        Payload::Empty => return Ok(None),
        Payload::Object(object) => object.to_json()?,
        Payload::SyncedResourceList(list) => to_vec(list)?,
        Payload::SyncedResource(resource) => to_vec(resource)?,
        Payload::RequestUpdate(request) => to_vec(request)?,
        Payload::Failure(failure) => to_vec(failure)?,
        Payload::ResourceRequest(request) => to_vec(request)?,
        Payload::ResourceResponse(response) => to_vec(response)?,
        Payload::RedisRequest(request) => to_vec(request)?,
        Payload::RedisResponse(response) => to_vec(response)?,
        Payload::LogRequest(request) => to_vec(request)?,
        Payload::TerminalRequest(request) => to_vec(request)?,
        Payload::Document(document) => to_vec(document)?,
    }))
}

/// Converts a protobuf CloudEvent to the SDK's event. Its attributes become extensions, except for the subject and the content
/// type.
fn from_wire(raw: CloudEvent) -> Result<cloudevents::Event, Reason> {
    if raw.spec_version != SPEC_VERSION {
        return Err(Reason::Version(raw.spec_version.chars().take(20).collect()));
    }
    let mut event = new_event(raw.r#type, raw.source);
    for (name, value) in raw.attributes {
        let value: ExtensionValue = match value.attr {
            Some(Attr::CeString(text) | Attr::CeUri(text) | Attr::CeUriRef(text)) => text.into(),
            Some(Attr::CeBoolean(truth)) => truth.into(),
            Some(Attr::CeInteger(number)) => i64::from(number).into(),
            // The SDK's event cannot hold bytes and timestamps. This protocol does not use them.
            Some(Attr::CeBytes(_) | Attr::CeTimestamp(_)) | None => continue,
        };
        match (name.as_str(), value) {
            (SUBJECT, ExtensionValue::String(text)) => {
                event.set_subject(Some(text));
            }
            // If these attributes were kept as extensions, they would be written back as the attributes.
            (SUBJECT | CONTENT_TYPE, _) => {}
            (_, value) => event.set_extension(&name, value),
        }
    }
    match raw.data {
        None => {}
        Some(WireData::BinaryData(bytes)) => {
            event.set_data_unchecked(bytes);
        }
        Some(WireData::TextData(text)) => {
            event.set_data_unchecked(text);
        }
        Some(WireData::ProtoData(_)) => return Err(Reason::Field),
    }
    Ok(event)
}

/// Converts the SDK's event and its JSON `content` to a protobuf CloudEvent.
fn into_wire(event: &cloudevents::Event, content: Vec<u8>) -> CloudEvent {
    let extensions = event.iter_extensions().map(|(name, value)| (name, value.to_string()));
    let subject = event.subject().map(|subject| (SUBJECT, subject.to_owned()));
    let content_type = event.datacontenttype().map(|media_type| (CONTENT_TYPE, media_type.to_owned()));
    let attributes = extensions.chain(subject).chain(content_type).map(|(name, text)| {
        let attr = if name == DATA_SCHEMA { Attr::CeUri(text) } else { Attr::CeString(text) };
        (name.to_owned(), CloudEventAttributeValue { attr: Some(attr) })
    });
    CloudEvent {
        id: event.id().to_owned(),
        source: event.source().to_owned(),
        spec_version: SPEC_VERSION.to_owned(),
        r#type: event.ty().to_owned(),
        attributes: attributes.collect(),
        data: Some(WireData::BinaryData(content)),
    }
}
