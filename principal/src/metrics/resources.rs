//! Counts the resources of agents that were created, updated and deleted at the control plane.

use std::collections::BTreeMap;

use prometheus::IntCounter;
use tiphys_core::process::metrics::{Error, Register, register};
use tiphys_model::Kind;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verb {
    Created,
    Updated,
    Deleted,
}

/// Registers three counters, such as `principal_applications_created`, for each kind that has a name in metrics.
pub(super) fn register_counters(
    registry: &impl Register,
) -> Result<BTreeMap<(Kind, Verb), IntCounter>, Error> {
    let mut counters = BTreeMap::new();
    for kind in Kind::ALL {
        let Some(resource) = kind.info().metric else { continue };
        for (verb, label) in
            [(Verb::Created, "created"), (Verb::Updated, "updated"), (Verb::Deleted, "deleted")]
        {
            let name = format!("principal_{resource}_{label}");
            let help = format!("Number of {resource} of agents {label} at the control plane");
            counters.insert((kind, verb), register(registry, IntCounter::new(name, help)?)?);
        }
    }
    Ok(counters)
}
