//! Measures how fast clusters join. Each one makes its key, joins with its own token and gets its own certificate.
//!
//! The principal, the control plane and all joining clusters share this process and its processors. Keys are made and
//! connections opened as in `tiphys join`, over TLS on loopback.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::ensure;
use clap::Args;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, PostParams};
use tiphys_admin::join_secret;
use tiphys_core::process::clock;
use tiphys_core::security::join_token::JoinToken;
use tiphys_core::security::tls::Policy;
use tiphys_kube::credentials::{FileOrSecret, Reader};
use tiphys_kube::event_recorder::EventRecorder;
use tiphys_model::AgentName;
use tiphys_principal::{Config, EnrolmentConfig};
use tiphys_test::installation::secrets::AUTHORITIES;
use tiphys_test::installation::{Builder, Cluster, DAY, Principal, create_namespace};
use tiphys_test::program;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

const NAMESPACE: &str = "argocd";

/// Measures how fast clusters join
#[derive(Args)]
pub(crate) struct Options {
    /// Number of clusters that join
    #[arg(long, default_value_t = 1000)]
    agents: usize,
    /// Number of clusters that join at the same time
    #[arg(long, default_value_t = 1000)]
    at_once: usize,
    /// Fail if joining takes longer than this number of seconds
    #[arg(long, default_value_t = 60)]
    seconds: u64,
}

pub(crate) fn main(options: Options) -> ExitCode {
    program::run(options, measure)
}

async fn measure(options: Options) -> anyhow::Result<()> {
    ensure!((1..=100_000).contains(&options.agents) && options.at_once > 0, "between 1 and 100000 agents");
    let (builder, client) = (Builder::new(NAMESPACE)?, Cluster::embedded().client());
    create_namespace(&client, NAMESPACE).await?;
    builder.store_ca(&client).await?;
    let secrets: Api<Secret> = Api::namespaced(client.clone(), NAMESPACE);
    let principal = Principal::start(config(&builder, client)?, CancellationToken::new()).await?;
    let port = principal.address.port();
    principal.handle.ready().await;

    let (mut tokens, mut entries) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
    for index in 0..options.agents {
        let agent = AgentName::new(format!("agent-{index}"))?;
        let token = JoinToken::generate(agent, builder.ca.certificate_pem().as_bytes())?;
        let entry = (token.id.clone(), join_secret::entry(&token, clock::now() + DAY));
        entries.entry(join_secret::name(&token.id)).or_default().push(entry);
        tokens.push(token);
    }
    for (name, entries) in entries {
        secrets.create(&PostParams::default(), &join_secret::to_secret(name, entries)).await?;
    }
    let began = Instant::now();
    let slots = Arc::new(Semaphore::new(options.at_once));
    let mut joining = tokio::task::JoinSet::new();
    for token in tokens {
        let slots = Arc::clone(&slots);
        joining.spawn(async move {
            let _slot = slots.acquire_owned().await?;
            let joined =
                tiphys_agent::fleet::onboarding::join::enrol("127.0.0.1", port, None, &token).await?;
            anyhow::Ok(joined.certificate.fingerprint)
        });
    }
    let mut certificates = BTreeSet::new();
    while let Some(joined) = joining.join_next().await {
        certificates.insert(joined??);
    }
    let took = began.elapsed();
    ensure!(certificates.len() == options.agents, "some certificates are the same");
    println!(
        "{} agents joined in {:.1} s, {:.0} a second, each with a key and a certificate of its own",
        options.agents,
        took.as_secs_f64(),
        options.agents as f64 / took.as_secs_f64()
    );
    principal.task.stop().await?;
    ensure!(took <= Duration::from_secs(options.seconds), "it took longer than {} s", options.seconds);
    Ok(())
}

fn config(builder: &Builder, client: kube::Client) -> anyhow::Result<Config> {
    let mut config = builder.principal_config(client.clone())?;
    config.agents.tls = Some(builder.server_tls(Policy { enrolment: true, ..Policy::mutual() })?);
    config.agents.enrolment = Some(EnrolmentConfig {
        reader: Reader::new(client, NAMESPACE, EventRecorder::default(), &config.control_plane.registry)?,
        ca_secret: AUTHORITIES.to_owned(),
        ca_certificates: FileOrSecret::Secret { name: AUTHORITIES.to_owned(), keys: &["tls.crt"] },
        lifetime: DAY / 2,
        proxy: Some("argocd-agent-resource-proxy:9090".to_owned()),
        max_connections: EnrolmentConfig::DEFAULT_MAX_CONNECTIONS,
    });
    Ok(config)
}
