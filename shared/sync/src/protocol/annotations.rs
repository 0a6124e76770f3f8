//! Classifies annotations for copies. `hack/argocd-annotations.sh` fails if Argo CD has an annotation that is not
//! listed here.

use std::collections::BTreeMap;

use jiff::Timestamp;
use tiphys_core::model::Object;
use tiphys_core::model::argocd::annotation;
use tiphys_core::model::object::ObjectExt as _;

use super::ownership::Decision;

/// Decides how copies treat an annotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnnotationRole {
    /// One-time request to Argo CD, which removes the annotation when done. Sent to the cluster.
    Request,
    /// State that controllers keep for themselves, separate on each side.
    LocalState,
    /// Describes only the object that it is on.
    ObjectState,
    /// Assigns the object to an Application on the same cluster.
    Tracking,
    /// Declared by the owner, like labels and spec.
    Content,
}

pub fn role(key: &str) -> AnnotationRole {
    match key {
        annotation::REFRESH
        | "argocd.argoproj.io/refresh-timestamp"
        | "argocd.argoproj.io/hydrate"
        | "argocd.argoproj.io/hydrate-timestamp" => AnnotationRole::Request,
        annotation::NOTIFIED
        | annotation::OPERATION_REQUESTED
        | annotation::OPERATION_TAKEN
        | annotation::REPLACED => AnnotationRole::LocalState,
        annotation::LAST_APPLIED
        | annotation::LAST_UPDATED
        | annotation::CHECKSUMS
        | annotation::FIRST_UID => AnnotationRole::ObjectState,
        // Argo CD matches objects to Applications by name only. If copies had this annotation, deleting an Application
        // of the cluster could delete copies that belong to an Application of the same name at the control plane.
        annotation::TRACKING_ID | "argocd.argoproj.io/installation-id" => AnnotationRole::Tracking,
        // Other annotations of Argo CD, listed for `hack/argocd-annotations.sh`.
        annotation::DELETION_APPROVED
        | annotation::SKIP_RECONCILE
        | "argocd.argoproj.io/application-set-refresh"
        | "argocd.argoproj.io/client-side-apply-migration-manager"
        | "argocd.argoproj.io/compare-options"
        | "argocd.argoproj.io/ignore-default-links"
        | "argocd.argoproj.io/ignore-differences"
        | "argocd.argoproj.io/ignore-healthcheck"
        | "argocd.argoproj.io/ignore-resource-updates"
        | "argocd.argoproj.io/managed-by-url"
        | "argocd.argoproj.io/manifest-generate-paths" => AnnotationRole::Content,
        _ => AnnotationRole::Content,
    }
}

impl AnnotationRole {
    /// The copy keeps its own value.
    pub fn is_kept_by_copy(self) -> bool {
        matches!(self, Self::Request | Self::LocalState)
    }

    /// The owner's value is sent to the side that holds the copy.
    pub fn is_sent(self) -> bool {
        matches!(self, Self::Request | Self::Content)
    }

    /// The value is part of the digest that both sides compare.
    pub fn is_compared(self) -> bool {
        matches!(self, Self::Tracking | Self::Content)
    }
}

fn with_role(object: &Object, wanted: AnnotationRole) -> impl Iterator<Item = (&String, &String)> {
    object.metadata.annotations.iter().flatten().filter(move |(key, _)| role(key) == wanted)
}

/// Annotations that a copy takes over from its original.
pub fn copied(object: &Object) -> BTreeMap<String, String> {
    with_role(object, AnnotationRole::Content).map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// Requests to the Argo CD that reconciles the Application.
pub fn requests(application: &Object) -> BTreeMap<&str, &str> {
    with_role(application, AnnotationRole::Request).map(|(key, value)| (&**key, &**value)).collect()
}

/// True for a new or changed request.
pub fn has_new_request(old: Option<&Object>, new: &Object) -> bool {
    requests(new).into_iter().any(|(key, value)| old.and_then(|old| old.annotation(key)) != Some(value))
}

/// Returns the approval of a deletion in `new` if it is later than the one in `old`. Argo CD never removes approvals.
pub fn later_approval<'a>(old: Option<&Object>, new: &'a Object) -> Option<&'a str> {
    let time = |object: &Object| object.annotation(annotation::DELETION_APPROVED)?.parse::<Timestamp>().ok();
    let is_later = time(new)? > old.and_then(time).unwrap_or(Timestamp::MIN);
    new.annotation(annotation::DELETION_APPROVED).filter(|_| is_later)
}

/// Adds requests to the object that `decision` writes. If the decision is to write nothing, missing requests are
/// written to `existing`.
pub fn add_requests(
    decision: Decision,
    existing: Option<&Object>,
    requests: &BTreeMap<&str, &str>,
) -> Decision {
    let asking = |mut object: Box<Object>| {
        requests.iter().for_each(|(key, value)| object.annotate(key, *value));
        object
    };
    match (decision, existing) {
        (Decision::Create(object), _) => Decision::Create(asking(object)),
        (Decision::Replace(object), _) => Decision::Replace(asking(object)),
        (Decision::Nothing, Some(existing))
            if !existing.is_deleting()
                && requests.iter().any(|(key, value)| existing.annotation(key) != Some(*value)) =>
        {
            Decision::Replace(asking(Box::new(existing.clone())))
        }
        (decision, _) => decision,
    }
}

/// Removes requests that the cluster no longer has, because Argo CD has completed them.
pub fn remove_completed_requests(application: &mut Object, on_cluster: &Object) {
    if let Some(annotations) = &mut application.metadata.annotations {
        annotations
            .retain(|key, _| role(key) != AnnotationRole::Request || on_cluster.annotation(key).is_some());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn application(annotations: serde_json::Value) -> Object {
        serde_json::from_value(json!({"metadata": {"name": "a", "annotations": annotations}})).unwrap()
    }

    #[test]
    fn refresh_and_hydrate_annotations_are_requests() {
        // Argo CD 3.6 writes these for a click on Refresh.
        let asked = application(json!({
            "argocd.argoproj.io/refresh": "normal", "argocd.argoproj.io/refresh-timestamp": "t1",
            "argocd.argoproj.io/hydrate": "normal", "argocd.argoproj.io/hydrate-timestamp": "t1", "note": "kept",
        }));
        assert_eq!(copied(&asked), [("note".to_owned(), "kept".to_owned())].into());
        let copy = application(json!({"note": "kept"}));
        let Decision::Replace(told) = add_requests(Decision::Nothing, Some(&copy), &requests(&asked)) else {
            panic!("it is not passed on")
        };
        assert_eq!(told.metadata.annotations, asked.metadata.annotations);
        assert_eq!(add_requests(Decision::Nothing, Some(&told), &requests(&asked)), Decision::Nothing);
        assert!(has_new_request(Some(&copy), &asked) && !has_new_request(Some(&asked), &copy));

        // Argo CD has completed the refresh, but not the hydration.
        let hydrating = application(json!({"argocd.argoproj.io/hydrate": "normal"}));
        let mut ended = asked;
        remove_completed_requests(&mut ended, &hydrating);
        assert_eq!(requests(&ended), [("argocd.argoproj.io/hydrate", "normal")].into());
    }
}
