//! Runs of remote commands, for `run`, `runs`, `session`, `service` and `system`.

mod download;
mod follow;
mod input;
mod launch;
mod remote;
pub(crate) mod report;
pub(crate) mod requests;
mod save;
mod terminal;
mod watch;

pub(crate) use self::follow::Until;
pub(crate) use self::launch::{Launch, Start};
pub(crate) use self::remote::{OneAgent, Remote};
pub(crate) use self::save::Template;
pub(crate) use self::watch::{Shown, Watch};
