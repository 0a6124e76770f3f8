//! A Consul server with its data on disk, and an agent of it, both on loopback.

use std::path::Path;

use serde_json::json;

use super::caller::Caller;
use crate::installation::until;
use crate::process::{Process, free_port};

/// Returns the processes, which are killed on drop, and the agent's HTTP port.
pub(super) async fn start(program: &Path, folder: &Path) -> anyhow::Result<(Vec<Process>, u16)> {
    let (mut processes, mut http, first) = (Vec::new(), 0, free_port()?);
    for (name, gossip, is_server) in [("server", first, true), ("agent", free_port()?, false)] {
        http = free_port()?;
        let mut config = json!({
            "node_name": name, "server": is_server, "data_dir": folder.join(name), "bind_addr": "127.0.0.1",
            "disable_update_check": true, "disable_host_node_id": true,
            "ports": {"http": http, "dns": -1, "serf_lan": gossip, "serf_wan": -1, "server": free_port()?},
        });
        if is_server {
            config["bootstrap"] = true.into();
        } else {
            config["retry_join"] = json!([format!("127.0.0.1:{first}")]);
        }
        let file = folder.join(format!("{name}.json"));
        std::fs::write(&file, config.to_string())?;
        let arguments = vec!["agent".to_owned(), format!("-config-file={}", file.display())];
        let mut process = Process::new(name, program, arguments, folder)?;
        process.start()?;
        processes.push(process);
        let writes = async || Caller::connect(http, 0).await?.put("/v1/kv/ready", 1).await;
        until("Consul", async || writes().await.is_ok()).await?;
    }
    Ok((processes, http))
}
