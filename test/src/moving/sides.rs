//! A control plane and two clusters, each with a process of argocd-agent or Tiphys.

use std::fmt::{Display, Formatter};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use kube::Client;
use kube::api::{Api, ApiResource, DynamicObject, ListParams};
use kube::config::Kubeconfig;
use tiphys_kube::kinds;
use tiphys_model::Kind;
use tokio::process::Command;

use super::Plan;
use super::changes::Snapshot;
use crate::cluster::Cluster;
use crate::installation::realm::ARGOCD;
use crate::process::{Process, free_port};

/// Name of the managed agent, and of its namespace at the control plane.
pub(super) const MANAGED: &str = "edge-m";
/// Name of the autonomous agent, and of its namespace at the control plane.
pub(super) const AUTONOMOUS: &str = "edge-a";
/// Namespace of Applications that reach an agent through their destination.
pub(super) const TEAM: &str = "team-x";

/// The program of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Software {
    ArgocdAgent,
    Tiphys,
}

impl Display for Software {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::ArgocdAgent => "run argocd-agent",
            Self::Tiphys => "run Tiphys",
        })
    }
}

struct Side {
    name: &'static str,
    client: Client,
    kubeconfig: PathBuf,
    process: Option<(Process, Software)>,
}

/// The sides are in this order: control plane, managed cluster, autonomous cluster.
pub(super) struct Fleet {
    sides: [Side; 3],
    plan: Plan,
    port: u16,
    /// Version of argocd-agent, which its principal expects of agents.
    version: String,
}

impl Fleet {
    /// Creates certificates, keys and agents with the `tiphys` command.
    pub(super) async fn prepare(plan: &Plan) -> anyhow::Result<Self> {
        let side = async |number: usize, name: &'static str| {
            let context = format!("cluster-{number}");
            let client = Cluster::connect(Some(&plan.kubeconfig), Some(&context), false).await?.client;
            let mut file = Kubeconfig::read_from(&plan.kubeconfig)?;
            file.current_context = Some(context);
            let kubeconfig = plan.folder.join(format!("{name}.kubeconfig"));
            // JSON is YAML.
            std::fs::write(&kubeconfig, serde_json::to_vec(&file)?)?;
            anyhow::Ok(Side { name, client, kubeconfig, process: None })
        };
        let sides = [side(0, "principal").await?, side(1, MANAGED).await?, side(2, AUTONOMOUS).await?];
        let version = output(&plan.argocd_agent, &["version", "--short"]).await?.trim().to_owned();
        let fleet = Self { sides, plan: plan.clone(), port: free_port()?, version };
        let [control, managed, autonomous] =
            fleet.sides.each_ref().map(|side| side.kubeconfig.display().to_string());
        let command = async |line: &[&str]| {
            output(&plan.tiphys, &[line, &["--kubeconfig", &control]].concat()).await.map(|_| ())
        };
        command(&["pki", "init"]).await?;
        command(&["pki", "issue", "principal", "--dns", "localhost"]).await?;
        command(&["jwt", "create-key"]).await?;
        for (name, kubeconfig) in [(MANAGED, managed), (AUTONOMOUS, autonomous)] {
            command(&["pki", "issue", "agent", name, "--agent-kubeconfig", &kubeconfig]).await?;
            command(&["agent", "create", name]).await?;
        }
        Ok(fleet)
    }

    pub(super) fn client(&self, side: usize) -> anyhow::Result<&Client> {
        self.sides.get(side).map(|side| &side.client).context("there are three sides")
    }

    pub(super) fn name(&self, side: usize) -> &'static str {
        self.sides.get(side).map_or("nobody", |side| side.name)
    }

    pub(super) fn runs(&self, side: usize) -> Option<Software> {
        self.sides.get(side)?.process.as_ref().map(|(_, software)| *software)
    }

    /// Stops the processes of these sides, and then starts them with this software.
    pub(super) async fn replace(&mut self, sides: &[usize], software: Software) -> anyhow::Result<()> {
        for side in sides {
            if let Some((process, _)) = self.sides.get_mut(*side).and_then(|side| side.process.as_mut()) {
                process.kill().await?;
            }
        }
        for side in sides {
            let arguments = self.arguments(*side, software)?;
            let program = match software {
                Software::ArgocdAgent => &self.plan.argocd_agent,
                Software::Tiphys => &self.plan.tiphys,
            };
            let log = format!("{}-{software:?}", self.name(*side));
            let mut process = Process::new(&log, program, arguments, &self.plan.folder)?;
            process.start()?;
            if let Some(side) = self.sides.get_mut(*side) {
                side.process = Some((process, software));
            }
        }
        Ok(())
    }

    fn arguments(&self, number: usize, software: Software) -> anyhow::Result<Vec<String>> {
        let side = self.sides.get(number).context("there are three sides")?;
        let common = [
            format!("--kubeconfig={}", side.kubeconfig.display()),
            format!("--namespace={ARGOCD}"),
            format!("--metrics-port={}", free_port()?),
            format!("--healthz-port={}", free_port()?),
            "--enable-resource-proxy=false".to_owned(),
        ];
        let mut own = if number == 0 {
            vec![
                "principal".to_owned(),
                format!("--listen-port={}", self.port),
                format!("--allowed-namespaces={MANAGED},{AUTONOMOUS},{TEAM}"),
                "--auth=mtls:subject:CN=([^,]+)".to_owned(),
                "--redis-server-address=localhost:1".to_owned(),
            ]
        } else {
            vec![
                "agent".to_owned(),
                "--server-address=localhost".to_owned(),
                format!("--server-port={}", self.port),
                format!("--agent-mode={}", if number == 1 { "managed" } else { "autonomous" }),
                "--creds=mtls:any".to_owned(),
                "--redis-addr=localhost:1".to_owned(),
            ]
        };
        // Destination-based mapping does not apply to autonomous agents.
        if self.plan.by_destination && number < 2 {
            own.push("--destination-based-mapping".to_owned());
            if number == 1 {
                own.push(format!("--allowed-namespaces={TEAM}"));
            }
        }
        // The principal of argocd-agent refuses agents of other versions, and no Argo CD runs on these clusters.
        if number > 0 && software == Software::Tiphys {
            own.push(format!("--announce-version={}", self.version));
            own.push("--controller-timeout=0".to_owned());
        }
        own.extend(common);
        Ok(own)
    }

    /// All Applications, AppProjects and Secrets, except the Applications that [`super::objects::probe`] changes.
    pub(super) async fn snapshot(&self) -> anyhow::Result<Snapshot> {
        let mut all = Snapshot::new();
        let kinds = [
            kinds::api_resource(Kind::Application),
            kinds::api_resource(Kind::AppProject),
            ApiResource::erase::<k8s_openapi::api::core::v1::Secret>(&()),
        ];
        for side in &self.sides {
            if let Some((process, _)) = &side.process
                && !process.panics().is_empty()
            {
                bail!("{} panicked: see {}", side.name, process.log().display());
            }
            for kind in &kinds {
                let api: Api<DynamicObject> = Api::all_with(side.client.clone(), kind);
                for object in api.list(&ListParams::default()).await? {
                    let name = object.metadata.name.clone().unwrap_or_default();
                    if name != super::objects::PROBE {
                        let namespace = object.metadata.namespace.clone().unwrap_or_default();
                        let key = [side.name.to_owned(), kind.kind.clone(), namespace, name];
                        all.insert(key, serde_json::to_value(object)?);
                    }
                }
            }
        }
        Ok(all)
    }

    pub(super) async fn stop(self) -> anyhow::Result<()> {
        for (mut process, _) in self.sides.into_iter().filter_map(|side| side.process) {
            process.kill().await?;
        }
        Ok(())
    }
}

async fn output(program: &Path, arguments: &[&str]) -> anyhow::Result<String> {
    let line = format!("{} {}", program.display(), arguments.join(" "));
    let output = Command::new(program)
        .args(arguments)
        .env_remove("KUBECONFIG")
        .output()
        .await
        .with_context(|| format!("cannot start {line}"))?;
    ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}
