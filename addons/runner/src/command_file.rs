//! A command file, and the words that it makes of a request. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::PathBuf;
use std::time::Duration;

use regex::Regex;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use sha2::{Digest as _, Sha256};
use tiphys_keeper::Leftovers;
use tiphys_model::{text, value};
use tiphys_runs::runner::Caller;
use tiphys_runs::{CommandRequest, Name, length};

use crate::providers::Policy;
use crate::providers::spec::Spec;

const KEYS: [&str; 19] = [
    "about",
    "argv",
    "parameters",
    "args",
    "readOnly",
    "approval",
    "allow",
    "timeout",
    "output",
    "redact",
    "terminal",
    "stdin",
    "leftovers",
    "user",
    "directory",
    "env",
    "envFile",
    "passEnv",
    "session",
];
/// The word that stands for the caller's arguments.
const ARGS: &str = "{args}";
const SHELLS: [&str; 6] = ["sh", "ash", "bash", "dash", "ksh", "zsh"];

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Without the parser's error, which has a snippet of the file.
    #[error("{0}")]
    Yaml(String),
    #[error("not a regular expression: {}", last_line(.0))]
    Expression(#[source] regex::Error),
    #[error("{0}")]
    Duration(String),
    #[error("at least 1s")]
    ShortTimeout,
    #[error("{} is not a size such as 64Mi or 2Gi", quoted(.0))]
    Size(String),
    #[error("{} has a null character", quoted(.0))]
    NullCharacter(String),
    #[error("{} does not match {pattern}", quoted(.value))]
    Mismatch { value: String, pattern: String },
    #[error("\"\" is empty")]
    Empty,
    #[error("{} begins with -, which needs a pattern in the file", quoted(.0))]
    LeadingDash(String),
    #[error("the default {0}")]
    Default(#[source] Box<Self>),
    #[error("parameter {name}: {source}")]
    Parameter { name: String, source: Box<Self> },
    #[error("the argument {0}")]
    Argument(#[source] Box<Self>),
    #[error("{command} has no parameter {}; it has: {known}", quoted(.name))]
    UnknownParameter { command: Name, name: String, known: String },
    #[error("{command} needs {name}=VALUE")]
    MissingParameter { command: Name, name: String },
    #[error("{0} takes no arguments after --")]
    UnexpectedArguments(Name),
}

/// A file as it is written. Its keys are [`KEYS`].
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Written {
    about: String,
    argv: Vec<String>,
    parameters: BTreeMap<String, Option<WrittenRule>>,
    args: Option<WrittenRule>,
    read_only: bool,
    approval: bool,
    allow: Vec<String>,
    timeout: Option<String>,
    output: Option<String>,
    redact: Vec<String>,
    terminal: bool,
    stdin: bool,
    leftovers: Leftovers,
    user: Option<String>,
    directory: Option<PathBuf>,
    env: BTreeMap<String, String>,
    env_file: Option<PathBuf>,
    pass_env: Vec<String>,
    session: Option<Spec>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct WrittenRule {
    pattern: Option<String>,
    default: Option<String>,
}

/// The values that a parameter, or each of the arguments, may have.
#[derive(Clone, Debug, Default)]
struct Rule {
    /// As it is written, and anchored.
    pattern: Option<(String, Regex)>,
    default: Option<String>,
}

impl Rule {
    fn new(WrittenRule { pattern, default }: WrittenRule) -> Result<Self, Error> {
        let anchored = |pattern: String| {
            // Compiled alone, too: `a)|(b` would escape the anchors.
            let anchored = Regex::new(&pattern).and_then(|_| Regex::new(&format!(r"\A(?:{pattern})\z")));
            anchored.map(|anchored| (pattern, anchored)).map_err(Error::Expression)
        };
        let rule = Self { pattern: pattern.map(anchored).transpose()?, default };
        if let (Some(_), Some(default)) = (&rule.pattern, &rule.default) {
            rule.check(default).map_err(|error| Error::Default(error.into()))?;
        }
        Ok(rule)
    }

    fn check(&self, value: &str) -> Result<(), Error> {
        match &self.pattern {
            _ if value.contains('\0') => Err(Error::NullCharacter(value.to_owned())),
            Some((_, anchored)) if anchored.is_match(value) => Ok(()),
            Some((pattern, _)) => Err(Error::Mismatch { value: value.to_owned(), pattern: pattern.clone() }),
            None if value.is_empty() => Err(Error::Empty),
            None if value.starts_with('-') => Err(Error::LeadingDash(value.to_owned())),
            None => Ok(()),
        }
    }
}

/// A command file without mistakes. It has either `argv` or `session`.
#[derive(Clone, Debug)]
pub struct CommandFile {
    pub about: String,
    argv: Vec<String>,
    parameters: BTreeMap<String, Rule>,
    args: Rule,
    pub read_only: bool,
    pub approval: bool,
    pub allow: Vec<String>,
    pub timeout: Duration,
    /// The file names its timeout.
    pub(crate) has_timeout: bool,
    /// Bytes that are kept of each stream.
    pub output: u64,
    pub redact: Vec<String>,
    pub terminal: bool,
    /// Callers may send input. With a terminal or in a session, they can anyway.
    pub(crate) stdin: bool,
    pub(crate) leftovers: Leftovers,
    pub user: Option<String>,
    pub directory: Option<PathBuf>,
    pub env: BTreeMap<String, String>,
    pub env_file: Option<PathBuf>,
    pub pass_env: Vec<String>,
    pub(crate) session: Option<Spec>,
    /// `sha256:` and the hash of the file's bytes.
    pub digest: String,
}

#[derive(Default)]
struct Mistakes(Vec<String>);

impl Mistakes {
    fn add(&mut self, key: &str, mistake: impl Display) {
        self.0.push(format!("{key}: {mistake}"));
    }

    fn take<T: Default>(&mut self, key: &str, result: Result<T, Error>) -> T {
        result.map_err(|mistake| self.add(key, mistake)).unwrap_or_default()
    }
}

impl CommandFile {
    /// # Errors
    /// All mistakes that can be told, each with its key.
    pub fn parse(bytes: &[u8]) -> Result<Self, Vec<String>> {
        let text = text::decode(bytes.to_vec()).map_err(|error| vec![error.to_string()])?;
        let keys: BTreeMap<String, IgnoredAny> = yaml(&text).map_err(|error| vec![error.to_string()])?;
        let mut mistakes = Mistakes::default();
        for key in keys.keys().filter(|key| !KEYS.contains(&key.as_str())) {
            // Without a space after the colon, the value is part of the key.
            let key = key.split([':', '=']).next().unwrap_or_default();
            mistakes.0.push(format!("unknown key {}{}", quoted(key), suggestion(key, KEYS)));
        }
        let written: Written = match yaml(&text) {
            Ok(written) => written,
            Err(error) => return Err([mistakes.0, vec![error.to_string()]].concat()),
        };
        let parameters = written.parameters.into_iter().map(|(name, rule)| {
            let rule = mistakes.take(&format!("parameters.{name}"), Rule::new(rule.unwrap_or_default()));
            (name, rule)
        });
        let file = Self {
            parameters: parameters.collect(),
            args: mistakes.take("args", Rule::new(written.args.unwrap_or_default())),
            timeout: mistakes.take("timeout", timeout(written.timeout.as_deref().unwrap_or("5m"))),
            has_timeout: written.timeout.is_some(),
            output: mistakes.take("output", size(written.output.as_deref().unwrap_or("64Mi"))),
            // A list whose entries were all removed allows no caller.
            allow: if keys.contains_key("allow") { written.allow } else { vec!["*".to_owned()] },
            about: written.about.split_whitespace().collect::<Vec<_>>().join(" "),
            argv: written.argv,
            read_only: written.read_only,
            approval: written.approval,
            redact: written.redact,
            terminal: written.terminal,
            stdin: written.stdin || written.terminal || written.session.is_some(),
            leftovers: written.leftovers,
            user: written.user,
            directory: written.directory,
            env: written.env,
            env_file: written.env_file,
            pass_env: written.pass_env,
            session: written.session,
            digest: format!("sha256:{}", hex::encode(Sha256::digest(bytes))),
        };
        file.check_argv(&mut mistakes);
        file.check_others(&mut mistakes);
        if mistakes.0.is_empty() { Ok(file) } else { Err(mistakes.0) }
    }

    fn check_argv(&self, mistakes: &mut Mistakes) {
        let program = self.argv.first().map_or("", String::as_str);
        let mistake = match (self.argv.is_empty(), self.session.is_some()) {
            (true, true) => None,
            (true, false) => Some("it is missing; write the program and its arguments, such as [uptime, -p]"),
            (false, true) => Some("a file has either argv or session"),
            _ if program.contains('{') => Some("the program cannot be a parameter"),
            _ if program.starts_with('/') => None,
            _ if program.is_empty() || program.contains(['/', ' ']) => {
                Some("the first word is the program alone: an absolute path, or a name in PATH")
            }
            _ => None,
        };
        mistakes.0.extend(mistake.map(|mistake| format!("argv: {mistake}")));
        let mut used = BTreeSet::new();
        let (mut is_in_shell, mut is_script) = (false, false);
        for word in self.argv.iter().map(String::as_str) {
            let whole = word.strip_prefix('{').and_then(|rest| rest.strip_suffix('}'));
            let names: Vec<_> = self.pieces(word).filter_map(|(_, parameter)| parameter).collect();
            if word != ARGS && word.contains(ARGS) {
                mistakes.add("argv", "{args} has to be a word of its own");
            } else if word != ARGS && names.is_empty() && whole.is_some_and(is_identifier) {
                mistakes
                    .add("argv", format!("{word} is not under parameters; for a text, add a space inside"));
            }
            for (name, rule) in names {
                used.insert(name);
                if is_script && whole != Some(name) && rule.pattern.is_none() {
                    let remedy = "give it a pattern, or pass it after the script and write \"$1\"";
                    mistakes.add("argv", format!("the shell would run {{{name}}} as code; {remedy}"));
                }
            }
            is_script = is_in_shell && word.starts_with('-') && !word.starts_with("--") && word.contains('c');
            is_in_shell |= word.rsplit('/').next().is_some_and(|name| SHELLS.contains(&name));
        }
        for name in self.parameters.keys() {
            if !is_identifier(name) || name == "args" {
                mistakes
                    .add("parameters", format!("{} cannot be a name; use a-z, 0-9, _ and -", quoted(name)));
            } else if let Some(miss) = self.argv.iter().find_map(|word| near_miss(word, name)) {
                mistakes.add("argv", format!("{miss} would not become the value alone; write {{{name}}}"));
            } else if !used.contains(name.as_str()) {
                mistakes
                    .add("parameters", format!("argv does not have {{{name}}}, which is the only spelling"));
            }
        }
        if self.args.default.is_some() || self.args.pattern.is_some() && !self.takes_args() {
            mistakes.add("args", "it takes only a pattern, for the word {args} in argv");
        }
    }

    fn check_others(&self, mistakes: &mut Mistakes) {
        for entry in self.allow.iter().filter(|entry| *entry != "*") {
            let name = entry.strip_prefix("user:").or_else(|| entry.strip_prefix("group:"));
            if name.is_none_or(|name| name.is_empty() || name.contains('*')) {
                mistakes.add("allow", format!("{} is none of *, user:NAME and group:NAME", quoted(entry)));
            }
        }
        for error in self.redact.iter().filter_map(|text| tiphys_keeper::redaction(text).err()) {
            mistakes.add("redact", Error::Expression(error));
        }
        for (key, path) in [("directory", &self.directory), ("envFile", &self.env_file)] {
            if path.as_ref().is_some_and(|path| !path.is_absolute()) {
                mistakes.add(key, "write an absolute path");
            }
        }
        let names = self.env.keys().map(|name| ("env", name));
        for (key, name) in names.chain(self.pass_env.iter().map(|name| ("passEnv", name))) {
            if !is_identifier(name) {
                // The rest may be a value.
                let name = name.split([':', '=']).next().unwrap_or_default();
                mistakes.add(key, format!("the name of the variable {} has other characters", quoted(name)));
            }
        }
    }

    /// Completes the description of a session with the runner's options, and checks it against its provider.
    pub(crate) fn under(mut self, policy: &Policy) -> Result<Self, Vec<String>> {
        let keys = [
            ("user", self.user.is_some()),
            ("directory", self.directory.is_some()),
            ("env", !self.env.is_empty()),
            ("envFile", self.env_file.is_some()),
            ("passEnv", !self.pass_env.is_empty()),
            ("leftovers: keep", self.leftovers == Leftovers::Keep),
        ];
        let keys: Vec<_> = keys.into_iter().filter_map(|(key, is_given)| is_given.then_some(key)).collect();
        self.session.as_mut().map_or(Ok(()), |spec| policy.apply(spec, &keys)).map(|()| self)
    }

    /// `None` for a session.
    pub(crate) fn program(&self) -> Option<&str> {
        self.argv.first().map(String::as_str)
    }

    pub fn parameter_names(&self) -> Vec<String> {
        self.parameters.keys().cloned().collect()
    }

    /// Returns a mistake for each name in braces that is one typing error away from a parameter, such as `--since={sinse}`. A runner
    /// passes such a name on as text, and still serves the command.
    pub fn misspelt_parameters(&self) -> Vec<String> {
        let mut mistakes = Vec::new();
        for piece in self.argv.iter().flat_map(|word| word.split_inclusive('}')) {
            let Some((before, name)) = piece.strip_suffix('}').and_then(|open| open.rsplit_once('{')) else {
                continue;
            };
            // These characters begin the variables of shells, of templates and of curl.
            let is_foreign = before.ends_with(['$', '{', '%']);
            if is_foreign || !is_identifier(name) || name == "args" || self.parameters.contains_key(name) {
                continue;
            }
            if let Some(meant) = self.parameters.keys().find(|known| is_typo(name, known)) {
                mistakes.push(format!(
                    "argv: {{{name}}} is not under parameters, and would stay text; write {{{meant}}}, or rename that parameter"
                ));
            }
        }
        mistakes
    }

    fn takes_args(&self) -> bool {
        self.argv.iter().any(|word| word == ARGS)
    }

    /// Splits a word into texts and parameters. Braces around anything but the name of a parameter are text.
    fn pieces<'a>(&'a self, word: &'a str) -> impl Iterator<Item = (&'a str, Option<(&'a str, &'a Rule)>)> {
        word.split_inclusive('}').map(|piece| {
            let found = piece.strip_suffix('}').and_then(|open| open.rsplit_once('{'));
            let found = found.and_then(|(text, name)| Some((text, Some((name, self.parameters.get(name)?)))));
            found.unwrap_or((piece, None))
        })
    }

    /// The program and its arguments for `order`. The caller's text is inserted once, and never splits a word.
    pub fn argv(&self, order: &CommandRequest) -> Result<Vec<String>, Error> {
        for (name, value) in &order.parameters {
            let Some(rule) = self.parameters.get(name) else {
                let known = text::joined(self.parameters.keys(), "none");
                return Err(Error::UnknownParameter {
                    command: order.command.clone(),
                    name: name.clone(),
                    known,
                });
            };
            rule.check(value)
                .map_err(|error| Error::Parameter { name: name.clone(), source: error.into() })?;
        }
        for word in &order.args {
            if !self.takes_args() {
                return Err(Error::UnexpectedArguments(order.command.clone()));
            }
            self.args.check(word).map_err(|error| Error::Argument(error.into()))?;
        }
        let mut argv = Vec::new();
        for word in &self.argv {
            if word == ARGS {
                argv.extend_from_slice(&order.args);
                continue;
            }
            let mut filled = String::new();
            for (text, parameter) in self.pieces(word) {
                filled.push_str(text);
                if let Some((name, rule)) = parameter {
                    let value = order.parameters.get(name).or(rule.default.as_ref());
                    let missing =
                        || Error::MissingParameter { command: order.command.clone(), name: name.to_owned() };
                    filled.push_str(value.ok_or_else(missing)?);
                }
            }
            argv.push(filled);
        }
        Ok(argv)
    }
}

/// The spelling of a parameter in shells and templates, if `word` has it. `${name}` would leave its `$` before the value.
fn near_miss(word: &str, name: &str) -> Option<String> {
    let spellings = [("${{", "}}"), ("${", "}"), ("{{", "}}"), ("{{ ", " }}")];
    spellings.into_iter().map(|(open, close)| format!("{open}{name}{close}")).find(|miss| word.contains(miss))
}

/// True if `given` differs from the name of a parameter only in case, or by one wrong, missing, surplus or swapped character. Names
/// of one or two characters resemble too many others.
fn is_typo(given: &str, name: &str) -> bool {
    name.len() > 2 && strsim::osa_distance(&given.to_ascii_lowercase(), &name.to_ascii_lowercase()) <= 1
}

/// True if one of the entries of `allow` names the caller.
pub(crate) fn allows(allow: &[String], caller: &Caller) -> bool {
    allow.iter().any(|entry| match entry.split_once(':') {
        Some(("user", user)) => user == caller.user,
        Some(("group", group)) => caller.groups.iter().any(|own| own == group),
        _ => entry == "*",
    })
}

fn yaml<T: DeserializeOwned>(text: &str) -> Result<T, Error> {
    let explain = |error: serde_saphyr::Error| {
        // A snippet could show secrets under `env`.
        let message = error.without_snippet().to_string();
        if message.contains("from_str_multiple") {
            return "it has several documents; write one command into each file".to_owned();
        }
        // The parser's advice is for programmers.
        let message = message.split(", set DuplicateKeyPolicy").next().unwrap_or_default();
        let message =
            message.replace("cannot deserialize null into string; use Option<String>", "a value is missing");
        let message = message.replace("expected mapping start", "expected `key: value`");
        match message.replace("expected sequence start", "expected a list such as [a, b]") {
            message if message.contains("expected string") || message.contains("alias") => {
                format!("{message}; a text that begins with {{, [ or * needs quotes")
            }
            message => message,
        }
    };
    serde_saphyr::from_str(text).map_err(explain).map_err(Error::Yaml)
}

/// Reads the longest time of a command.
pub fn timeout(text: &str) -> Result<Duration, Error> {
    Some(length(text).map_err(Error::Duration)?)
        .filter(|length| length.as_secs() > 0)
        .ok_or(Error::ShortTimeout)
}

/// Reads a limit in bytes.
pub fn size(text: &str) -> Result<u64, Error> {
    value::size(text).map_err(|_| Error::Size(text.to_owned()))
}

pub(crate) fn is_identifier(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-'))
}

fn last_line(error: &regex::Error) -> String {
    error.to_string().lines().last().unwrap_or_default().trim_start_matches("error: ").to_owned()
}

/// Outcomes of thousands of agents share one ConfigMap, so messages have only the beginning of a text.
fn quoted(text: &str) -> String {
    format!("{:?}", text.chars().take(40).collect::<String>())
}

/// `; did you mean …?` with the nearest of `known`, or an empty text.
pub(crate) fn suggestion<'a>(given: &str, known: impl IntoIterator<Item = &'a str>) -> String {
    let plain = |text: &str| text.to_ascii_lowercase().replace(['-', '_'], "");
    let rated = known.into_iter().map(|name| (strsim::jaro_winkler(&plain(name), &plain(given)), name));
    let nearest =
        rated.filter(|(likeness, _)| *likeness > 0.8).max_by(|left, right| left.0.total_cmp(&right.0));
    nearest.map(|(_, name)| format!("; did you mean {name}?")).unwrap_or_default()
}
