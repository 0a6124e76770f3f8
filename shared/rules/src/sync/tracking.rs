//! How an Argo CD finds the resources of its Applications.

use std::collections::BTreeMap;

use kube_core::ObjectMeta;
use tiphys_model::argocd::{annotation, label};

/// The method by which Argo CD tracks resources, as configured in [`SETTINGS`](tiphys_model::argocd::SETTINGS).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Tracking {
    /// Resources name their Application in the annotation `tracking-id`.
    #[default]
    Annotation,
    /// Like `Annotation`, but Argo CD also sets the label with this key, for other tools.
    AnnotationAndLabel(String),
    /// Resources name their Application in the label with this key.
    Label(String),
    /// `argocd-cm` names a method that this release does not support. No resource is then attributed to an Application.
    Unknown(String),
}

impl Tracking {
    pub fn read(settings: &BTreeMap<String, String>) -> Self {
        let setting = |key: &str| settings.get(key).map(String::as_str).filter(|text| !text.is_empty());
        let label_key = || setting("application.instanceLabelKey").unwrap_or(label::INSTANCE).to_owned();
        match setting("application.resourceTrackingMethod") {
            None | Some("annotation") => Self::Annotation,
            Some("annotation+label") => Self::AnnotationAndLabel(label_key()),
            Some("label") => Self::Label(label_key()),
            Some(other) => Self::Unknown(other.chars().take(40).collect()),
        }
    }

    /// Returns the key of the label that names the Application of a resource, or `None` if tracking uses no label.
    pub fn label(&self) -> Option<&str> {
        match self {
            Self::Label(key) => Some(key),
            Self::Annotation | Self::AnnotationAndLabel(_) | Self::Unknown(_) => None,
        }
    }

    /// Returns the key of the label that Argo CD sets to the Application's name, even if it does not read it.
    pub fn written_label(&self) -> Option<&str> {
        match self {
            Self::Label(key) | Self::AnnotationAndLabel(key) => Some(key),
            Self::Annotation | Self::Unknown(_) => None,
        }
    }

    /// Returns the name of the Application that a resource says it belongs to, or `None` if it names none or the method is
    /// unsupported. An Application in another namespace than Argo CD's is called `NAMESPACE_NAME`.
    pub fn application<'a>(&self, resource: &'a ObjectMeta) -> Option<&'a str> {
        let name = match self {
            Self::Annotation | Self::AnnotationAndLabel(_) => {
                application_in_id(resource.annotations.as_ref()?.get(annotation::TRACKING_ID)?)?
            }
            Self::Label(key) => resource.labels.as_ref()?.get(key)?,
            Self::Unknown(_) => return None,
        };
        Some(name).filter(|name| !name.is_empty())
    }
}

/// Returns the Application in a tracking ID of the form `APPLICATION:GROUP/KIND:NAMESPACE/NAME`, or `None` for other text.
fn application_in_id(id: &str) -> Option<&str> {
    let mut parts = id.splitn(3, ':');
    let application = parts.next()?;
    let kind = parts.next()?;
    let object = parts.next()?;
    let is_pair = |text: &str| text.matches('/').count() == 1;
    (is_pair(kind) && is_pair(object)).then_some(application)
}

#[cfg(test)]
mod tests {
    use super::*;

    const METHOD: &str = "application.resourceTrackingMethod";

    fn read(settings: &[(&str, &str)]) -> Tracking {
        Tracking::read(&settings.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect())
    }

    #[test]
    fn tracking_method_is_the_configured_one() {
        assert_eq!(read(&[]), Tracking::Annotation);
        assert_eq!(read(&[(METHOD, "")]), Tracking::Annotation);
        assert_eq!(
            read(&[(METHOD, "annotation+label")]),
            Tracking::AnnotationAndLabel(label::INSTANCE.into())
        );
        assert_eq!(read(&[(METHOD, "label")]), Tracking::Label(label::INSTANCE.into()));
        let own_key = [(METHOD, "label"), ("application.instanceLabelKey", "example.com/app")];
        assert_eq!(read(&own_key), Tracking::Label("example.com/app".into()));
        assert_eq!(read(&[(METHOD, "guess")]), Tracking::Unknown("guess".into()));
    }

    #[test]
    fn resource_names_its_application_as_in_argocd() {
        let resource = |id: &str| ObjectMeta {
            annotations: Some([(annotation::TRACKING_ID.into(), id.into())].into()),
            labels: Some([(label::INSTANCE.into(), "by-label".into())].into()),
            ..ObjectMeta::default()
        };
        for (id, expected) in [
            ("shop:apps/Deployment:default/web", Some("shop")),
            ("team_shop:rbac.authorization.k8s.io/ClusterRole:/system:web", Some("team_shop")),
            (":/ConfigMap:default/web", None),
            ("shop", None),
            ("shop:Deployment:default/web", None),
        ] {
            assert_eq!(read(&[]).application(&resource(id)), expected, "{id}");
        }
        assert_eq!(read(&[(METHOD, "label")]).application(&resource("")), Some("by-label"));
        assert_eq!(read(&[(METHOD, "guess")]).application(&resource("shop:/ConfigMap:a/b")), None);
    }
}
