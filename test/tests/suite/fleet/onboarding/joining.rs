//! Clusters join with a token, and renew their certificates.

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use kube::api::{Api, Patch, PatchParams, PostParams};
use rustls::pki_types::ServerName;
use serde_json::json;
use tiphys_admin::join_secret;
use tiphys_agent::fleet::onboarding::join::{self, SecretStore};
use tiphys_core::process::clock;
use tiphys_core::security::join_token::JoinToken;
use tiphys_core::security::pki::{Ca, Certificate, CertificateRequest, Purpose};
use tiphys_core::security::secret::Secret as Hidden;
use tiphys_core::security::tls::{Alpn, ClientTls, Policy, TlsCredentials};
use tiphys_kube::cluster_secret::Cluster;
use tiphys_model::argocd::label;
use tiphys_model::{AgentName, Kind};
use tiphys_net::transport::{self, DialOptions};
use tiphys_proto::join::join_client::JoinClient;
use tiphys_proto::join::renewal_client::RenewalClient;
use tiphys_proto::join::{AuthoritiesRequest, JoinRequest, RenewRequest};
use tiphys_test::installation::secrets::AGENT_TLS as AGENT_SECRET;
use tiphys_test::installation::{ControlPlane, ServedCluster, Servers, resources};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tonic::Code;

use super::{NAMESPACE, Stage, figure};
use crate::harness::fleet::{Cluster as SiteCluster, DAY, Fleet, application, create_namespace};
use crate::harness::site::places;

impl Stage {
    /// Creates a token like `tiphys agent token create`.
    async fn token(&self, agent: &str, lives: std::time::Duration) -> JoinToken {
        let agent = AgentName::new(agent).unwrap();
        let token = JoinToken::generate(agent, self.control.ca.certificate_pem().as_bytes()).unwrap();
        let entry = join_secret::entry(&token, clock::now() + lives);
        super::put(&self.control.cluster, &join_secret::name(&token.id), &[(&token.id, &entry.0)]).await;
        token
    }

    /// Returns true while the token is unused.
    async fn keeps(&self, token: &JoinToken) -> bool {
        let kept = self.secrets().get(&join_secret::name(&token.id)).await.unwrap().data.unwrap_or_default();
        kept.contains_key(&token.id)
    }

    fn secrets(&self) -> Api<Secret> {
        Api::namespaced(self.control.client(), NAMESPACE)
    }

    async fn enrol(&self, token: &JoinToken) -> Result<join::Joined, join::Error> {
        join::enrol("127.0.0.1", self.control.address.port(), None, token).await
    }

    fn enrolments(&self, kind: &str, outcome: &str) -> f64 {
        let labels = format!("kind=\"{kind}\",outcome=\"{outcome}\"");
        figure(&self.principal.figures, "tiphys_principal_enrolments_total", &labels)
    }

    /// Gives an agent a certificate that is due for renewal: ten of its eleven days are over.
    async fn put_aged(&self, cluster: &ServedCluster, agent: &str) -> TlsCredentials {
        let began = clock::now() - 10 * DAY;
        let aged = self.control.ca.issue_client::<&str>(agent, &[], began, 11 * DAY).unwrap();
        super::put_pair(cluster, AGENT_SECRET, &aged).await;
        aged
    }

    async fn joining(&self, material: &TlsCredentials) -> JoinClient<transport::Channel> {
        let tls = ClientTls::new(material, Policy { alpn: Alpn::Join, ..Policy::default() }).unwrap();
        let dial = DialOptions::new("127.0.0.1", self.control.address.port(), Some(tls));
        JoinClient::new(transport::dial(&dial).await.unwrap())
    }
}

/// Waits until the agent has a newer certificate than this one.
async fn until_renewed(secrets: &Api<Secret>, aged: &TlsCredentials) {
    let first = aged.leaf().unwrap().unwrap();
    let now = Fleet::until("the renewal", async || {
        let secret = secrets.get(AGENT_SECRET).await.ok()?;
        let now = Certificate::from_pem(&secret.data?.get("tls.crt")?.0).ok()?;
        (now.fingerprint != first.fingerprint).then_some(now)
    })
    .await;
    assert_eq!(now.subject, first.subject);
    assert_eq!(now.since(), first.not_before, "a revocation of the first one would not reach it");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn agent_outlives_its_certificate_after_change_of_site() {
    let mut control = ControlPlane::start(Servers::Embedded).await.unwrap();
    let (mut first, mut second) = places(&control, SiteCluster::embedded(), SiteCluster::embedded());
    for site in [&mut first, &mut second] {
        site.lifetime = std::time::Duration::from_secs(24);
        for namespace in [NAMESPACE, "edge"] {
            create_namespace(&site.cluster.client(), namespace).await;
        }
        control.store_ca(&site.cluster.client()).await.unwrap();
    }
    control.address = first.address;
    let (_first, promoted) = (first.start(), second.start());
    second.until("the sites to be in sync", |_, status| status.in_sync.is_some()).await;
    let cluster = control.new_cluster("edge").await.unwrap();
    let aged = control.ca.issue_client::<&str>("edge", &[], clock::now() - 10 * DAY, 11 * DAY).unwrap();
    control.store_for_agent(&cluster.client(), &aged).await.unwrap();
    let secrets: Api<Secret> = Api::namespaced(cluster.client(), NAMESPACE);
    let renewable = Patch::Merge(json!({"metadata": {"labels": {label::RENEW: "true"}}}));
    secrets.patch(AGENT_SECRET, &PatchParams::default(), &renewable).await.unwrap();
    let edge = control.agent(cluster, &[]).await.unwrap();
    until_renewed(&secrets, &aged).await;
    Fleet::until("the connection", async || edge.handle.is_connected().then_some(())).await;

    // The configured site stays on standby, and renews nothing.
    first.demote().await;
    second.promote().await;
    let expiry = edge.material().await.unwrap().leaf().unwrap().unwrap().not_after;
    let has_expired = async || (clock::now().as_second() > expiry.as_second()).then_some(());
    Fleet::until("the end of the last certificate from the first site", has_expired).await;
    // A new connection needs a valid certificate.
    drop(promoted);
    Fleet::until("the port", async || TcpListener::bind(second.address).await.ok()).await;
    let _second = second.start();
    second.applications().create(&PostParams::default(), &application("shop", "main")).await.unwrap();
    let copies = resources(&edge.cluster.client(), Kind::Application, Some(NAMESPACE));
    Fleet::until_is(&copies, "shop", "the copy", |_| true).await;
    control.end(vec![edge]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_joins_with_token_and_renews_certificate() {
    let stage = Stage::start(&[]).await;
    let (token, other) = (stage.token("edge-1", DAY).await, stage.token("edge-1", DAY).await);
    let cluster = stage.cluster("edge-1").await;
    let keeping = SecretStore::new(cluster.client(), NAMESPACE, false);
    keeping.check().await.unwrap();
    let there: Api<Secret> = Api::namespaced(cluster.client(), NAMESPACE);
    assert!(there.get_opt(AGENT_SECRET).await.unwrap().is_none(), "the check wrote something");
    let joined = stage.enrol(&token).await.unwrap();
    assert_eq!(joined.certificate.subject, "CN=edge-1");
    assert_eq!(joined.warning, None);
    keeping.save(&joined.material).await.unwrap();
    assert!(matches!(keeping.check().await, Err(join::Error::AlreadyJoined { .. })), "it would join twice");
    assert!(!stage.keeps(&token).await, "it can be used again");
    assert!(stage.keeps(&other).await, "another one was used up, too");
    let known = stage.secrets().get("cluster-edge-1").await.unwrap();
    assert_eq!(known.labels()["argocd-agent.argoproj-labs.io/agent-name"], "edge-1");
    let config = String::from_utf8(known.data.unwrap()["config"].0.clone()).unwrap();
    assert!(!config.contains("bearerToken") && config.contains("keyData"), "{config}");

    let aged = stage.put_aged(&cluster, "edge-1").await;
    let edge = stage.agent(cluster).await;
    until_renewed(&there, &aged).await;
    assert!(stage.enrolments("renewal", "issued") >= 1.0);
    Stage::until_reloaded(&edge.figures, "client", 1.0).await;
    Fleet::until("the connection", async || edge.handle.is_connected().then_some(())).await;
    stage.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_cluster_certificate_from_joining_is_renewed() {
    let stage = Stage::start(&[]).await;
    stage.enrol(&stage.token("edge-1", DAY).await).await.unwrap();
    let secrets = stage.secrets();
    // Ten of eleven days are over. Joining made the first Secret, a user the other one.
    let begin = clock::now() - 10 * DAY;
    let aged = |name, uris: &[String]| stage.control.ca.issue_client(name, uris, begin, 11 * DAY).unwrap();
    let theirs = aged("edge-2", &[]);
    let agent = AgentName::new("edge-2").unwrap();
    let made = Cluster::new(&agent, "https://proxy:9090".to_owned(), &theirs).into_secret(&agent, [].into());
    secrets.create(&PostParams::default(), &made).await.unwrap();
    let mut secret = secrets.get("cluster-edge-1").await.unwrap();
    let mut cluster = Cluster::read(&secret).unwrap();
    let own = aged("edge-1", &[Purpose::Cluster.since(begin).renewed_by_principal().to_string()]);
    cluster.set_certificate(&own);
    cluster.write_to(&mut secret);
    // As after `argocd cluster set edge-1 --label region=eu`.
    let labels = [(label::SECRET_TYPE, "cluster"), ("region", "eu")];
    secret.metadata.labels = Some(labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
    secrets.replace("cluster-edge-1", &PostParams::default(), &secret).await.unwrap();

    let renewed = Fleet::until("the renewal", async || {
        let cluster = Cluster::read(&secrets.get("cluster-edge-1").await.ok()?).ok()?;
        (cluster.tls_part("certData")? != own.chain).then_some(cluster)
    })
    .await;
    assert_eq!(renewed.tls_part("caData"), cluster.tls_part("caData"));
    let certificate = renewed.certificate().unwrap();
    assert!(certificate.not_after > clock::now() + 2 * DAY, "{certificate:?}");
    let kept = Cluster::read(&secrets.get("cluster-edge-2").await.unwrap()).unwrap();
    assert_eq!(kept.tls_part("certData"), Some(theirs.chain.clone()), "it was not issued by the principal");
    let first = figure(
        &stage.principal.figures,
        "tiphys_certificate_expiry_timestamp_seconds",
        "certificate=\"cluster-secrets\"",
    );
    assert_eq!(first, theirs.leaf().unwrap().unwrap().not_after.as_second() as f64);

    // It is for the resource proxy, and is not renewed as an agent's.
    let part = |field| renewed.tls_part(field).unwrap();
    let material = TlsCredentials::new(part("certData"), Hidden::new(part("keyData")), part("caData"));
    let tls = ClientTls::new(&material, Policy::default()).unwrap();
    let dial = DialOptions::new("127.0.0.1", stage.control.address.port(), Some(tls));
    let mut client = RenewalClient::new(transport::dial(&dial).await.unwrap());
    let request = RenewRequest { request: CertificateRequest::new("edge-1").unwrap().der };
    let refused = client.renew(request).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    stage.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn used_expired_and_forged_tokens_are_refused() {
    let stage = Stage::start(&[]).await;
    let refused = async |token: &JoinToken| match stage.enrol(token).await {
        Err(join::Error::Refused(status)) => status,
        other => panic!("{other:?}"),
    };
    let used = stage.token("edge-1", DAY).await;
    stage.enrol(&used).await.unwrap();
    assert_eq!(refused(&used).await.code(), Code::Unauthenticated);
    assert_eq!(stage.enrolments("join", "unknown"), 1.0);

    let expired = stage.token("edge-1", std::time::Duration::ZERO).await;
    let status = refused(&expired).await;
    assert!(status.message().contains("expired"), "{status}");
    assert_eq!(stage.enrolments("join", "expired"), 1.0);
    assert!(!stage.keeps(&expired).await, "what has expired is kept");

    let good = stage.token("edge-2", DAY).await;
    let other = stage.token("edge-3", DAY).await;
    let forged = JoinToken { secret: other.secret.clone(), ..good.clone() };
    let guessed = refused(&forged).await;
    assert_eq!(guessed.message(), refused(&used).await.message(), "a guess learns that the token exists");
    assert_eq!(stage.enrolments("join", "forged"), 1.0);
    let renamed = JoinToken { agent: AgentName::new("edge-9").unwrap(), ..good.clone() };
    assert_eq!(refused(&renamed).await.code(), Code::PermissionDenied);

    // A request for another agent name than the token's, or with invalid contents.
    let mut client = stage.joining(&TlsCredentials::ca_only(stage.control.ca.certificate_pem())).await;
    for request in [CertificateRequest::new("edge-9").unwrap().der, b"rubbish".to_vec(), Vec::new()] {
        let asked = JoinRequest {
            agent: "edge-2".to_owned(),
            id: good.id.clone(),
            secret: good.secret.expose_str().unwrap().to_owned(),
            request,
        };
        let status = client.join(asked).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
    }
    // These failures did not use up the token. Of eight simultaneous attempts exactly one succeeds.
    let attempts = futures::future::join_all((0..8).map(|_| stage.enrol(&good))).await;
    let won = attempts.iter().filter(|attempt| attempt.is_ok()).count();
    assert_eq!(won, 1, "{attempts:?}");
    assert_eq!(stage.enrolments("join", "issued"), 2.0);

    // A client refuses a principal with other CAs than the token's, without sending the secret.
    let stranger = Ca::generate("stranger", clock::now(), DAY).unwrap();
    let elsewhere =
        JoinToken::generate(AgentName::new("edge-4").unwrap(), stranger.certificate_pem().as_bytes())
            .unwrap();
    assert!(matches!(stage.enrol(&elsewhere).await, Err(join::Error::CaMismatch)));
    let cut = JoinToken { secret: Hidden::from("x"), ..good };
    assert_eq!(refused(&cut).await.code(), Code::Unauthenticated);
    stage.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_is_retried_until_connection_is_free() {
    let stage =
        Stage::start_with(&[], |config| config.agents.enrolment.as_mut().unwrap().max_connections = 1).await;
    let token = stage.token("edge-1", DAY).await;
    let turned_away = || {
        figure(&stage.principal.figures, "tiphys_principal_handshake_failures_total", "cause=\"turned-away\"")
    };
    // Clients that occupy connections without sending a request.
    let ca = TlsCredentials::ca_only(stage.control.ca.certificate_pem());
    let tls = ClientTls::new(&ca, Policy { alpn: Alpn::Join, ..Policy::default() }).unwrap();
    let mut idle = Vec::new();
    Fleet::until("the first who finds no place", async || {
        let stream = TcpStream::connect(stage.control.address).await.unwrap();
        let name = ServerName::from(stage.control.address.ip());
        idle.push(TlsConnector::from(tls.current()).connect(name, stream).await.unwrap());
        (turned_away() >= 1.0).then_some(())
    })
    .await;
    let before = turned_away();
    let mut enrolling = Box::pin(stage.enrol(&token));
    tokio::select! {
        joined = &mut enrolling => panic!("there was no place: {joined:?}"),
        () = Fleet::until("that it is turned away", async || (turned_away() > before).then_some(())) => {}
    }
    drop(idle);
    assert_eq!(enrolling.await.unwrap().certificate.subject, "CN=edge-1");
    assert_eq!(stage.enrolments("join", "issued"), 1.0);
    stage.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_without_certificate_can_only_join() {
    let stage = Stage::start(&[]).await;
    let ca = TlsCredentials::ca_only(stage.control.ca.certificate_pem());
    // Without the ALPN protocol for joining, the port requires a client certificate.
    let tls = ClientTls::new(&ca, Policy::default()).unwrap();
    let dial = DialOptions::new("127.0.0.1", stage.control.address.port(), Some(tls));
    let refused = transport::dial(&dial).await.unwrap_err();
    assert!(matches!(refused, transport::Error::ClientCertificateRequired { .. }), "{refused}");
    // With it, only joining is served.
    let tls = ClientTls::new(&ca, Policy { alpn: Alpn::Join, ..Policy::default() }).unwrap();
    let channel = transport::dial(&DialOptions::new("127.0.0.1", stage.control.address.port(), Some(tls)))
        .await
        .unwrap();
    JoinClient::new(channel.clone()).authorities(AuthoritiesRequest {}).await.unwrap();
    let mut version = tiphys_proto::version::version_client::VersionClient::new(channel.clone());
    let status = version.version(tiphys_proto::version::VersionRequest {}).await.unwrap_err();
    assert_eq!(status.code(), Code::Unimplemented, "{status}");
    let mut renewal = RenewalClient::new(channel);
    let request = RenewRequest { request: CertificateRequest::new("edge-1").unwrap().der };
    assert_eq!(renewal.renew(request).await.unwrap_err().code(), Code::Unimplemented);
    stage.end().await;

    // Joining can be turned off.
    let closed = Stage::start(&["--enable-join=false"]).await;
    let token = closed.token("edge-1", DAY).await;
    let refused = closed.enrol(&token).await.unwrap_err();
    assert!(matches!(refused, join::Error::NotOffered { .. }), "{refused}");
    closed.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_registers_itself_with_cluster_secret() {
    let stage = Stage::start(&[
        "--enable-self-cluster-registration=true",
        "--self-registration-client-cert-secret=shared",
        "--self-registration-secret-labels=env=test,example.com/team=shop",
        "--resource-proxy-address=proxy.example.com:9090",
    ])
    .await;
    let shared = stage.control.ca.issue_client::<&str>("argocd", &[], clock::now(), DAY).unwrap();
    let data = [("tls.crt", &*shared.chain), ("tls.key", shared.key.expose()), ("ca.crt", &*shared.ca)];
    super::put(&stage.control.cluster, "shared", &data).await;
    // A cluster Secret that a user has created is kept.
    super::put(&stage.control.cluster, "cluster-kept", &[("server", b"https://mine")]).await;
    for name in ["edge-1", "kept"] {
        let certificate = stage.control.ca.issue_client::<&str>(name, &[], clock::now(), DAY).unwrap();
        stage.agent(stage.known_cluster(name, &certificate).await).await;
    }
    let kept = stage.secrets().get("cluster-kept").await.unwrap();
    assert_eq!(kept.data.unwrap()["server"].0, b"https://mine");
    let made = stage.secrets().get("cluster-edge-1").await.unwrap();
    assert_eq!(made.labels()["argocd-agent.argoproj-labs.io/self-registered-cluster"], "true");
    assert_eq!(made.labels()["example.com/team"], "shop");
    assert_eq!(made.annotations()["argocd.argoproj.io/skip-reconcile"], "true");
    let server = made.data.as_ref().unwrap()["server"].0.clone();
    assert_eq!(server, b"https://proxy.example.com:9090?agentName=edge-1");
    let token = token_in(&made).unwrap();

    let key = tiphys_core::security::token::Issuer::generate_key(2048).unwrap();
    super::put(&stage.control.cluster, "argocd-agent-jwt", &[("jwt.key", key.expose())]).await;
    Fleet::until("the new token", async || {
        let now = stage.secrets().get("cluster-edge-1").await.ok()?;
        let now = token_in(&now)?;
        let issuer = tiphys_core::security::token::Issuer::from_pem(&key).unwrap();
        (now != token && issuer.verify_resource_proxy(&now, clock::now()).is_ok()).then_some(())
    })
    .await;

    let next = stage.control.ca.issue_client::<&str>("argocd", &[], clock::now(), DAY).unwrap();
    let data = [("tls.crt", &*next.chain), ("tls.key", next.key.expose()), ("ca.crt", &*next.ca)];
    super::put(&stage.control.cluster, "shared", &data).await;
    Fleet::until("the new certificate", async || {
        let cluster = Cluster::read(&stage.secrets().get("cluster-edge-1").await.ok()?).ok()?;
        (cluster.tls_part("certData")? == next.chain).then_some(())
    })
    .await;
    stage.end().await;
}

fn token_in(secret: &Secret) -> Option<String> {
    Cluster::read(secret).ok()?.token().map(str::to_owned)
}
