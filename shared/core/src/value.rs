//! Parsers for booleans, durations and regular expressions.

use std::time::Duration;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}; {remedy}")]
pub struct InvalidValue {
    pub message: String,
    pub remedy: String,
}

impl InvalidValue {
    pub fn new(what: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { message: what.into(), remedy: remedy.into() }
    }
}

/// Accepts the same texts as Go's `strconv.ParseBool`.
pub fn boolean(text: &str) -> Result<bool, InvalidValue> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(InvalidValue::new(format!("{text:?} is neither true nor false"), "write true or false")),
    }
}

/// Accepts Go's notation (`30s`, `1h30m`, `500ms`) and a bare number of seconds.
pub fn duration(text: &str) -> Result<Duration, InvalidValue> {
    let invalid = || {
        InvalidValue::new(
            format!("{text:?} is not a duration"),
            "write a number with a unit, such as 500ms, 30s, 5m, 1h30m or 72h; a number alone is seconds",
        )
    };
    if text.starts_with('-') {
        return Err(InvalidValue::new(
            format!("{text:?} is a negative duration"),
            "write a duration of 0 or more",
        ));
    }
    let unsigned = text.strip_prefix('+').unwrap_or(text);
    let mut rest = unsigned;
    let mut nanos: u128 = 0;
    if rest.is_empty() {
        return Err(invalid());
    }
    while !rest.is_empty() {
        let (whole, after) = digits(rest);
        let (fraction, after) = after.strip_prefix('.').map_or(("", after), digits);
        // The sum cannot overflow with 18 digits of hours.
        if whole.len() + fraction.len() == 0 || whole.len() > 18 || fraction.len() > 18 {
            return Err(invalid());
        }
        let unit_len = after.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(after.len());
        let (unit, after) = after.split_at(unit_len);
        let scale: u128 = match unit {
            "ns" => 1,
            "us" | "µs" | "μs" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            // A bare number means seconds only if it is the whole text: "1h30" is an error.
            "" if after.is_empty() && rest == unsigned => 1_000_000_000,
            _ => return Err(invalid()),
        };
        // One of both may be empty.
        let number = |digits: &str| format!("0{digits}").parse::<u128>().map_err(|_| invalid());
        nanos += number(whole)? * scale + number(fraction)? * scale / 10u128.pow(fraction.len() as u32);
        rest = after;
    }
    let seconds = u64::try_from(nanos / 1_000_000_000).map_err(|_| invalid())?;
    // Go's limit: it stores nanoseconds in an i64. Sums with longer durations could overflow elsewhere.
    if seconds > i64::MAX as u64 / 1_000_000_000 {
        return Err(InvalidValue::new(
            format!("{text:?} is longer than 292 years"),
            "write a shorter duration",
        ));
    }
    Ok(Duration::new(seconds, (nanos % 1_000_000_000) as u32))
}

fn digits(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()))
}

pub(crate) fn regex(text: &str) -> Result<regex::Regex, InvalidValue> {
    regex::Regex::new(text).map_err(|error| {
        InvalidValue::new(
            format!("{text:?} is not a regular expression: {}", regex_fault(&error)),
            "quote it so that the shell leaves it alone, and escape ( ) [ ] { } . * + ? that are meant literally",
        )
    })
}

/// The reason from the message, which also has lines that mark the position.
pub(crate) fn regex_fault(error: &regex::Error) -> String {
    error.to_string().lines().last().unwrap_or_default().trim().trim_start_matches("error: ").to_owned()
}

/// Reads a number of bytes as Kubernetes writes it: `1000`, `500k`, `64Mi`, `2G`.
pub fn size(text: &str) -> Result<u64, InvalidValue> {
    let (digits, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let (prefix, base) = unit.strip_suffix('i').map_or((unit, 1000_u64), |prefix| (prefix, 1024));
    let power = match prefix {
        "" if unit.is_empty() => Some(0),
        "k" | "K" => Some(1),
        "M" => Some(2),
        "G" => Some(3),
        "T" => Some(4),
        _ => None,
    };
    let bytes = power.and_then(|power| digits.parse::<u64>().ok()?.checked_mul(base.pow(power)));
    bytes
        .filter(|bytes| *bytes > 0)
        .ok_or_else(|| InvalidValue::new(format!("{text:?} is not a size"), "write one such as 64Mi or 2Gi"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn duration_has_go_syntax_or_is_seconds() {
        let ms = Duration::from_millis;
        for (text, expected) in [
            ("0", ms(0)),
            ("10", ms(10_000)),
            ("1.5", ms(1_500)),
            ("30s", ms(30_000)),
            ("5m", ms(300_000)),
            ("1h30m", ms(5_400_000)),
            ("1h30m0.5s", ms(5_400_500)),
            ("500ms", ms(500)),
            (".5s", ms(500)),
            ("1.s", ms(1_000)),
            ("+2s", ms(2_000)),
            ("0s", ms(0)),
            ("2us", Duration::from_micros(2)),
            ("2µs", Duration::from_micros(2)),
            ("7ns", Duration::from_nanos(7)),
        ] {
            assert_eq!(duration(text), Ok(expected), "{text}");
        }
        for bad in
            ["", "-1s", "s", ".", "1d", "1h30", "30 1h", "1 s", "abc", "1..2s", "99999999999h", "+", "1sms"]
        {
            assert!(duration(bad).is_err(), "{bad:?} was accepted");
        }
    }

    #[test]
    fn boolean_is_parsed_as_in_go() {
        for yes in ["1", "t", "T", "true", "TRUE", "True"] {
            assert_eq!(boolean(yes), Ok(true));
        }
        for no in ["0", "f", "F", "false", "FALSE", "False"] {
            assert_eq!(boolean(no), Ok(false));
        }
        for bad in ["", "yes", "no", "tRUE", "2", "on"] {
            assert!(boolean(bad).is_err(), "{bad:?} was accepted");
        }
    }

    #[test]
    fn invalid_regular_expression_has_one_line_reason() {
        let invalid = regex("CN=([^,]+").unwrap_err();
        assert_eq!(invalid.message, "\"CN=([^,]+\" is not a regular expression: unclosed group");
    }

    proptest! {
        #[test]
        fn arbitrary_duration_never_panics(text in "[-+0-9.a-zµ ]{0,40}") {
            let _ = duration(&text);
        }

        #[test]
        fn duration_survives_round_trip(seconds in 0u32.., millis in 0u32..1000) {
            let text = format!("{seconds}s{millis}ms");
            let expected = Duration::from_millis(u64::from(seconds) * 1000 + u64::from(millis));
            prop_assert_eq!(duration(&text), Ok(expected));
        }
    }
}
