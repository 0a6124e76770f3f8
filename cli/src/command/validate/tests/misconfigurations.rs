//! Single changes to a valid installation, each of which causes one finding with a remedy.

use tiphys_core::security::pki::{Certificate, Purpose};

use super::*;

/// The change, the expected check, a part of its message, a part of its remedy, and other checks that may fail as well.
pub(super) type Case = (Act, &'static str, &'static str, &'static str, &'static [&'static str]);

#[allow(clippy::too_many_lines, reason = "a table")]
pub(super) fn cases() -> Vec<Case> {
    let pki = &*PKI;
    let past: Timestamp = "2020-01-01T00:00:00Z".parse().unwrap();
    let future = pki.now + 30 * DAY;
    let expired = pki.ca.issue_server(&["principal.example"], past, DAY).unwrap();
    let early = pki.ca.issue_server(&["principal.example"], future, DAY).unwrap();
    let soon = pki.ca.issue_server(&["principal.example"], pki.now, 5 * DAY).unwrap();
    let strange = pki.other.issue_client::<&str>("edge-1", &[], pki.now, 90 * DAY).unwrap();
    let mark = Purpose::Agent.since(pki.now).to_string();
    let of_agent = pki.ca.issue_client("edge-1", &[mark], pki.now, 90 * DAY).unwrap();
    let stale = TlsCredentials { ca: pki.other.certificate_pem().into(), ..pki.client("edge-1") };
    let mixed = json!({"tls.crt": pair(&pki.server(&["principal.example"]))["tls.crt"],
        "tls.key": pair(&pki.server(&["principal.example"]))["tls.key"]});
    let data = |data: Value| json!({"data": data});
    let fingerprint = Certificate::from_pem(&pki.own.chain).unwrap().fingerprint;
    let blocklist = |entry: &str| {
        let mut map = named("ConfigMap", "argocd-agent-tls-blocklist");
        map["data"] = json!({entry: ""});
        Create(Control, "ConfigMap", map)
    };
    let mut copied = cluster("site-2");
    copied["data"]["server"] = json!(b64(SERVER.replace("edge-1", "edge-2").as_bytes()));
    let tls = "argocd-agent-principal-tls";
    let client = "argocd-agent-client-tls";
    let old = Ca::generate("old", past, DAY).unwrap();
    let ca = |data: Value| Change(Control, "secret", "argocd-agent-ca", json!({"data": data}));
    let with = with_options;
    let mut token = named("Secret", "tiphys-join-token-stores");
    token["metadata"]["labels"] = json!({"tiphys.io/join-tokens": "true"});
    token["stringData"] =
        json!({"agentPattern": "/store-[0-9]+/", "tokenHash": "a".repeat(64), "expires": future});
    vec![
        (Create(Control, "secret", token), "token-pattern", "/store-[0-9]+/", "with ^", &[]),
        (
            Change(Control, "deployment", "argocd-agent-principal", with(&[], &PRINCIPAL[..2])),
            "registration-optional",
            "without a cluster Secret",
            "--require-registration",
            &[],
        ),
        (
            ca(json!({"tls.key": b64(b"rubbish")})),
            "key-unreadable",
            "key in Secret argocd/argocd-agent-ca",
            "tls.key",
            &[],
        ),
        (
            ca(json!({"tls.key": b64(pki.other.key_pem().expose())})),
            "key-mismatch",
            "argocd-agent-ca (CA) does not belong",
            "no agent can join",
            &[],
        ),
        (
            ca(bundle(&[&old, &pki.ca])),
            "certificate-expired",
            "of the 2 CAs in Secret argocd/argocd-agent-ca",
            "remove them from ca.crt",
            &[],
        ),
        (
            ca(bundle(&[&old, &old])),
            "certificate-expired",
            "the last of 2 CAs to expire",
            "`pki init --force`, and then",
            &["ca-mismatch"],
        ),
        (
            Change(
                Control,
                "deployment",
                "argocd-agent-principal",
                json!({"spec": {"template": {"spec": {"serviceAccountName": "argocd-agent-principal"}}}}),
            ),
            "service-account-missing",
            "argocd/argocd-agent-principal",
            "create serviceaccount argocd-agent-principal",
            &[],
        ),
        (Delete(Control, "secret", "argocd-agent-ca"), "secret-missing", "argocd-agent-ca", "pki init", &[]),
        (Delete(Control, "secret", tls), "secret-missing", tls, "pki issue principal", &[]),
        (Delete(Edge, "secret", client), "secret-missing", client, "pki issue agent", &[]),
        (
            Delete(Edge, "secret", "argocd-agent-ca"),
            "secret-missing",
            "argocd-agent-ca",
            "pki propagate",
            &[],
        ),
        (
            Delete(Control, "secret", "argocd-agent-jwt"),
            "jwt-missing",
            "argocd-agent-jwt",
            "jwt create-key",
            &[],
        ),
        (
            Change(Control, "secret", "argocd-agent-jwt", data(json!({"jwt.key": b64(b"rubbish")}))),
            "jwt-unusable",
            "argocd-agent-jwt",
            "jwt create-key --upsert",
            &[],
        ),
        (
            Change(Edge, "secret", client, data(json!({"tls.key": ""}))),
            "secret-keys",
            "lacks tls.key",
            "pki issue agent",
            &[],
        ),
        (
            Change(Control, "secret", tls, data(json!({"tls.crt": b64(b"rubbish")}))),
            "certificate-unreadable",
            tls,
            "PEM",
            &[],
        ),
        (
            Change(Control, "secret", tls, data(pair(&expired))),
            "certificate-expired",
            "expired at",
            "renew",
            &[],
        ),
        (
            Change(Control, "secret", tls, data(pair(&early))),
            "certificate-not-yet-valid",
            "not valid before",
            "clocks",
            &[],
        ),
        (Change(Control, "secret", tls, data(pair(&soon))), "certificate-expires", "days", "renew", &[]),
        (
            Change(Control, "secret", tls, data(mixed)),
            "key-mismatch",
            "does not belong",
            "store a matching pair",
            &[],
        ),
        (
            Change(Control, "secret", tls, data(pair(&pki.server(&["elsewhere.example"])))),
            "san-missing",
            "not valid for principal.example",
            "pki issue principal --dns principal.example --upsert",
            &[],
        ),
        (
            Change(Control, "secret", tls, data(pair(&pki.client("principal.example")))),
            "certificate-usage",
            "other side",
            "--upsert",
            &["san-missing"],
        ),
        (
            Change(
                Edge,
                "secret",
                "argocd-agent-ca",
                data(json!({"ca.crt": b64(pki.other.certificate_pem().as_bytes())})),
            ),
            "ca-mismatch",
            "the CA that the agent has",
            "pki propagate --force",
            &[],
        ),
        (
            Change(Edge, "secret", client, data(pair(&strange))),
            "ca-mismatch",
            "the agent's certificate",
            "pki issue agent",
            &[],
        ),
        (
            Change(Edge, "secret", "argocd-agent-ca", data(json!({"ca.crt": b64(&pki.client("x").chain)}))),
            "ca-not-ca",
            "not a CA",
            "CA itself",
            &[],
        ),
        (
            Change(Edge, "secret", client, data(pair(&pki.client("Edge_1")))),
            "agent-name",
            "Edge_1",
            "pki issue agent",
            &[],
        ),
        (
            Change(Edge, "secret", client, data(pair(&pki.client("edge-2")))),
            "agent-namespace",
            "no namespace edge-2",
            "kubectl create namespace edge-2",
            &["agent-unknown"],
        ),
        (
            Change(Control, "secret", "cluster-edge-1", data(json!({"config": b64(b"{")}))),
            "cluster-config",
            "JSON",
            "agent create edge-1",
            &[],
        ),
        (
            Change(Control, "secret", "cluster-edge-1", data(json!({"config": null}))),
            "cluster-config",
            "has no config",
            "with joining or self-registration",
            &[],
        ),
        (
            Change(
                Control,
                "secret",
                "cluster-edge-1",
                data(json!({"config": null, "server": b64(SERVER.replace("edge-1", "edge-2").as_bytes())})),
            ),
            "cluster-config",
            "has no config",
            "agentName=edge-1 in the server",
            &[],
        ),
        (
            Change(Control, "secret", "cluster-edge-1", data(json!({"config": b64(b"{}")}))),
            "cluster-config",
            "neither a client certificate nor a token",
            "--reissue-client-cert",
            &[],
        ),
        (
            Change(
                Control,
                "secret",
                "cluster-edge-1",
                data(json!({"server": b64(b"https://argocd-agent-resource-proxy:9090")})),
            ),
            "cluster-server",
            "lacks the parameter agentName=edge-1",
            "agent reconfigure edge-1",
            &[],
        ),
        (
            Change(
                Control,
                "secret",
                "cluster-edge-1",
                data(json!({"server": b64(b"https://argocd-agent-resource-proxy:9090?agentName=edge-2")})),
            ),
            "cluster-server",
            "names agent edge-2",
            "agent reconfigure edge-1",
            &[],
        ),
        (
            Create(Control, "secret", copied),
            "cluster-server",
            "site-2: the server names agent edge-2, the label edge-1",
            "agent-name=edge-2",
            &[],
        ),
        (
            Change(
                Control,
                "secret",
                "cluster-edge-1",
                data(json!({"config": cluster_data("edge-1", "", &stale)["config"]})),
            ),
            "cluster-ca",
            "Argo CD cannot connect to the cluster",
            "agent reconfigure edge-1 --reissue-client-cert",
            &[],
        ),
        (
            Change(
                Control,
                "secret",
                "cluster-edge-1",
                data(json!({"config": cluster_data("edge-1", "", &of_agent)["config"]})),
            ),
            "cluster-identity",
            "the proxy rejects the certificate",
            "agent reconfigure edge-1 --reissue-client-cert",
            &[],
        ),
        (
            Change(
                Control,
                "secret",
                "cluster-edge-1",
                data(json!({"server": b64(b"https://proxy.example:9090?agentName=edge-1")})),
            ),
            "san-missing",
            "proxy.example",
            "pki issue resource-proxy --dns proxy.example",
            &[],
        ),
        (
            Change(
                Control,
                "secret",
                "cluster-edge-1",
                json!({"metadata": {"labels": {"argocd.argoproj.io/secret-type": null}}}),
            ),
            "cluster-label",
            "secret-type",
            "kubectl -n argocd label",
            &[],
        ),
        (
            Change(
                Control,
                "secret",
                "cluster-edge-1",
                json!({"metadata": {"labels": {"argocd-agent.argoproj-labs.io/agent-name": null}}}),
            ),
            "cluster-label",
            "agent-name",
            "agent-name=edge-1",
            &["agent-unknown"],
        ),
        (
            Change(Control, "secret", "cluster-edge-1", json!({"metadata": {"annotations": null}})),
            "cluster-reconciled",
            "skip-reconcile",
            "kubectl -n argocd annotate",
            &[],
        ),
        (
            Create(Control, "secret", cluster("another")),
            "cluster-duplicate",
            "another, cluster-edge-1",
            "only cluster-edge-1 counts",
            &[],
        ),
        (blocklist("not-a-fingerprint"), "blocklist-entry", "not-a-fingerprint", "64 hexadecimal", &[]),
        (
            blocklist(&fingerprint.to_lowercase()),
            "certificate-blocked",
            "the agent's certificate",
            "blocklist tls remove",
            &[],
        ),
        (
            Delete(Control, "definition", "appprojects.argoproj.io"),
            "crd-missing",
            "appprojects.argoproj.io",
            "install Argo CD",
            &[],
        ),
        (
            Change(
                Control,
                "ConfigMap",
                "argocd-agent-params",
                data(json!({"principal.allowed-namespaces": "team-*"})),
            ),
            "agent-not-served",
            "does not match edge-1",
            "--allowed-namespaces",
            &[],
        ),
        (
            Change(
                Control,
                "ConfigMap",
                "argocd-agent-params",
                data(json!({"principal.allowed-namespaces": "/[/"})),
            ),
            "options-invalid",
            "allowed-namespaces",
            "",
            &[],
        ),
        (
            Change(
                Control,
                "ConfigMap",
                "argocd-cmd-params-cm",
                data(json!({"redis.server": "argocd-redis:6379"})),
            ),
            "redis-server",
            "argocd-redis:6379",
            "argocd-agent-redis-proxy:6379",
            &[],
        ),
        (
            Change(
                Control,
                "ConfigMap",
                "argocd-cmd-params-cm",
                data(json!({"application.namespaces": "team"})),
            ),
            "argocd-namespaces",
            "namespace edge-1",
            "--application-namespaces=team,edge-1",
            &[],
        ),
        (
            Delete(Edge, "statefulset", "argocd-application-controller"),
            "component-missing",
            "nothing is deployed",
            "install it",
            &[],
        ),
        (
            Create(Control, "secret", {
                let mut secret = named("Secret", "repo-1");
                secret["metadata"]["labels"] = json!({"argocd.argoproj.io/secret-type": "repository"});
                secret["data"] = json!({"url": b64(b"https://git.example.com/shop.git"), "project": ""});
                secret
            }),
            "repository-project",
            "argocd/repo-1",
            "patch secret repo-1",
            &[],
        ),
        (
            Change(
                Control,
                "secret",
                "cluster-edge-1",
                json!({"data": {"server": b64(b"https://192.0.2.1"), "config": b64(br#"{"bearerToken":"admin"}"#)}}),
            ),
            "cluster-direct",
            "of the cluster itself",
            "agent handover edge-1",
            &[],
        ),
        (
            Delete(Control, "deployment", "argocd-agent-principal"),
            "workload-missing",
            "runs a principal",
            "install it",
            &[],
        ),
        (
            Change(Control, "project", "default", json!({"spec": {"sourceNamespaces": ["team-*"]}})),
            "source-namespaces",
            "sourceNamespaces",
            "spec.sourceNamespaces",
            &[],
        ),
        (
            Change(Control, "project", "default", json!({"spec": {"destinations": []}})),
            "project-destinations",
            "no AppProject",
            "add a destination",
            &[],
        ),
        (
            Create(Control, "ConfigMap", {
                let mut map = named("ConfigMap", "argocd-cm");
                map["data"] =
                    json!({"url": "https://argocd.example.com", "kustomize.buildOptions": "--enable-helm"});
                map
            }),
            "settings-differ",
            "in kustomize.buildOptions",
            "`tiphys agent upgrade edge-1`",
            &[],
        ),
        (
            Change(Edge, "deployment", "argocd-agent-agent", with(&["--destination-based-mapping"], &AGENT)),
            "mapping-mismatch",
            "on at the agent and off at the principal",
            "both sides",
            &[],
        ),
        (
            Change(Edge, "deployment", "argocd-agent-agent", with(&["--agent-mode=sometimes"], &AGENT[..2])),
            "options-invalid",
            "sometimes",
            "",
            &[],
        ),
        (
            Create(Control, "application", application(json!({"argocd.argoproj.io/source-uid": "u"}))),
            "mode-mismatch",
            "the agent is managed",
            "--agent-mode autonomous",
            &[],
        ),
        (
            Change(
                Edge,
                "deployment",
                "argocd-agent-agent",
                with(
                    &["--server-address=127.0.0.1", "--server-port=1"],
                    &["agent", "--agent-mode=managed", "--creds=mtls:any"],
                ),
            ),
            "principal-unreachable",
            "127.0.0.1:1",
            "--server-port",
            &[],
        ),
    ]
}

#[tokio::test]
async fn misconfigurations_are_found_with_remedy() {
    let cases = cases();
    assert!(cases.len() >= 20);
    for (index, (act, check, what, remedy, others)) in cases.into_iter().enumerate() {
        let world = sound().await;
        world.act(act).await;
        let found = world.findings(check == "principal-unreachable").await;
        let case = format!("case {index}, {check}: {found:#?}");
        let hit = found.iter().find(|finding| finding.check.id() == check && finding.what.contains(what));
        let hit = hit.unwrap_or_else(|| panic!("{case}"));
        assert!(!hit.remedy.is_empty() && hit.remedy.contains(remedy), "{case}");
        for other in &found {
            assert!(other.check.id() == check || others.contains(&other.check.id()), "{case}");
            assert!(!other.remedy.is_empty(), "{case}");
        }
    }
}

#[tokio::test]
async fn ignored_duration_on_cluster_secret_is_warning() {
    for key in ["tiphys.io/disconnect-grace-period", "tiphys.io/queue-syncs-for"] {
        let world = sound().await;
        for (metadata, expected) in [
            (json!({"labels": {key: "0"}}), None),
            (json!({"labels": {key: "tonight"}}), Some(r#""tonight" is not a duration"#)),
            (json!({"labels": {key: "14"}}), Some(r#""14" counts as seconds"#)),
            (json!({"labels": {key: "1h30m"}}), None),
            (json!({"labels": {key: "3d"}}), None),
            (json!({"annotations": {key: "12h"}}), Some("no effect as an annotation")),
        ] {
            world.act(Change(Control, "secret", "cluster-edge-1", json!({"metadata": metadata}))).await;
            let found = world.findings(false).await;
            assert_eq!(found.len(), usize::from(expected.is_some()), "{metadata}: {found:#?}");
            for (finding, text) in found.iter().zip(expected) {
                assert_eq!((finding.check.id(), finding.severity), ("cluster-duration", Severity::Warning));
                assert!(finding.what.contains(text) && finding.remedy.contains(key), "{finding:?}");
            }
        }
    }
}
