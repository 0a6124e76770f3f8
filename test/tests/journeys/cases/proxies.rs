//! Journeys through the proxies for Kubernetes' API, Redis and the repo-server.

pub(crate) mod guestbook;
pub(crate) mod without_git;
