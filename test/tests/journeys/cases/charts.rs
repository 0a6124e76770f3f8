//! A Helm repository with the chart `shop`.

use axum::extract::Request;
use http::StatusCode;
use http::header::AUTHORIZATION;
use serde_json::json;
use tempfile::TempDir;
use tiphys_net::http::server::HttpServer;
use tiphys_test::installation::ANY_PORT;
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::super::place::output_of;
use super::config_map;

pub(super) struct Charts {
    pub(super) url: String,
    folder: TempDir,
    _serving: DropGuard,
}

impl Charts {
    /// `login`: the `Authorization` that clients have to send.
    pub(super) async fn serve(login: Option<&'static str>) -> anyhow::Result<Self> {
        let (folder, listener) = (tempfile::tempdir()?, TcpListener::bind(ANY_PORT).await?);
        let (url, root) = (format!("http://{}", listener.local_addr()?), folder.path().to_owned());
        let file = move |request: Request| async move {
            if login
                .is_some_and(|login| request.headers().get(AUTHORIZATION).is_none_or(|given| given != login))
            {
                return Err(StatusCode::UNAUTHORIZED);
            }
            std::fs::read(root.join(request.uri().path().trim_start_matches('/')))
                .map_err(|_| StatusCode::NOT_FOUND)
        };
        let stop = CancellationToken::new();
        let serving = stop.clone().drop_guard();
        tokio::spawn(async move {
            HttpServer::new(listener, None).serve(axum::Router::new().fallback(file), &stop).await;
        });
        Ok(Self { url, folder, _serving: serving })
    }

    /// Adds a version, whose ConfigMap `one` has the value `a`.
    pub(super) async fn publish(&self, version: &str) -> anyhow::Result<()> {
        let chart = self.folder.path().join("shop");
        std::fs::create_dir_all(chart.join("templates"))?;
        std::fs::write(
            chart.join("Chart.yaml"),
            json!({"apiVersion": "v2", "name": "shop", "version": version}).to_string(),
        )?;
        let mut template = config_map("one", "{{ .Values.a }}");
        template["data"]["chart"] = json!(version);
        std::fs::write(chart.join("templates/one.yaml"), template.to_string())?;
        for line in [["package", "shop"].as_slice(), &["repo", "index", "."]] {
            output_of(Command::new("helm").args(line).current_dir(&self.folder)).await?;
        }
        Ok(())
    }
}
