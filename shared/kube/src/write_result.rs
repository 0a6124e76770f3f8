//! The outcome of a write, which an informer can add to its store.

use std::sync::Arc;

use tiphys_core::model::Object;

#[derive(Clone, Debug, PartialEq)]
pub enum WriteResult {
    Unchanged,
    Created(Arc<Object>),
    Updated {
        /// The resource version that was replaced.
        from: String,
        object: Arc<Object>,
    },
    /// An object of the cluster itself became an agent's copy, or the reverse.
    ChangedOwner,
    /// Finalizers may still delay the end of the resource.
    Deleted,
}
