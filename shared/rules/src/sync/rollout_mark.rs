//! The mark of a rollout: an annotation with a version, on the copy of an Application whose spec the rollout controls. With it,
//! an agent refuses to go back to an older spec, which a restored control plane or a principal without its records would send.
//! The mark binds only the control plane that the copy came from, so after a failover the other site's records decide.
//!
//! Versions are counted, not taken from a clock. So a control plane that has lost its records cannot make up a newer one.

use std::fmt;

use jiff::Timestamp;
use tiphys_model::Object;
use tiphys_model::agent::is_dns_label;
use tiphys_model::argocd::annotation::{PRINCIPAL_UID, ROLLOUT};
use tiphys_model::object::ObjectExt as _;

/// The last word of a mark after `tiphys rollout release`. As the whole value of the annotation, it overrules any mark:
/// users set that on an original at a principal that does not know rollouts.
const RELEASED: &str = "released";

/// The annotation that says which version of a rollout's record an Application's copy has, so that the agent can refuse an older
/// spec. Its text is `ROLLOUT VERSION SINCE [released]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RolloutMark {
    pub rollout: String,
    pub version: u64,
    /// When this version was made. It tells apart two histories that have counted to the same version.
    pub since: Timestamp,
    /// True if the rollout no longer controls the Application, so that the copy also accepts a spec without a mark.
    pub is_released: bool,
}

impl RolloutMark {
    /// Reads the mark from an Application's annotation. Returns `None` if that is missing or has another form.
    pub fn of(application: &Object) -> Option<Self> {
        let words: Vec<&str> = application.annotation(ROLLOUT)?.split(' ').collect();
        let ([rollout, version, since] | [rollout, version, since, RELEASED]) = words[..] else {
            return None;
        };
        if !is_rollout_name(rollout) {
            return None;
        }
        Some(Self {
            rollout: rollout.to_owned(),
            version: version.parse().ok()?,
            since: since.parse().ok()?,
            is_released: words.len() > 3,
        })
    }

    /// Returns true if a copy with this mark refuses a spec with the `incoming` mark. It takes only the same mark or a higher
    /// version, and a spec without a mark only after a release.
    pub fn refuses(&self, incoming: Option<&Self>) -> bool {
        match incoming {
            None => !self.is_released,
            Some(incoming) => incoming.version <= self.version && incoming != self,
        }
    }
}

impl fmt::Display for RolloutMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.rollout, self.version, self.since)?;
        if self.is_released { write!(f, " {RELEASED}") } else { Ok(()) }
    }
}

pub fn is_rollout_name(text: &str) -> bool {
    text.len() <= 63 && text.split('.').all(is_dns_label)
}

/// Returns why the agent must not give `copy` the spec of `incoming`, as a message for users: the copy has a rollout's mark, and
/// `incoming` has an older one or none. Returns `None` otherwise, and always if `principal_uid`, the sender's control plane, is
/// not the one that the copy came from, or if the annotation of `incoming` is just `released`.
pub fn refusal(copy: &Object, incoming: &Object, principal_uid: Option<&str>) -> Option<String> {
    if copy.annotation(PRINCIPAL_UID) != principal_uid {
        return None;
    }
    let own = RolloutMark::of(copy)?;
    let theirs = RolloutMark::of(incoming);
    if incoming.annotation(ROLLOUT) == Some(RELEASED) || !own.refuses(theirs.as_ref()) {
        return None;
    }
    let rollout = &own.rollout;
    Some(match theirs {
        Some(_) => format!("rollout {rollout} has given this cluster a newer spec, which it keeps"),
        None => format!(
            "rollout {rollout} pins this Application, so the cluster keeps its spec: run `tiphys rollout release {rollout}`, or \
             at a principal without rollouts, annotate the Application with {ROLLOUT}={RELEASED}"
        ),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn marked(mark: Option<&str>) -> Object {
        let mut application: Object = serde_json::from_value(json!({"metadata": {"name": "a"}})).unwrap();
        application.annotate(PRINCIPAL_UID, "here");
        if let Some(mark) = mark {
            application.annotate(ROLLOUT, mark);
        }
        application
    }

    #[test]
    fn copy_refuses_older_and_missing_marks() {
        let (held, released) =
            ("shop 7 2026-12-22T04:20:09.113Z", "shop 7 2026-12-22T04:20:09.113Z released");
        for (copy, incoming, is_refused) in [
            (None, None, false),
            (None, Some(held), false),
            (Some(held), Some(held), false),
            (Some(held), Some("other 8 2020-01-01T00:00:00Z"), false),
            (Some(held), Some("shop 8 2027-01-01T00:00:00Z released"), false),
            (Some(held), Some("released"), false),
            (Some(held), Some("shop 6 2027-01-01T00:00:00Z"), true),
            (Some(held), Some("shop 7 2027-01-01T00:00:00Z"), true),
            (Some(held), Some("shop eight"), true),
            (Some(held), None, true),
            (Some(released), None, false),
            (Some(released), Some("shop 6 2026-01-01T00:00:00Z"), true),
            (Some("released"), Some("shop 1 2026-01-01T00:00:00Z"), false),
        ] {
            let refusal = |principal| refusal(&marked(copy), &marked(incoming), Some(principal));
            assert_eq!(refusal("here").is_some(), is_refused, "{copy:?} gets {incoming:?}");
            assert_eq!(refusal("another control plane"), None);
        }
    }

    #[test]
    fn mark_is_read_as_it_is_written() {
        for text in ["shop 7 2026-12-22T04:20:09.113Z", "a.b 1 2026-12-22T04:20:09Z released"] {
            assert_eq!(RolloutMark::of(&marked(Some(text))).unwrap().to_string(), text);
        }
        assert_eq!(RolloutMark::of(&marked(Some("Shop\n 7 2026-12-22T04:20:09Z"))), None);
    }
}
