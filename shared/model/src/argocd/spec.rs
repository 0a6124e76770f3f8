//! Views of an Application's spec.

use serde_json::Value;

use super::DEFAULT_PROJECT;
use super::source::{Source, Sources};
use super::view::{object, text, view};

view! {
    /// The `spec` of an Application.
    ApplicationSpec
}

impl<'a> ApplicationSpec<'a> {
    /// Returns the name of the AppProject, which is `default` if the spec names none.
    pub fn project(self) -> &'a str {
        project_or_default(self.0["project"].as_str())
    }

    pub fn destination(self) -> Destination<'a> {
        Destination(&self.0["destination"])
    }

    pub fn sources(self) -> Sources<'a> {
        Sources::new(self.0)
    }

    pub fn source_hydrator(self) -> Option<SourceHydrator<'a>> {
        object(&self.0["sourceHydrator"]).map(SourceHydrator)
    }

    pub fn sync_policy(self) -> SyncPolicy<'a> {
        SyncPolicy(&self.0["syncPolicy"])
    }
}

view! {
    /// A cluster and a namespace on it. In an AppProject, each of the three fields is a pattern.
    Destination
}

impl<'a> Destination<'a> {
    /// Returns the name of the cluster.
    pub fn name(self) -> &'a str {
        text(&self.0["name"])
    }

    /// Returns the URL of the cluster's API server.
    pub fn server(self) -> &'a str {
        text(&self.0["server"])
    }

    pub fn namespace(self) -> &'a str {
        text(&self.0["namespace"])
    }
}

view! {
    /// The settings with which Argo CD renders manifests into a branch, and deploys from that branch.
    SourceHydrator
}

impl<'a> SourceHydrator<'a> {
    /// Returns the source that is rendered.
    pub fn dry_source(self) -> Source<'a> {
        Source::new(&self.0["drySource"])
    }

    /// Returns the source that is deployed.
    pub fn sync_source(self) -> Source<'a> {
        Source::new(&self.0["syncSource"])
    }

    /// Returns `hydrateTo`, the staging branch that the hydrator writes instead of that of [`Self::sync_source`]. If it is
    /// not set, all fields of the result are empty.
    pub fn hydrate_to(self) -> Source<'a> {
        Source::new(&self.0["hydrateTo"])
    }
}

view! {
    /// When and how Argo CD syncs an Application.
    SyncPolicy
}

impl<'a> SyncPolicy<'a> {
    /// Returns the settings of automated sync, unless they are absent or have `enabled: false`.
    pub fn automated(self) -> Option<AutomatedSync<'a>> {
        self.automated_even_if_disabled().filter(|automated| automated.is_enabled())
    }

    pub fn automated_even_if_disabled(self) -> Option<AutomatedSync<'a>> {
        object(&self.0["automated"]).map(AutomatedSync)
    }

    /// Returns the list of sync options, to copy it into an operation. It is `null` if absent.
    pub fn sync_options_json(self) -> &'a Value {
        &self.0["syncOptions"]
    }

    /// Returns the retry strategy, to copy it into an operation.
    pub fn retry_json(self) -> Option<&'a Value> {
        object(&self.0["retry"])
    }
}

view! {
    /// The settings of automated sync.
    AutomatedSync
}

impl AutomatedSync<'_> {
    /// Returns false only for an explicit `enabled: false`.
    pub fn is_enabled(self) -> bool {
        self.0["enabled"] != false
    }

    /// Returns true if automated sync is set to delete resources that have left Git (`prune`). It does not check whether
    /// automated sync is enabled.
    pub fn prunes(self) -> bool {
        self.0["prune"] == true
    }

    /// Returns true if automated sync is set to undo changes that were made on the cluster (`selfHeal`).
    pub fn heals_itself(self) -> bool {
        self.0["selfHeal"] == true
    }

    /// Returns true if automated sync may go ahead even if that prunes all resources of the Application (`allowEmpty`).
    pub fn allows_empty(self) -> bool {
        self.0["allowEmpty"] == true
    }
}

/// Returns the AppProject that the value of `spec.project` names: `default` if it is absent or empty.
pub fn project_or_default(project: Option<&str>) -> &str {
    project.filter(|name| !name.is_empty()).unwrap_or(DEFAULT_PROJECT)
}
