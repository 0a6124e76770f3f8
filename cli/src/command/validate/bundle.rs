//! Writes the support bundle: one archive with the findings, and with the state and the logs of each side.
//!
//! Objects get only their listed fields into it, because annotations, Helm values and environment variables can hold credentials.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::RangeInclusive;
use std::path::Path;

use aho_corasick::{AhoCorasick, MatchKind};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flate2::Compression;
use flate2::write::GzEncoder;
use k8s_openapi::api::core::v1::{Event, Pod, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::{ApiResource, ListParams, LogParams};
use kube::{Api, ResourceExt as _};
use regex::Regex;
use serde_json::{Map, Value, json};
use tiphys_core::process::clock;
use tiphys_kube::cluster_secret::Cluster;
use tiphys_kube::lists::list_all;
use tiphys_model::Object;
use tiphys_model::argocd::SETTINGS;

use super::argocd_settings::is_compared;
use super::snapshot::{Facts, is_repository};
use crate::failure::{Failure, OrFail as _, error_chain};
use crate::operator::Site;
use crate::operator::installation::{Part, container_of};
use crate::{file, output};

const LOG_LINES: i64 = 5000;
/// The entries of Secrets that only name things, and without which no log could be read.
const NAMING_ENTRIES: [&str; 8] =
    ["agent", "auth_username", "name", "namespaces", "project", "server", "type", "username"];
/// The ConfigMaps with these prefixes have the state of Tiphys. Others may be the user's, for example with Helm values.
const OWN_CONFIG_MAPS: [&str; 4] =
    ["tiphys-agents-", "tiphys-control", "tiphys-fleet-", "tiphys-held-deletions"];
/// Argo CD's errors quote a failed `helm template` with its values. The group is the end of that command, of its string or of its line.
const HELM_COMMAND: &str = r#"helm template (?:[^"\\\n]|\\.)*?(` failed|"|\n|$)"#;
/// The lengths of the values that are searched for in logs and messages. Shorter ones are words such as `true`, and longer ones are
/// documents such as Helm's releases.
const HIDDEN_LENGTHS: RangeInclusive<usize> = 6..=8192;

const METADATA: [&str; 6] = [
    "/metadata/namespace",
    "/metadata/name",
    "/metadata/labels",
    "/metadata/finalizers",
    "/metadata/creationTimestamp",
    "/metadata/deletionTimestamp",
];
const APPLICATION: [&str; 9] = [
    "/spec/project",
    "/spec/destination",
    "/spec/syncPolicy",
    "/status/sync/status",
    "/status/sync/revision",
    "/status/health",
    "/status/conditions",
    "/status/operationState/phase",
    "/status/operationState/finishedAt",
];

#[derive(Default)]
pub(super) struct Bundle {
    /// The text of each file, by its path in the archive.
    files: BTreeMap<String, String>,
    /// The values of Secrets, which are removed wherever a log or a message repeats them.
    hidden: BTreeSet<String>,
}

impl Bundle {
    pub(super) fn add(&mut self, path: &str, content: &Value) {
        self.files.insert(format!("{path}.json"), format!("{content:#}\n"));
    }

    /// Adds the directory of one side. A file that cannot be read has the error in its place.
    pub(super) async fn add_side(&mut self, site: &Site, part: Part, facts: &Facts) {
        let side = part.name();
        output::say(&format!("collecting the state and the logs of the {side}"));
        self.add_secrets(side, facts);
        self.add_settings(side, facts);
        self.add(
            &format!("{side}/applications"),
            &excerpts(facts.applications.iter().flatten(), &APPLICATION),
        );
        let project = ["/spec/destinations", "/spec/sourceNamespaces", "/spec/syncWindows"];
        self.add(&format!("{side}/appprojects"), &excerpts(facts.projects.iter().flatten(), &project));
        self.add(&format!("{side}/progressiverollouts"), &excerpts(&facts.rollouts, &["/spec", "/status"]));

        let event = ["/involvedObject", "/type", "/reason", "/message", "/count", "/lastTimestamp"];
        for (kind, fields) in [
            (ApiResource::erase::<Pod>(&()), &["/status"][..]),
            (ApiResource::erase::<Service>(&()), &["/spec", "/status"]),
            (ApiResource::erase::<NetworkPolicy>(&()), &["/spec"]),
            (ApiResource::erase::<Event>(&()), &event),
        ] {
            let api = Api::<Object>::namespaced_with(site.client.clone(), &site.namespace, &kind);
            let content = match list_all(&api, ListParams::default()).await {
                Ok(objects) => excerpts(objects.iter().flatten(), fields),
                Err(error) => json!({"error": error_chain(&error)}),
            };
            self.add(&format!("{side}/{}", kind.plural), &content);
        }
        // The file of the pods has the error if they cannot be listed.
        for pod in site.list::<Pod>().await.unwrap_or_default() {
            if pod.spec.as_ref().is_some_and(|spec| container_of(spec, part).is_some()) {
                self.add_logs(site, side, &pod).await;
            }
        }
    }

    fn add_secrets(&mut self, side: &str, facts: &Facts) {
        let mut listed = Vec::new();
        for (name, secret) in facts.secrets.iter().flatten() {
            let entries = secret.data.iter().flatten();
            let keys: Vec<&String> = entries.clone().map(|(key, _)| key).collect();
            listed.push(json!({"name": name, "type": secret.type_, "labels": secret.labels(), "keys": keys}));

            for (key, value) in entries {
                let text = String::from_utf8_lossy(&value.0);
                let is_name =
                    NAMING_ENTRIES.contains(&key.as_str()) || (key == "url" && is_repository(secret));
                // A URL can have a password before its host.
                if !is_name || text.contains('@') {
                    self.hide(&text);
                }
            }
            if let Ok(cluster) = Cluster::read(secret) {
                for text in cluster.config.values().filter_map(Value::as_str) {
                    self.hide(text);
                }
            }
        }
        self.add(&format!("{side}/secrets"), &json!(listed));
    }

    /// Has a value removed from all files: as it is, as JSON escapes it, and in base64.
    fn hide(&mut self, value: &str) {
        let text = value.trim();
        if HIDDEN_LENGTHS.contains(&text.len()) {
            let quoted = json!(text).to_string();
            self.hidden.extend([
                text.to_owned(),
                quoted[1..quoted.len() - 1].to_owned(),
                STANDARD.encode(value),
            ]);
        }
    }

    fn add_settings(&mut self, side: &str, facts: &Facts) {
        let options: BTreeMap<_, _> =
            facts.options.iter().map(|option| (&option.key, &option.value)).collect();
        let mut argocd = facts.config_map(SETTINGS).cloned().unwrap_or_default();
        argocd.retain(|key, _| is_compared(key));
        let kubernetes = facts.kubernetes.map(|version| version.to_string());
        let settings = json!({"kubernetes": kubernetes, "options": options, "connections": facts.probes, SETTINGS: argocd});
        self.add(&format!("{side}/settings"), &settings);

        let is_own = |name: &str| OWN_CONFIG_MAPS.iter().any(|prefix| name.starts_with(prefix));
        for (name, map) in facts.config_maps.iter().flatten().filter(|(name, _)| is_own(name)) {
            self.add(&format!("{side}/configmaps/{name}"), &json!(map.data));
        }
    }

    /// Adds the log of each container of a pod, and that from before its last restart.
    async fn add_logs(&mut self, site: &Site, side: &str, pod: &Pod) {
        let Some(status) = &pod.status else { return };
        let name = pod.name_any();
        for container in status.init_container_statuses.iter().chain(&status.container_statuses).flatten() {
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
                self.files.insert(format!("{side}/logs/{name}/{}.{extension}", container.name), log);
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
        let secrets = AhoCorasick::builder()
            .match_kind(MatchKind::LeftmostLongest)
            .build(&self.hidden)
            .map_err(io::Error::other)?;
        let helm_commands = Regex::new(HELM_COMMAND).map_err(io::Error::other)?;
        let masks = vec!["***"; self.hidden.len()];
        let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
        for (path, text) in self.files {
            let text = helm_commands.replace_all(&text, "helm template ***$1");
            let text = secrets.replace_all(&text, &masks);
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(clock::now().as_second().unsigned_abs());
            archive.append_data(&mut header, format!("tiphys-bundle/{path}"), text.as_bytes())?;
        }
        archive.into_inner()?.finish()
    }
}

/// Returns a list with the [`METADATA`] and these `fields` of each object, which are JSON pointers.
fn excerpts<'a>(objects: impl IntoIterator<Item = &'a Object>, fields: &[&str]) -> Value {
    let excerpt = |object: &Object| {
        let whole = json!(object);
        let field = |pointer: &&str| Some((pointer[1..].replace('/', "."), whole.pointer(pointer)?.clone()));
        METADATA.iter().chain(fields).filter_map(field).collect::<Map<String, Value>>()
    };
    objects.into_iter().map(excerpt).collect()
}
