//! Wrong options with which processes are restarted, and which are corrected a little later.

use tiphys_model::Mode;

use crate::installation::realm::Realm;

/// Secret on each cluster with the certificate of another agent.
pub(super) const OTHER_CERTIFICATE: &str = "other-agent-client-tls";

/// An option with its wrong value; `None` if the option is missing.
pub(super) type Mistake = (&'static str, Option<String>);

pub(super) fn of_principal(rng: &mut fastrand::Rng) -> Mistake {
    match rng.u8(..4) {
        0 => ("allowed-namespaces", None),
        1 => ("allowed-namespaces", Some("manged-*".to_owned())),
        2 => ("label-selector", Some("tier=gold".to_owned())),
        _ => ("destination-based-mapping", Some("true".to_owned())),
    }
}

pub(super) fn of_agent(realm: &Realm, rng: &mut fastrand::Rng) -> Mistake {
    let other = if realm.mode == Mode::Managed { Mode::Autonomous } else { Mode::Managed };
    match rng.u8(..3) {
        // An autonomous agent refuses to start with this option.
        0 if realm.mode == Mode::Managed => ("destination-based-mapping", Some("true".to_owned())),
        1 => ("tls-secret-name", Some(OTHER_CERTIFICATE.to_owned())),
        _ => ("agent-mode", Some(other.to_string())),
    }
}

pub(super) fn with(arguments: &[String], (option, value): &Mistake) -> Vec<String> {
    let flag = format!("--{option}=");
    let mut arguments: Vec<String> =
        arguments.iter().filter(|argument| !argument.starts_with(&flag)).cloned().collect();
    arguments.extend(value.as_ref().map(|value| format!("{flag}{value}")));
    arguments
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistake_replaces_or_removes_option() {
        let right = ["agent", "--agent-mode=managed"].map(str::to_owned);
        let wrong = ("agent-mode", Some("autonomous".to_owned()));
        assert_eq!(with(&right, &wrong), ["agent", "--agent-mode=autonomous"]);
        assert_eq!(with(&right, &("agent-mode", None)), ["agent"]);
    }
}
