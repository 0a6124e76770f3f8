//! Writes answers within the budget. A large one is first only measured, and written again when it has room.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use serde::{Serialize, Serializer};
use sha2::{Digest as _, Sha256};
use tiphys_core::body;
use tiphys_core::process::tasks;
use tokio::sync::mpsc;

use super::call::{Call, JSON, Refusal};
use super::filter::Filter;
use crate::budget::{Budget, Room};

/// Bytes that are kept of an answer that has no room yet. A thread writes one answer at a time.
const KEPT: usize = 1 << 20;
/// Longer answers need room. They are sent in pieces of this size, and given up if the client takes none for [`STALL`].
pub(super) const PIECE: usize = 32 << 10;
const STALL: Duration = Duration::from_secs(10);

/// The form of an answer, and the memory that it may take.
pub(super) struct Encoder {
    is_pretty: bool,
    pub(super) filter: Option<Filter>,
    room: usize,
    max: usize,
}

pub(super) struct Encoded {
    /// `None` if it did not fit.
    bytes: Option<Vec<u8>>,
    pub(super) length: usize,
    /// The same with `?pretty`.
    pub(super) digest: [u8; 32],
    content_type: &'static str,
}

impl Encoder {
    pub(super) fn new(budget: &Budget, call: &Call, room: Option<&Room>) -> Result<Self, Refusal> {
        Ok(Self {
            is_pretty: call.all("pretty").next().is_some(),
            filter: call.text("filter").map(Filter::parse).transpose()?,
            room: room.map_or(0, Room::bytes),
            max: budget.transit(),
        })
    }

    pub(super) fn json(&self, answer: &impl Serialize) -> Result<Encoded, Refusal> {
        let refusal = |error: serde_json::Error| match error.is_io() {
            true => Refusal::failed(format!(
                "the answer has more than {} bytes: ask for less, or raise the catalog's memory limit",
                self.max
            )),
            // Only a filter fails otherwise.
            false => Refusal::invalid(error.to_string()),
        };
        let mut compact = self.sink(if self.is_pretty { 0 } else { self.room });
        serde_json::to_writer(&mut compact, answer).map_err(refusal)?;
        let compact = compact.finish(JSON);
        if !self.is_pretty {
            return Ok(compact);
        }
        let mut pretty = self.sink(self.room);
        serde_json::to_writer_pretty(&mut pretty, answer).map_err(refusal)?;
        pretty.push(b"\n");
        Ok(Encoded { digest: compact.digest, ..pretty.finish(JSON) })
    }

    /// A list of the items that `?filter` selects. They are made one by one.
    pub(super) fn list<I: Iterator<Item: Serialize>>(
        &self,
        items: impl Fn() -> I,
    ) -> Result<Encoded, Refusal> {
        self.json(&List(items, self.filter.as_ref()))
    }

    /// The items that `?filter` selects, by their IDs.
    pub(super) fn select<'a, T: Serialize>(
        &self,
        items: impl Iterator<Item = (&'a str, T)>,
    ) -> Result<BTreeMap<&'a str, T>, Refusal> {
        let selected = |item: (_, T)| {
            Filter::selects(self.filter.as_ref(), &item.1).map(|is| is.then_some(item)).transpose()
        };
        items.filter_map(selected).collect()
    }

    pub(super) fn raw(&self, bytes: &[u8]) -> Encoded {
        let mut sink = self.sink(self.room);
        sink.push(bytes);
        sink.finish("text/plain")
    }

    fn sink(&self, room: usize) -> Sink {
        let (buffer, hasher) = (Vec::with_capacity(room), Sha256::new());
        Sink { buffer, hasher, length: 0, kept: room.max(KEPT), max: self.max }
    }
}

struct List<'a, F>(F, Option<&'a Filter>);

impl<F: Fn() -> I, I: Iterator<Item: Serialize>> Serialize for List<'_, F> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        use serde::ser::{Error as _, SerializeSeq as _};

        let mut list = serializer.serialize_seq(None)?;
        for item in self.0() {
            if Filter::selects(self.1, &item).map_err(|Refusal(_, reason)| S::Error::custom(reason))? {
                list.serialize_element(&item)?;
            }
        }
        list.end()
    }
}

/// Hashes and counts all bytes, and keeps them unless there are more than `kept`.
struct Sink {
    buffer: Vec<u8>,
    hasher: Sha256,
    length: usize,
    kept: usize,
    max: usize,
}

impl Sink {
    fn push(&mut self, bytes: &[u8]) {
        if self.buffer.len() + bytes.len() > self.kept {
            self.hasher.update(&self.buffer);
            self.buffer.clear();
        }
        self.buffer.extend_from_slice(bytes);
        self.length += bytes.len();
    }

    fn finish(self, content_type: &'static str) -> Encoded {
        let digest = self.hasher.chain_update(&self.buffer).finalize().into();
        let bytes = Some(self.buffer).filter(|bytes| bytes.len() == self.length);
        Encoded { bytes, length: self.length, digest, content_type }
    }
}

impl io::Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.push(bytes);
        if self.length > self.max { Err(io::ErrorKind::OutOfMemory.into()) } else { Ok(bytes.len()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Encoded {
    /// # Errors
    /// The bytes of room to wait for. The answer is then made again, so that those who wait need no memory.
    pub(super) fn send(self, budget: &Budget, room: Option<Room>) -> Result<Response, usize> {
        let Self { bytes, length, content_type, .. } = self;
        let mut bytes = bytes.ok_or(length)?;
        if length <= PIECE {
            return Ok(([(CONTENT_TYPE, content_type)], bytes).into_response());
        }
        // The answer may have grown while room was waited for.
        let room =
            room.filter(|room| room.bytes() >= length).or_else(|| budget.try_room(length)).ok_or(length)?;
        if bytes.capacity() > room.bytes() {
            bytes = bytes.clone();
        }
        let (pieces, receiver) = mpsc::channel(1);
        tasks::spawn(async move {
            let _room = room;
            for piece in bytes.chunks(PIECE) {
                if pieces.send_timeout(Bytes::copy_from_slice(piece), STALL).await.is_err() {
                    return;
                }
            }
        });
        // With the length, the client notices a body that ends early.
        let body = axum::body::Body::new(body::from_channel(receiver));
        Ok(([(CONTENT_TYPE, content_type)], [(CONTENT_LENGTH, length)], body).into_response())
    }
}

pub(super) async fn wait_for_room(budget: &Budget, bytes: usize) -> Result<Room, Refusal> {
    budget
        .room(bytes)
        .await
        .ok_or_else(|| Refusal::busy("too many large requests and answers are on their way"))
}

/// Answers with a text that can be large.
pub(super) async fn respond(
    budget: &Budget,
    call: &Call,
    encode: impl Fn(&Encoder) -> Result<Encoded, Refusal>,
) -> Result<Response, Refusal> {
    let mut room = None;
    loop {
        let encoded = encode(&Encoder::new(budget, call, room.as_ref())?)?;
        match encoded.send(budget, room) {
            Ok(response) => return Ok(response),
            Err(bytes) => room = Some(wait_for_room(budget, bytes).await?),
        }
    }
}
