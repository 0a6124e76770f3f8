//! Creates Argo CD's namespace and default project, and the CA, certificates and keys of a principal. Existing ones are
//! kept, but certificates from the embedded control plane's own CA are renewed when they lack a name, are not valid now, or
//! expire soon.

use std::fmt::{self, Display};
use std::path::Path;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Namespace, Secret};
use kube::api::{ListParams, ObjectMeta, PostParams};
use kube::{Api, Client};
use serde_json::json;
use tiphys_apiserver::ApiServer;
use tiphys_core::process::clock;
use tiphys_core::process::options::{KeyPair, Problem, Problems};
use tiphys_core::security::pki::{self, Ca, Certificate, Usage};
use tiphys_core::security::secret::Secret as Key;
use tiphys_core::security::tls::{self, ClientCertificate, Policy, ServerTls, TlsCredentials};
use tiphys_core::security::token::Issuer;
use tiphys_kube::client;
use tiphys_kube::cluster_secret::Cluster;
use tiphys_kube::credentials::first_filled;
use tiphys_kube::kinds::{self, api_resource};
use tiphys_model::{Kind, Object};
use tiphys_principal::options::{Identity, Roots, Settings, TokenKey, Transport};

use super::{API_CA, kubeconfig};
use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::operator::names::{CA, JWT_KEY, JWT_KEYS};
use crate::operator::write::{self, BUNDLE, OPAQUE, TLS};

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);
/// The lifetime, counted from 1970, of a CA and of the API server's own certificate, whose key lives only as long as the process.
/// So their validity does not depend on the clock, which is often wrong at the first start of a machine without a battery.
const TIMELESS: Duration = Duration::from_secs(200 * 365 * 24 * 3600);
/// A certificate is renewed when it has less than this time left. This is not the interval of the checks.
const RENEW: Duration = Duration::from_secs(90 * 24 * 3600);
/// The size of the JWT signing key.
const KEY_BITS: usize = 4096;
const CERTIFICATE: &str = "tls.crt";
const PRIVATE_KEY: &str = "tls.key";

/// Prepares the embedded control plane for the principal. If the principal's namespace is missing, this creates it with the
/// AppProject `default`. Then it creates the missing Secrets (CA, certificates, JWT signing key), and renews the certificates
/// that need it. `names` are the host names and IP addresses that the certificates must have.
///
/// # Errors
/// Returns a problem for every Secret that cannot be created or used, with a command that corrects it. If the namespace or the
/// AppProject cannot be created, that is the only problem, and no Secret is looked at.
pub(super) async fn make(
    server: &ApiServer,
    folder: &Path,
    settings: &Settings,
    names: &[String],
) -> Result<(), Problems> {
    let bootstrap = Bootstrap { server, folder, namespace: &settings.namespace };
    bootstrap.namespace().await?;
    let mut problems = Problems::default();
    if let Some(issued) = Issued::of(settings) {
        problems.ok_or_record_all(bootstrap.certificates(&issued, names).await);
    }
    if let TokenKey::Secret(name) = &settings.token_key {
        problems.ok_or_record(bootstrap.token_key(name).await);
    }
    if problems.is_empty() { Ok(()) } else { Err(problems) }
}

/// Names of the Secrets with the principal's certificates, and with the CA that issues them.
pub(super) struct Issued {
    namespace: String,
    authority: String,
    certificates: Vec<String>,
}

impl Issued {
    /// Collects the names from the principal's settings. Returns `None` unless the CA is in a Secret: the key of a CA in a file
    /// is kept elsewhere, so nothing can be issued here.
    pub(super) fn of(settings: &Settings) -> Option<Self> {
        let mut certificates = Vec::new();
        let mut roots = None;
        if let Transport::Tls { identity, roots: from, .. } = &settings.transport {
            if let Identity::Stored(KeyPair::Secret(name)) = identity {
                certificates.push(name.clone());
            }
            roots = Some(from);
        }
        if let Some(proxy) = &settings.proxy {
            if let KeyPair::Secret(name) = &proxy.identity {
                certificates.push(name.clone());
            }
            roots = roots.or(Some(&proxy.roots));
        }
        let Roots::Secret(authority) = roots? else { return None };
        Some(Self { namespace: settings.namespace.clone(), authority: authority.clone(), certificates })
    }

    /// Renews the certificates that need it, including that of the CA; the principal reloads them by itself. Missing Secrets are
    /// not created, because somebody may be replacing them.
    ///
    /// # Errors
    /// A Secret cannot be read, a certificate cannot be issued, or one is not valid now and was not renewed.
    pub(super) async fn renew(
        &self,
        server: &ApiServer,
        folder: &Path,
        names: &[String],
    ) -> Result<(), Problem> {
        let bootstrap = Bootstrap { server, folder, namespace: &self.namespace };
        let ca = match bootstrap.get(&self.authority).await? {
            Some(secret) => bootstrap.authority(&self.authority, secret).await.ok(),
            None => None,
        };

        let mut outcome = Ok(());
        for name in &self.certificates {
            let Some(mut secret) = bootstrap.get(name).await? else { continue };
            if let Some(ca) = &ca
                && needs_renewal(&secret, ca, names)
            {
                bootstrap.issue(name, ca, names, Some(secret)).await?;
                secret = bootstrap.get(name).await?.unwrap_or_default();
            }
            if let Some(certificate) = certificate_in(&secret)
                && !certificate.is_valid_at(clock::now())
            {
                outcome = Err(Problem::new(
                    format!(
                        "the certificate in Secret {}/{name} is valid from {} to {}, and not now",
                        self.namespace, certificate.not_before, certificate.not_after
                    ),
                    "correct this machine's clock, or replace the certificate",
                ));
            }
        }
        outcome
    }
}

/// Issues the API server's own certificate. Its CA is stored in the control plane, so that copies of the kubeconfig
/// stay valid. A missing or damaged CA is replaced, because users need the API server to correct anything.
pub(super) async fn api_identity(
    server: &ApiServer,
    folder: &Path,
    names: &[String],
) -> Result<TlsCredentials, Failure> {
    let ca = api_authority(server, folder).await?;
    let issued =
        ca.issue_server(names, Timestamp::UNIX_EPOCH, TIMELESS).or_fail("cannot issue a certificate");
    issued.remedy("correct --embedded-names")
}

/// Returns the stored CA of the API server. If that is missing or damaged, a new one is created, and stored if possible.
async fn api_authority(server: &ApiServer, folder: &Path) -> Result<Ca, Failure> {
    let (namespace, name) = API_CA;
    let bootstrap = Bootstrap { server, folder, namespace };
    let present = bootstrap.get(name).await.unwrap_or_default();
    if let Some(secret) = present.clone() {
        match bootstrap.authority(name, secret).await {
            Ok(ca) => return Ok(ca),
            Err(why) => tracing::warn!(
                namespace,
                secret = name,
                why = why.to_string(),
                "the API server's CA is replaced: replace copies of the kubeconfig, too"
            ),
        }
    }

    let ca = Ca::generate(CA, Timestamp::UNIX_EPOCH, TIMELESS).or_fail("cannot create a CA")?;
    if let Err(Problem { message, .. }) = bootstrap.put(name, TLS, &pair(&ca), present).await {
        tracing::warn!(error = message, "the API server will have another CA after the next start");
    }
    Ok(ca)
}

pub(crate) async fn create_namespace(client: &Client, name: &str) -> Result<(), kube::Error> {
    let metadata = ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() };
    let namespace = Namespace { metadata, ..Namespace::default() };
    Api::all(client.clone()).create(&PostParams::default(), &namespace).await.map(drop)
}

/// Returns the AppProject `default`, which allows everything, as Argo CD creates it at its first start.
pub(crate) fn default_project() -> Object {
    let data = json!({"spec": {
        "sourceRepos": ["*"],
        "sourceNamespaces": ["*"],
        "destinations": [{ "name": "*", "server": "*", "namespace": "*" }],
        "clusterResourceWhitelist": [{ "group": "*", "kind": "*" }],
    }});
    Object { data, ..Object::new("default", &api_resource(Kind::AppProject)) }
}

/// Why the CA in a Secret cannot issue certificates.
#[derive(Debug)]
enum UnusableCa {
    /// The Secret lacks the entry with this key.
    MissingEntry(&'static str),
    Invalid(pki::Error),
}

impl Display for UnusableCa {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::MissingEntry(key) => write!(f, "it has no {key}"),
            Self::Invalid(error) => write!(f, "{error}"),
        }
    }
}

/// Reads and writes the Secrets in one namespace of an embedded control plane.
struct Bootstrap<'a> {
    server: &'a ApiServer,
    folder: &'a Path,
    namespace: &'a str,
}

impl Bootstrap<'_> {
    fn secrets(&self) -> Api<Secret> {
        Api::namespaced(self.server.client(), self.namespace)
    }

    /// Creates the namespace with the AppProject `default`. If the namespace exists, nothing is created, even if it lacks that
    /// AppProject.
    async fn namespace(&self) -> Result<(), Problem> {
        let client = self.server.client();
        let failed = |error| refused(&format!("cannot create namespace {}", self.namespace), &error);
        let namespaces: Api<Namespace> = Api::all(client.clone());
        if namespaces.get_opt(self.namespace).await.map_err(failed)?.is_some() {
            return Ok(());
        }
        create_namespace(&client, self.namespace).await.map_err(failed)?;
        let projects = kinds::api(&client, Kind::AppProject, Some(self.namespace));
        let created = projects.create(&PostParams::default(), &default_project()).await;
        created.map(drop).map_err(|error| refused("cannot create the default project", &error))
    }

    /// Creates the CA if it is missing, and creates or renews each of the principal's certificates for these host `names`. If the
    /// CA cannot sign, as without its key, this only checks that the Secrets of the certificates exist.
    async fn certificates(&self, issued: &Issued, names: &[String]) -> Result<(), Problems> {
        let Issued { authority, certificates, .. } = issued;
        let mut problems = Problems::default();
        let ca = match self.get(authority).await? {
            Some(secret) => {
                problems.ok_or_record(self.check_authorities(authority, &secret));
                self.authority(authority, secret).await
            }
            None => Ok(self.new_ca(authority, certificates).await?),
        };
        for name in certificates {
            let outcome = match &ca {
                Ok(ca) => self.identity(name, ca, names).await,
                Err(why) => self.require_identity(name, authority, why).await,
            };
            problems.ok_or_record(outcome);
        }
        if problems.is_empty() { Ok(()) } else { Err(problems) }
    }

    /// Returns the CA in `secret`, and renews its certificate if that is not valid now or expires soon: a [timeless](TIMELESS)
    /// one with the same key is written into the Secret `name`. A failed write is only logged. Only a CA that has Tiphys' common
    /// name and a lifetime of at least ten years is renewed.
    async fn authority(&self, name: &str, secret: Secret) -> Result<Ca, UnusableCa> {
        let ca = stored_ca(&secret)?;
        let old = ca.certificate();
        let is_ours = old.common_name.as_deref() == Some(CA);
        // A lifetime below ten years is somebody's choice, and is respected.
        let is_meant_to_last = old.not_after.duration_since(old.not_before).unsigned_abs() >= 10 * YEAR;
        if !is_ours || !is_meant_to_last || is_good(old, &[]) {
            return Ok(ca);
        }
        let renewed = match ca.with_validity(Timestamp::UNIX_EPOCH, TIMELESS) {
            Ok(renewed) if is_good(renewed.certificate(), &[]) => renewed,
            _ => return Ok(ca),
        };

        let bundle = bundle_with_replaced(&secret, old, renewed.certificate());
        let mut data = vec![(CERTIFICATE, renewed.certificate_pem().as_bytes())];
        if let Some(bundle) = &bundle {
            data.push((BUNDLE, bundle.as_bytes()));
        }
        match self.put(name, TLS, &data, Some(secret)).await {
            Ok(()) => tracing::info!(secret = name, "the CA's certificate is renewed"),
            Err(problem) => tracing::warn!(error = problem.message, "the CA's certificate is not renewed"),
        }
        Ok(renewed)
    }

    /// Fails unless the CA's Secret has a readable certificate with which agents can be verified: in `ca.crt`, or else in
    /// `tls.crt`.
    fn check_authorities(&self, name: &str, secret: &Secret) -> Result<(), Problem> {
        let data = secret.data.clone().unwrap_or_default();
        let is_readable = |keys: &[&str]| {
            let pem = first_filled(&data, keys).unwrap_or_default();
            Certificate::all_from_pem(pem).is_ok_and(|certificates| !certificates.is_empty())
        };
        if is_readable(&[BUNDLE, CERTIFICATE]) {
            return Ok(());
        }
        let remedy = if is_readable(&[CERTIFICATE]) {
            self.kubectl(&format!(
                r#"patch secret {name} --type merge --patch '{{"data":{{"{BUNDLE}":null}}}}' (then {CERTIFICATE} is used)"#
            ))
        } else {
            format!(
                "store the CA's certificate in PEM as {BUNDLE}: Secret {CA} on every agent's cluster has a copy"
            )
        };
        Err(Problem::new(format!("Secret {}/{name} has no readable CA certificate", self.namespace), remedy))
    }

    /// Returns a kubectl command line that runs `command` in this namespace of this control plane.
    fn kubectl(&self, command: &str) -> String {
        let kubeconfig = kubeconfig(self.folder);
        format!("kubectl --kubeconfig {} --namespace {} {command}", kubeconfig.display(), self.namespace)
    }

    /// Returns the problem for an unusable Secret that the user can simply delete, because it is then created again.
    fn replaceable(&self, name: &str, why: &dyn Display) -> Problem {
        Problem::new(
            format!("Secret {}/{name} cannot be used: {why}", self.namespace),
            self.kubectl(&format!("delete secret {name} (it is created again)")),
        )
    }

    /// Creates a CA in the Secret `name`. If an earlier CA has signed certificates in the Secrets `issued`, it stays trusted,
    /// because agents have no other CA yet.
    ///
    /// # Errors
    /// The certificate of the earlier CA is lost, so that a new CA would lock out every agent.
    async fn new_ca(&self, name: &str, issued: &[String]) -> Result<Ca, Problem> {
        let earlier = self.earlier_authorities(name, issued).await?;
        let ca = Ca::generate(CA, Timestamp::UNIX_EPOCH, TIMELESS).map_err(|error| {
            Problem::new(format!("cannot create a CA: {error}"), "create one with `tiphys pki init`")
        })?;

        let mut data = pair(&ca).to_vec();
        let mut bundle: String = earlier.iter().map(Certificate::to_pem).collect();
        if !bundle.is_empty() {
            bundle.push_str(ca.certificate_pem());
            data.push((BUNDLE, bundle.as_bytes()));
        }
        self.put(name, TLS, &data, None).await?;

        for certificate in earlier {
            tracing::warn!(
                namespace = self.namespace,
                secret = name,
                earlier = certificate.fingerprint,
                "the Secret with the CA was missing: a new CA signs from now on, and the earlier one is still trusted. Replace its \
                 certificates before they expire: see Certificates and keys, A lost CA"
            );
        }
        Ok(ca)
    }

    /// Returns the CAs that have signed the unexpired certificates in the Secrets `issued`. Fails if one of these CAs is found
    /// nowhere. `name` is the missing Secret of the CA, for the message.
    async fn earlier_authorities(&self, name: &str, issued: &[String]) -> Result<Vec<Certificate>, Problem> {
        let known = self.known_authorities().await?;
        let mut earlier = Vec::new();
        for secret_name in issued {
            let Some(secret) = self.get(secret_name).await? else { continue };
            let Some(chain) = entry(&secret, CERTIFICATE) else { continue };
            // Unreadable and expired certificates are not in use.
            if !Certificate::from_pem(chain).is_ok_and(|certificate| certificate.not_after > clock::now()) {
                continue;
            }
            let Some(signer) = known.iter().find(|ca| has_signed(&ca.to_pem(), chain)) else {
                return Err(Problem::new(
                    format!(
                        "Secret {0}/{name} with the CA is missing, and the CA signed the certificate in Secret {0}/{secret_name}",
                        self.namespace
                    ),
                    format!(
                        "restore the CA's certificate as ca.crt: Secret {CA} on every agent's cluster has a copy; \
                         or create a new CA with `tiphys pki init`, and issue all certificates again"
                    ),
                ));
            };
            if !earlier.contains(signer) {
                earlier.push(signer.clone());
            }
        }
        Ok(earlier)
    }

    /// Returns all CA certificates that the namespace has: in the `ca.crt` of any Secret, and in cluster Secrets.
    async fn known_authorities(&self) -> Result<Vec<Certificate>, Problem> {
        let secrets = self.secrets().list(&ListParams::default()).await;
        let secrets = secrets
            .map_err(|error| refused(&format!("cannot list Secrets in {}", self.namespace), &error))?;
        let mut known = Vec::new();
        for secret in &secrets.items {
            if let Some(bundle) = entry(secret, BUNDLE) {
                known.extend(Certificate::all_from_pem(bundle).unwrap_or_default());
            }
            if let Some(bundle) = Cluster::read(secret).ok().and_then(|cluster| cluster.tls_part("caData")) {
                known.extend(Certificate::all_from_pem(&bundle).unwrap_or_default());
            }
        }
        Ok(known)
    }

    /// Issues a server certificate with its key into the Secret `name` if that is missing or needs renewal. Otherwise this checks
    /// that the Secret is usable.
    async fn identity(&self, name: &str, ca: &Ca, names: &[String]) -> Result<(), Problem> {
        match self.get(name).await? {
            Some(secret) if !needs_renewal(&secret, ca, names) => {
                check_pair(&secret).map_err(|error| self.replaceable(name, &error))
            }
            present => self.issue(name, ca, names, present).await,
        }
    }

    /// Fails if the Secret `name` is missing, because the CA in the Secret `authority` cannot issue it. If it exists, checking
    /// it is left to the principal.
    async fn require_identity(&self, name: &str, authority: &str, why: &UnusableCa) -> Result<(), Problem> {
        if self.get(name).await?.is_some() {
            return Ok(());
        }
        Err(Problem::new(
            format!(
                "Secret {}/{name} is missing, and Secret {authority} cannot issue it: {why}",
                self.namespace
            ),
            format!("create it with a certificate as {CERTIFICATE} and its key as {PRIVATE_KEY}"),
        ))
    }

    /// Issues a server certificate for the host `names` into the Secret `name`. `present` is that Secret, if it exists. A renewal
    /// that cannot be stored is only logged.
    async fn issue(
        &self,
        name: &str,
        ca: &Ca,
        names: &[String],
        present: Option<Secret>,
    ) -> Result<(), Problem> {
        let is_new = present.is_none();
        if !is_new {
            tracing::info!(secret = name, "certificate is renewed");
        }

        // The present names stay, because agents may use them. They came from `pki issue`, or from options of an earlier start.
        let mut all_names = names.to_vec();
        if let Some(former) = present.as_ref().and_then(certificate_in) {
            let addresses = former.addresses.iter().map(ToString::to_string);
            all_names
                .extend(former.dns_names.into_iter().chain(addresses).filter(|name| !names.contains(name)));
        }

        let made = ca.issue_server(&all_names, clock::now(), YEAR).map_err(|error| {
            Problem::new(format!("cannot issue a certificate: {error}"), "correct --embedded-names")
        })?;
        let data = [(CERTIFICATE, &*made.chain), (PRIVATE_KEY, made.key.expose()), (BUNDLE, &*made.ca)];
        match self.put(name, TLS, &data, present).await {
            // The present certificate may still be valid; the principal checks it.
            Err(problem) if !is_new => {
                tracing::warn!(error = problem.message, "certificate is not renewed");
                Ok(())
            }
            written => written,
        }
    }

    /// Creates the Secret `name` with a new JWT signing key if it is missing. An existing Secret is never replaced; this fails
    /// if its key is unusable.
    async fn token_key(&self, name: &str) -> Result<(), Problem> {
        if let Some(secret) = self.get(name).await? {
            let key = secret.data.as_ref().and_then(|data| first_filled(data, JWT_KEYS));
            let key = key.ok_or_else(|| self.replaceable(name, &format!("it has no {JWT_KEY}")))?;
            let issuer = Issuer::from_pem(&Key::new(key));
            return issuer.map(drop).map_err(|error| self.replaceable(name, &error));
        }

        let not_created = |why: &dyn Display| {
            Problem::new(
                format!("cannot create the JWT signing key: {why}"),
                "create it with `tiphys jwt create-key`",
            )
        };
        // Generating a key takes seconds, so check first that it can be stored.
        if let Some(trouble) = self.server.trouble() {
            let what = format!("cannot write Secret {}/{name}: {trouble}", self.namespace);
            return Err(Problem::new(what, ROOM));
        }
        let made = tokio::task::spawn_blocking(|| Issuer::generate_key(KEY_BITS)).await;
        let key = made.map_err(|error| not_created(&error))?.map_err(|error| not_created(&error))?;
        self.put(name, OPAQUE, &[(JWT_KEY, key.expose())], None).await
    }

    async fn get(&self, name: &str) -> Result<Option<Secret>, Problem> {
        let found = self.secrets().get_opt(name).await;
        found.map_err(|error| refused(&format!("cannot read Secret {}/{name}", self.namespace), &error))
    }

    /// Writes `data` into the Secret `present`, whose other entries stay, or else into a new Secret of the type `kind`.
    async fn put(
        &self,
        name: &str,
        kind: &str,
        data: &[(&str, &[u8])],
        present: Option<Secret>,
    ) -> Result<(), Problem> {
        let is_new = present.is_none();
        let mut secret = present.unwrap_or_else(|| write::secret(name, kind, []));
        let values = secret.data.get_or_insert_default();
        values.extend(data.iter().map(|(key, value)| ((*key).to_owned(), ByteString(value.to_vec()))));
        let written = if is_new {
            self.secrets().create(&PostParams::default(), &secret).await
        } else {
            self.secrets().replace(name, &PostParams::default(), &secret).await
        };
        let written = written.map(drop);
        written.map_err(|error| refused(&format!("cannot write Secret {}/{name}", self.namespace), &error))
    }
}

/// The remedy for an API server that cannot store any more.
const ROOM: &str =
    "free space on the disk of the control plane's directory, or delete resources with kubectl";

/// Returns the problem for a request that the API server has refused. `what` begins the message.
fn refused(what: &str, error: &kube::Error) -> Problem {
    let remedy = match error {
        kube::Error::Api(status) if status.code == http::StatusCode::INSUFFICIENT_STORAGE => ROOM,
        _ => "correct the problem in the message with kubectl",
    };
    Problem::new(format!("{what}: {}", client::api_message(error)), remedy)
}

/// Returns a CA's certificate and key as the entries of a TLS Secret.
fn pair(ca: &Ca) -> [(&'static str, &[u8]); 2] {
    [(CERTIFICATE, ca.certificate_pem().as_bytes()), (PRIVATE_KEY, ca.key_pem().expose())]
}

/// Returns the value of an entry in a Secret, or `None` if it is missing or blank.
fn entry<'a>(secret: &'a Secret, key: &str) -> Option<&'a [u8]> {
    first_filled(secret.data.as_ref()?, &[key])
}

/// Returns the certificate in a Secret's `tls.crt`, if that is readable.
fn certificate_in(secret: &Secret) -> Option<Certificate> {
    Certificate::from_pem(entry(secret, CERTIFICATE)?).ok()
}

/// Returns the `ca.crt` of a Secret with `new` in the place of `old`, or `None` if the Secret has no readable one.
fn bundle_with_replaced(secret: &Secret, old: &Certificate, new: &Certificate) -> Option<String> {
    let trusted = Certificate::all_from_pem(entry(secret, BUNDLE)?).ok()?;
    Some(trusted.iter().map(|ca| if ca == old { new.to_pem() } else { ca.to_pem() }).collect())
}

/// Reads the CA with its key from a Secret.
fn stored_ca(secret: &Secret) -> Result<Ca, UnusableCa> {
    let required_entry = |key| entry(secret, key).ok_or(UnusableCa::MissingEntry(key));
    Ca::from_pem(required_entry(CERTIFICATE)?, required_entry(PRIVATE_KEY)?).map_err(UnusableCa::Invalid)
}

/// Returns true if `ca` has signed the server certificate in `chain`. Both are in PEM. The chain is verified for the moment at
/// which that certificate expires, so the answer does not depend on the clock.
fn has_signed(ca: &str, chain: &[u8]) -> bool {
    let Ok(certificate) = Certificate::from_pem(chain) else { return false };
    let verified = pki::verify_chain(chain, ca.as_bytes(), Usage::Server, certificate.not_after);
    matches!(verified, Ok(Ok(())))
}

/// Checks that a TLS server accepts the certificate and key in a Secret.
fn check_pair(secret: &Secret) -> Result<(), tls::Error> {
    let part = |key| entry(secret, key).unwrap_or_default();
    let policy = Policy { client_certificate: ClientCertificate::None, ..Policy::default() };
    ServerTls::new(&TlsCredentials::new(part(CERTIFICATE), Key::new(part(PRIVATE_KEY)), ""), policy).map(drop)
}

/// Returns true if the certificate in a Secret names `ca` as its issuer, and lacks one of the `names`, is not valid now, or
/// expires soon. A missing or unreadable one is not renewed. One from an earlier CA of the same name is kept until it expires,
/// because some agents may trust only that CA.
fn needs_renewal(secret: &Secret, ca: &Ca, names: &[String]) -> bool {
    let Some(chain) = entry(secret, CERTIFICATE) else { return false };
    let Ok(certificate) = Certificate::from_pem(chain) else { return false };
    if !ca.has_issued(&certificate) || is_good(&certificate, names) {
        return false;
    }
    certificate.not_after < clock::now() || has_signed(ca.certificate_pem(), chain)
}

/// Returns true if the certificate has all `names`, is valid now, and does not expire within [`RENEW`].
fn is_good(certificate: &Certificate, names: &[String]) -> bool {
    let has = |name: &String| match name.parse() {
        Ok(address) => certificate.addresses.contains(&address),
        Err(_) => certificate.dns_names.contains(name),
    };
    let now = clock::now();
    certificate.not_before <= now
        && now.checked_add(RENEW).is_ok_and(|end| certificate.not_after > end)
        && names.iter().all(has)
}
