//! The synchronisation of Argo CD's resources.

pub(crate) mod autonomous;
pub(crate) mod deletion;
pub(crate) mod measurements;
pub(crate) mod operations;
pub(crate) mod resync;
pub(crate) mod spec;
pub(crate) mod status;
pub(crate) mod symptoms;
