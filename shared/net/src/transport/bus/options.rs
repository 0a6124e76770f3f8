//! The options of the bus, for all commands that use it.

use std::net::IpAddr;
use std::path::PathBuf;

use async_nats::ServerAddr;
use clap::{ArgAction, Args};
use tiphys_core::process::options::Problem;
use tiphys_model::text::without_credentials;

use super::Bus;

#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "NATS")]
pub struct BusOptions {
    /// NATS servers through which agents reach principals: nats://HOST:PORT or tls://HOST:PORT, separated by commas
    #[arg(long, env = "TIPHYS_BUS", value_name = "URLS")]
    pub bus: Option<String>,
    /// File with the CA of the NATS servers, instead of the system's CAs; turns on TLS
    #[arg(long, env = "TIPHYS_BUS_CA", value_name = "FILE")]
    pub bus_ca: Option<PathBuf>,
    /// File with the login at NATS: USER:PASSWORD, a token, the seed of an NKey, or a .creds file
    #[arg(long, env = "TIPHYS_BUS_CREDENTIALS", value_name = "FILE")]
    pub bus_credentials: Option<PathBuf>,
    /// Begin TLS before the greeting of NATS, for servers with handshake_first; turns on TLS
    #[arg(long, env = "TIPHYS_BUS_TLS_FIRST", action = ArgAction::Set, default_value = "false")]
    pub bus_tls_first: bool,
}

impl BusOptions {
    /// Validates the options, and returns the broker that they describe, or `None` if `--bus` is not set.
    ///
    /// `is_plaintext` says that the stream between agent and principal has no TLS of its own. The files are not read here:
    /// see [`Bus::check_files`].
    ///
    /// # Errors
    /// If an address is invalid, or the credentials or the stream would cross a network unencrypted.
    pub fn check(&self, is_plaintext: bool) -> Result<Option<Bus>, Problem> {
        let urls = self.bus.as_deref().unwrap_or_default().split(',').map(str::trim);
        let servers = urls.filter(|url| !url.is_empty()).map(parse_server).collect::<Result<Vec<_>, _>>()?;
        if servers.is_empty() {
            return Ok(None);
        }
        if is_plaintext {
            return Err(Problem::new(
                "--bus is set together with --insecure-plaintext: the broker could read and forge everything",
                "leave out --insecure-plaintext",
            ));
        }

        let unless_empty = |path: &Option<PathBuf>| path.clone().filter(|path| !path.as_os_str().is_empty());
        let ca = unless_empty(&self.bus_ca);
        let credentials = unless_empty(&self.bus_credentials);
        let bus =
            Bus { servers: servers.into(), ca, credentials, is_tls_first: self.bus_tls_first, name: None };
        if bus.credentials.is_some() && !bus.uses_tls() && !bus.servers.iter().all(is_loopback) {
            return Err(Problem::new(
                format!("--bus-credentials would be sent to {bus} without TLS"),
                "write tls:// instead of nats://",
            ));
        }
        Ok(Some(bus))
    }

    /// Validates the options like [`Self::check`], but takes each one that is not given here from `other`, and also the agent's
    /// name in the subjects. Returns `None` if no server results.
    ///
    /// # Errors
    /// If an address is invalid, or the credentials would cross a network unencrypted.
    pub fn override_of(&self, other: Option<&Bus>) -> Result<Option<Bus>, Problem> {
        let merged = Self {
            bus: self.bus.clone().or_else(|| other.map(Bus::to_string)),
            bus_ca: self.bus_ca.clone().or_else(|| other?.ca.clone()),
            bus_credentials: self.bus_credentials.clone().or_else(|| other?.credentials.clone()),
            bus_tls_first: self.bus_tls_first || other.is_some_and(|other| other.is_tls_first),
        };
        let name = other.and_then(|other| other.name.clone());
        let is_plaintext = false;
        Ok(merged.check(is_plaintext)?.map(|bus| Bus { name, ..bus }))
    }
}

/// Parses one URL of `--bus`. It must start with `nats://` or `tls://`, name a host, and contain no credentials.
fn parse_server(url: &str) -> Result<ServerAddr, Problem> {
    if url.contains('@') {
        return Err(Problem::new(
            "--bus has credentials, which would show in logs and process lists",
            "write them into a file, and give it with --bus-credentials",
        ));
    }
    let has_scheme = ["nats://", "tls://"].iter().any(|scheme| url.starts_with(scheme));
    match url.parse::<ServerAddr>() {
        Ok(server) if has_scheme && !server.host().is_empty() => Ok(server),
        _ => Err(Problem::new(
            format!("--bus: {:?} is not the URL of a NATS server", without_credentials(url)),
            "write nats://HOST:PORT or tls://HOST:PORT",
        )),
    }
}

fn is_loopback(server: &ServerAddr) -> bool {
    server.host() == "localhost" || server.host().parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(urls: &str, credentials: Option<PathBuf>) -> Result<Option<Bus>, String> {
        let options =
            BusOptions { bus: Some(urls.to_owned()), bus_credentials: credentials, ..BusOptions::default() };
        options.check(false).map_err(|problem| problem.message)
    }

    #[test]
    fn urls_need_a_scheme_of_nats_and_no_password() {
        assert!(check("", None).unwrap().is_none());
        let two = check("nats://a:4222, tls://[::1],", None).unwrap().unwrap();
        assert_eq!(two.to_string(), "nats://a:4222,tls://[::1]");
        for bad in ["a:4222", "kafka://a:9092", "ws://a", "nats://", "nats://a:x"] {
            assert!(check(bad, None).unwrap_err().contains("is not the URL"), "{bad}");
        }
        assert!(!check("nats://u:hunter2@a", None).unwrap_err().contains("hunter2"));
    }

    #[test]
    fn credentials_need_tls_except_on_loopback() {
        let with_login = |urls| check(urls, Some("login".into()));
        for safe in ["tls://a", "nats://localhost", "nats://127.0.0.1:1,nats://[::1]", "nats://a,tls://b"] {
            assert!(with_login(safe).is_ok(), "{safe}");
        }
        assert!(with_login("nats://localhost,nats://a").unwrap_err().contains("without TLS"));
    }

    #[test]
    fn tls_first_turns_on_tls_and_outlasts_an_override() {
        let bus = Some("nats://a".to_owned());
        let options = BusOptions { bus, bus_tls_first: true, ..BusOptions::default() };
        let of_agent = options.check(false).unwrap().unwrap();
        assert!(of_agent.uses_tls());
        assert_eq!(BusOptions::default().override_of(Some(&of_agent)).unwrap(), Some(of_agent));
    }

    #[test]
    fn unusable_credentials_are_not_quoted() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("login");
        let bus = check("tls://a", Some(path.clone())).unwrap().unwrap();
        for bad in ["", "u\nhunter2", "-----BEGIN NATS USER JWT-----\nhunter2\n"] {
            std::fs::write(&path, bad).unwrap();
            let problem = bus.check_files().unwrap_err().to_string();
            assert!(problem.contains("holds no credentials") && !problem.contains("hunter2"), "{problem}");
        }
    }
}
