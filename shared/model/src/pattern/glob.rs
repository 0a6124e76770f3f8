//! Matches globs straight from their text. The globs of AppProjects are compared with every agent, so compiling one would cost
//! far more than the comparison.
//!
//! The matcher reads a glob once from left to right, and keeps each rest of the text that the glob so far can leave over. It
//! never backtracks, so no glob takes exponential time.

use std::cmp::Reverse;
use std::ops::RangeInclusive;

/// A glob whose braces are nested deeper than this is invalid, because each level takes memory.
const MAX_DEPTH: usize = 250;

/// Whether `*` and `?` in a glob can match a slash. `**` always can.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Wildcards {
    MatchSlashes,
    StopAtSlashes,
}

impl Wildcards {
    fn accepts(self, c: char) -> bool {
        self == Self::MatchSlashes || c != '/'
    }
}

/// One element of a glob.
enum Token<'a> {
    Literal(char),
    /// `?`, which matches one character.
    AnyCharacter,
    /// `*` or `**`, which match any number of characters.
    AnyText(Wildcards),
    Class(Class<'a>),
    /// `{`, which begins the first of several alternatives.
    Open,
    /// A comma between two alternatives.
    Or,
    Close,
    /// A mistake, such as a bracket that is not closed. No token follows it.
    Invalid,
}

/// A set of characters, such as `[a-z]` or `[!0-9]`.
struct Class<'a> {
    /// The text between the brackets, without the sign of negation.
    members: &'a str,
    is_negated: bool,
}

impl Class<'_> {
    /// Returns the members. A single character is a range that begins and ends with it.
    fn ranges(&self) -> impl Iterator<Item = RangeInclusive<char>> {
        let mut members = self.members.chars();
        std::iter::from_fn(move || {
            let first = members.next()?;
            let mut ahead = members.clone();
            if ahead.next() == Some('-')
                && let Some(last) = ahead.next()
            {
                members = ahead;
                return Some(first..=last);
            }
            Some(first..=first)
        })
    }

    fn contains(&self, c: char) -> bool {
        self.ranges().any(|range| range.contains(&c)) != self.is_negated
    }
}

/// Splits a glob into tokens.
struct Tokens<'a> {
    /// The part of the glob that has not been read yet.
    rest: &'a str,
    wildcards: Wildcards,
    /// The number of braces that are open.
    depth: usize,
}

impl<'a> Tokens<'a> {
    fn new(glob: &'a str, wildcards: Wildcards) -> Self {
        Self { rest: glob, wildcards, depth: 0 }
    }

    fn take_char(&mut self) -> Option<char> {
        let mut chars = self.rest.chars();
        let first = chars.next()?;
        self.rest = chars.as_str();
        Some(first)
    }

    /// Takes the next character if it is one of `wanted`, and returns true if it did.
    fn take_one_of(&mut self, wanted: &[char]) -> bool {
        let Some(rest) = self.rest.strip_prefix(wanted) else { return false };
        self.rest = rest;
        true
    }

    /// Reads a class after its opening bracket. Returns `None` if it is not closed, or has a range that runs backwards.
    fn take_class(&mut self) -> Option<Class<'a>> {
        let is_negated = self.take_one_of(&['!', '^']);
        let rest = self.rest;
        // As the first member, a closing bracket stands for itself.
        let (end, _) = rest.char_indices().skip(1).find(|(_, c)| *c == ']')?;
        self.rest = &rest[end + 1..];
        let class = Class { members: &rest[..end], is_negated };
        let runs_backwards = class.ranges().any(|range| range.is_empty());
        (!runs_backwards).then_some(class)
    }

    /// Reads the next token. Returns `None` if the glob has a mistake here, or ends.
    fn take_token(&mut self) -> Option<Token<'a>> {
        let token = match self.take_char()? {
            '*' => {
                let is_double = self.take_one_of(&['*']);
                Token::AnyText(if is_double { Wildcards::MatchSlashes } else { self.wildcards })
            }
            '?' => Token::AnyCharacter,
            '[' => Token::Class(self.take_class()?),
            '{' if self.depth == MAX_DEPTH => return None,
            '{' => {
                self.depth += 1;
                Token::Open
            }
            ',' if self.depth > 0 => Token::Or,
            '}' if self.depth > 0 => {
                self.depth -= 1;
                Token::Close
            }
            '\\' => Token::Literal(self.take_char()?),
            other => Token::Literal(other),
        };
        Some(token)
    }
}

impl<'a> Iterator for Tokens<'a> {
    type Item = Token<'a>;

    fn next(&mut self) -> Option<Token<'a>> {
        if self.rest.is_empty() && self.depth == 0 {
            return None;
        }
        let Some(token) = self.take_token() else {
            self.rest = "";
            self.depth = 0;
            return Some(Token::Invalid);
        };
        Some(token)
    }
}

/// The state of the matcher within a pair of braces.
struct Alternatives<'a> {
    /// The rests of the text at the opening brace, from which each alternative starts.
    before: Vec<&'a str>,
    /// The rests that the finished alternatives have left over.
    after: Vec<&'a str>,
}

impl<'a> Alternatives<'a> {
    fn add(&mut self, rests: Vec<&'a str>) {
        self.after.extend(rests);
        self.after.sort_unstable_by_key(|rest| Reverse(rest.len()));
        self.after.dedup_by_key(|rest| rest.len());
    }
}

/// Returns false if a bracket or a brace is not closed, a range runs backwards, or a backslash escapes nothing.
pub(super) fn is_valid(glob: &str) -> bool {
    !Tokens::new(glob, Wildcards::MatchSlashes).any(|token| matches!(token, Token::Invalid))
}

/// Returns true if all of `text` matches `glob`. An invalid glob matches nothing.
pub(super) fn matches(glob: &str, text: &str, wildcards: Wildcards) -> bool {
    // The rests are distinct, and the longest comes first.
    let mut rests = vec![text];
    let mut open: Vec<Alternatives<'_>> = Vec::new();
    for token in Tokens::new(glob, wildcards) {
        match token {
            Token::Literal(literal) => skip_character(&mut rests, |c| c == literal),
            Token::AnyCharacter => skip_character(&mut rests, |c| wildcards.accepts(c)),
            Token::Class(class) => skip_character(&mut rests, |c| class.contains(c)),
            Token::AnyText(wildcards) => rests = skip_any_text(&rests, wildcards),
            Token::Open => open.push(Alternatives { before: rests.clone(), after: Vec::new() }),
            Token::Or => {
                let Some(alternatives) = open.last_mut() else { return false };
                alternatives.add(rests);
                rests = alternatives.before.clone();
            }
            Token::Close => {
                let Some(mut alternatives) = open.pop() else { return false };
                alternatives.add(rests);
                rests = alternatives.after;
            }
            Token::Invalid => return false,
        }
        if rests.is_empty() && open.is_empty() {
            return false;
        }
    }
    rests.last().is_some_and(|shortest| shortest.is_empty())
}

/// Removes the first character of each rest, and drops the rests that do not begin with one that is accepted.
fn skip_character(rests: &mut Vec<&str>, accepts: impl Fn(char) -> bool) {
    rests.retain_mut(|rest| {
        let Some(shorter) = rest.strip_prefix(&accepts) else { return false };
        *rest = shorter;
        true
    });
}

/// Returns the rests that a star can leave over of these.
fn skip_any_text<'a>(rests: &[&'a str], wildcards: Wildcards) -> Vec<&'a str> {
    let mut found: Vec<&str> = Vec::new();
    for &rest in rests {
        // The star has passed this rest on its way from a longer one.
        if found.last().is_some_and(|last| last.len() <= rest.len()) {
            continue;
        }
        found.push(rest);
        let skipped = rest.char_indices().take_while(|(_, c)| wildcards.accepts(*c));
        found.extend(skipped.map(|(at, c)| &rest[at + c.len_utf8()..]));
    }
    found
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use regex::Regex;

    use super::Wildcards::{MatchSlashes, StopAtSlashes};
    use super::*;

    /// Parts of globs, each with its regular expression. A dot stands for a character that a wildcard accepts.
    const PARTS: [(&str, &str); 14] = [
        ("a", "a"),
        ("b", "b"),
        ("ä", "ä"),
        ("/", "/"),
        ("?", "."),
        ("*a", ".*a"),
        ("*/", ".*/"),
        ("*?", ".*."),
        ("**b", "[^x]*b"),
        ("[!a]", "[^a]"),
        ("[a-b]", "[a-b]"),
        ("{a,b*}", "(?:a|b.*)"),
        ("{*,ab,}", "(?:.*|ab|)"),
        ("{a{b,/},?}", "(?:a(?:b|/)|.)"),
    ];

    #[test]
    fn special_characters_stand_for_themselves_where_they_can() {
        for (glob, yes, no) in [
            ("a,b}", "a,b}", "a"),
            ("\\*", "*", "a"),
            ("{a\\,b,c}", "a,b", "a"),
            ("[]a]", "]", "b"),
            ("[!]]", "a", "]"),
            ("[^a]", "^", "a"),
            ("[a-]", "-", "b"),
            ("[-a]", "-", "b"),
            ("[*\\]", "\\", "a"),
            ("{[,],a}", ",", "["),
        ] {
            assert!(matches(glob, yes, MatchSlashes), "{glob} against {yes}");
            assert!(!matches(glob, no, MatchSlashes), "{glob} against {no}");
        }
    }

    #[test]
    fn invalid_glob_matches_nothing() {
        let too_deep = format!("{}a{}", "{".repeat(MAX_DEPTH + 1), "}".repeat(MAX_DEPTH + 1));
        for glob in ["[a", "a[]", "{a", "{a,[b}", "{a,[z-b]}", "a\\", too_deep.as_str()] {
            assert!(!is_valid(glob), "{glob}");
            assert!(!matches(glob, "a", MatchSlashes), "{glob}");
        }
    }

    #[test]
    fn glob_with_many_choices_is_matched_without_backtracking() {
        let glob = "{*a,a*}".repeat(50);
        assert!(matches(&glob, &"a".repeat(100), MatchSlashes));
        assert!(!matches(&format!("{glob}b"), &"a".repeat(100), MatchSlashes));
    }

    proptest! {
        #[test]
        fn glob_matches_the_same_as_a_regular_expression(
            parts in prop::collection::vec(0..PARTS.len(), 0..4),
            texts in prop::collection::vec("[abä/]{0,5}", 20),
        ) {
            let glob: String = parts.iter().map(|part| PARTS[*part].0).collect();
            let expression: String = parts.iter().map(|part| PARTS[*part].1).collect();
            prop_assert!(is_valid(&glob));
            for (wildcards, any) in [(MatchSlashes, "[^x]"), (StopAtSlashes, "[^/]")] {
                let regex = Regex::new(&format!("^{}$", expression.replace('.', any))).unwrap();
                for text in &texts {
                    prop_assert_eq!(matches(&glob, text, wildcards), regex.is_match(text), "{} against {}", glob, text);
                }
            }
        }
    }
}
