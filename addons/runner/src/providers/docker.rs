//! Containers, by the binary `docker` or `podman`.

use serde_json::Value;
use tokio::process::Command;

use super::program::{self, run, summary};
use super::spec::{Size, Spec};
use super::{Found, IDLE, Instance, Labels, OWNER, Presence, Provider, RECORD, Stdin};

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Program(#[from] program::Error),
    #[error("{provider} cannot enforce a limit: {warning}")]
    Limit { provider: Provider, warning: String },
    #[error("cannot read the answer of {provider}: {source}")]
    Inspect { provider: Provider, source: serde_json::Error },
}

fn command(provider: Provider, words: &[&str]) -> Command {
    let mut command = Command::new(provider.as_str());
    command.args(words);
    command
}

pub(super) async fn create(instance: &Instance, spec: &Spec, labels: &Labels<'_>) -> Result<(), Error> {
    let mut create = command(instance.provider, &["create"]);
    if !spec.options.iter().any(|option| option.contains("no-new-privileges")) {
        create.arg("--security-opt=no-new-privileges");
    }
    // The last of two equal options wins, so the limits follow those of the file.
    create.args(&spec.options).arg(format!("--name={}", instance.name));
    create
        .arg(format!("--label={OWNER}={}", labels.owner))
        .arg(format!("--label={RECORD}={}", labels.record));
    if let Some(Size(bytes)) = spec.memory {
        create.arg(format!("--memory={bytes}")).arg(format!("--memory-swap={bytes}"));
    }
    create.args(spec.cpu.map(|cpu| format!("--cpus={cpu}")));
    create.args(spec.disk.map(|Size(bytes)| format!("--storage-opt=size={bytes}")));
    let warnings = run(create.args(["--entrypoint=/bin/sh", spec.image(), "-c", IDLE])).await?.stderr;
    // Both only warn of a limit that the kernel does not offer.
    match warnings.lines().find(|line| line.contains("discarded") || line.contains("supported and ignored")) {
        Some(warning) => Err(Error::Limit { provider: instance.provider, warning: summary(warning) }),
        None => Ok(()),
    }
}

pub(super) async fn start(instance: &Instance) -> Result<(), Error> {
    run(&mut command(instance.provider, &["start", &instance.name])).await?;
    Ok(())
}

pub(super) async fn stop(instance: &Instance) -> Result<(), Error> {
    run(&mut command(instance.provider, &["stop", &instance.name])).await?;
    Ok(())
}

pub(super) async fn destroy(instance: &Instance) -> Result<(), Error> {
    let mut remove = command(instance.provider, &["rm", "--force", "--volumes"]);
    remove.args((instance.provider == Provider::Podman).then_some("--ignore"));
    run(remove.arg(&instance.name)).await?;
    Ok(())
}

pub(super) fn exec(instance: &Instance, stdin: Stdin) -> Command {
    let mut exec = command(instance.provider, &["exec"]);
    exec.args::<&[&str], _>(match stdin {
        Stdin::Empty => &[],
        Stdin::Passed => &["--interactive"],
        // The usual keys for detaching begin with ctrl-p, which shells and editors need.
        Stdin::Terminal => &["--interactive", "--tty", "--detach-keys=ctrl-@,ctrl-^,ctrl-_"],
    });
    exec.arg(&instance.name);
    exec
}

pub(super) async fn list(provider: Provider, owner: &str) -> Result<Vec<Found>, Error> {
    // The second step fails if a container is removed after the first.
    let containers = match inspect(provider, owner).await {
        Ok(containers) => containers,
        Err(_) => inspect(provider, owner).await?,
    };
    let found = |container: &Value| {
        Some(Found {
            name: container["Name"].as_str()?.trim_start_matches('/').to_owned(),
            record: container["Config"]["Labels"][RECORD].as_str()?.to_owned(),
            presence: if container["State"]["Running"] == true {
                Presence::Running
            } else {
                Presence::Stopped
            },
        })
    };
    Ok(containers.iter().filter_map(found).collect())
}

async fn inspect(provider: Provider, owner: &str) -> Result<Vec<Value>, Error> {
    let filter = format!("--filter=label={OWNER}={owner}");
    let ids = run(&mut command(provider, &["ps", "--all", "--quiet", &filter])).await?.stdout;
    if ids.trim().is_empty() {
        return Ok(Vec::new());
    }
    let printed = run(command(provider, &["container", "inspect"]).args(ids.split_whitespace())).await?;
    serde_json::from_str(&printed.stdout).map_err(|source| Error::Inspect { provider, source })
}
