//! Classifies annotations for copies. `hack/argocd-annotations.sh` fails if Argo CD has an annotation that is not
//! listed here.

use std::collections::BTreeMap;

use jiff::Timestamp;
use tiphys_model::Object;
use tiphys_model::argocd::{Application, annotation};
use tiphys_model::object::ObjectExt as _;

use super::ownership::Decision;

/// The class of an annotation, which decides whether it is sent to a copy, kept by the copy, and compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnnotationRole {
    /// A one-time request to Argo CD, which removes the annotation when it is done. It is sent to the cluster.
    Request,
    /// State that controllers keep for themselves. It is neither sent nor compared, and a copy keeps its own value at an update.
    LocalState,
    /// The annotation describes only the object that it is on, such as kubectl's last applied configuration. It is neither sent
    /// nor compared.
    ObjectState,
    /// The annotation assigns the object to an Application on the same cluster. It is not sent, because the cluster's Argo CD
    /// could take the copy for a resource of its own Application of that name. It is part of the digest nevertheless.
    Tracking,
    /// The owner declares the annotation, like labels and spec, and copies follow it.
    Content,
}

/// Returns the role of the annotation with this key. Annotations that are not listed are content.
pub fn role(key: &str) -> AnnotationRole {
    match key {
        annotation::REFRESH
        | annotation::REFRESH_TIMESTAMP
        | annotation::HYDRATE
        | annotation::HYDRATE_TIMESTAMP => AnnotationRole::Request,
        annotation::NOTIFIED
        | annotation::OPERATION_AGE
        | annotation::OPERATION_REQUESTED
        | annotation::OPERATION_STATE_REMOVED
        | annotation::OPERATION_TAKEN
        | annotation::REPLACED => AnnotationRole::LocalState,
        annotation::LAST_APPLIED
        | annotation::LAST_UPDATED
        | annotation::CHECKSUMS
        | annotation::COPIED_KEYS
        | annotation::WANTED_SPEC
        | annotation::HELD_FOR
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
    /// Returns true if a copy keeps its own value of such an annotation when it is updated.
    pub fn is_kept_by_copy(self) -> bool {
        matches!(self, Self::Request | Self::LocalState)
    }

    /// Returns true if the owner's value is sent to the side that holds the copy.
    pub fn is_sent(self) -> bool {
        matches!(self, Self::Request | Self::Content)
    }

    /// Returns true if the value is part of the digest that both sides compare in a resync.
    pub fn is_compared(self) -> bool {
        matches!(self, Self::Tracking | Self::Content)
    }
}

fn with_role(object: &Object, wanted: AnnotationRole) -> impl Iterator<Item = (&String, &String)> {
    object.metadata.annotations.iter().flatten().filter(move |(key, _)| role(key) == wanted)
}

/// Returns the annotations of an original that are content, and so belong on its copy. Requests such as a refresh are not among
/// them.
pub fn copied(object: &Object) -> BTreeMap<String, String> {
    with_role(object, AnnotationRole::Content).map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// Returns the annotations that ask the Application's Argo CD for something, such as a refresh.
pub fn requests(application: &Object) -> BTreeMap<&str, &str> {
    let annotations = with_role(application, AnnotationRole::Request).map(|(key, value)| (&**key, &**value));
    annotations.filter(|(key, _)| asks(application, key)).collect()
}

/// Returns false for the annotation of a request that no controller is going to remove.
///
/// Argo CD's server adds `hydrate` to each refresh (`RefreshApp`). From 3.5 on, only the hydrator removes it
/// (`persistReconciliationStatus` does not). From 3.6 on, each request has its time beside it, which older controllers leave behind.
fn asks(application: &Object, key: &str) -> bool {
    if let Some(request) = key.strip_suffix("-timestamp") {
        return application.annotation(request).is_some() && asks(application, request);
    }
    key != annotation::HYDRATE || Application::of(application).spec().source_hydrator().is_some()
}

/// Returns true if an Application has the annotation that requests a refresh.
pub fn has_refresh(application: &Object) -> bool {
    application.annotation(annotation::REFRESH).is_some()
}

/// Returns true if `new` has a request annotation that `old` lacks, or has with another value.
pub fn has_new_request(old: Option<&Object>, new: &Object) -> bool {
    requests(new).into_iter().any(|(key, value)| old.and_then(|old| old.annotation(key)) != Some(value))
}

/// Returns the time in `new`'s annotation that approves a deletion, if `old` has no approval or an earlier one. Times are
/// compared because Argo CD never removes approvals. A value that is no timestamp counts as no approval.
pub fn later_approval<'a>(old: Option<&Object>, new: &'a Object) -> Option<&'a str> {
    let approved_at = |object: &Object| {
        let text = object.annotation(annotation::DELETION_APPROVED)?;
        text.parse::<Timestamp>().ok()
    };
    let new_time = approved_at(new)?;
    let old_time = old.and_then(approved_at).unwrap_or(Timestamp::MIN);
    if new_time > old_time { new.annotation(annotation::DELETION_APPROVED) } else { None }
}

/// Adds request annotations, such as that for a refresh, to the object that `decision` creates or updates. If the decision is
/// to write nothing, it becomes an update that adds the missing requests to `existing`. An Application that is being deleted gets
/// them, too, because Argo CD learns of a corrected delete hook by a refresh.
pub fn add_requests(
    decision: Decision,
    existing: Option<&Object>,
    requests: &BTreeMap<&str, &str>,
) -> Decision {
    let with_requests = |mut object: Box<Object>| {
        for (key, value) in requests {
            object.annotate(key, *value);
        }
        object
    };
    let lacks_request =
        |object: &Object| requests.iter().any(|(key, value)| object.annotation(key) != Some(*value));
    match (decision, existing) {
        (Decision::Create(object), _) => Decision::Create(with_requests(object)),
        (Decision::Replace(object), _) => Decision::Replace(with_requests(object)),
        (Decision::Nothing, Some(existing)) if lacks_request(existing) => {
            Decision::Replace(with_requests(Box::new(existing.clone())))
        }
        (decision, _) => decision,
    }
}

/// Removes each request annotation, such as that for a refresh, from `application` at the control plane if the object
/// `on_cluster` lacks it. That is taken to mean that Argo CD has completed the request.
pub fn remove_completed_requests(application: &mut Object, on_cluster: &Object) {
    let open = requests(on_cluster);
    if let Some(annotations) = &mut application.metadata.annotations {
        annotations.retain(|key, _| role(key) != AnnotationRole::Request || open.contains_key(key.as_str()));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn application(annotations: serde_json::Value) -> Object {
        serde_json::from_value(
            json!({"metadata": {"name": "a", "annotations": annotations}, "spec": {"sourceHydrator": {}}}),
        )
        .unwrap()
    }

    #[test]
    fn hydrate_is_a_request_only_with_a_hydrator() {
        let mut application = Object::default();
        application.annotate(annotation::HYDRATE, "normal");
        assert!(requests(&application).is_empty());
        application.set_field("spec", Some(serde_json::json!({"sourceHydrator": {"drySource": {}}})));
        assert_eq!(requests(&application).len(), 1);
    }

    #[test]
    fn time_without_its_request_asks_for_nothing() {
        let left_behind =
            application(json!({annotation::REFRESH_TIMESTAMP: "t1", annotation::HYDRATE_TIMESTAMP: "t1"}));
        assert!(requests(&left_behind).is_empty());

        let mut original = left_behind.clone();
        remove_completed_requests(&mut original, &left_behind);
        assert_eq!(original.annotation(annotation::REFRESH_TIMESTAMP), None);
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
