//! Mistakes with options, certificates and backups. None of them may delete a workload, and all must be reversible.
//! Only deletions that a user has requested reach a cluster, with the user's choice of cascade.

mod argocd;
mod cluster_secrets;
mod control_planes;
mod deletions;
mod destinations;
mod direct_clusters;
mod finalizers;
mod labels;
mod limit;
mod namespaces;
mod options;
mod records;
mod sessions;
mod stage;
