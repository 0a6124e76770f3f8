//! Fleets for tests, the simulation, and with the feature `full` the modules of the program `bench`.

#[cfg(feature = "full")]
pub mod brokers;
#[cfg(feature = "full")]
pub mod chaos;
pub mod cluster;
pub mod collector;
pub mod fuzz;
pub mod installation;
#[cfg(feature = "full")]
pub mod load;
#[cfg(feature = "full")]
pub mod moving;
pub mod process;
pub mod program;
pub mod repo_server;
pub mod rollouts;
#[cfg(feature = "full")]
pub mod rotation;
pub mod simulation;

/// The image with a shell and its usual tools that `hack/images.sh` makes.
pub const TOOLS_IMAGE: &str = "localhost/tools:test";
/// The image of Tiphys, likewise.
pub const TIPHYS_IMAGE: &str = concat!("localhost/tiphys:", env!("CARGO_PKG_VERSION"));
