//! Random histories: what people do to a fleet and what happens to it, checked against five promises.
//!
//! The [`generator`] turns a seed into [scripts](script), which are lists of [steps](step). `bench histories` carries them out
//! with real Argo CD, and records a [`history`] of each. The [`checker`] judges that, and [`report`] writes it down for a person.
//!
//! This crate does no I/O, and uses no code of the product. See `docs/src/histories.md`.

pub mod checker;
pub mod generator;
pub mod history;
pub mod intent;
pub mod report;
pub mod script;
pub mod step;
pub mod tally;
