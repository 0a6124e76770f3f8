//! Tells which time of Argo CD's last comparison the control plane has to show, by `docs/src/sync-rules.md`.

use serde_json::{Value, json};
use tiphys_model::Object;
use tiphys_model::argocd::overlay::{LocalSync, Overlay, compose, split};

/// Returns the part of an Application's status that must be equal on both sides once they are at rest.
///
/// All values of `reconciledAt` after the end of the last operation count as the same. An earlier one has to be exact, because
/// `argocd app wait` would not return if only the cluster had a later one.
pub(crate) fn promised_status(application: &Object) -> Option<Value> {
    // A sync that has failed at the control plane stays there, with the cluster's last result beneath it. The summary only
    // repeats conditions. Any other part of an overlay has to be gone at rest.
    let (reported, overlay) = split(application);
    let overlay = match overlay.sync {
        Some(LocalSync::Failed(failed)) if failed.has_later_report => {
            Overlay { sync: None, summary: None, ..overlay }
        }
        Some(_) | None => Overlay { summary: None, ..overlay },
    };
    let mut status = compose(&reported, &overlay)?.parse(&[])?;
    // All times are in UTC and have whole seconds, so their texts have their order. An absent time comes first.
    if status["operationState"].is_null()
        || status["reconciledAt"].as_str() > status["operationState"]["finishedAt"].as_str()
    {
        status["reconciledAt"] = json!("after the last operation");
    }
    Some(status)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_times_after_the_operation_count_as_the_same() {
        let compared_in = |second: u8| {
            let state = json!({"finishedAt": "2026-01-01T00:00:05Z"});
            let status =
                json!({"operationState": state, "reconciledAt": format!("2026-01-01T00:00:0{second}Z")});
            promised_status(&serde_json::from_value::<Object>(json!({"status": status})).unwrap())
        };
        assert_eq!(compared_in(6), compared_in(7));
        assert_ne!(compared_in(5), compared_in(6));
        assert_ne!(compared_in(4), compared_in(5));
    }
}
