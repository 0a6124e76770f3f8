//! JSON as Go's encoder writes it: sorted keys, no spaces, HTML-sensitive characters escaped. Equal values have equal texts,
//! and argocd-agent's checksums are taken of this form.

mod check;

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::ops::Range;

use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

pub(super) use self::check::has_form;

pub fn to_string(value: &Value) -> String {
    let mut text = String::new();
    write(value, &mut text);
    text
}

/// Appends `value` to `out`, in the form that Go's encoder writes.
pub fn write(value: &Value, out: &mut String) {
    // Only parsing the input can fail, and a `Value` is parsed already.
    let _ = Writer(out).deserialize(value);
}

/// Appends the value that a deserializer delivers to a string, in Go's form, without building a tree of it first.
pub(super) struct Writer<'a>(pub(super) &'a mut String);

impl<'de> DeserializeSeed<'de> for Writer<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl Writer<'_> {
    fn put<E: de::Error>(self, text: impl fmt::Display) -> Result<(), E> {
        write!(self.0, "{text}").map_err(E::custom)
    }
}

impl<'de> Visitor<'de> for Writer<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        self.put("null")
    }

    fn visit_bool<E: de::Error>(self, truth: bool) -> Result<(), E> {
        self.put(truth)
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<(), E> {
        self.put(number)
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<(), E> {
        self.put(number)
    }

    /// Writes a float as Go does: in its shortest form, with an exponent only below 1e-6 and from 1e21. Kubernetes decodes
    /// integers as integers, so only numbers with a fraction or an exponent get here.
    fn visit_f64<E: de::Error>(self, number: f64) -> Result<(), E> {
        if number == 0.0 || (1e-6..1e21).contains(&number.abs()) {
            return self.put(number);
        }
        // Go writes `1e+21` and `1e-7`. Rust writes the same, except that it omits the plus sign.
        self.put(format!("{number:e}").replace('e', "e+").replace("e+-", "e-"))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<(), E> {
        write_string(text, self.0);
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        self.0.push('[');
        while items.next_element_seed(Writer(self.0))?.is_some() {
            self.0.push(',');
        }
        close(self.0, ']');
        Ok(())
    }

    /// Writes the fields of an object in the order in which they arrive, and sorts them afterwards only if needed.
    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let Self(out) = self;
        let start = out.len();
        // Names are remembered as their ranges in `out`, without the quotes, which saves copying them.
        let mut previous_name: Option<Range<usize>> = None;
        let mut is_sorted = true;
        out.push('{');
        loop {
            let opening_quote = out.len();
            if fields.next_key_seed(Writer(out))?.is_none() {
                break;
            }
            let name_range = opening_quote + 1..out.len() - 1;
            let name = &out.as_bytes()[name_range.clone()];
            let follows_previous = previous_name.is_none_or(|previous| &out.as_bytes()[previous] < name);
            // A name with an escape may sort differently from its escaped text, so it always leads to sorting.
            if !follows_previous || name.contains(&b'\\') {
                is_sorted = false;
            }
            previous_name = Some(name_range);

            out.push(':');
            fields.next_value_seed(Writer(out))?;
            out.push(',');
        }
        close(out, '}');
        if is_sorted { Ok(()) } else { sort_fields(out, start).map_err(de::Error::custom) }
    }
}

/// Ends an array or object: removes the comma after its last member, and appends the closing bracket.
fn close(out: &mut String, bracket: char) {
    if out.ends_with(',') {
        out.pop();
    }
    out.push(bracket);
}

/// Sorts the fields of the JSON object that reaches from `start` to the end of `out`. Of fields with the same name, the
/// last one stays.
fn sort_fields(out: &mut String, start: usize) -> serde_json::Result<()> {
    let unsorted = out.split_off(start);
    out.push('{');
    for (name, value) in serde_json::from_str::<BTreeMap<String, &RawValue>>(&unsorted)? {
        write_string(&name, out);
        out.extend([":", value.get(), ","]);
    }
    close(out, '}');
    Ok(())
}

/// Says for each byte whether a character that needs escaping can begin with it. 0xe2 begins U+2028 and U+2029.
const MAY_BE_ESCAPED: [bool; 256] = {
    let mut table = [false; 256];
    let mut byte = 0;
    while byte < table.len() {
        table[byte] = matches!(byte as u8, ..0x20 | b'"' | b'\\' | b'<' | b'>' | b'&' | 0xe2);
        byte += 1;
    }
    table
};

/// Appends `text` as a JSON string, with the escapes that Go's encoder uses.
fn write_string(text: &str, out: &mut String) {
    // The part before the first possible escape, usually the whole text, is copied at once.
    let plain = text.bytes().position(|byte| MAY_BE_ESCAPED[usize::from(byte)]).unwrap_or(text.len());
    out.push('"');
    out.push_str(&text[..plain]);
    for c in text[plain..].chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\u{8}' => out.push_str("\\b"),
            '\u{c}' => out.push_str("\\f"),
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' | '\0'..='\x1f' => {
                // Writing to a String cannot fail.
                let _ = write!(out, "\\u{:04x}", c as u32);
            }
            c => out.push(c),
        }
    }
    out.push('"');
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn rewritten(text: &str) -> String {
        let mut out = String::new();
        Writer(&mut out).deserialize(&mut serde_json::Deserializer::from_str(text)).unwrap();
        out
    }

    #[test]
    fn json_is_encoded_as_in_go() {
        let value = json!({"b": "<a href=\"x\">&\u{2028}\u{7f}\u{1}</a>", "a": [1, -2, 1.5, 1e21, 1e-7, null, true], "é": {}});
        let mut text = String::new();
        write(&value, &mut text);
        assert_eq!(
            text,
            "{\"a\":[1,-2,1.5,1e+21,1e-7,null,true],\"b\":\"\\u003ca href=\\\"x\\\"\\u003e\\u0026\\u2028\u{7f}\\u0001\\u003c/a\\u003e\",\"é\":{}}"
        );
        assert_eq!(rewritten(&text), text);
    }

    #[test]
    fn spelling_and_order_do_not_matter() {
        for (text, expected) in [
            (r#" { "b" : [ ] , "a" : { "y":"\u0041\/", "x":1.50 } } "#, r#"{"a":{"x":1.5,"y":"A/"},"b":[]}"#),
            (r#"{"a":1,"a":2}"#, r#"{"a":2}"#),
            (r#"{"a!":1,"a":[","]}"#, r#"{"a":[","],"a!":1}"#),
            (r#"{"A":1,"<":2,"":"…"}"#, r#"{"":"…","\u003c":2,"A":1}"#),
            (r#"{"A":1,"<":2}"#, r#"{"\u003c":2,"A":1}"#),
        ] {
            assert_eq!(rewritten(text), expected);
        }
    }
}
