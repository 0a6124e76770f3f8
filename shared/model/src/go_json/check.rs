//! Recognises JSON that is already in the form of Go's encoder, several times faster than it could be parsed and written
//! again. API servers and agents send statuses in this form.
//!
//! Each `skip` function returns the bytes after the part that it skips, or `None` if that part may have another form.

use super::MAY_BE_ESCAPED;

/// Values that are nested more deeply are not recognised. This is below the limit of `serde_json`, so it is always
/// `serde_json` that decides whether a value is too deep.
const MAX_DEPTH: u8 = 100;
/// Integers with more digits are not recognised. They may not fit into 64 bits, and parsing would then round them.
const MAX_DIGITS: usize = 18;

/// Returns true if `text` is certain to be valid JSON that [`write`](super::write) would write in the same way. To stay
/// simple, it returns false for all texts with fractions, rare escapes or great depth, even if they have that form.
pub(crate) fn has_form(text: &str) -> bool {
    matches!(skip_value(text.as_bytes(), MAX_DEPTH), Some([]))
}

/// Skips the JSON value at the start of `bytes`, which may have up to `depth` levels of nesting.
fn skip_value(bytes: &[u8], depth: u8) -> Option<&[u8]> {
    match bytes {
        [b'"', rest @ ..] => skip_string(rest),
        [b'{', b'}', rest @ ..]
        | [b'[', b']', rest @ ..]
        | [b't', b'r', b'u', b'e', rest @ ..]
        | [b'f', b'a', b'l', b's', b'e', rest @ ..]
        | [b'n', b'u', b'l', b'l', rest @ ..]
        | [b'0', rest @ ..] => Some(rest),
        [b'{', rest @ ..] => skip_fields(rest, depth.checked_sub(1)?),
        [b'[', rest @ ..] => skip_items(rest, depth.checked_sub(1)?),
        [b'-', b'1'..=b'9', rest @ ..] | [b'1'..=b'9', rest @ ..] => {
            // If the number goes on after this, the caller finds no comma or bracket there, and gives up.
            let more_digits =
                rest.iter().take(MAX_DIGITS - 1).take_while(|byte| byte.is_ascii_digit()).count();
            Some(&rest[more_digits..])
        }
        _ => None,
    }
}

/// Skips the items of an array and its closing bracket. `bytes` begins after the opening bracket.
fn skip_items(mut bytes: &[u8], depth: u8) -> Option<&[u8]> {
    loop {
        match skip_value(bytes, depth)? {
            [b',', rest @ ..] => bytes = rest,
            [b']', rest @ ..] => return Some(rest),
            _ => return None,
        }
    }
}

/// Skips the fields of an object and its closing brace. The names must be sorted, distinct and free of escapes.
fn skip_fields(mut bytes: &[u8], depth: u8) -> Option<&[u8]> {
    let mut previous: &[u8] = &[];
    loop {
        let [b'"', rest @ ..] = bytes else { return None };
        let (name, [b'"', b':', value @ ..]) = split_plain(rest) else { return None };
        if name <= previous {
            return None;
        }
        previous = name;
        match skip_value(value, depth)? {
            [b',', rest @ ..] => bytes = rest,
            [b'}', rest @ ..] => return Some(rest),
            _ => return None,
        }
    }
}

/// Skips the content of a string and its closing quote. Only the escapes that are common in Go's output are accepted.
fn skip_string(mut bytes: &[u8]) -> Option<&[u8]> {
    loop {
        let (_plain, special) = split_plain(bytes);
        bytes = match special {
            [b'"', rest @ ..] => return Some(rest),
            // Go would have escaped these two characters, U+2028 and U+2029.
            [0xe2, 0x80, 0xa8 | 0xa9, ..] => return None,
            [0xe2, rest @ ..]
            | [b'\\', b'"' | b'\\' | b'n' | b'r' | b't', rest @ ..]
            | [b'\\', b'u', b'0', b'0', b'3', b'c' | b'e', rest @ ..]
            | [b'\\', b'u', b'0', b'0', b'2', b'6', rest @ ..] => rest,
            _ => return None,
        };
    }
}

/// Splits the bytes of a JSON string before the first one that may end the string, begin an escape, or need escaping.
fn split_plain(bytes: &[u8]) -> (&[u8], &[u8]) {
    let mut plain = 0;
    while plain < bytes.len() && !MAY_BE_ESCAPED[usize::from(bytes[plain])] {
        plain += 1;
    }
    bytes.split_at(plain)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const USUAL: &str =
        r#"{"a":[0,-12,true,false,null,{},[]],"b":{"c":"\u003c\u003e\u0026\"\\\n…é"},"c":""}"#;

    #[test]
    fn usual_text_is_recognised() {
        assert!(has_form(USUAL));
    }

    #[test]
    fn other_spellings_are_not_recognised() {
        let texts = r#"{"b":1,"a":1} {"a":1,"a":1} {"a":1,} [1,] [1}  01 -0 1.0 1e2 100000000000000000000 "<" "\/" "\u0041" "a"#;
        for text in texts.split(' ').chain(["[1, 2]", "\"\n\"", "\"\u{2028}\"", r#""\u003C""#, "{}{}"]) {
            assert!(!has_form(text), "{text}");
        }
    }

    proptest! {
        #[test]
        fn recognised_text_is_written_the_same(
            edits in prop::collection::vec((0..70_usize, 0..3_usize, r#"[-01.eabnu"\\,:{}\[\] <\n\u{2028}]{0,2}"#), 1..3)
        ) {
            let mut text: Vec<char> = USUAL.chars().collect();
            for (start, length, new) in edits {
                text.splice(start..start + length, new.chars());
            }
            let text = String::from_iter(text);
            if has_form(&text) {
                let mut written = String::new();
                super::super::write(&serde_json::from_str(&text).unwrap(), &mut written);
                prop_assert_eq!(written, text);
            }
        }
    }
}
