//! `catalog services`: lists the services that the clusters' edge catalogs export, which means offer to other clusters.

use clap::{Args, Command};
use tiphys_admin::catalog::ExportedService;
use tiphys_core::process::clock;

use crate::failure::Failure;
use crate::operator::{ApiClient, Targets, command_with};
use crate::output::{self, Output};

/// The name of this subcommand of `catalog`.
pub(super) const NAME: &str = "services";

#[derive(Debug, Args)]
pub(super) struct Options {
    /// Only the clusters that export this service
    #[arg(value_name = "SERVICE")]
    service: Option<String>,
    #[command(flatten)]
    output: Output,
}

pub(super) fn command() -> Command {
    Targets::add_control_plane_to(command_with::<Options>(
        NAME,
        "List the services that clusters export to each other",
    ))
}

/// Prints a row for each service and each cluster that exports it, with the number of instances whose health checks pass.
pub(super) async fn run(
    Options { service, output: Output { output } }: Options,
    targets: &Targets,
) -> Result<(), Failure> {
    let principals = ApiClient::of_principals(&targets.control_plane().await?).await?;
    let mut services: Vec<ExportedService> = principals.get("/api/catalog/services").await?;
    if let Some(name) = &service {
        services.retain(|exported| name.eq_ignore_ascii_case(&exported.name));
    }
    if services.is_empty() && output.is_table() {
        return output::finish(&format!("no cluster exports {}", service.as_deref().unwrap_or("a service")));
    }
    output.print_rows(&services, ["SERVICE", "DATACENTER", "PASSING", "NOTE"], |exported| {
        let note = match exported.disconnected_since {
            Some(since) => format!("disconnected for {}", output::age(since, clock::now())),
            None if exported.instances == 0 => "too large for the exports".to_owned(),
            None => String::new(),
        };
        let passing = format!("{}/{}", exported.passing, exported.instances);
        [exported.name.clone(), exported.agent.to_string(), passing, note]
    })
}
