//! Writes the support bundle: one archive with the findings, and with the state and the logs of each side.
//!
//! People attach it to public bug reports. Errors, annotations, Helm values and variables can hold credentials, and no search finds
//! them all. So it has only what [`fields`] lists, and of an error only its well-known causes.

mod excerpt;
mod fields;
mod logs;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use k8s_openapi::api::core::v1::{ConfigMap, Event, Pod, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::{ApiResource, ListParams, LogParams};
use kube::{Api, ResourceExt as _};
use serde_json::{Value, json};
use tiphys_admin::held_deletion;
use tiphys_core::process::clock;
use tiphys_kube::lists::list_all;
use tiphys_model::Object;
use tiphys_model::argocd_settings::{Place, Setting};
use tiphys_model::causes::known_causes;
use tiphys_model::value::{boolean, duration};

use self::excerpt::{Fields, OMITTED, excerpt, name};
use self::logs::excerpt_of_log;
use super::finding::Finding;
use super::snapshot::Facts;
use crate::failure::{Failure, OrFail as _, error_chain};
use crate::operator::Site;
use crate::operator::installation::{Part, container_of};
use crate::{file, output};

const LOG_LINES: i64 = 5000;

pub(super) struct Bundle {
    /// The text of each file, by its path in the archive.
    files: BTreeMap<String, String>,
}

impl Bundle {
    pub(super) async fn collect(findings: &[Finding], sides: &[(&Site, Part, &Facts)]) -> Self {
        let mut bundle = Self { files: BTreeMap::new() };
        let names: BTreeSet<&str> = sides.iter().flat_map(|(_, _, facts)| names_in(facts)).collect();
        let findings: Value = findings.iter().map(|finding| excerpt_of_finding(finding, &names)).collect();
        bundle.add("findings", &json!({"version": env!("CARGO_PKG_VERSION"), "findings": findings}));
        for (site, part, facts) in sides {
            bundle.add_side(site, *part, facts).await;
        }
        bundle
    }

    fn add(&mut self, path: &str, content: &Value) {
        self.files.insert(format!("{path}.json"), format!("{content:#}\n"));
    }

    /// Adds the directory of one side. A file that cannot be read has the causes of the error in its place.
    async fn add_side(&mut self, site: &Site, part: Part, facts: &Facts) {
        let side = part.name();
        output::say(&format!("collecting the state and the logs of the {side}"));
        self.add_secrets(side, facts);
        self.add_settings(side, facts);
        for (name, map) in facts.config_maps.iter().flatten() {
            if let Some(content) = excerpt_of_config_map(name, map) {
                self.add(&format!("{side}/configmaps/{name}"), &content);
            }
        }
        let applications = excerpts(facts.applications.iter().flatten(), fields::APPLICATION);
        self.add(&format!("{side}/applications"), &applications);
        self.add(&format!("{side}/appprojects"), &excerpts(facts.projects.iter().flatten(), fields::PROJECT));
        self.add(&format!("{side}/progressiverollouts"), &excerpts(&facts.rollouts, fields::ROLLOUT));

        for (kind, fields) in [
            (ApiResource::erase::<Pod>(&()), fields::POD),
            (ApiResource::erase::<Service>(&()), fields::SERVICE),
            (ApiResource::erase::<NetworkPolicy>(&()), fields::NETWORK_POLICY),
            (ApiResource::erase::<Event>(&()), fields::EVENT),
        ] {
            let api = Api::<Object>::namespaced_with(site.client.clone(), &site.namespace, &kind);
            let content = match list_all(&api, ListParams::default()).await {
                Ok(objects) => excerpts(objects.iter().flatten(), fields),
                Err(error) => json!({"error": known_causes(&error_chain(&error))}),
            };
            self.add(&format!("{side}/{}", kind.plural), &content);
        }
        // The file of the pods has the error if they cannot be listed.
        for pod in site.list::<Pod>().await.unwrap_or_default() {
            self.add_logs(site, part, &pod).await;
        }
    }

    fn add_secrets(&mut self, side: &str, facts: &Facts) {
        let mut listed = Vec::new();
        for (name, secret) in facts.secrets.iter().flatten() {
            let keys: Vec<&String> = secret.data.iter().flat_map(BTreeMap::keys).collect();
            listed.push(json!({"name": name, "type": secret.type_, "labels": secret.labels(), "keys": keys}));
        }
        self.add(&format!("{side}/secrets"), &excerpt(&json!(listed), fields::SECRET));
    }

    fn add_settings(&mut self, side: &str, facts: &Facts) {
        let options: Value = facts.options.iter().map(|option| setting(&option.key, &option.value)).collect();
        // Unknown keys are left out, because anything may be in them.
        let compared = |place: Place| -> Value {
            let entries = facts.config_map(place.name()).into_iter().flatten();
            let known =
                entries.filter(|(key, _)| Setting::find(place, key).is_some_and(Setting::is_compared));
            known.map(|(key, value)| setting(key, value)).collect()
        };
        let settings = json!({
            "kubernetes": facts.kubernetes.map(|version| version.to_string()),
            "options": options,
            "connections": excerpt(&json!(facts.probes), fields::PROBE),
            Place::Cm.name(): compared(Place::Cm),
            Place::Params.name(): compared(Place::Params),
        });
        self.add(&format!("{side}/settings"), &settings);
    }

    /// If a pod runs `part`, adds the log of each container with that image, and its log from before the last restart. The logs of
    /// sidecars are left out, because their messages are not ours.
    async fn add_logs(&mut self, site: &Site, part: Part, pod: &Pod) {
        let (Some(spec), Some(status)) = (&pod.spec, &pod.status) else { return };
        let Some((main, _)) = container_of(spec, part) else { return };
        let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
        let own: Vec<&String> = containers.filter(|it| it.image == main.image).map(|it| &it.name).collect();
        let statuses = status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
        let side = part.name();
        let name = pod.name_any();
        for container in statuses.filter(|container| own.contains(&&container.name)) {
            for (previous, extension) in [(false, "log"), (true, "previous.log")] {
                if previous && container.restart_count == 0 {
                    continue;
                }
                let params = LogParams {
                    container: Some(container.name.clone()),
                    tail_lines: Some(LOG_LINES),
                    previous,
                    ..LogParams::default()
                };
                let log =
                    site.api::<Pod>().logs(&name, &params).await.unwrap_or_else(|error| error_chain(&error));
                let path = format!("{side}/logs/{name}/{}.{extension}", container.name);
                self.files.insert(path, excerpt_of_log(&log));
            }
        }
    }

    pub(super) fn write(self, path: &Path) -> Result<(), Failure> {
        let written = self.archive().and_then(|archive| file::replace(path, &archive));
        written.or_fail(format!("cannot write {}", path.display()))?;
        output::say(&format!(
            "wrote {}; it has names, addresses and logs, so read it before you share it",
            path.display()
        ));
        Ok(())
    }

    fn archive(self) -> io::Result<Vec<u8>> {
        let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
        for (path, text) in self.files {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(clock::now().as_second().unsigned_abs());
            archive.append_data(&mut header, format!("tiphys-bundle/{path}"), text.as_bytes())?;
        }
        archive.into_inner()?.finish()
    }
}

/// Returns a list with the metadata and these `fields` of each object.
fn excerpts<'a>(objects: impl IntoIterator<Item = &'a Object>, fields: &Fields) -> Value {
    let fields = [fields::METADATA, fields].concat();
    objects.into_iter().map(|object| excerpt(&json!(object), &fields)).collect()
}

/// Returns `None` unless the ConfigMap has state of Tiphys. Others may be the user's, for example with Helm values.
fn excerpt_of_config_map(name: &str, map: &ConfigMap) -> Option<Value> {
    let parse = |text: &str| serde_json::from_str(text).unwrap_or_else(|_| Value::from(text));
    let entries = map.data.iter().flatten().map(|(key, text)| (key, parse(text)));
    if name.starts_with("tiphys-agents-") {
        Some(entries.map(|(agent, entry)| (agent, excerpt(&entry, fields::AGENT))).collect())
    } else if name.starts_with("tiphys-control") || name.starts_with("tiphys-fleet-") {
        Some(excerpt(&entries.collect(), fields::PAUSES))
    } else if name.starts_with(held_deletion::CONFIG_MAP) {
        Some(excerpt(&entries.collect(), fields::HELD_DELETIONS))
    } else {
        None
    }
}

/// Returns the key of a setting, and as much of its value as may be shown.
fn setting<'a>(key: &'a str, value: &str) -> (&'a str, String) {
    let is_plain =
        value.is_empty() || boolean(value).is_ok() || value.parse::<u32>().is_ok() || duration(value).is_ok();
    let is_shown = is_plain || fields::SETTINGS.contains(&key);
    (key, if is_shown { name(value) } else { OMITTED.to_owned() })
}

/// Returns the names of the objects and options of one side.
fn names_in(facts: &Facts) -> impl Iterator<Item = &str> {
    let secrets = facts.secrets.iter().flat_map(BTreeMap::keys);
    let config_maps = facts.config_maps.iter().flat_map(BTreeMap::keys);
    let namespaces = facts.namespaces.iter().flatten();
    let options = facts.options.iter().map(|option| &option.key);
    let objects = facts.applications.iter().chain(&facts.projects).flatten().chain(&facts.rollouts);
    let objects = objects.filter_map(|object| object.metadata.name.as_ref());
    secrets.chain(config_maps).chain(namespaces).chain(options).chain(objects).map(String::as_str)
}

/// The text of a finding may quote an option or an error. So only those of its words remain that are among the `names`.
fn excerpt_of_finding(finding: &Finding, names: &BTreeSet<&str>) -> Value {
    let words = finding.what.split(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '-' | '.'));
    let words = words.map(|word| word.trim_matches(['-', '.']));
    let mentioned: BTreeSet<&str> = words.filter(|word| names.contains(word)).collect();
    json!({
        "check": finding.check,
        "severity": finding.severity,
        "side": finding.side,
        "names": mentioned,
        "causes": known_causes(&finding.what),
    })
}
