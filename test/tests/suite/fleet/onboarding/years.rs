//! An installation runs for years in accelerated time, and no user touches it.
//!
//! The principal and the agent's renewal run all the time, on the test's only thread, and connect with real TLS. The wall clock of
//! that thread jumps by a week at a time. Then tokio's clock is advanced until their timers have noticed the jump.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::Client;
use kube::api::{Api, Patch, PatchParams};
use prometheus::Registry;
use serde_json::json;
use tiphys_admin::join_secret;
use tiphys_agent::app::machine;
use tiphys_agent::fleet::onboarding::join::{self, SecretStore};
use tiphys_core::process::backoff::Schedule;
use tiphys_core::process::clock;
use tiphys_core::process::options::{HostPort, KeyPair, Roots};
use tiphys_core::security::join_token::JoinToken;
use tiphys_core::security::pki::{Ca, Certificate, CertificateRequest};
use tiphys_core::security::tls::{ClientTls, Policy, TlsCredentials};
use tiphys_core::security::token::Issuer;
use tiphys_kube::cluster_secret::Cluster;
use tiphys_model::AgentName;
use tiphys_model::argocd::label;
use tiphys_net::transport::{self, DialOptions};
use tiphys_proto::join::RenewExpiredRequest;
use tiphys_proto::join::join_client::JoinClient;
use tiphys_test::installation::secrets::{
    AGENT_TLS, AUTHORITIES, PRINCIPAL_TLS, PROXY_TLS, TOKEN_KEY, put, put_pair, read,
};
use tiphys_test::installation::{DAY, PRINCIPAL_OPTIONS, Principal, Servers, figure};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::NAMESPACE;

const AGENT: &str = "shop-17";
const CLUSTER_SECRET: &str = "cluster-shop-17";
const FIVE_YEARS_IN_WEEKS: u32 = 261;
/// No timer of a renewal sleeps for longer than this.
const LONGEST_SLEEP: Duration = Duration::from_secs(3601);

/// The CA that signs: the root itself, or an intermediate CA that is renewed as cert-manager does by default.
#[derive(Clone, Copy)]
enum Signer {
    Root,
    Intermediate,
}

/// The part of an agent that loads and renews its certificate. It is started like that of a machine, which needs no kubeconfig.
struct RunningAgent {
    dial: DialOptions,
    figures: Registry,
    stop: CancellationToken,
}

struct World {
    /// The time to which the wall clock has last jumped.
    today: Timestamp,
    root: Ca,
    intermediate: Option<Ca>,
    control: Client,
    edge: Client,
    principal: Principal,
    /// The agent, or `None` while its cluster is off.
    agent: Option<RunningAgent>,
}

/// Advances tokio's clock. It runs by itself in between, because a paused one would skip ahead while sockets are waited for.
async fn advance(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

/// Waits until `is_so`, while tokio's clock runs fast, and now and then passes the longest sleep.
async fn fast_until(what: &str, mut is_so: impl AsyncFnMut() -> bool) {
    for turn in 0..20_000 {
        if is_so().await {
            return;
        }
        advance(if turn % 500 == 0 { LONGEST_SLEEP } else { Duration::from_millis(200) }).await;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    panic!("it never came: {what}, at {}", clock::now());
}

/// Writes the CA that signs into its Secret, with the root in `ca.crt`.
async fn store_ca(control: &Client, signer: &Ca, root: &Ca) {
    let entries = [
        ("tls.crt", signer.certificate_pem().as_bytes()),
        ("tls.key", signer.key_pem().expose()),
        ("ca.crt", root.certificate_pem().as_bytes()),
    ];
    put(control, AUTHORITIES, &entries).await.unwrap();
}

/// Returns true if the alert about expiring certificates would fire for a process with these metrics.
fn has_alert(figures: &Registry, now: Timestamp) -> bool {
    let families = figures.gather();
    let due_times =
        families.iter().find(|family| family.name() == "tiphys_certificate_due_timestamp_seconds");
    due_times
        .unwrap()
        .get_metric()
        .iter()
        .any(|sample| sample.get_gauge().get_value() < now.as_second() as f64)
}

impl World {
    /// Starts a principal, and lets a cluster join it.
    async fn start(signer: Signer) -> Self {
        let today = clock::now();
        let stop = CancellationToken::new();
        let folder = tempfile::tempdir().unwrap();
        let control_plane = Servers::Embedded.next(folder.path(), "control", &stop).await.unwrap();
        let control = control_plane.client();
        let edge = Servers::Embedded.next(folder.path(), AGENT, &stop).await.unwrap().client();

        let root = Ca::generate("root", today, 3650 * DAY).unwrap();
        let intermediate = match signer {
            Signer::Root => None,
            Signer::Intermediate => Some(root.issue_intermediate("signer", today, 90 * DAY).unwrap()),
        };
        let ca = intermediate.as_ref().unwrap_or(&root);
        store_ca(&control, ca, &root).await;
        for name in [PRINCIPAL_TLS, PROXY_TLS] {
            let lifetime = ca.limit_lifetime(today, 180 * DAY).unwrap();
            put_pair(&control, name, &ca.issue_server(&["127.0.0.1"], today, lifetime).unwrap())
                .await
                .unwrap();
        }
        put(&control, TOKEN_KEY, &[("tls.key", Issuer::generate_key(2048).unwrap().expose())]).await.unwrap();

        let bundle = [root.certificate_pem(), ca.certificate_pem()].concat();
        let token = JoinToken::generate(AgentName::new(AGENT).unwrap(), bundle.as_bytes()).unwrap();
        let entry = join_secret::entry(&token, today + DAY);
        put(&control, &join_secret::name(&token.id), &[(&token.id, &entry.0)]).await.unwrap();

        let named = control_plane.named();
        let line = [&named.each_ref().map(String::as_str)[..], &PRINCIPAL_OPTIONS].concat();
        let config = Principal::configure_with(&line, control.clone(), &stop).await.unwrap();
        let principal = Principal::start(config, stop).await.unwrap();
        principal.handle.ready().await;

        let mut world = Self { today, root, intermediate, control, edge, principal, agent: None };
        let joined = join::enrol("127.0.0.1", world.principal.address.port(), None, &token).await.unwrap();
        SecretStore::new(world.edge.clone(), machine::NAMESPACE, false).save(&joined.material).await.unwrap();
        world.start_agent().await;
        world
    }

    async fn start_agent(&mut self) {
        let settings = machine::Settings {
            server: HostPort { host: "127.0.0.1".to_owned(), port: self.principal.address.port() },
            bus: None,
            roots: Roots::Secret(AUTHORITIES.to_owned()),
            identity: KeyPair::Secret(AGENT_TLS.to_owned()),
            runner: "unused".into(),
            backoff: Schedule::default(),
            heartbeat: DAY,
        };
        let figures = Registry::new();
        let stop = CancellationToken::new();
        let (_, problem) = watch::channel(None);
        let (_, link) =
            machine::prepare(&settings, self.edge.clone(), problem, figures.clone(), &stop).await.unwrap();
        self.agent = Some(RunningAgent { dial: link.dial, figures, stop });
    }

    async fn renew_intermediate(&mut self) {
        let renewed = self.root.issue_intermediate("signer", self.today, 90 * DAY).unwrap();
        store_ca(&self.control, &renewed, &self.root).await;
        self.intermediate = Some(renewed);
    }

    fn secrets(&self) -> Api<Secret> {
        Api::namespaced(self.control.clone(), NAMESPACE)
    }

    /// Returns the credentials with which Argo CD reaches the resource proxy.
    async fn of_argo_cd(&self) -> TlsCredentials {
        let cluster = Cluster::read(&self.secrets().get(CLUSTER_SECRET).await.unwrap()).unwrap();
        let part = |field| cluster.tls_part(field).unwrap();
        TlsCredentials::new(part("certData"), part("keyData"), part("caData"))
    }

    /// Connects once as Argo CD, and once as the agent if that runs. The first refusal fails the test.
    async fn assert_accepted(&self) {
        let today = self.today;
        let credentials = self.of_argo_cd().await;
        // Unlike rustls, Argo CD also checks the dates of the root.
        credentials.check_validity(today).unwrap();
        let tls = ClientTls::new(&credentials, Policy::default()).unwrap();
        let proxy = DialOptions::new("127.0.0.1", self.principal.proxy.unwrap().port(), Some(tls));
        transport::dial(&proxy).await.unwrap_or_else(|error| panic!("Argo CD at {today}: {error}"));
        if let Some(agent) = &self.agent {
            transport::dial(&agent.dial)
                .await
                .unwrap_or_else(|error| panic!("the agent at {today}: {error}"));
        }
    }

    /// Returns true if no certificate is due for renewal, each is in use, and no alert would fire.
    async fn is_settled(&self) -> bool {
        let of_port = async |secret: &str| {
            Certificate::from_pem(&read(&self.control, secret, "tls.crt").await.unwrap()).unwrap()
        };
        let stored = [
            ("server", of_port(PRINCIPAL_TLS).await),
            ("resource-proxy", of_port(PROXY_TLS).await),
            ("cluster-secrets", self.of_argo_cd().await.leaf().unwrap().unwrap()),
        ];
        let figures = &self.principal.figures;
        for (name, certificate) in stored {
            let in_use =
                figure(figures, "tiphys_certificate_expiry_timestamp_seconds", &[("certificate", name)]);
            if certificate.renew_at() <= self.today || in_use != certificate.not_after.as_second() as f64 {
                return false;
            }
        }
        if let Some(agent) = &self.agent {
            let loaded = agent.dial.tls.as_ref().unwrap().certificate();
            let renew_at = loaded.borrow().as_ref().unwrap().renew_at();
            if renew_at <= self.today || has_alert(&agent.figures, self.today) {
                return false;
            }
        }
        !has_alert(figures, self.today)
    }

    /// Lets weeks pass. A week is shorter than the last third of any certificate here, in which it must be renewed.
    async fn pass(&mut self, weeks: u32) {
        for _ in 0..weeks {
            self.today += 7 * DAY;
            clock::simulate(self.today);
            self.assert_accepted().await;
            if self.intermediate.as_ref().is_some_and(|ca| ca.certificate().renew_at() <= self.today) {
                self.renew_intermediate().await;
            }
            fast_until("all renewals", async || self.is_settled().await).await;
        }
    }

    fn late_renewals(&self, outcome: &str) -> f64 {
        let labels = [("kind", "expired"), ("outcome", outcome)];
        figure(&self.principal.figures, "tiphys_principal_enrolments_total", &labels)
    }

    async fn allow_late_renewal(&self, duration: &str) {
        let labels = Patch::Merge(json!({"metadata": {"labels": {label::RENEW_EXPIRED_FOR: duration}}}));
        self.secrets().patch(CLUSTER_SECRET, &PatchParams::default(), &labels).await.unwrap();
    }
}

#[tokio::test]
async fn five_years_with_own_ca_refuse_nobody() {
    let mut world = World::start(Signer::Root).await;
    world.pass(FIVE_YEARS_IN_WEEKS).await;
}

#[tokio::test]
async fn five_years_with_renewed_intermediate_refuse_nobody() {
    let mut world = World::start(Signer::Intermediate).await;
    world.pass(FIVE_YEARS_IN_WEEKS).await;
}

#[tokio::test]
async fn label_added_after_due_time_starts_renewal() {
    let mut world = World::start(Signer::Root).await;
    let there: Api<Secret> = Api::namespaced(world.edge.clone(), machine::NAMESPACE);
    let set_label = async |value: &str| {
        let labels = Patch::Merge(json!({"metadata": {"labels": {label::RENEW: value}}}));
        there.patch(AGENT_TLS, &PatchParams::default(), &labels).await.unwrap();
    };
    set_label("false").await;
    world.today += 70 * DAY;
    clock::simulate(world.today);
    let renewals =
        || figure(&world.principal.figures, "tiphys_principal_enrolments_total", &[("kind", "cluster")]);
    fast_until("the renewal for Argo CD, which is due with the agent's", async || renewals() > 0.0).await;
    assert!(!world.is_settled().await);
    set_label("true").await;
    fast_until("the agent's renewal", async || world.is_settled().await).await;
}

#[tokio::test]
async fn cluster_off_past_expiry_returns_only_if_allowed() {
    let mut world = World::start(Signer::Intermediate).await;
    world.agent.take().unwrap().stop.cancel();
    world.pass(20).await;
    world.start_agent().await;
    fast_until("the refusal", async || world.late_renewals("not-allowed") > 0.0).await;

    // The certificate has expired 50 days ago.
    world.allow_late_renewal("720h").await;
    let refusals = world.late_renewals("not-allowed");
    fast_until("two further refusals", async || world.late_renewals("not-allowed") > refusals + 1.0).await;
    let dial = world.agent.as_ref().unwrap().dial.clone();
    assert!(transport::dial(&dial).await.is_err(), "TLS accepts the expired certificate");

    let there: Api<Secret> = Api::namespaced(world.edge.clone(), machine::NAMESPACE);
    let expired = there.get(AGENT_TLS).await.unwrap().data.unwrap().remove("tls.crt").unwrap().0;
    world.allow_late_renewal("8760h").await;
    fast_until("the renewal", async || world.is_settled().await).await;
    world.pass(20).await;

    // A copy of the certificate is useless without its key.
    let joining = DialOptions { tls: dial.tls.as_ref().map(ClientTls::for_enrolment), ..dial.clone() };
    let mut client = JoinClient::new(transport::dial(&joining).await.unwrap());
    let certificate = String::from_utf8(expired).unwrap();
    let request = CertificateRequest::new(AGENT).unwrap().der;
    client.renew_expired(RenewExpiredRequest { certificate, request }).await.unwrap_err();
    assert_eq!(world.late_renewals("other-key"), 1.0);
}
