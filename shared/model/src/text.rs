//! Decodes text in the encodings that editors and shells write: UTF-8 and UTF-16, with or without byte-order marks.

use std::borrow::Cow;
use std::io;
use std::ops::Range;

const BYTE_ORDER_MARK: &str = "\u{FEFF}";

/// Converts UTF-16 to UTF-8 and removes byte-order marks, also in the middle, where files were joined. Invalid UTF-16
/// is returned unchanged.
pub fn to_utf8(bytes: &[u8]) -> Cow<'_, [u8]> {
    let Some((utf16, read_unit)) = detect_utf16(bytes) else {
        return without_byte_order_marks(bytes).into();
    };
    let (pairs, odd_byte) = utf16.as_chunks::<2>();
    if !odd_byte.is_empty() {
        return bytes.into();
    }
    let decoded = char::decode_utf16(pairs.iter().map(|pair| read_unit(*pair)))
        .filter(|letter| !matches!(letter, Ok('\u{FEFF}')))
        .collect::<Result<String, _>>();
    match decoded {
        Ok(text) => text.into_bytes().into(),
        Err(_) => bytes.into(),
    }
}

/// A function that reads one code unit of UTF-16 in a certain byte order.
type ReadUnit = fn([u8; 2]) -> u16;

/// Recognises UTF-16 by its byte-order mark, or by the zero bytes in its first two characters. Returns the text after
/// the mark and the function for its byte order, or `None` if the bytes do not look like UTF-16.
fn detect_utf16(bytes: &[u8]) -> Option<(&[u8], ReadUnit)> {
    match bytes {
        [0xFF, 0xFE, rest @ ..] => Some((rest, u16::from_le_bytes)),
        [0xFE, 0xFF, rest @ ..] => Some((rest, u16::from_be_bytes)),
        [first, 0, second, 0, ..] if *first != 0 && *second != 0 => Some((bytes, u16::from_le_bytes)),
        [0, first, 0, second, ..] if *first != 0 && *second != 0 => Some((bytes, u16::from_be_bytes)),
        _ => None,
    }
}

/// Removes all byte-order marks from UTF-8. Invalid bytes are kept, so that the caller can report where they are.
fn without_byte_order_marks(bytes: &[u8]) -> Vec<u8> {
    let mut cleaned = Vec::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        cleaned.extend_from_slice(chunk.valid().replace(BYTE_ORDER_MARK, "").as_bytes());
        cleaned.extend_from_slice(chunk.invalid());
    }
    cleaned
}

/// The error for bytes that are neither UTF-8 nor UTF-16.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not UTF-8 or UTF-16 text")]
pub struct NotText {
    /// The number of the first invalid line, counted from 1.
    line: usize,
}

/// Converts the bytes of a text file to a string, as [`to_utf8`] does. A carriage return that ends a line by itself
/// becomes a line feed.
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

/// Like [`decode`], but fails with [`io::ErrorKind::InvalidData`], like the read of a file.
pub fn from_file_bytes(bytes: Vec<u8>) -> io::Result<String> {
    decode(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Joins texts with commas, or returns `if_empty` if there are none.
pub fn joined(texts: impl IntoIterator<Item: Into<String>>, if_empty: &str) -> String {
    let texts: Vec<String> = texts.into_iter().map(Into::into).collect();
    if texts.is_empty() { if_empty.to_owned() } else { texts.join(", ") }
}

/// Appends a cause to a message, after a colon. An empty cause leaves the message as it is.
pub fn with_cause(what: &str, cause: &str) -> String {
    if cause.is_empty() { what.to_owned() } else { format!("{what}: {cause}") }
}

/// Shortens a message of Argo CD to 600 characters by leaving out its middle. Kubernetes names the cause at the beginning, and Helm
/// and Kustomize at the end.
pub fn abridged(message: &str) -> String {
    const HEAD: usize = 300;
    const TAIL: usize = 300;
    let length = message.chars().count();
    if length <= HEAD + TAIL {
        return message.to_owned();
    }
    let head: String = message.chars().take(HEAD).collect();
    let tail: String = message.chars().skip(length - TAIL + 1).collect();
    format!("{head}…{tail}")
}

/// Replaces the user name and password of each URL in a text by `***`, whatever its scheme, and also without one, as in
/// `USER:PASSWORD@HOST:PATH`. The user of SSH is no secret, and stays unless it has a password. The values in a query are
/// replaced, too, except for the name of an agent.
///
/// People write passwords without escaping them, so these may contain `/`, `@`, quotes and spaces. In doubt, too much is hidden.
pub fn without_credentials(text: &str) -> String {
    // A password can look like a query, so it has to go first.
    without_logins(text).split_inclusive(char::is_whitespace).map(without_query_values).collect()
}

fn without_query_values(word: &str) -> Cow<'_, str> {
    let Some(start) = word.find("://").and_then(|scheme| Some(scheme + word[scheme..].find(['?', '&'])? + 1))
    else {
        return Cow::Borrowed(word);
    };
    let (url, rest) = word.split_at(start);
    let query = rest.trim_end_matches(|c: char| c.is_whitespace() || "\"'):,;]".contains(c));
    let hide = |pair: &str| match pair.split_once('=') {
        Some((key, _)) if key != "agentName" => format!("{key}=***"),
        Some(_) | None => pair.to_owned(),
    };
    let pairs: Vec<String> = query.split('&').map(hide).collect();
    Cow::Owned(format!("{url}{}{}", pairs.join("&"), &rest[query.len()..]))
}

fn without_logins(text: &str) -> String {
    let mut cleaned = String::with_capacity(text.len());
    // The position in `cleaned` of credentials that a space has interrupted.
    let mut interrupted = None;
    for word in text.split_inclusive(char::is_whitespace) {
        let Some(at_sign) = last_at_sign(word) else {
            interrupted =
                interrupted.or_else(|| unfinished_credentials(word).map(|start| cleaned.len() + start));
            cleaned.push_str(word);
            continue;
        };
        if let Some(start) = interrupted.take() {
            cleaned.replace_range(start.., "***");
            cleaned.push_str(&word[at_sign..]);
        } else if let Some(range) = credentials(&word[..at_sign]) {
            cleaned.extend([&word[..range.start], "***", &word[range.end..]]);
        } else {
            cleaned.push_str(word);
        }
    }
    cleaned
}

/// Returns the position of the last `@` that does not introduce the digest of an image or chart.
fn last_at_sign(word: &str) -> Option<usize> {
    word.rmatch_indices('@').map(|(at, _)| at).find(|at| !word[*at..].starts_with("@sha256:"))
}

/// Finds the credentials in the part of a word that precedes its last `@`.
fn credentials(head: &str) -> Option<Range<usize>> {
    let Some((scheme, rest)) = head.split_once("://") else {
        let start = head.find(char::is_alphanumeric)?;
        return head.contains(':').then_some(start..head.len());
    };
    let start = head.len() - rest.len();
    if rest.contains(':') {
        return Some(start..head.len());
    }
    if scheme.ends_with("ssh") {
        return None;
    }
    // A user without a password is often a token. After a `/`, the last `@` belongs to the path.
    let length = match rest.split_once('/') {
        Some((authority, _)) => authority.rfind('@')?,
        None => rest.len(),
    };
    Some(start..start + length)
}

/// Returns where the credentials begin in a word such as `https://USER:PASS`, in which something else than a port follows the colon.
fn unfinished_credentials(word: &str) -> Option<usize> {
    let (_, rest) = word.split_once("://")?;
    let authority = rest.split(['/', '?']).next()?;
    let (host, port) = authority.split_once(':')?;
    let is_password = !host.starts_with('[') && port.contains(char::is_alphabetic);
    is_password.then_some(word.len() - rest.len())
}

/// Writes a number with its noun in singular or plural, such as `1 error` and `2 errors`.
pub fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Returns true for characters with which untrusted text could fake or hide output: control characters, line separators
/// and bidirectional formatting characters.
pub fn is_treacherous(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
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

    #[test]
    fn long_message_keeps_its_beginning_and_its_cause() {
        let short = abridged(&format!("helm has failed: {}: no such value", "ü".repeat(1000)));
        assert_eq!(short.chars().count(), 600);
        assert!(short.starts_with("helm has failed: ü") && short.ends_with("ü: no such value"), "{short}");
        assert_eq!(abridged(&short), short);
    }

    #[test]
    fn credentials_of_any_url_are_hidden() {
        for (text, expected) in [
            ("oci://bot:hidden@registry/shop@sha256:ab", "oci://***@registry/shop@sha256:ab"),
            ("https://token@example.com/a@v1 is down", "https://***@example.com/a@v1 is down"),
            ("https://token@example.com", "https://***@example.com"),
            ("ssh://git:hidden@example.com:22/a", "ssh://***@example.com:22/a"),
            ("clone 'git:hidden@example.com:a/b.git'", "clone '***@example.com:a/b.git'"),
            ("parse \"https://ada:my old key@host\": bad", "parse \"https://***@host\": bad"),
            (
                "cluster \"https://a?agentName=b&token=hidden\": no",
                "cluster \"https://a?agentName=b&token=***\": no",
            ),
            ("http://a:1/b?user=c@example.com&token=hidden", "http://***@example.com&token=***"),
            ("redis://:hidden@a and nats://b:c@d", "redis://***@a and nats://***@d"),
        ] {
            assert_eq!(without_credentials(text), expected);
            assert_eq!(without_credentials(expected), expected);
        }
    }

    #[test]
    fn text_without_credentials_is_unchanged() {
        for text in [
            "git@example.com:a/b.git and ssh://git@example.com:22/a",
            "https://example.com/a@v1",
            "oci://registry:5000/shop@sha256:ab nginx:1.25@sha256:ab",
            "https://example.com:8443: refused for ada@example.com",
            "https://proxy:9090?agentName=edge and http://[fe80::a]:80 of ada@example.com",
        ] {
            assert_eq!(without_credentials(text), text);
        }
    }

    proptest! {
        #[test]
        fn password_of_any_characters_is_hidden(scheme in "(https|oci|ssh)://", password in "[!-~äß]{0,30}") {
            let cleaned = without_credentials(&format!("get {scheme}ada:{password}@example.com/a: refused"));
            prop_assert_eq!(cleaned, format!("get {scheme}***@example.com/a: refused"));
        }

        #[test]
        fn bytes_without_byte_order_mark_are_unchanged(bytes in proptest::collection::vec(1_u8..0x80, 0..40)) {
            prop_assert_eq!(&*to_utf8(&bytes), bytes.as_slice());
        }
    }
}
