//! Finds expected markers in the replies of Redis, and passes everything else on unchanged.
//!
//! Redis itself writes the markers, for example as replies to `ECHO`. Their position in the stream shows where a reply
//! belongs, and no other reply has to be parsed.

use std::collections::VecDeque;

/// The markers that are expected in the replies of Redis, in order, each with a tag of type `T`. A marker that never
/// arrives, because Redis refused the command, is dropped when a later one is found.
#[derive(Debug)]
pub struct ReplyMarkers<T> {
    expected: VecDeque<(Vec<u8>, T)>,
}

/// The result of searching the replies of Redis: a number of bytes without a marker, or the position of the first marker.
#[derive(Debug, PartialEq, Eq)]
pub enum Found<T> {
    /// This many bytes have no marker, and can be passed on. Any bytes after them may be the start of a marker.
    Pass(usize),
    /// A marker was found, and is no longer expected.
    Marker {
        /// The number of bytes before the marker, which can be passed on.
        before: usize,
        /// Length of the marker in bytes.
        len: usize,
        /// The value that was given with the marker.
        tag: T,
    },
}

impl<T> Default for ReplyMarkers<T> {
    fn default() -> Self {
        Self { expected: VecDeque::new() }
    }
}

impl<T> ReplyMarkers<T> {
    /// Encodes a text as a bulk string, the form in which Redis writes it in a reply.
    pub fn bulk_string(text: &[u8]) -> Vec<u8> {
        [format!("${}\r\n", text.len()).as_bytes(), text, b"\r\n"].concat()
    }

    /// Adds a marker after all others. `bytes` must begin with `$`, because only those positions are searched.
    pub fn expect_marker(&mut self, bytes: Vec<u8>, tag: T) {
        debug_assert!(bytes.starts_with(b"$"));
        self.expected.push_back((bytes, tag));
    }

    pub fn len(&self) -> usize {
        self.expected.len()
    }

    pub fn is_empty(&self) -> bool {
        self.expected.is_empty()
    }

    /// Looks for the first expected marker in the bytes that have arrived and were not passed on yet.
    pub fn find(&mut self, arrived: &[u8]) -> Found<T> {
        if self.expected.is_empty() {
            return Found::Pass(arrived.len());
        }
        let dollar_signs = arrived.iter().enumerate().filter(|(_, byte)| **byte == b'$');
        for (before, _) in dollar_signs {
            let rest = &arrived[before..];
            // Markers that were expected before the one that is found will never come, so they are drained with it.
            if let Some(index) = self.expected.iter().position(|(marker, _)| rest.starts_with(marker))
                && let Some((marker, tag)) = self.expected.drain(..=index).next_back()
            {
                return Found::Marker { before, len: marker.len(), tag };
            }
            let may_become_marker = self.expected.iter().any(|(marker, _)| marker.starts_with(rest));
            if may_become_marker {
                return Found::Pass(before);
            }
        }
        Found::Pass(arrived.len())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Passes on bytes that arrive in pieces of this size, with each marker replaced by `<N>`.
    fn replaced(bytes: &[u8], piece: usize, expected: &[&str]) -> String {
        let mut places = ReplyMarkers::default();
        for (number, text) in expected.iter().enumerate() {
            places.expect_marker(ReplyMarkers::<usize>::bulk_string(text.as_bytes()), number);
        }
        let (mut arrived, mut passed) = (Vec::new(), Vec::new());
        for piece in bytes.chunks(piece) {
            arrived.extend_from_slice(piece);
            loop {
                match places.find(&arrived) {
                    Found::Pass(0) => break,
                    Found::Pass(len) => passed.extend(arrived.drain(..len)),
                    Found::Marker { before, len, tag: what } => {
                        passed.extend(arrived.drain(..before));
                        drop(arrived.drain(..len));
                        passed.extend(format!("<{what}>").bytes());
                    }
                }
            }
        }
        passed.extend(arrived);
        String::from_utf8(passed).unwrap()
    }

    #[test]
    fn partial_marker_is_held_back() {
        let mut places = ReplyMarkers::default();
        places.expect_marker(ReplyMarkers::<()>::bulk_string(b"mark"), ());
        assert_eq!(places.find(b"+OK\r\n$4\r\nma"), Found::Pass(5));
        assert_eq!(places.find(b"$4\r\nmat"), Found::Pass(7));
        assert_eq!(places.find(b"$4\r\nmark\r"), Found::Pass(0));
        assert_eq!(places.find(b"$4\r\nmark\r\n:1"), Found::Marker { before: 0, len: 10, tag: () });
        assert_eq!(places.find(b"$4\r\nmark\r\n"), Found::Pass(10), "found twice");
    }

    #[test]
    fn later_marker_discards_unanswered_ones() {
        let said = "-NOAUTH\r\n$1\r\nb\r\n$1\r\na\r\n";
        assert_eq!(replaced(said.as_bytes(), 3, &["a", "b"]), "-NOAUTH\r\n<1>$1\r\na\r\n");
    }

    proptest! {
        #[test]
        fn markers_are_found_in_any_pieces(
            around in proptest::collection::vec("[$a\r\n1]{0,8}", 4), piece in 1_usize..9,
        ) {
            let marks = ["first-mark", "second-mark", "third-mark"];
            let strings = marks.map(|mark| String::from_utf8(ReplyMarkers::<usize>::bulk_string(mark.as_bytes())).unwrap());
            let said = [&around[0], &strings[0], &around[1], &strings[1], &around[2], &strings[2], &around[3]];
            let said = said.map(String::as_str).concat();
            let passed = replaced(said.as_bytes(), piece, &marks);
            let expected = format!("{}<0>{}<1>{}<2>{}", around[0], around[1], around[2], around[3]);
            prop_assert_eq!(passed, expected);
        }
    }
}
