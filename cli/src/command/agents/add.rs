//! `agent add`: prepares the control plane for a cluster, and prints the commands that the cluster needs.

use std::time::Duration;

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use k8s_openapi::api::core::v1::Namespace;
use kube::api::{Api, ObjectMeta, PostParams};
use serde::Serialize;
use tiphys_core::process::options::{self, HostPort};
use tiphys_kube::client::{Access, is_conflict};
use tiphys_model::pattern::NamePattern;
use tiphys_model::{AgentName, Mode};

use super::argocd_core::ArgoCdCore;
use super::name::{own_secret, shares_namespace};
use super::token::{ClusterLabels, Terms, check_no_machine, check_ttl};
use crate::earlier_releases;
use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::operator::installation::{Installation, Part};
use crate::operator::principal_address::{Address, principal_address, warn_unless_in_certificate};
use crate::operator::shell::{self, PUBLISHED_CHART, quoted};
use crate::operator::{DryRun, Site, Targets, names};
use crate::output::{self, Output, Table};

/// The version of this binary, which is also that of its chart and the chart's default image tag.
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Add a cluster: print the commands that connect it
#[derive(Debug, Args)]
#[command(after_help = "\
Creates the agent's namespace and a single-use join token at the control plane. The agent's pod joins with the token, so its \
private key never leaves the cluster.

Examples:
  # print the command, to run it wherever the cluster can be reached
  tiphys agent add edge-1
  # with labels, and with the token as a field for a pipeline
  tiphys agent add edge-1 --label env=production --output json
  # install at once, if both clusters can be reached from here
  tiphys agent add edge-1 --agent-context cluster-1 | sh")]
pub(crate) struct Add {
    /// Name of the new agent
    #[arg(value_name = "NAME")]
    agent: AgentName,
    /// Which side owns the Applications: the control plane (managed) or the cluster (autonomous)
    #[arg(long, value_name = "MODE", default_value = "managed",
          value_parser = PossibleValuesParser::new(["managed", "autonomous"]).try_map(|mode| mode.parse::<Mode>()))]
    mode: Mode,
    /// Address at which the cluster reaches the principal; by default from the principal's certificate and Service
    #[arg(long, value_name = "HOST:PORT")]
    server: Option<String>,
    /// Helm chart of the agent; by default that of this release, or else the one in a checkout
    #[arg(long, value_name = "CHART")]
    chart: Option<String>,
    /// Manifests for a cluster without Argo CD, or none; by default those of Argo CD Core in the control plane's version
    #[arg(long, value_name = "URL|FILE")]
    argocd_manifests: Option<String>,
    /// How long the token is valid
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = options::duration)]
    ttl: Duration,
    /// The cluster was rebuilt, and replaces the one that has this name
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    labels: ClusterLabels,
    /// Secret with the CA that signs agents' certificates
    #[arg(long, value_name = "NAME", default_value = names::CA)]
    ca_secret_name: String,
    #[command(flatten)]
    answer: Output,
    #[command(flatten)]
    dry_run: DryRun,
}

/// The result of `agent add`, as it is printed in JSON or YAML. All fields are strings, which Terraform's data source `external`
/// requires.
#[derive(Debug, Serialize)]
struct Added<'a> {
    agent: &'a str,
    token: &'a str,
    id: &'a str,
    expires: String,
    /// The principal's address, as HOST:PORT.
    server: String,
    /// The command that installs the agent.
    command: String,
    /// The commands that install Argo CD before that, if the cluster has none. They may be empty.
    prerequisites: String,
}

/// Creates a join token and the agent's namespace at the control plane, and prints the Helm command for the cluster.
///
/// A managed agent gets no namespace if the principal maps by destination. A dry run stores nothing, and prints a placeholder
/// for the token.
pub(super) async fn run(site: &Site, targets: &Targets, options: Add) -> Result<(), Failure> {
    let Add {
        agent,
        mode,
        server,
        chart,
        argocd_manifests,
        ttl,
        replace,
        labels,
        ca_secret_name,
        answer,
        dry_run: DryRun { dry_run },
    } = options;
    check_ttl(ttl)?;
    let labels = labels.parse_all()?;
    let cluster = targets.agent_access()?;
    let namespace = targets.agent_namespace()?;
    check_name(site, &agent).await?;

    let found = Installation::find(site, Part::Principal).await?;
    let defaults = Installation::default();
    let principal = found.as_ref().unwrap_or(&defaults);
    let settings = principal.principal_settings(site).ok();
    let server = match server {
        Some(server) => {
            let server = principal_address(&server)?;
            warn_unless_in_certificate(site, settings.as_ref(), &server.host).await;
            server
        }
        None => discover_address(site, found.as_ref()).await?,
    };
    let by_destination = settings.as_ref().is_some_and(|settings| settings.sync.destination_based_mapping);
    if !by_destination && let Some(settings) = &settings {
        warn_unless_allowed(&agent, &settings.sync.allowed_namespaces);
    }

    let terms =
        Terms { agent: &agent, labels: &labels, ca_secret_name: &ca_secret_name, ttl, replace, dry_run };
    let (token, expires) = terms.issue(site).await?;
    // With mapping by destination, the Applications of a managed agent are in other namespaces.
    if mode == Mode::Autonomous || !by_destination {
        create_namespace(site, &agent, dry_run).await?;
    }

    let is_published = chart.is_none() && PUBLISHED_CHART.is_some();
    let image = principal.container.as_ref().and_then(|container| container.image.as_deref());
    let image = image.map(|image| Image::of(image, is_published));
    explain_image(image.as_ref(), &principal.pull_secrets, &namespace);

    let install = Install {
        chart: chart.as_deref(),
        cluster: &cluster,
        namespace: &namespace,
        image,
        pull_secrets: &principal.pull_secrets,
        server: &server,
        mode,
        by_destination: by_destination && mode == Mode::Managed,
        token: &if dry_run { "TOKEN".to_owned() } else { token.to_string() },
    };
    let core = ArgoCdCore::choose(site, argocd_manifests, &namespace).await;
    let prerequisites = core.map(|core| core.script(&cluster, &namespace));
    if !answer.output.is_table() {
        let added = Added {
            agent: agent.as_str(),
            token: install.token,
            id: &token.id,
            expires: format!("{expires:.0}"),
            server: server.to_string(),
            command: install.command(),
            prerequisites: prerequisites.unwrap_or_default(),
        };
        return answer.output.print(&added, Table::default);
    }
    let created = if dry_run { "would create" } else { "created" };
    output::say(&format!("{created} a join token for {agent}, valid until {expires:.0}"));
    if let Some(script) = prerequisites {
        output::say("Run this against the cluster. It also installs Argo CD, if the cluster has none:\n");
        output::line(&format!("{script} &&"))?;
    } else {
        output::say("On the cluster, which needs Argo CD (see --argocd-manifests), run:\n");
    }
    output::line(&install.command())
}

/// Returns the address at which clusters reach the principal, from its certificate and its Service. Fails if they do not show
/// both host and port. `principal` is `None` if no installation of a principal was found.
async fn discover_address(site: &Site, principal: Option<&Installation>) -> Result<HostPort, Failure> {
    Address::of_installation(site, principal)
        .await
        .complete()
        .or_fail("the principal's certificate and Service do not show where clusters reach it")
        .remedy("give --server HOST:PORT, with a name that is in the certificate (`tiphys pki inspect`)")
}

/// Tells the user if the agent's image will not follow its chart, and which Secrets the cluster needs to pull it.
fn explain_image(image: Option<&Image<'_>>, pull_secrets: &[String], namespace: &str) {
    if image.is_some_and(|image| image.version != Version::OfChart) {
        output::say(
            "note: the command pins the principal's image, so `helm upgrade` keeps it until you add --set image.tag=,image.digest=",
        );
    }
    for secret in pull_secrets {
        output::say(&format!(
            "note: the cluster needs the image pull Secret {secret} in namespace {namespace}"
        ));
    }
}

/// Warns if the principal's `--allowed-namespaces` does not include the agent's namespace.
fn warn_unless_allowed(agent: &AgentName, allowed: &[NamePattern]) {
    if !allowed.iter().any(|pattern| pattern.matches(agent.as_str())) {
        output::say(&format!(
            "warning: add {agent} to the principal's --allowed-namespaces, or it gets no Applications"
        ));
    }
}

/// Refuses a name that belongs to the control plane, to a machine without Kubernetes or to another cluster. A name such as
/// `default`, whose namespace Kubernetes uses, only gets a warning.
async fn check_name(site: &Site, agent: &AgentName) -> Result<(), Failure> {
    // The agent would get the Applications that the control plane deploys itself.
    if agent.as_str() == site.namespace || agent.as_str() == "in-cluster" {
        return Err(Failure::usage(format!("{agent} is the control plane's own namespace or cluster"))
            .remedy("choose another name"));
    }
    if let Some(warning) = shares_namespace(agent, &site.namespace) {
        output::say(&format!("warning: {warning}"));
    }
    check_no_machine(site, agent).await?;
    if own_secret(site, agent).await?.is_some() {
        output::say("note: this cluster is known; to keep its agent's role, leave resourceProxy.role out");
    }
    Ok(())
}

/// Creates the namespace for the agent's Applications at the control plane, unless it exists. With `dry_run`, the API server
/// only checks the request.
async fn create_namespace(site: &Site, agent: &AgentName, dry_run: bool) -> Result<(), Failure> {
    let namespaces: Api<Namespace> = Api::all(site.client.clone());
    // An administrator may have created the namespace for a user who lacks the permission to create one.
    if namespaces.get_metadata(agent.as_str()).await.is_ok() {
        return Ok(());
    }
    let metadata = ObjectMeta { name: Some(agent.to_string()), ..ObjectMeta::default() };
    let params = PostParams { dry_run, ..PostParams::default() };
    match namespaces.create(&params, &Namespace { metadata, ..Namespace::default() }).await {
        Err(error) if is_conflict(&error) => Ok(()),
        created => {
            created
                .or_fail(format!("cannot create the namespace for the Applications of {agent}"))
                .remedy(format!("have an administrator run `kubectl create namespace {agent}`"))?;
            output::finish(&format!("{} namespace {agent}", if dry_run { "would create" } else { "created" }))
        }
    }
}

/// The arguments of the Helm command that installs the agent's chart on a cluster.
struct Install<'a> {
    /// The value of `--chart`. `None` means the published chart of this release, or else the one in a checkout.
    chart: Option<&'a str>,
    cluster: &'a Access,
    namespace: &'a str,
    /// The principal's image, which the agent gets, too. `None` if that is unknown; the chart's default then applies.
    image: Option<Image<'a>>,
    /// The names of the principal's image pull Secrets.
    pull_secrets: &'a [String],
    server: &'a HostPort,
    mode: Mode,
    /// True if the agent needs `--destination-based-mapping`, and with it cluster-wide RBAC.
    by_destination: bool,
    token: &'a str,
}

impl Install<'_> {
    /// Returns the command as text for a POSIX shell, with one option on each line. It can be repeated, and then keeps the other
    /// values of the release. `--reuse-values` would also keep the defaults of the earlier chart, including its image.
    fn command(&self) -> String {
        let chart = self.chart.map_or_else(|| shell::chart("agent", VERSION), quoted);
        let mut lines = vec![
            format!("helm upgrade --install --reset-then-reuse-values tiphys-agent {chart}"),
            shell::helm_target(self.cluster, self.namespace),
        ];
        let mut set = |flag: &str, key: &str, value: &str| {
            lines.push(format!("{flag} {}", shell::helm_value(key, value)));
        };
        if let Some(image) = &self.image {
            set("--set-string", "image.repository", image.repository);
            match image.version {
                Version::OfChart => {}
                Version::Digest(digest) => set("--set-string", "image.digest", digest),
                Version::Tag(tag) => {
                    set("--set-string", "image.tag", tag);
                    // A published chart has a digest, which would override the tag.
                    set("--set-string", "image.digest", "");
                }
            }
        }
        for (index, secret) in self.pull_secrets.iter().enumerate() {
            set("--set-string", &format!("imagePullSecrets[{index}].name"), secret);
        }
        set("--set", r"params.agent\.mode", self.mode.as_str());
        set("--set", r"params.agent\.server\.address", &self.server.host);
        set("--set", r"params.agent\.server\.port", &self.server.port.to_string());
        if self.by_destination {
            set("--set", r"params.agent\.destination-based-mapping", "true");
            set("--set", "rbac.scope", "cluster");
        }
        set("--set", "resourceProxy.role", self.proxy_role());
        set("--set", "join.token", self.token);
        lines.join(" \\\n  ")
    }

    /// Returns the chart's `resourceProxy.role`. The control plane may read everything only where it can deploy anything anyway.
    fn proxy_role(&self) -> &'static str {
        let version = self.image.as_ref().map(|image| image.version);
        let is_old = matches!(version, Some(Version::Tag(tag)) if earlier_releases::lacks_role_read(tag));
        match self.mode {
            Mode::Managed if !is_old => "read",
            Mode::Managed | Mode::Autonomous => "view",
        }
    }
}

/// The image that an agent gets from its principal.
#[derive(Debug, PartialEq, Eq)]
struct Image<'a> {
    repository: &'a str,
    version: Version<'a>,
}

/// The version of an agent's image. Helm keeps a tag or a digest through all later upgrades, so one is given only if the chart
/// would choose another image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Version<'a> {
    OfChart,
    Tag(&'a str),
    Digest(&'a str),
}

impl<'a> Image<'a> {
    /// Splits the reference to the principal's image. `is_published` says that the agent gets the published chart, which names the
    /// digest of its release as the principal's chart does.
    fn of(reference: &'a str, is_published: bool) -> Self {
        let (name, digest) = match reference.split_once('@') {
            Some((name, digest)) => (name, Some(digest)),
            None => (reference, None),
        };
        let (repository, tag) = match name.rsplit_once(':') {
            // A colon before a slash belongs to the port of the registry.
            Some((repository, tag)) if !tag.contains('/') => (repository, tag),
            _ => (name, "latest"),
        };
        let version = match digest {
            Some(_) if is_published => Version::OfChart,
            Some(digest) => Version::Digest(digest),
            None if tag == VERSION => Version::OfChart,
            None => Version::Tag(tag),
        };
        Self { repository, version }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_is_pinned_only_if_the_chart_has_another() {
        let of_release = format!("tiphys:{VERSION}");
        for (reference, is_published, repository, version) in [
            (of_release.as_str(), false, "tiphys", Version::OfChart),
            ("tiphys:patched", true, "tiphys", Version::Tag("patched")),
            ("registry:5000/tiphys", false, "registry:5000/tiphys", Version::Tag("latest")),
            ("registry:5000/tiphys:1@sha256:ab", false, "registry:5000/tiphys", Version::Digest("sha256:ab")),
            ("mirror/tiphys@sha256:ab", true, "mirror/tiphys", Version::OfChart),
        ] {
            assert_eq!(Image::of(reference, is_published), Image { repository, version }, "{reference}");
        }
    }

    #[test]
    fn texts_reach_helm_unchanged() {
        let install = Install {
            chart: Some("my charts/agent"),
            cluster: &Access { kubeconfig: Some("a b".into()), context: Some("it's $(prod)".to_owned()) },
            namespace: "argocd",
            image: Some(Image::of("a,b=c:1", false)),
            pull_secrets: &["registry".to_owned()],
            server: &HostPort::new("fd00::1", 443).unwrap(),
            mode: Mode::Managed,
            by_destination: true,
            token: "tiphys1.edge-1.x",
        };
        let words = shlex::split(&install.command()).unwrap();
        for word in [
            "my charts/agent",
            "a b",
            "it's $(prod)",
            r"image.repository=a\,b=c",
            "resourceProxy.role=read",
            "image.tag=1",
            "image.digest=",
            "imagePullSecrets[0].name=registry",
            r"params.agent\.server\.address=fd00::1",
            r"params.agent\.destination-based-mapping=true",
            "join.token=tiphys1.edge-1.x",
        ] {
            assert!(words.iter().any(|it| it == word), "{word} in {words:?}");
        }
    }
}
