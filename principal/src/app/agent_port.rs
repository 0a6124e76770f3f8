//! The port for agents: gRPC over HTTP/2 and, if enabled, over WebSocket and through NATS.

use std::net::SocketAddr;
use std::sync::Arc;

use tiphys_admin::site_record::Role;
use tiphys_core::process::tasks::Tasks;
use tiphys_core::security::auth_rule::AuthRule;
use tiphys_core::security::passwords::Passwords;
use tiphys_core::security::spire::TokenVerifier;
use tiphys_core::security::tls::ServerTls;
use tiphys_net::transport::websocket::{CallOptions, WebSocketServer};
use tiphys_net::transport::{
    self, CompressingServer, HandshakeFailure, KEEPALIVE, Limits, OnFailure, bus, serve_grpc,
};
use tiphys_proto::auth::authentication_server::AuthenticationServer;
use tiphys_proto::event_stream::event_stream_server::EventStreamServer;
use tiphys_proto::version::version_server::VersionServer;
use tiphys_sync::session::features;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::codec::CompressionEncoding;
use tonic::service::{Routes, RoutesBuilder};

use crate::addons::messages::service::MessageService;
use crate::app::control_plane::ControlPlane;
use crate::app::event_stream::EventStreamService;
use crate::app::site_login::{MAX_LOGIN, SiteLogin};
use crate::app::version::VersionService;
use crate::delivery::pause::service::ControlService;
use crate::fleet::admission::authenticator::Authenticator;
use crate::fleet::admission::{Admission, AdmissionConfig};
use crate::fleet::onboarding::cluster_certificates::ClusterCertificates;
use crate::fleet::onboarding::login::AuthService;
use crate::fleet::onboarding::metrics::OnboardingMetrics;
use crate::fleet::onboarding::registration::{Registration, RegistrationConfig};
use crate::fleet::onboarding::{Enrolment, EnrolmentConfig, Onboarding, OnboardingServices};
use crate::fleet::registry::AgentRegistry;
use crate::ha::standby::SharedSite;
use crate::options::Connections;
use crate::proxies::repo_server::service::ManifestService;
use crate::proxies::resource;
use crate::servers::Principal;

/// The number of HTTP/1.1 connections that may wait for the WebSocket server to take them.
pub(super) const WEBSOCKET_QUEUE: usize = 512;
/// The path of the event stream, which is the only call over WebSocket whose messages may be large.
const EVENTS: &str = "/eventstreamapi.EventStream/Subscribe";

/// Configuration of the port for agents.
pub struct AgentPort {
    pub listen: SocketAddr,
    /// The port's certificate and TLS policy, or `None` for plaintext.
    pub tls: Option<ServerTls>,
    pub connections: Connections,
    pub auth: AuthRule,
    pub admission: AdmissionConfig,
    /// Users and passwords for the authentication method `userpass`.
    pub passwords: Option<Passwords>,
    /// The verifier of agents' JWT-SVIDs, for the authentication method `spiffe-jwt`.
    pub svids: Option<TokenVerifier>,
    /// If an agent sends a client certificate, its common name must be the agent's name. An agent without one is not refused for
    /// that. With mTLS authentication, the name is always checked and this has no effect.
    pub client_cert_subject_match: bool,
    /// The settings for creating a cluster Secret when an agent logs in, or `None` if that is turned off.
    pub registration: Option<RegistrationConfig>,
    /// The settings for issuing client certificates to agents, or `None` if that is turned off.
    pub enrolment: Option<EnrolmentConfig>,
}

impl AgentPort {
    /// Returns the configuration for a free port of the loopback interface, without TLS.
    pub fn new(auth: AuthRule) -> Self {
        Self {
            listen: ([127, 0, 0, 1], 0).into(),
            tls: None,
            connections: Connections::default(),
            auth,
            admission: AdmissionConfig::default(),
            passwords: None,
            svids: None,
            client_cert_subject_match: false,
            registration: None,
            enrolment: None,
        }
    }

    /// `registry` is `None` on a standby.
    pub(super) fn admission(&self, registry: Option<&Arc<AgentRegistry>>) -> Arc<Admission> {
        Arc::new(Admission {
            config: self.admission.clone(),
            passwords: self.passwords.clone(),
            registry: registry.cloned(),
        })
    }

    /// Takes the settings for registration and enrolment out of this configuration, and returns the component that
    /// they describe, with its services for [`Self::serve`].
    pub(crate) fn take_onboarding(
        &mut self,
        principal: &Principal,
        registry: Arc<AgentRegistry>,
        cluster_certificates: ClusterCertificates,
        metrics: OnboardingMetrics,
        tasks: Tasks,
    ) -> (Onboarding, OnboardingServices) {
        let registration = self.registration.take().map(|config| {
            Arc::new(Registration {
                issuer: principal.issuer.clone(),
                config,
                clusters: registry.clusters().clone(),
            })
        });
        let admission = self.admission(Some(&registry));
        let clusters = registry.clusters().clone();
        let enrolment = self.enrolment.take().map(|config| {
            let namespace = principal.namespace.clone();
            Enrolment::new(
                config,
                self.auth.clone(),
                admission,
                metrics,
                registration.clone(),
                registry,
                namespace,
            )
        });
        Onboarding::new(registration, enrolment, cluster_certificates, clusters, tasks)
    }

    /// Serves agents until `cancel`, and then lets open streams end.
    ///
    /// All gRPC services are served over HTTP/2 and, if enabled, through NATS and over WebSocket. Agents that join, and
    /// have no certificate yet, are passed to the enrolment server instead.
    pub(crate) async fn serve(
        self,
        listener: TcpListener,
        control_plane: Arc<ControlPlane>,
        principal: Arc<Principal>,
        site: Option<SharedSite>,
        onboarding: OnboardingServices,
        cancel: CancellationToken,
    ) {
        let metrics = &principal.metrics;
        let stop = &principal.stop;
        let limit = control_plane.max_message_size;
        let tasks = control_plane.tasks.clone();
        let admission = self.admission(Some(&control_plane.registry));
        let reviewing = Arc::clone(&admission).keep_reviewing(
            Arc::clone(&principal.agents),
            self.tls.clone(),
            self.auth.clone(),
        );
        let stopped = stop.clone();
        tasks.spawn(async move {
            stopped.run_until_cancelled(reviewing).await;
        });
        let authenticator = Authenticator {
            admission,
            issuer: principal.issuer.clone(),
            rule: self.auth,
            match_subject: self.client_cert_subject_match,
            refusals: metrics.authentication_failures.clone(),
        };
        let login = AuthService {
            authenticator: authenticator.clone(),
            passwords: self.passwords,
            svids: self.svids,
            namespace: principal.namespace.clone(),
            agents: Arc::clone(&principal.agents),
            registration: onboarding.registration,
        };
        let mut routes = services(login, control_plane, &principal, site, &tasks);

        let failures = metrics.handshake_failures.clone();
        let on_failure: OnFailure = Arc::new(move |failure: &HandshakeFailure| {
            failures.with_label_values(&[failure.error.reason()]).inc();
        });
        let limits = Limits {
            on_failure: Some(Arc::clone(&on_failure)),
            min_ping_interval: self.connections.min_ping_interval,
            ..Limits::default()
        };
        let mut incoming = transport::listen(listener, self.tls, limits);
        if let Some(broker) = self.connections.bus {
            let is_listening = metrics.broker_up.with_label_values(&["nats"]);
            incoming = incoming.with_bus(bus::Listener::start(broker, is_listening));
        }

        if let Some(renewal) = onboarding.renewal {
            routes.add_service(renewal);
        }
        if let Some(joining) = onboarding.joining {
            incoming = incoming.with_enrolments(joining);
        }

        let routes = routes.routes();
        if self.connections.websocket {
            let (sender, connections) = mpsc::channel(WEBSOCKET_QUEUE);
            incoming = incoming.with_websockets(sender);
            let calls = CallOptions {
                routes: routes.clone(),
                largest: vec![(EVENTS, limit)],
                keepalive: Some(KEEPALIVE),
                on_failure: Some(on_failure),
            };
            let websockets = WebSocketServer::new(calls, tasks.clone(), stop.clone());
            tasks.spawn(websockets.serve(connections));
        }
        serve_grpc(incoming, routes, &cancel).await;
    }
}

/// Returns the gRPC services for agents: version, pauses, event stream, manifests, messages, login, and those of the resource
/// proxy. They authenticate requests as `login` does, except for the event stream's ping.
fn services(
    login: AuthService,
    control_plane: Arc<ControlPlane>,
    principal: &Principal,
    site: Option<SharedSite>,
    tasks: &Tasks,
) -> RoutesBuilder {
    let authenticator = login.authenticator.clone();
    let limit = control_plane.max_message_size;
    let version = VersionService {
        authenticator: authenticator.clone(),
        version: format!("tiphys-{}", env!("CARGO_PKG_VERSION")),
    };
    let control = ControlService::server(&authenticator, &control_plane.pauses);
    let manifests = control_plane
        .components
        .get()
        .map(|repo_server| ManifestService::server(&authenticator, repo_server));
    let messages = control_plane.components.get().map(|relay| MessageService::server(&authenticator, relay));
    let events = EventStreamService {
        authenticator: authenticator.clone(),
        control_plane,
        features: principal.features.clone(),
        site: site.clone(),
        registration: login.registration.clone(),
    };
    let events = EventStreamServer::new(events)
        .max_decoding_message_size(limit)
        .max_encoding_message_size(limit)
        .accept_compressed(CompressionEncoding::Gzip);
    // Only Tiphys agents name their features.
    let events = CompressingServer::new(events, features::METADATA_KEY);

    let mut routes = Routes::builder();
    routes.add_service(VersionServer::new(version)).add_service(control).add_service(events);
    if let Some(manifests) = manifests {
        routes.add_service(manifests);
    }
    if let Some(messages) = messages {
        routes.add_service(messages);
    }
    if let Some(site) = site {
        SiteLogin { login, site, role: Role::Active }.add_to(&mut routes, &principal.stop);
    } else {
        routes.add_service(AuthenticationServer::new(login).max_decoding_message_size(MAX_LOGIN));
    }
    resource::add_services(&mut routes, &authenticator, &principal.agents, tasks);
    routes
}
