//! Custom resource definitions that are parsed once and served by many servers.

use crate::json::timestamp;
use crate::resource::Resource;
use crate::store::{Content, Key, Write};
use crate::{ApiServer, Error, Inner, Options, crd, new_uid};
use serde_json::Value;
use std::fmt;
use std::sync::Arc;

/// Parsed and validated CRDs for [`Options::crds`]. Clones share them.
///
/// ```
/// use tiphys_apiserver::{ApiServer, Definitions, Options};
///
/// let crds = Definitions::parse("")?;
/// let server = ApiServer::new(Options { crds, ..Options::default() });
/// # Ok::<(), tiphys_apiserver::Error>(())
/// ```
#[derive(Clone, Default)]
pub struct Definitions {
    ready: Arc<[Ready]>,
}

/// A stored definition and its resources. `install` replaces the fields that differ per server, such as the UID.
struct Ready {
    name: String,
    /// Without the spec.
    object: Value,
    /// As JSON. With its schemas, it is nearly all of the definition.
    spec: String,
    resources: Vec<Arc<Resource>>,
}

impl Ready {
    fn content(&self, object: &Value) -> Content {
        Content::from_value(object).with_field("spec", &self.spec)
    }
}

impl fmt::Debug for Definitions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.names()).finish()
    }
}

impl Definitions {
    /// Reads definitions from one or more YAML or JSON documents.
    pub fn parse(documents: &str) -> Result<Self, Error> {
        // A temporary server validates the definitions and sets their defaults and status.
        let server = ApiServer::new(Options::default());
        let mut ready: Vec<Ready> = Vec::new();
        for name in server.install_crds(documents)? {
            let key = Key::new(crd::STORAGE, "", &name);
            let registry = server.inner.registry();
            if let (Some(stored), Some(served)) = (server.inner.store.get(&key), registry.definition(&name)) {
                let resources = served.resources.clone();
                let mut object = stored.to_value();
                let spec =
                    object.as_object_mut().and_then(|fields| fields.remove("spec")).unwrap_or_default();
                ready.push(Ready { name, object, spec: spec.to_string(), resources });
            }
        }
        Ok(Self { ready: ready.into() })
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.ready.iter().map(|ready| ready.name.as_str())
    }

    /// Creates the definitions that the server does not have yet.
    pub(crate) fn add(&self, server: &ApiServer) -> Result<(), Error> {
        let present = server.inner.registry();
        for ready in self.ready.iter().filter(|ready| present.definition(&ready.name).is_none()) {
            let mut object = ready.content(&ready.object).to_value(None);
            if let Some(metadata) = object["metadata"].as_object_mut() {
                let own = |field: &str| matches!(field, "uid" | "creationTimestamp" | "resourceVersion");
                metadata.retain(|field, _| !own(field));
            }
            server.define(object)?;
        }
        Ok(())
    }

    /// Adds the definitions to a new server without parsing them again.
    pub(crate) fn install(&self, server: &Inner) {
        if self.ready.is_empty() {
            return;
        }
        let now = timestamp(server.now());
        let mut registry = crd::Registry::default();
        for ready in self.ready.iter() {
            let mut object = ready.object.clone();
            object["metadata"]["uid"] = new_uid().into();
            object["metadata"]["creationTimestamp"] = now.clone().into();
            for condition in object["status"]["conditions"].as_array_mut().into_iter().flatten() {
                condition["lastTransitionTime"] = now.clone().into();
            }
            let key = Key::new(crd::STORAGE, "", &ready.name);
            // Cannot clash: the server has no definitions yet.
            if let Ok(change) = server.store.commit(&key, None, Write::Put(ready.content(&object))) {
                registry.adopt(&ready.name, change.revision, ready.resources.clone());
            }
        }
        server.adopt(registry);
    }
}
