//! `agent.yaml`: the one file in which a machine's owner configures agent and runner.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ipnet::IpNet;
use serde_json::{Map, Value};
use tiphys_agent::app::machine::Settings;
use tiphys_agent::fleet::onboarding::join::{CA_SECRET, CERTIFICATE_SECRET};
use tiphys_core::process::backoff::Schedule;
use tiphys_core::process::options::{
    self, HostPort, InvalidValue, KeyPair, LogFormat, Logging, Problem, Problems, Roots,
};
use tiphys_core::security::join_token::JoinToken;
use tiphys_model::text::without_credentials;
use tiphys_net::transport::bus::{Bus, BusOptions};
use tiphys_runner::{Cpu, Provider, Size};
use tiphys_runs::runner::SOCKET;

use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::file;
use crate::operator::machine::TOKEN_PREFIX;
use crate::output::plain;

const PATH: &str = "/etc/tiphys/agent.yaml";
/// Name of the agent's user and group.
pub(crate) const ACCOUNT: &str = "tiphys";
const URL: &str = "coordination_url";
const TOKEN: &str = "auth_token";
const REJOIN: &str = "rejoin_as";
const TLS_FIRST: &str = "bus.tls_first";
/// The default in [`KEYS`] that marks a key as a list, which is empty unless it is set.
const LIST: &str = "[]";

/// All keys of `agent.yaml`, each with its default and its meaning. A dot in a key stands for a nested mapping.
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
    (TLS_FIRST, "false", "Begin TLS before their greeting, if they have handshake_first"),
    ("bus.credentials_file", "", "Login there: USER:PASSWORD, a token, an NKey seed, or a .creds file"),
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

/// The validated values of `agent.yaml`.
pub(crate) struct Config {
    pub(crate) agent: Settings,
    /// The one-time token with which the machine joins, or `None` if `auth_token` is empty.
    pub(crate) token: Option<JoinToken>,
    /// The one new name that a token may give to a machine that has joined under another name. If it is empty, a token for
    /// another name is not used.
    rejoin_as: String,
    pub(crate) is_offline: bool,
    pub(crate) cache_dir: PathBuf,
    pub(crate) logging: Logging,
    /// The port of `/health` and `/metrics`, or 0 if they are turned off.
    pub(crate) port: u16,
    /// Whether that port also serves `/debug/pprof`.
    pub(crate) has_profiles: bool,
    /// The networks from which other hosts may read `/health` and `/metrics`. If it is empty, the port listens only on
    /// loopback.
    pub(crate) allowed_ips: Vec<IpNet>,
    /// How long the runner may take to answer a health check.
    pub(crate) health_timeout: Duration,
    /// How many further health checks must fail before the runner is reported as not answering.
    pub(crate) health_retries: u32,
    /// How many times a token is sent again after the principal has refused it. Attempts to reach the principal are not
    /// limited.
    pub(crate) join_retries: u32,
    /// The command-line arguments for `tiphys runner`.
    pub(crate) runner: Vec<String>,
}

impl Config {
    /// Returns true if the agent gets its certificate by joining with a token, and false if files provide it.
    pub(crate) fn joins(&self) -> bool {
        matches!(self.agent.identity, KeyPair::Secret(_))
    }

    pub(crate) fn needs_token(&self) -> bool {
        self.joins() && self.token.is_none()
    }

    /// Fails if `cache_dir` is in a temporary directory. The systemd unit gets a `/tmp` of its own at each start, so it would lose
    /// the key after the token is used up.
    pub(crate) fn check_for_unit(&self) -> Result<(), Problem> {
        let is_temporary =
            ["/tmp", "/var/tmp", "/run", "/dev/shm"].iter().any(|top| self.cache_dir.starts_with(top));
        if is_temporary { Err(self.volatile()) } else { Ok(()) }
    }

    /// Fails if `cache_dir` is on a tmpfs and the configuration `file` is not, because a reboot would then lose the key and keep
    /// the used token.
    pub(crate) fn check_beside(&self, file: &Path) -> Result<(), Problem> {
        const TMPFS: i64 = 0x0102_1994;
        let is_in_memory = |path: &Path| {
            let found = path.ancestors().find_map(|above| rustix::fs::statfs(above).ok());
            found.is_some_and(|found| i128::from(found.f_type) == i128::from(TMPFS))
        };
        let file = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
        if is_in_memory(&self.cache_dir) && !is_in_memory(&file) { Err(self.volatile()) } else { Ok(()) }
    }

    /// Returns the problem for a `cache_dir` that does not survive a restart.
    fn volatile(&self) -> Problem {
        Problem::new(
            format!(
                "cache_dir {} does not outlast a restart, and the token makes only one key",
                self.cache_dir.display()
            ),
            "remove cache_dir from agent.yaml, for /var/lib/tiphys/agent",
        )
    }

    /// Returns a complaint if the token is for another name than the machine has joined under, and `rejoin_as` does not allow
    /// that. With such a token, the machine would get the runs of another one.
    pub(crate) fn foreign_token(&self) -> Option<String> {
        let wanted = &self.token.as_ref()?.agent;
        let (name, _token_id) = super::joined(&self.cache_dir)?;
        if *wanted == name || wanted.as_str() == self.rejoin_as {
            return None;
        }
        Some(format!("the token is for {wanted}, and this machine has joined as {name}"))
    }
}

/// `agent.yaml` with its values as unvalidated texts. The items of a list are separated by commas, as in environment variables.
#[derive(Clone)]
pub(crate) struct ConfigFile {
    pub(crate) path: PathBuf,
    text: String,
    values: BTreeMap<&'static str, String>,
    /// The keys whose values come from the environment, each with the name of its variable.
    overridden: Vec<(&'static str, String)>,
}

impl ConfigFile {
    /// Reads the file at `path`, by default `/etc/tiphys/agent.yaml`. A missing file counts as empty. Unknown keys are an
    /// error, but values are not validated, and environment variables are not applied.
    pub(crate) fn read(path: Option<&Path>) -> Result<Self, Failure> {
        let path = path.unwrap_or_else(|| Path::new(PATH)).to_owned();
        let text = file::read(&path).remedy("use sudo")?.unwrap_or_default();
        let values = parse(&path, &text).map_err(Failure::Options)?;
        Ok(Self { path, text, values, overridden: Vec::new() })
    }

    /// Returns true if this is the file that the systemd units read.
    pub(crate) fn is_of_unit(&self) -> bool {
        self.path == Path::new(PATH)
    }

    /// Overrides each key for which an environment variable is set and not empty.
    pub(crate) fn with_environment(mut self) -> Self {
        for (key, ..) in KEYS {
            for prefix in PREFIXES {
                let name = variable(prefix, key);
                if let Ok(value) = std::env::var(&name)
                    && !value.is_empty()
                {
                    self.values.insert(key, value);
                    self.overridden.push((key, name));
                    break;
                }
            }
        }
        self
    }

    /// Returns the text that the file or the environment gives for a key, or else the key's default, which is empty for a list.
    fn get(&self, key: &str) -> &str {
        if let Some(value) = self.values.get(key) {
            return value;
        }
        match KEYS.iter().find(|(known, ..)| *known == key) {
            Some((_, LIST, _)) | None => "",
            Some((_, default, _)) => default,
        }
    }

    fn list(&self, key: &str) -> Vec<&str> {
        self.get(key).split(',').map(str::trim).filter(|item| !item.is_empty()).collect()
    }

    /// Parses the text of a key with `read`.
    fn value<T>(&self, key: &str, read: impl Fn(&str) -> Result<T, InvalidValue>) -> Result<T, Problem> {
        read(self.get(key)).map_err(|invalid| self.problem(key, &invalid.message, invalid.remedy))
    }

    /// Returns a problem with a key. It names the variable if the value comes from one, and otherwise the file.
    fn problem(&self, key: &str, what: &str, remedy: impl Into<String>) -> Problem {
        let what = without_credentials(what);
        match self.overridden.iter().find(|(overridden, _)| *overridden == key) {
            Some((_, variable)) => Problem::new(format!("${variable}: {what}"), remedy),
            None => Problem::new(format!("{}: {key}: {what}", self.path.display()), remedy),
        }
    }

    /// Validates all values, and reports all mistakes together.
    pub(crate) fn check(&self) -> Result<Config, Failure> {
        let mut problems = Problems::default();
        let server = problems.ok_or_record(self.value(URL, principal));
        let token = problems.ok_or_record(self.value(TOKEN, token));
        let is_offline = problems.ok_or_record(self.value("offline_mode", options::boolean));
        let has_profiles = problems.ok_or_record(self.value("debug_pprof", options::boolean));

        let heartbeat = problems.ok_or_record(self.value("heartbeat.interval", time));
        let health_timeout = problems.ok_or_record(self.value("heartbeat.timeout", time));
        let backoff = problems.ok_or_record(self.value("retry_policy.backoff", time));
        let max_backoff = problems.ok_or_record(self.value("retry_policy.max_backoff", time));
        if backoff.zip(max_backoff).is_some_and(|(first, longest)| first > longest) {
            let what = "it is longer than retry_policy.max_backoff";
            problems.0.push(self.problem("retry_policy.backoff", what, "change one of them"));
        }

        let port = problems.ok_or_record(self.value("port", number));
        let health_retries = problems.ok_or_record(self.value("heartbeat.retries", number));
        let join_retries = problems.ok_or_record(self.value("retry_policy.max_retries", number));

        let cache_dir = problems.ok_or_record(self.value("cache_dir", absolute));
        let socket = problems.ok_or_record(self.value("runner_socket", absolute));
        // These two are only checked here. The runner gets them as texts.
        problems.ok_or_record(self.value("commands_dir", absolute));
        problems.ok_or_record(self.value("runner_dir", absolute));

        let allowed_ips = problems.ok_or_record(self.value("access.allowed_ips", networks));
        let levels: Vec<String> = self.list("log_level").into_iter().map(str::to_owned).collect();
        let logging = problems.ok_or_record(Logging::new(&levels, LogFormat::Json).map_err(|_| {
            let what = format!("{:?} is not a list of levels", self.get("log_level"));
            self.problem("log_level", &what, "write trace, debug, info, warn or error")
        }));
        let certificates = problems.ok_or_record_all(self.certificates());
        let bus = problems.ok_or_record(self.bus());
        let runner = problems.ok_or_record(self.runner_options());

        // The closure runs only if no problem was recorded, and then every value above is present.
        let config = problems.finish(|| {
            let (roots, identity) = certificates?;
            let backoff = Schedule::between(backoff?, max_backoff?);
            Some(Config {
                agent: Settings {
                    server: server?,
                    bus: bus?,
                    roots,
                    identity,
                    runner: socket?,
                    backoff,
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

    /// Returns where the CA and the agent's certificate come from: all three files of `tls`, or else the Secrets that joining
    /// writes. Fails if only some of the files are set, or files and a token.
    fn certificates(&self) -> Result<(Roots, KeyPair), Problems> {
        let key_and_path = |key| (key, Some(self.get(key)).filter(|path| !path.is_empty()).map(Path::new));
        let ca = key_and_path("tls.ca_file");
        let certificate = key_and_path("tls.cert_file");
        let key = key_and_path("tls.key_file");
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

    /// Returns the NATS servers through which the principal is reached, or `None` for a direct connection.
    fn bus(&self) -> Result<Option<Bus>, Problem> {
        let options = BusOptions {
            bus: Some(self.get("bus.url").to_owned()),
            bus_ca: Some(self.get("bus.ca_file").into()),
            bus_credentials: Some(self.get("bus.credentials_file").into()),
            bus_tls_first: self.value(TLS_FIRST, options::boolean)?,
        };
        options.check(false).map_err(|problem| self.problem("bus.url", &problem.message, problem.remedy))
    }

    /// Fails for the first key whose value the runner would refuse, so that a mistake is found before the runner has to start.
    fn check_runner_keys(&self) -> Result<(), Problem> {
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

        let allowed = self.list("access.allowed_providers");
        if !allowed.is_empty()
            && let Some(other) = self.list("providers").iter().find(|provider| !allowed.contains(provider))
        {
            let what = format!("{other} is not in access.allowed_providers");
            return Err(self.problem("providers", &what, "remove it here, or add it there"));
        }

        self.check_items("max_commands", |text| match text.parse() {
            Ok(1..=500) => Ok(()),
            _ => Err(format!("{text:?} is not 1 to 500")),
        })?;
        self.check_items("command_timeout", tiphys_runner::timeout)?;
        self.check_items("provider", str::parse::<Provider>)?;
        self.check_items("providers", str::parse::<Provider>)?;
        self.check_items("access.allowed_providers", str::parse::<Provider>)?;
        self.check_items("quotas.memory", str::parse::<Size>)?;
        self.check_items("quotas.disk", str::parse::<Size>)?;
        self.check_items("quotas.cpu", str::parse::<Cpu>)
    }

    /// Fails if `parse` rejects the value of a key, or one of the items in its list.
    fn check_items<T, E: ToString>(
        &self,
        key: &str,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> Result<(), Problem> {
        for item in self.list(key) {
            if let Err(error) = parse(item) {
                return Err(self.problem(key, &error.to_string(), "correct the value, or remove it"));
            }
        }
        Ok(())
    }

    /// Validates the keys that configure the runner, and returns them as arguments for `tiphys runner`.
    fn runner_options(&self) -> Result<Vec<String>, Problem> {
        self.check_runner_keys()?;
        let providers_key =
            if self.list("providers").is_empty() { "access.allowed_providers" } else { "providers" };
        let flags = [
            ("commands", "commands_dir"),
            ("data", "runner_dir"),
            ("log-level", "log_level"),
            ("command-timeout", "command_timeout"),
            ("max-commands", "max_commands"),
            ("default-provider", "provider"),
            ("providers", providers_key),
            ("max-memory", "quotas.memory"),
            ("max-cpu", "quotas.cpu"),
            ("max-disk", "quotas.disk"),
        ];
        let given = flags.into_iter().filter(|(_, key)| !self.get(key).is_empty());
        let fixed = [format!("--listen=unix:{}", self.get("runner_socket")), "--log-format=json".to_owned()];
        Ok(given.map(|(flag, key)| format!("--{flag}={}", self.get(key))).chain(fixed).collect())
    }

    /// Fails if another account, such as the agent's, can change the file or a directory above it. That account could otherwise
    /// widen the runner's limits.
    pub(crate) fn check_owner(&self) -> Result<(), Failure> {
        let own = rustix::process::geteuid().as_raw();
        let given = std::path::absolute(&self.path).or_fail("cannot find the working directory")?;
        let target = fs::canonicalize(&given).unwrap_or_else(|_| given.clone());
        for path in given.ancestors().chain(target.ancestors()) {
            let found = match fs::metadata(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                found => found.or_fail(format!("cannot check {}", path.display()))?,
            };
            let is_writable_by_others = found.mode() & 0o022 != 0;
            // In a sticky directory such as /tmp, others cannot replace the entries of root.
            let is_sticky = found.is_dir() && found.mode() & 0o1000 != 0;
            let has_other_owner = found.uid() != 0 && found.uid() != own;
            if (is_writable_by_others && !is_sticky) || has_other_owner {
                let path = path.display();
                return Err(Failure::new(format!(
                    "another account can change {path}, and with it the runner's limits"
                ))
                .remedy(format!("chown root {path}; chmod go-w {path}")));
            }
        }
        Ok(())
    }

    /// Returns the text of a complete `agent.yaml`, with each key's present value and its meaning as a comment. The token is left
    /// empty.
    pub(crate) fn template(&self) -> String {
        let mut text = format!(
            "# A variable overrides each key, such as {}.\n",
            variable(PREFIXES[0], "heartbeat.interval")
        );
        let mut open_section = "";
        for (key, default, meaning) in KEYS {
            let (section, name) = key.split_once('.').unwrap_or(("", key));
            if !section.is_empty() && section != open_section {
                text.push_str(&format!("{section}:\n"));
            }
            open_section = section;
            let indent = if section.is_empty() { "" } else { "  " };
            let value = match *key {
                TOKEN => scalar(""),
                _ if *default == LIST => Value::from(self.list(key)).to_string(),
                _ => scalar(self.get(key)),
            };
            // The build c79e909e of 0.1.0 refuses this key, and must still read the file after a downgrade.
            let hash = if *key == TLS_FIRST && self.get(key) == *default { "# " } else { "" };
            text.push_str(&format!("{indent}# {meaning}\n{indent}{hash}{name}: {value}\n"));
        }
        text
    }

    /// Validates and sets the principal's URL, and the token `given` unless that is `None` or blank. An empty file first gets all
    /// keys with their meanings. Nothing is written before [`Self::save`].
    pub(crate) fn set_principal(&mut self, url: &str, given: Option<&str>) -> Result<(), Failure> {
        let usage = |invalid: InvalidValue| Failure::usage(invalid.message).remedy(invalid.remedy);
        principal(url).map_err(usage)?;
        // A token from a file can have a byte-order mark and a line end.
        let new_token = given.unwrap_or_default().trim_matches(|letter: char| !letter.is_ascii_graphic());
        token(new_token).map_err(usage)?;

        if self.text.is_empty() {
            self.text = self.template();
        }
        self.set(URL, url)?;
        if !new_token.is_empty() {
            self.set(TOKEN, new_token)?;
        }
        Ok(())
    }

    /// Lets the present token change the machine's name, by setting `rejoin_as` to the name in the token. Does nothing without
    /// a token, and writes nothing before `save`.
    pub(crate) fn allow_rejoin(&mut self) -> Result<(), Failure> {
        let Some(token) = self.check()?.token else { return Ok(()) };
        self.set(REJOIN, token.agent.as_str())
    }

    /// Sets a top-level key in the file's text. Only its line is replaced or appended, so that comments stay. If that edit does
    /// not give the wanted document, the whole text is rewritten as JSON.
    fn set(&mut self, key: &'static str, value: &str) -> Result<(), Failure> {
        let mut wanted =
            document(&self.path, &self.text).map_err(|problem| Failure::Options(problem.into()))?;
        wanted.insert(key.to_owned(), value.into());

        let start = format!("{key}:");
        let new = format!("{key}: {}", scalar(value));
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

    /// Replaces the file atomically, with mode 0640 because it can have a token. If root saves it, it keeps its owner and
    /// group, and gets the agent's group in the place of root's, so that the agent may read it and remote commands may not.
    pub(crate) fn save(&self) -> Result<(), Failure> {
        let written = self.write().or_fail(format!("cannot write {}", self.path.display()));
        written.remedy("use sudo, or choose another file with --config")
    }

    /// Does the work of `save`: writes a temporary file with mode 0640, and renames it. A symbolic link is followed.
    fn write(&self) -> io::Result<()> {
        let path = fs::canonicalize(&self.path).or_else(|_| std::path::absolute(&self.path))?;
        let folder = path.parent().unwrap_or(&path);
        fs::create_dir_all(folder)?;
        let mut new = tempfile::NamedTempFile::new_in(folder)?;
        new.write_all(self.text.as_bytes())?;

        if rustix::process::geteuid().is_root() {
            // The file keeps its owner and its group. In the place of root's group, it gets the agent's.
            let old = fs::metadata(&path).ok();
            let group = old.as_ref().map(fs::Metadata::gid).filter(|id| *id != 0).or_else(agents_group);
            fchown(new.as_file(), old.map(|old| old.uid()), group)?;
        }
        new.as_file().set_permissions(fs::Permissions::from_mode(0o640))?;
        new.as_file().sync_all()?;
        new.persist(&path).map(drop).map_err(|error| error.error)
    }
}

/// Returns the ID of the agent's group from `/etc/group`, whose lines have the form `NAME:PASSWORD:ID:MEMBERS`.
fn agents_group() -> Option<u32> {
    let groups = fs::read_to_string("/etc/group").ok()?;
    groups
        .lines()
        .find_map(|line| line.strip_prefix(ACCOUNT)?.strip_prefix(':')?.split(':').nth(1)?.parse().ok())
}

/// The prefixes of the environment variables that override keys. If a key has variables with both, the first wins.
const PREFIXES: [&str; 2] = ["TIPHYS", "VENDETTA"];

/// Returns the name of the first of a flag's two environment variables that is set, or the first name if neither is.
pub(crate) fn variable_in_use(names: [&'static str; 2]) -> &'static str {
    names.into_iter().find(|name| std::env::var_os(name).is_some()).unwrap_or(names[0])
}

/// Returns the name of the environment variable that overrides a key, such as `TIPHYS_HEARTBEAT_INTERVAL`.
fn variable(prefix: &str, key: &str) -> String {
    format!("{prefix}_{}", key.to_uppercase().replace('.', "_"))
}

/// Formats a text as a YAML scalar, with quotes unless it has only harmless characters.
fn scalar(text: &str) -> String {
    let is_plain = text.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '/')
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-:".contains(&byte))
        && !text.ends_with(':');
    if is_plain { text.to_owned() } else { Value::from(text).to_string() }
}

/// Parses the text of the file as a YAML or JSON mapping. An empty text is an empty mapping.
fn document(path: &Path, text: &str) -> Result<Map<String, Value>, Problem> {
    let strict = serde_saphyr::options! { strict_booleans: true };
    // The error is shown without its snippet of the file, which could contain the token.
    let why = match serde_saphyr::from_str_with_options(text, strict) {
        Ok(Value::Object(entries)) => return Ok(entries),
        Ok(Value::Null) => return Ok(Map::new()),
        Ok(_) => "it is not a mapping".to_owned(),
        Err(error) => error.without_snippet().to_string(),
    };
    Err(Problem::new(format!("{} is not valid YAML or JSON: {why}", path.display()), "correct the file"))
}

/// Parses the file into a text for each key of [`KEYS`] that it sets. Reports all unknown keys, and values of the wrong shape.
fn parse(path: &Path, text: &str) -> Result<BTreeMap<&'static str, String>, Problems> {
    let mut values = BTreeMap::new();
    let mut problems = Problems::default();
    // The entries of a section are put back on this stack, with keys such as `heartbeat.interval`.
    let mut entries: Vec<(String, Value)> = document(path, text)?.into_iter().collect();
    while let Some((name, value)) = entries.pop() {
        let known = KEYS.iter().find(|(key, ..)| *key == name);
        let is_section =
            KEYS.iter().any(|(key, ..)| key.split_once('.').is_some_and(|(section, _)| section == name));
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
                // If the space after a colon is missing, the value is part of the key. It is cut off, because it may be the token.
                format!("{}: unknown key {:?}", path.display(), name.split(':').next().unwrap_or_default()),
                "`tiphys machine config --config /dev/null` lists all keys; the options of a cluster's agent need a file of their own",
            ),
        }
    }
    problems.finish(|| Some(values))
}

/// Parses the principal's URL. The scheme may be missing, and the port is 443 by default. `http` is accepted only for loopback,
/// and the connection uses TLS even then.
fn principal(url: &str) -> Result<HostPort, InvalidValue> {
    let invalid = |what| {
        let what = without_credentials(&format!("{url:?} {what}"));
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

/// Parses the join token of a machine, or returns `None` for an empty text. The token of a cluster is refused.
fn token(text: &str) -> Result<Option<JoinToken>, InvalidValue> {
    if text.is_empty() {
        return Ok(None);
    }
    let what = match text.strip_prefix(TOKEN_PREFIX).map(str::parse) {
        Some(Ok(token)) => return Ok(Some(token)),
        None if text.parse::<JoinToken>().is_ok() => {
            "the token is for a cluster, to which Argo CD would deploy"
        }
        Some(Err(_)) | None => "the token is incomplete, or is none",
    };
    Err(InvalidValue::new(what, "give the whole output of `tiphys agent token create NAME --machine`"))
}

/// Parses a duration from 10 ms to one week.
fn time(text: &str) -> Result<Duration, InvalidValue> {
    let time = options::duration(text)?;
    if time < Duration::from_millis(10) || time > Duration::from_hours(24 * 7) {
        return Err(InvalidValue::new(format!("{text} is out of range"), "write a time from 10ms to 7d"));
    }
    Ok(time)
}

fn number(text: &str) -> Result<u16, InvalidValue> {
    text.parse()
        .map_err(|_| InvalidValue::new(format!("{text:?} is not valid"), "write a number from 0 to 65535"))
}

/// Accepts only an absolute path, because the agent, the runner and users' commands have different working directories.
fn absolute(text: &str) -> Result<PathBuf, InvalidValue> {
    let path = Some(PathBuf::from(text)).filter(|path| path.is_absolute());
    path.ok_or_else(|| InvalidValue::new(format!("{text:?} is not an absolute path"), "begin it with /"))
}

/// Parses a list of networks that are separated by commas. A single IP address counts as a network.
fn networks(list: &str) -> Result<Vec<IpNet>, InvalidValue> {
    let network = |text: &str| {
        let parsed = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
        parsed
            .map_err(|_| InvalidValue::new(format!("{text:?} is no network"), "write one such as 10.0.0.0/8"))
    };
    list.split(',').map(str::trim).filter(|item| !item.is_empty()).map(network).collect()
}
