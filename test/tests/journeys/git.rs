//! The Git repository of a journey. All places read the same one, so they show the same revisions.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::Context as _;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use http::StatusCode;
use http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use serde_json::Value;
use tiphys_core::security::tls::ServerTls;
use tiphys_net::http::server::HttpServer;
use tiphys_test::argocd::git_config;
use tiphys_test::installation::ANY_PORT;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

use super::place::output_of;

/// Repositories are folders of the user who runs the tests.
const CONFIG: &str = "[user]\n name = a\n email = a@example.com\n[safe]\n directory = *\n[protocol \"file\"]\n allow = always\n";

/// Writes git's settings for the journeys and for Argo CD.
pub(crate) fn configure(root: &Path) -> std::io::Result<()> {
    std::fs::write(git_config(root), CONFIG)
}

pub(crate) struct Git {
    folder: PathBuf,
    config: PathBuf,
}

impl Git {
    pub(crate) async fn create(root: &Path, name: &str) -> anyhow::Result<Self> {
        // A journey may be walked in both stages.
        let git =
            Self { folder: tempfile::TempDir::with_prefix_in(name, root)?.keep(), config: git_config(root) };
        git.run(&["init", "--quiet", "--initial-branch=main"]).await?;
        Ok(git)
    }

    /// Creates a second repository beside this one.
    pub(crate) async fn create_another(&self, name: &str) -> anyhow::Result<Self> {
        Self::create(self.folder.parent().context("the repository is in no directory")?, name).await
    }

    pub(crate) fn url(&self) -> String {
        format!("file://{}", self.folder.display())
    }

    /// Serves the repository with `git http-backend` over HTTPS, to clients that send this `Authorization`. Returns its URL.
    pub(crate) async fn serve(
        &self,
        tls: ServerTls,
        login: String,
        stop: CancellationToken,
    ) -> anyhow::Result<String> {
        let listener = TcpListener::bind(ANY_PORT).await?;
        let (url, folder, config) =
            (format!("https://{}/.git", listener.local_addr()?), self.folder.clone(), self.config.clone());
        let answer = move |request: Request| async move {
            if request.headers().get(AUTHORIZATION).is_none_or(|given| *given != login) {
                return (StatusCode::UNAUTHORIZED, [(WWW_AUTHENTICATE, "Basic")]).into_response();
            }
            let failed = |error: anyhow::Error| {
                (StatusCode::INTERNAL_SERVER_ERROR, format!("{error:#}")).into_response()
            };
            backend(&folder, &config, request).await.unwrap_or_else(failed)
        };
        let routes = axum::Router::new().fallback(answer);
        tokio::spawn(async move { HttpServer::new(listener, Some(tls)).serve(routes, &stop).await });
        Ok(url)
    }

    /// Replaces the manifests in the folder `x`, one file each, and returns the commit. A text is written as it is.
    pub(crate) async fn commit(&self, manifests: &[Value]) -> anyhow::Result<String> {
        self.commit_to("x", manifests).await
    }

    /// The same in another folder.
    pub(crate) async fn commit_to(&self, folder: &str, manifests: &[Value]) -> anyhow::Result<String> {
        let files =
            manifests.iter().enumerate().map(|(number, manifest)| (format!("{number}.yaml"), manifest));
        self.commit_files(folder, files).await
    }

    /// The same with the names of the files.
    pub(crate) async fn commit_files(
        &self,
        folder: &str,
        files: impl IntoIterator<Item = (impl AsRef<Path>, &Value)>,
    ) -> anyhow::Result<String> {
        let place = self.folder.join(folder);
        if place.exists() {
            std::fs::remove_dir_all(&place)?;
        }
        std::fs::create_dir_all(&place)?;
        for (name, manifest) in files {
            let text = manifest.as_str().map_or_else(|| manifest.to_string(), str::to_owned);
            std::fs::write(place.join(name), text)?;
        }
        self.run(&["add", "--all"]).await?;
        self.run(&["commit", "--quiet", "--allow-empty", "--message=change"]).await?;
        self.run(&["rev-parse", "HEAD"]).await
    }

    /// Number of commits on a branch.
    pub(crate) async fn count(&self, branch: &str) -> anyhow::Result<String> {
        self.run(&["rev-list", "--count", branch]).await
    }

    pub(crate) async fn run(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut git = Command::new("git");
        git.args(arguments).current_dir(&self.folder).env("GIT_CONFIG_GLOBAL", &self.config);
        Ok(output_of(&mut git).await?.trim().to_owned())
    }
}

/// Runs Git's server as a CGI program.
async fn backend(folder: &Path, config: &Path, request: Request) -> anyhow::Result<Response> {
    let (head, body) = request.into_parts();
    let mut git = Command::new("git");
    git.arg("http-backend").env("GIT_PROJECT_ROOT", folder).env("GIT_CONFIG_GLOBAL", config).envs([
        ("GIT_HTTP_EXPORT_ALL", "1"),
        ("REQUEST_METHOD", head.method.as_str()),
        ("PATH_INFO", head.uri.path()),
        ("QUERY_STRING", head.uri.query().unwrap_or_default()),
        ("CONTENT_TYPE", "application/x-git-upload-pack-request"),
    ]);
    let mut git = git.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    git.stdin.take().context("no input")?.write_all(&axum::body::to_bytes(body, usize::MAX).await?).await?;
    let output = git.wait_with_output().await?.stdout;
    let end = output.windows(4).position(|it| it == b"\r\n\r\n").context("no headers")?;
    let headers = std::str::from_utf8(&output[..end])?.lines().filter_map(|line| line.split_once(": "));
    let answer = headers.fold(Response::builder(), |answer, (name, value)| answer.header(name, value));
    Ok(answer.body(output[end + 4..].to_vec().into())?)
}
