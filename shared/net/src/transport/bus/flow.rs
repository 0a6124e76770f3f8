//! Order and flow control of one stream, without I/O.
//!
//! A message begins with a big-endian 64-bit number: that of its chunk, from 0, or [`ACK`] or [`CLOSE`]. NATS drops what a
//! subscriber cannot take, and disconnects one whose backlog is not written within seconds. So each side sends only [`WINDOW`]
//! ahead of the other side's reader.

use bytes::{Buf as _, Bytes};

const CLOSE: u64 = u64::MAX;
/// Followed by the cost of all chunks that the reader has taken.
const ACK: u64 = u64::MAX - 1;
const MAX_CHUNK: usize = 64 << 10;
/// In bytes. A link of 210 kbit/s carries it within the broker's default write deadline of 10 s.
const WINDOW: u64 = 256 << 10;
/// A small chunk counts as this many bytes, which bounds the number of messages under way.
const MIN_COST: usize = 512;
/// Chunks under way, and as many other messages.
pub(super) const MAX_MESSAGES: usize = 2 * WINDOW as usize / MIN_COST;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("chunk {got} came instead of chunk {expected}")]
    Gap { expected: u64, got: u64 },
    #[error("a message is malformed")]
    Malformed,
    #[error("the other side has sent more than its window")]
    Overrun,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Received {
    /// Never empty.
    Chunk(Bytes),
    Ack,
    Close,
}

#[derive(Debug, Default)]
pub(super) struct Flow {
    sent: Direction,
    received: Direction,
    /// Cost of the received chunks that the reader has taken.
    taken: u64,
}

#[derive(Debug, Default)]
struct Direction {
    chunks: u64,
    cost: u64,
    acknowledged: u64,
}

impl Direction {
    fn is_open(&self) -> bool {
        self.cost - self.acknowledged < WINDOW
    }

    /// Returns the chunk's number.
    fn add(&mut self, chunk: &[u8]) -> u64 {
        self.cost += cost(chunk);
        self.chunks += 1;
        self.chunks - 1
    }
}

fn cost(chunk: &[u8]) -> u64 {
    chunk.len().max(MIN_COST) as u64
}

fn message(number: u64, rest: &[u8]) -> Vec<u8> {
    [&number.to_be_bytes(), rest].concat()
}

impl Flow {
    pub(super) fn may_send(&self) -> bool {
        self.sent.is_open()
    }

    pub(super) fn send(&mut self, chunk: &[u8]) -> Vec<u8> {
        message(self.sent.add(chunk), chunk)
    }

    pub(super) fn close() -> Vec<u8> {
        message(CLOSE, &[])
    }

    /// May be sent at any time, and repeated.
    pub(super) fn acknowledge(&mut self) -> Vec<u8> {
        self.received.acknowledged = self.taken;
        message(ACK, &self.taken.to_be_bytes())
    }

    /// The reader has got a chunk. Returns an acknowledgement if one is due.
    pub(super) fn take(&mut self, chunk: &[u8]) -> Option<Vec<u8>> {
        self.taken += cost(chunk);
        (self.taken - self.received.acknowledged >= WINDOW / 4).then(|| self.acknowledge())
    }

    pub(super) fn receive(&mut self, mut message: Bytes) -> Result<Received, Violation> {
        let expected = self.received.chunks;
        match message.try_get_u64().map_err(|_| Violation::Malformed)? {
            CLOSE => Ok(Received::Close),
            ACK => {
                let possible = self.sent.acknowledged..=self.sent.cost;
                let taken = message.try_get_u64().ok().filter(|taken| possible.contains(taken));
                self.sent.acknowledged = taken.ok_or(Violation::Malformed)?;
                Ok(Received::Ack)
            }
            got if got != expected => Err(Violation::Gap { expected, got }),
            _ if !(1..=MAX_CHUNK).contains(&message.len()) => Err(Violation::Malformed),
            _ if !self.received.is_open() => Err(Violation::Overrun),
            _ => {
                self.received.add(&message);
                Ok(Received::Chunk(message))
            }
        }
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
