//! Options of argocd-agent whose features do not exist here yet. They are accepted so that existing manifests still
//! start.

use std::marker::PhantomData;

use clap::builder::ValueParser;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use tiphys_model::value;

const HEADING: &str = "Flags of argocd-agent without effect";

/// An option of argocd-agent that is accepted, but has no effect.
#[derive(Debug, Clone, Copy)]
pub struct CompatibilityOption {
    /// The long name of the flag, without the dashes.
    pub name: &'static str,
    pub variable: &'static str,
    /// The default that the option has in argocd-agent.
    pub default: &'static str,
    pub kind: Kind,
    /// The text that `--help` shows for the option.
    pub help: &'static str,
    /// Says whether a value other than the default is ignored silently or with a log message.
    pub effect: Effect,
}

impl CompatibilityOption {
    /// Creates one row of a [`CompatibilityTable`].
    pub const fn new(
        name: &'static str,
        variable: &'static str,
        default: &'static str,
        kind: Kind,
        help: &'static str,
        effect: Effect,
    ) -> Self {
        Self { name, variable, default, kind, help, effect }
    }
}

/// The type of an option's values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A boolean, in any form that Go accepts.
    Switch,
    /// A list of texts, separated by commas.
    List,
    Text,
    Port,
    Number,
    Duration,
}

/// The reaction to a [`CompatibilityOption`] whose value is not the default: it is ignored either silently or with a log
/// message, and is never an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The value is ignored silently, because it only matters to a feature that another option turns on.
    Ignored,
    /// The value is ignored, and this text is logged.
    Logged(&'static str),
}

/// The options of argocd-agent that one side accepts without effect.
pub trait CompatibilityTable {
    const OPTIONS: &'static [CompatibilityOption];
}

/// Flatten this into the arguments of a clap command to accept the options of the table `T`.
#[derive(Debug, Clone)]
pub struct Compatibility<T> {
    /// The warnings to log about options that were set but have no effect.
    pub notices: Vec<String>,
    table: PhantomData<T>,
}

impl<T: CompatibilityTable> FromArgMatches for Compatibility<T> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self { notices: notices(matches, T::OPTIONS), table: PhantomData })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl<T: CompatibilityTable> Args for Compatibility<T> {
    fn augment_args(command: Command) -> Command {
        add_options(command, T::OPTIONS)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

fn add_options(command: Command, table: &'static [CompatibilityOption]) -> Command {
    command.args(table.iter().map(argument))
}

/// Declares one option for clap. Its value is checked by type, and only the long help lists it.
fn argument(option: &CompatibilityOption) -> Arg {
    let mut arg = Arg::new(option.name)
        .long(option.name)
        .env(option.variable)
        .help(option.help)
        .help_heading(HEADING)
        .hide_short_help(true)
        .action(if option.kind == Kind::List { ArgAction::Append } else { ArgAction::Set });
    if !option.default.is_empty() {
        arg = arg.default_value(option.default);
    }
    match option.kind {
        Kind::Switch => arg.value_parser(clap::value_parser!(bool)),
        Kind::List => arg.value_delimiter(',').value_name("LIST"),
        Kind::Text => arg.value_name("TEXT"),
        Kind::Port => arg.value_parser(clap::value_parser!(u16)).value_name("PORT"),
        Kind::Number => arg.value_parser(clap::value_parser!(u32)).value_name("N"),
        Kind::Duration => arg.value_parser(ValueParser::from(value::duration)).value_name("DURATION"),
    }
}

/// Returns the log messages for the options of `table` that have another value than their default.
fn notices(matches: &ArgMatches, table: &'static [CompatibilityOption]) -> Vec<String> {
    let mut notices = Vec::new();
    for option in table {
        let Effect::Logged(text) = option.effect else { continue };
        let mut values = matches.get_raw(option.name).into_iter().flatten();
        if values.any(|value| value != option.default) {
            notices.push(text.to_owned());
        }
    }
    notices
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &[CompatibilityOption] = &[
        CompatibilityOption {
            name: "enable-x",
            variable: "X",
            default: "false",
            kind: Kind::Switch,
            help: "x",
            effect: Effect::Logged("x is not there"),
        },
        CompatibilityOption {
            name: "z-port",
            variable: "Z",
            default: "0",
            kind: Kind::Port,
            help: "z",
            effect: Effect::Logged("z is not served"),
        },
    ];

    fn reviewed(line: &[&str]) -> Vec<String> {
        let command =
            crate::process::options::prepare(add_options(Command::new("x").no_binary_name(true), TABLE));
        notices(&command.try_get_matches_from(line).unwrap(), TABLE)
    }

    #[test]
    fn only_enabled_incompatible_option_gives_notice() {
        assert!(reviewed(&[]).is_empty());
        assert!(reviewed(&["--enable-x=false", "--z-port=0"]).is_empty());
        assert_eq!(reviewed(&["--enable-x"]), ["x is not there"]);
        assert_eq!(reviewed(&["--z-port", "6060"]), ["z is not served"]);
    }
}
