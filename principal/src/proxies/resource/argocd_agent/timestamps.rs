//! Removes the timestamps that argocd-agent always puts in front of the lines of a log, without I/O.

use bytes::Bytes;
use jiff::Timestamp;

/// A line whose first word has this many bytes or more has no timestamp. One of RFC 3339, with nanoseconds and an offset,
/// is a little shorter.
const MAX_TIMESTAMP: usize = 40;

/// Removes the timestamp from each line of a log that arrives in pieces.
#[derive(Debug, Default)]
pub(super) struct TimestampRemover {
    /// The beginning of a line, held back because it is too short yet to tell whether it is a timestamp.
    head: Vec<u8>,
    /// True if the last piece ended in the middle of a line, after the place of its timestamp.
    in_line: bool,
}

impl TimestampRemover {
    /// Takes the next piece of the log, and returns it without timestamps. The start of an incomplete line may be held
    /// back until the next call.
    pub(super) fn push(&mut self, data: &[u8]) -> Bytes {
        let text = [&std::mem::take(&mut self.head)[..], data].concat();
        let mut out = Vec::with_capacity(text.len());
        for line in text.split_inclusive(|byte| *byte == b'\n') {
            let rest = if self.in_line { Some(line) } else { without_timestamp(line) };
            let Some(rest) = rest else {
                self.head = line.to_vec();
                break;
            };
            out.extend_from_slice(rest);
            self.in_line = !line.ends_with(b"\n");
        }
        out.into()
    }

    /// Returns the text that is still held back when the log ends.
    pub(super) fn end(&mut self) -> Bytes {
        Bytes::from(std::mem::take(&mut self.head))
    }
}

/// Returns a line without its leading timestamp, or unchanged if it has none. Returns `None` if the line is too short yet to
/// tell.
fn without_timestamp(line: &[u8]) -> Option<&[u8]> {
    let Some(end) = line.iter().take(MAX_TIMESTAMP).position(|byte| b" \n".contains(byte)) else {
        return (line.len() >= MAX_TIMESTAMP).then_some(line);
    };
    let (time, rest) = line.split_at(end);
    let is_time = std::str::from_utf8(time).is_ok_and(|text| text.parse::<Timestamp>().is_ok());
    Some(if is_time { rest.strip_prefix(b" ").unwrap_or(rest) } else { line })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TIMED: &str = "2026-11-21T20:00:00.123456789Z one two\n2026-11-21T21:00:00+01:00 \n2026-11-21T20:00:01Z\n\
        not a time\nwordsofmorethanfortycharactersareonelineandnotatime at all\n2026-11-21T20:00:02Z last";
    const PLAIN: &str =
        "one two\n\n\nnot a time\nwordsofmorethanfortycharactersareonelineandnotatime at all\nlast";

    fn untimed<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
        let mut lines = TimestampRemover::default();
        let mut out: Vec<u8> = pieces.into_iter().flat_map(|piece| lines.push(piece)).collect();
        out.extend(lines.end());
        out
    }

    #[test]
    fn timestamps_are_removed() {
        assert_eq!(String::from_utf8(untimed([TIMED.as_bytes()])).unwrap(), PLAIN);
        assert_eq!(untimed([&b"\xff\xfe 2026"[..], b"-11\n", b"end"]), b"\xff\xfe 2026-11\nend");
    }

    proptest! {
        #[test]
        fn split_positions_do_not_matter(cuts in prop::collection::vec(0..TIMED.len(), 0..20)) {
            let mut cuts = cuts;
            cuts.extend([0, TIMED.len()]);
            cuts.sort_unstable();
            let pieces = cuts.windows(2).map(|cut| &TIMED.as_bytes()[cut[0]..cut[1]]);
            prop_assert_eq!(untimed(pieces), PLAIN.as_bytes());
        }
    }
}
