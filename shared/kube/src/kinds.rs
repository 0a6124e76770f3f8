//! API resources and selectors of each [`Kind`].

use kube::core::{ApiResource, GroupVersionKind};
use kube::{Api, Client};
pub use tiphys_model::resource::GPG_KEYS;
use tiphys_model::resource::{ApiNames, Part, Selector, Watched};
use tiphys_model::{Kind, Object};

pub fn api_resource(kind: impl Watched) -> ApiResource {
    resource(kind.api())
}

pub fn resource((group, version, kind, plural): ApiNames) -> ApiResource {
    ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(group, version, kind), plural)
}

/// Returns the API for the objects of a kind in one namespace, or with `None` in all namespaces.
pub fn api(client: &Client, kind: impl Watched, namespace: Option<&str>) -> Api<Object> {
    let resource = api_resource(kind);
    match namespace {
        Some(namespace) => Api::namespaced_with(client.clone(), namespace, &resource),
        None => Api::all_with(client.clone(), &resource),
    }
}

/// Returns the label selector and the field selector for the synchronised objects of a kind. `labels` is the user's
/// `--label-selector`, which is added for the kinds to which it applies.
pub fn selectors(kind: Kind, labels: Option<&str>) -> (Option<String>, Option<String>) {
    let (kind_labels, fields) = selector_texts(&kind.info().selector);
    let user_labels = match kind.info().part {
        Part::ArgoCd => labels.filter(|labels| !labels.is_empty()),
        Part::Configuration | Part::Catalog => None,
    };
    let labels = match (kind_labels, user_labels) {
        (Some(kind_labels), Some(user_labels)) => Some(format!("{kind_labels},{user_labels}")),
        (None, Some(user_labels)) => Some(user_labels.to_owned()),
        (kind_labels, None) => kind_labels,
    };
    (labels, fields)
}

/// Converts a [`Selector`] to a label selector and a field selector in Kubernetes' syntax.
pub fn selector_texts(selector: &Selector) -> (Option<String>, Option<String>) {
    match selector {
        Selector::All => (None, None),
        Selector::Label(label, values) => (Some(format!("{label} in ({})", values.join(","))), None),
        Selector::HasLabel(label) => (Some((*label).to_owned()), None),
        Selector::Name(name) => (None, Some(format!("metadata.name={name}"))),
    }
}
