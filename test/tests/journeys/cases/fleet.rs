//! Journeys in which somebody asks about the state of the fleet.

pub(crate) mod alarms;
pub(crate) mod on_call;
pub(crate) mod secrets;
