//! `config show`: prints the options of a deployed principal or agent, and where each is set.

use clap::{ArgAction, Args};
use serde::Serialize;
use tiphys_agent::options::Options as AgentOptions;
use tiphys_core::process::options::{Origin, Setting};
use tiphys_principal::options::Options as PrincipalOptions;

use crate::failure::Failure;
use crate::operator::Targets;
use crate::operator::installation::{Installation, Part};
use crate::output::{self, Format};

#[derive(Debug, Args)]
pub(crate) struct Show {
    /// Show the options of a principal or of an agent
    #[arg(value_name = "PART")]
    part: Part,
    /// Include options with default values
    #[arg(long, action = ArgAction::Set, default_value = "false")]
    all: bool,
    /// Namespace of this principal or agent; same as --principal-namespace or --agent-namespace
    #[arg(long, short, value_name = "NAME")]
    namespace: Option<String>,
    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: Format,
}

#[derive(Debug, Serialize)]
struct Row {
    option: String,
    value: String,
    origin: String,
}

impl Show {
    /// Finds the workload of the principal or agent, and prints its options with the origin of each value. Options that are
    /// not set anywhere are printed only with `--all`.
    pub(super) async fn run(self, targets: &Targets) -> Result<(), Failure> {
        let targets = &self.namespace.map_or_else(|| targets.clone(), |namespace| targets.within(namespace));
        let part = self.part;
        let (site, article) = match part {
            Part::Principal => (targets.control_plane().await?, "a"),
            Part::Agent => (targets.agent_cluster().await?, "an"),
        };
        let found = Installation::find(&site, part).await?.ok_or_else(|| {
            let name = part.name();
            Failure::new(format!("no workload in namespace {} runs {article} {name}", site.namespace))
                .remedy(format!("check --{name}-context and --{name}-namespace"))
        })?;
        let settings = match part {
            Part::Principal => found.load(part, &site, |_: PrincipalOptions| Ok(())),
            Part::Agent => found.load(part, &site, |_: AgentOptions| Ok(())),
        };
        let settings = settings.map_err(Failure::Setup)?.settings;

        // Loading fills in a kubeconfig that the workload does not have, which must not be shown as one of its options.
        let has_kubeconfig = found.arguments.iter().any(|argument| argument.starts_with("--kubeconfig"));
        let is_stand_in = |setting: &Setting| setting.key == "kubeconfig" && !has_kubeconfig;
        let rows: Vec<Row> = settings
            .into_iter()
            .filter(|setting| !is_stand_in(setting) && (self.all || setting.origin != Origin::Default))
            .map(|setting| Row {
                origin: origin(&found, &setting.origin),
                option: setting.key,
                value: setting.value,
            })
            .collect();
        output::say(&format!("options of {}", found.workload.as_deref().unwrap_or_default()));
        for problem in &found.problems {
            output::say(&format!("warning: {problem}"));
        }
        let header = ["OPTION", "VALUE", "ORIGIN"];
        self.output.print_rows(&rows, header, |row| [&row.option, &row.value, &row.origin])
    }
}

/// Describes where an option's value comes from. For an environment variable, that is the ConfigMap, Secret or pod template
/// that sets it. A variable that the workload lacks can only be the namespace, which this command has filled in.
fn origin(found: &Installation, origin: &Origin) -> String {
    match origin {
        Origin::Environment(name) => match found.environment.get(name) {
            Some((_, place)) => format!("{place} (${name})"),
            None => "namespace of the workload".to_owned(),
        },
        other => other.to_string(),
    }
}
