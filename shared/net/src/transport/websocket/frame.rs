//! Frames of gRPC over WebSocket: a flag, a length, and as many bytes. No I/O.

use bytes::{Buf as _, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue};

/// The size in bytes of a frame's header: one byte of flags, and four with the payload's length.
pub(in crate::transport) const HEADER_LEN: usize = 5;
/// The flag of a frame that contains metadata instead of a gRPC message.
const METADATA: u8 = 0x80;
/// The flag of a frame with a compressed payload.
pub(in crate::transport) const COMPRESSED: u8 = 0x01;
/// The empty metadata frame with which a client marks the end of its request.
pub(super) const END: Bytes = Bytes::from_static(&[METADATA, 0, 0, 0, 0]);
/// The most header lines that one metadata frame may have.
const MAX_HEADER_LINES: usize = 128;
/// The size limit for the payload of a metadata frame, in bytes.
const MAX_METADATA_BYTES: usize = 64 << 10;

/// The content of one binary WebSocket message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Frame {
    /// A gRPC message, including the five bytes of its header.
    Message(Bytes),
    /// Metadata as HTTP header lines. They are empty in the frame that ends a client's request.
    Metadata(Bytes),
}

/// The reason why a frame is invalid. The other side sent the frame, except for `TooLarge`, where this side tried to send it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::transport) enum Malformed {
    #[error("a message of {0} bytes is too short")]
    Short(usize),
    #[error("a message announces {said} bytes, but has {has}")]
    Length { said: usize, has: usize },
    #[error("metadata are compressed")]
    Compressed,
    #[error("metadata of {0} bytes are too long")]
    Long(usize),
    #[error("metadata cannot be read: {0}")]
    Lines(String),
    #[error("{0}")]
    Order(&'static str),
    #[error("a message of {0} bytes is too large for grpc over websocket")]
    TooLarge(usize),
}

/// Parses a binary WebSocket message, which must contain exactly one frame.
pub(super) fn parse(message: Bytes) -> Result<Frame, Malformed> {
    let header = Header::parse(&message).ok_or(Malformed::Short(message.len()))?;
    let payload_length = message.len() - HEADER_LEN;
    if header.payload_length != payload_length {
        return Err(Malformed::Length { said: header.payload_length, has: payload_length });
    }
    if header.flags & METADATA == 0 {
        return Ok(Frame::Message(message));
    }
    if header.flags & COMPRESSED != 0 {
        return Err(Malformed::Compressed);
    }
    if payload_length > MAX_METADATA_BYTES {
        return Err(Malformed::Long(payload_length));
    }
    Ok(Frame::Metadata(message.slice(HEADER_LEN..)))
}

/// The fields at the start of every frame.
struct Header {
    flags: u8,
    payload_length: usize,
}

impl Header {
    /// Reads the header at the start of `bytes`. Returns `None` if they are too short for one.
    fn parse(bytes: &[u8]) -> Option<Self> {
        let [flags, length @ ..] = *bytes.first_chunk::<HEADER_LEN>()?;
        Some(Self { flags, payload_length: u32::from_be_bytes(length) as usize })
    }
}

/// Encodes headers as a frame of metadata.
pub(super) fn metadata(headers: &HeaderMap) -> Bytes {
    let mut lines = BytesMut::zeroed(HEADER_LEN);
    for (name, value) in headers {
        lines.extend_from_slice(name.as_str().as_bytes());
        lines.extend_from_slice(b": ");
        lines.extend_from_slice(value.as_bytes());
        lines.extend_from_slice(b"\r\n");
    }
    let length = u32::try_from(lines.len() - HEADER_LEN).unwrap_or(u32::MAX);
    lines[0] = METADATA;
    lines[1..HEADER_LEN].copy_from_slice(&length.to_be_bytes());
    lines.freeze()
}

/// Parses the header lines of a metadata frame.
pub(super) fn headers(lines: &[u8]) -> Result<HeaderMap, Malformed> {
    // The parser expects an empty line after the last header.
    let mut text = Vec::with_capacity(lines.len() + 2);
    text.extend_from_slice(lines);
    text.extend_from_slice(b"\r\n");

    let mut slots = [httparse::EMPTY_HEADER; MAX_HEADER_LINES];
    let unreadable = |error: &dyn std::fmt::Display| Malformed::Lines(error.to_string());
    let found = match httparse::parse_headers(&text, &mut slots).map_err(|error| unreadable(&error))? {
        httparse::Status::Complete((length, found)) if length == text.len() => found,
        _ => return Err(Malformed::Lines("they do not end where they should".to_owned())),
    };

    let mut headers = HeaderMap::with_capacity(found.len());
    for line in found {
        let name = HeaderName::from_bytes(line.name.as_bytes()).map_err(|error| unreadable(&error))?;
        let value = HeaderValue::from_bytes(line.value).map_err(|error| unreadable(&error))?;
        headers.append(name, value);
    }
    Ok(headers)
}

/// Splits a body into gRPC messages. The pieces of a body may begin and end anywhere.
#[derive(Debug, Default)]
pub(in crate::transport) struct MessageSplitter {
    buffer: BytesMut,
}

impl MessageSplitter {
    pub(in crate::transport) fn push(&mut self, piece: &Bytes) {
        self.buffer.extend_from_slice(piece);
    }

    /// Returns the next message, or `None` if it is not complete yet. Fails as soon as a header announces a message that,
    /// with the header, has more than `largest` bytes.
    pub(in crate::transport) fn next(&mut self, largest: usize) -> Result<Option<Bytes>, Malformed> {
        let Some(Header { payload_length: length, .. }) = Header::parse(&self.buffer) else {
            return Ok(None);
        };
        if length.saturating_add(HEADER_LEN) > largest {
            return Err(Malformed::TooLarge(length));
        }
        if self.buffer.len() < HEADER_LEN + length {
            return Ok(None);
        }
        let message = self.buffer.split_to(HEADER_LEN + length).freeze();
        if !self.buffer.has_remaining() {
            // A new buffer replaces the old one, so that the memory of a large message can be freed.
            self.buffer = BytesMut::new();
        }
        Ok(Some(message))
    }

    /// Returns true if no part of a message is left over, so that the body may end here.
    pub(super) fn is_done(&self) -> bool {
        self.buffer.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn message(flag: u8, said: u32, payload: &[u8]) -> Bytes {
        let mut bytes = vec![flag];
        bytes.extend_from_slice(&said.to_be_bytes());
        bytes.extend_from_slice(payload);
        bytes.into()
    }

    #[test]
    fn first_byte_selects_message_or_metadata() {
        let plain = message(0, 3, b"abc");
        assert_eq!(parse(plain.clone()), Ok(Frame::Message(plain)));
        let compressed = message(1, 3, b"abc");
        assert_eq!(parse(compressed.clone()), Ok(Frame::Message(compressed)));
        assert_eq!(parse(message(0x80, 3, b"abc")), Ok(Frame::Metadata("abc".into())));
        assert_eq!(parse(END), Ok(Frame::Metadata(Bytes::new())));
    }

    #[test]
    fn invalid_frame_is_refused() {
        assert_eq!(parse(Bytes::new()), Err(Malformed::Short(0)));
        assert_eq!(parse(Bytes::from_static(b"\0\0\0\0")), Err(Malformed::Short(4)));
        assert_eq!(parse(message(0, 4, b"abc")), Err(Malformed::Length { said: 4, has: 3 }));
        assert_eq!(
            parse(message(0, u32::MAX, b"")),
            Err(Malformed::Length { said: u32::MAX as usize, has: 0 })
        );
        assert_eq!(parse(message(0x81, 3, b"abc")), Err(Malformed::Compressed));
        let long = vec![b'a'; MAX_METADATA_BYTES + 1];
        assert_eq!(
            parse(message(0x80, (MAX_METADATA_BYTES + 1) as u32, &long)),
            Err(Malformed::Long(MAX_METADATA_BYTES + 1))
        );
    }

    #[test]
    fn metadata_survives_round_trip() {
        let mut sent = HeaderMap::new();
        sent.append("grpc-status", HeaderValue::from_static("0"));
        sent.append("x-twice", HeaderValue::from_static("one"));
        sent.append("x-twice", HeaderValue::from_static("two"));
        let Ok(Frame::Metadata(lines)) = parse(metadata(&sent)) else { panic!("no metadata") };
        assert_eq!(headers(&lines), Ok(sent));
    }

    #[test]
    fn header_lines_of_go_are_parsed() {
        let read =
            headers(b"Content-Type: application/grpc\r\nGrpc-Status: 5\r\nGrpc-Message: not%20here\r\n");
        let read = read.unwrap();
        assert_eq!(read["content-type"], "application/grpc");
        assert_eq!(
            (&read["grpc-status"], &read["grpc-message"]),
            (&"5".parse().unwrap(), &"not%20here".parse().unwrap())
        );
        assert_eq!(headers(b""), Ok(HeaderMap::new()));
    }

    #[test]
    fn invalid_header_lines_are_refused() {
        for lines in ["no colon\r\n", "a: b\r\n\r\nc: d\r\n", ": b\r\n", "a\0: b\r\n", "a: b"] {
            let read = headers(lines.as_bytes());
            assert!(matches!(read, Err(Malformed::Lines(_))), "{lines:?}: {read:?}");
        }
        let many = "a: b\r\n".repeat(MAX_HEADER_LINES + 1);
        assert!(matches!(headers(many.as_bytes()), Err(Malformed::Lines(_))));
    }

    #[test]
    fn too_large_message_is_refused_early() {
        let mut cutter = MessageSplitter::default();
        cutter.push(&message(0, 100, b"a"));
        assert_eq!(cutter.next(104), Err(Malformed::TooLarge(100)));
        assert_eq!(cutter.next(105), Ok(None));
    }

    proptest! {
        #[test]
        fn messages_are_split_from_any_pieces(
            sizes in prop::collection::vec(0_usize..200, 0..20),
            cuts in prop::collection::vec(1_usize..64, 1..40),
        ) {
            let sent: Vec<_> = sizes.iter().map(|size| message(0, *size as u32, &vec![7; *size])).collect();
            let mut all = Bytes::from(sent.concat());
            let mut cutter = MessageSplitter::default();
            let mut got = Vec::new();
            for cut in cuts.iter().cycle() {
                if all.is_empty() {
                    break;
                }
                cutter.push(&all.split_to((*cut).min(all.len())));
                while let Some(message) = cutter.next(1000).unwrap() {
                    got.push(message);
                }
            }
            prop_assert!(cutter.is_done());
            prop_assert_eq!(got, sent);
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            if let Ok(Frame::Metadata(lines)) = parse(bytes.clone().into()) {
                let _ = headers(&lines);
            }
            let _ = headers(&bytes);
        }
    }
}
