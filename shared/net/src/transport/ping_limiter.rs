//! Limits HTTP/2 pings in the same way as gRPC servers: two early pings are tolerated, and the third ends the
//! connection with `too_many_pings`. After the server has sent headers or data, the next ping is always allowed.
//!
//! The HTTP/2 library answers pings without reporting them. They are counted in the byte stream instead, by parsing the
//! head of each frame.

use std::time::Duration;

use tokio::time::Instant;

/// The length of the preface that an HTTP/2 client sends before its first frame.
const PREFACE_LEN: usize = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".len();
/// The size in bytes of an HTTP/2 frame's header, which has the frame's length, type, flags and stream ID.
const FRAME_HEADER_LEN: usize = 9;
/// How many pings may come sooner than the minimum interval allows before the connection is closed.
const MAX_EARLY_PINGS: u32 = 2;

// These are the types of HTTP/2 frames that the limiter reads or writes (RFC 9113, section 6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const PING: u8 = 6;
const GOAWAY: u8 = 7;

/// The flag that marks a PING frame as the answer to a ping.
const ACK: u8 = 1;
/// The error code of the GOAWAY frame that is sent to a peer which pings too often. gRPC clients look for it.
const ENHANCE_YOUR_CALM: u32 = 11;
/// The debug data of the GOAWAY frame that is sent to a peer which pings too often. gRPC clients look for this text.
const TOO_MANY_PINGS: &[u8] = b"too_many_pings";

/// Counts the pings of one connection.
#[derive(Debug, Default)]
pub(super) struct PingLimiter {
    min_interval: Duration,
    incoming: FrameParser,
    outgoing: FrameParser,
    /// When the peer's latest ping arrived.
    last_ping: Option<Instant>,
    /// True if this side has sent headers or data since the last ping, which allows the next ping at any time.
    is_next_allowed: bool,
    early_pings: u32,
    /// The ID of the latest stream on which the peer has sent headers. The GOAWAY frame must name it.
    last_stream: u32,
}

impl PingLimiter {
    /// Returns a limiter for a new connection. It must see all bytes of that connection, from the first one on.
    pub(super) fn new(min_interval: Duration) -> Self {
        Self {
            min_interval,
            incoming: FrameParser { skip: PREFACE_LEN, ..FrameParser::default() },
            ..Self::default()
        }
    }

    /// Counts the pings in bytes that were received from the peer. Returns true if the peer has pinged too often.
    pub(super) fn on_received(&mut self, bytes: &[u8], now: Instant) -> bool {
        self.incoming.parse(bytes, |frame| match frame.kind {
            PING if frame.flags & ACK == 0 => {
                let is_early = self.last_ping.is_some_and(|last| now < last + self.min_interval);
                self.last_ping = Some(now);
                if self.is_next_allowed {
                    self.is_next_allowed = false;
                    self.early_pings = 0;
                } else if is_early {
                    self.early_pings += 1;
                }
            }
            HEADERS => self.last_stream = frame.stream,
            _ => {}
        });
        self.early_pings > MAX_EARLY_PINGS
    }

    /// Looks for headers or data in bytes that were sent to the peer, because they allow its next ping.
    pub(super) fn on_sent(&mut self, bytes: &[u8]) {
        self.outgoing.parse(bytes, |frame| {
            if matches!(frame.kind, DATA | HEADERS) {
                self.is_next_allowed = true;
            }
        });
    }

    /// Returns the GOAWAY frame that tells the peer `too_many_pings`, or `None` if it cannot be sent now because another
    /// frame is only partly sent.
    pub(super) fn goaway_frame(&self) -> Option<Vec<u8>> {
        if !self.outgoing.is_at_boundary() {
            return None;
        }
        // The payload has the last stream's ID and the error code, of 4 bytes each, and then the debug data.
        let length = 8 + TOO_MANY_PINGS.len();
        let mut frame = vec![0, 0, u8::try_from(length).ok()?, GOAWAY, 0, 0, 0, 0, 0];
        frame.extend_from_slice(&self.last_stream.to_be_bytes());
        frame.extend_from_slice(&ENHANCE_YOUR_CALM.to_be_bytes());
        frame.extend_from_slice(TOO_MANY_PINGS);
        Some(frame)
    }
}

/// The fields of an HTTP/2 frame's header that the limiter needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
}

/// Finds the headers of HTTP/2 frames in a stream of bytes that may be split anywhere.
#[derive(Debug, Default)]
struct FrameParser {
    /// How many bytes of the preface or of a frame's payload must still be skipped before the next header.
    skip: usize,
    /// The header that is being read.
    head: [u8; FRAME_HEADER_LEN],
    /// How many bytes of `head` have been read.
    filled: usize,
}

impl FrameParser {
    /// Consumes the next bytes of the stream, and calls `on_frame` for each frame header that they complete.
    fn parse(&mut self, mut bytes: &[u8], mut on_frame: impl FnMut(Frame)) {
        while !bytes.is_empty() {
            let skipped = self.skip.min(bytes.len());
            self.skip -= skipped;
            bytes = &bytes[skipped..];

            let taken = (FRAME_HEADER_LEN - self.filled).min(bytes.len());
            self.head[self.filled..self.filled + taken].copy_from_slice(&bytes[..taken]);
            self.filled += taken;
            bytes = &bytes[taken..];

            if self.filled == FRAME_HEADER_LEN {
                // The payload's length has 24 bits. The highest bit of the stream's ID is reserved.
                let [length_high, length_middle, length_low, kind, flags, stream @ ..] = self.head;
                on_frame(Frame { kind, flags, stream: u32::from_be_bytes(stream) & 0x7fff_ffff });
                self.filled = 0;
                self.skip = u32::from_be_bytes([0, length_high, length_middle, length_low]) as usize;
            }
        }
    }

    /// Returns true if the bytes seen so far end with a complete frame.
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
        frame.resize(FRAME_HEADER_LEN + length, 6);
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
        assert_eq!(&goodbye[..FRAME_HEADER_LEN], &frame(GOAWAY, 0, 0, 22)[..FRAME_HEADER_LEN]);
        assert_eq!(&goodbye[FRAME_HEADER_LEN..], b"\0\0\0\x07\0\0\0\x0btoo_many_pings");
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
