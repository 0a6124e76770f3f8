//! Loads options from four layers: defaults < file < environment < flags.

use std::any::TypeId;
use std::error::Error as _;
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::path::{Path, PathBuf};

use clap::builder::ValueParser;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, ArgMatches, Args, Command, parser::ValueSource};
use serde_json::{Map, Value};

use super::value::{self, InvalidValue};
use super::{Problem, Problems};
use crate::text;

/// The flag that names the file of options. Flatten it into the options of a command.
#[derive(Debug, Clone, Default, Args)]
pub struct ConfigFile {
    /// Read options from a YAML or JSON file
    ///
    /// Each key is the long name of a flag without the dashes. Environment variables and flags override the file. An
    /// unknown key is an error.
    #[arg(long = CONFIG, env = "TIPHYS_CONFIG", value_name = "FILE")]
    #[arg(help_heading = "Configuration")]
    pub config: Option<PathBuf>,
}

const CONFIG: &str = "config";

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    Default,
    File(PathBuf),
    /// Name of the variable.
    Environment(String),
    Flag,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File(path) => write!(f, "{}", path.display()),
            Self::Environment(name) => write!(f, "${name}"),
            Self::Flag => f.write_str("flag"),
        }
    }
}

/// The effective value of one option.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setting {
    /// Long name of the flag.
    pub key: String,
    /// `***` for a secret.
    pub value: String,
    pub origin: Origin,
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={} ({})", self.key, self.value, self.origin)
    }
}

#[derive(Debug, Clone)]
pub struct Loaded<S> {
    /// Result of the `check` that was passed to [`load`].
    pub value: S,
    pub settings: Vec<Setting>,
}

/// Looks up an environment variable.
type Environment<'a> = &'a dyn Fn(&str) -> Option<OsString>;

/// Of a file.
type Entries = Map<String, Value>;

/// The values of an option in one layer.
type LayerValues = (Origin, Vec<OsString>);

/// Lets boolean options be written as in Go, `--x` and `--x=false`, and lets the last of repeated flags win.
///
/// Call it before a command is shown or parsed.
pub fn prepare(command: Command) -> Command {
    command
        .mut_args(|arg| {
            let is_single = matches!(arg.get_action(), ArgAction::Set | ArgAction::SetTrue);
            let id = arg.get_id().clone();
            let arg = if is_single && arg.get_long().is_some() { arg.overrides_with(id) } else { arg };
            if !(matches!(arg.get_action(), ArgAction::Set) && is_boolean(&arg)) {
                return arg;
            }
            arg.num_args(0..=1)
                .require_equals(true)
                .default_missing_value("true")
                .value_parser(value::boolean)
                .value_name("BOOL")
                .hide_possible_values(true)
        })
        .mut_subcommands(prepare)
}

/// Joins `--x false` to `--x=false` where `x` is a boolean option of the command or of a subcommand.
pub fn join_booleans(command: &Command, arguments: &[OsString]) -> Vec<OsString> {
    fn is_boolean(command: &Command, long: &str) -> bool {
        command.get_arguments().any(|arg| arg.is_require_equals_set() && arg.get_long() == Some(long))
            || command.get_subcommands().any(|command| is_boolean(command, long))
    }
    let mut joined: Vec<OsString> = Vec::with_capacity(arguments.len());
    for argument in arguments {
        let long = joined.last().and_then(|last| last.to_str()?.strip_prefix("--"));
        match (long, argument.to_str()) {
            (Some(long), Some(value @ ("true" | "false"))) if is_boolean(command, long) => {
                let last = format!("--{long}={value}");
                joined.pop();
                joined.push(last.into());
            }
            _ => joined.push(argument.clone()),
        }
    }
    joined
}

/// Accepts any text as a value and requires no option. Parsing then fails only on unknown flags; [`load`] reports all
/// other mistakes together.
pub fn lenient(command: Command) -> Command {
    command
        .mut_args(|arg| {
            let arg = arg.required(false).env(None);
            if arg.get_action().takes_values() { arg.value_parser(ValueParser::os_string()) } else { arg }
        })
        .mut_subcommands(lenient)
}

/// Reads the options `T` of `command` from all layers and passes them to `check`.
///
/// `command` is the (sub)command that takes `T`, after [`prepare`]. `given` are its flags, parsed with [`lenient`].
/// `environment` looks up a variable. An empty variable counts as not set, because manifests set variables from config
/// maps with empty entries. An empty flag or file entry selects the default.
///
/// # Errors
/// The mistakes in all layers, together with those that `check` reports.
pub fn load<T: Args, S>(
    command: &Command,
    given: &ArgMatches,
    environment: Environment<'_>,
    check: impl FnOnce(T) -> Result<S, Problems>,
) -> Result<Loaded<S>, Problems> {
    load_translated(command, given, environment, &Ok, check)
}

/// As [`load`], for a command whose file may have another form. `translate` gives its entries the names of flags.
///
/// # Errors
/// Also those of `translate`.
pub fn load_translated<T: Args, S>(
    command: &Command,
    given: &ArgMatches,
    environment: Environment<'_>,
    translate: &dyn Fn(Entries) -> Result<Entries, Problem>,
    check: impl FnOnce(T) -> Result<S, Problems>,
) -> Result<Loaded<S>, Problems> {
    let options: Vec<(&str, &Arg)> =
        command.get_arguments().filter_map(|arg| Some((arg.get_long()?, arg))).collect();
    // The only copy of the descriptions: pages that the allocator has used once stay with the process.
    let mut strict = Command::new(command.get_name().to_owned())
        .no_binary_name(true)
        .groups(command.get_groups().cloned())
        .args(command.get_arguments().map(|arg| without_switch(arg).env(None)));
    let mut problems = Problems::default();

    let file = match config_path(given, environment, &options) {
        Some(path) => {
            problems.ok_or_record(read_file(&path).and_then(translate)).map(|entries| (path, entries))
        }
        None => None,
    };
    let is_complete = problems.is_empty();
    if let Some((path, entries)) = &file {
        let keys: Vec<&str> = options.iter().map(|(long, _)| *long).filter(|key| *key != CONFIG).collect();
        for key in entries.keys().filter(|key| !keys.contains(&key.as_str())) {
            problems.0.push(unknown_key(path, key, &keys));
        }
    }

    let mut arguments: Vec<OsString> = Vec::new();
    let mut settings = Vec::new();
    let mut rejected = Vec::new();
    for (long, arg) in options {
        let arg = &without_switch(arg);
        let chosen =
            from_command_line(arg, given).or_else(|| from_environment(arg, environment)).or_else(|| {
                let (path, entries) = file.as_ref()?;
                from_file(arg, long, path, entries.get(long)?, &mut problems)
            });
        let (origin, values) = chosen.unwrap_or((Origin::Default, Vec::new()));
        let mut good = Vec::new();
        for value in values {
            match check_value(&mut strict, arg, long, &value) {
                Ok(()) => good.push(value),
                Err(problem) => {
                    problems.0.push(with_location(problem, long, &origin));
                    rejected.push(format!("--{long}"));
                }
            }
        }
        settings.push(setting(arg, long, &good, origin));
        arguments.extend(good.iter().map(|value| join(long, value)));
    }
    // Arguments without a flag come from the command line only.
    let positional = command.get_positionals().filter_map(|arg| from_command_line(arg, given));
    arguments.extend(positional.flat_map(|(_, values)| values));

    // Parse the valid values of all layers as one command line: this finds missing required options.
    let loaded = strict
        .try_get_matches_from(arguments)
        .and_then(|matches| T::from_arg_matches(&matches))
        .map_err(|error| Problems(from_clap(&error, &rejected).into_iter().collect()))
        .and_then(check);
    match loaded {
        Ok(value) if problems.is_empty() => return Ok(Loaded { value, settings }),
        Err(more) if is_complete => problems.0.extend(more.0),
        // A file that cannot be read may set the options that are missing.
        Ok(_) | Err(_) => {}
    }
    for problem in &mut problems.0 {
        problem.message = without_credentials(&problem.message);
    }
    Err(problems)
}

/// Here, a switch is a boolean like any other.
fn without_switch(arg: &Arg) -> Arg {
    match arg.get_action() {
        ArgAction::SetTrue => {
            arg.clone().action(ArgAction::Set).num_args(1).default_value("false").value_parser(value::boolean)
        }
        _ => arg.clone(),
    }
}

fn is_text(arg: &Arg) -> bool {
    let kind = arg.get_value_parser().type_id();
    kind == TypeId::of::<String>() || kind == TypeId::of::<PathBuf>() || kind == TypeId::of::<OsString>()
}

fn is_boolean(arg: &Arg) -> bool {
    arg.get_value_parser().type_id() == TypeId::of::<bool>()
}

fn config_path(
    given: &ArgMatches,
    environment: Environment<'_>,
    options: &[(&str, &Arg)],
) -> Option<PathBuf> {
    let (_, arg) = options.iter().find(|(long, _)| *long == CONFIG)?;
    let (_, values) = from_command_line(arg, given).or_else(|| from_environment(arg, environment))?;
    values.into_iter().next().map(PathBuf::from)
}

/// Values from the command line. The list is empty for `--x=`, which selects the default.
fn from_command_line(arg: &Arg, given: &ArgMatches) -> Option<LayerValues> {
    let id = arg.get_id().as_str();
    if !given.try_contains_id(id).unwrap_or(false) || given.value_source(id) != Some(ValueSource::CommandLine)
    {
        return None;
    }
    let values = given.get_raw(id)?.filter(|value| !value.is_empty()).map(OsStr::to_owned).collect();
    Some((Origin::Flag, values))
}

fn from_environment(arg: &Arg, environment: Environment<'_>) -> Option<LayerValues> {
    let name = arg.get_env()?.to_str()?;
    let value = environment(name)?;
    let values = match value.to_str() {
        // Files with variables may have Windows' line ends.
        Some(text) => split(arg, text.strip_suffix('\r').unwrap_or(text)),
        None => vec![value],
    };
    (!values.is_empty()).then(|| (Origin::Environment(name.to_owned()), values))
}

/// Values from the file. A value of the wrong type is added to `problems`, and the option keeps its default.
fn from_file(
    arg: &Arg,
    long: &str,
    path: &Path,
    value: &Value,
    problems: &mut Problems,
) -> Option<LayerValues> {
    let origin = Origin::File(path.to_owned());
    let many = matches!(arg.get_action(), ArgAction::Append);
    let values = match value {
        Value::Array(items) if many => items.iter().map(|item| scalar(arg, item)).collect(),
        Value::Array(_) => Err(InvalidValue::new("expected one value, found a list", "write one value")),
        Value::String(text) if many => Ok(split(arg, text)),
        single => scalar(arg, single).map(|value| vec![value]),
    };
    let values = values.map_err(|invalid| with_location(hide_secret(arg, invalid), long, &origin));
    let values: Option<Vec<OsString>> = problems.ok_or_record(values);
    Some((origin, values?.into_iter().filter(|value| !value.is_empty()).collect()))
}

/// Splits a text if the option takes a list. Leaves out empty values.
fn split(arg: &Arg, text: &str) -> Vec<OsString> {
    let parts: Vec<&str> = match arg.get_value_delimiter() {
        Some(delimiter) => text.split(delimiter).map(str::trim).collect(),
        None => vec![text],
    };
    parts.into_iter().filter(|part| !part.is_empty()).map(OsString::from).collect()
}

fn scalar(arg: &Arg, value: &Value) -> Result<OsString, InvalidValue> {
    match value {
        Value::String(text) => Ok(text.into()),
        Value::Bool(value) if is_boolean(arg) => Ok(value.to_string().into()),
        Value::Bool(value) => Err(InvalidValue::new(
            format!("expected a text or a number, found {value}"),
            "put a text in quotes",
        )),
        // A whole number with leading zeros is read as a fraction.
        Value::Number(number) if !is_text(arg) => Ok(number.to_string().trim_end_matches(".0").into()),
        Value::Number(number) => {
            Err(InvalidValue::new(format!("expected a text, found the number {number}"), "put it in quotes"))
        }
        Value::Null => Ok(OsString::new()),
        Value::Array(_) => Err(InvalidValue::new("a list cannot contain a list", "write a plain list")),
        Value::Object(_) => {
            Err(InvalidValue::new("expected a value, found a mapping", "write flat keys, one per flag"))
        }
    }
}

fn read_file(path: &Path) -> Result<Entries, Problem> {
    let problem =
        |what: String, remedy| Problem::new(format!("configuration file {} {what}", path.display()), remedy);
    let text = text::read(path).map_err(|error| {
        let remedy = match error.kind() {
            std::io::ErrorKind::InvalidData => "save it as UTF-8",
            _ => "check the path given with --config or $TIPHYS_CONFIG, and its permissions",
        };
        problem(format!("cannot be read: {error}"), remedy)
    })?;
    let strict = serde_saphyr::options! { strict_booleans: true };
    match serde_saphyr::from_str_with_options(&text, strict) {
        Ok(Value::Object(entries)) => Ok(entries),
        Ok(Value::Null) => Ok(Map::new()),
        Ok(_) => Err(problem(
            "is not a mapping".to_owned(),
            "write one key: value per line, where each key is the long name of a flag",
        )),
        Err(error) => {
            let (why, remedy) = describe_yaml_error(&text, &error.without_snippet().to_string());
            Err(problem(format!("is not valid YAML or JSON: {why}"), remedy))
        }
    }
}

/// Rewrites two parser messages for users: the original ones speak of parser options and of YAML anchors. The result
/// quotes no values, because they can be secret.
fn describe_yaml_error<'a>(text: &'a str, error: &str) -> (String, &'static str) {
    if let Some((before, _)) = error.split_once(", set DuplicateKeyPolicy") {
        return (before.to_owned(), "write each key once");
    }
    if error.contains("from_str_multiple") {
        return ("it has several documents".to_owned(), "write one document, without lines of ---");
    }
    let star = |line: &'a str| line.split_once(':').filter(|(_, value)| value.trim_start().starts_with('*'));
    match text.lines().find_map(star) {
        Some((key, _)) => {
            (format!("{}: a text cannot begin with an asterisk", key.trim()), "put it in quotes: '*'")
        }
        None => (error.to_owned(), "correct the file at this position"),
    }
}

fn unknown_key(path: &Path, key: &str, known: &[&str]) -> Problem {
    // Without a space after the colon, the value is part of the key.
    let key = key.split([':', '=']).next().unwrap_or_default();
    // Snake case and camel case are common mistakes: ignore the difference.
    let plain = |text: &str| text.to_ascii_lowercase().replace(['-', '_'], "");
    let nearest = known
        .iter()
        .map(|candidate| (strsim::jaro_winkler(&plain(candidate), &plain(key)), candidate))
        .max_by(|left, right| left.0.total_cmp(&right.0))
        .filter(|(likeness, _)| *likeness > 0.8);
    Problem::new(
        format!("{}: unknown key {key:?}", path.display()),
        match nearest {
            Some((_, candidate)) => format!("did you mean {candidate:?}?"),
            None => "use the long name of a flag without its dashes; --help lists them".to_owned(),
        },
    )
}

/// Checks one value with the parser of its option.
fn check_value(command: &mut Command, arg: &Arg, long: &str, value: &OsStr) -> Result<(), InvalidValue> {
    let Err(error) = command.try_get_matches_from_mut([join(long, value)]) else { return Ok(()) };
    match error.kind() {
        ErrorKind::ValueValidation | ErrorKind::InvalidValue | ErrorKind::InvalidUtf8 => {
            let inner = error.source().and_then(|source| source.downcast_ref::<InvalidValue>());
            Err(hide_secret(arg, inner.cloned().unwrap_or_else(|| from_value_parser(arg, &error, value))))
        }
        // Other errors concern missing or conflicting options, not this value.
        _ => Ok(()),
    }
}

/// Replaces a message that may quote the value of a secret option.
fn hide_secret(arg: &Arg, invalid: InvalidValue) -> InvalidValue {
    let message = if is_secret(arg) { "the value has the wrong form".to_owned() } else { invalid.message };
    InvalidValue { message, ..invalid }
}

/// Replaces what stands between `//` and `@` in quoted addresses.
pub fn without_credentials(text: &str) -> String {
    let mut parts = text.split("//");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |before, part| {
        let end = part.find(|c: char| c.is_whitespace() || c == '"').unwrap_or(part.len());
        let (hidden, at) = part[..end].rfind('@').map_or(("", 0), |at| ("***", at));
        before + "//" + hidden + &part[at..]
    })
}

fn is_secret(arg: &Arg) -> bool {
    arg.is_hide_env_values_set()
}

/// Converts an error of one of clap's own value parsers.
fn from_value_parser(arg: &Arg, error: &clap::Error, value: &OsStr) -> InvalidValue {
    let value = value.to_string_lossy();
    let kind = arg.get_value_parser().type_id();
    for (number, name) in
        [(TypeId::of::<u16>(), "a whole number up to 65535"), (TypeId::of::<u32>(), "a whole number")]
    {
        if kind == number && value.parse::<u128>().is_err() {
            return InvalidValue::new(format!("{value:?} is not a number"), format!("write {name}"));
        }
    }
    if let Some(ContextValue::Strings(valid)) = error.get(ContextKind::ValidValue) {
        return InvalidValue::new(
            format!("{value:?} is not a valid value"),
            format!("use one of {}", valid.join(", ")),
        );
    }
    let reason = error.source().map(|reason| format!(": {reason}")).unwrap_or_default();
    InvalidValue::new(format!("{value:?} is not valid{reason}"), "see --help for valid values")
}

fn with_location(invalid: InvalidValue, long: &str, origin: &Origin) -> Problem {
    let place = match origin {
        Origin::Default | Origin::Flag => format!("--{long}"),
        Origin::Environment(name) => format!("${name}"),
        Origin::File(path) => format!("{}: {long}", path.display()),
    };
    Problem::new(format!("{place}: {}", invalid.message), invalid.remedy)
}

/// Converts an error of clap. Options whose value was `rejected` are not reported as missing too.
fn from_clap(error: &clap::Error, rejected: &[String]) -> Option<Problem> {
    const REMEDY: &str = "see --help for the options and their values";
    if error.kind() == ErrorKind::MissingRequiredArgument
        && let Some(ContextValue::Strings(missing)) = error.get(ContextKind::InvalidArg)
    {
        // clap lists them as `--name <TEXT>`.
        let is_rejected = |arg: &&String| {
            arg.split([' ', '=']).next().is_some_and(|it| rejected.iter().any(|name| name == it))
        };
        let missing: Vec<&str> = missing.iter().filter(|arg| !is_rejected(arg)).map(String::as_str).collect();
        let what = format!("the following required arguments were not provided: {}", missing.join(", "));
        return (!missing.is_empty()).then(|| Problem::new(what, REMEDY));
    }
    let text = error.to_string();
    let what: Vec<&str> = text
        .lines()
        .take_while(|line| !line.starts_with("Usage:") && !line.starts_with("For more"))
        .map(str::trim)
        .filter(|line| !line.is_empty())
        .collect();
    Some(Problem::new(what.join(" ").trim_start_matches("error: "), REMEDY))
}

fn setting(arg: &Arg, long: &str, values: &[OsString], origin: Origin) -> Setting {
    let (shown, origin): (Vec<&OsStr>, Origin) = if values.is_empty() {
        (arg.get_default_values().iter().map(AsRef::as_ref).collect(), Origin::Default)
    } else {
        (values.iter().map(AsRef::as_ref).collect(), origin)
    };
    let value = if is_secret(arg) && !shown.is_empty() {
        "***".to_owned()
    } else {
        shown.iter().map(|value| value.to_string_lossy()).collect::<Vec<_>>().join(",")
    };
    Setting { key: long.to_owned(), value, origin }
}

fn join(long: &str, value: &OsStr) -> OsString {
    let mut argument = OsString::from(format!("--{long}="));
    argument.push(value);
    argument
}

#[cfg(test)]
mod tests;
