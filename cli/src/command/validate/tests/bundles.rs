//! Several CAs in `ca.crt`, as while a CA is being replaced.

use super::*;

#[tokio::test]
async fn expired_ca_beside_valid_one_is_warning() {
    let past: Timestamp = "2020-01-01T00:00:00Z".parse().unwrap();
    let old = Ca::generate("old", past, DAY).unwrap();
    let soon = Ca::generate("soon", PKI.now, 5 * DAY).unwrap();
    for (cas, severities) in [
        (vec![&old, &PKI.ca], vec![Severity::Warning, Severity::Warning]),
        (vec![&PKI.ca, &old], vec![Severity::Warning, Severity::Warning]),
        (vec![&soon, &PKI.ca], vec![]),
        (vec![&PKI.ca, &PKI.other], vec![]),
    ] {
        let world = sound().await;
        for side in [Control, Edge] {
            world.act(Change(side, "secret", "argocd-agent-ca", json!({"data": bundle(&cas)}))).await;
        }
        let found = world.findings(false).await;
        let found: Vec<_> = found.iter().map(|finding| (finding.check.id(), finding.severity)).collect();
        let expected: Vec<_> = severities.into_iter().map(|it| ("certificate-expired", it)).collect();
        assert_eq!(found, expected);
    }
}

#[tokio::test]
async fn expired_signing_ca_is_error() {
    let past: Timestamp = "2020-01-01T00:00:00Z".parse().unwrap();
    let old = Ca::generate("old", past, DAY).unwrap();
    let mut entries = bundle(&[&PKI.ca]);
    entries["tls.crt"] = json!(b64(old.certificate_pem().as_bytes()));
    entries["tls.key"] = json!(b64(old.key_pem().expose()));
    let world = sound().await;
    world.act(Change(Control, "secret", "argocd-agent-ca", json!({"data": entries}))).await;
    let found = world.findings(false).await;
    assert_eq!(found.len(), 1, "{found:#?}");
    assert_eq!((found[0].check.id(), found[0].severity), ("certificate-expired", Severity::Error));
    assert!(found[0].what.contains("the CA that signs"), "{found:#?}");
}

#[tokio::test]
async fn root_ca_in_its_last_year_is_warning() {
    let aged = PKI.ca.with_validity(PKI.now - 3400 * DAY, 3650 * DAY).unwrap();
    let world = sound().await;
    world.act(Change(Edge, "secret", "argocd-agent-ca", json!({"data": bundle(&[&aged])}))).await;
    let found = world.findings(false).await;
    let found: Vec<_> = found.iter().map(|finding| (finding.check.id(), finding.severity)).collect();
    assert_eq!(found, [("certificate-expires", Severity::Warning)]);
}
