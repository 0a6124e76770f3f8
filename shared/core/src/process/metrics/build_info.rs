use prometheus::{IntGaugeVec, Opts};

use super::{Error, Register, register};

/// Registers the metric with the version of this process, under the name that argocd-agent uses on both sides.
pub fn register_build_info(registry: &impl Register) -> Result<(), Error> {
    let options = Opts::new("argocd_agent_build_info", "Which version runs, always 1");
    let build = register(registry, IntGaugeVec::new(options, &["version", "git_revision"])?)?;
    let revision = option_env!("TIPHYS_GIT_REVISION").unwrap_or_default();
    build.with_label_values(&[env!("CARGO_PKG_VERSION"), revision]).set(1);
    Ok(())
}
