//! Builds the clap command for a struct of options.

use clap::{Args, Command};

/// Returns a clap command that has the flags of `Options`, and `about` as its only description.
pub(crate) fn command_with<Options: Args>(name: &'static str, about: &'static str) -> Command {
    // `about` is set last, because `augment_args` overwrites it with the doc comments of the options.
    Options::augment_args(Command::new(name)).about(about).long_about(None::<&str>)
}
