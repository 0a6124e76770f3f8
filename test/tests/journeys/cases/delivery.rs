//! Journeys of rollouts, pauses and the order between Applications.

pub(crate) mod dependencies;
pub(crate) mod gates;
pub(crate) mod nights;
pub(crate) mod pace;
pub(crate) mod pause;
pub(crate) mod pods;
pub(crate) mod releases;
pub(crate) mod rollouts;
pub(crate) mod shop;
