//! Argo CD's components, as processes beside an API server.

mod settings;

use std::fs::{File, create_dir_all};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::OnceLock;

use anyhow::{Context as _, ensure};
use tokio::process::Command;

pub use self::settings::{TLS_CERTS, default_project, project, settings};
use crate::process::{Process, free_port};

pub const REDIS_PASSWORD: &str = "of-the-journeys";

/// Returns the file with git's settings for the components in `root`. It need not exist.
pub fn git_config(root: &Path) -> PathBuf {
    root.join("gitconfig")
}

/// Returns the `argocd` command with the words of this line, for the API at this address.
pub fn command(address: &str, home: &Path, line: &str) -> Command {
    let mut argocd = Command::new("argocd");
    argocd.args(["--plaintext", "--server", address]).args(line.split(' ')).env("HOME", home);
    argocd.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
    argocd
}

/// Returns true from Argo CD 3.5 on, where the default of this option excludes `--disable-tls`.
fn has_client_ca_option() -> anyhow::Result<bool> {
    static ANSWER: OnceLock<bool> = OnceLock::new();
    if let Some(&answer) = ANSWER.get() {
        return Ok(answer);
    }
    let mut repo_server = std::process::Command::new("argocd");
    repo_server.env("ARGOCD_BINARY_NAME", "argocd-repo-server").arg("--help");
    let help = repo_server.output().context("cannot run argocd; hack/tools.sh provides it")?;
    ensure!(
        help.status.success(),
        "argocd-repo-server --help failed: {}",
        String::from_utf8_lossy(&help.stderr)
    );
    Ok(*ANSWER.get_or_init(|| String::from_utf8_lossy(&help.stdout).contains("--client-ca-path")))
}

/// Starts components for one API server. The processes end when this is dropped.
pub struct ArgoCd {
    folder: PathBuf,
    kubeconfig: String,
    git_config: PathBuf,
    /// The namespaces that the application controller reads besides its own.
    pub controller_namespaces: &'static str,
    pub processes: Vec<Process>,
}

impl ArgoCd {
    /// Logs and data are kept in the folder `name` of `root`.
    pub fn new(root: &Path, name: &str) -> anyhow::Result<Self> {
        let folder = root.join(name);
        create_dir_all(&folder)?;
        Ok(Self {
            folder,
            kubeconfig: String::new(),
            git_config: git_config(root),
            controller_namespaces: "*",
            processes: Vec::new(),
        })
    }

    /// Sets the API server of the components that start after this. Redis needs none.
    pub fn connect_to(&mut self, kubeconfig: &Path) {
        self.kubeconfig = kubeconfig.display().to_string();
    }

    /// Returns the address of a Redis with [`REDIS_PASSWORD`].
    pub fn redis(&mut self) -> anyhow::Result<String> {
        let port = free_port()?.to_string();
        self.spawn(
            "redis-server",
            "redis-server",
            &["--bind", "127.0.0.1", "--port", &port, "--save", "", "--requirepass", REDIS_PASSWORD],
        )?;
        Ok(format!("127.0.0.1:{port}"))
    }

    /// Returns the address of a repo-server.
    pub fn repo_server(&mut self, redis: &str) -> anyhow::Result<String> {
        let port = free_port()?;
        let addresses = [
            format!("--port={port}"),
            format!("--metrics-port={}", free_port()?),
            format!("--redis={redis}"),
        ];
        let mut arguments = vec!["--address=127.0.0.1", "--metrics-address=127.0.0.1", "--disable-tls"];
        arguments.extend(addresses.iter().map(String::as_str));
        if has_client_ca_option()? {
            arguments.push("--client-ca-path=");
        }
        self.start("argocd-repo-server", &arguments)?;
        Ok(format!("127.0.0.1:{port}"))
    }

    /// Gives the repo-server the plugin `echo`, which makes a ConfigMap of its variables.
    pub fn plugin(&mut self) -> anyhow::Result<()> {
        let print = r#"printf '{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "plugin"}, "data": {"a": "%s"}}' \
            "$(echo $ARGOCD_APP_NAME $ARGOCD_APP_REVISION $ARGOCD_ENV_A $ARGOCD_APP_PARAMETERS $KUBE_VERSION | tr -d '"')""#;
        let plugin = serde_json::json!({
            "apiVersion": "argoproj.io/v1alpha1", "kind": "ConfigManagementPlugin", "metadata": {"name": "echo"},
            "spec": {"generate": {"command": ["sh", "-c", print]}},
        });
        std::fs::write(self.folder.join("plugin.yaml"), plugin.to_string())?;
        self.start("argocd-cmp-server", &[&format!("--config-dir-path={}", self.folder.display())])
    }

    /// The repo-server's directory of CAs.
    pub fn certificates(&self) -> PathBuf {
        self.folder.join("argocd-repo-server/tls")
    }

    /// Returns the address of a commit-server.
    pub fn commit_server(&mut self) -> anyhow::Result<String> {
        let (port, metrics) = (free_port()?, format!("--metrics-port={}", free_port()?));
        let line =
            ["--address=127.0.0.1", &format!("--port={port}"), "--metrics-address=127.0.0.1", &metrics];
        self.start("argocd-commit-server", &line)?;
        Ok(format!("127.0.0.1:{port}"))
    }

    pub fn notifications_controller(&mut self) -> anyhow::Result<()> {
        let metrics = format!("--metrics-port={}", free_port()?);
        self.start("argocd-notifications", &["--namespace=argocd", "--application-namespaces=*", &metrics])
    }

    /// With a commit-server, it hydrates sources. Only agents have TLS at the port of the repo-server.
    pub fn application_controller(
        &mut self,
        (repo_server, has_tls): (&str, bool),
        redis: &str,
        commit_server: Option<&str>,
    ) -> anyhow::Result<()> {
        self.start(
            "argocd-application-controller",
            &[
                "--namespace=argocd",
                &format!("--application-namespaces={}", self.controller_namespaces),
                &format!("--hydrator-enabled={}", commit_server.is_some()),
                &format!("--commit-server={}", commit_server.unwrap_or_default()),
                &format!("--metrics-port={}", free_port()?),
                &format!("--repo-server={repo_server}"),
                &format!("--repo-server-plaintext={}", !has_tls),
                &format!("--redis={redis}"),
            ],
        )
    }

    /// Returns the process that [`Self::application_controller`] has started.
    pub fn controller(&mut self) -> Option<&mut Process> {
        self.processes.iter_mut().find(|process| process.name == "argocd-application-controller")
    }

    pub fn applicationset_controller(&mut self, repo_server: &str) -> anyhow::Result<()> {
        self.start(
            "argocd-applicationset-controller",
            &[
                "--namespace=argocd",
                "--applicationset-namespaces=*",
                "--enable-scm-providers=false",
                "--enable-progressive-syncs",
                &format!("--metrics-addr=127.0.0.1:{}", free_port()?),
                &format!("--probe-addr=127.0.0.1:{}", free_port()?),
                &format!("--webhook-addr=127.0.0.1:{}", free_port()?),
                &format!("--argocd-repo-server={repo_server}"),
                "--repo-server-plaintext",
            ],
        )
    }

    /// Returns the address of Argo CD's API, which needs no login.
    pub fn server(&mut self, repo_server: &str, redis: &str) -> anyhow::Result<String> {
        let port = free_port()?;
        self.start(
            "argocd-server",
            &[
                "--namespace=argocd",
                "--application-namespaces=*",
                "--address=127.0.0.1",
                &format!("--port={port}"),
                "--insecure",
                "--disable-auth",
                "--hydrator-enabled",
                "--metrics-address=127.0.0.1",
                &format!("--metrics-port={}", free_port()?),
                &format!("--repo-server={repo_server}"),
                "--repo-server-plaintext",
                &format!("--redis={redis}"),
            ],
        )?;
        Ok(format!("127.0.0.1:{port}"))
    }

    fn start(&mut self, component: &str, arguments: &[&str]) -> anyhow::Result<()> {
        self.spawn("argocd", component, arguments)
    }

    fn spawn(&mut self, program: &str, component: &str, arguments: &[&str]) -> anyhow::Result<()> {
        let own = |name: &str| -> anyhow::Result<String> {
            let folder = self.folder.join(component).join(name);
            create_dir_all(&folder)?;
            Ok(folder.display().to_string())
        };
        let (ssh, home) = (own("ssh")?, own("home")?);
        File::create(Path::new(&ssh).join("ssh_known_hosts"))?;
        let environment = vec![
            ("PATH", std::env::var("PATH")?),
            ("ARGOCD_BINARY_NAME", component.to_owned()),
            ("REDIS_PASSWORD", REDIS_PASSWORD.to_owned()),
            ("HOME", home.clone()),
            ("KUBECONFIG", self.kubeconfig.clone()),
            // "in-cluster" is then the cluster of KUBECONFIG.
            ("ARGOCD_FAKE_IN_CLUSTER", "true".to_owned()),
            ("ARGOCD_SYNC_WAVE_DELAY", "1".to_owned()),
            ("ARGOCD_GPG_ENABLED", "false".to_owned()),
            ("ARGOCD_ASK_PASS_SOCK", format!("{home}/ask.sock")),
            ("GIT_CONFIG_GLOBAL", self.git_config.display().to_string()),
            ("TMPDIR", own("tmp")?),
            ("ARGOCD_TLS_DATA_PATH", own("tls")?),
            ("ARGOCD_SSH_DATA_PATH", ssh),
            ("ARGOCD_APP_CONF_PATH", own("config")?),
            ("ARGOCD_PLUGINSOCKFILEPATH", self.folder.display().to_string()),
        ];
        let arguments = arguments.iter().copied().map(str::to_owned);
        let process = Process::new(component, Path::new(program), arguments.collect(), &self.folder)?;
        let mut process = process.with_environment(environment);
        process.start()?;
        self.processes.push(process);
        Ok(())
    }
}
