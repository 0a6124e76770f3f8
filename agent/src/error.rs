/// Errors that stop the agent.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Metrics(#[from] tiphys_core::process::metrics::Error),
    /// The first connection failed for a reason that retrying cannot solve.
    #[error("cannot reach the principal: {0}")]
    Unreachable(#[source] tiphys_net::transport::Error),
}
