//! Options of argocd-agent whose features do not exist here yet. They are accepted so that existing manifests still
//! start.

use std::marker::PhantomData;

use clap::builder::ValueParser;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};

use super::value;

const HEADING: &str = "Flags of argocd-agent without effect";

#[derive(Debug, Clone, Copy)]
pub struct CompatibilityOption {
    /// Long name of the flag.
    pub name: &'static str,
    pub variable: &'static str,
    /// Default of argocd-agent.
    pub default: &'static str,
    pub kind: Kind,
    /// Help text.
    pub help: &'static str,
    /// Consequence of another value than the default.
    pub effect: Effect,
}

impl CompatibilityOption {
    /// A row of a table.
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

/// Type of an option's values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A Go boolean.
    Switch,
    /// Separated by commas.
    List,
    Text,
    Port,
    Number,
    Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// None: the value only matters to a feature that another option turns on.
    Ignored,
    /// This text in the log.
    Logged(&'static str),
}

/// The options of argocd-agent that one side accepts without effect.
pub trait CompatibilityTable {
    const OPTIONS: &'static [CompatibilityOption];
}

/// Adds the options of a table to a command.
#[derive(Debug, Clone)]
pub struct Compatibility<T> {
    /// Warnings about options without effect.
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
    table.iter().fold(command, |command, accepted| {
        let mut arg = Arg::new(accepted.name)
            .long(accepted.name)
            .env(accepted.variable)
            .help(accepted.help)
            .help_heading(HEADING)
            .hide_short_help(true)
            .action(if accepted.kind == Kind::List { ArgAction::Append } else { ArgAction::Set });
        if !accepted.default.is_empty() {
            arg = arg.default_value(accepted.default);
        }
        command.arg(match accepted.kind {
            Kind::Switch => arg.value_parser(clap::value_parser!(bool)),
            Kind::List => arg.value_delimiter(',').value_name("LIST"),
            Kind::Text => arg.value_name("TEXT"),
            Kind::Port => arg.value_parser(clap::value_parser!(u16)).value_name("PORT"),
            Kind::Number => arg.value_parser(clap::value_parser!(u32)).value_name("N"),
            Kind::Duration => arg.value_parser(ValueParser::from(value::duration)).value_name("DURATION"),
        })
    })
}

/// Returns the log messages that result from the options in `matches`.
fn notices(matches: &ArgMatches, table: &'static [CompatibilityOption]) -> Vec<String> {
    let is_set = |accepted: &CompatibilityOption| {
        matches.get_raw(accepted.name).into_iter().flatten().any(|value| value != accepted.default)
    };
    let texts = table.iter().filter_map(|accepted| match accepted.effect {
        Effect::Logged(text) if is_set(accepted) => Some(text.to_owned()),
        _ => None,
    });
    texts.collect()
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
