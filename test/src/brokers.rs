//! Real brokers on loopback, which `hack/brokers.sh` installs. They are killed on drop.

mod kafka;
mod nats;

use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::Context as _;
use tokio::net::TcpStream;

pub use self::kafka::{Kafka, PASSWORD, Record, USER};
pub use self::nats::Nats;
use crate::installation::until;
use crate::process::Process;

fn process(name: &str, program: &str, arguments: Vec<String>, folder: &Path) -> anyhow::Result<Process> {
    let path = std::env::var("PATH").context("there is no PATH")?;
    Ok(Process::new(name, Path::new(program), arguments, folder)?.with_environment(vec![("PATH", path)]))
}

/// Fails with the log if the process ends instead.
async fn until_listening(process: &mut Process, port: u16) -> anyhow::Result<()> {
    let is_open = async || TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.is_ok();
    until("the broker's port", async || !process.look() || is_open().await).await?;
    anyhow::ensure!(
        process.look(),
        "{} has ended: {}",
        process.name,
        std::fs::read_to_string(process.log())?
    );
    Ok(())
}
