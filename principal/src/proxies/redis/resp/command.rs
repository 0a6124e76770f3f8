//! Splits the byte stream of a Redis client into commands as it arrives.
//!
//! A command is an array of strings or, in the inline form, a line of words. Nothing is copied. At most [`MAX_COMMAND_BYTES`]
//! bytes need to be buffered: longer commands are passed on in pieces, regardless of the length that they declare.

use std::ops::Range;

/// Commands up to this many bytes are parsed. Longer ones are passed on unparsed, because none of them concerns the proxy.
pub const MAX_COMMAND_BYTES: usize = 8 * 1024;
/// Redis's own size limit for one string, in bytes.
const MAX_STRING_BYTES: usize = 512 << 20;
/// Redis's own limit on the number of strings in a command.
const MAX_STRINGS: usize = 1 << 20;
/// Size limit of a header, the line that declares a length: a type byte, ten digits and the line end.
const MAX_HEADER_BYTES: usize = 13;
const LINE_END: &[u8] = b"\r\n";

/// The result of parsing the start of the buffer: too few bytes yet, a piece of an overlong command to pass on unparsed, or a
/// complete command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// More bytes are needed.
    Incomplete,
    /// This many bytes, at least one, belong to a command that is too long to parse.
    Pass(usize),
    /// The buffer begins with a complete command.
    Command {
        /// The length of the whole command, in bytes.
        len: usize,
        /// The position of each word of the command in the buffer. The list is empty for an inline command with quotes
        /// or escapes, which only Redis interprets.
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

/// The part of an overlong command that has not been passed on yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Remaining {
    /// The bytes that are left of the current string, including its line end.
    bytes: usize,
    /// The number of strings that follow the current one.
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
                inline_command(arrived)
            }
            Some(_) => Err(Malformed::Unknown),
        }
    }

    /// Parses a command in the usual form: `*COUNT`, and then `$LENGTH` and the bytes of each string, each on a line. If it
    /// turns out to be longer than [`MAX_COMMAND_BYTES`], the parser changes to passing it on in pieces.
    fn array(&mut self, arrived: &[u8]) -> Result<Step, Malformed> {
        let Some(array) = header(arrived, MAX_STRINGS)? else { return Ok(Step::Incomplete) };
        let mut position = array.size;
        let mut words = Vec::new();
        for seen in 0..array.declared {
            let words_left = array.declared - seen;
            if position >= MAX_COMMAND_BYTES {
                self.rest = Remaining { bytes: 0, words: words_left };
                return Ok(Step::Pass(position));
            }

            let Some(string) = string_header(&arrived[position..])? else { return Ok(Step::Incomplete) };
            let start = position + string.size;
            let end = start + string.declared;
            if end + LINE_END.len() > MAX_COMMAND_BYTES {
                self.rest = Remaining { bytes: string.declared + LINE_END.len(), words: words_left - 1 };
                return Ok(Step::Pass(start));
            }

            match arrived.get(end..end + LINE_END.len()) {
                None => return Ok(Step::Incomplete),
                Some(LINE_END) => {}
                Some(_) => return Err(Malformed::End),
            }
            words.push(start..end);
            position = end + LINE_END.len();
        }
        Ok(Step::Command { len: position, words })
    }

    /// Passes on the next piece of an overlong command: bytes of the current string, or the header of the next one.
    fn pass(&mut self, arrived: &[u8]) -> Result<Step, Malformed> {
        if arrived.is_empty() {
            return Ok(Step::Incomplete);
        }
        if self.rest.bytes > 0 {
            let passed = self.rest.bytes.min(arrived.len());
            self.rest.bytes -= passed;
            return Ok(Step::Pass(passed));
        }
        let Some(string) = string_header(arrived)? else { return Ok(Step::Incomplete) };
        self.rest = Remaining { bytes: string.declared + LINE_END.len(), words: self.rest.words - 1 };
        Ok(Step::Pass(string.size))
    }
}

/// The line in front of an array (`*3`) or a string (`$5`).
struct Header {
    /// The number of strings in the array, or of bytes in the string.
    declared: usize,
    /// The size of the line itself, in bytes.
    size: usize,
}

/// Reads the header of a string, and fails for any other type. Returns `None` if the line is not complete yet.
fn string_header(arrived: &[u8]) -> Result<Option<Header>, Malformed> {
    match arrived.first() {
        None => Ok(None),
        Some(b'$') => header(arrived, MAX_STRING_BYTES),
        Some(_) => Err(Malformed::Length),
    }
}

/// Reads the header at the start of `arrived`, which may declare at most `limit`. Returns `None` if the line is not
/// complete yet.
fn header(arrived: &[u8], limit: usize) -> Result<Option<Header>, Malformed> {
    let window = &arrived[..arrived.len().min(MAX_HEADER_BYTES)];
    let Some(end) = window.iter().position(|byte| *byte == b'\n') else {
        return if window.len() < MAX_HEADER_BYTES { Ok(None) } else { Err(Malformed::Length) };
    };
    let line = &window[..=end];
    let number = number_in_header(line).ok_or(Malformed::Length)?;

    // Redis takes an array of negative length for an empty one, and refuses a string of negative length.
    let is_string = line.starts_with(b"$");
    match usize::try_from(number) {
        Ok(declared) if declared <= limit => Ok(Some(Header { declared, size: line.len() })),
        Err(_) if !is_string => Ok(Some(Header { declared: 0, size: line.len() })),
        _ => Err(Malformed::Length),
    }
}

/// Parses the number between the type byte and the line end. Unlike Rust, Redis accepts no plus sign.
fn number_in_header(line: &[u8]) -> Option<i64> {
    let digits = line.get(1..)?.strip_suffix(LINE_END)?;
    let digits = std::str::from_utf8(digits).ok()?;
    if digits.starts_with('+') {
        return None;
    }
    digits.parse().ok()
}

/// Parses a command in the inline form, which is one line of words.
fn inline_command(arrived: &[u8]) -> Result<Step, Malformed> {
    let Some(end) = arrived.iter().take(MAX_COMMAND_BYTES).position(|byte| *byte == b'\n') else {
        return if arrived.len() < MAX_COMMAND_BYTES { Ok(Step::Incomplete) } else { Err(Malformed::Line) };
    };
    let line = &arrived[..=end];
    // Only Redis interprets quotes and escapes.
    let has_quotes = line.iter().any(|byte| b"\"'\\".contains(byte));
    let words = if has_quotes { Vec::new() } else { word_positions(line) };
    Ok(Step::Command { len: line.len(), words })
}

/// Returns the positions of the words in a line that ends with whitespace.
fn word_positions(line: &[u8]) -> Vec<Range<usize>> {
    let mut words = Vec::new();
    let mut word_start = None;
    for (position, byte) in line.iter().enumerate() {
        if !byte.is_ascii_whitespace() {
            word_start.get_or_insert(position);
        } else if let Some(start) = word_start.take() {
            words.push(start..position);
        }
    }
    words
}

#[cfg(test)]
mod tests;
