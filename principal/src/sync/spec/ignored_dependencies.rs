//! Warns of an Application with dependencies whose agent does not keep their order. Pure.

use tiphys_model::{Mode, Object};
use tiphys_rules::dependencies::is_dependent;

/// Returns why an agent ignores the dependencies of an Application, or `None` if it has none or the agent `keeps_order`.
pub(crate) fn cause(application: &Object, mode: Mode, keeps_order: bool) -> Option<String> {
    if !is_dependent(application) {
        return None;
    }
    let cause = match mode {
        Mode::Managed if keeps_order => return None,
        Mode::Managed => "is argocd-agent or an older Tiphys: upgrade it",
        Mode::Autonomous => "is autonomous: run it in managed mode",
    };
    Some(format!("the agent {cause}, or remove the annotation"))
}

#[cfg(test)]
mod tests {
    use tiphys_model::argocd::annotation;
    use tiphys_model::object::ObjectExt as _;

    use super::*;

    #[test]
    fn only_dependent_without_order_has_a_cause() {
        let mut application = Object::default();
        assert_eq!(cause(&application, Mode::Autonomous, false), None);
        application.annotate(annotation::DEPENDS_ON, "db");
        assert_eq!(cause(&application, Mode::Managed, true), None);
        assert!(cause(&application, Mode::Managed, false).unwrap().contains("upgrade it"));
        assert!(cause(&application, Mode::Autonomous, true).unwrap().contains("managed mode"));
    }
}
