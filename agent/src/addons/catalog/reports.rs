//! Sends the principal the ConfigMaps that this cluster's catalog writes for it: its exports, and its look-ups of other clusters.

use std::sync::Arc;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use serde_json::{Value, json};
use tiphys_core::body::BoxError;
use tiphys_kube::reflector::Reflector;
use tiphys_model::catalog::{self, Exports, NAMESPACE};
use tiphys_model::uses::{self, Uses};
use tiphys_model::{EventKind, Target};
use tiphys_sync::session::features::Feature;
use tiphys_sync::session::pump::SharedOutbox;

use crate::fleet::sessions::report::{Report, ReportTopic};

/// Describes one entry of a ConfigMap of the catalog, and the event that carries it to the principal.
pub(super) struct ReportSource {
    config_map: &'static str,
    entry: &'static str,
    /// Checks the entry's text, and converts it to the event's payload. After an error, nothing is sent, and the principal keeps
    /// its last report.
    parse: fn(String) -> Result<Value, BoxError>,
    target: &'static [Target; 1],
    kind: EventKind,
    /// The report is sent only to a principal that has this feature.
    feature: Feature,
    /// The warning that is logged if the ConfigMap cannot be read, or its entry is invalid.
    warning: &'static str,
}

/// The services and keys that this cluster offers to other clusters.
pub(super) const EXPORTS: ReportSource = ReportSource {
    config_map: catalog::EXPORTS,
    entry: catalog::EXPORTS_ENTRY,
    parse: |text| Ok(json!(Exports::try_from(text)?)),
    target: &[Target::Exports],
    kind: EventKind::ExportsSet,
    feature: Feature::Exports,
    warning: "cannot read this cluster's exports; other clusters keep those that they have",
};

/// This cluster's look-ups of other clusters, from which the principal draws the topology.
pub(super) const USES: ReportSource = ReportSource {
    config_map: uses::USES,
    entry: uses::USES_ENTRY,
    parse: |text| Ok(json!(serde_json::from_str::<Uses>(&text)?)),
    target: &[Target::Uses],
    kind: EventKind::UsesSet,
    feature: Feature::Uses,
    warning: "cannot read this cluster's look-ups of others; the topology lacks them",
};

/// Watches one ConfigMap of the catalog, and reports its content to the principal.
pub(super) struct ConfigMapReporter {
    source: ReportSource,
    /// The report's value is `None` while the content is missing or invalid. Nothing is sent then, so the principal keeps its last one.
    pub(super) topic: Arc<ReportTopic<Option<Value>>>,
}

impl ConfigMapReporter {
    pub(super) fn new(source: ReportSource, outbox: Arc<SharedOutbox>) -> Self {
        let report = Report {
            target: source.target,
            kind: source.kind.clone(),
            name: source.config_map,
            feature: source.feature,
            // A principal knows a report only for the length of a session.
            is_due: |_, _| true,
            document: Option::clone,
        };
        Self { source, topic: Arc::new(ReportTopic::new(report, outbox)) }
    }

    /// Keeps the report up to date with the ConfigMap, and warns once when its content becomes invalid. Never returns.
    pub(super) async fn follow(&self, maps: Api<ConfigMap>) {
        let ReportSource { config_map, entry, parse, warning, .. } = self.source;
        let mut states = Reflector::one(maps, config_map).warning(warning);
        let mut was_invalid = false;
        loop {
            let Ok(map) = states.next_state().await else { continue };
            let text = map.and_then(|map| map.data?.remove(entry));
            let parsed = text.map(parse).transpose();
            if let Err(error) = &parsed
                && !was_invalid
            {
                tracing::warn!(namespace = NAMESPACE, config_map, %error, "{warning}");
            }
            was_invalid = parsed.is_err();
            self.topic.update(|content| *content = parsed.unwrap_or(None));
        }
    }
}
