//! A runner for each cluster. Their commands are real processes on this machine.

use std::fs::{self, DirBuilder};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;

use futures::future::try_join_all;
use http::Method;
use serde_json::Value;
use tiphys_agent::addons::commands::RunnerAddress;
use tiphys_runner::{Address, Config, Server};
use tiphys_runs::runner::{Entry, Session};
use tokio_util::sync::CancellationToken;

use super::layer::Layer;
use crate::failure::{Failure, OrFail as _};
use crate::operator::client::ApiClient;

/// The name of the command file that defines a session. It is written only on Linux, because the processes of a session are
/// found in `/proc`.
const SESSION: &str = "workspace";
/// The name and the text of each command file. In the texts, `CLUSTER` stands for the cluster's name.
const FILES: [(&str, &str); 5] = [
    (
        "hello",
        "about: Print a greeting
argv: [echo, hello from CLUSTER]
readOnly: true",
    ),
    (
        "count",
        "about: Print numbers; to=N, by default 10
argv: [seq, '{to}']
parameters: {to: {pattern: '[0-9]{1,6}', default: '10'}}
readOnly: true",
    ),
    (
        "restart",
        "about: Pretend to restart a service, if a second person approves
argv: [echo, restarted on CLUSTER]
approval: true",
    ),
    (
        "chat",
        "about: Repeat your lines until Ctrl-D; needs -it
argv: [sed, 's/^/CLUSTER heard: /']
terminal: true",
    ),
    (
        SESSION,
        "about: A session in a folder of this machine, with a service that opens no port
terminal: true
session:
  provider: process
  ttl: 1h
  services:
    web: {port: 8080, argv: [sleep, '3600'], check: ['true']}",
    ),
];

/// Starts the runner of a cluster below the demo's `folder`, and returns its address. When `layer` stops, the runner's commands
/// and sessions are ended before the runner itself.
pub(super) async fn start(cluster: &str, folder: &Path, layer: &mut Layer) -> Result<RunnerAddress, Failure> {
    let folder = folder.join(cluster);
    let commands = folder.join("commands");
    let socket = folder.join("runner.sock");
    write_files(cluster, &commands).or_fail("cannot write the command files")?;
    let program = std::env::current_exe().or_fail("cannot find this program's file")?;
    let config = Config::new(commands, folder.join("runner"), Address::Unix(socket.clone()), &program);
    let server = Server::bind(config).await?;

    let api = ApiClient::of_local_runner(&socket);
    layer.spawn(|stop| async move {
        let end = CancellationToken::new();
        let cleaning = async {
            stop.cancelled().await;
            if let Err(failure) = end_processes(&api).await {
                tracing::error!(error = failure.what(), "processes of a runner may be left");
            }
            end.cancel();
        };
        tokio::join!(server.run(end.clone()), cleaning);
        Ok(())
    });
    Ok(RunnerAddress::Unix(socket))
}

/// Writes the command files of a cluster. Only their owner may change them, because a runner of root refuses other files.
fn write_files(cluster: &str, commands: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o755).create(commands)?;
    for (name, text) in FILES {
        if name == SESSION && !cfg!(target_os = "linux") {
            continue;
        }
        let path = commands.join(format!("{name}.yaml"));
        let mut file = fs::File::options().write(true).create_new(true).mode(0o644).open(path)?;
        writeln!(file, "{}", text.replace("CLUSTER", cluster))?;
    }
    Ok(())
}

/// Cancels a runner's unfinished runs and deletes its sessions, because their processes would outlive the runner.
async fn end_processes(api: &ApiClient) -> Result<(), Failure> {
    let runs: Vec<Entry> = api.get("/runs").await?;
    let sessions: Vec<Session> = api.get("/sessions").await?;

    let unfinished = runs.iter().filter(|run| !run.outcome.state.is_final());
    let mut paths: Vec<String> = unfinished.map(|run| format!("/runs/{}", run.id)).collect();
    paths.extend(sessions.iter().map(|session| format!("/sessions/{}", session.name)));

    let deletions: Vec<_> =
        paths.iter().map(|path| api.call::<Value>(Method::DELETE, path, None::<&()>)).collect();
    try_join_all(deletions).await?;
    Ok(())
}
