//! Recognises a text that has the form already, several times faster than it could be parsed and written again. API servers
//! and agents send statuses in this form.
//!
//! Each `skip` function returns the bytes behind its part, or `None` if the part may have another form.

use super::MAY_BE_ESCAPED;

/// Lower than the limit of `serde_json`, which therefore decides about deep values.
const MAX_DEPTH: u8 = 100;
/// Longer numbers may not fit into 64 bits, and are rounded then.
const MAX_DIGITS: usize = 18;

/// True only if `text` is valid JSON that [`write`](super::write) would write in the same way. False for some such texts, too:
/// those with fractions, rare escapes or great depth.
pub(in crate::model) fn has_form(text: &str) -> bool {
    matches!(skip_value(text.as_bytes(), MAX_DEPTH), Some([]))
}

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
            Some(&rest[rest.iter().take(MAX_DIGITS - 1).take_while(|byte| byte.is_ascii_digit()).count()..])
        }
        _ => None,
    }
}

fn skip_items(mut bytes: &[u8], depth: u8) -> Option<&[u8]> {
    loop {
        match skip_value(bytes, depth)? {
            [b',', rest @ ..] => bytes = rest,
            [b']', rest @ ..] => return Some(rest),
            _ => return None,
        }
    }
}

fn skip_fields(mut bytes: &[u8], depth: u8) -> Option<&[u8]> {
    let mut previous: &[u8] = &[];
    loop {
        let [b'"', rest @ ..] = bytes else { return None };
        let (name, [b'"', b':', value @ ..]) = split_plain(rest) else { return None };
        if name <= std::mem::replace(&mut previous, name) {
            return None;
        }
        match skip_value(value, depth)? {
            [b',', rest @ ..] => bytes = rest,
            [b'}', rest @ ..] => return Some(rest),
            _ => return None,
        }
    }
}

fn skip_string(mut bytes: &[u8]) -> Option<&[u8]> {
    loop {
        bytes = match split_plain(bytes).1 {
            [b'"', rest @ ..] => return Some(rest),
            // U+2028 and U+2029.
            [0xe2, 0x80, 0xa8 | 0xa9, ..] => return None,
            [0xe2, rest @ ..]
            | [b'\\', b'"' | b'\\' | b'n' | b'r' | b't', rest @ ..]
            | [b'\\', b'u', b'0', b'0', b'3', b'c' | b'e', rest @ ..]
            | [b'\\', b'u', b'0', b'0', b'2', b'6', rest @ ..] => rest,
            _ => return None,
        };
    }
}

/// Splits before the first byte that is no plain part of a string.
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
