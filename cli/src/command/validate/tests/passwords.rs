//! Agents that log in with a password.

use super::*;

#[tokio::test]
async fn agent_behind_a_proxy_needs_only_the_ca_of_that() {
    let world = sound().await;
    let password = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(password.path(), "edge-1:secret").unwrap();
    let credentials = format!("--creds=userpass:{}", password.path().display());
    let behind_proxy = with_options(&[&credentials, "--enable-websocket"], &AGENT[..3]);
    world.act(Change(Edge, "deployment", "argocd-agent-agent", behind_proxy)).await;
    world.act(Delete(Edge, "secret", "argocd-agent-client-tls")).await;
    let proxy_ca = json!({"data": {"ca.crt": b64(PKI.other.certificate_pem().as_bytes())}});
    world.act(Change(Edge, "secret", "argocd-agent-ca", proxy_ca)).await;
    assert_eq!(world.findings(false).await, []);
}
