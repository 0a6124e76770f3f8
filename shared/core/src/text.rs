//! Reads text files in the encodings that editors and shells write: UTF-8 and UTF-16, with or without byte-order marks.

use std::borrow::Cow;
use std::io;
use std::path::Path;

const BYTE_ORDER_MARK: &str = "\u{FEFF}";

/// Converts UTF-16 to UTF-8 and removes byte-order marks, also in the middle, where files were joined. Invalid UTF-16
/// is returned unchanged.
pub fn to_utf8(bytes: &[u8]) -> Cow<'_, [u8]> {
    let wide = match bytes {
        [0xFF, 0xFE, rest @ ..] => Some((rest, u16::from_le_bytes as fn([u8; 2]) -> u16)),
        [0xFE, 0xFF, rest @ ..] => Some((rest, u16::from_be_bytes as fn([u8; 2]) -> u16)),
        [first, 0, second, 0, ..] if *first != 0 && *second != 0 => Some((bytes, u16::from_le_bytes as _)),
        [0, first, 0, second, ..] if *first != 0 && *second != 0 => Some((bytes, u16::from_be_bytes as _)),
        _ => None,
    };
    if let Some((wide, unit)) = wide {
        let (units, []) = wide.as_chunks::<2>() else { return bytes.into() };
        let text = char::decode_utf16(units.iter().map(|pair| unit(*pair)))
            .filter(|letter| !matches!(letter, Ok('\u{FEFF}')))
            .collect::<Result<String, _>>();
        return text.map_or_else(|_| bytes.into(), |text| text.into_bytes().into());
    }
    let without_marks = bytes
        .utf8_chunks()
        .flat_map(|part| [part.valid().replace(BYTE_ORDER_MARK, "").as_bytes(), part.invalid()].concat());
    without_marks.collect::<Vec<u8>>().into()
}

/// The bytes are neither UTF-8 nor UTF-16.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not UTF-8 or UTF-16 text")]
pub struct NotText {
    /// Starts at 1.
    line: usize,
}

/// Converts as [`to_utf8`]. Lines that end with a carriage return alone get a line feed instead.
pub fn decode(bytes: Vec<u8>) -> Result<String, NotText> {
    let mut bytes = to_utf8(&bytes).into_owned();
    for at in 0..bytes.len() {
        if bytes[at] == b'\r' && bytes.get(at + 1) != Some(&b'\n') {
            bytes[at] = b'\n';
        }
    }
    String::from_utf8(bytes).map_err(|error| {
        let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        NotText { line: valid.split(|byte| *byte == b'\n').count() }
    })
}

/// Fails with [`io::ErrorKind::InvalidData`] if the file is not text.
pub fn read(path: &Path) -> io::Result<String> {
    from_file_bytes(std::fs::read(path)?)
}

/// Like [`read`], for the bytes of a file that was read already.
pub fn from_file_bytes(bytes: Vec<u8>) -> io::Result<String> {
    decode(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Joins texts with commas.
pub fn joined(texts: impl IntoIterator<Item: Into<String>>, if_empty: &str) -> String {
    let texts: Vec<String> = texts.into_iter().map(Into::into).collect();
    if texts.is_empty() { if_empty.to_owned() } else { texts.join(", ") }
}

/// `what: cause`, or only `what` if the cause is empty.
pub fn with_cause(what: &str, cause: &str) -> String {
    if cause.is_empty() { what.to_owned() } else { format!("{what}: {cause}") }
}

/// A number with its noun, such as `1 error` and `2 errors`.
pub fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Control characters, line separators and bidirectional formatting characters.
pub fn is_treacherous(c: char) -> bool {
    c.is_control() || matches!(c, '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn text_is_equal_in_all_encodings() {
        let text = "-----BEGIN\r\nGrüße: 東京 🚢\n";
        let wide = |unit: fn(u16) -> [u8; 2], mark: bool| {
            let mark = mark.then_some(0xFEFF_u16);
            mark.into_iter().chain(text.encode_utf16()).flat_map(unit).collect::<Vec<u8>>()
        };
        for bytes in [
            text.as_bytes().to_vec(),
            [BYTE_ORDER_MARK, text].concat().into_bytes(),
            wide(u16::to_le_bytes, true),
            wide(u16::to_be_bytes, true),
            wide(u16::to_le_bytes, false),
            wide(u16::to_be_bytes, false),
        ] {
            assert_eq!(decode(bytes.clone()).as_deref(), Ok(text), "{bytes:x?}");
        }
        let joined = [BYTE_ORDER_MARK, "one\n", BYTE_ORDER_MARK, "two\n"].concat().into_bytes();
        assert_eq!(decode(joined).as_deref(), Ok("one\ntwo\n"));
    }

    #[test]
    fn carriage_return_alone_ends_a_line() {
        assert_eq!(decode(b"a:1\rb:2\r\nc:3\r".to_vec()).as_deref(), Ok("a:1\nb:2\r\nc:3\n"));
    }

    #[test]
    fn other_encoding_is_refused_with_its_line() {
        assert_eq!(decode(b"rules: []\n# Gr\xfc\xdfe\n".to_vec()), Err(NotText { line: 2 }));
    }

    proptest! {
        #[test]
        fn bytes_without_byte_order_mark_are_unchanged(bytes in proptest::collection::vec(1_u8..0x80, 0..40)) {
            prop_assert_eq!(&*to_utf8(&bytes), bytes.as_slice());
        }
    }
}
