//! Argo CD's repository Secrets: finds the credentials for a URL as its controller does, and keeps them out of errors.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Map, Value};
use tiphys_core::model::argocd::{label, normalize_git_url};
use tiphys_manifests::schema::Type::{Flag, Integer, Text};
use tiphys_manifests::schema::{self, Field, Type};

use super::Error;

/// A key of a Secret: its name, its type, its number in Argo CD's `Repository` and in `RepoCreds`, and its role.
struct Key(&'static str, Type, u32, Option<u32>, Role);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Setting,
    /// A repository with it takes nothing from a template.
    Login,
    /// It is hidden in errors.
    Secret,
    SecretLogin,
}

const KEYS: &[Key] = &[
    Key("url", Text, 1, Some(1), Role::Setting),
    Key("username", Text, 2, Some(2), Role::SecretLogin),
    Key("password", Text, 3, Some(3), Role::SecretLogin),
    Key("sshPrivateKey", Text, 4, Some(4), Role::SecretLogin),
    Key("insecureIgnoreHostKey", Flag, 6, None, Role::Setting),
    Key("insecure", Flag, 7, None, Role::Setting),
    Key("enableLfs", Flag, 8, None, Role::Setting),
    Key("tlsClientCertData", Text, 9, Some(5), Role::Login),
    Key("tlsClientCertKey", Text, 10, Some(6), Role::Secret),
    Key("type", Text, 11, Some(12), Role::Setting),
    Key("name", Text, 12, None, Role::Setting),
    Key("enableOCI", Flag, 14, Some(11), Role::Setting),
    Key("githubAppPrivateKey", Text, 15, Some(7), Role::SecretLogin),
    Key("githubAppID", Integer, 16, Some(8), Role::Setting),
    Key("githubAppInstallationID", Integer, 17, Some(9), Role::Setting),
    Key("githubAppEnterpriseBaseUrl", Text, 18, Some(10), Role::Setting),
    Key("proxy", Text, 19, Some(19), Role::Setting),
    Key("project", Text, 20, None, Role::Setting),
    Key("gcpServiceAccountKey", Text, 21, Some(13), Role::Secret),
    Key("forceHttpBasicAuth", Flag, 22, Some(20), Role::Setting),
    Key("noProxy", Text, 23, Some(23), Role::Setting),
    Key("useAzureWorkloadIdentity", Flag, 24, Some(24), Role::Login),
    Key("bearerToken", Text, 25, Some(25), Role::SecretLogin),
    Key("insecureOCIForceHttp", Flag, 26, Some(26), Role::Setting),
    Key("depth", Integer, 27, None, Role::Setting),
    Key("azureServicePrincipalClientId", Text, 29, Some(29), Role::Setting),
    Key("azureServicePrincipalClientSecret", Text, 30, Some(30), Role::SecretLogin),
    Key("azureServicePrincipalTenantId", Text, 31, Some(31), Role::Setting),
    Key("azureActiveDirectoryEndpoint", Text, 32, Some(32), Role::Setting),
];

/// A shorter user name is a word such as `git`, and hiding it would make errors unreadable. Longer ones can be tokens.
const MIN_HIDDEN_NAME: usize = 16;
const HIDDEN: &str = "******";
const ESCAPED_IN_URLS: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// A Secret of the type `repository`, or a template of the type `repo-creds`.
#[derive(Clone, Default)]
pub(super) struct Repository {
    is_template: bool,
    /// Normalised.
    url: String,
    /// Only those that are set.
    values: Map<String, Value>,
    /// Why Argo CD would not use it.
    problem: Option<String>,
}

impl Repository {
    pub(super) fn read(secret: &Secret) -> Self {
        let is_template = secret.labels().get(label::SECRET_TYPE).is_some_and(|kind| kind == "repo-creds");
        let mut read = Self { is_template, ..Self::default() };
        let data = |name: &str| secret.data.as_ref()?.get(name).map(|it| String::from_utf8_lossy(&it.0));
        for Key(name, kind, ..) in KEYS.iter().filter(|key| !is_template || key.3.is_some()) {
            // Argo CD spells two keys of templates differently.
            let other = || data(&format!("{}ID", name.strip_suffix("Id")?));
            let Some(text) = data(name).or_else(other).filter(|text| !text.is_empty()) else { continue };
            let value = match (kind, &*text) {
                (Flag, "0" | "f" | "F" | "false" | "False" | "FALSE") => continue,
                (Flag, "1" | "t" | "T" | "true" | "True" | "TRUE") => Some(Value::Bool(true)),
                (Flag, _) => None,
                (Integer, _) => text.parse::<i64>().ok().map(Value::from),
                _ => Some(text.into()),
            };
            match value {
                Some(value) => _ = read.values.insert((*name).to_owned(), value),
                None => {
                    read.problem =
                        Some(format!("the key {name} of the Secret {} is invalid", secret.name_any()))
                }
            }
        }
        Self { url: normalize_git_url(read.text("url")), ..read }
    }

    fn text(&self, key: &str) -> &str {
        self.values.get(key).and_then(Value::as_str).unwrap_or_default()
    }

    fn encode(&self) -> Result<Bytes, Error> {
        let failed =
            |problem: &dyn ToString| Error::Failed(format!("at the control plane, {}", problem.to_string()));
        self.problem.iter().try_for_each(|problem| Err(failed(problem)))?;
        let field = |key: &Key| Some(Field(if self.is_template { key.3? } else { key.2 }, key.0, key.1));
        let fields: Vec<Field> = KEYS.iter().filter_map(field).collect();
        schema::encode(&fields, &self.values.clone().into(), "data")
            .map(Bytes::from)
            .map_err(|error| failed(&error))
    }

    /// The forms in which Git, Helm or a proxy could repeat its credentials.
    fn secret_texts(&self) -> Vec<String> {
        let secret = KEYS.iter().filter(|key| matches!(key.4, Role::Secret | Role::SecretLogin));
        let given = secret.filter(|key| key.0 != "username" || self.text(key.0).len() >= MIN_HIDDEN_NAME);
        let in_urls = ["url", "proxy"].into_iter().filter_map(|key| {
            let login = self.text(key).split_once("://")?.1.split('/').next()?.rsplit_once('@')?.0;
            Some(login.split_once(':')?.1)
        });
        let mut texts = Vec::new();
        for value in given.map(|key| self.text(key.0)).chain(in_urls) {
            // A part of a private key is as bad as the whole.
            let lines = value.lines().map(str::trim).filter(|line| line.len() >= MIN_HIDDEN_NAME);
            texts.extend(lines.chain([value.trim()]).map(str::to_owned));
            texts.push(utf8_percent_encode(value, ESCAPED_IN_URLS).to_string());
        }
        if !self.text("password").is_empty() {
            texts.push(STANDARD.encode(format!("{}:{}", self.text("username"), self.text("password"))));
        }
        texts
    }
}

/// All such Secrets, in the order of their names.
#[derive(Clone, Default)]
pub(super) struct Credentials(Arc<[Arc<Repository>]>);

impl FromIterator<Arc<Repository>> for Credentials {
    fn from_iter<T: IntoIterator<Item = Arc<Repository>>>(secrets: T) -> Self {
        Self(secrets.into_iter().collect())
    }
}

impl Credentials {
    fn all(&self, is_template: bool) -> impl DoubleEndedIterator<Item = &Repository> {
        self.0.iter().map(Arc::as_ref).filter(move |it| it.is_template == is_template && !it.url.is_empty())
    }

    /// Argo CD's `Repository` for a URL: the project's Secret, else one without a project, with the template of the longest prefix.
    pub(super) fn repository(&self, url: &str, project: &str) -> Result<Bytes, Error> {
        let normalized = normalize_git_url(url);
        let of =
            |project: &str| self.all(false).find(|it| it.url == normalized && it.text("project") == project);
        let found = of(project).or_else(|| of("")).cloned().unwrap_or_else(|| Repository {
            values: Map::from_iter([("url".to_owned(), url.into())]),
            url: normalized.clone(),
            ..Repository::default()
        });
        self.with_template(found).encode()
    }

    /// The project-scoped repositories, which Argo CD adds to the project's `sourceRepos`.
    pub(super) fn urls_of(&self, project: &str) -> impl Iterator<Item = &str> {
        self.all(false).filter(move |it| it.text("project") == project).map(|it| it.text("url"))
    }

    fn with_template(&self, mut repository: Repository) -> Repository {
        let is_login = |key: &&Key| matches!(key.4, Role::Login | Role::SecretLogin);
        if KEYS.iter().filter(is_login).any(|key| repository.values.contains_key(key.0)) {
            return repository;
        }
        let templates = self.all(true).rev().filter(|it| repository.url.starts_with(&it.url));
        let Some(template) = templates.max_by_key(|it| it.url.len()) else { return repository };
        // A template's flags replace those of the repository, also the unset ones.
        for key in KEYS.iter().filter(|key| matches!(key, Key(_, Flag, _, Some(_), _))) {
            repository.values.remove(key.0);
        }
        for (name, value) in &template.values {
            repository.values.entry(name).or_insert_with(|| value.clone());
        }
        Repository { problem: repository.problem.or_else(|| template.problem.clone()), ..repository }
    }

    /// The repositories and the templates from which charts may take their dependencies. An invalid Secret stops only the
    /// Applications that need it.
    pub(super) fn for_charts(
        &self,
        types: &[&str],
        is_permitted: impl Fn(&str) -> bool,
    ) -> (Vec<Bytes>, Vec<Bytes>) {
        let is_used = |it: &&Repository| {
            types.iter().any(|kind| it.text("type").eq_ignore_ascii_case(kind)) && is_permitted(&it.url)
        };
        // Helm knows a repository by its name.
        let named = self.all(false).filter(|it| it.text("type") != "helm" || !it.text("name").is_empty());
        (
            named.filter(is_used).filter_map(|it| self.with_template(it.clone()).encode().ok()).collect(),
            self.all(true).filter(is_used).filter_map(|it| it.encode().ok()).collect(),
        )
    }

    /// Hides the credentials of all Secrets in an error of the repo-server, except those in `said`, the texts that the cluster has
    /// sent: errors repeat them, and a hidden one would confirm a guess.
    pub(super) fn redact(&self, error: &str, said: &str) -> String {
        let mut secrets: Vec<String> = self.0.iter().flat_map(|it| it.secret_texts()).collect();
        // One may contain another.
        secrets.sort_unstable_by_key(|text| std::cmp::Reverse(text.len()));
        let found =
            secrets.iter().filter(|text| !text.is_empty() && error.contains(*text) && !said.contains(*text));
        found.fold(error.to_owned(), |error, text| error.replace(text, HIDDEN))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::*;

    /// Each item has the Secret's `secret-type` among its keys.
    pub(in crate::repo_server) fn credentials(secrets: &Value) -> Credentials {
        let read = |secret: &Value| {
            let encoded =
                |(key, value): (&String, &Value)| (key.clone(), STANDARD.encode(value.as_str().unwrap()));
            let data: Value = secret.as_object().unwrap().iter().map(encoded).collect();
            let metadata = json!({"name": "a", "labels": {label::SECRET_TYPE: secret["secret-type"]}});
            Arc::new(Repository::read(
                &serde_json::from_value(json!({"metadata": metadata, "data": data})).unwrap(),
            ))
        };
        secrets.as_array().unwrap().iter().map(read).collect()
    }

    pub(in crate::repo_server) fn decoded(repository: &[u8]) -> Value {
        let fields: Vec<_> = KEYS.iter().map(|key| Field(key.2, key.0, key.1)).collect();
        schema::decode(&fields, repository).unwrap().into()
    }

    #[test]
    fn projects_secret_goes_before_unscoped_one_and_template() {
        let all = credentials(&json!([
            {"secret-type": "repo-creds", "url": "https://git.example.com", "password": "short"},
            {"secret-type": "repo-creds", "url": "https://git.example.com/team", "password": "long", "githubAppID": "7"},
            {"secret-type": "repository", "url": "https://git.example.com/team/a", "password": "unscoped"},
            {"secret-type": "repository", "url": "https://git.example.com/team/A.git", "password": "own", "project": "shop"},
            {"secret-type": "repository", "url": "https://git.example.com/team/b", "password": "foreign", "project": "bank"},
            {"secret-type": "repository", "url": "https://git.example.com/team/c", "enableLfs": "true", "enableOCI": "true"},
        ]));
        let found = |path: &str, project| {
            decoded(&all.repository(&format!("https://git.example.com/{path}"), project).unwrap())
        };
        let asked = [("team/a", "shop"), ("team/a", "bank"), ("team/b", "shop"), ("other", "shop")];
        assert_eq!(
            asked.map(|(path, project)| found(path, project)["password"].take()),
            ["own", "unscoped", "long", "short"]
        );
        assert_eq!(
            found("team/c", "shop"),
            json!({"url": "https://git.example.com/team/c", "password": "long", "githubAppID": 7, "enableLfs": true})
        );
        assert_eq!(
            decoded(&all.repository("https://example.org/a", "shop").unwrap()),
            json!({"url": "https://example.org/a"})
        );
    }

    #[test]
    fn invalid_secret_stops_only_its_repository() {
        let all = credentials(&json!([
            {"secret-type": "repository", "url": "https://a.example.com", "type": "helm", "name": "a", "insecure": "yes"},
            {"secret-type": "repository", "url": "https://b.example.com", "type": "helm", "name": "b"},
        ]));
        let error = all.repository("https://a.example.com", "").unwrap_err().to_string();
        assert_eq!(error, "at the control plane, the key insecure of the Secret a is invalid");
        assert_eq!(
            all.for_charts(&["helm"], |_| true).0,
            [all.repository("https://b.example.com", "").unwrap()]
        );
    }

    #[test]
    fn credentials_are_hidden_in_all_their_forms() {
        let all = credentials(&json!([{
            "secret-type": "repo-creds", "url": "https://git.example.com", "username": "git", "password": "p@ss word\n",
            "proxy": "http://me:tunnel@proxy:3128", "sshPrivateKey": "BEGIN\n0123456789abcdefgh\nEND",
        }]));
        let basic = STANDARD.encode("git:p@ss word\n");
        let error =
            format!("git: p@ss word, p%40ss%20word%0A, Basic {basic}, me:tunnel@proxy, 0123456789abcdefgh");
        assert_eq!(all.redact(&error, ""), "git: ******, ******, Basic ******, me:******@proxy, ******");
        assert_eq!(all.redact("invalid version a-tunnel", "a-tunnel"), "invalid version a-tunnel");
    }
}
