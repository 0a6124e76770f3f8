//! Limits HTTP/2 pings in the same way as gRPC servers: two early pings are tolerated, and the third ends the
//! connection with `too_many_pings`. After the server has sent headers or data, the next ping is always allowed.
//!
//! The HTTP/2 library answers pings without reporting them. They are counted in the byte stream instead, by parsing the
//! head of each frame.

use std::time::Duration;

use tokio::time::Instant;

/// Bytes that a client sends before its first frame.
const PREFACE: usize = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".len();
/// Bytes of a frame's head: length, type, flags and stream.
const HEAD: usize = 9;
/// Early pings that are tolerated.
const MAX_EARLY_PINGS: u32 = 2;
/// Frame types, and the flag that marks a ping as an answer.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const ACK: u8 = 1;
/// Error code and debug data of the last frame. gRPC clients look for them.
const ENHANCE_YOUR_CALM: u32 = 11;
const TOO_MANY: &[u8] = b"too_many_pings";

/// Counts the pings of one connection.
#[derive(Debug, Default)]
pub(super) struct PingLimiter {
    min_interval: Duration,
    incoming: FrameParser,
    outgoing: FrameParser,
    last: Option<Instant>,
    /// Headers or data were sent since the last ping, and the next one is allowed.
    is_next_allowed: bool,
    early_pings: u32,
    last_stream: u32,
}

impl PingLimiter {
    /// For a connection on which no bytes have been exchanged.
    pub(super) fn new(min_interval: Duration) -> Self {
        Self {
            min_interval,
            incoming: FrameParser { skip: PREFACE, ..FrameParser::default() },
            ..Self::default()
        }
    }

    /// Parses received bytes. Returns true if the peer has pinged too often.
    pub(super) fn on_received(&mut self, bytes: &[u8], now: Instant) -> bool {
        self.incoming.parse(bytes, |frame| match (frame.kind, frame.flags & ACK) {
            (PING, 0) => {
                let is_early = self.last.replace(now).is_some_and(|last| now < last + self.min_interval);
                if std::mem::take(&mut self.is_next_allowed) {
                    self.early_pings = 0;
                } else if is_early {
                    self.early_pings += 1;
                }
            }
            (HEADERS, _) => self.last_stream = frame.stream,
            _ => {}
        });
        self.early_pings > MAX_EARLY_PINGS
    }

    /// Parses sent bytes.
    pub(super) fn on_sent(&mut self, bytes: &[u8]) {
        self.outgoing.parse(bytes, |frame| self.is_next_allowed |= matches!(frame.kind, DATA | HEADERS));
    }

    /// The GOAWAY frame; `None` while another frame is only partly sent.
    pub(super) fn goaway_frame(&self) -> Option<Vec<u8>> {
        if !self.outgoing.is_at_boundary() {
            return None;
        }
        let length = 8 + TOO_MANY.len();
        let mut frame = vec![0, 0, u8::try_from(length).ok()?, GOAWAY, 0, 0, 0, 0, 0];
        frame.extend_from_slice(&self.last_stream.to_be_bytes());
        frame.extend_from_slice(&ENHANCE_YOUR_CALM.to_be_bytes());
        frame.extend_from_slice(TOO_MANY);
        Some(frame)
    }
}

/// The head of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
}

/// Finds the heads of frames in a stream of bytes.
#[derive(Debug, Default)]
struct FrameParser {
    /// Remaining bytes of the preface or of a frame's payload.
    skip: usize,
    head: [u8; HEAD],
    filled: usize,
}

impl FrameParser {
    fn parse(&mut self, mut bytes: &[u8], mut see: impl FnMut(Frame)) {
        while !bytes.is_empty() {
            let skipped = self.skip.min(bytes.len());
            (self.skip, bytes) = (self.skip - skipped, &bytes[skipped..]);
            let taken = (HEAD - self.filled).min(bytes.len());
            self.head[self.filled..self.filled + taken].copy_from_slice(&bytes[..taken]);
            (self.filled, bytes) = (self.filled + taken, &bytes[taken..]);
            if self.filled == HEAD {
                let [a, b, c, kind, flags, stream @ ..] = self.head;
                see(Frame { kind, flags, stream: u32::from_be_bytes(stream) & 0x7fff_ffff });
                (self.filled, self.skip) = (0, u32::from_be_bytes([0, a, b, c]) as usize);
            }
        }
    }

    /// True if the last frame is complete.
    fn is_at_boundary(&self) -> bool {
        self.filled == 0 && self.skip == 0
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn frame(kind: u8, flags: u8, stream: u32, length: usize) -> Vec<u8> {
        let mut frame = u32::try_from(length).unwrap().to_be_bytes()[1..].to_vec();
        frame.extend_from_slice(&[kind, flags]);
        frame.extend_from_slice(&stream.to_be_bytes());
        frame.resize(HEAD + length, 6);
        frame
    }

    fn ping() -> Vec<u8> {
        frame(PING, 0, 0, 8)
    }

    fn begun(interval: u64) -> (PingLimiter, Instant) {
        let mut pings = PingLimiter::new(Duration::from_secs(interval));
        let now = Instant::now();
        assert!(!pings.on_received(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", now));
        (pings, now)
    }

    fn after(now: Instant, seconds: u64) -> Instant {
        now + Duration::from_secs(seconds)
    }

    #[test]
    fn third_early_ping_is_too_many() {
        let (mut pings, now) = begun(10);
        let heard: Vec<_> = (0..4).map(|second| pings.on_received(&ping(), after(now, second))).collect();
        assert_eq!(heard, [false, false, false, true]);
    }

    #[test]
    fn pings_at_allowed_interval_are_never_too_many() {
        let (mut pings, now) = begun(10);
        assert!((0..100).all(|n| !pings.on_received(&ping(), after(now, 10 * n))));
    }

    #[test]
    fn ping_acknowledgements_do_not_count() {
        let (mut pings, now) = begun(10);
        assert!((0..100).all(|_| !pings.on_received(&frame(PING, ACK, 0, 8), now)));
    }

    #[test]
    fn sent_data_allows_two_more_pings() {
        let (mut pings, now) = begun(10);
        for _ in 0..50 {
            pings.on_sent(&frame(DATA, 0, 1, 100));
            assert!(!pings.on_received(&ping(), now));
            assert!(!pings.on_received(&ping(), now));
        }
        // Only headers and data allow another ping.
        pings.on_sent(&[frame(PING, ACK, 0, 8), frame(8, 0, 0, 4), frame(4, 1, 0, 0)].concat());
        assert!(!pings.on_received(&ping(), now));
        assert!(pings.on_received(&ping(), now));
    }

    #[test]
    fn goaway_is_sent_between_frames() {
        let (mut pings, now) = begun(10);
        pings.on_received(&frame(HEADERS, 4, 7, 30), now);
        let said = frame(DATA, 0, 7, 100);
        pings.on_sent(&said[..50]);
        assert_eq!(pings.goaway_frame(), None);
        pings.on_sent(&said[50..]);
        let goodbye = pings.goaway_frame().unwrap();
        assert_eq!(&goodbye[..HEAD], &frame(GOAWAY, 0, 0, 22)[..HEAD]);
        assert_eq!(&goodbye[HEAD..], b"\0\0\0\x07\0\0\0\x0btoo_many_pings");
    }

    proptest! {
        #[test]
        fn frame_heads_are_parsed_from_any_pieces(
            frames in prop::collection::vec((0_u8..10, any::<u8>(), 0_u32..9, 0_usize..300), 0..20),
            cuts in prop::collection::vec(1_usize..50, 1..20),
        ) {
            let bytes: Vec<u8> = frames.iter().flat_map(|(k, f, s, l)| frame(*k, *f, *s, *l)).collect();
            let mut rest = &bytes[..];
            let (mut found, mut seen) = (FrameParser::default(), Vec::new());
            for cut in cuts.iter().cycle() {
                if rest.is_empty() {
                    break;
                }
                let (now, later) = rest.split_at((*cut).min(rest.len()));
                found.parse(now, |frame| seen.push((frame.kind, frame.flags, frame.stream)));
                rest = later;
            }
            prop_assert!(found.is_at_boundary());
            let sent: Vec<_> = frames.iter().map(|(kind, flags, stream, _)| (*kind, *flags, *stream)).collect();
            prop_assert_eq!(seen, sent);
        }
    }
}
