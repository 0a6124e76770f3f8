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
use tiphys_net::transport::{self, HandshakeFailure, KEEPALIVE, Limits, OnFailure, bus, serve_grpc};
use tiphys_proto::auth::authentication_server::AuthenticationServer;
use tiphys_proto::event_stream::event_stream_server::EventStreamServer;
use tiphys_proto::version::version_server::VersionServer;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::codec::CompressionEncoding;
use tonic::service::Routes;

use crate::agents::authenticator::Authenticator;
use crate::app::control_plane::ControlPlane;
use crate::app::event_stream::EventStreamService;
use crate::app::site_login::{MAX_LOGIN, SiteLogin};
use crate::app::version::VersionService;
use crate::onboarding::cluster_certificates::ClusterCertificates;
use crate::onboarding::login::AuthService;
use crate::onboarding::registration::{Registration, RegistrationConfig};
use crate::onboarding::{Enrolment, EnrolmentConfig};
use crate::options::Connections;
use crate::pause::service::ControlService;
use crate::repo_server::service::ManifestService;
use crate::resource_proxy;
use crate::servers::Principal;

/// HTTP/1.1 connections that may wait to be served.
pub(super) const WEBSOCKET_QUEUE: usize = 512;
/// The only call whose messages may be long.
const EVENTS: &str = "/eventstreamapi.EventStream/Subscribe";

/// Configuration of the port for agents.
pub struct AgentPort {
    pub listen: SocketAddr,
    /// `None`: plaintext.
    pub tls: Option<ServerTls>,
    pub connections: Connections,
    pub auth: AuthRule,
    /// Users and passwords for the authentication method `userpass`.
    pub passwords: Option<Passwords>,
    /// For the authentication method `spiffe-jwt`.
    pub svids: Option<TokenVerifier>,
    /// A client certificate's common name must be the agent's name, with every authentication method.
    pub client_cert_subject_match: bool,
    /// Creates cluster Secrets for agents that log in. `None`: turned off.
    pub registration: Option<RegistrationConfig>,
    /// Issues client certificates to agents. `None`: turned off.
    pub enrolment: Option<EnrolmentConfig>,
}

impl AgentPort {
    /// A free port of the loopback interface, without TLS.
    pub fn new(auth: AuthRule) -> Self {
        Self {
            listen: ([127, 0, 0, 1], 0).into(),
            tls: None,
            connections: Connections::default(),
            auth,
            passwords: None,
            svids: None,
            client_cert_subject_match: false,
            registration: None,
            enrolment: None,
        }
    }

    /// Serves agents until `cancel`, and lets open streams end then.
    pub(crate) async fn serve(
        self,
        listener: TcpListener,
        control_plane: Arc<ControlPlane>,
        principal: Arc<Principal>,
        cluster_certificates: ClusterCertificates,
        tasks: Tasks,
        cancel: CancellationToken,
    ) {
        let (metrics, stop) = (&principal.metrics, &principal.stop);
        let limit = control_plane.max_message_size;
        let authenticator = Authenticator {
            issuer: principal.issuer.clone(),
            rule: self.auth,
            match_subject: self.client_cert_subject_match,
            refusals: metrics.authentication_failures.clone(),
        };
        let registration = self.registration.map(|config| {
            let registration = Arc::new(Registration { issuer: principal.issuer.clone(), config });
            tasks.spawn(Arc::clone(&registration).renew_on_change(stop.clone()));
            registration
        });
        let login = AuthService {
            authenticator: authenticator.clone(),
            passwords: self.passwords,
            svids: self.svids,
            namespace: principal.namespace.clone(),
            agents: Arc::clone(&principal.agents),
            registration: registration.clone(),
        };
        let version = VersionService {
            authenticator: authenticator.clone(),
            version: format!("tiphys-{}", env!("CARGO_PKG_VERSION")),
        };
        let control = ControlService::server(&authenticator, &control_plane.pauses);
        let manifests = control_plane.components.get().map(|it| ManifestService::server(&authenticator, it));
        let events = EventStreamService {
            authenticator: authenticator.clone(),
            control_plane,
            features: principal.features.clone(),
            site: principal.site.clone(),
            registration,
        };
        let mut routes = Routes::builder();
        routes.add_service(VersionServer::new(version)).add_service(control).add_service(
            EventStreamServer::new(events)
                .max_decoding_message_size(limit)
                .max_encoding_message_size(limit)
                .accept_compressed(CompressionEncoding::Gzip),
        );
        if let Some(manifests) = manifests {
            routes.add_service(manifests);
        }
        match principal.site.clone() {
            Some(site) => SiteLogin { login, site, role: Role::Active }.add_to(&mut routes, stop),
            None => {
                _ = routes.add_service(AuthenticationServer::new(login).max_decoding_message_size(MAX_LOGIN))
            }
        }
        resource_proxy::add_services(&mut routes, &authenticator, &principal.agents, &tasks);

        let failures = metrics.handshake_failures.clone();
        let on_failure: OnFailure = Arc::new(move |failure: &HandshakeFailure| {
            failures.with_label_values(&[failure.error.reason()]).inc();
        });
        let limits = Limits {
            on_failure: Some(Arc::clone(&on_failure)),
            min_ping_interval: self.connections.min_ping_interval,
            ..Limits::default()
        };
        let blocklist = self.tls.as_ref().map(|tls| tls.blocklist().clone()).unwrap_or_default();
        let mut incoming = transport::listen(listener, self.tls, limits);
        if let Some(broker) = self.connections.bus {
            let is_listening = metrics.broker_up.with_label_values(&["nats"]);
            incoming = incoming.with_bus(bus::Listener::start(broker, is_listening));
        }
        let mut authority = None;
        if let Some(config) = self.enrolment {
            let enrolment = Enrolment::new(config, &authenticator, blocklist, metrics);
            authority = Some(enrolment.authority());
            routes.add_service(enrolment.renewal());
            let (sender, connections) = mpsc::channel(enrolment.max_waiting());
            incoming = incoming.with_enrolments(sender);
            tasks.spawn(enrolment.serve(connections, stop.clone()));
        }
        tasks.spawn(cluster_certificates.run(authority, stop.clone()));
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
