//! Warns of an Application with dependencies whose agent does not keep their order. Pure.

use serde_json::{Value, json};
use tiphys_model::argocd::{DEPENDENCY_WARNING, annotation};
use tiphys_model::{Mode, Object};
use tiphys_rules::dependencies::is_dependent;
use tiphys_sync::session::features::{Feature, Features};

/// Returns the condition for an Application that an agent with this mode and these features has reported, or `None` if it needs none.
pub(crate) fn condition(application: &Object, mode: Mode, features: &Features) -> Option<Value> {
    if !is_dependent(application) {
        return None;
    }
    let cause = match mode {
        Mode::Managed if features.has(Feature::DependsOn) => return None,
        Mode::Managed => "is argocd-agent or an older Tiphys: upgrade it",
        Mode::Autonomous => "is autonomous: run it in managed mode",
    };
    let message =
        format!("{} is ignored, because the agent {cause}, or remove the annotation", annotation::DEPENDS_ON);
    Some(json!({"type": DEPENDENCY_WARNING, "message": message}))
}

#[cfg(test)]
mod tests {
    use tiphys_model::object::ObjectExt as _;

    use super::*;

    #[test]
    fn dependent_is_warned_of_unless_its_agent_keeps_order() {
        let older = || Features::all().without(Feature::DependsOn);
        for (names, mode, features, expected) in [
            ("db", Mode::Managed, Features::all(), None),
            ("db", Mode::Managed, older(), Some("upgrade it")),
            ("db", Mode::Autonomous, Features::all(), Some("managed mode")),
            (" ", Mode::Managed, older(), None),
        ] {
            let mut application = Object::default();
            application.annotate(annotation::DEPENDS_ON, names);
            let message = condition(&application, mode, &features).map(|it| it["message"].to_string());
            assert_eq!(message.is_some(), expected.is_some(), "{message:?}");
            assert!(message.unwrap_or_default().contains(expected.unwrap_or_default()));
        }
    }
}
