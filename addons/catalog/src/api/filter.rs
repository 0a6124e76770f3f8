//! `?filter`: Consul's boolean expressions over the JSON of an item.
//!
//! ```text
//! Service.Meta.env == prod and not ("canary" in Service.Tags or Node.Node matches "^10-")
//! ```

use std::iter::Peekable;

use regex::bytes::{Regex, RegexBuilder};
use serde::Serialize;
use serde_json::Value;

use super::call::Refusal;

/// Of the expression, in bytes.
const MAX_LENGTH: usize = 4096;
const MAX_DEPTH: usize = 32;
/// Number of regular expressions, and bytes of a compiled one.
const MAX_REGEXES: usize = 8;
const MAX_REGEX: usize = 32 << 10;
/// Fields that answers omit if they are empty.
const OMITTED: [&str; 2] = ["Kind", "TaggedAddresses"];

#[derive(Debug)]
pub(super) enum Filter {
    Any(Vec<Self>),
    All(Vec<Self>),
    Not(Box<Self>),
    /// The test, or with `is_negated` its opposite, holds for a value at the path. In a list, any element will do.
    Match {
        path: Vec<String>,
        test: Test,
        is_negated: bool,
    },
}

#[derive(Debug)]
pub(super) enum Test {
    Equals(String),
    Contains(String),
    IsEmpty,
    Matches(Regex),
}

impl Filter {
    pub(super) fn parse(text: &str) -> Result<Self, Refusal> {
        let parse = || {
            if text.len() > MAX_LENGTH {
                return Err(format!("it has more than {MAX_LENGTH} bytes"));
            }
            let tokens = tokens(text)?;
            if tokens.iter().filter(|it| matches!(it, Token::Bare(word) if *word == "matches")).count()
                > MAX_REGEXES
            {
                return Err(format!("it has more than {MAX_REGEXES} times `matches`"));
            }
            let mut parser = Parser(tokens.into_iter().peekable());
            let filter = parser.any(0)?;
            parser.0.next().map_or(Ok(filter), |extra| Err(format!("expected `and` or `or`, found {extra}")))
        };
        parse().map_err(refusal)
    }

    /// True without a filter.
    pub(super) fn selects(filter: Option<&Self>, item: &impl Serialize) -> Result<bool, Refusal> {
        let Some(filter) = filter else { return Ok(true) };
        serde_json::to_value(item)
            .map_err(|it| it.to_string())
            .and_then(|it| filter.holds(&it))
            .map_err(refusal)
    }

    /// Looks at all parts, so that a mistyped field is always noticed.
    fn holds(&self, item: &Value) -> Result<bool, String> {
        match self {
            Self::Any(parts) => parts.iter().try_fold(false, |any, part| Ok(part.holds(item)? || any)),
            Self::All(parts) => parts.iter().try_fold(true, |all, part| Ok(part.holds(item)? && all)),
            Self::Not(inner) => Ok(!inner.holds(item)?),
            Self::Match { path, test, is_negated } => {
                any_at(item, path, false, &|value| Ok(test.holds(value)? != *is_negated))
                    .map_err(|reason| format!("{}: {reason}", path.join(".")))
            }
        }
    }
}

fn refusal(reason: String) -> Refusal {
    Refusal::invalid(format!("?filter: {reason}"))
}

/// `is_map`: users choose the names in `value`, so a missing one is no mistake.
fn any_at(
    value: &Value,
    path: &[String],
    is_map: bool,
    holds: &dyn Fn(&Value) -> Result<bool, String>,
) -> Result<bool, String> {
    let [name, rest @ ..] = path else { return holds(value) };
    let has_map = name.ends_with("Meta") || name.ends_with("TaggedAddresses");
    match (value, value.get(name)) {
        (_, Some(inner)) => any_at(inner, rest, has_map, holds),
        (Value::Array(items), _) => {
            items.iter().try_fold(false, |any, it| Ok(any || any_at(it, path, false, holds)?))
        }
        (Value::Null, _) => holds(&Value::Null),
        (Value::Object(_), _) if is_map || OMITTED.contains(&name.as_str()) => holds(&Value::Null),
        (Value::Object(fields), _) => Err(format!(
            "no field {name:?} among {}",
            Vec::from_iter(fields.keys().map(String::as_str)).join(", ")
        )),
        (Value::Bool(_) | Value::Number(_) | Value::String(_), _) => {
            Err(format!("the value has no field {name:?}"))
        }
    }
}

impl Test {
    fn holds(&self, value: &Value) -> Result<bool, String> {
        Ok(match (self, value) {
            (Self::IsEmpty, Value::Null) => true,
            (Self::IsEmpty, Value::String(text)) => text.is_empty(),
            (Self::IsEmpty, Value::Array(items)) => items.is_empty(),
            (Self::IsEmpty, Value::Object(fields)) => fields.is_empty(),
            (Self::Equals(wanted), Value::Null) => wanted.is_empty(),
            (Self::Equals(wanted), Value::String(text)) => text == wanted,
            (Self::Equals(wanted), Value::Bool(_) | Value::Number(_)) => {
                serde_json::from_str::<Value>(wanted).map_err(|_| format!("{wanted:?} is a text"))? == *value
            }
            (Self::Contains(_) | Self::Matches(_), Value::Null) => false,
            (Self::Contains(wanted), Value::String(text)) => text.contains(wanted),
            (Self::Contains(wanted), Value::Array(items)) => items.iter().any(|item| item == wanted),
            (Self::Contains(wanted), Value::Object(fields)) => fields.contains_key(wanted),
            (Self::Matches(regex), Value::String(text)) => regex.is_match(text.as_bytes()),
            (Self::Equals(_) | Self::Matches(_), Value::Array(_) | Value::Object(_)) => {
                return Err("a list or map takes `in`, `contains` and `is empty`".to_owned());
            }
            (Self::Contains(_) | Self::IsEmpty | Self::Matches(_), Value::Bool(_) | Value::Number(_)) => {
                return Err("a number or boolean takes == and !=".to_owned());
            }
        })
    }
}

#[derive(Debug, PartialEq)]
enum Token {
    /// A keyword, a sign, a value without quotes, or names with dots.
    Bare(String),
    Quoted(String),
}

impl std::fmt::Display for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (Self::Bare(text) | Self::Quoted(text)) = self;
        write!(f, "{text:?}")
    }
}

fn tokens(text: &str) -> Result<Vec<Token>, String> {
    let (mut tokens, mut rest) = (Vec::new(), text.trim_start());
    while let Some(first) = rest.chars().next() {
        let bare = |length: usize| (Token::Bare(rest[..length].to_owned()), length);
        let is_word = |c: char| c.is_alphanumeric() || "._-/".contains(c);
        let (token, length) = match first {
            '"' => {
                let mut texts = serde_json::Deserializer::from_str(rest).into_iter::<String>();
                let quoted = texts.next().and_then(Result::ok);
                let quoted = quoted
                    .ok_or("a text lacks its closing quote, or has a backslash: use `backticks` then")?;
                (Token::Quoted(quoted), texts.byte_offset())
            }
            '`' => {
                let (quoted, _) = rest[1..].split_once('`').ok_or("a text lacks its closing backtick")?;
                (Token::Quoted(quoted.to_owned()), quoted.len() + 2)
            }
            '(' | ')' | '[' | ']' => bare(1),
            _ if rest.starts_with("==") || rest.starts_with("!=") => bare(2),
            _ if is_word(first) => bare(rest.find(|c| !is_word(c)).unwrap_or(rest.len())),
            _ => {
                return Err(format!(
                    "{first:?} is no operator; there are ==, !=, in, contains, matches and is empty"
                ));
            }
        };
        tokens.push(token);
        rest = rest[length..].trim_start();
    }
    Ok(tokens)
}

struct Parser(Peekable<std::vec::IntoIter<Token>>);

impl Parser {
    fn takes(&mut self, word: &str) -> bool {
        self.0.next_if(|token| matches!(token, Token::Bare(own) if own == word)).is_some()
    }

    fn expect(&mut self, word: &str) -> Result<(), String> {
        if self.takes(word) { Ok(()) } else { Err(self.unexpected(word)) }
    }

    fn unexpected(&mut self, expected: &str) -> String {
        let found = self.0.peek().map_or_else(|| "the end".to_owned(), ToString::to_string);
        format!("expected {expected}, found {found}")
    }

    fn any(&mut self, depth: usize) -> Result<Filter, String> {
        let mut alternatives = Vec::new();
        while alternatives.is_empty() || self.takes("or") {
            let mut parts = vec![self.one(depth)?];
            while self.takes("and") {
                parts.push(self.one(depth)?);
            }
            alternatives.push(Filter::All(parts));
        }
        Ok(Filter::Any(alternatives))
    }

    fn one(&mut self, depth: usize) -> Result<Filter, String> {
        if depth > MAX_DEPTH {
            return Err(format!("it has more than {MAX_DEPTH} levels"));
        }
        if self.takes("not") {
            return Ok(Filter::Not(self.one(depth + 1)?.into()));
        }
        if self.takes("(") {
            let inner = self.any(depth + 1)?;
            return self.expect(")").map(|()| inner);
        }
        let first = self.text()?;
        let path = self.path(&first)?;
        let mut is_negated = self.takes("not");
        let test = if self.takes("in") {
            let start = self.text()?;
            return Ok(Filter::Match { path: self.path(&start)?, test: Test::Contains(first), is_negated });
        } else if self.takes("contains") {
            Test::Contains(self.text()?)
        } else if self.takes("matches") {
            // As in Go, classes such as \w know only ASCII.
            let regex = RegexBuilder::new(&self.text()?)
                .unicode(false)
                .size_limit(MAX_REGEX)
                .dfa_size_limit(MAX_REGEX)
                .build();
            Test::Matches(regex.map_err(|error| error.to_string())?)
        } else if is_negated {
            return Err(self.unexpected("in, contains or matches"));
        } else if self.takes("is") {
            is_negated = self.takes("not");
            self.expect("empty").map(|()| Test::IsEmpty)?
        } else {
            is_negated = self.takes("!=");
            if !is_negated && !self.takes("==") {
                return Err(self.unexpected("==, !=, in, contains, matches or is"));
            }
            Test::Equals(self.text()?)
        };
        Ok(Filter::Match { path, test, is_negated })
    }

    fn text(&mut self) -> Result<String, String> {
        match self.0.next_if(
            |token| !matches!(token, Token::Bare(sign) if sign.starts_with(['(', ')', '[', ']', '=', '!'])),
        ) {
            Some(Token::Bare(text) | Token::Quoted(text)) => Ok(text),
            None => Err(self.unexpected("a field or a value")),
        }
    }

    /// `A.B`, followed by any number of `["C"]` and `.D`.
    fn path(&mut self, start: &str) -> Result<Vec<String>, String> {
        let mut path: Vec<_> = start.split('.').map(str::to_owned).collect();
        while self.takes("[") {
            path.push(self.text()?);
            self.expect("]")?;
            if let Some(Token::Bare(more)) =
                self.0.next_if(|it| matches!(it, Token::Bare(it) if it.starts_with('.')))
            {
                path.extend(more.split('.').skip(1).map(str::to_owned));
            }
        }
        Ok(path)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn selects(text: &str) -> Result<bool, String> {
        let item = json!({
            "Service": {"Service": "web", "Port": 80, "Tags": ["a", "b c"], "Meta": {"env": "prod", "a.b": "1"}},
            "Checks": [{"Status": "passing"}, {"Status": "warning"}],
        });
        Filter::parse(text)
            .and_then(|filter| Filter::selects(Some(&filter), &item))
            .map_err(|refusal| refusal.1)
    }

    #[test]
    fn expressions_select_as_in_consul() {
        for (text, expected) in [
            (r#"Service.Meta.env == prod and Service.Port != 81"#, true),
            (r#"Service.Meta["a.b"]=="1""#, true),
            (r#""b c" in Service.Tags and b not in Service.Tags"#, true),
            (r#"Service.Tags contains `a` and Service.Meta not contains env"#, false),
            (r#"Service.Meta.team == shop"#, false),
            (r#"Service.Meta.team != shop and Service.Meta.team is empty"#, true),
            (r#"Service.Tags is not empty and Service.Kind != "connect-proxy""#, true),
            (r#"Checks.Status == warning and Checks.Status != warning"#, true),
            (r#"Service.Service matches `^\w{3,20}$|é`"#, true),
            (r#"not Checks.Status == critical"#, true),
            (r#"Service.Service matches `^w\w+$` or Service.Port == 1 and Service.Port == 2"#, true),
            (r#"(Service.Service not matches "^w" or Service.Port == 80) and eb in Service.Service"#, true),
        ] {
            assert_eq!(selects(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn mistakes_are_refused_with_their_place() {
        for (text, reason) in [
            ("Service.Port == 80 or Service.Tgas contains a", "no field \"Tgas\" among Meta, Port"),
            ("Service.Port = 80", "no operator"),
            ("Service.Port == eighty", "is a text"),
            ("Service.Tags == a", "takes `in`"),
            ("Service.Port == 80 && a", "no operator"),
            ("Service.Port == 80 AND a", "expected `and` or `or`"),
            ("(Service.Port == 80", "expected ), found the end"),
            ("Service.Service == \"web", "closing quote"),
            ("Service.Service matches `(`", "unclosed group"),
            (" ", "expected a field"),
            (&"(".repeat(100), "levels"),
            (&"a".repeat(5000), "4096 bytes"),
        ] {
            assert!(selects(text).is_err_and(|it| it.contains(reason)), "{text}: {:?}", selects(text));
        }
    }
}
