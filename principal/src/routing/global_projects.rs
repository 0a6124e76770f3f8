//! Argo CD's global projects: the setting `globalProjects` in the control plane's `argocd-cm` selects AppProjects by
//! their labels, and the restrictions of a global project apply to all of them. Clusters do not have this setting, so
//! their copies contain the restrictions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::Api;
use kube::api::ListParams;
use kube::core::{Request, Selector, SelectorExt as _};
use parking_lot::{Mutex, RwLock};
use serde::Deserialize;
use serde_json::Value;
use serde_saphyr::DuplicateKeyPolicy;
use tiphys_core::process::retry::retry;
use tiphys_kube::client::is_transient;
use tiphys_kube::compare_and_swap;
use tiphys_kube::lists::{Identity, list_fields};
use tiphys_kube::reflector::Reflector;
use tiphys_model::Object;
use tiphys_model::argocd::{DEFAULT_PROJECT, ProjectSpec, SETTINGS, annotation};
use tiphys_model::object::ObjectExt as _;
use tokio::sync::watch;

/// The key of the setting, in Argo CD's ConfigMap and in [`LAST_VALID`].
const KEY: &str = "globalProjects";
/// ConfigMap with the last valid setting, for principals that start while the present one is unusable.
pub const LAST_VALID: &str = "tiphys-global-projects";
/// The delay before another attempt to read [`LAST_VALID`].
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a failed write of [`LAST_VALID`] is retried.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// The names of the fields in the setting, which Argo CD accepts in upper and lower case.
const FIELDS: [&str; 7] =
    ["projectName", "labelSelector", "matchLabels", "matchExpressions", "key", "operator", "values"];
/// The lists of a project's spec to which Argo CD appends those of its global projects.
const MERGED: [&str; 8] = [
    "clusterResourceWhitelist",
    "clusterResourceBlacklist",
    "namespaceResourceWhitelist",
    "namespaceResourceBlacklist",
    "syncWindows",
    "sourceRepos",
    "destinations",
    "destinationServiceAccounts",
];

/// The global projects that are in force.
#[derive(Debug, Default)]
pub(crate) struct GlobalProjects {
    /// The last valid setting, or `None` if this process has found none.
    setting: RwLock<Option<Arc<Setting>>>,
    /// Deleted global projects that are still in force, by name.
    deleted: Mutex<BTreeMap<String, Arc<Object>>>,
    /// Grows after each change of the other fields.
    revision: AtomicU64,
}

/// The parsed setting `globalProjects`, in its order.
#[derive(Debug, Default)]
pub(crate) struct Setting(Vec<GlobalProject>);

#[derive(Debug)]
struct GlobalProject {
    name: String,
    /// Selects the AppProjects that are restricted. It is `None` if the setting has an invalid selector.
    selector: Option<Selector>,
}

/// One entry of the setting, as users write it.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct SettingEntry {
    project_name: String,
    label_selector: LabelSelector,
}

/// Why no setting could be got from a ConfigMap: the request failed, the text is no YAML, or the YAML has the wrong shape.
#[derive(Debug, thiserror::Error)]
enum SettingError {
    #[error(transparent)]
    Read(#[from] kube::Error),
    #[error(transparent)]
    Yaml(#[from] serde_saphyr::Error),
    #[error(transparent)]
    Shape(#[from] serde_json::Error),
}

/// Normalises the parsed YAML of the setting, so that serde accepts as much as Argo CD does.
///
/// Keys get the spelling that they have in `fields`, null fields are dropped, and numbers and booleans become strings.
/// Within `matchLabels`, `fields` is empty: the keys there are labels, and null is an empty value.
fn normalize(value: Value, fields: &[&str]) -> Value {
    let is_in_labels = fields.is_empty();
    match value {
        Value::Object(entries) => {
            let mut normalized = serde_json::Map::new();
            for (name, value) in entries {
                if value.is_null() && !is_in_labels {
                    continue;
                }
                match fields.iter().find(|field| field.eq_ignore_ascii_case(&name)) {
                    Some(&"matchLabels") => {
                        normalized.insert("matchLabels".to_owned(), normalize(value, &[]))
                    }
                    Some(field) => normalized.insert((*field).to_owned(), normalize(value, fields)),
                    None => normalized.insert(name, normalize(value, fields)),
                };
            }
            Value::Object(normalized)
        }
        Value::Array(items) => items.into_iter().map(|item| normalize(item, fields)).collect(),
        Value::Bool(value) => value.to_string().into(),
        Value::Number(value) if value.is_f64() => value.as_f64().unwrap_or_default().to_string().into(),
        Value::Number(value) => value.to_string().into(),
        Value::Null if is_in_labels => "".into(),
        Value::String(_) | Value::Null => value,
    }
}

/// How far this process is with reading the setting for the first time.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FirstRead {
    /// The first attempt has not ended yet.
    Awaited,
    /// The last attempt has failed for this reason.
    Failed(String),
    /// The ConfigMaps have been read, even if neither has a valid setting. Later failures do not change this state.
    Done,
}

impl Setting {
    /// Parses the setting as leniently as Argo CD does. For example, the last of repeated keys counts.
    fn parse(text: &str) -> Result<Self, SettingError> {
        if text.trim().is_empty() {
            return Ok(Self::default());
        }
        let options = serde_saphyr::options! { duplicate_keys: DuplicateKeyPolicy::LastWins };
        let yaml: Value = serde_saphyr::from_str_with_options(text, options)?;
        let entries: Option<Vec<SettingEntry>> = serde_json::from_value(normalize(yaml, &FIELDS))?;

        let read = |entry: SettingEntry| GlobalProject {
            name: entry.project_name,
            selector: if is_valid(&entry.label_selector) {
                entry.label_selector.try_into().ok()
            } else {
                None
            },
        };
        Ok(Self(entries.unwrap_or_default().into_iter().map(read).collect()))
    }

    /// Returns the names of the global projects, even of those for which no AppProject exists.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|global| global.name.as_str())
    }

    /// Returns an AppProject with the restrictions of its global projects, as Argo CD's `GetAppVirtualProject` does. `find`
    /// looks up an AppProject by its name.
    pub(crate) fn merge(
        &self,
        project: &Arc<Object>,
        find: impl Fn(&str) -> Option<Arc<Object>>,
    ) -> Arc<Object> {
        let mut merged = Arc::clone(project);
        for global in self.0.iter().filter(|global| global.name != project.name()) {
            // Argo CD ignores all entries after one with an invalid selector or a missing project.
            let Some(selector) = &global.selector else { break };
            if !selector.matches(&project.metadata.labels.clone().unwrap_or_default()) {
                continue;
            }
            let Some(global) = find(&global.name) else { break };
            append(Arc::make_mut(&mut merged), &global);
        }
        if !Arc::ptr_eq(&merged, project) && merged.data != project.data {
            Arc::make_mut(&mut merged).annotate(annotation::GLOBAL_RESTRICTIONS, "true");
        }
        merged
    }
}

/// Returns the AppProjects of a control plane with the restrictions of their global projects.
///
/// `settings` is the ConfigMap [`SETTINGS`]. If its setting is invalid, the projects are returned as they are.
pub fn restrict(projects: Vec<Object>, settings: Option<&ConfigMap>) -> Vec<Object> {
    let Ok(setting) = Setting::parse(settings.map_or("", text_of)) else { return projects };
    let projects: Vec<Arc<Object>> = projects.into_iter().map(Arc::new).collect();
    let find = |name: &str| projects.iter().find(|project| project.name() == name).cloned();
    projects.iter().map(|project| Object::clone(&setting.merge(project, find))).collect()
}

/// Appends the [`MERGED`] lists of a global project to those of an AppProject.
fn append(project: &mut Object, global: &Object) {
    let Some(Value::Object(spec)) = project.data.get_mut("spec") else { return };
    for field in MERGED {
        let Value::Array(more) = &ProjectSpec::of(global).json()[field] else { continue };
        if more.is_empty() {
            continue;
        }
        if let Some(Value::Array(own)) = spec.get_mut(field) {
            own.extend(more.iter().cloned());
        } else {
            spec.insert(field.to_owned(), Value::Array(more.clone()));
        }
    }
}

/// Returns false for a selector that Kubernetes refuses: `In` and `NotIn` need values, and other operators allow none.
fn is_valid(selector: &LabelSelector) -> bool {
    selector.match_expressions.iter().flatten().all(|expression| {
        let has_values = expression.values.as_ref().is_some_and(|values| !values.is_empty());
        has_values == matches!(expression.operator.as_str(), "In" | "NotIn")
    })
}

impl GlobalProjects {
    /// Returns the deleted global project with this name, if it is still in force.
    pub(crate) fn deleted(&self, name: &str) -> Option<Arc<Object>> {
        self.deleted.lock().get(name).cloned()
    }

    /// Keeps a deleted global project in force, until it is created again or [`Self::end_all_deleted`] is called.
    pub(crate) fn keep_deleted(&self, name: &str, last: Arc<Object>) {
        self.deleted.lock().insert(name.to_owned(), last);
        self.count_change();
    }

    /// Ends the deleted global project with this name, and returns it if it was still in force.
    pub(crate) fn end_deleted(&self, name: &str) -> Option<Arc<Object>> {
        let ended = self.deleted.lock().remove(name);
        self.count_change();
        ended
    }

    /// Ends all deleted global projects, and returns them by name.
    pub(crate) fn end_all_deleted(&self) -> BTreeMap<String, Arc<Object>> {
        let ended = std::mem::take(&mut *self.deleted.lock());
        self.count_change();
        ended
    }

    /// Returns a number that grows whenever the setting or the deleted global projects may have changed.
    pub(crate) fn revision(&self) -> u64 {
        self.revision.load(Ordering::Acquire)
    }

    fn count_change(&self) {
        self.revision.fetch_add(1, Ordering::Release);
    }

    pub(crate) fn setting(&self) -> Arc<Setting> {
        self.setting.read().clone().unwrap_or_default()
    }

    /// Returns true if a valid setting was found, even an empty one. It is false if Argo CD's ConfigMap has been missing or
    /// invalid since this process started, and no last valid setting is stored.
    pub(crate) fn is_known(&self) -> bool {
        self.setting.read().is_some()
    }

    /// Watches the setting in Argo CD's ConfigMap. Never returns.
    ///
    /// If the setting becomes unusable, the last valid one stays in force, because a change freeze would end without it.
    /// `on_map` gets each state of the ConfigMap, `on_change` the former and the present setting, and `on_problem` each
    /// warning for users. `projects` is listed only to tell a new control plane from a damaged one.
    pub(crate) async fn follow(
        &self,
        maps: Api<ConfigMap>,
        projects: Api<Object>,
        first_read: &watch::Sender<FirstRead>,
        on_map: impl Fn(&ConfigMap),
        on_change: impl Fn(&Setting, &Setting),
        on_problem: impl Fn(&str),
    ) {
        let mut states = Reflector::one(maps.clone(), SETTINGS);
        loop {
            let map = match states.next_state().await {
                Ok(map) => map,
                Err(error) => {
                    report_unread(
                        format!("the global projects are unknown: {error}"),
                        first_read,
                        &on_problem,
                    );
                    continue;
                }
            };

            let problem = if let Some(map) = &map {
                on_map(map);
                match Setting::parse(text_of(map)) {
                    Ok(setting) => {
                        self.replace(setting, &on_change);
                        set_read(first_read);
                        remember_or_warn(&maps, text_of(map), &on_problem).await;
                        continue;
                    }
                    Err(error) => format!("{KEY} in ConfigMap {SETTINGS} is invalid: {error}"),
                }
            } else {
                // Argo CD does not work without its ConfigMap, so this is no decision about global projects.
                format!("ConfigMap {SETTINGS} is missing")
            };

            // The setting is unusable. A process that has just started takes the last valid one from its own ConfigMap.
            if *first_read.borrow() != FirstRead::Done {
                match recall(&maps).await {
                    Ok(Some(last)) => self.replace(last, &on_change),
                    // A control plane without projects may be new.
                    Ok(None) if map.is_none() && !has_any(&projects).await => {}
                    Ok(None) => on_problem(&format!(
                        "{problem}, and ConfigMap {LAST_VALID} has no valid state, so no global projects are in force, and agents \
                         whose clusters have restrictions of one are refused: restore {SETTINGS}"
                    )),
                    Err(error) => {
                        let problem =
                            format!("{problem}; cannot read the last valid state in {LAST_VALID}: {error}");
                        report_unread(problem, first_read, &on_problem);
                        tokio::time::sleep(RETRY_DELAY).await;
                        // A new reflector reports the present state again, which repeats this attempt.
                        states = Reflector::one(maps.clone(), SETTINGS);
                        continue;
                    }
                }
            }

            let setting = self.setting();
            let names: Vec<&str> = setting.names().collect();
            if !names.is_empty() {
                on_problem(&format!("{problem}; the last valid global projects stay in force: {names:?}"));
            }
            set_read(first_read);
        }
    }

    /// Puts a setting into force, and calls `on_change` with the former one and this one.
    fn replace(&self, next: Setting, on_change: impl Fn(&Setting, &Setting)) {
        let next = Arc::new(next);
        let former = self.setting.write().replace(Arc::clone(&next)).unwrap_or_default();
        self.count_change();
        on_change(&former, &next);
    }
}

fn set_read(first_read: &watch::Sender<FirstRead>) {
    first_read.send_replace(FirstRead::Done);
}

/// Reports why the setting cannot be read. If it has never been read, this also becomes the reason for not being ready.
fn report_unread(problem: String, first_read: &watch::Sender<FirstRead>, on_problem: impl Fn(&str)) {
    on_problem(&problem);
    first_read.send_if_modified(|known| {
        let failed = FirstRead::Failed(problem);
        let is_new = *known != FirstRead::Done && *known != failed;
        if is_new {
            *known = failed;
        }
        is_new
    });
}

/// Stores a valid setting in [`LAST_VALID`], with retries, and reports it if that fails.
async fn remember_or_warn(maps: &Api<ConfigMap>, setting: &str, on_problem: impl Fn(&str)) {
    if let Err(error) = retry(WRITE_TIMEOUT, is_transient, || remember(maps, setting)).await {
        on_problem(&format!(
            "cannot write the global projects to ConfigMap {LAST_VALID}, from which a restarted principal takes them if \
             {SETTINGS} is invalid: {error}; allow this process to create and update it"
        ));
    }
}

fn text_of(map: &ConfigMap) -> &str {
    map.data.as_ref().and_then(|data| data.get(KEY)).map_or("", String::as_str)
}

async fn last_valid(maps: &Api<ConfigMap>) -> Result<Option<ConfigMap>, kube::Error> {
    let params = ListParams::default().fields(&format!("metadata.name={LAST_VALID}"));
    Ok(maps.list(&params).await?.items.pop())
}

/// Returns the setting that is stored in [`LAST_VALID`], or `None` if that ConfigMap does not exist.
async fn recall(maps: &Api<ConfigMap>) -> Result<Option<Setting>, SettingError> {
    let Some(map) = last_valid(maps).await? else { return Ok(None) };
    Setting::parse(text_of(&map)).map(Some)
}

/// Returns true if users have created an AppProject, or if the projects cannot be listed. `default` does not count,
/// because Argo CD creates it by itself.
async fn has_any(projects: &Api<Object>) -> bool {
    match list_fields::<_, Identity>(projects, ListParams::default(), Request::list_metadata).await {
        Ok((found, _)) => found.iter().any(|project| project.metadata.name != DEFAULT_PROJECT),
        Err(_) => true,
    }
}

/// Writes the text of a valid setting to [`LAST_VALID`], unless it is there already. No ConfigMap is created for an empty one.
async fn remember(maps: &Api<ConfigMap>, setting: &str) -> Result<(), kube::Error> {
    let data = Some([(KEY.to_owned(), setting.to_owned())].into());
    let change = |map: Option<ConfigMap>| {
        let is_outdated = map.as_ref().map_or("", text_of) != setting;
        is_outdated.then(|| ConfigMap { data: data.clone(), ..map.unwrap_or_default() })
    };
    compare_and_swap::update_known(maps, LAST_VALID, last_valid(maps).await?, change).await.map(drop)
}

/// Waits until the setting was read, or found to be missing or invalid: before that, AppProjects would be sent without their
/// restrictions. `note` gets the reason for the wait.
pub(crate) async fn wait_until_read(mut first_read: watch::Receiver<FirstRead>, note: impl Fn(&str)) {
    loop {
        match &*first_read.borrow_and_update() {
            FirstRead::Done => return,
            FirstRead::Failed(reason) => note(reason),
            FirstRead::Awaited => {}
        }
        if first_read.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests;
