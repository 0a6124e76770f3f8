//! Decides which changes to send and to make: pure state machines, with `now` as an argument and no I/O.

pub mod annotations;
pub mod backup;
pub mod checksum;
pub mod closed_project;
pub mod deferral;
pub mod finalizers;
pub mod held_spec;
pub mod inbox;
pub mod key_removal;
pub mod merge;
pub mod mirror;
pub mod normalized;
pub mod operations;
pub mod outbox;
pub mod ownership;
pub mod preserved;
pub mod preview;
pub mod quiet;
pub mod refused;
pub mod resync;
pub mod rollout_mark;
pub mod stored_form;
pub mod tracking;
