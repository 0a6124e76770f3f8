//! The client with which a command reaches one namespace of one cluster.

use std::sync::Arc;

use http::Uri;
use k8s_openapi::api::authorization::v1::{ResourceAttributes, SelfSubjectAccessReviewSpec};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use kube::api::ListParams;
use kube::core::{ApiResource, NamespaceResourceScope, Request};
use kube::{Api, Client, Config, Resource};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tiphys_core::process::options::HostPort;
use tiphys_kube::client::Access;
use tiphys_kube::lists::list_fields;
use tiphys_kube::self_review;

use crate::failure::{Failure, OrFail as _};

/// A client for one namespace of one cluster, which is a control plane or an agent's cluster. Despite the name, it need not be
/// one of the two sites of a failover.
#[derive(Clone)]
pub(crate) struct Site {
    pub(crate) client: Client,
    pub(crate) namespace: String,
    /// URL of the API server.
    pub(crate) server: String,
    /// The configuration of `client`. Its token is also sent to principals.
    pub(crate) config: Arc<Config>,
    /// The kubeconfig and the context that the user has chosen, for the commands in remedies.
    pub(crate) access: Access,
}

impl Site {
    /// Returns the client for one kind of resource in the namespace.
    pub(crate) fn api<K>(&self) -> Api<K>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    /// Lists all resources of a large built-in kind, such as Pod, in the namespace.
    ///
    /// The answer is parsed into a [`Value`] first, and converted from there. The embedded API server needs that conversion
    /// anyway, while the code that parses these kinds straight from text would add half a megabyte to the binary.
    pub(crate) async fn list<K>(&self) -> Result<Vec<K>, kube::Error>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + DeserializeOwned,
    {
        let (trees, _) = list_fields::<K, Value>(&self.api(), ListParams::default(), Request::list).await?;
        trees.iter().map(|tree| K::deserialize(tree).map_err(kube::Error::SerdeError)).collect()
    }

    #[cfg(test)]
    pub(crate) fn new(client: Client, namespace: &str, server: &str) -> Self {
        let config = Config::new(Uri::from_static("http://localhost"));
        Self {
            client,
            namespace: namespace.to_owned(),
            server: server.to_owned(),
            config: Arc::new(config),
            access: Access::default(),
        }
    }

    /// Returns true if RBAC lets the user create ConfigMaps in the namespace, and so write records such as the fleet's log
    /// without a principal. It is also true if the access review fails.
    pub(crate) async fn may_write(&self) -> bool {
        self.may("create", &ApiResource::erase::<ConfigMap>(&()), &self.namespace).await
    }

    /// Asks the API server whether the user may apply `verb` to a resource in `namespace`. If that review fails, this returns
    /// true.
    pub(crate) async fn may(&self, verb: &str, resource: &ApiResource, namespace: &str) -> bool {
        let attributes = ResourceAttributes {
            verb: Some(verb.to_owned()),
            group: Some(resource.group.clone()),
            resource: Some(resource.plural.clone()),
            namespace: Some(namespace.to_owned()),
            ..ResourceAttributes::default()
        };
        let spec =
            SelfSubjectAccessReviewSpec { resource_attributes: Some(attributes), ..Default::default() };
        // If the review fails, the request itself will show whether it is allowed.
        self_review::may(&self.client, spec).await.unwrap_or(true)
    }

    /// Returns the user's name at the API server, or an empty string if the API server does not tell.
    pub(crate) async fn user(&self) -> String {
        self_review::user(&self.client).await
    }

    /// Returns true if `self` and `other` lead to the same cluster. A cluster can have several URLs, so with different URLs the
    /// UIDs of the namespace kube-system are compared. If the user may not read one of them, the clusters count as different.
    ///
    /// # Errors
    /// A cluster cannot be reached.
    pub(crate) async fn is_on_cluster_of(&self, other: &Self) -> Result<bool, Failure> {
        if self.server == other.server {
            return Ok(true);
        }
        let own = self.cluster_uid().await?;
        let others = other.cluster_uid().await?;
        Ok(own.is_some() && own == others)
    }

    /// Returns the address of `port` on the API server's host, where the principal of an embedded control plane listens.
    pub(crate) fn neighbour(&self, port: u16) -> Option<HostPort> {
        HostPort::new(self.server.parse::<Uri>().ok()?.host()?, port).ok()
    }

    /// Returns the UID of the namespace kube-system, or `None` if the API server refuses to show it.
    async fn cluster_uid(&self) -> Result<Option<String>, Failure> {
        let namespaces: Api<Namespace> = Api::all(self.client.clone());
        match namespaces.get_metadata("kube-system").await {
            Ok(found) => Ok(found.metadata.uid),
            Err(kube::Error::Api(_)) => Ok(None),
            Err(error) => Err(error).or_fail(format!("cannot reach {}", self.server)),
        }
    }
}
