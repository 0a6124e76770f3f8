//! Errors that end a principal.

use std::net::SocketAddr;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot listen on {address}: {source}")]
    Bind { address: SocketAddr, source: std::io::Error },
    /// The control plane's UUID could not be read or created.
    #[error("cannot read or create the ConfigMap {name} in namespace {namespace}: {source}")]
    Identity { name: &'static str, namespace: String, source: Box<kube::Error> },
    /// A metric could not be registered, as happens when two have the same name.
    #[error(transparent)]
    Metrics(#[from] tiphys_core::process::metrics::Error),
}
