//! API resources and selectors of each [`Kind`].

use kube::core::{ApiResource, GroupVersionKind};
use kube::{Api, Client};
pub use tiphys_core::model::resource::GPG_KEYS;
use tiphys_core::model::resource::{ApiNames, Part, Selector, Watched};
use tiphys_core::model::{Kind, Object};

pub fn api_resource(kind: impl Watched) -> ApiResource {
    resource(kind.api())
}

pub fn resource((group, version, kind, plural): ApiNames) -> ApiResource {
    ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(group, version, kind), plural)
}

/// `None` selects all namespaces.
pub fn api(client: &Client, kind: impl Watched, namespace: Option<&str>) -> Api<Object> {
    let resource = api_resource(kind);
    match namespace {
        Some(namespace) => Api::namespaced_with(client.clone(), namespace, &resource),
        None => Api::all_with(client.clone(), &resource),
    }
}

/// Label selector, combined with the user's, and field selector of the objects that are synchronised.
pub fn selectors(kind: Kind, labels: Option<&str>) -> (Option<String>, Option<String>) {
    let (own, fields) = selector_texts(&kind.info().selector);
    let labels = match kind.info().part {
        Part::ArgoCd => labels,
        Part::Configuration | Part::Catalog => None,
    };
    let labels = labels.filter(|labels| !labels.is_empty()).map(str::to_owned);
    (own.into_iter().chain(labels).reduce(|own, labels| format!("{own},{labels}")), fields)
}

/// Label selector and field selector in Kubernetes' syntax.
pub fn selector_texts(selector: &Selector) -> (Option<String>, Option<String>) {
    match selector {
        Selector::All => (None, None),
        Selector::Label(label, values) => (Some(format!("{label} in ({})", values.join(","))), None),
        Selector::HasLabel(label) => (Some((*label).to_owned()), None),
        Selector::Name(name) => (None, Some(format!("metadata.name={name}"))),
    }
}
