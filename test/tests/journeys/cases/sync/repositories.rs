//! A company's Git server.

use anyhow::ensure;
use kube::api::ListParams;
use serde_json::json;
use tiphys_core::process::clock;
use tiphys_core::security::pki::Ca;
use tiphys_core::security::tls::{Alpn, Policy, ServerTls};
use tiphys_model::argocd::label;
use tiphys_test::installation::realm::ARGOCD;
use tiphys_test::installation::{DAY, server_certificate};
use tokio_util::sync::CancellationToken;

use crate::cases::{automated, config_map, config_maps, is_synced_to};
use crate::journey::{Journey, wait};
use crate::place::{self, TLS_CERTS, WITHOUT_GIT};

/// A server with its own CA and a password is set up with Argo CD's commands, at the control plane only.
pub(crate) async fn private(on: &Journey<'_>) -> anyhow::Result<()> {
    let commit = on.git.commit(&[config_map("one", "1")]).await?;
    let (ca, stop) = (Ca::generate("company", clock::now(), DAY)?, CancellationToken::new());
    let _serving = stop.clone().drop_guard();
    let tls = ServerTls::new(&server_certificate(&ca)?, Policy { alpn: Alpn::Http1, ..Policy::default() })?;
    // git:secret
    let url = crate::git_server::serve(&on.git, tls, "Basic Z2l0OnNlY3JldA==".to_owned(), stop).await?;

    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, ca.certificate_pem())?;
    on.argocd(&format!("cert add-tls 127.0.0.1 --from {}", file.path().display())).await?;
    on.argocd(&format!("repocreds add {} --username git --password secret", url.trim_end_matches(".git")))
        .await?;
    on.each(async |place| {
        let look =
            async || Ok(json!(place::workloads(&place.cluster, "ConfigMap", ARGOCD).get(TLS_CERTS).await?));
        wait("the CA on the cluster", look, |map| map["data"]["127.0.0.1"].is_string()).await?;
        place.mount_certificates().await
    })
    .await?;

    let mut application = on.application(on.name, automated());
    application["spec"]["source"]["repoURL"] = json!(url);
    on.create(application).await?;
    on.refresh_until(on.name, "the commit", is_synced_to(&commit)).await?;
    on.until_deployed("ConfigMap", config_maps(&["one"])).await?;
    on.each(async |place| {
        let labels = ListParams::default().labels(label::SECRET_TYPE);
        let secrets = place::workloads(&place.cluster, "Secret", ARGOCD).list(&labels).await?;
        ensure!(secrets.items.is_empty() == (place.name == WITHOUT_GIT), "the cluster has {secrets:?}");
        Ok(())
    })
    .await?;

    // Only its Secret permits a project-scoped repository. URLs of Azure DevOps have a user like this one.
    let url = url.replace("://", "://git@");
    on.create(place::project("scoped", json!({"sourceRepos": []}))).await?;
    on.create(json!({
        "apiVersion": "v1", "kind": "Secret",
        "metadata": {"name": "scoped", "namespace": ARGOCD, "labels": {label::SECRET_TYPE: "repository"}},
        "stringData": {"url": url, "project": "scoped", "username": "git", "password": "secret"},
    }))
    .await?;
    let mut application = on.application("scoped", json!({"project": "scoped"}));
    application["spec"]["source"]["repoURL"] = json!(url);
    on.create(application).await?;
    on.refresh_until("scoped", "the commit", |it| it["status"]["sync"]["revision"] == commit).await?;
    Ok(())
}
