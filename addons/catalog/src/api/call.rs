//! The parts of a request that handlers read, and the forms of their answers.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::StatusCode;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use hyper::body::Incoming;
use serde_json::Value;
use tiphys_core::body::{self, ReadError};
use tiphys_model::value;
use tiphys_net::transport::Peer;

use crate::registration;
use crate::writer::{self, MAX_VALUE};

/// Time for the body of a request to arrive.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_PARAMETERS: usize = 32;
pub(super) const JSON: &str = "application/json";

pub(super) struct Call {
    pub(super) caller: IpAddr,
    /// The address that the caller has reached.
    pub(super) server: Option<SocketAddr>,
    /// The rest of the path: a name, an ID or a key.
    pub(super) argument: String,
    query: Vec<(String, String)>,
    pub(super) body: Bytes,
}

impl Call {
    pub(super) fn new(head: &Parts, pod_address: Option<IpAddr>) -> Result<Self, Refusal> {
        let peer = head.extensions.get::<Peer>();
        let from =
            peer.and_then(|peer| peer.address).ok_or_else(|| Refusal::failed("the caller has no address"))?;
        let from = from.ip().to_canonical();
        let query = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes());
        if query.count() > MAX_PARAMETERS {
            return Err(Refusal::invalid(format!("a query has at most {MAX_PARAMETERS} parameters")));
        }
        let call = Self {
            caller: pod_address.filter(|_| from.is_loopback()).unwrap_or(from),
            server: peer.and_then(|peer| peer.connected_to),
            argument: String::new(),
            query: query.into_owned().collect(),
            body: Bytes::new(),
        };
        // Each of these selects a part, so an answer that ignored it would be too long.
        let is_set = |name: &&str| call.text(name).is_some_and(|value| value != "default");
        match ["ns", "partition", "peer", "sameness-group"].into_iter().find(is_set) {
            Some(name) => Err(Refusal::invalid(format!("this catalog does not support ?{name}"))),
            None => Ok(call),
        }
    }

    pub(super) fn set_argument(&mut self, encoded: &str) -> Result<(), Refusal> {
        let decoded = percent_encoding::percent_decode_str(encoded).decode_utf8();
        self.argument = decoded.map_err(|_| Refusal::invalid("the path is not UTF-8"))?.into_owned();
        Ok(())
    }

    pub(super) async fn read_body(&mut self, incoming: Incoming) -> Result<(), Refusal> {
        let read =
            tokio::time::timeout(BODY_TIMEOUT, body::read_limited(body::boxed(incoming), MAX_VALUE)).await;
        self.body = match read {
            Ok(Ok(bytes)) => bytes,
            Ok(Err(ReadError::TooLarge { .. })) => {
                return Err(Refusal::too_large(format!("a body has at most {MAX_VALUE} bytes")));
            }
            Ok(Err(_)) | Err(_) => return Err(Refusal::invalid("the body has not arrived whole")),
        };
        Ok(())
    }

    /// The argument, which must not be empty.
    pub(super) fn named(&self, noun: &str) -> Result<&str, Refusal> {
        Some(self.argument.as_str())
            .filter(|it| !it.is_empty())
            .ok_or_else(|| Refusal::invalid(format!("the path has no {noun}")))
    }

    pub(super) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.query.iter().filter(move |(own, _)| own == name).map(|(_, value)| value.as_str())
    }

    /// `None` if it is absent or empty.
    pub(super) fn text<'a>(&'a self, name: &'a str) -> Option<&'a str> {
        self.all(name).find(|value| !value.is_empty())
    }

    /// True also without a value.
    pub(super) fn flag(&self, name: &str) -> Result<bool, Refusal> {
        match self.all(name).next() {
            None => Ok(false),
            Some("") => Ok(true),
            Some(text) => value::boolean(text).map_err(|error| Refusal::invalid(format!("?{name}: {error}"))),
        }
    }

    /// An empty value is refused: `?cas=$INDEX` without an index must not overwrite.
    pub(super) fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>, Refusal> {
        let parse = |text: &str| {
            text.parse().map_err(|_| Refusal::invalid(format!("?{name}: {text:?} is not a number")))
        };
        self.all(name).next().map(parse).transpose()
    }

    /// For short answers.
    pub(super) fn json(&self, answer: &Value) -> Result<Response, Refusal> {
        let text =
            if self.all("pretty").next().is_some() { format!("{answer:#}\n") } else { answer.to_string() };
        Ok(([(CONTENT_TYPE, JSON)], text).into_response())
    }
}

/// An error as Consul gives it: a line of text.
#[derive(Debug)]
pub(super) struct Refusal(pub(super) StatusCode, pub(super) String);

impl Refusal {
    pub(super) fn invalid(reason: impl Into<String>) -> Self {
        Self(StatusCode::BAD_REQUEST, reason.into())
    }

    pub(super) fn forbidden(reason: impl Into<String>) -> Self {
        Self(StatusCode::FORBIDDEN, reason.into())
    }

    pub(super) fn too_large(reason: String) -> Self {
        Self(StatusCode::PAYLOAD_TOO_LARGE, reason)
    }

    pub(super) fn busy(cause: &str) -> Self {
        Self(
            StatusCode::TOO_MANY_REQUESTS,
            format!("{cause}: try again, add replicas, or raise the catalog's memory limit"),
        )
    }

    /// Clients keep their last answer, and ask again.
    pub(super) fn failed(reason: impl Into<String>) -> Self {
        Self(StatusCode::INTERNAL_SERVER_ERROR, reason.into())
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        (self.0, self.1 + "\n").into_response()
    }
}

impl From<registration::Error> for Refusal {
    fn from(error: registration::Error) -> Self {
        match error {
            registration::Error::Invalid(reason) => Self::invalid(reason),
            registration::Error::TooLarge(reason) => Self::too_large(reason),
            registration::Error::Unknown(..) => Self(StatusCode::NOT_FOUND, error.to_string()),
        }
    }
}

impl From<writer::Error> for Refusal {
    fn from(error: writer::Error) -> Self {
        use writer::Error::{Api, Conflict, NoNamespace, NoToken, Refused, Silent, TooLarge, Unreadable};
        match error {
            Refused(refused) => refused.into(),
            TooLarge => Self::too_large(error.to_string()),
            Api(_) | Silent | NoNamespace | NoToken(_) | Conflict | Unreadable(..) => {
                tracing::warn!(%error, "a request has failed");
                Self::failed(error.to_string())
            }
        }
    }
}
