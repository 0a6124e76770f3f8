//! Virtual machines. The image is a disk with QEMU's guest agent, of which a machine has an overlay.

use std::io;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use tiphys_runs::Name;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use super::program::{self, run};
use super::spec::{Cpu, Size, Spec};
use super::{Instance, Labels, POLL, Sink, Stdin, directory};

const DEFAULT_MEMORY: Size = Size(512 << 20);
const BOOT_TIMEOUT: Duration = Duration::from_mins(5);
/// A virtual machine that has not shut down within this time is powered off.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);
const AGENT_TIMEOUT: Duration = Duration::from_secs(20);
/// Bytes of output that one request reads.
const PIECE: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Program(#[from] program::Error),
    #[error(transparent)]
    Directory(#[from] directory::Error),
    #[error("cannot read the answer of qemu-img")]
    ImageInfo,
    #[error("disk: the image needs {0}")]
    SmallDisk(Size),
    #[error("the machine has ended while it started")]
    Boot,
    #[error("the guest agent does not answer; the image has to start qemu-ga")]
    BootTimeout,
    #[error("the guest agent does not answer")]
    AgentTimeout,
    #[error("cannot reach the guest agent: {0}")]
    ReachAgent(#[source] io::Error),
    #[error("guest agent: {0}")]
    AgentRefused(String),
    #[error("cannot read the answer of the guest agent")]
    AgentAnswer,
    #[error("cannot pass on the input: {0}")]
    Input(#[source] io::Error),
    #[error("cannot pass on the output: {0}")]
    Output(#[source] io::Error),
}

pub(super) fn program() -> String {
    format!("qemu-system-{}", std::env::consts::ARCH)
}

pub(super) async fn create(instance: &Instance, spec: &Spec) -> Result<(), Error> {
    let info = run(Command::new("qemu-img").args(["info", "--output=json", spec.image()])).await?.stdout;
    let info: Value = serde_json::from_str(&info).unwrap_or_default();
    let (format, size) =
        info["format"].as_str().zip(info["virtual-size"].as_u64()).ok_or(Error::ImageInfo)?;
    let Size(disk) = spec.disk.unwrap_or(Size(size));
    if disk < size {
        return Err(Error::SmallDisk(Size(size)));
    }
    directory::create(instance)?;
    let mut create = Command::new("qemu-img");
    create.args(["create", "-f", "qcow2", "-F", format, "-b", spec.image()]);
    run(create.arg(instance.directory.join("disk")).arg(disk.to_string())).await?;
    Ok(())
}

pub(super) async fn start(instance: &Instance, spec: &Spec, labels: &Labels<'_>) -> Result<(), Error> {
    if program::find(&instance.name).await?.is_none() {
        let Size(memory) = spec.memory.unwrap_or(DEFAULT_MEMORY);
        let processors = spec.cpu.map_or(1, |Cpu(millis)| millis / 1000);
        let directory = instance.directory.display().to_string().replace(',', ",,");
        let mut qemu = Command::new(program());
        // On this architecture, QEMU has no default.
        if cfg!(target_arch = "aarch64") {
            qemu.args(["-machine", "virt"]);
        }
        // The first accelerator that works is used, and the last of two limits.
        qemu.args(["-cpu", "max"]).args(&spec.options).args(["-accel", "kvm", "-accel", "tcg"]);
        qemu.args(["-nodefaults", "-display", "none", "-daemonize", "-name", &instance.name]);
        qemu.args(["-m", &format!("{}M", memory >> 20), "-smp", &processors.to_string()]);
        qemu.args(["-drive", &format!("file={directory}/disk,format=qcow2,if=virtio")]);
        qemu.args(["-chardev", &format!("socket,id=agent,path={directory}/agent,server=on,wait=off")]);
        qemu.args([
            "-device",
            "virtio-serial",
            "-device",
            "virtserialport,chardev=agent,name=org.qemu.guest_agent.0",
        ]);
        program::label(&mut qemu, instance, labels);
        run(&mut qemu).await?;
    }
    let booted = async {
        // A request that is sent before the agent listens can be lost.
        while !matches!(timeout(8 * POLL, call(instance, "guest-ping", json!({}))).await, Ok(Ok(_))) {
            program::find(&instance.name).await?.ok_or(Error::Boot)?;
            sleep(POLL).await;
        }
        Ok(())
    };
    if let Ok(booted) = timeout(BOOT_TIMEOUT, booted).await {
        return booted;
    }
    program::kill(&instance.name).await?;
    Err(Error::BootTimeout)
}

pub(super) async fn shut_down(instance: &Instance) -> Result<(), Error> {
    // The agent answers this request only if it fails.
    let orderly =
        async { tokio::join!(call(instance, "guest-shutdown", json!({})), program::ended(&instance.name)) };
    match timeout(SHUTDOWN_TIMEOUT, orderly).await {
        Ok((_, ended)) => Ok(ended?),
        Err(_) => {
            tracing::warn!(instance = instance.name, "the machine does not shut down, and is switched off");
            Ok(program::kill(&instance.name).await?)
        }
    }
}

async fn call(instance: &Instance, name: &str, arguments: Value) -> Result<Value, Error> {
    Agent { instance, connection: None }.call(name, arguments).await
}

/// A client of the guest agent, which serves one connection at a time.
struct Agent<'a> {
    instance: &'a Instance,
    connection: Option<(BufReader<UnixStream>, Instant)>,
}

impl Agent<'_> {
    async fn call(&mut self, name: &str, arguments: Value) -> Result<Value, Error> {
        let answer = timeout(AGENT_TIMEOUT, self.exchange(name, arguments)).await;
        let mut answer = answer.map_err(|_| Error::AgentTimeout)?.map_err(Error::ReachAgent)?;
        match answer["error"]["desc"].as_str() {
            Some(cause) => Err(Error::AgentRefused(program::summary(cause))),
            None => Ok(answer["return"].take()),
        }
    }

    async fn exchange(&mut self, name: &str, arguments: Value) -> io::Result<Value> {
        // Other clients get their turn. A connection for each request would be slow: the agent sleeps after each.
        let (mut socket, since) = match self.connection.take().filter(|(_, since)| since.elapsed() < 2 * POLL)
        {
            Some(connection) => connection,
            None => (self.connect().await?, Instant::now()),
        };
        let id = Name::random();
        let request = json!({"execute": name, "arguments": arguments, "id": id});
        socket.write_all(format!("{request}\n").as_bytes()).await?;
        loop {
            let mut line = Vec::new();
            if (&mut socket).take(2 * PIECE as u64).read_until(b'\n', &mut line).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            // Other lines answer requests of earlier connections.
            if let Ok(answer) = serde_json::from_slice::<Value>(&line)
                && answer["id"] == id.as_str()
            {
                self.connection = Some((socket, since));
                return Ok(answer);
            }
        }
    }

    async fn connect(&self) -> io::Result<BufReader<UnixStream>> {
        let mut socket = loop {
            match UnixStream::connect(self.instance.directory.join("agent")).await {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => sleep(POLL / 10).await,
                connected => break connected?,
            }
        };
        // The agent discards half a request of an earlier connection.
        socket.write_all(&[0xff]).await?;
        Ok(BufReader::new(socket))
    }
}

/// The agent would return output only at the end, and cut it. So it is written to files, and read while they grow. The
/// input is a file, too, which is whole before the program starts.
pub(super) async fn attach(
    instance: &Instance,
    argv: &[String],
    stdin: Stdin,
    sink: &mut dyn Sink,
) -> Result<i32, Error> {
    let mut agent = Agent { instance, connection: None };
    let stem = format!("/tmp/tiphys-{}", Name::random());
    let mut files = Vec::new();
    for number in 1..=2 {
        files.push(
            agent.call("guest-file-open", json!({"path": format!("{stem}.{number}"), "mode": "w+"})).await?,
        );
    }
    let input = agent.call("guest-file-open", json!({"path": format!("{stem}.0"), "mode": "w"})).await?;
    let mut piece = Vec::new();
    while stdin == Stdin::Passed
        && tokio::io::stdin().take(PIECE as u64).read_to_end(&mut piece).await.map_err(Error::Input)? > 0
    {
        let written = agent
            .call("guest-file-write", json!({"handle": input, "buf-b64": BASE64_STANDARD.encode(&piece)}))
            .await?;
        if written["count"] != std::mem::take(&mut piece).len() {
            return Err(Error::Input(io::ErrorKind::StorageFull.into()));
        }
    }
    agent.call("guest-file-close", json!({"handle": input})).await?;
    // The files lose their names, so that they vanish with their handles.
    let script = r#"exec >"$0.1" 2>"$0.2" <"$0.0"; rm "$0.0" "$0.1" "$0.2"; exec "$@""#;
    let words = [&["-c".to_owned(), script.to_owned(), stem], argv].concat();
    let process = agent.call("guest-exec", json!({"path": "/bin/sh", "arg": words})).await?;
    let (mut delay, mut status) = (POLL / 25, Value::Null);
    loop {
        if status["exited"] != true {
            status = agent.call("guest-exec-status", process.clone()).await?;
        }
        let mut has_more = false;
        for (file, is_stdout) in files.iter().zip([true, false]) {
            let read = agent.call("guest-file-read", json!({"handle": file, "count": PIECE})).await?;
            let bytes = read["buf-b64"].as_str().map(|text| BASE64_STANDARD.decode(text));
            let bytes = bytes.and_then(Result::ok).ok_or(Error::AgentAnswer)?;
            let passed = if is_stdout { sink.stdout(&bytes) } else { sink.stderr(&bytes) };
            passed.map_err(Error::Output)?;
            has_more |= bytes.len() == PIECE;
        }
        if has_more {
            continue;
        } else if status["exited"] == true {
            break;
        }
        sleep(delay).await;
        delay = POLL.min(2 * delay);
    }
    for file in files {
        agent.call("guest-file-close", json!({"handle": file})).await?;
    }
    let code = status["exitcode"].as_u64().or_else(|| status["signal"].as_u64()?.checked_add(128));
    Ok(code.and_then(|code| u8::try_from(code).ok()).map_or(1, i32::from))
}
