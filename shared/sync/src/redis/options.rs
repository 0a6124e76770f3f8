//! The options with which the principal and the agent reach Redis.

use std::path::Path;

use tiphys_core::process::options::{HostPort, Problem, Problems, Roots, read_text};
use tiphys_core::security::secret::Secret;

use super::{Access, Login, Trust};

const PORT: u16 = 6379;
/// The address that stands for "no Redis".
const NO_REDIS: &str = "none";

/// Redis options of the principal or the agent. Pairs begin with the name of the flag, for error messages.
#[derive(Clone, Copy, Debug)]
pub struct RedisOptions<'a> {
    /// The flag and its value, `HOST[:PORT]`. An empty value or `none` turns Redis off.
    pub address: (&'a str, &'a str),
    pub username: Option<&'a str>,
    pub password: Option<&'a str>,
    /// A directory with the files `auth` and, optionally, `auth_username`. It takes precedence over `username` and
    /// `password`.
    pub folder: Option<&'a Path>,
    pub tls: bool,
    /// True if any certificate of Redis is accepted. It is ignored without `tls`, and with `tls` an error if `ca_path` is set.
    pub insecure: bool,
    pub ca_path: (&'a str, Option<&'a Path>),
    /// Name of the Secret with the CA, which is used if `ca_path` is not set.
    pub ca_secret: &'a str,
}

impl RedisOptions<'_> {
    /// Checks the options without connecting. Returns `None` if Redis is turned off. Security warnings are added to `notices`.
    pub fn check(&self, notices: &mut Vec<String>) -> Result<Option<Access>, Problems> {
        let (name, address) = self.address;
        if address.is_empty() || address == NO_REDIS {
            return Ok(None);
        }
        let mut problems = Problems::default();
        let address = problems.ok_or_record(self.address().map_err(|what| {
            Problem::new(
                format!("{name}: {what}"),
                "write HOST:PORT, such as argocd-redis:6379, or none if there is no redis",
            )
        }));
        let login = problems.ok_or_record(self.login());
        let trust = problems.ok_or_record(self.trust());
        let (Some(address), Some(login), Some(trust)) = (address, login, trust) else { return Err(problems) };
        if trust == Some(Trust::Unverified) {
            notices.push("INSECURE: not verifying the certificate of redis".to_owned());
        }
        Ok(Some(Access { address, login, trust }))
    }

    fn address(&self) -> Result<HostPort, String> {
        let (_, address) = self.address;
        let (host, port) = match address.rsplit_once(':') {
            // Several colons without brackets: an IPv6 address without a port.
            Some((host, _)) if host.contains(':') && !host.ends_with(']') => (address, Ok(PORT)),
            Some((host, port)) => (host, port.parse()),
            None => (address, Ok(PORT)),
        };
        let port = port.map_err(|_| format!("{address:?} does not end with a port"))?;
        HostPort::new(host, port).map_err(|invalid| invalid.message)
    }

    fn login(&self) -> Result<Login, Problem> {
        let username = self.username.unwrap_or_default().to_owned();
        let password = self.password.unwrap_or_default().to_owned();
        let Some(folder) = self.folder.filter(|folder| !folder.as_os_str().is_empty()) else {
            return Ok(Login::Inline { username, password: Secret::from(password) });
        };
        // Manifests always set the password from Argo CD's Secret. The directory takes precedence, as in Argo CD.
        read_text("--redis-creds-dir-path", &folder.join("auth")).map(|_| Login::Folder(folder.to_owned()))
    }

    fn trust(&self) -> Result<Option<Trust>, Problem> {
        // Manifests name a CA even if TLS is off. The file may be missing then.
        if !self.tls {
            return Ok(None);
        }
        let (name, path) = self.ca_path;
        match (path.filter(|path| !path.as_os_str().is_empty()), self.insecure) {
            (Some(_), true) => Err(Problem::new(
                format!("--redis-tls-insecure is set together with {name}"),
                "choose one: leave out --redis-tls-insecure to verify redis",
            )),
            (None, true) => Ok(Some(Trust::Unverified)),
            (path, false) => Ok(Some(Trust::Ca(Roots::from_options((name, path), self.ca_secret)?))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOTHING: RedisOptions<'_> = RedisOptions {
        address: ("--redis-addr", "argocd-redis:6379"),
        username: None,
        password: None,
        folder: None,
        tls: false,
        insecure: false,
        ca_path: ("--redis-tls-ca-path", None),
        ca_secret: "argocd-redis-tls",
    };

    fn whats(options: &RedisOptions<'_>) -> Vec<String> {
        options.check(&mut Vec::new()).unwrap_err().0.into_iter().map(|problem| problem.message).collect()
    }

    #[test]
    fn address_gets_default_port_and_none_disables_redis() {
        let shown = |address| {
            let options = RedisOptions { address: ("--redis-addr", address), ..NOTHING };
            options.check(&mut Vec::new()).unwrap().map(|access| access.address.to_string())
        };
        assert_eq!(shown("none"), None);
        assert_eq!(shown("redis").as_deref(), Some("redis:6379"));
        assert_eq!(shown("10.0.0.1:1").as_deref(), Some("10.0.0.1:1"));
        assert_eq!(shown("[::1]:6380").as_deref(), Some("[::1]:6380"));
        assert_eq!(shown("fd00::1").as_deref(), Some("[fd00::1]:6379"));
        for bad in ["redis:", "redis:x", "redis://a:1", "a b:1", "a:0"] {
            let options = RedisOptions { address: ("--redis-addr", bad), ..NOTHING };
            assert!(whats(&options)[0].starts_with("--redis-addr: "), "{bad}");
        }
    }

    #[test]
    fn login_comes_from_options_or_folder() {
        let given = RedisOptions { username: Some("u"), password: Some("hunter2"), ..NOTHING };
        let access = given.check(&mut Vec::new()).unwrap().unwrap();
        assert!(!format!("{access:?}").contains("hunter2"));
        assert_eq!(access.login, Login::Inline { username: "u".to_owned(), password: "hunter2".into() });

        let folder = tempfile::tempdir().unwrap();
        let there = RedisOptions { folder: Some(folder.path()), ..NOTHING };
        assert!(whats(&there)[0].contains("auth cannot be read"));
        std::fs::write(folder.path().join("auth"), "hunter2\n").unwrap();
        assert_eq!(
            there.check(&mut Vec::new()).unwrap().unwrap().login,
            Login::Folder(folder.path().to_owned())
        );
        let both = RedisOptions { folder: Some(folder.path()), ..given };
        let access = both.check(&mut Vec::new()).unwrap().unwrap();
        assert_eq!(access.login, Login::Folder(folder.path().to_owned()));
    }

    #[test]
    fn ca_is_checked_only_with_tls() {
        let missing = ("--redis-tls-ca-path", Some(Path::new("/no/such")));
        let off = RedisOptions { ca_path: missing, insecure: true, ..NOTHING };
        assert_eq!(off.check(&mut Vec::new()).unwrap().unwrap().trust, None);
        let on = RedisOptions { tls: true, ..off };
        assert_eq!(whats(&on), ["--redis-tls-insecure is set together with --redis-tls-ca-path"]);
        let checked = RedisOptions { insecure: false, ..on };
        assert!(whats(&checked)[0].contains("/no/such cannot be read"));
        let secret = RedisOptions { tls: true, ..NOTHING };
        assert_eq!(
            secret.check(&mut Vec::new()).unwrap().unwrap().trust,
            Some(Trust::Ca(Roots::Secret("argocd-redis-tls".to_owned())))
        );
    }
}
