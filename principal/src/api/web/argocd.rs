//! Tells the web page the URL of Argo CD's user interface, for its links.

use axum::Json;
use axum::extract::State;
use http::Uri;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::ListParams;
use serde::Serialize;
use tiphys_model::argocd::SETTINGS;

use super::OfPort;
use crate::endpoint::{Parts, Refused};

#[derive(Debug, Serialize, schemars::JsonSchema)]
pub(in crate::api) struct ArgoCd {
    /// The address of Argo CD's user interface, without a trailing slash. On the port of the web page, it is
    /// `--web-argocd-url` if that is set. Otherwise it is `url` of argocd-cm.
    url: Option<String>,
}

pub(in crate::api) async fn serve(State(parts): State<Parts>, page: OfPort) -> Result<Json<ArgoCd>, Refused> {
    if let Some(url) = page.and_then(|page| page.argocd_url.clone()) {
        return Ok(Json(ArgoCd { url: Some(url) }));
    }
    // The principal may list ConfigMaps, but may not get this one by name.
    let named = ListParams::default().fields(&format!("metadata.name={SETTINGS}"));
    let settings = parts.api::<ConfigMap>().list(&named).await?.items.pop();
    Ok(Json(ArgoCd { url: settings.and_then(|map| web_address(map.data?.get("url")?)) }))
}

/// Returns a URL without a slash at its end, or `None` unless it is a plain `http` or `https` one. Other schemes, such as
/// `javascript:`, must not get into the page's links.
fn web_address(text: &str) -> Option<String> {
    let url: Uri = text.trim().parse().ok()?;
    let is_web = matches!(url.scheme_str(), Some("http" | "https")) && url.query().is_none();
    is_web.then(|| url.to_string().trim_end_matches('/').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_of_settings_must_be_a_web_address() {
        assert_eq!(web_address("https://example.com/cd/\n").as_deref(), Some("https://example.com/cd"));
        for wrong in ["", "example.com", "javascript:alert(1)", "javascript://example.com/"] {
            assert_eq!(web_address(wrong), None, "{wrong}");
        }
    }
}
