//! Argo CD's repository Secrets: finds the credentials for a URL as its controller does, and keeps them out of errors.

use std::borrow::Cow;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Map, Value};
use tiphys_manifests::schema::Type::{Flag, Integer, Text};
use tiphys_manifests::schema::{self, Field, Type};
use tiphys_model::argocd::{label, normalize_git_url};

use super::Error;

/// A key in the data of a repository Secret, and the protobuf field in which the repo-server gets its value.
struct SecretKey {
    name: &'static str,
    kind: Type,
    /// The number of the field in Argo CD's message `Repository`.
    in_repository: u32,
    /// The number of the field in Argo CD's message `RepoCreds`, or `None` if credential templates lack this key.
    in_template: Option<u32>,
    role: Role,
}

/// Whether the value of a key authenticates at the repository, and whether it is confidential.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// The value is an ordinary setting.
    Setting,
    /// The value authenticates. A repository that has such a key inherits nothing from a credential template.
    Login,
    /// The value is confidential, so it is hidden in error messages.
    Secret,
    /// The value both authenticates and is confidential.
    SecretLogin,
}

impl Role {
    fn is_login(self) -> bool {
        matches!(self, Self::Login | Self::SecretLogin)
    }

    fn is_secret(self) -> bool {
        matches!(self, Self::Secret | Self::SecretLogin)
    }
}

const fn key(
    name: &'static str,
    kind: Type,
    in_repository: u32,
    in_template: Option<u32>,
    role: Role,
) -> SecretKey {
    SecretKey { name, kind, in_repository, in_template, role }
}

const KEYS: &[SecretKey] = &[
    key("url", Text, 1, Some(1), Role::Setting),
    key("username", Text, 2, Some(2), Role::SecretLogin),
    key("password", Text, 3, Some(3), Role::SecretLogin),
    key("sshPrivateKey", Text, 4, Some(4), Role::SecretLogin),
    key("insecureIgnoreHostKey", Flag, 6, None, Role::Setting),
    key("insecure", Flag, 7, None, Role::Setting),
    key("enableLfs", Flag, 8, None, Role::Setting),
    key("tlsClientCertData", Text, 9, Some(5), Role::Login),
    key("tlsClientCertKey", Text, 10, Some(6), Role::Secret),
    key("type", Text, 11, Some(12), Role::Setting),
    key("name", Text, 12, None, Role::Setting),
    key("enableOCI", Flag, 14, Some(11), Role::Setting),
    key("githubAppPrivateKey", Text, 15, Some(7), Role::SecretLogin),
    key("githubAppID", Integer, 16, Some(8), Role::Setting),
    key("githubAppInstallationID", Integer, 17, Some(9), Role::Setting),
    key("githubAppEnterpriseBaseUrl", Text, 18, Some(10), Role::Setting),
    key("proxy", Text, 19, Some(19), Role::Setting),
    key("project", Text, 20, None, Role::Setting),
    key("gcpServiceAccountKey", Text, 21, Some(13), Role::Secret),
    key("forceHttpBasicAuth", Flag, 22, Some(20), Role::Setting),
    key("noProxy", Text, 23, Some(23), Role::Setting),
    key("useAzureWorkloadIdentity", Flag, 24, Some(24), Role::Login),
    key("bearerToken", Text, 25, Some(25), Role::SecretLogin),
    key("insecureOCIForceHttp", Flag, 26, Some(26), Role::Setting),
    key("depth", Integer, 27, None, Role::Setting),
    key("azureServicePrincipalClientId", Text, 29, Some(29), Role::Setting),
    key("azureServicePrincipalClientSecret", Text, 30, Some(30), Role::SecretLogin),
    key("azureServicePrincipalTenantId", Text, 31, Some(31), Role::Setting),
    key("azureActiveDirectoryEndpoint", Text, 32, Some(32), Role::Setting),
];

/// User names, and single lines of a credential, are hidden in errors only from this length on. A shorter name is a word such
/// as `git`, and hiding it would make errors unreadable. A longer one can be a token.
const MIN_HIDDEN_NAME: usize = 16;
const HIDDEN: &str = "******";
const ESCAPED_IN_URLS: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// The content of a Secret of the type `repository`, or of a credential template, which has the type `repo-creds`.
#[derive(Clone, Default)]
pub(super) struct Repository {
    is_template: bool,
    /// The URL, in the normalised form in which Argo CD compares URLs.
    url: String,
    /// The values by the name of their key. Empty values and flags that are false are left out.
    values: Map<String, Value>,
    /// The reason why this Secret cannot be used, if one of its values is invalid. Only renderings that need it then fail.
    problem: Option<String>,
}

impl Repository {
    /// Parses the known keys of a Secret. An invalid value is recorded as a problem, which fails only the requests that
    /// need this Secret.
    pub(super) fn read(secret: &Secret) -> Self {
        let is_template = secret.labels().get(label::SECRET_TYPE).is_some_and(|kind| kind == "repo-creds");
        let mut values = Map::new();
        let mut problem = None;
        for SecretKey { name, kind, .. } in
            KEYS.iter().filter(|key| !is_template || key.in_template.is_some())
        {
            let Some(text) = read_value(secret, name) else { continue };
            let value = match (kind, &*text) {
                (_, "") | (Flag, "0" | "f" | "F" | "false" | "False" | "FALSE") => continue,
                (Flag, "1" | "t" | "T" | "true" | "True" | "TRUE") => Some(Value::Bool(true)),
                (Flag, _) => None,
                (Integer, _) => text.parse::<i64>().ok().map(Value::from),
                _ => Some(text.into()),
            };
            if let Some(value) = value {
                values.insert((*name).to_owned(), value);
            } else {
                problem = Some(format!("the key {name} of the Secret {} is invalid", secret.name_any()));
            }
        }
        let mut repository = Self { is_template, url: String::new(), values, problem };
        repository.url = normalize_git_url(repository.text("url"));
        repository
    }

    /// Returns the text of a key, which is empty if the key is not set.
    fn text(&self, key: &str) -> &str {
        self.values.get(key).and_then(Value::as_str).unwrap_or_default()
    }

    /// Encodes the values as Argo CD's protobuf message `Repository`, or as `RepoCreds` for a template.
    fn encode(&self) -> Result<Bytes, Error> {
        if let Some(problem) = &self.problem {
            return Err(Error::Failed(format!("at the control plane, {problem}")));
        }
        let mut fields = Vec::new();
        for key in KEYS {
            let number = if self.is_template { key.in_template } else { Some(key.in_repository) };
            if let Some(number) = number {
                fields.push(Field(number, key.name, key.kind));
            }
        }
        schema::encode(&fields, &self.values.clone().into(), "data")
            .map(Bytes::from)
            .map_err(|error| Error::Failed(format!("at the control plane, {error}")))
    }

    /// Returns the confidential values of this Secret, including passwords inside its URL and its proxy's URL.
    fn secret_values(&self) -> Vec<&str> {
        let mut values = Vec::new();
        for key in KEYS.iter().filter(|key| key.role.is_secret()) {
            let value = self.text(key.name);
            if key.name != "username" || value.len() >= MIN_HIDDEN_NAME {
                values.push(value);
            }
        }
        values.extend(password_in_url(self.text("url")));
        values.extend(password_in_url(self.text("proxy")));
        values
    }

    /// Returns all forms in which Git, Helm or a proxy could repeat this Secret's credentials in an error: whole, line by
    /// line, percent-encoded, and as the value of HTTP basic authentication.
    fn secret_texts(&self) -> Vec<String> {
        let mut texts = Vec::new();
        for value in self.secret_values() {
            // A part of a private key is as bad as the whole.
            let lines = value.lines().map(str::trim).filter(|line| line.len() >= MIN_HIDDEN_NAME);
            texts.extend(lines.map(str::to_owned));
            texts.push(value.trim().to_owned());
            texts.push(utf8_percent_encode(value, ESCAPED_IN_URLS).to_string());
        }
        if !self.text("password").is_empty() {
            texts.push(STANDARD.encode(format!("{}:{}", self.text("username"), self.text("password"))));
        }
        texts
    }
}

/// Returns the value of a key in a Secret. For a name that ends in `Id`, the spelling `ID` counts too, because Argo CD
/// spells two keys of templates that way.
fn read_value<'a>(secret: &'a Secret, name: &str) -> Option<Cow<'a, str>> {
    let data = secret.data.as_ref()?;
    let value = match data.get(name) {
        Some(value) => value,
        None => data.get(&format!("{}ID", name.strip_suffix("Id")?))?,
    };
    Some(String::from_utf8_lossy(&value.0))
}

/// Returns the password in a URL of the form `scheme://user:password@host/path`.
fn password_in_url(url: &str) -> Option<&str> {
    let (_scheme, rest) = url.split_once("://")?;
    let authority = rest.split('/').next()?;
    let (login, _host) = authority.rsplit_once('@')?;
    let (_user, password) = login.split_once(':')?;
    Some(password)
}

/// The encoded repositories and credential templates from which a Helm chart may fetch its dependencies.
pub(super) struct ChartCredentials {
    pub(super) repositories: Vec<Bytes>,
    pub(super) templates: Vec<Bytes>,
}

/// All repository Secrets and credential templates of the control plane, in the order of their names.
#[derive(Clone, Default)]
pub(super) struct Credentials(Arc<[Arc<Repository>]>);

impl FromIterator<Arc<Repository>> for Credentials {
    fn from_iter<T: IntoIterator<Item = Arc<Repository>>>(secrets: T) -> Self {
        Self(secrets.into_iter().collect())
    }
}

impl Credentials {
    /// Returns the Secrets of the type `repository` that have a URL.
    fn repositories(&self) -> impl Iterator<Item = &Repository> {
        self.0.iter().map(Arc::as_ref).filter(|secret| !secret.is_template && !secret.url.is_empty())
    }

    /// Returns the credential templates that have a URL.
    fn templates(&self) -> impl DoubleEndedIterator<Item = &Repository> {
        self.0.iter().map(Arc::as_ref).filter(|secret| secret.is_template && !secret.url.is_empty())
    }

    /// Returns Argo CD's encoded `Repository` for a URL. It comes from the Secret that is scoped to `project`, or else from
    /// one without a project, or else has only the URL. A matching credential template fills in the rest.
    pub(super) fn repository(&self, url: &str, project: &str) -> Result<Bytes, Error> {
        let normalized = normalize_git_url(url);
        let scoped_to = |project: &str| {
            self.repositories().find(|secret| secret.url == normalized && secret.text("project") == project)
        };
        let repository = match scoped_to(project).or_else(|| scoped_to("")) {
            Some(secret) => secret.clone(),
            None => Repository {
                values: Map::from_iter([("url".to_owned(), url.into())]),
                url: normalized.clone(),
                ..Repository::default()
            },
        };
        self.with_template(repository).encode()
    }

    /// Returns the URLs of the repositories that are scoped to a project. Argo CD adds them to the project's `sourceRepos`.
    pub(super) fn urls_of(&self, project: &str) -> impl Iterator<Item = &str> {
        let scoped = self.repositories().filter(move |secret| secret.text("project") == project);
        scoped.map(|secret| secret.text("url"))
    }

    /// Completes a repository that has no login of its own with the credential template whose URL is the longest prefix
    /// of the repository's URL.
    fn with_template(&self, mut repository: Repository) -> Repository {
        let has_login =
            KEYS.iter().any(|key| key.role.is_login() && repository.values.contains_key(key.name));
        if has_login {
            return repository;
        }
        // `max_by_key` takes the last of equal ones, so the reversed order prefers the first template by name.
        let matching = self.templates().rev().filter(|template| repository.url.starts_with(&template.url));
        let Some(template) = matching.max_by_key(|template| template.url.len()) else {
            return repository;
        };

        // A template decides all flags that templates can have, including those that it leaves unset.
        for key in KEYS.iter().filter(|key| matches!(key.kind, Flag) && key.in_template.is_some()) {
            repository.values.remove(key.name);
        }
        for (name, value) in &template.values {
            repository.values.entry(name).or_insert_with(|| value.clone());
        }
        Repository { problem: repository.problem.or_else(|| template.problem.clone()), ..repository }
    }

    /// Returns the Secrets from which charts may fetch their dependencies: those with one of `types` and a permitted URL.
    /// Helm repositories without a name are left out. Invalid Secrets are skipped, too, so that only the Applications that
    /// need them fail.
    pub(super) fn for_charts(&self, types: &[&str], is_permitted: impl Fn(&str) -> bool) -> ChartCredentials {
        let is_usable = |secret: &Repository| {
            types.iter().any(|kind| secret.text("type").eq_ignore_ascii_case(kind))
                && is_permitted(&secret.url)
        };

        let mut repositories = Vec::new();
        for secret in self.repositories() {
            // Helm refers to a repository by its name.
            let lacks_name = secret.text("type") == "helm" && secret.text("name").is_empty();
            if !lacks_name
                && is_usable(secret)
                && let Ok(encoded) = self.with_template(secret.clone()).encode()
            {
                repositories.push(encoded);
            }
        }

        let usable_templates = self.templates().filter(|template| is_usable(template));
        let templates = usable_templates.filter_map(|template| template.encode().ok()).collect();
        ChartCredentials { repositories, templates }
    }

    /// Replaces the credentials of all Secrets in an error of the repo-server with asterisks.
    ///
    /// A credential that occurs in `from_cluster`, the texts that the cluster has sent, stays visible. Errors repeat those
    /// texts, so asterisks in their place would confirm that the cluster has guessed a credential.
    pub(super) fn redact(&self, error: &str, from_cluster: &str) -> String {
        let mut secrets: Vec<String> = self.0.iter().flat_map(|secret| secret.secret_texts()).collect();
        // Longer texts are replaced first, because one may contain another.
        secrets.sort_unstable_by_key(|text| std::cmp::Reverse(text.len()));

        let mut redacted = error.to_owned();
        for secret in &secrets {
            if !secret.is_empty() && error.contains(secret) && !from_cluster.contains(secret) {
                redacted = redacted.replace(secret, HIDDEN);
            }
        }
        redacted
    }
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::*;

    /// Each item has the Secret's `secret-type` among its keys.
    pub(in crate::proxies::repo_server) fn credentials(secrets: &Value) -> Credentials {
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

    pub(in crate::proxies::repo_server) fn decoded(repository: &[u8]) -> Value {
        let fields: Vec<_> = KEYS.iter().map(|key| Field(key.in_repository, key.name, key.kind)).collect();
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
            all.for_charts(&["helm"], |_| true).repositories,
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
