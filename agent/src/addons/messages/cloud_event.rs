//! The HTTP binding of CloudEvents, in binary and in structured mode. An event leaves in the mode in which it came, and its data
//! is passed on byte for byte.

use std::collections::BTreeMap;

use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderMap, Request, Uri};
use prost::Message as _;
use serde_json::value::{RawValue, to_raw_value};
use tiphys_model::AgentName;
use tiphys_model::messages::MAX_MESSAGE;
use tiphys_proto::messages::Envelope;

/// The extension attribute in which a sink gets the name of the sending agent.
const SENDER: &str = "tiphyssender";
const REQUIRED: [&str; 4] = ["specversion", "id", "source", "type"];
/// In binary mode, each attribute is a header with this prefix.
const HEADER_PREFIX: &str = "ce-";
/// All content types of structured and batched mode begin like this.
const ANY_FORMAT: &str = "application/cloudevents";
const JSON_FORMAT: &str = "application/cloudevents+json";

/// The reason why a request or an answer is no message. No variant quotes the event, because these texts are logged.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Invalid {
    #[error(
        "the attribute {0} is missing, empty or no string: send the header ce-{0}, or an event of the type {JSON_FORMAT}"
    )]
    Missing(&'static str),
    #[error(
        "batches and other formats than JSON are not supported: send one event, in binary mode or as {JSON_FORMAT}"
    )]
    Format,
    #[error("the header Content-Encoding is not passed on: send the event uncompressed")]
    Compressed,
    #[error("the event is not a JSON object with ASCII names")]
    Json,
    #[error("a header is malformed: percent-encode its value")]
    Header,
    #[error(
        "a message may have at most {MAX_MESSAGE} bytes with its attributes: send a reference to larger data"
    )]
    TooLarge,
    #[error("the attribute {SENDER} is set by Tiphys, from the identity of the sending agent: leave it out")]
    Sender,
}

/// A checked CloudEvent.
pub(super) struct CloudEvent {
    envelope: Envelope,
    /// The members of the JSON object in structured mode, or `None` in binary mode.
    members: Option<BTreeMap<String, Box<RawValue>>>,
}

/// Returns true if an HTTP message with these headers is meant as a CloudEvent.
pub(super) fn is_announced(headers: &HeaderMap) -> bool {
    let content_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    headers.contains_key("ce-specversion")
        || content_type.is_some_and(|value| media_type(value).starts_with(ANY_FORMAT))
}

/// Returns a content type in lower case and without its parameters.
fn media_type(content_type: &str) -> String {
    content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

fn is_of_event(header: &str) -> bool {
    header == CONTENT_TYPE.as_str() || header.starts_with(HEADER_PREFIX)
}

/// Returns true for the sender's attribute. Some SDKs ignore the case of names.
fn is_sender(attribute: &str) -> bool {
    attribute.eq_ignore_ascii_case(SENDER)
}

impl CloudEvent {
    /// Reads a workload's request or a sink's answer.
    pub(super) fn from_http(headers: &HeaderMap, body: Bytes) -> Result<Self, Invalid> {
        if headers.get(CONTENT_ENCODING).is_some_and(|encoding| encoding != "identity") {
            return Err(Invalid::Compressed);
        }
        let mut envelope = Envelope { body, ..Envelope::default() };
        for (name, value) in headers.iter().filter(|(name, _)| is_of_event(name.as_str())) {
            let value = str::from_utf8(value.as_bytes()).map_err(|_| Invalid::Header)?;
            envelope.headers.insert(name.as_str().to_owned(), value.to_owned());
        }
        if envelope.encoded_len() > MAX_MESSAGE {
            return Err(Invalid::TooLarge);
        }
        Self::from_envelope(envelope)
    }

    /// Checks a message, and drops the headers that are no part of it. The receiver does this again, because it does not trust
    /// the sending cluster.
    pub(super) fn from_envelope(mut envelope: Envelope) -> Result<Self, Invalid> {
        envelope.headers.retain(|name, _| is_of_event(name));
        let content_type = envelope.headers.get(CONTENT_TYPE.as_str());
        let format = content_type.map(String::as_str).map(media_type).unwrap_or_default();
        let mut members = None;
        if format == JSON_FORMAT {
            // An SDK that finds attributes in the headers may not look at those in the body.
            envelope.headers.retain(|name, _| !name.starts_with(HEADER_PREFIX));
            members = Some(parse_members(&envelope.body)?);
        } else if format.starts_with(ANY_FORMAT) {
            return Err(Invalid::Format);
        }

        let event = Self { envelope, members };
        for required in REQUIRED {
            if !event.has_text(required) {
                return Err(Invalid::Missing(required));
            }
        }
        Ok(event)
    }

    /// Returns true if an attribute is a string that is not empty.
    fn has_text(&self, attribute: &str) -> bool {
        let is_text =
            |json: &RawValue| serde_json::from_str(json.get()).is_ok_and(|text: String| !text.is_empty());
        match &self.members {
            Some(members) => members.get(attribute).is_some_and(|json| is_text(json)),
            None => {
                let header = self.envelope.headers.get(&format!("{HEADER_PREFIX}{attribute}"));
                header.is_some_and(|value| !value.is_empty())
            }
        }
    }

    /// Returns true if the event has the attribute that only the receiving agent may set.
    pub(super) fn names_sender(&self) -> bool {
        match &self.members {
            Some(members) => members.keys().any(|name| is_sender(name)),
            None => self
                .envelope
                .headers
                .keys()
                .filter_map(|name| name.strip_prefix(HEADER_PREFIX))
                .any(is_sender),
        }
    }

    pub(super) fn into_envelope(self) -> Envelope {
        self.envelope
    }

    /// Returns the request that posts this event to `sink`. It names `sender`, in the place of any sender that the event names.
    pub(super) fn into_request(self, sink: &Uri, sender: &AgentName) -> Result<Request<Bytes>, Invalid> {
        let mut request = Request::post(sink.clone());
        for (name, value) in &self.envelope.headers {
            if !name.strip_prefix(HEADER_PREFIX).is_some_and(is_sender) {
                request = request.header(name.as_str(), value.as_str());
            }
        }
        let mut body = self.envelope.body;
        if let Some(mut members) = self.members {
            members.retain(|name, _| !is_sender(name));
            members.insert(SENDER.to_owned(), to_raw_value(sender).map_err(|_| Invalid::Json)?);
            body = Bytes::from(serde_json::to_vec(&members).map_err(|_| Invalid::Json)?);
        } else {
            request = request.header(format!("{HEADER_PREFIX}{SENDER}"), sender.as_str());
        }
        // hyper leaves the length of an empty body out, and some servers refuse such a POST with 411.
        request.header(CONTENT_LENGTH, body.len()).body(body).map_err(|_| Invalid::Header)
    }
}

/// Splits an event in structured mode into its members, without interpreting their values. Names beyond ASCII are refused,
/// because some of them become the sender's attribute in lower case.
fn parse_members(body: &[u8]) -> Result<BTreeMap<String, Box<RawValue>>, Invalid> {
    let members: BTreeMap<String, Box<RawValue>> = serde_json::from_slice(body).map_err(|_| Invalid::Json)?;
    if members.keys().all(|name| name.is_ascii()) { Ok(members) } else { Err(Invalid::Json) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BINARY: [(&str, &str); 4] =
        [("ce-specversion", "1.0"), ("ce-id", "1"), ("ce-source", "/till"), ("ce-type", "sold")];
    const STRUCTURED: [(&str, &str); 1] = [("content-type", "Application/CloudEvents+JSON; charset=utf-8")];

    fn event(headers: &[(&str, &str)], body: &str) -> Result<CloudEvent, Invalid> {
        let headers = headers.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        CloudEvent::from_envelope(Envelope { headers, body: body.to_owned().into(), ..Envelope::default() })
    }

    fn request(event: CloudEvent) -> Request<Bytes> {
        event.into_request(&Uri::from_static("http://sink/"), &"shop".parse().unwrap()).unwrap()
    }

    #[test]
    fn binary_event_gets_true_sender_and_no_other_header() {
        let extra = [("ce-TiphysSender", "hq"), ("host", "other"), ("authorization", "secret")];
        let forged = event(&[&BINARY[..], &extra].concat(), "data").unwrap();
        assert!(forged.names_sender());
        let request = request(forged);
        assert_eq!(request.headers().len(), BINARY.len() + 2);
        assert_eq!(request.headers()["ce-tiphyssender"], "shop");
        assert_eq!(&request.body()[..], b"data");
    }

    #[test]
    fn structured_event_gets_true_sender_and_keeps_its_data() {
        let body = r#"{"specversion":"1.0","id":"1","source":"/","type":"t","TiphysSender":"hq","data":{"b": 1.10,"a":1}}"#;
        let forged = event(&[&STRUCTURED[..], &BINARY].concat(), body).unwrap();
        assert!(forged.names_sender());
        let request = request(forged);
        assert_eq!(request.headers().len(), 2);
        let expected = r#"{"data":{"b": 1.10,"a":1},"id":"1","source":"/","specversion":"1.0","tiphyssender":"shop","type":"t"}"#;
        assert_eq!(&request.body()[..], expected.as_bytes());
    }

    #[test]
    fn event_without_data_is_posted_with_its_length() {
        let request = request(event(&BINARY, "").unwrap());
        assert_eq!(request.headers()[CONTENT_LENGTH], "0");
    }

    #[test]
    fn compressed_event_is_refused() {
        let headers = HeaderMap::from_iter([(CONTENT_ENCODING, http::HeaderValue::from_static("gzip"))]);
        assert_eq!(CloudEvent::from_http(&headers, Bytes::new()).err(), Some(Invalid::Compressed));
    }

    #[test]
    fn malformed_event_is_refused_with_its_reason() {
        let batch = [("content-type", "application/cloudevents-batch+json")];
        let empty_id = [BINARY[0], ("ce-id", ""), BINARY[2], BINARY[3]];
        for (headers, body, reason) in [
            (&empty_id[..], "", Invalid::Missing("id")),
            (&STRUCTURED[..], r#"{"specversion":"1.0","id":""}"#, Invalid::Missing("id")),
            (&STRUCTURED[..], r#"{"specversion":"1.0","id":null}"#, Invalid::Missing("id")),
            (&BINARY[..3], "", Invalid::Missing("type")),
            (&STRUCTURED[..], "{}", Invalid::Missing("specversion")),
            (&STRUCTURED[..], "[]", Invalid::Json),
            (&STRUCTURED[..], r#"{"t\u0130physsender":"hq"}"#, Invalid::Json),
            (&batch[..], "[]", Invalid::Format),
        ] {
            assert_eq!(event(headers, body).err(), Some(reason), "{body}");
        }
    }
}
