//! `agent.yaml`: the one file in which a machine's owner configures agent and runner.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ipnet::IpNet;
use serde_json::{Map, Value};
use tiphys_agent::app::machine::Settings;
use tiphys_agent::onboarding::join::{CA_SECRET, CERTIFICATE_SECRET};
use tiphys_core::process::backoff::Schedule;
use tiphys_core::process::options::{
    self, HostPort, InvalidValue, KeyPair, LogFormat, Logging, Problem, Problems, Roots,
};
use tiphys_core::security::join_token::JoinToken;
use tiphys_net::transport::bus::{Bus, BusOptions};
use tiphys_runner::{Cpu, Provider, Size};
use tiphys_runs::runner::SOCKET;

use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::file;
use crate::operator::machine::TOKEN_PREFIX;

const PATH: &str = "/etc/tiphys/agent.yaml";
/// Name of the agent's user and group.
pub(crate) const ACCOUNT: &str = "tiphys";
const URL: &str = "coordination_url";
const TOKEN: &str = "auth_token";
const REJOIN: &str = "rejoin_as";
/// The default of a list.
const LIST: &str = "[]";

/// Key, default and meaning. A dot stands for a nested mapping.
const KEYS: &[(&str, &str, &str)] = &[
    (URL, "http://localhost:3001", "The principal. The connection always uses TLS"),
    (TOKEN, "", "One-time token from `tiphys agent token create NAME --machine`"),
    (REJOIN, "", "The name in the token, if it is to replace the name under which the machine has joined"),
    ("offline_mode", "false", "Never connect"),
    ("cache_dir", "/var/lib/tiphys/agent", "Key, certificate and pauses"),
    ("log_level", "info", "Level, or component=level, separated by commas"),
    ("port", "8080", "Port of /health and /metrics; change it if an application needs it, 0 turns it off"),
    ("debug_pprof", "false", "Serve /debug/pprof there, to this machine only"),
    ("heartbeat.interval", "30s", "The machine's health is sent this often, and when it changes"),
    ("heartbeat.timeout", "10s", "Time for the runner to tell its health"),
    ("heartbeat.retries", "3", "Further attempts before a silent runner is reported"),
    ("retry_policy.max_retries", "3", "Further attempts with a token that the principal refuses"),
    ("retry_policy.backoff", "1s", "First pause between attempts to connect; it doubles"),
    ("retry_policy.max_backoff", "30s", "Longest pause"),
    ("tls.ca_file", "", "CA of the principal, instead of a token"),
    ("tls.cert_file", "", "The agent's certificate"),
    ("tls.key_file", "", "Its key"),
    (
        "bus.url",
        "",
        "NATS servers through which the principal is reached: tls://HOST:PORT, separated by commas",
    ),
    ("bus.ca_file", "", "Their CA, instead of the system's CAs"),
    ("bus.credentials_file", "", "Login there: USER:PASSWORD, a token, or a .creds file"),
    ("access.allowed_ips", LIST, "Networks that may read /health and /metrics, besides this machine"),
    ("access.allowed_commands", LIST, "Must be empty: each command is a file in commands_dir"),
    ("access.allowed_providers", LIST, "If not empty, no other provider can be enabled"),
    ("commands_dir", "/etc/tiphys/commands", "Command files"),
    ("command_timeout", "5m", "For commands whose file has no timeout"),
    ("max_commands", "64", "Maximum number of concurrent commands"),
    ("runner_dir", "/var/lib/tiphys/runner", "Journal and output of commands"),
    ("runner_socket", SOCKET, "Socket of the runner"),
    ("provider", "docker", "For sessions whose file names none"),
    ("providers", LIST, "Enabled providers of sessions; all allowed ones if empty"),
    ("quotas.memory", "", "Memory quota of each session, such as 2Gi"),
    ("quotas.cpu", "", "CPU quota, such as 2 or 500m"),
    ("quotas.disk", "", "Disk quota"),
];

/// The checked values.
pub(crate) struct Config {
    pub(crate) agent: Settings,
    pub(crate) token: Option<JoinToken>,
    rejoin_as: String,
    pub(crate) is_offline: bool,
    pub(crate) cache_dir: PathBuf,
    pub(crate) logging: Logging,
    pub(crate) port: u16,
    pub(crate) has_profiles: bool,
    pub(crate) allowed_ips: Vec<IpNet>,
    pub(crate) health_timeout: Duration,
    pub(crate) health_retries: u32,
    pub(crate) join_retries: u32,
    /// Options of `tiphys runner`.
    pub(crate) runner: Vec<String>,
}

impl Config {
    /// True if only joining can give the agent a certificate.
    pub(crate) fn joins(&self) -> bool {
        matches!(self.agent.identity, KeyPair::Secret(_))
    }

    pub(crate) fn needs_token(&self) -> bool {
        self.joins() && self.token.is_none()
    }

    /// Fails if the systemd unit would lose the key, after the token is used: it has a `/tmp` of its own at each start.
    pub(crate) fn check_for_unit(&self) -> Result<(), Problem> {
        match ["/tmp", "/var/tmp", "/run", "/dev/shm"].into_iter().any(|top| self.cache_dir.starts_with(top))
        {
            true => Err(self.volatile()),
            false => Ok(()),
        }
    }

    /// Fails if the key would be in memory, and `file` would outlast it.
    pub(crate) fn check_beside(&self, file: &Path) -> Result<(), Problem> {
        const TMPFS: i64 = 0x0102_1994;
        let is_in_memory = |path: &Path| {
            let found = path.ancestors().find_map(|above| rustix::fs::statfs(above).ok());
            found.is_some_and(|found| i128::from(found.f_type) == i128::from(TMPFS))
        };
        let file = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
        if is_in_memory(&self.cache_dir) && !is_in_memory(&file) { Err(self.volatile()) } else { Ok(()) }
    }

    fn volatile(&self) -> Problem {
        Problem::new(
            format!(
                "cache_dir {} does not outlast a restart, and the token makes only one key",
                self.cache_dir.display()
            ),
            "remove cache_dir from agent.yaml, for /var/lib/tiphys/agent",
        )
    }

    /// Why the token must not be used: the machine would get the runs of another one.
    pub(crate) fn foreign_token(&self) -> Option<String> {
        let (wanted, (name, _)) = (&self.token.as_ref()?.agent, super::joined(&self.cache_dir)?);
        (*wanted != name && wanted.as_str() != self.rejoin_as)
            .then(|| format!("the token is for {wanted}, and this machine has joined as {name}"))
    }
}

/// The unchecked values. Lists are separated by commas, as in variables.
#[derive(Clone)]
pub(crate) struct ConfigFile {
    pub(crate) path: PathBuf,
    text: String,
    values: BTreeMap<&'static str, String>,
    /// The keys whose values come from the environment.
    overridden: Vec<(&'static str, String)>,
}

impl ConfigFile {
    /// A missing file is an empty one.
    pub(crate) fn read(path: Option<&Path>) -> Result<Self, Failure> {
        let path = path.unwrap_or_else(|| Path::new(PATH)).to_owned();
        let text = file::read(&path).remedy("use sudo")?.unwrap_or_default();
        let values = parse(&path, &text).map_err(Failure::Options)?;
        Ok(Self { path, text, values, overridden: Vec::new() })
    }

    /// The systemd units read this file.
    pub(crate) fn is_of_unit(&self) -> bool {
        self.path == Path::new(PATH)
    }

    pub(crate) fn with_environment(mut self) -> Self {
        for (key, ..) in KEYS {
            let read =
                |name: String| Some((std::env::var(&name).ok().filter(|value| !value.is_empty())?, name));
            if let Some((value, name)) = PREFIXES.into_iter().find_map(|prefix| read(variable(prefix, key))) {
                self.values.insert(key, value);
                self.overridden.push((key, name));
            }
        }
        self
    }

    fn get(&self, key: &str) -> &str {
        let default = KEYS.iter().find(|(known, ..)| *known == key).map(|(_, default, _)| *default);
        self.values
            .get(key)
            .map(String::as_str)
            .or_else(|| default.filter(|it| *it != LIST))
            .unwrap_or_default()
    }

    fn list(&self, key: &str) -> Vec<&str> {
        self.get(key).split(',').map(str::trim).filter(|item| !item.is_empty()).collect()
    }

    fn value<T>(&self, key: &str, read: impl Fn(&str) -> Result<T, InvalidValue>) -> Result<T, Problem> {
        read(self.get(key)).map_err(|invalid| self.problem(key, &invalid.message, invalid.remedy))
    }

    fn problem(&self, key: &str, what: &str, remedy: impl Into<String>) -> Problem {
        let what = options::without_credentials(what);
        match self.overridden.iter().find(|(overridden, _)| *overridden == key) {
            Some((_, variable)) => Problem::new(format!("${variable}: {what}"), remedy),
            None => Problem::new(format!("{}: {key}: {what}", self.path.display()), remedy),
        }
    }

    /// Reports all mistakes together.
    pub(crate) fn check(&self) -> Result<Config, Failure> {
        let mut problems = Problems::default();
        let server = problems.ok_or_record(self.value(URL, principal));
        let token = problems.ok_or_record(self.value(TOKEN, token));
        let [is_offline, has_profiles] = ["offline_mode", "debug_pprof"]
            .map(|key| problems.ok_or_record(self.value(key, options::boolean)));
        let [heartbeat, health_timeout, backoff, max_backoff] =
            ["heartbeat.interval", "heartbeat.timeout", "retry_policy.backoff", "retry_policy.max_backoff"]
                .map(|key| problems.ok_or_record(self.value(key, time)));
        if backoff.zip(max_backoff).is_some_and(|(first, longest)| first > longest) {
            let what = "it is longer than retry_policy.max_backoff";
            problems.0.push(self.problem("retry_policy.backoff", what, "change one of them"));
        }
        let [port, health_retries, join_retries] = ["port", "heartbeat.retries", "retry_policy.max_retries"]
            .map(|key| problems.ok_or_record(self.value(key, number)));
        let [cache_dir, socket, ..] = ["cache_dir", "runner_socket", "commands_dir", "runner_dir"]
            .map(|key| problems.ok_or_record(self.value(key, absolute)));
        let allowed_ips = problems.ok_or_record(self.value("access.allowed_ips", networks));
        let levels: Vec<String> = self.list("log_level").into_iter().map(str::to_owned).collect();
        let logging = problems.ok_or_record(Logging::new(&levels, LogFormat::Json).map_err(|_| {
            let what = format!("{:?} is not a list of levels", self.get("log_level"));
            self.problem("log_level", &what, "write trace, debug, info, warn or error")
        }));
        let certificates = problems.ok_or_record_all(self.certificates());
        let bus = problems.ok_or_record(self.bus());
        let runner = problems.ok_or_record(self.runner_options());
        let config = problems.finish(|| {
            let (roots, identity) = certificates?;
            let pauses = Schedule::between(backoff?, max_backoff?);
            Some(Config {
                agent: Settings {
                    server: server?,
                    bus: bus?,
                    roots,
                    identity,
                    runner: socket?,
                    pauses,
                    heartbeat: heartbeat?,
                },
                token: token?,
                rejoin_as: self.get(REJOIN).to_owned(),
                is_offline: is_offline?,
                cache_dir: cache_dir?,
                logging: logging?,
                port: port?,
                has_profiles: has_profiles?,
                allowed_ips: allowed_ips?,
                health_timeout: health_timeout?,
                health_retries: health_retries?.into(),
                join_retries: join_retries?.into(),
                runner: runner?,
            })
        });
        config.map_err(Failure::Options)
    }

    fn certificates(&self) -> Result<(Roots, KeyPair), Problems> {
        let [ca, certificate, key] = ["tls.ca_file", "tls.cert_file", "tls.key_file"]
            .map(|key| (key, Some(self.get(key)).filter(|path| !path.is_empty()).map(Path::new)));
        let given = [ca, certificate, key].iter().filter(|(_, path)| path.is_some()).count();
        if given != 0 && (given != 3 || !self.get(TOKEN).is_empty()) {
            let remedy = "set either auth_token, or tls.ca_file, tls.cert_file and tls.key_file";
            return Err(self
                .problem("tls", "the files are incomplete, or a token is set too", remedy)
                .into());
        }
        Ok((
            Roots::from_options(ca, CA_SECRET)?,
            KeyPair::from_options(certificate, key, CERTIFICATE_SECRET)?,
        ))
    }

    fn bus(&self) -> Result<Option<Bus>, Problem> {
        let file = |key| Some(self.get(key).into());
        let (bus_ca, bus_credentials) = (file("bus.ca_file"), file("bus.credentials_file"));
        let options = BusOptions { bus: Some(self.get("bus.url").to_owned()), bus_ca, bus_credentials };
        options.check(false).map_err(|problem| self.problem("bus.url", &problem.message, problem.remedy))
    }

    fn runner_options(&self) -> Result<Vec<String>, Problem> {
        if !self.list("access.allowed_commands").is_empty() {
            let remedy = format!(
                "write a file for each command into {}, and remove this list",
                self.get("commands_dir")
            );
            return Err(self.problem(
                "access.allowed_commands",
                "commands are not allowed by patterns",
                remedy,
            ));
        }
        let (providers, allowed) = (self.list("providers"), self.list("access.allowed_providers"));
        if let Some(other) = providers.iter().find(|it| !allowed.is_empty() && !allowed.contains(it)) {
            let what = format!("{other} is not in access.allowed_providers");
            return Err(self.problem("providers", &what, "remove it here, or add it there"));
        }
        // The runner's own rules, so that a mistake is found before it has to start.
        type Check = fn(&str) -> Option<String>;
        let checks: [(&[&str], Check); 5] = [
            (&["max_commands"], |text| {
                (!matches!(text.parse(), Ok(1..=500))).then(|| format!("{text:?} is not 1 to 500"))
            }),
            (&["command_timeout"], |text| Some(tiphys_runner::timeout(text).err()?.to_string())),
            (&["provider", "providers", "access.allowed_providers"], |text| {
                Some(text.parse::<Provider>().err()?.to_string())
            }),
            (&["quotas.memory", "quotas.disk"], |text| Some(text.parse::<Size>().err()?.to_string())),
            (&["quotas.cpu"], |text| Some(text.parse::<Cpu>().err()?.to_string())),
        ];
        for (key, check) in checks.iter().flat_map(|(keys, check)| keys.iter().map(move |key| (key, check))) {
            if let Some(what) = self.list(key).into_iter().find_map(check) {
                return Err(self.problem(key, &what, "correct the value, or remove it"));
            }
        }
        let flags = [
            ("commands", "commands_dir"),
            ("data", "runner_dir"),
            ("log-level", "log_level"),
            ("command-timeout", "command_timeout"),
            ("max-commands", "max_commands"),
            ("default-provider", "provider"),
            ("providers", if providers.is_empty() { "access.allowed_providers" } else { "providers" }),
            ("max-memory", "quotas.memory"),
            ("max-cpu", "quotas.cpu"),
            ("max-disk", "quotas.disk"),
        ];
        let given = flags.into_iter().filter(|(_, key)| !self.get(key).is_empty());
        let fixed = [format!("--listen=unix:{}", self.get("runner_socket")), "--log-format=json".to_owned()];
        Ok(given.map(|(flag, key)| format!("--{flag}={}", self.get(key))).chain(fixed).collect())
    }

    /// Refuses a file by which another account, such as the agent's, could widen the runner's limits.
    pub(crate) fn check_owner(&self) -> Result<(), Failure> {
        let own = rustix::process::geteuid().as_raw();
        let given = std::path::absolute(&self.path).or_fail("cannot find the working directory")?;
        let target = fs::canonicalize(&given).unwrap_or_else(|_| given.clone());
        for path in given.ancestors().chain(target.ancestors()) {
            let found = match fs::metadata(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                found => found.or_fail(format!("cannot check {}", path.display()))?,
            };
            // In a sticky folder such as /tmp, others cannot replace the entries of root.
            let is_open = found.mode() & 0o022 != 0 && !(found.is_dir() && found.mode() & 0o1000 != 0);
            if is_open || ![0, own].contains(&found.uid()) {
                let path = path.display();
                return Err(Failure::new(format!(
                    "another account can change {path}, and with it the runner's limits"
                ))
                .remedy(format!("chown root {path}; chmod go-w {path}")));
            }
        }
        Ok(())
    }

    /// All keys with their values and meanings, but no token.
    pub(crate) fn template(&self) -> String {
        let mut text = format!(
            "# A variable overrides each key, such as {}.\n",
            variable(PREFIXES[0], "heartbeat.interval")
        );
        let mut open = "";
        for (key, default, meaning) in KEYS {
            let (section, name) = key.split_once('.').unwrap_or(("", key));
            if !section.is_empty() && section != open {
                _ = writeln!(text, "{section}:");
            }
            open = section;
            let indent = if section.is_empty() { "" } else { "  " };
            let value = match *key {
                TOKEN => scalar(""),
                _ if *default == LIST => Value::from(self.list(key)).to_string(),
                _ => scalar(self.get(key)),
            };
            _ = writeln!(text, "{indent}# {meaning}\n{indent}{name}: {value}");
        }
        text
    }

    pub(crate) fn set_principal(&mut self, url: &str, given: Option<&str>) -> Result<(), Failure> {
        let usage = |invalid: InvalidValue| Failure::usage(invalid.message).remedy(invalid.remedy);
        principal(url).map_err(usage)?;
        // A token from a file can have a byte-order mark and a line end.
        let given = given.map(|text| text.trim_matches(|letter: char| !letter.is_ascii_graphic()));
        let given = given.filter(|text| !text.is_empty());
        given.map(token).transpose().map_err(usage)?;
        if self.text.is_empty() {
            self.text = self.template();
        }
        self.set(URL, url)?;
        given.map_or(Ok(()), |given| self.set(TOKEN, given))
    }

    /// Lets the present token change the machine's name.
    pub(crate) fn allow_rejoin(&mut self) -> Result<(), Failure> {
        self.check()?.token.map_or(Ok(()), |token| self.set(REJOIN, token.agent.as_str()))
    }

    /// Keeps the other lines of a YAML file, with their comments. If that is not possible, the file becomes JSON.
    fn set(&mut self, key: &'static str, value: &str) -> Result<(), Failure> {
        let mut wanted = document(&self.path, &self.text).map_err(|it| Failure::Options(it.into()))?;
        wanted.insert(key.to_owned(), value.into());
        let (start, new) = (format!("{key}:"), format!("{key}: {}", scalar(value)));
        let mut lines: Vec<&str> = self.text.lines().collect();
        match lines.iter_mut().find(|line| line.starts_with(&start)) {
            Some(line) => *line = &new,
            None => lines.push(&new),
        }
        let edited = lines.join("\n") + "\n";
        let is_right = document(&self.path, &edited).is_ok_and(|found| found == wanted);
        self.text = if is_right { edited } else { format!("{:#}\n", Value::Object(wanted)) };
        self.values.insert(key, value.to_owned());
        Ok(())
    }

    /// The agent's group may read the file. Commands may not, because it can have a token.
    pub(crate) fn save(&self) -> Result<(), Failure> {
        let path = fs::canonicalize(&self.path).or_else(|_| std::path::absolute(&self.path));
        let write = |path: PathBuf| {
            let folder = path.parent().unwrap_or(&path);
            fs::create_dir_all(folder)?;
            let mut new = tempfile::NamedTempFile::new_in(folder)?;
            new.write_all(self.text.as_bytes())?;
            if rustix::process::geteuid().is_root() {
                let old = fs::metadata(&path).ok();
                let group = old.as_ref().map(fs::Metadata::gid).filter(|id| *id != 0).or_else(agents_group);
                fchown(new.as_file(), old.map(|old| old.uid()), group)?;
            }
            new.as_file().set_permissions(fs::Permissions::from_mode(0o640))?;
            new.as_file().sync_all()?;
            new.persist(&path).map(drop).map_err(|error| error.error)
        };
        let written = path.and_then(write).or_fail(format!("cannot write {}", self.path.display()));
        written.remedy("use sudo, or choose another file with --config")
    }
}

fn agents_group() -> Option<u32> {
    let groups = fs::read_to_string("/etc/group").ok()?;
    groups
        .lines()
        .find_map(|line| line.strip_prefix(ACCOUNT)?.strip_prefix(':')?.split(':').nth(1)?.parse().ok())
}

/// Of variables, by precedence.
const PREFIXES: [&str; 2] = ["TIPHYS", "VENDETTA"];

/// The first of a flag's variables that is set, or else the first.
pub(crate) fn variable_in_use(names: [&'static str; 2]) -> &'static str {
    names.into_iter().find(|name| std::env::var_os(name).is_some()).unwrap_or(names[0])
}

fn variable(prefix: &str, key: &str) -> String {
    format!("{prefix}_{}", key.to_uppercase().replace('.', "_"))
}

/// A text in YAML.
fn scalar(text: &str) -> String {
    let is_plain = text.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '/')
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-:".contains(&byte))
        && !text.ends_with(':');
    if is_plain { text.to_owned() } else { Value::from(text).to_string() }
}

fn document(path: &Path, text: &str) -> Result<Map<String, Value>, Problem> {
    let strict = serde_saphyr::options! { strict_booleans: true };
    // Without its snippet, the error shows no token.
    let why = match serde_saphyr::from_str_with_options(text, strict) {
        Ok(Value::Object(entries)) => return Ok(entries),
        Ok(Value::Null) => return Ok(Map::new()),
        Ok(_) => "it is not a mapping".to_owned(),
        Err(error) => error.without_snippet().to_string(),
    };
    Err(Problem::new(format!("{} is not valid YAML or JSON: {why}", path.display()), "correct the file"))
}

fn parse(path: &Path, text: &str) -> Result<BTreeMap<&'static str, String>, Problems> {
    let (mut values, mut problems) = (BTreeMap::new(), Problems::default());
    let mut entries: Vec<(String, Value)> = document(path, text)?.into_iter().collect();
    while let Some((name, value)) = entries.pop() {
        let known = KEYS.iter().find(|(key, ..)| *key == name);
        let is_section = KEYS.iter().any(|(key, ..)| key.split_once('.').is_some_and(|(it, _)| it == name));
        let plain = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        match (known, value) {
            (Some(_), Value::Null) => {}
            (None, Value::Null) if is_section => {}
            (None, Value::Object(inner)) if is_section => {
                entries.extend(inner.into_iter().map(|(key, value)| (format!("{name}.{key}"), value)));
            }
            (Some((key, LIST, _)), Value::Array(items)) => {
                values.insert(*key, items.iter().map(plain).collect::<Vec<_>>().join(","));
            }
            (Some((key, ..)), value) if !value.is_array() && !value.is_object() => {
                values.insert(*key, plain(&value));
            }
            (Some(_), _) => problems.add(format!("{}: {name} takes one value", path.display()), "write one"),
            (None, _) => problems.add(
                // Without a space after the colon, the value is part of the key.
                format!("{}: unknown key {:?}", path.display(), name.split(':').next().unwrap_or_default()),
                "`tiphys machine config --config /dev/null` lists all keys; the options of a cluster's agent need a file of their own",
            ),
        }
    }
    problems.finish(|| Some(values))
}

fn principal(url: &str) -> Result<HostPort, InvalidValue> {
    let invalid = |what| {
        let what = options::without_credentials(&format!("{url:?} {what}"));
        InvalidValue::new(what, "write https://HOST or https://HOST:PORT")
    };
    let (scheme, rest) = url.split_once("://").unwrap_or(("https", url));
    let rest = rest.trim_end_matches('/');
    let server = rest.parse().or_else(|_| HostPort::new(rest, 443));
    let server: HostPort = server.map_err(|_| invalid("is not the address of a principal"))?;
    let is_local = server.host == "localhost" || server.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    match scheme {
        "https" => Ok(server),
        "http" if is_local => Ok(server),
        _ => Err(invalid("is not secure: a principal is reached with TLS")),
    }
}

fn token(text: &str) -> Result<Option<JoinToken>, InvalidValue> {
    let what = match text.strip_prefix(TOKEN_PREFIX).map(str::parse) {
        _ if text.is_empty() => return Ok(None),
        Some(Ok(token)) => return Ok(Some(token)),
        None if text.parse::<JoinToken>().is_ok() => {
            "the token is for a cluster, to which Argo CD would deploy"
        }
        Some(Err(_)) | None => "the token is incomplete, or is none",
    };
    Err(InvalidValue::new(what, "give the whole output of `tiphys agent token create NAME --machine`"))
}

fn time(text: &str) -> Result<Duration, InvalidValue> {
    let is_usable =
        |time: &Duration| (Duration::from_millis(10)..=Duration::from_hours(24 * 7)).contains(time);
    Some(options::duration(text)?)
        .filter(is_usable)
        .ok_or_else(|| InvalidValue::new(format!("{text} is out of range"), "write a time from 10ms to 168h"))
}

fn number(text: &str) -> Result<u16, InvalidValue> {
    text.parse()
        .map_err(|_| InvalidValue::new(format!("{text:?} is not valid"), "write a number from 0 to 65535"))
}

/// Agent, runner and people start in different folders.
fn absolute(text: &str) -> Result<PathBuf, InvalidValue> {
    let path = Some(PathBuf::from(text)).filter(|path| path.is_absolute());
    path.ok_or_else(|| InvalidValue::new(format!("{text:?} is not an absolute path"), "begin it with /"))
}

fn networks(list: &str) -> Result<Vec<IpNet>, InvalidValue> {
    let network = |text: &str| {
        let parsed = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
        parsed
            .map_err(|_| InvalidValue::new(format!("{text:?} is no network"), "write one such as 10.0.0.0/8"))
    };
    list.split(',').map(str::trim).filter(|item| !item.is_empty()).map(network).collect()
}
