//! `dashboard`: serves the web page on loopback, and passes its reads on to the principals with the user's kubeconfig.

use std::net::Ipv4Addr;
use std::process::Stdio;
use std::sync::Arc;

use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use clap::Args;
use http::{HeaderMap, Method, StatusCode, Uri};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tiphys_net::http::server::HttpServer;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::operator::client::ApiError;
use crate::operator::standby::warn_of_standby;
use crate::operator::{ApiClient, Site, Targets};
use crate::output;

/// Open the web page in a browser
#[derive(Debug, Args)]
#[command(after_help = "\
The page is read-only, shows what your kubeconfig may see, and needs no --web-port at the principal. As with `kubectl \
port-forward`, other users of this machine can reach it, too.")]
pub(super) struct Options {
    /// Port on 127.0.0.1; by default a free one
    #[arg(long, value_name = "PORT", default_value_t = 0, hide_default_value = true)]
    port: u16,
    /// Only print the address
    #[arg(long)]
    no_browser: bool,
}

/// The principals to which the page's requests are forwarded, and the control plane in which to find them again.
struct Upstream {
    site: Site,
    principals: Mutex<Arc<ApiClient>>,
}

/// Serves the web page on loopback and opens it in a browser, until `stop` is cancelled.
pub(super) async fn run(options: Options, targets: &Targets, stop: CancellationToken) -> Result<(), Failure> {
    let upstream =
        stop.run_until_cancelled(Upstream::connect(targets)).await.ok_or_else(Failure::interrupted)??;

    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, options.port)).await;
    let listener =
        listener.or_fail(format!("cannot listen on port {}", options.port)).remedy("leave out --port")?;
    let url = format!("http://{}/", listener.local_addr().or_fail("cannot find the port")?);
    output::line(&url)?;
    output::say("serving the web page; Ctrl-C ends it");

    let api = Router::new()
        .route("/api/{*rest}", get(forward_get))
        .route("/api/rollouts/{name}/diff", post(forward_post))
        .with_state(Arc::new(upstream));
    let page = tiphys_principal::local_web_page(api);
    let browser = async {
        if !options.no_browser && stop.run_until_cancelled(open_browser(&url)).await == Some(false) {
            output::say("cannot start a browser: open the address yourself");
        }
    };
    tokio::join!(HttpServer::new(listener, None).serve(page, &stop), browser);
    Ok(())
}

/// Opens `url` in the user's browser, and returns false if that fails.
async fn open_browser(url: &str) -> bool {
    let opener = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    let mut opener = tokio::process::Command::new(opener);
    // In its own process group, a browser that it starts survives Ctrl-C.
    opener.arg(url).process_group(0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    opener.status().await.is_ok_and(|status| status.success())
}

impl Upstream {
    /// Finds the principals and makes a first request, so that a missing permission is reported in the terminal, with its
    /// remedy.
    async fn connect(targets: &Targets) -> Result<Self, Failure> {
        let site = targets.control_plane().await?;
        warn_of_standby(&site).await;
        let principals = Mutex::new(Arc::new(ApiClient::of_principals(&site).await?.with_long_timeout()));
        let upstream = Self { site, principals };
        match upstream.read(Method::GET, "/api/applications?limit=1").await {
            // A standby answers 503 here. The page can still show its state.
            Err(error) if !error.is(StatusCode::SERVICE_UNAVAILABLE) => Err(error.failure),
            _ => Ok(upstream),
        }
    }

    /// Gets `path` from a principal. After any error but a 400, 404 or 409, it looks for the principals again, keeps them for
    /// later requests, and tries once more.
    async fn read(&self, method: Method, path: &str) -> Result<Value, ApiError> {
        let known = Arc::clone(&self.principals.lock());
        match known.call(method.clone(), path, None::<&()>).await {
            // A pod may have been replaced, or the token renewed.
            Err(error) if !error.is_answer() => {
                let found = Arc::new(ApiClient::of_principals(&self.site).await?.with_long_timeout());
                *self.principals.lock() = Arc::clone(&found);
                found.call(method, path, None::<&()>).await
            }
            answer => answer,
        }
    }
}

async fn forward_get(State(upstream): State<Arc<Upstream>>, uri: Uri) -> Response {
    forward(&upstream, Method::GET, &uri).await
}

async fn forward_post(State(upstream): State<Arc<Upstream>>, uri: Uri, headers: HeaderMap) -> Response {
    // A foreign web site can make a browser send a POST, but not with this header.
    if !headers.contains_key(tiphys_principal::PAGE_HEADER) {
        return StatusCode::FORBIDDEN.into_response();
    }
    forward(&upstream, Method::POST, &uri).await
}

/// Answers a read of the page with the answer of a principal, which is asked with the user's kubeconfig. An error keeps its HTTP
/// status, or becomes a 502 if it has none.
async fn forward(upstream: &Upstream, method: Method, uri: &Uri) -> Response {
    match upstream.read(method, uri.path_and_query().map_or("", |path| path.as_str())).await {
        Ok(answer) => Json(answer).into_response(),
        Err(error) => {
            let status = error.status.unwrap_or(StatusCode::BAD_GATEWAY);
            (status, Json(json!({ "message": error.failure.what() }))).into_response()
        }
    }
}
