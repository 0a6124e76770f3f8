//! The folder's permissions, and the files that clients need to connect: kubeconfig, token and CA.

use std::fs::{self, DirBuilder};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use kube::config::KubeConfigOptions;
use rustls::pki_types::DnsName;
use serde_json::Value;
use tiphys_core::process::options::Problem;
use tiphys_core::text_file;
use tiphys_kube::client;

use super::kubeconfig_file::{Entry, document, updated, user_with_token};
use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::file;

/// Name of the cluster, user and context in the kubeconfig.
pub(crate) const NAME: &str = "control-plane";

/// Returns the path of the API server's database in a control plane's directory.
pub(super) fn state(folder: &Path) -> PathBuf {
    folder.join("control-plane.redb")
}

/// Returns the path of the kubeconfig for kubectl and other clients in a control plane's directory.
pub(crate) fn kubeconfig(folder: &Path) -> PathBuf {
    folder.join("kubeconfig")
}

/// Creates the directory and its missing parents, with access for their owner only. An existing one keeps its permissions.
pub(crate) fn make_folder(folder: &Path) -> Result<(), Failure> {
    let made = DirBuilder::new().recursive(true).mode(0o700).create(folder);
    made.or_fail(format!("cannot make the directory {}", folder.display()))
        .remedy("choose another one with --embedded, or check the permissions of its parent directory")
}

/// Returns the administrator's token from the directory's kubeconfig, or a new one if that file is missing or blank. Fails if
/// the file has other content, but no such token.
pub(super) fn token(folder: &Path) -> Result<String, Failure> {
    let path = kubeconfig(folder);
    let Some(text) = file::read(&path)? else { return Ok(new_token()) };
    let document: Value = serde_saphyr::from_str(&text).unwrap_or_default();
    let users = document["users"].as_array().into_iter().flatten();
    let token = users.filter(|user| user["name"] == NAME).find_map(|user| user["user"]["token"].as_str());
    match token.filter(|token| token.len() >= 32) {
        Some(token) => Ok(token.to_owned()),
        // Do not overwrite a damaged file, or one from another program.
        None => Err(Failure::new(format!("{} has no token of user {NAME}", path.display()))
            .remedy("remove the file: it is created again with a new token")),
    }
}

/// Generates a secret token of 64 characters.
pub(crate) fn new_token() -> String {
    format!("{}{}", uuid::Uuid::new_v4().simple(), uuid::Uuid::new_v4().simple())
}

/// Returns the host names and IP addresses for this machine's certificates: loopback, its own name, the `hosts` that it listens
/// on, and `further` ones. Duplicates and addresses such as 0.0.0.0 are left out.
pub(super) fn names(hosts: &[Option<&String>], further: &[String]) -> Vec<String> {
    let mut names: Vec<String> = ["localhost", "127.0.0.1", "::1"].map(str::to_owned).to_vec();
    // Skip a host name that is not valid in a certificate, for example with an underscore.
    let own = Some(tiphys_net::host_name()).filter(|name| DnsName::try_from(name.as_str()).is_ok());
    for name in own.iter().chain(hosts.iter().copied().flatten()).chain(further) {
        let is_unspecified = name.parse::<IpAddr>().is_ok_and(|address| address.is_unspecified());
        if !is_unspecified && !names.contains(name) {
            names.push(name.clone());
        }
    }
    names
}

/// The kubeconfig and the CA for clients of the API server.
pub(crate) struct ClientFiles {
    folder: PathBuf,
    /// The URL of the API server.
    server: String,
    /// The CA of the API server, in PEM.
    ca: String,
    /// The kubeconfig with only the entries that Tiphys writes.
    document: Value,
}

impl ClientFiles {
    /// Builds the content of both files, and writes nothing. If the API server listens on all interfaces, the kubeconfig names
    /// loopback.
    pub(crate) fn new(folder: &Path, address: SocketAddr, ca: &[u8], token: &str, namespace: &str) -> Self {
        let host = match address.ip() {
            IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
            ip => ip,
        };
        let server = format!("https://{}", SocketAddr::new(host, address.port()));
        let entry = Entry { name: NAME.to_owned(), server: server.clone(), user: NAME };
        let document = document(ca, namespace, &[user_with_token(NAME, token)], &[entry]);
        Self { folder: folder.to_owned(), server, ca: String::from_utf8_lossy(ca).into_owned(), document }
    }

    /// Writes the kubeconfig and `ca.crt`, if their content changed. Entries that users have added stay.
    ///
    /// # Errors
    /// A file cannot be written. The remedy says how to reach the API server without it.
    pub(crate) fn write(&self) -> Result<(), Problem> {
        let path = kubeconfig(&self.folder);
        let present =
            text_file::read(&path).ok().and_then(|text| serde_saphyr::from_str::<Value>(&text).ok());
        let wanted = updated(present.clone(), &self.document);
        if present.as_ref() != Some(&wanted) {
            let text = serde_saphyr::to_string(&wanted).map_err(io::Error::other);
            let written = text.and_then(|text| file::replace(&path, &text));
            written.map_err(|error| self.unwritten(&path, &error))?;
        }
        let path = self.folder.join("ca.crt");
        if fs::read_to_string(&path).ok().as_ref() != Some(&self.ca) {
            file::replace(&path, &self.ca).map_err(|error| self.unwritten(&path, &error))?;
        }
        Ok(())
    }

    /// Returns the problem for a file that cannot be written, with a way to reach the API server in the meantime.
    fn unwritten(&self, path: &Path, error: &io::Error) -> Problem {
        let kubeconfig = kubeconfig(&self.folder);
        let meanwhile = if kubeconfig.exists() {
            format!("kubectl --kubeconfig {} --server {}", kubeconfig.display(), self.server)
        } else {
            "only the principal can reach the API server".to_owned()
        };
        Problem::new(
            format!("cannot write {}: {error}", path.display()),
            format!(
                "free space on its disk, or correct its permissions; this is retried. Until then: {meanwhile}"
            ),
        )
    }

    /// Returns the configuration with which this process reaches the embedded API server over HTTPS, as its administrator. It
    /// is built from memory, so it works even if the files could not be written.
    pub(super) async fn configuration(&self) -> Result<kube::Config, Failure> {
        let what = "cannot use the control plane's kubeconfig";
        let kubeconfig = serde_json::from_value(self.document.clone()).or_fail(what)?;
        let options = KubeConfigOptions::default();
        let config = kube::Config::from_custom_kubeconfig(kubeconfig, &options).await.or_fail(what)?;
        let mut config = client::with_short_timeout(config);
        // kube uses the proxy from the environment, which cannot reach a loopback address here.
        config.proxy_url = None;
        Ok(config)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_kept_and_foreign_kubeconfig_refused() {
        let folder = tempfile::tempdir().unwrap();
        let token = token(folder.path()).unwrap();
        assert_eq!(token.len(), 64);
        assert_ne!(token, super::token(folder.path()).unwrap(), "it was not written yet");
        let path = kubeconfig(folder.path());
        fs::write(&path, "\n").unwrap();
        assert_eq!(super::token(folder.path()).unwrap().len(), 64, "an empty file has none");
        let files = ClientFiles::new(folder.path(), ([0, 0, 0, 0], 6443).into(), b"PEM", &token, "argocd");
        files.write().unwrap();
        assert_eq!(token, super::token(folder.path()).unwrap());
        let read = kube::config::Kubeconfig::read_from(&path).unwrap();
        let cluster = read.clusters[0].cluster.as_ref().unwrap();
        assert_eq!(cluster.server.as_deref(), Some("https://127.0.0.1:6443"));
        let mode = std::os::unix::fs::PermissionsExt::mode(&fs::metadata(&path).unwrap().permissions());
        assert_eq!(mode & 0o777, 0o600);
        // A file with the same content is not replaced.
        let inode = || std::os::unix::fs::MetadataExt::ino(&fs::metadata(&path).unwrap());
        let before = fs::File::open(&path).unwrap();
        let number = inode();
        files.write().unwrap();
        assert_eq!(inode(), number);
        drop(before);
        fs::write(&path, "apiVersion: v1\nkind: Config\nusers: [{name: me, user: {token: t}}]\n").unwrap();
        assert!(super::token(folder.path()).is_err());
    }

    #[test]
    fn new_address_keeps_entries_of_users() {
        let folder = tempfile::tempdir().unwrap();
        let (path, token) = (kubeconfig(folder.path()), new_token());
        let start = |port| {
            let files =
                ClientFiles::new(folder.path(), ([127, 0, 0, 1], port).into(), b"PEM", &token, "argocd");
            files.write().unwrap();
            serde_saphyr::from_str::<Value>(&fs::read_to_string(&path).unwrap()).unwrap()
        };
        let mut edited = start(1);
        edited["contexts"][0]["context"]["namespace"] = "edge-1".into();
        let own = serde_json::json!({"name": "prod", "context": {"cluster": NAME, "user": NAME}});
        edited["contexts"].as_array_mut().unwrap().insert(0, own);
        edited["current-context"] = "prod".into();
        edited["clusters"][0]["cluster"]["tls-server-name"] = "localhost".into();
        fs::write(&path, edited.to_string()).unwrap();
        edited["clusters"][0]["cluster"]["server"] = "https://127.0.0.1:2".into();
        assert_eq!(start(2), edited);
    }

    #[test]
    fn names_include_options_and_localhost_once() {
        let all = "0.0.0.0".to_owned();
        let names = names(&[Some(&all), None], &["principal.example.com".to_owned(), "localhost".to_owned()]);
        assert_eq!(names.iter().filter(|name| *name == "localhost").count(), 1);
        assert!(!names.contains(&all) && names.contains(&"principal.example.com".to_owned()));
    }
}
