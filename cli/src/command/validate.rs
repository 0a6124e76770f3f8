//! `validate`: checks an installation and prints a remedy for each problem.
//!
//! `gather` first reads everything from the clusters; then pure functions check it.

mod admission;
mod argocd_components;
mod argocd_settings;
mod bundle;
pub(super) mod check;
mod clusters;
mod connections;
mod control;
mod controller;
mod edge;
mod finding;
mod gather;
mod impersonation;
mod material;
mod options;
pub(super) mod permissions;
mod remedy;
mod snapshot;
#[cfg(test)]
mod tests;
mod versions;
mod without_git;

use std::path::PathBuf;

use clap::{ArgAction, Args, Subcommand};
use jiff::Timestamp;
use serde::Serialize;
use tiphys_core::process::clock;
use tiphys_net::transport::bus::BusOptions;

use self::bundle::Bundle;
use self::finding::{Finding, Severity};
use self::snapshot::{ControlPlane, Edge, Facts};
use crate::failure::Failure;
use crate::operator::installation::{OwnOptions, Part};
use crate::operator::{Site, Targets};
use crate::output::{self, Format, counted, visible};

#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  tiphys validate principal --principal-context hub
  tiphys validate agent --principal-context hub --agent-context cluster-1
  # use these options of a principal outside pods
  tiphys validate principal -- --auth 'mtls:subject:CN=([^,]+)' \\
    --allowed-namespaces edge-1

The exit code is 1 if there are errors, and 0 if there are only warnings.")]
pub(super) enum Verb {
    /// Check the control plane
    Principal(Options),
    /// Check an agent's cluster, the control plane, and that their settings match
    Agent {
        #[command(flatten)]
        options: Options,
        /// Skip the test connection to the principal
        #[arg(long, action = ArgAction::Set, default_value = "false")]
        no_dial: bool,
        // The test connection uses these options instead of the agent's, because the agent's files are in its pod.
        #[command(flatten)]
        bus: BusOptions,
    },
}

#[derive(Debug, Args)]
pub(super) struct Options {
    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: Format,
    /// Also write a support bundle: a .tar.gz with findings, settings, states and logs, but no value of a Secret and no text of an error
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
    #[command(flatten)]
    own: OwnOptions,
}

#[derive(Debug, Serialize)]
struct Report<'a> {
    errors: usize,
    warnings: usize,
    findings: &'a [Finding],
}

/// Reads the control plane, and for `agent` the agent's cluster, too. Then it checks them and prints the findings. It fails if
/// one of them is an error, but not for warnings.
pub(super) async fn run(verb: Verb, targets: &Targets) -> Result<(), Failure> {
    let control_site = targets.control_plane().await?;
    match verb {
        Verb::Principal(options) => {
            output::say(&format!("checking {}", control_site.server));
            let control = gather::control_plane(&control_site, &options.own).await?;
            let sides = [(&control_site, Part::Principal, &control.facts)];
            finish(&judge(&control, None, clock::now()), &sides, &options).await
        }
        Verb::Agent { options, no_dial, bus } => {
            let edge_site = targets.agent_cluster().await?;
            output::say(&format!("checking {} and {}", control_site.server, edge_site.server));
            let control = gather::control_plane(&control_site, &OwnOptions::default()).await?;
            let dial = if no_dial { None } else { Some(&bus) };
            let edge = gather::edge(&edge_site, &options.own, dial).await?;
            let sides =
                [(&control_site, Part::Principal, &control.facts), (&edge_site, Part::Agent, &edge.facts)];
            finish(&judge(&control, Some(&edge), clock::now()), &sides, &options).await
        }
    }
}

/// Writes the support bundle of these sides, if one is wanted, and reports the findings.
async fn finish(
    findings: &[Finding],
    sides: &[(&Site, Part, &Facts)],
    options: &Options,
) -> Result<(), Failure> {
    if let Some(path) = &options.bundle {
        Bundle::collect(findings, sides).await.write(path)?;
    }
    report(findings, options.output)
}

/// Runs all checks of the control plane, and those of an agent's cluster if `edge` is given. Returns their findings with the
/// errors before the warnings.
fn judge(control: &ControlPlane, edge: Option<&Edge>, now: Timestamp) -> Vec<Finding> {
    let mut findings = control::check(control, now);
    if let Some(edge) = edge {
        findings.extend(edge::check(edge, control, now));
    }
    findings.sort_by_key(|finding| finding.severity);
    findings
}

/// Prints the findings, and fails if one of them is an error.
fn report(findings: &[Finding], format: Format) -> Result<(), Failure> {
    let count = |severity| findings.iter().filter(|finding| finding.severity == severity).count();
    let errors = count(Severity::Error);
    let warnings = count(Severity::Warning);
    if format.is_table() {
        // Findings are sentences, which are too long for a table.
        for finding in findings {
            let severity = if finding.severity == Severity::Error { "error" } else { "warning" };
            let side = finding.side;
            let check = finding.check.id();
            // Findings may quote text from clusters, which must not look like another finding.
            let what = visible(&finding.what);
            let remedy = visible(&finding.remedy);
            output::line(&format!("{severity}  {side}  {check}\n  {what}\n  remedy: {remedy}"))?;
        }
        output::line(&format!("{}, {}", counted(errors, "error"), counted(warnings, "warning")))?;
    } else {
        format.print(&Report { errors, warnings, findings }, output::Table::default)?;
    }
    if errors == 0 {
        return Ok(());
    }
    Err(Failure::new(format!("the installation has {}", counted(errors, "error")))
        .remedy("see the remedy of each error"))
}
