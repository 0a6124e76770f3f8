//! Fleets for tests, the simulation, and the modules of the program `bench`.

pub mod argocd;
pub mod beside;
pub mod brokers;
pub mod chaos;
pub mod cluster;
pub mod collector;
pub mod fuzz;
pub mod git;
pub mod histories;
pub mod installation;
pub mod load;
pub mod moving;
pub mod objects;
pub mod process;
pub mod process_fleet;
pub mod program;
pub mod repo_server;
pub mod rollouts;
pub mod rotation;
pub mod simulation;

/// The image with a shell and its usual tools that `hack/images.sh` makes.
pub const TOOLS_IMAGE: &str = "localhost/tools:test";
/// The image of Tiphys, likewise.
pub const TIPHYS_IMAGE: &str = concat!("localhost/tiphys:", env!("CARGO_PKG_VERSION"));
