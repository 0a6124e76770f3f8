//! The event stream service: opens a session per agent, which the pump runs.

use std::sync::Arc;

use futures::{Stream, StreamExt as _};
use tiphys_core::process::clock;
use tiphys_model::cluster_claims::{self, ClusterClaims};
use tiphys_net::transport::Peer;
use tiphys_proto::event_stream::event_stream_server::EventStream;
use tiphys_proto::event_stream::{Event, PingRequest, PongReply, PushSummary};
use tiphys_sync::session::features::{Features, METADATA_KEY, NAMESPACE_KEY};
use tiphys_sync::session::other_site;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Request, Response, Status, Streaming};

use crate::app::control_plane::ControlPlane;
use crate::app::site_login::refusal;
use crate::fleet::admission::authenticator::Authenticator;
use crate::fleet::onboarding::registration::Registration;
use crate::fleet::sessions::Login;
use crate::ha::standby::SharedSite;

pub(crate) struct EventStreamService {
    pub(crate) authenticator: Authenticator,
    pub(crate) control_plane: Arc<ControlPlane>,
    /// The protocol features that this principal offers.
    pub(crate) features: Features,
    /// This control plane's role in failover, or `None` if it has no second site.
    pub(crate) site: Option<SharedSite>,
    /// Creates a cluster Secret for each agent that logs in. It is `None` if that is turned off.
    pub(crate) registration: Option<Arc<Registration>>,
}

impl EventStreamService {
    /// Reads the agent's description of its cluster from the request, or returns `None` if it sends none that can be parsed.
    /// If the cluster has copies from either of two failover sites, the result names no control plane.
    fn read_claims(&self, metadata: &MetadataMap) -> Option<ClusterClaims> {
        let text = metadata.get(cluster_claims::METADATA_KEY)?.to_str().ok()?;
        let mut claims = ClusterClaims::parse(text)?;
        // `MismatchCheck` refuses a cluster that has copies from another control plane. With two sites, it may have copies
        // from either of them, so the list is cleared if it names one of the two.
        if let Some(site) = &self.site
            && site.control_planes().iter().any(|uid| claims.control_planes.contains_key(uid))
        {
            claims.control_planes.clear();
        }
        Some(claims)
    }

    /// Adds the features that both sides have, and the principal's namespace, to the metadata of the response.
    fn describe_features(&self, features: &Features, metadata: &mut MetadataMap) {
        let Ok(features) = MetadataValue::try_from(features.to_metadata()) else { return };
        metadata.insert(METADATA_KEY, features);
        if let Ok(namespace) = MetadataValue::try_from(&self.control_plane.inventory.mapping().namespace) {
            metadata.insert(NAMESPACE_KEY, namespace);
        }
    }

    /// If there is a second site, adds this site's signed term and the other site's address to the metadata of the
    /// response.
    fn describe_sites(&self, metadata: &mut MetadataMap) {
        let Some(site) = &self.site else { return };
        let entries =
            [(other_site::TERM_KEY, site.signed_term()), (other_site::ADDRESS_KEY, site.other_address())];
        for (key, value) in entries {
            if let Ok(value) = MetadataValue::try_from(value) {
                metadata.insert(key, value);
            }
        }
    }
}

/// Returns the error that tells an agent's process that another process has taken its place. Only Tiphys agents can get
/// it, because only they identify their process.
fn replaced() -> Status {
    Status::already_exists("another replica of this agent is connected")
}

#[tonic::async_trait]
impl EventStream for EventStreamService {
    type SubscribeStream = std::pin::Pin<Box<dyn Stream<Item = Result<Event, Status>> + Send>>;

    /// Opens an agent's event stream.
    ///
    /// The agent is refused if this site is on standby, the agent is being moved to another principal, another process
    /// of the agent has taken its place, this principal cannot catch up with the changes that the agent knows, or
    /// it does not fit this control plane.
    async fn subscribe(
        &self,
        request: Request<Streaming<Event>>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        let subject = self.authenticator.identify(&request)?;
        if let Some(site) = &self.site
            && !site.serves(request.metadata()).await
        {
            return Err(refusal(&site.other_address()));
        }

        let offered = request.metadata().get(METADATA_KEY).and_then(|value| value.to_str().ok());
        let features = offered.map(|offered| Features::parse(offered).intersection(&self.features));
        let is_tiphys = offered.is_some();
        // With most other codes, a refused argocd-agent considers itself connected until it restarts.
        let refuse =
            |code, message: String| Status::new(if is_tiphys { code } else { Code::Unavailable }, message);
        if self.control_plane.must_move(&subject.agent) {
            let message = "this agent moves to another principal";
            return Err(refuse(Code::Aborted, message.to_owned()));
        }

        let claims = self.read_claims(request.metadata());
        let instance = claims.as_ref().and_then(|claims| claims.instance.clone());
        let agents = Arc::clone(&self.control_plane.agents);
        if claims.as_ref().is_some_and(|claims| claims.is_replaced)
            && let Some(instance) = &instance
        {
            // A process whose cluster has lost the agent's name is no replica that waits for its turn.
            self.control_plane
                .check_cluster(&subject, claims.as_ref())
                .map_err(|mismatch| refuse(Code::FailedPrecondition, mismatch.to_string()))?;
            if agents.must_wait(&subject.agent, instance, clock::now()) {
                return Err(replaced());
            }
        }
        let peer = request.extensions().get::<Peer>().cloned().unwrap_or_default();
        // An agent that claims a version has reused its token and skipped the login, so the login's work is done here.
        if let Some(version) = claims.as_ref().and_then(|claims| claims.version.as_deref()) {
            if let Some(registration) = &self.registration {
                registration.admit(&subject.agent, &self.authenticator).await?;
            }
            self.control_plane.agents.record_login(&subject.agent, Login::new(version, &peer));
        }

        self.control_plane.catch_up(&subject, claims.as_ref()).await?;
        let registry = &self.control_plane.registry;
        let cluster = claims.as_ref().and_then(|claims| claims.cluster.as_deref());
        let is_successor =
            cluster.is_some_and(|cluster| registry.entry(&subject.agent).is_replaced_by(cluster));
        let mut messages = self
            .control_plane
            .connect(&subject, features.clone(), claims.as_ref(), request.into_inner())
            .map_err(|mismatch| refuse(Code::FailedPrecondition, mismatch.to_string()))?;
        if is_successor && let Some(certificate) = &peer.certificate {
            registry.revoke_predecessors(&subject.agent, certificate);
        }

        let events =
            futures::stream::poll_fn(move |context| messages.poll_recv(context).map(|next| next.map(Ok)));
        // If the session ends because another process of the agent has connected, the stream ends with an error that
        // says so.
        let final_error = futures::stream::once(async move {
            let is_replaced = instance.is_some_and(|instance| agents.is_replaced(&subject.agent, &instance));
            is_replaced.then(|| Err(replaced()))
        });
        let stream = events.chain(final_error.filter_map(std::future::ready));

        let mut response = Response::new(Box::pin(stream) as Self::SubscribeStream);
        if let Some(features) = &features {
            self.describe_features(features, response.metadata_mut());
        }
        self.describe_sites(response.metadata_mut());
        Ok(response)
    }

    async fn push(&self, request: Request<Streaming<Event>>) -> Result<Response<PushSummary>, Status> {
        self.authenticator.identify(&request)?;
        Err(Status::unimplemented("Push is not supported: send events on Subscribe"))
    }

    /// Answers the ping with which agents check that the principal does not hang. It needs no authentication, because
    /// an agent's token may have expired since it subscribed.
    async fn ping(&self, _: Request<PingRequest>) -> Result<Response<PongReply>, Status> {
        Ok(Response::new(PongReply {}))
    }
}
