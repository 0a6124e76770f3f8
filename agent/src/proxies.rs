//! The cluster's ends of the proxies for Kubernetes' API, for Argo CD's Redis, and for its repo-server.

pub(crate) mod redis;
pub(crate) mod repo_server;
pub(crate) mod resource;
