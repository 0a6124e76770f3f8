//! Derives the values of a cluster's Helm release from the control plane. `agent add`, `agent values` and `agent upgrade` print
//! them.

use clap::ValueEnum;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};
use tiphys_core::process::options::HostPort;
use tiphys_kube::cluster_secret::candidate;
use tiphys_model::argocd::{Application, is_true, label};
use tiphys_model::argocd_settings::{Place, Scope};
use tiphys_model::cluster_restrictions::ClusterRestrictions;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::pattern::NamePattern;
use tiphys_model::rendering::Rendering;
use tiphys_model::{AgentName, Mode, Object};
use tiphys_principal::options::Options as PrincipalOptions;
use tiphys_principal::routing::{Clusters, Destination, translate_resource_filters};

use super::control_argocd::{ControlArgoCd, fill_in_git_trust};
use super::helm_values::HelmValues;
use super::image::{Image, Version};
use crate::earlier_releases;
use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::operator::Site;
use crate::operator::cluster_secrets::{cluster_secrets, clusters_of};
use crate::operator::installation::{Installation, Part};
use crate::operator::principal_address::{Address, principal_address, warn_unless_in_certificate};
use crate::operator::shell::PUBLISHED_CHART;
use crate::output;

/// Whether the agent's chart installs the cluster's Argo CD.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum InstallArgoCd {
    /// Unless Helm finds that the cluster has its own
    Auto,
    True,
    False,
}

pub(super) fn mode_parser() -> impl TypedValueParser<Value = Mode> {
    PossibleValuesParser::new(["managed", "autonomous"]).try_map(|mode| mode.parse::<Mode>())
}

/// The control plane, as far as it decides about the release of one agent.
pub(super) struct Blueprint<'a> {
    site: &'a Site,
    mode: Mode,
    /// `None` if no installation of a principal was found.
    pub(super) principal: Option<Installation>,
    options: SharedOptions,
    pub(super) clusters: Clusters,
    /// Its exclusions and inclusions are those for the agent's cluster.
    pub(super) argocd: Option<ControlArgoCd>,
    /// The name of the agent's cluster Secret, if it has one yet.
    pub(super) secret: Option<String>,
    /// True if the agent is a candidate, and Argo CD may do anything on its cluster today.
    has_had_full_access: bool,
    /// True if the label of that Secret has the control plane render.
    has_rendering_label: bool,
    /// True if `--repo-server-agents` has the control plane render.
    is_named_for_rendering: bool,
    /// True if the agent gets the published chart of this release.
    has_published_chart: bool,
}

/// The options of the principal with which an agent's must agree.
#[derive(Default)]
struct SharedOptions {
    by_destination: bool,
    controller_settings: Option<bool>,
    rendered: Vec<NamePattern>,
}

impl SharedOptions {
    /// The options are not validated, because that would fail for each file that exists only in the principal's pod.
    fn read(site: &Site, principal: &Installation) -> Self {
        let loaded = principal.load(Part::Principal, site, |_: PrincipalOptions| Ok(()));
        let Ok(loaded) = loaded else {
            output::say(
                "warning: the principal's options cannot be read, so its defaults are assumed; see `tiphys validate principal`",
            );
            return Self::default();
        };
        let value =
            |key: &str| loaded.settings.iter().find(|it| it.key == key).map_or("", |it| it.value.as_str());
        let patterns = value("repo-server-agents").split(',').map(str::trim).filter(|text| !text.is_empty());
        Self {
            by_destination: value("destination-based-mapping") == "true",
            controller_settings: value("sync-controller-settings").parse().ok(),
            rendered: patterns.filter_map(|text| NamePattern::new(text).ok()).collect(),
        }
    }
}

impl<'a> Blueprint<'a> {
    /// Reads the control plane. Without an `agent`, the values fit any new cluster. `chart` is the value of `--chart`.
    pub(super) async fn read(
        site: &'a Site,
        agent: Option<&AgentName>,
        mode: Mode,
        chart: Option<&str>,
    ) -> Result<Self, Failure> {
        let secrets = match agent {
            Some(agent) => cluster_secrets(site, agent).await?,
            None => Vec::new(),
        };
        Self::with_secrets(site, agent, &secrets, mode, chart).await
    }

    /// Like [`Self::read`], with cluster Secrets that have been read already.
    pub(super) async fn with_secrets(
        site: &'a Site,
        agent: Option<&AgentName>,
        secrets: &[Secret],
        mode: Mode,
        chart: Option<&str>,
    ) -> Result<Self, Failure> {
        let principal = Installation::find(site, Part::Principal).await?;
        let options = principal.as_ref().map(|found| SharedOptions::read(site, found)).unwrap_or_default();
        let mut argocd = ControlArgoCd::read(site).await?;
        let clusters = clusters_of(site, secrets).await;
        if let Some(argocd) = &mut argocd {
            let names = agent.map(|agent| clusters.names(agent)).unwrap_or_default();
            translate_resource_filters(argocd.configuration.cm_mut(), &names);
        }
        let secret = agent.and_then(|agent| clusters.secret_name(agent));
        let own = secrets.iter().find(|found| secret.is_some() && found.metadata.name == secret);
        let choice = own.and_then(|own| own.metadata.labels.as_ref()?.get(label::RENDERING));
        let is_named =
            |agent: &AgentName| options.rendered.iter().any(|pattern| pattern.matches(agent.as_str()));
        Ok(Self {
            site,
            mode,
            principal,
            has_had_full_access: own
                .is_some_and(|own| candidate(own).is_some() && ClusterRestrictions::of(own).is_empty()),
            has_rendering_label: choice.is_some_and(|choice| choice == Rendering::ControlPlane.as_str()),
            is_named_for_rendering: agent.is_some_and(is_named),
            options,
            clusters,
            argocd,
            secret,
            has_published_chart: chart.is_none() && PUBLISHED_CHART.is_some(),
        })
    }

    pub(super) fn by_destination(&self) -> bool {
        self.options.by_destination && self.mode == Mode::Managed
    }

    /// Returns true if an Application at the control plane is one of this managed agent.
    pub(super) fn leads_to(&self, agent: &AgentName, application: &Object) -> bool {
        if !self.by_destination() {
            return application.namespace() == agent.as_str();
        }
        let destination = Application::of(application).spec().destination();
        self.clusters.resolve_after_handovers(destination.json()) == Destination::Agent(agent.clone())
    }

    /// Returns the `given` choice of rendering, or else the one that the control plane has recorded.
    ///
    /// `None` means that the release keeps its own. A lost label must not move rendering back to the cluster, where a missing
    /// plugin could prune workloads.
    pub(super) fn rendering(&self, given: Option<Rendering>) -> Result<Option<Rendering>, Failure> {
        match (given, self.mode) {
            (Some(Rendering::ControlPlane), Mode::Autonomous) => {
                Err(Failure::usage("the control plane renders only for managed agents")
                    .remedy("leave out --rendering"))
            }
            (Some(Rendering::Cluster), Mode::Managed) if self.is_named_for_rendering => {
                Err(Failure::new("the principal's --repo-server-agents names this agent")
                    .remedy("remove it from that option first"))
            }
            (None, Mode::Managed) if self.has_rendering_label || self.is_named_for_rendering => {
                Ok(Some(Rendering::ControlPlane))
            }
            (given, Mode::Managed | Mode::Autonomous) => Ok(given),
        }
    }

    /// Records a choice of rendering in the label of the agent's cluster Secret, if it has one yet.
    pub(super) async fn record_rendering(&self, rendering: Rendering, dry_run: bool) -> Result<(), Failure> {
        let Some(secret) = &self.secret else { return Ok(()) };
        if self.has_rendering_label == (rendering == Rendering::ControlPlane) {
            return Ok(());
        }
        let choice = rendering.as_str();
        let patch = Patch::Merge(json!({"metadata": {"labels": {label::RENDERING: choice}}}));
        let params = PatchParams { dry_run, ..PatchParams::default() };
        let patched = self.site.api::<Secret>().patch_metadata(secret, &params, &patch).await;
        patched.or_fail(format!("cannot label Secret {secret}"))?;
        let labelled = if dry_run { "would label" } else { "labelled" };
        output::say(&format!(
            "{labelled} Secret {secret} with {}={choice}; if Git has it, do so there, too",
            label::RENDERING
        ));
        Ok(())
    }

    /// Returns the `given` address of the principal, or else the one that its certificate and its Service show.
    pub(super) async fn server(&self, given: Option<&str>) -> Result<HostPort, Failure> {
        let Some(given) = given else {
            return Address::of_installation(self.site, self.principal.as_ref())
                .await
                .complete()
                .or_fail("the principal's certificate and Service do not show where clusters reach it")
                .remedy(
                    "give --server HOST:PORT, with a name that is in the certificate (`tiphys pki inspect`)",
                );
        };
        let server = principal_address(given)?;
        let settings = self.principal.clone().unwrap_or_default().principal_settings(self.site).ok();
        warn_unless_in_certificate(self.site, settings.as_ref(), &server.host).await;
        Ok(server)
    }

    /// Returns the principal's image, which the agent gets, too, or `None` if that is unknown.
    fn image(&self) -> Option<Image<'_>> {
        let reference = self.principal.as_ref()?.container.as_ref()?.image.as_deref()?;
        Some(Image::of(reference, self.has_published_chart))
    }

    /// Returns true if the principal sends the controller's settings to this agent, once that has these values.
    pub(super) fn are_settings_sent(&self) -> bool {
        let tag = self.image().and_then(|image| image.pinned_tag());
        let sends_on_request = !tag.is_some_and(earlier_releases::lacks_settings_on_request);
        self.mode == Mode::Managed && self.options.controller_settings.unwrap_or(sends_on_request)
    }

    /// Returns the values of a new release, without a join token.
    pub(super) async fn values_to_install(
        &self,
        server: &HostPort,
        rendering: Option<Rendering>,
        install: Option<InstallArgoCd>,
    ) -> Result<HelmValues, Failure> {
        let mut values = HelmValues::default();
        if let Some(image) = self.image() {
            values.set("image.repository", image.repository);
            image.pin(&mut values);
        }
        let pull_secrets = self.principal.iter().flat_map(|principal| &principal.pull_secrets);
        let references: Vec<Value> = pull_secrets.map(|name| json!({"name": name})).collect();
        if !references.is_empty() {
            values.set("imagePullSecrets", references);
        }
        values.set_param("agent.mode", self.mode.as_str());
        values.set_param("agent.server.address", server.host.as_str());
        values.set_param("agent.server.port", server.port);
        if self.by_destination() {
            values.set_param("agent.destination-based-mapping", true);
            values.set("rbac.scope", "cluster");
        }
        values.set("resourceProxy.role", self.proxy_role());
        if self.mode == Mode::Managed {
            self.follow_control_plane(&mut values);
        }
        if let Some(rendering) = rendering {
            values.set("argocd.rendering", rendering.as_str());
        }
        if let Some(install) = install {
            self.install_argocd(&mut values, rendering, install).await?;
        }
        Ok(values)
    }

    /// Returns the values that change with the control plane. They leave alone whatever a cluster may have of its own, such as
    /// the principal's address, the role of the resource proxy, and whether the chart installs Argo CD.
    ///
    /// Without `overwrite_settings`, only the chart's Argo CD of a managed cluster gets the control plane's settings. Any other may
    /// have an exclusion of its own, which keeps resources from being pruned.
    pub(super) async fn values_to_upgrade(
        &self,
        rendering: Option<Rendering>,
        is_in_chart: bool,
        overwrite_settings: bool,
    ) -> Result<HelmValues, Failure> {
        let mut values = HelmValues::default();
        match self.image() {
            // An earlier command may have pinned the image.
            Some(Image { version: Version::OfChart, .. }) => {
                values.set("image.tag", "");
                values.set("image.digest", "");
            }
            Some(image) => image.pin(&mut values),
            None => {}
        }
        if let Some(rendering) = rendering {
            values.set("argocd.rendering", rendering.as_str());
        }
        if self.mode == Mode::Managed && (is_in_chart || overwrite_settings) {
            self.follow_control_plane(&mut values);
        }
        let Some(argocd) = self.argocd.as_ref().filter(|argocd| argocd.image.is_some()) else {
            return Ok(values);
        };
        argocd.fill_in_images(&mut values);
        // These values have no effect on a cluster's own Argo CD, so they are right even if it is unknown which one runs.
        if self.mode == Mode::Managed || overwrite_settings {
            self.fill_in_settings(argocd, &mut values, rendering).await?;
        }
        Ok(values)
    }

    /// Tells the user which Secrets the cluster needs to pull its images.
    pub(super) fn name_pull_secrets(&self, namespace: &str) {
        let mut secrets = self.argocd.as_ref().map(|argocd| argocd.pull_secrets.clone()).unwrap_or_default();
        secrets.extend(self.principal.iter().flat_map(|principal| principal.pull_secrets.clone()));
        for secret in secrets {
            output::say(&format!(
                "note: the cluster needs the image pull Secret {secret} in namespace {namespace}"
            ));
        }
    }

    /// Has a managed agent ask for settings, and keep Applications in the namespaces in which Argo CD looks for them.
    fn follow_control_plane(&self, values: &mut HelmValues) {
        values.set_param("agent.sync-settings", true);
        let Some(argocd) = self.argocd.as_ref().filter(|_| self.by_destination()) else { return };
        let namespaces =
            argocd.configuration.value(Place::Params, "application.namespaces").unwrap_or_default();
        if !namespaces.trim().is_empty() {
            let list: Vec<&str> =
                namespaces.split(',').map(str::trim).filter(|name| !name.is_empty()).collect();
            values.set_param("agent.allowed-namespaces", list.join(","));
            values.set_param("agent.create-namespace", true);
        }
    }

    async fn install_argocd(
        &self,
        values: &mut HelmValues,
        rendering: Option<Rendering>,
        install: InstallArgoCd,
    ) -> Result<(), Failure> {
        let argocd = self.argocd.as_ref().filter(|argocd| argocd.image.is_some());
        let missing = format!("no Argo CD runs in namespace {} of the control plane", self.site.namespace);
        let (argocd, install) = match (argocd, install) {
            (Some(argocd), InstallArgoCd::Auto) => (argocd, json!("auto")),
            (Some(argocd), InstallArgoCd::True) => (argocd, json!(true)),
            (_, InstallArgoCd::False) => {
                values.set("argocd.install", false);
                return Ok(());
            }
            (None, InstallArgoCd::Auto) => {
                output::say(&format!(
                    "note: {missing}, so the cluster needs its own, or the values argocd.install and argocd.image"
                ));
                return Ok(());
            }
            (None, InstallArgoCd::True) => {
                return Err(Failure::new(format!("{missing}, so its image is unknown"))
                    .remedy("give --install-argocd false, and set the values argocd.install and argocd.image yourself"));
            }
        };
        if argocd.configuration.value(Place::Params, "hydrator.enabled").is_some_and(is_true) {
            output::say(
                "warning: the chart's Argo CD has no commit server, so Applications with a sourceHydrator fail on this cluster. If it \
                 has any, install its Argo CD yourself.",
            );
        }
        values.set("argocd.install", install);
        argocd.fill_in_images(values);
        self.fill_in_settings(argocd, values, rendering).await
    }

    async fn fill_in_settings(
        &self,
        argocd: &ControlArgoCd,
        values: &mut HelmValues,
        rendering: Option<Rendering>,
    ) -> Result<(), Failure> {
        // A cluster that renders gets all that the other kind gets, so that is also right if the choice is unknown.
        let scope = Scope {
            rendering: rendering.unwrap_or(Rendering::Cluster),
            by_destination: self.by_destination(),
        };
        argocd.fill_in_settings(values, scope, self.are_settings_sent());
        match self.mode {
            Mode::Managed => Ok(()),
            Mode::Autonomous => fill_in_git_trust(self.site, values).await,
        }
    }

    /// Returns the chart's `resourceProxy.role`. The control plane may read everything only where it can deploy anything anyway.
    /// A cluster that moves keeps the terminals and resource actions that its users have.
    fn proxy_role(&self) -> &'static str {
        let tag = self.image().and_then(|image| image.pinned_tag());
        match self.mode {
            Mode::Managed if self.has_had_full_access => "all",
            Mode::Managed if !tag.is_some_and(earlier_releases::lacks_role_read) => "read",
            Mode::Managed | Mode::Autonomous => "view",
        }
    }
}
