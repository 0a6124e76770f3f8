//! Decides which agent gets which resource, from Argo CD's cluster Secrets, AppProjects and settings.

pub(crate) mod applications;
pub(crate) mod cluster_references;
pub(crate) mod cluster_view;
pub(crate) mod clusters;
pub(crate) mod global_projects;
pub(crate) mod holds;
pub(crate) mod mapping;
pub(crate) mod pauses;
pub(crate) mod renderer;
pub mod repositories;
pub(crate) mod resource_filters;
pub(crate) mod status_queue;
pub(crate) mod used_urls;

pub use self::cluster_references::{ClusterNames, translate};
pub use self::clusters::{Clusters, Destination};
pub use self::global_projects::{LAST_VALID, restrict};
pub use self::mapping::{Mapping, Rule, is_compared_at_control_plane, project_of_repository};
pub use self::resource_filters::translate_texts as translate_resource_filters;
