//! `version`: prints the version.

use clap::{ArgAction, Args, ValueEnum};
use serde_json::json;

use crate::failure::Failure;
use crate::output;

/// Print the version
#[derive(Debug, Args)]
pub(super) struct Options {
    /// Print only the version number
    #[arg(long, short, action = ArgAction::Set, default_value = "false")]
    short: bool,
    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "text")]
    output: Format,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Format {
    Text,
    Yaml,
    Json,
}

pub(super) fn run(program: &str, options: Options) -> Result<(), Failure> {
    let version = env!("CARGO_PKG_VERSION");
    let platform = format!("{}/{}", std::env::consts::OS, std::env::consts::ARCH);
    if options.short {
        return output::line(version);
    }
    output::line(&match options.output {
        Format::Text => format!("{program} {version} (tiphys, {platform})"),
        Format::Yaml => format!("name: {program}\nversion: {version}\nplatform: {platform}"),
        Format::Json => json!({ "name": program, "version": version, "platform": platform }).to_string(),
    })
}
