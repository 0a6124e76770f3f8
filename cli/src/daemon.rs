//! Processes that run until they are stopped: principal, agent, runner, catalog, and the agent of a host without Kubernetes
//! (a "machine").

pub(crate) mod admin;
pub(crate) mod agent;
pub(crate) mod catalog;
pub(crate) mod embedded;
pub(crate) mod machine;
pub(crate) mod principal;
pub(crate) mod runner;

use clap::{ArgMatches, Args, Command};
use tiphys_core::process::options::{self, Loaded, Logging, Origin, Problems, Setting};
use tiphys_core::process::telemetry::{self, Destination, LevelControl};
use tiphys_core::security::tls;

use crate::failure::{Failure, OrFail as _};
use crate::output::{self, Table};

/// A function that runs a long-lived process whose options have been read. It is returned instead of being called at once, so
/// that the caller can first drop clap's descriptions of all options, which take half a megabyte.
pub(crate) type Server = Box<dyn FnOnce() -> Result<(), Failure>>;

/// Loads the options of an agent or a principal, and sets up its log. Returns `None` if the user asked only for the list
/// of cipher suites.
///
/// `check` returns whether that list was asked for, and the validated settings. `logs` returns the settings' options for the
/// log, and warnings about other options.
fn start<T: Args, S>(
    command: &Command,
    given: &ArgMatches,
    check: impl FnOnce(T) -> (bool, Result<S, Problems>),
    logs: impl FnOnce(&S) -> (Logging, Vec<String>),
) -> Result<Option<(Loaded<S>, LevelControl)>, Failure> {
    let mut wants_suites = false;
    let loaded = options::load(command, given, &|name| std::env::var_os(name), |options| {
        let (is_wanted, settings) = check(options);
        wants_suites = is_wanted;
        settings
    });
    if wants_suites {
        print_cipher_suites()?;
        return Ok(None);
    }

    let loaded = loaded?;
    let (logging, notices) = logs(&loaded.value);
    let levels = telemetry::init(&logging, Destination::Split).or_fail("cannot set up logging")?;
    log_settings(&loaded.settings);
    for notice in notices {
        tracing::warn!("{notice}");
    }
    Ok(Some((loaded, levels)))
}

/// Merges the options of type `T` from flags, environment and options file, for a command that needs no check beyond their
/// types.
pub(crate) fn load<T: clap::Args>(command: &Command, given: &ArgMatches) -> Result<T, Failure> {
    Ok(options::load(command, given, &|name| std::env::var_os(name), Ok)?.value)
}

/// Logs one line at level info with the options that are set somewhere, and a line at level debug for each option, even a
/// default.
fn log_settings(settings: &[Setting]) {
    let given = settings.iter().filter(|setting| setting.origin != Origin::Default);
    tracing::info!(options = %given.map(ToString::to_string).collect::<Vec<_>>().join(" "), "options given");
    for setting in settings {
        tracing::debug!(option = %setting.key, value = %setting.value, origin = %setting.origin, "option in effect");
    }
}

/// Prints the values that `--tls-ciphersuites` accepts.
fn print_cipher_suites() -> Result<(), Failure> {
    let table = Table::of(["SUITE", "VERSION"], tls::cipher_suite_names(), |name| {
        let is_tls13 = tls::cipher_suite(&name).is_ok_and(|suite| suite.tls13().is_some());
        [name, if is_tls13 { "tls1.3" } else { "tls1.2" }.to_owned()]
    });
    output::line(&table.render(output::colours_on_stdout()))
}
