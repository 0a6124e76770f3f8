//! Splits the byte stream of a Redis client into commands as it arrives.
//!
//! A command is an array of strings or, in the inline form, a line of words. Nothing is copied. At most [`MAX_COMMAND_BYTES`]
//! bytes need to be buffered: longer commands are passed on in pieces, regardless of the length that they declare.

use std::ops::Range;

/// Longest command that is parsed, in bytes.
pub const MAX_COMMAND_BYTES: usize = 8 * 1024;
/// Limit of Redis for one string, in bytes.
const MAX_STRING_BYTES: usize = 512 << 20;
/// Limit of Redis for the number of strings in a command.
const MAX_STRINGS: usize = 1 << 20;
/// Longest line that declares a length: a type byte, ten digits and the line end.
const MAX_HEADER_BYTES: usize = 13;

/// Result of parsing the start of the buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// More bytes are needed.
    Incomplete,
    /// This many bytes, at least one, belong to a command that is too long to parse.
    Pass(usize),
    Command {
        /// In bytes.
        len: usize,
        /// Positions of the strings. Empty for an inline command with quotes or escapes, which only Redis interprets.
        words: Vec<Range<usize>>,
    },
}

/// The client does not speak the Redis protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    #[error("neither an array nor an inline command")]
    Unknown,
    #[error("invalid length")]
    Length,
    #[error("line too long")]
    Line,
    #[error("string length does not match its header")]
    End,
}

impl Malformed {
    pub fn label(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Length => "length",
            Self::Line => "line",
            Self::End => "end",
        }
    }
}

/// Remaining part of a command that is passed on in pieces.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Remaining {
    /// Bytes of the current string, including its line end.
    bytes: usize,
    /// Strings after the current one.
    words: usize,
}

/// Parser state of one connection.
#[derive(Debug, Default)]
pub struct CommandParser {
    rest: Remaining,
}

impl CommandParser {
    /// Parses the bytes that have arrived and were not consumed yet. Consume the returned number of bytes before the
    /// next call. After an error, close the connection: the start of the next command is unknown.
    pub fn next(&mut self, arrived: &[u8]) -> Result<Step, Malformed> {
        if self.rest != Remaining::default() {
            return self.pass(arrived);
        }
        match arrived.first() {
            None => Ok(Step::Incomplete),
            Some(b'*') => self.array(arrived),
            Some(byte)
                if byte.is_ascii_alphabetic() || byte.is_ascii_whitespace() || b"\"'".contains(byte) =>
            {
                line(arrived)
            }
            Some(_) => Err(Malformed::Unknown),
        }
    }

    fn array(&mut self, arrived: &[u8]) -> Result<Step, Malformed> {
        let Some((count, mut at)) = length(arrived, MAX_STRINGS)? else { return Ok(Step::Incomplete) };
        let mut words = Vec::new();
        for seen in 0..count {
            let rest = &arrived[at..];
            if at >= MAX_COMMAND_BYTES {
                self.rest = Remaining { bytes: 0, words: count - seen };
                return Ok(Step::Pass(at));
            }
            match rest.first() {
                None => return Ok(Step::Incomplete),
                Some(b'$') => {}
                Some(_) => return Err(Malformed::Length),
            }
            let Some((bytes, header)) = length(rest, MAX_STRING_BYTES)? else { return Ok(Step::Incomplete) };
            let (start, end) = (at + header, at + header + bytes);
            if end + 2 > MAX_COMMAND_BYTES {
                self.rest = Remaining { bytes: bytes + 2, words: count - seen - 1 };
                return Ok(Step::Pass(start));
            }
            match arrived.get(end..end + 2) {
                None => return Ok(Step::Incomplete),
                Some(b"\r\n") => {}
                Some(_) => return Err(Malformed::End),
            }
            words.push(start..end);
            at = end + 2;
        }
        Ok(Step::Command { len: at, words })
    }

    fn pass(&mut self, arrived: &[u8]) -> Result<Step, Malformed> {
        if arrived.is_empty() {
            return Ok(Step::Incomplete);
        }
        if self.rest.bytes > 0 {
            let passed = self.rest.bytes.min(arrived.len());
            self.rest.bytes -= passed;
            return Ok(Step::Pass(passed));
        }
        if arrived[0] != b'$' {
            return Err(Malformed::Length);
        }
        let Some((bytes, header)) = length(arrived, MAX_STRING_BYTES)? else { return Ok(Step::Incomplete) };
        self.rest = Remaining { bytes: bytes + 2, words: self.rest.words - 1 };
        Ok(Step::Pass(header))
    }
}

/// Reads a line that declares a length. Returns that length and the size of the line.
fn length(arrived: &[u8], most: usize) -> Result<Option<(usize, usize)>, Malformed> {
    let is_string = arrived.first() == Some(&b'$');
    let line = &arrived[..arrived.len().min(MAX_HEADER_BYTES)];
    let Some(end) = line.iter().position(|byte| *byte == b'\n') else {
        return if line.len() < MAX_HEADER_BYTES { Ok(None) } else { Err(Malformed::Length) };
    };
    let digits = line.get(1..end.saturating_sub(1)).filter(|_| line[end - 1] == b'\r');
    let digits = digits.and_then(|digits| std::str::from_utf8(digits).ok()).filter(|it| !it.starts_with('+'));
    let number: i64 = digits.and_then(|digits| digits.parse().ok()).ok_or(Malformed::Length)?;
    // Redis takes an array of negative length for an empty one, and refuses a string of negative length.
    match usize::try_from(number) {
        Ok(number) if number <= most => Ok(Some((number, end + 1))),
        Err(_) if !is_string => Ok(Some((0, end + 1))),
        _ => Err(Malformed::Length),
    }
}

fn line(arrived: &[u8]) -> Result<Step, Malformed> {
    let Some(end) = arrived.iter().take(MAX_COMMAND_BYTES).position(|byte| *byte == b'\n') else {
        return if arrived.len() < MAX_COMMAND_BYTES { Ok(Step::Incomplete) } else { Err(Malformed::Line) };
    };
    let text = &arrived[..end];
    let mut words = Vec::new();
    // Only Redis interprets quotes and escapes.
    if !text.iter().any(|byte| b"\"'\\".contains(byte)) {
        let mut start = None;
        for (at, byte) in text.iter().chain(b"\n").enumerate() {
            match (byte.is_ascii_whitespace(), start) {
                (false, None) => start = Some(at),
                (true, Some(from)) => {
                    words.push(from..at);
                    start = None;
                }
                _ => {}
            }
        }
    }
    Ok(Step::Command { len: end + 1, words })
}

#[cfg(test)]
mod tests;
