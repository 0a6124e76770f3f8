//! Replaces secrets in a stream of text with as many asterisks, wherever the stream is cut into pieces.

use regex::bytes::{Regex, RegexBuilder};

/// A longer line is passed on in parts.
const LONG_LINE: usize = 64 << 10;
/// Longest match that is found across such parts.
const REACH: usize = 4 << 10;

/// Compiles an expression. It matches bytes, so that `\S+` does not end at one that is not UTF-8.
pub fn redaction(expression: &str) -> Result<Regex, regex::Error> {
    RegexBuilder::new(expression).unicode(false).build()
}

/// Holds back each line until it is complete.
pub struct Redactor {
    expressions: Vec<Regex>,
    line: Vec<u8>,
    /// Bytes of `line` that were passed on. They stay as the beginning of a match.
    passed: usize,
}

impl Redactor {
    pub fn new(expressions: Vec<Regex>) -> Self {
        Self { expressions, line: Vec::new(), passed: 0 }
    }

    pub fn push(&mut self, bytes: &[u8], out: &mut Vec<u8>) {
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            self.line.extend_from_slice(piece);
            if piece.ends_with(b"\n") {
                self.flush(out);
                self.line.clear();
                self.passed = 0;
            } else if self.line.len() > LONG_LINE {
                self.pass(self.passed.max(self.line.len() - REACH), out);
                self.line.drain(..self.passed - REACH);
                self.passed = REACH;
            }
        }
    }

    pub fn is_holding(&self) -> bool {
        self.passed < self.line.len()
    }

    /// Passes on the line as far as it has come.
    pub fn flush(&mut self, out: &mut Vec<u8>) {
        self.pass(self.line.len(), out);
    }

    fn pass(&mut self, end: usize, out: &mut Vec<u8>) {
        let (start, offset) = (std::mem::replace(&mut self.passed, end), out.len());
        out.extend_from_slice(&self.line[start..end]);
        let text = self.line.strip_suffix(b"\n").unwrap_or(&self.line);
        let text = text.strip_suffix(b"\r").unwrap_or(text);
        for found in self.expressions.iter().flat_map(|expression| expression.find_iter(text)) {
            let place = |at: usize| offset + at.clamp(start, end) - start;
            out[place(found.start())..place(found.end())].fill(b'*');
        }
    }
}
