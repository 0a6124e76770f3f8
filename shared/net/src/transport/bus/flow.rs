//! Order and flow control of one stream, without I/O.
//!
//! A message begins with a big-endian 64-bit number. It is the sequence number of a chunk of data, counted from 0, or the
//! marker [`ACK`] or [`CLOSE`]. NATS drops messages that a subscriber cannot take, and disconnects a subscriber whose backlog
//! is not written within seconds. So each side sends at most [`WINDOW`] bytes ahead of the other side's reader.

use bytes::{Buf as _, Bytes};

/// The marker of the message which says that its sender will send no more chunks.
const CLOSE: u64 = u64::MAX;
/// The marker of an acknowledgement. It is followed by the total [`cost`] of all chunks that the reader has taken.
const ACK: u64 = u64::MAX - 1;
/// The largest chunk that is accepted, in bytes.
const MAX_CHUNK: usize = 64 << 10;
/// How many unacknowledged bytes a side may send before it must wait. A link of 210 kbit/s carries this much within the
/// broker's default write deadline of 10 s.
const WINDOW: u64 = 256 << 10;
/// A smaller chunk still uses this many bytes of the window, which bounds the number of messages in flight.
const MIN_COST: usize = 512;
/// How many messages a subscription must be able to buffer: a full window of the smallest chunks, and as many other
/// messages.
pub(super) const MAX_MESSAGES: usize = 2 * WINDOW as usize / MIN_COST;

/// A way in which the messages that arrive for a stream break its protocol: a chunk is missing, a message is malformed, or the
/// sender has exceeded its window. Each ends the stream, because no chunk is ever sent again.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("chunk {got} came instead of chunk {expected}")]
    Gap { expected: u64, got: u64 },
    #[error("a message is malformed")]
    Malformed,
    #[error("the other side has sent more than its window")]
    Overrun,
}

/// The meaning of a valid message from the other side: the next chunk of data, an acknowledgement that makes room in this side's
/// window, or the end of the other side's data.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Received {
    /// The next chunk of the stream's data, which is never empty.
    Chunk(Bytes),
    Ack,
    Close,
}

/// The sequence numbers and flow-control windows of both directions of one stream.
#[derive(Debug, Default)]
pub(super) struct Flow {
    sent: Direction,
    received: Direction,
    /// The total [`cost`] of the received chunks that the local reader has taken.
    taken: u64,
}

/// The counters for one direction of a stream.
#[derive(Debug, Default)]
struct Direction {
    /// The number of chunks so far, which is also the sequence number of the next one.
    chunks: u64,
    /// The total [`cost`] of all chunks so far.
    cost: u64,
    /// The part of `cost` that the receiving side has acknowledged.
    acknowledged: u64,
}

impl Direction {
    fn has_room(&self) -> bool {
        self.cost - self.acknowledged < WINDOW
    }

    /// Counts a chunk, and returns its sequence number.
    fn add(&mut self, chunk: &[u8]) -> u64 {
        self.cost += cost(chunk);
        self.chunks += 1;
        self.chunks - 1
    }
}

/// Returns how many bytes of the window a chunk uses.
fn cost(chunk: &[u8]) -> u64 {
    chunk.len().max(MIN_COST) as u64
}

fn message(number: u64, rest: &[u8]) -> Vec<u8> {
    [&number.to_be_bytes(), rest].concat()
}

impl Flow {
    /// Returns true if the window has room for another chunk.
    pub(super) fn may_send(&self) -> bool {
        self.sent.has_room()
    }

    /// Counts `chunk` as sent, and returns the message that carries it.
    pub(super) fn send(&mut self, chunk: &[u8]) -> Vec<u8> {
        message(self.sent.add(chunk), chunk)
    }

    /// Returns the message that ends this side's direction of the stream.
    pub(super) fn close() -> Vec<u8> {
        message(CLOSE, &[])
    }

    /// Returns a message that acknowledges all chunks that the reader has taken. It is safe to send one at any time, and to
    /// repeat it.
    pub(super) fn acknowledge(&mut self) -> Vec<u8> {
        self.received.acknowledged = self.taken;
        message(ACK, &self.taken.to_be_bytes())
    }

    /// Records that the reader has taken `chunk`. Returns an acknowledgement to send if a quarter of the window has been
    /// taken since the last one.
    pub(super) fn take(&mut self, chunk: &[u8]) -> Option<Vec<u8>> {
        self.taken += cost(chunk);
        let unacknowledged = self.taken - self.received.acknowledged;
        if unacknowledged >= WINDOW / 4 { Some(self.acknowledge()) } else { None }
    }

    /// Parses a message from the other side, and updates the counters. Fails if the message breaks the protocol.
    pub(super) fn receive(&mut self, mut message: Bytes) -> Result<Received, Violation> {
        match message.try_get_u64().map_err(|_| Violation::Malformed)? {
            CLOSE => Ok(Received::Close),
            ACK => self.receive_ack(message),
            number => self.receive_chunk(number, message),
        }
    }

    /// Applies an acknowledgement. It may neither go back behind an earlier one, nor cover more than was sent.
    fn receive_ack(&mut self, mut payload: Bytes) -> Result<Received, Violation> {
        let acknowledged = payload.try_get_u64().map_err(|_| Violation::Malformed)?;
        if !(self.sent.acknowledged..=self.sent.cost).contains(&acknowledged) {
            return Err(Violation::Malformed);
        }
        self.sent.acknowledged = acknowledged;
        Ok(Received::Ack)
    }

    /// Accepts a chunk if it is the next in order, has a valid size, and was sent while the window had room.
    fn receive_chunk(&mut self, number: u64, chunk: Bytes) -> Result<Received, Violation> {
        let expected = self.received.chunks;
        if number != expected {
            return Err(Violation::Gap { expected, got: number });
        }
        if chunk.is_empty() || chunk.len() > MAX_CHUNK {
            return Err(Violation::Malformed);
        }
        if !self.received.has_room() {
            return Err(Violation::Overrun);
        }
        self.received.add(&chunk);
        Ok(Received::Chunk(chunk))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn lost_repeated_and_malformed_chunks_are_violations() {
        let second = |next: Vec<u8>| {
            let mut flow = Flow::default();
            flow.receive(message(0, b"a").into()).unwrap();
            flow.receive(next.into())
        };
        assert_eq!(second(message(1, b"b")), Ok(Received::Chunk("b".into())));
        assert_eq!(second(Flow::close()), Ok(Received::Close));
        assert_eq!(second(message(2, b"c")), Err(Violation::Gap { expected: 1, got: 2 }));
        assert_eq!(second(message(0, b"a")), Err(Violation::Gap { expected: 1, got: 0 }));
        let unsent = message(ACK, &1_u64.to_be_bytes());
        for bad in [vec![1], message(1, &[]), message(1, &vec![0; MAX_CHUNK + 1]), message(ACK, &[]), unsent]
        {
            assert_eq!(second(bad), Err(Violation::Malformed));
        }
    }

    #[test]
    fn sender_that_ignores_the_window_is_cut_off() {
        let (mut sender, mut receiver) = (Flow::default(), Flow::default());
        let accepted = (0..).take_while(|_| receiver.receive(sender.send(b"a").into()).is_ok()).count();
        assert_eq!(accepted, MAX_MESSAGES / 2);
    }

    proptest! {
        #[test]
        fn slow_reader_gets_every_chunk_and_never_blocks(
            steps in prop::collection::vec((prop_oneof![1..600_usize, 1..=MAX_CHUNK], 0..3_usize), 1..300)
        ) {
            let (mut sender, mut receiver) = (Flow::default(), Flow::default());
            let mut unread = VecDeque::<Bytes>::new();
            for (length, mut reads) in steps {
                while !sender.may_send() || (reads > 0 && !unread.is_empty()) {
                    let chunk = unread.pop_front().expect("the sender waits although all is read");
                    reads = reads.saturating_sub(1);
                    if let Some(ack) = receiver.take(&chunk) {
                        prop_assert_eq!(sender.receive(ack.into()), Ok(Received::Ack));
                    }
                }
                let chunk = Bytes::from(vec![7; length]);
                prop_assert_eq!(receiver.receive(sender.send(&chunk).into()), Ok(Received::Chunk(chunk.clone())));
                unread.push_back(chunk);
                prop_assert!(unread.iter().map(Bytes::len).sum::<usize>() < WINDOW as usize + MAX_CHUNK);
            }
        }
    }
}
