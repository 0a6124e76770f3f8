//! The kinds of objects that the catalog reads, and their watches.

use std::collections::HashSet;
use std::fmt;

use kube::runtime::watcher::Event;
use kube::{Api, Client};
use tiphys_kube::informer::{ListWatch, version};
use tiphys_kube::kinds;
use tiphys_model::Object;
use tiphys_model::catalog::NAMESPACE;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::resource::{ApiNames, Dependents, Watched};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Kind {
    Service,
    EndpointSlice,
    ConfigMap,
    Pod,
    Lease,
}

impl Watched for Kind {
    fn api(self) -> ApiNames {
        match self {
            Self::Service => ("", "v1", "Service", "services"),
            Self::EndpointSlice => ("discovery.k8s.io", "v1", "EndpointSlice", "endpointslices"),
            Self::ConfigMap => ("", "v1", "ConfigMap", "configmaps"),
            Self::Pod => ("", "v1", "Pod", "pods"),
            Self::Lease => ("coordination.k8s.io", "v1", "Lease", "leases"),
        }
    }

    fn dependents(self) -> Dependents {
        Dependents::Keep
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.api().3)
    }
}

pub(crate) fn api(client: &Client, kind: Kind) -> Api<Object> {
    let namespace = match kind {
        Kind::Service | Kind::EndpointSlice | Kind::Pod => None,
        Kind::ConfigMap | Kind::Lease => Some(NAMESPACE),
    };
    kinds::api(client, kind, namespace)
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ObjectName {
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl ObjectName {
    pub(crate) fn of(object: &Object) -> Self {
        Self { namespace: object.namespace().to_owned(), name: object.name().to_owned() }
    }

    pub(crate) fn of_map(name: &str) -> Self {
        Self { namespace: NAMESPACE.to_owned(), name: name.to_owned() }
    }
}

pub(crate) enum Change<T> {
    /// An object was written, or with `None` deleted.
    One { name: ObjectName, version: u64, item: Option<T> },
    /// An object of a list. Lists are not collected: they can be as large as all that is kept.
    Listed { name: ObjectName, version: u64, item: T },
    /// The end of a list, with the names of its objects. All others are gone.
    Complete { version: u64, names: HashSet<ObjectName> },
}

/// Watches for ever. Only the results of `read` are kept, which are a small part of most objects. `on_change` also gets the
/// reason of each failure.
pub(crate) async fn watch<T>(
    client: &Client,
    kind: Kind,
    read: impl Fn(&Object) -> T,
    mut on_change: impl FnMut(Result<Change<T>, String>),
) {
    let mut source = ListWatch::new(api(client, kind), kind.to_string(), None, None);
    let mut listed = HashSet::new();
    loop {
        let one = |object: &Object, item| Change::One {
            name: ObjectName::of(object),
            version: version(object),
            item,
        };
        match source.next_event().await {
            Ok(Event::Init) => listed.clear(),
            Ok(Event::InitApply(Ok(object))) => {
                let name = ObjectName::of(&object);
                listed.insert(name.clone());
                on_change(Ok(Change::Listed { name, version: version(&object), item: read(&object) }));
            }
            Ok(Event::InitDone) => {
                on_change(Ok(Change::Complete {
                    version: source.version(),
                    names: std::mem::take(&mut listed),
                }));
            }
            Ok(Event::Apply(Ok(object))) => on_change(Ok(one(&object, Some(read(&object))))),
            Ok(Event::Delete(object)) => on_change(Ok(one(&object.unwrap_or_else(|it| it.object), None))),
            // Only objects with 128 levels cannot be read, and API servers drop unknown fields of these kinds.
            Ok(Event::InitApply(Err(error)) | Event::Apply(Err(error))) => {
                tracing::warn!(%kind, %error, "an object is left out");
            }
            Err(error) => {
                tracing::warn!(%kind, %error, "watch failed; trying again");
                on_change(Err(error.to_string()));
            }
        }
    }
}
