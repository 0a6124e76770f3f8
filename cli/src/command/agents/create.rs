//! `agent create`: registers an agent with Argo CD.

use clap::Args;
use tiphys_core::process::options::{Origin, Setting};
use tiphys_core::security::tls::{ClientCertificate, Policy, ServerTls, TlsCredentials};
use tiphys_kube::cluster_secret::Cluster;
use tiphys_model::AgentName;
use tiphys_principal::options::{DEFAULT_PROXY_ADDRESS, Options as PrincipalOptions};

use super::IssueOptions;
use super::address::server_url;
use super::name::{own_secret, shares_namespace};
use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::operator::cluster_secrets::parse_labels;
use crate::operator::installation::{Installation, Part};
use crate::operator::write::{self, IfExists};
use crate::operator::{DryRun, Site, blocklist};
use crate::output;

/// The remedy for an agent that has a cluster Secret already.
const IF_EXISTS: &str = "change it with `agent reconfigure`, or choose another name";

#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Name of the new agent
    #[arg(value_name = "NAME")]
    name: AgentName,
    /// Address of the principal's resource proxy for Argo CD; by default the principal's --resource-proxy-address, and
    /// for an embedded control plane the host in its kubeconfig
    #[arg(long, value_name = "HOST:PORT")]
    resource_proxy_server: Option<String>,
    /// Additional labels for the cluster Secret: key=value, separated by commas
    #[arg(long, short, value_name = "LIST", value_delimiter = ',')]
    label: Vec<String>,
    /// Use the certificate and key in this Secret instead of issuing a new pair: [NAMESPACE/]NAME
    #[arg(long, value_name = "SECRET", requires = "ca_from_secret")]
    tls_from_secret: Option<String>,
    /// Use the resource proxy's CA in this Secret: [NAMESPACE/]NAME
    #[arg(long, value_name = "SECRET", requires = "tls_from_secret")]
    ca_from_secret: Option<String>,
    #[command(flatten)]
    issue: IssueOptions,
    #[command(flatten)]
    dry_run: DryRun,
}

/// Creates the cluster Secret of an agent, with a new client certificate for Argo CD or the one from `--tls-from-secret`.
///
/// # Errors
/// The agent is registered already, an option is wrong, or the Secret cannot be written.
pub(super) async fn create(site: &Site, options: Create) -> Result<(), Failure> {
    let Create { name, label, tls_from_secret, ca_from_secret, issue, dry_run, .. } = options;
    let labels = parse_labels(&label)?;
    let server = match options.resource_proxy_server {
        Some(server) => server,
        None => configured_proxy_address(site).await.unwrap_or_else(|| DEFAULT_PROXY_ADDRESS.to_owned()),
    };
    let server = server_url(&server, &name)?;
    if let Some(found) = own_secret(site, &name).await? {
        return Err(Failure::new(format!("agent {name} exists already, in Secret {found}")).remedy(IF_EXISTS));
    }
    let credentials = match (tls_from_secret, ca_from_secret) {
        (Some(tls), Some(ca)) => {
            issue.refuse_key_options("with --tls-from-secret")?;
            credentials_from_secrets(site, &tls, &ca).await?
        }
        _ => issue.credentials(site, &name).await?,
    };
    let secret = Cluster::new(&name, server, &credentials).into_secret(&name, labels);
    if let Some(warning) = shares_namespace(&name, &site.namespace) {
        output::say(&format!("warning: {warning}"));
    }
    write::all(site, vec![(secret, IfExists::Refuse(IF_EXISTS))], dry_run).await?;
    blocklist::admit_name(site, &name, dry_run).await
}

/// Returns the address at which Argo CD reaches the resource proxy: the principal's `--resource-proxy-address`, or for an
/// embedded control plane without that option, the proxy's port on the API server's host. Returns `None` if the principal is
/// not found, its options do not validate here, or an embedded one has no proxy.
async fn configured_proxy_address(site: &Site) -> Option<String> {
    let principal = Installation::find(site, Part::Principal).await.ok()??;
    let loaded = principal.load(Part::Principal, site, PrincipalOptions::validate).ok()?;
    let sets_address =
        |setting: &Setting| setting.key == "resource-proxy-address" && setting.origin != Origin::Default;
    let is_address_given = loaded.settings.iter().any(sets_address);
    let settings = loaded.value;
    if settings.embedded.is_some() && !is_address_given {
        // An embedded control plane has the proxy on the host in its kubeconfig, which other machines reach, too.
        return Some(site.neighbour(settings.proxy?.listen.port)?.to_string());
    }
    Some(settings.onboarding.proxy_address)
}

/// Reads a certificate with its key from the Secret `tls`, and a CA from the Secret `ca`, and checks that TLS can use them.
async fn credentials_from_secrets(site: &Site, tls: &str, ca: &str) -> Result<TlsCredentials, Failure> {
    let chain = secret_entry(site, tls, "tls.crt").await?;
    let key = secret_entry(site, tls, "tls.key").await?;
    let ca = secret_entry(site, ca, "ca.crt").await?;
    let credentials = TlsCredentials::new(chain, key, ca);
    let policy = Policy { client_certificate: ClientCertificate::Required, ..Policy::default() };
    ServerTls::new(&credentials, policy)
        .or_fail("the credentials in these Secrets cannot be used")
        .remedy("name a Secret with a certificate and its key, and one with a CA")?;
    Ok(credentials)
}

/// Reads the entry `key` of the Secret `reference`, which is NAMESPACE/NAME, or a NAME in the principal's namespace.
async fn secret_entry(site: &Site, reference: &str, key: &str) -> Result<Vec<u8>, Failure> {
    let (namespace, name) = reference.split_once('/').unwrap_or(("", reference));
    let namespace = if namespace.is_empty() { site.namespace.as_str() } else { namespace };
    let site = Site { namespace: namespace.to_owned(), ..site.clone() };
    let found = write::read_existing(&site, name, "check --tls-from-secret and --ca-from-secret").await?;
    let entry = found.data.unwrap_or_default().remove(key).map(|bytes| bytes.0);
    let remedy = "--tls-from-secret needs tls.crt and tls.key, --ca-from-secret needs ca.crt";
    entry.or_fail(format!("Secret {namespace}/{name} has no {key}")).remedy(remedy)
}
