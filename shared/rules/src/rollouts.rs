//! The rules of gated rollouts, without I/O.
//!
//! A cluster gets only the spec that its [`record::Entry`] holds, with exact revisions. One cluster of the first wave, the scout,
//! follows the branches. When they or the originals move, [`plan::plan`] captures that as a change, and gives it to one wave after
//! the other. The module [`plan`] describes the states and the rules.
//!
//! [`pinning`](crate::pinning) gives an Application exact revisions, and [`readiness`](crate::readiness) says whether it is ready at
//! them. The order between Applications uses the same two.

pub mod command;
pub mod comparison;
pub mod diff;
pub mod plan;
pub mod policy;
pub mod record;
pub mod report;
pub mod user_syncs;
pub mod waits;

use tiphys_model::resource::ApiNames;

pub const ROLLOUTS: ApiNames = ("tiphys.io", "v1alpha1", "ProgressiveRollout", "progressiverollouts");
pub const RECORDS: ApiNames = ("tiphys.io", "v1alpha1", "RolloutRecord", "rolloutrecords");

/// The CRDs of `ProgressiveRollout` and `RolloutRecord`, as YAML.
pub const CRDS: [&str; 2] = [
    include_str!("../../../manifests/helm/tiphys-principal/files/crds/progressiverollouts.yaml"),
    include_str!("../../../manifests/helm/tiphys-principal/files/crds/rolloutrecords.yaml"),
];
