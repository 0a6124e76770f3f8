//! The outcome of a write, which an informer can add to its store.

use std::sync::Arc;

use tiphys_model::Object;

#[derive(Clone, Debug, PartialEq)]
pub enum WriteResult {
    Unchanged,
    Created(Arc<Object>),
    Updated {
        /// The resource version that the object had before the write.
        from: String,
        object: Arc<Object>,
    },
    /// The write has turned an object of the cluster itself into an agent's copy, or the reverse. It has nothing to do with
    /// owner references. This write is not added to the informer's store, so the watch reports it as a change.
    ChangedOwner,
    /// The API server has accepted the deletion. Finalizers may still keep the resource for a while.
    Deleted,
}
