//! The proxies for Kubernetes' API, Redis and the repo-server.

pub(crate) mod redis;
pub(crate) mod repo_server;
pub(crate) mod resource;
