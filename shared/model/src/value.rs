//! Parsers for the values of options: booleans, durations, sizes and regular expressions.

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

/// Parses a boolean. It accepts the same texts as Go's `strconv.ParseBool`.
pub fn boolean(text: &str) -> Result<bool, InvalidValue> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(InvalidValue::new(format!("{text:?} is neither true nor false"), "write true or false")),
    }
}

const NANOS_PER_SECOND: u128 = 1_000_000_000;
/// The longest duration that Go accepts, about 292 years: it stores nanoseconds in an i64. Sums with longer durations
/// could overflow elsewhere.
const MAX_SECONDS: u64 = i64::MAX as u64 / 1_000_000_000;
/// The most digits that a number in a duration may have on either side of its point. Even as days, such numbers do not
/// overflow the sum of nanoseconds.
const MAX_DIGITS: usize = 18;

/// Parses a duration of an option, a label or a field of Tiphys: Go's notation (`30s`, `1h30m`, `500ms`) with the further unit `d`
/// for 24 hours (`7d`, `1d12h`), or a bare number of seconds.
pub fn duration(text: &str) -> Result<Duration, InvalidValue> {
    if text.starts_with('-') {
        return Err(InvalidValue::new(
            format!("{text:?} is a negative duration"),
            "write a duration of 0 or more",
        ));
    }
    let invalid = || {
        InvalidValue::new(
            format!("{text:?} is not a duration"),
            "write a number with a unit, such as 500ms, 30s, 5m, 1h30m or 7d; a number alone is seconds",
        )
    };
    let nanos = total_nanos(text.strip_prefix('+').unwrap_or(text)).ok_or_else(invalid)?;
    let seconds = u64::try_from(nanos / NANOS_PER_SECOND).map_err(|_| invalid())?;
    if seconds > MAX_SECONDS {
        return Err(InvalidValue::new(
            format!("{text:?} is longer than 292 years"),
            "write a shorter duration",
        ));
    }
    Ok(Duration::new(seconds, (nanos % NANOS_PER_SECOND) as u32))
}

/// Parses a duration that Argo CD reads, too. Go knows no days, so Argo CD does not follow a value such as `1d`.
pub fn go_duration(text: &str) -> Result<Duration, InvalidValue> {
    if text.contains('d') {
        return Err(InvalidValue::new(
            format!("{text:?} is not a duration for Argo CD"),
            "write a number with a unit up to hours, such as 72h",
        ));
    }
    duration(text)
}

/// Adds up the terms of a duration without a sign, such as `1h` and `30m`. Returns `None` if the text is malformed.
fn total_nanos(text: &str) -> Option<u128> {
    if text.is_empty() {
        return None;
    }
    let mut rest = text;
    let mut nanos = 0;
    while !rest.is_empty() {
        let (whole, after) = split_digits(rest);
        let (fraction, after) = after.strip_prefix('.').map_or(("", after), split_digits);
        if (whole.is_empty() && fraction.is_empty())
            || whole.len() > MAX_DIGITS
            || fraction.len() > MAX_DIGITS
        {
            return None;
        }

        let unit_length = after.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(after.len());
        let (unit, after) = after.split_at(unit_length);
        // A bare number means seconds only if it is the whole text: "1h30" is an error.
        let is_bare_number = unit.is_empty() && after.is_empty() && rest == text;
        let scale = if is_bare_number { NANOS_PER_SECOND } else { nanos_per_unit(unit)? };

        // The leading zero lets an empty part, as in ".5s" or "1.s", count as 0.
        let number = |digits: &str| format!("0{digits}").parse::<u128>().ok();
        nanos += number(whole)? * scale + number(fraction)? * scale / 10u128.pow(fraction.len() as u32);
        rest = after;
    }
    Some(nanos)
}

fn nanos_per_unit(unit: &str) -> Option<u128> {
    match unit {
        "ns" => Some(1),
        "us" | "µs" | "μs" => Some(1_000),
        "ms" => Some(1_000_000),
        "s" => Some(NANOS_PER_SECOND),
        "m" => Some(60 * NANOS_PER_SECOND),
        "h" => Some(3600 * NANOS_PER_SECOND),
        "d" => Some(24 * 3600 * NANOS_PER_SECOND),
        _ => None,
    }
}

/// Splits a text into its leading digits and the rest.
fn split_digits(text: &str) -> (&str, &str) {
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

/// Returns the reason why a regular expression is invalid. The library's message also has lines that mark the position.
pub fn regex_fault(error: &regex::Error) -> String {
    error.to_string().lines().last().unwrap_or_default().trim().trim_start_matches("error: ").to_owned()
}

/// Parses a positive number of bytes as Kubernetes writes it: `1000`, `500k`, `64Mi`, `2G`.
pub fn size(text: &str) -> Result<u64, InvalidValue> {
    let invalid = || InvalidValue::new(format!("{text:?} is not a size"), "write one such as 64Mi or 2Gi");
    let (digits, unit) = split_digits(text);
    let (prefix, base) = match unit.strip_suffix('i') {
        Some(prefix) => (prefix, 1024_u64),
        None => (unit, 1000),
    };
    let power = match prefix {
        "" if unit.is_empty() => 0,
        "k" | "K" => 1,
        "M" => 2,
        "G" => 3,
        "T" => 4,
        _ => return Err(invalid()),
    };
    let number: u64 = digits.parse().map_err(|_| invalid())?;
    number.checked_mul(base.pow(power)).filter(|bytes| *bytes > 0).ok_or_else(invalid)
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
            ["", "-1s", "s", ".", "1day", "1h30", "30 1h", "1 s", "abc", "1..2s", "99999999999h", "+", "1sms"]
        {
            assert!(duration(bad).is_err(), "{bad:?} was accepted");
        }
    }

    #[test]
    fn day_has_24_hours_except_for_argo_cd() {
        for (text, hours) in [("1d", 24), ("2d12h", 60), ("1.5d", 36), ("0d", 0)] {
            assert_eq!(duration(text), Ok(Duration::from_hours(hours)), "{text}");
            assert!(go_duration(text).is_err(), "{text}");
        }
        assert_eq!(go_duration("72h"), duration("3d"));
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
