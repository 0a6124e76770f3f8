//! A Git server with TLS and a password.

use std::path::Path;
use std::process::Stdio;

use anyhow::Context as _;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use http::StatusCode;
use http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use tiphys_core::security::tls::ServerTls;
use tiphys_net::http::server::HttpServer;
use tiphys_test::git::Git;
use tiphys_test::installation::ANY_PORT;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

/// Serves the repository with `git http-backend` over HTTPS, to clients that send this `Authorization`. Returns its URL.
pub(crate) async fn serve(
    git: &Git,
    tls: ServerTls,
    login: String,
    stop: CancellationToken,
) -> anyhow::Result<String> {
    let listener = TcpListener::bind(ANY_PORT).await?;
    let (url, folder, config) =
        (format!("https://{}/.git", listener.local_addr()?), git.folder.clone(), git.config.clone());
    let answer = move |request: Request| async move {
        if request.headers().get(AUTHORIZATION).is_none_or(|given| *given != login) {
            return (StatusCode::UNAUTHORIZED, [(WWW_AUTHENTICATE, "Basic")]).into_response();
        }
        let failed =
            |error: anyhow::Error| (StatusCode::INTERNAL_SERVER_ERROR, format!("{error:#}")).into_response();
        backend(&folder, &config, request).await.unwrap_or_else(failed)
    };
    let routes = axum::Router::new().fallback(answer);
    tokio::spawn(async move { HttpServer::new(listener, Some(tls)).serve(routes, &stop).await });
    Ok(url)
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
