//! A `nats-server`.

use anyhow::Context as _;
use tempfile::TempDir;
use tiphys_net::transport::bus::{Bus, BusOptions};

use crate::process::{Process, free_port};

pub struct Nats {
    pub process: Process,
    port: u16,
    _folder: TempDir,
}

impl Nats {
    /// `config` is added to its configuration file.
    pub async fn start(config: &str) -> anyhow::Result<Self> {
        let (folder, port) = (tempfile::tempdir()?, free_port()?);
        let file = folder.path().join("nats.conf");
        std::fs::write(&file, format!("listen: 127.0.0.1:{port}\n{config}\n"))?;
        let arguments = vec!["--config".to_owned(), file.display().to_string()];
        let process = super::process("nats", "nats-server", arguments, folder.path())?;
        let mut nats = Self { process, port, _folder: folder };
        nats.restart().await.context("run this with hack/brokers.sh")?;
        Ok(nats)
    }

    /// Kills it first if it runs.
    pub async fn restart(&mut self) -> anyhow::Result<()> {
        self.process.kill().await?;
        self.process.start()?;
        super::until_listening(&mut self.process, self.port).await
    }

    pub fn url(&self) -> String {
        format!("nats://127.0.0.1:{}", self.port)
    }

    /// Without TLS and login.
    pub fn bus(&self) -> anyhow::Result<Bus> {
        BusOptions { bus: Some(self.url()), ..BusOptions::default() }.check(false)?.context("there is no URL")
    }
}
