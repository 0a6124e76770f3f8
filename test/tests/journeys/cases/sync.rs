//! Journeys of Argo CD's everyday use: specs, statuses, operations and deletions.

pub(crate) mod controllers;
pub(crate) mod deletion;
pub(crate) mod destinations;
pub(crate) mod hybrid;
pub(crate) mod links;
pub(crate) mod modes;
pub(crate) mod operations;
pub(crate) mod projects;
pub(crate) mod quiet;
pub(crate) mod repositories;
pub(crate) mod resources;
pub(crate) mod sets;
