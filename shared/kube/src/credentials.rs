//! Certificates and keys in files or Secrets, reloaded when they change.

mod reload_reporter;
mod secret_watches;

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret as KubeSecret;
use kube::{Api, Client};
use prometheus::Registry;
use tiphys_core::process::options::{KeyPair, Problem, Roots};
use tiphys_core::process::retry::retry;
use tiphys_core::process::{clock, metrics, tasks};
use tiphys_core::security::pki::Certificate;
use tiphys_core::security::secret::Secret;
use tiphys_core::security::tls::TlsCredentials;
use tiphys_core::text;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use self::reload_reporter::ReloadReporter;
use self::secret_watches::{SecretReceiver, SecretWatches};
use super::client;
use super::event_recorder::EventRecorder;

/// Interval between reads of files. Kubernetes updates mounted files by replacing a link above them, which file
/// watchers miss.
const LOOK: Duration = Duration::from_secs(10);

/// Time limit for retries of a failed read from the API server.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Location of one piece of PEM text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileOrSecret {
    File(PathBuf),
    /// In a Secret, under these keys; see [`pem_bundle`].
    Secret {
        name: String,
        /// In order of preference.
        keys: &'static [&'static str],
    },
}

impl FileOrSecret {
    /// `keys` are those of a Secret, in order of preference.
    pub fn of_roots(roots: &Roots, keys: &'static [&'static str]) -> Self {
        match roots {
            Roots::File(path) => Self::File(path.clone()),
            Roots::Secret(name) => Self::Secret { name: name.clone(), keys },
        }
    }
}

impl fmt::Display for FileOrSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(f, "{}", path.display()),
            Self::Secret { name, .. } => write!(f, "Secret {name}"),
        }
    }
}

/// Locations of the parts of a [`TlsCredentials`]. A part without a location is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CredentialSources {
    /// The own certificate and its intermediates.
    pub chain: Option<FileOrSecret>,
    /// The own private key.
    pub key: Option<FileOrSecret>,
    pub ca: Option<FileOrSecret>,
}

impl CredentialSources {
    /// Locations of the certificate chain and of the key, together with `ca`.
    pub fn of(pair: &KeyPair, ca: Option<FileOrSecret>) -> Self {
        let (chain, key) = match pair {
            KeyPair::Files { certificate, key } => {
                (FileOrSecret::File(certificate.clone()), FileOrSecret::File(key.clone()))
            }
            KeyPair::Secret(name) => (
                FileOrSecret::Secret { name: name.clone(), keys: &["tls.crt"] },
                FileOrSecret::Secret { name: name.clone(), keys: &["tls.key"] },
            ),
        };
        Self { chain: Some(chain), key: Some(key), ca }
    }

    fn all(&self) -> impl Iterator<Item = &FileOrSecret> {
        [&self.chain, &self.key, &self.ca].into_iter().flatten()
    }

    /// Names of the Secrets, possibly repeated.
    fn secrets(&self) -> impl Iterator<Item = &str> {
        self.all().filter_map(|place| match place {
            FileOrSecret::Secret { name, .. } => Some(name.as_str()),
            FileOrSecret::File(_) => None,
        })
    }
}

/// The commands that create a Secret with one of the default names.
fn maker(secret: &str) -> Option<&'static str> {
    Some(match secret {
        "argocd-agent-client-tls" => "`tiphys join` or `tiphys pki issue agent NAME`",
        "argocd-agent-ca" => {
            "`tiphys pki init` at the control plane, `tiphys join` or `tiphys pki propagate` on a cluster"
        }
        "argocd-agent-principal-tls" => "`tiphys pki issue principal --dns HOST`",
        "argocd-agent-resource-proxy-tls" => "`tiphys pki issue resource-proxy --dns HOST`",
        "argocd-agent-shared-client-tls" => "`tiphys pki issue shared-client`",
        "argocd-agent-jwt" => "`tiphys jwt create-key`",
        _ => return None,
    })
}

/// Registers the metrics of a [`Reader`] without one, to document them.
pub fn describe(registry: &impl metrics::Register) -> Result<(), metrics::Error> {
    reload_reporter::reloads(registry).map(drop)
}

/// Reads PEM text from files and from Secrets of one namespace. Clones share their watches.
#[derive(Clone)]
pub struct Reader {
    client: Client,
    namespace: String,
    watched: Arc<SecretWatches>,
    reporter: ReloadReporter,
}

impl Reader {
    /// Reads Secrets of `namespace`. Reloads are reported by metrics in `registry` and by Events through `recorder`.
    pub fn new(
        client: Client,
        namespace: impl Into<String>,
        recorder: EventRecorder,
        registry: &Registry,
    ) -> Result<Self, metrics::Error> {
        let namespace = namespace.into();
        let reporter = ReloadReporter::new(&namespace, recorder, registry)?;
        Ok(Self { client, namespace, watched: Arc::default(), reporter })
    }

    /// The Secrets in its namespace.
    pub fn secrets(&self) -> Api<KubeSecret> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    pub async fn read(&self, place: &FileOrSecret) -> Result<Vec<u8>, Problem> {
        match place {
            FileOrSecret::File(path) => {
                let bytes = tokio::fs::read(path).await.map_err(|error| {
                    Problem::new(
                        format!("cannot read {}: {error}", path.display()),
                        "check the path and that this process may read the file",
                    )
                })?;
                Ok(text::to_utf8(&bytes).into_owned())
            }
            FileOrSecret::Secret { name, keys } => {
                let content = self.read_secret(name, keys).await?;
                self.pick(name, keys, &content)
            }
        }
    }

    async fn read_secret(&self, name: &str, keys: &[&str]) -> Result<BTreeMap<String, ByteString>, Problem> {
        let (namespace, secrets) = (&self.namespace, self.secrets());
        let found = retry(TIMEOUT, client::is_transient, || async {
            let found = secrets.get_opt(name).await;
            if let Err(error) = &found {
                tracing::warn!(
                    namespace,
                    name,
                    error = client::api_message(error),
                    "cannot read a Secret yet"
                );
            }
            found
        });
        let found = found.await.map_err(|error| {
            Problem::new(
                format!("cannot read Secret {namespace}/{name}: {}", client::api_message(&error)),
                "check that the API server is reachable and that this process may get Secrets there",
            )
        })?;
        let secret = found.ok_or_else(|| {
            Problem::new(
                format!("there is no Secret {name:?} in namespace {namespace:?}"),
                match maker(name) {
                    Some(command) => {
                        format!("create it with {command}; or check the kubeconfig's context and --namespace")
                    }
                    None => {
                        format!("create it with {}, or set the option to another Secret", keys.join(" or "))
                    }
                },
            )
        })?;
        Ok(secret.data.unwrap_or_default())
    }

    fn pick(
        &self,
        name: &str,
        keys: &[&str],
        content: &BTreeMap<String, ByteString>,
    ) -> Result<Vec<u8>, Problem> {
        pem_bundle(content, keys).ok_or_else(|| {
            Problem::new(
                format!("Secret {}/{name} has no {}", self.namespace, keys.join(" and no ")),
                format!("it has {}; put the PEM text under the right key", listed(content)),
            )
        })
    }

    pub async fn read_all(&self, places: &CredentialSources) -> Result<TlsCredentials, Problem> {
        self.read_watched(places, &BTreeMap::new()).await
    }

    /// Like [`Self::read_all`], but takes the content of watched Secrets from their watches.
    async fn read_watched(
        &self,
        places: &CredentialSources,
        followers: &BTreeMap<&str, SecretReceiver>,
    ) -> Result<TlsCredentials, Problem> {
        let part = async |place: &Option<FileOrSecret>| {
            let Some(place) = place else { return Ok(Vec::new()) };
            if let FileOrSecret::Secret { name, keys } = place
                && let Some(content) =
                    followers.get(name.as_str()).and_then(|follower| follower.borrow().clone())
            {
                return self.pick(name, keys, &content);
            }
            self.read(place).await
        };
        let (chain, key) = (part(&places.chain).await?, Secret::new(part(&places.key).await?));
        match (&places.ca, part(&places.ca).await?) {
            // Without a CA, a client would trust all public ones.
            (Some(place), ca) if ca.is_empty() => {
                Err(Problem::new(format!("{place} is empty"), "put the CA's certificate there, in PEM"))
            }
            (_, ca) => Ok(TlsCredentials { chain, key, ca }),
        }
    }

    /// Passes changed credentials to `replace`, in a background task until `cancel`: Secrets as soon as they change,
    /// files within seconds. If the new credentials cannot be read or used, or are not valid now, the old ones stay in
    /// use, and this is reported once per change. `kind` names the purpose of the credentials in metrics and in the
    /// log.
    pub fn reload_on_change<E: Display + Send>(
        &self,
        kind: &'static str,
        places: CredentialSources,
        known: TlsCredentials,
        cancel: &CancellationToken,
        replace: impl Fn(&TlsCredentials) -> Result<(), E> + Send + Sync + 'static,
    ) {
        let (reader, cancel) = (self.clone(), cancel.clone());
        let replace = move |new: &TlsCredentials| replace(new).map_err(|error| error.to_string());
        tasks::spawn(async move { reader.keep(kind, &places, known, &cancel, &replace).await });
    }

    /// Not generic, so that the program has this code once.
    async fn keep(
        &self,
        kind: &'static str,
        places: &CredentialSources,
        mut known: TlsCredentials,
        cancel: &CancellationToken,
        replace: &(dyn Fn(&TlsCredentials) -> Result<(), String> + Send + Sync),
    ) {
        let mut followers: BTreeMap<&str, SecretReceiver> = places
            .secrets()
            .map(|name| (name, self.watched.subscribe(&self.client, &self.namespace, name, cancel)))
            .collect();
        // A watch may be shared, and its content newer than `known`.
        for follower in followers.values_mut().filter(|follower| follower.borrow().is_some()) {
            follower.mark_changed();
        }
        let has_files = places.all().any(|place| matches!(place, FileOrSecret::File(_)));
        let mut look = tokio::time::interval(LOOK);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut validity = reload_reporter::in_use(&known);
        let mut warned = false;
        let mut failure = String::new();
        // The last rejected credentials: `early` if they are not valid now, `unusable` if `replace` failed.
        let (mut early, mut unusable) = (false, None);
        loop {
            let warning = async {
                match validity {
                    Some(validity) => tokio::time::sleep(validity.until_warning(warned, clock::now())).await,
                    None => std::future::pending().await,
                }
            };
            let mut changes: FuturesUnordered<_> =
                followers.values_mut().map(|follower| follower.changed()).collect();
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                // The watch ends with the process.
                Some(change) = changes.next() => if change.is_err() { return },
                // Credentials that are not valid yet are checked again.
                _ = look.tick(), if has_files || early => {}
                () = warning => {
                    let now = clock::now();
                    if let Some(late) = validity.filter(|validity| validity.is_late(now)) {
                        warned = true;
                        self.reporter.warn_expiry(kind, places, late, now);
                    }
                    continue;
                }
            }
            drop(changes);
            let outcome = match self.read_watched(places, &followers).await {
                Ok(material) if material == known => {
                    failure.clear();
                    early = false;
                    continue;
                }
                Ok(material) if unusable.as_ref() == Some(&material) => continue,
                Ok(material) => {
                    let in_time = material.check_validity(clock::now()).map_err(|error| error.to_string());
                    early = in_time.is_err();
                    let used = in_time.and_then(|()| replace(&material));
                    if used.is_ok() {
                        known = material;
                    } else if !early {
                        unusable = Some(material);
                    }
                    used
                }
                Err(problem) => Err(problem.message),
            };
            match outcome {
                Ok(()) => {
                    failure.clear();
                    (validity, warned) = (reload_reporter::in_use(&known), false);
                    self.reporter.replaced(kind);
                }
                Err(found) if found != failure => {
                    self.reporter.refused(kind, places, &found);
                    failure = found;
                }
                Err(_) => {}
            }
        }
    }
}

/// The value of the first of `keys` that is not blank, and the CA certificates under the others. An issuer without a CA
/// writes an empty `ca.crt`. For an intermediate CA, cert-manager writes the CA to `tls.crt` and its issuer to
/// `ca.crt`.
pub fn pem_bundle(content: &BTreeMap<String, ByteString>, keys: &[&str]) -> Option<Vec<u8>> {
    let mut values = keys.iter().filter_map(|key| content.get(*key)).filter(|value| is_filled(value));
    let mut text = text::to_utf8(&values.next()?.0).into_owned();
    for certificate in values.flat_map(|value| Certificate::all_from_pem(&value.0).unwrap_or_default()) {
        let is_known = Certificate::all_from_pem(&text).is_ok_and(|all| all.contains(&certificate));
        if certificate.is_ca && !is_known {
            text.extend_from_slice(b"\n");
            text.extend_from_slice(certificate.to_pem().as_bytes());
        }
    }
    Some(text)
}

/// The value of the first of `keys` that is not blank.
pub fn first_filled<'a>(content: &'a BTreeMap<String, ByteString>, keys: &[&str]) -> Option<&'a [u8]> {
    keys.iter().filter_map(|key| content.get(*key)).find(|value| is_filled(value)).map(|value| &*value.0)
}

fn is_filled(value: &ByteString) -> bool {
    !value.0.trim_ascii().is_empty()
}

fn listed(content: &BTreeMap<String, ByteString>) -> String {
    let name = |(key, value): (&String, &ByteString)| match is_filled(value) {
        true => key.clone(),
        false => format!("{key} (empty)"),
    };
    text::joined(content.iter().map(name), "nothing")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blank_entry_counts_as_absent() {
        let content = |entries: &[(&str, &str)]| -> BTreeMap<String, ByteString> {
            let entries = entries.iter();
            entries.map(|(key, text)| ((*key).to_owned(), ByteString(text.as_bytes().to_vec()))).collect()
        };
        let keys = ["ca.crt", "tls.crt"];
        for blank in ["", "\n", " \r\n\t "] {
            let both = content(&[("ca.crt", blank), ("tls.crt", "PEM")]);
            assert_eq!(first_filled(&both, &keys), Some(&b"PEM"[..]), "{blank:?}");
            assert_eq!(first_filled(&both, &keys[..1]), None, "{blank:?}");
            assert_eq!(listed(&both), "ca.crt (empty), tls.crt");
        }
        let both = content(&[("ca.crt", "first"), ("tls.crt", "second")]);
        assert_eq!(first_filled(&both, &keys), Some(&b"first"[..]));
        assert_eq!(pem_bundle(&both, &keys), Some(b"first".to_vec()));
        assert_eq!(listed(&content(&[])), "nothing");
    }

    #[test]
    fn bundle_contains_cas_but_no_leaf() {
        use tiphys_core::security::pki::Ca;
        let day = Duration::from_secs(86_400);
        let ca = |name: &str| Ca::generate(name, clock::now(), day).unwrap();
        let (root, intermediate) = (ca("root"), ca("intermediate"));
        let leaf = root.issue_server(&["localhost"], clock::now(), day).unwrap().chain;
        let names = |first: &str, second: &str| {
            let content = [("ca.crt", first), ("tls.crt", second)];
            let content = content.map(|(key, pem)| (key.to_owned(), ByteString(pem.as_bytes().to_vec())));
            let bundle = pem_bundle(&content.into(), &["ca.crt", "tls.crt"]).unwrap();
            let all = Certificate::all_from_pem(&bundle).unwrap().into_iter();
            all.map(|certificate| certificate.common_name.unwrap_or_default()).collect::<Vec<_>>()
        };
        assert_eq!(names(root.certificate_pem(), intermediate.certificate_pem()), ["root", "intermediate"]);
        assert_eq!(names(root.certificate_pem(), root.certificate_pem()), ["root"]);
        assert_eq!(names(root.certificate_pem(), std::str::from_utf8(&leaf).unwrap()), ["root"]);
    }
}
