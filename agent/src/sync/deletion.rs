//! Resources that have disappeared from this cluster, or are to be removed from it.

pub(crate) mod absent;
pub(crate) mod catalog_keys;
pub(crate) mod other_namespaces;
