//! Certificates and keys in files or Secrets, reloaded when they change.

mod reload_reporter;
mod reload_state;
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
use tiphys_model::text;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use self::reload_reporter::ReloadReporter;
use self::reload_state::{ReloadOutcome, ReloadState, Replace};
use self::secret_watches::{SecretReceiver, SecretWatches};
use super::client;
use super::event_recorder::EventRecorder;

/// How often files are read again. They are polled, because Kubernetes updates mounted files by replacing a symlink
/// above them, which file watchers miss.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// For how long a read of a Secret is retried after transient errors. A missing Secret or a missing permission fails at once.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Where one piece of PEM text, such as a certificate or a key, is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileOrSecret {
    File(PathBuf),
    /// The text is in a Secret. [`pem_bundle`] describes how it is put together from the entries under `keys`.
    Secret {
        name: String,
        /// The keys of the Secret's data that may have the text, in order of preference.
        keys: &'static [&'static str],
    },
}

impl FileOrSecret {
    /// Returns the location of CA certificates. If they are in a Secret, `keys` are its keys in order of preference.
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

/// Where the certificate chain, the private key and the CA bundle of a [`TlsCredentials`] are read from. One whose location
/// is `None` is left empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CredentialSources {
    /// The location of this process's certificate and its intermediates.
    pub chain: Option<FileOrSecret>,
    /// The location of this process's private key.
    pub key: Option<FileOrSecret>,
    pub ca: Option<FileOrSecret>,
}

impl CredentialSources {
    /// Combines the locations of a certificate and its key with that of the CA certificates.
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

    /// Returns the names of the Secrets among the locations. A name can occur more than once.
    fn secrets(&self) -> impl Iterator<Item = &str> {
        self.all().filter_map(|place| match place {
            FileOrSecret::Secret { name, .. } => Some(name.as_str()),
            FileOrSecret::File(_) => None,
        })
    }
}

/// Returns the commands that create a Secret with one of the default names, to suggest them if it is missing.
fn creating_command(secret: &str) -> Option<&'static str> {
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

/// Registers the metrics of a [`Reader`] without creating a reader, so that the documentation can list them.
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

    /// Returns the API for the Secrets in this reader's namespace.
    pub fn secrets(&self) -> Api<KubeSecret> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    /// Reads the text in a file or a Secret. Transient errors of the API server are retried for up to 30 seconds. A missing
    /// file, Secret or key of the Secret fails at once, and is not waited for.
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

    /// Returns the data of a Secret, and retries transient errors. `keys` are only named in the remedy for a missing Secret.
    async fn read_secret(&self, name: &str, keys: &[&str]) -> Result<BTreeMap<String, ByteString>, Problem> {
        let namespace = &self.namespace;
        let secrets = self.secrets();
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
        let Some(secret) = found else {
            let remedy = match creating_command(name) {
                Some(command) => {
                    format!("create it with {command}; or check the kubeconfig's context and --namespace")
                }
                None => format!("create it with {}, or set the option to another Secret", keys.join(" or ")),
            };
            return Err(Problem::new(
                format!("there is no Secret {name:?} in namespace {namespace:?}"),
                remedy,
            ));
        };
        Ok(secret.data.unwrap_or_default())
    }

    /// Returns the PEM text under `keys` in the data of the Secret `name`, or a problem that lists the keys that it has.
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

    /// Reads the chain, the key and the CA bundle. Fails if one cannot be read, or if the CA bundle has a location but is empty.
    pub async fn read_all(&self, places: &CredentialSources) -> Result<TlsCredentials, Problem> {
        self.read_watched(places, &BTreeMap::new()).await
    }

    /// Like [`Self::read_all`], but takes the content of watched Secrets from their watches.
    async fn read_watched(
        &self,
        places: &CredentialSources,
        watches: &BTreeMap<&str, SecretReceiver>,
    ) -> Result<TlsCredentials, Problem> {
        let chain = self.read_part(places.chain.as_ref(), watches).await?;
        let key = Secret::new(self.read_part(places.key.as_ref(), watches).await?);
        let ca = self.read_part(places.ca.as_ref(), watches).await?;
        // An empty CA is refused, because a client without a CA would trust all public ones.
        if let Some(place) = &places.ca
            && ca.is_empty()
        {
            return Err(Problem::new(format!("{place} is empty"), "put the CA's certificate there, in PEM"));
        }
        Ok(TlsCredentials { chain, key, ca })
    }

    /// Reads the text at one location, from the watch of its Secret if that has delivered it. No location gives no text.
    async fn read_part(
        &self,
        place: Option<&FileOrSecret>,
        watches: &BTreeMap<&str, SecretReceiver>,
    ) -> Result<Vec<u8>, Problem> {
        let Some(place) = place else { return Ok(Vec::new()) };
        if let FileOrSecret::Secret { name, keys } = place
            && let Some(content) = watches.get(name.as_str()).and_then(|watch| watch.borrow().clone())
        {
            return self.pick(name, keys, &content);
        }
        self.read(place).await
    }

    /// Passes changed credentials to `replace`, in a background task until `cancel`: Secrets as soon as they change,
    /// files within seconds. If the new credentials cannot be read or used, or are not valid now, the old ones stay in
    /// use, and this is reported once per change. The task also warns when the certificates in use are about to expire.
    ///
    /// `known` are the credentials in use at the start. `kind` names their purpose in metrics and in the log.
    pub fn reload_on_change<E: Display + Send>(
        &self,
        kind: &'static str,
        places: CredentialSources,
        known: TlsCredentials,
        cancel: &CancellationToken,
        replace: impl Fn(&TlsCredentials) -> Result<(), E> + Send + Sync + 'static,
    ) {
        let reader = self.clone();
        let cancel = cancel.clone();
        let replace = move |new: &TlsCredentials| replace(new).map_err(|error| error.to_string());
        tasks::spawn(async move { reader.keep_reloading(kind, &places, known, &cancel, &replace).await });
    }

    /// Runs the task of [`Self::reload_on_change`], and also warns when the credentials in use are about to expire. It is
    /// not generic, so that the binary contains its code only once.
    async fn keep_reloading(
        &self,
        kind: &'static str,
        places: &CredentialSources,
        known: TlsCredentials,
        cancel: &CancellationToken,
        replace: &Replace<'_>,
    ) {
        let mut watches = self.watch_secrets(places, cancel);
        let has_files = places.all().any(|place| matches!(place, FileOrSecret::File(_)));
        let mut poll = tokio::time::interval(POLL_INTERVAL);
        poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut state = ReloadState::new(known);
        loop {
            let mut changes: FuturesUnordered<_> =
                watches.values_mut().map(|watch| watch.changed()).collect();
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                // A watch only ends when the process shuts down.
                Some(change) = changes.next() => if change.is_err() { return },
                // Secrets are polled, too, while they have credentials that may become valid later.
                _ = poll.tick(), if has_files || state.awaits_validity() => {}
                () = state.expiry_check_due() => {
                    let now = clock::now();
                    if let Some(validity) = state.take_expiry_warning(now) {
                        self.reporter.warn_expiry(kind, places, validity, now);
                    }
                    continue;
                }
            }
            drop(changes);

            let read = self.read_watched(places, &watches).await;
            match state.reload(read, replace) {
                ReloadOutcome::NothingNew => {}
                ReloadOutcome::Replaced => self.reporter.replaced(kind),
                ReloadOutcome::Refused(reason) => self.reporter.refused(kind, places, &reason),
            }
        }
    }

    /// Subscribes to the watches of all Secrets among `places`, and returns them by the names of the Secrets.
    fn watch_secrets<'a>(
        &self,
        places: &'a CredentialSources,
        cancel: &CancellationToken,
    ) -> BTreeMap<&'a str, SecretReceiver> {
        let mut watches = BTreeMap::new();
        for name in places.secrets() {
            let mut watch = self.watched.subscribe(&self.client, &self.namespace, name, cancel);
            // A shared watch may already have content that is newer than the credentials in use.
            if watch.borrow().is_some() {
                watch.mark_changed();
            }
            watches.insert(name, watch);
        }
        watches
    }
}

/// Puts PEM text together from the data of a Secret: the value of the first of `keys` that is not blank, followed by
/// any further CA certificates under the other keys. Returns `None` if all are blank or missing.
///
/// Blank values are skipped, because an issuer without a CA writes an empty `ca.crt`. The other keys are read, because
/// for an intermediate CA, cert-manager writes the CA to `tls.crt` and its issuer to `ca.crt`.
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

/// Returns the value of the first of `keys` that is not blank in the data of a Secret.
pub fn first_filled<'a>(content: &'a BTreeMap<String, ByteString>, keys: &[&str]) -> Option<&'a [u8]> {
    keys.iter().filter_map(|key| content.get(*key)).find(|value| is_filled(value)).map(|value| &*value.0)
}

fn is_filled(value: &ByteString) -> bool {
    !value.0.trim_ascii().is_empty()
}

/// Lists the keys in the data of a Secret for an error message, and marks those with blank values.
fn listed(content: &BTreeMap<String, ByteString>) -> String {
    let keys = content
        .iter()
        .map(|(key, value)| if is_filled(value) { key.clone() } else { format!("{key} (empty)") });
    text::joined(keys, "nothing")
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
