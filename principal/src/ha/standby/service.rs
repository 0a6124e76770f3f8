//! The gRPC service at which the other site asks for the status of this one, and reads from its API server.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;

use futures::{Stream, StreamExt as _};
use http::header::ACCEPT;
use http::{Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::service::service_fn;
use tiphys_admin::site_record::{OtherSite, Role};
use tiphys_core::body::{self, Body};
use tiphys_core::process::{clock, tasks};
use tiphys_core::security::pki::Purpose;
use tiphys_core::security::token::PrincipalToken;
use tiphys_net::http::refusal::Refusal;
use tiphys_net::transport::Peer;
use tiphys_net::transport::tunnel::{self, ByteStream, QUEUE};
use tiphys_proto::site::site_server::{Site as SiteApi, SiteServer};
use tiphys_proto::tunnel::Chunk;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::link::{API_HOST, ROSTER_HOST, STATUS_HOST};
use super::{SharedSite, Site};

#[derive(Clone)]
pub(crate) struct SiteService {
    site: SharedSite,
    stop: CancellationToken,
}

impl SiteService {
    pub(crate) fn server(site: &SharedSite, stop: &CancellationToken) -> SiteServer<Self> {
        SiteServer::new(Self { site: Arc::clone(site), stop: stop.clone() })
    }

    /// Checks that a request comes from the other site. It needs a token that is signed with the shared JWT signing key, and
    /// its client certificate, if it has one, must be for a site.
    fn authenticate<T>(&self, request: &tonic::Request<T>) -> Result<(), Status> {
        let certificate = request.extensions().get::<Peer>().and_then(|peer| peer.certificate.as_deref());
        if let Some(certificate) = certificate {
            certificate
                .check_purpose(Purpose::Site)
                .map_err(|error| Status::permission_denied(error.to_string()))?;
        }
        let token = request.metadata().get("authorization").and_then(|token| token.to_str().ok());
        let token = token.ok_or_else(|| Status::unauthenticated("there is no token"))?;
        match self.site.issuer.verify_of_principal(PrincipalToken::Access, token, clock::now()) {
            Ok(_) => Ok(()),
            Err(error) => {
                Err(Status::unauthenticated(format!("{error}; both sites need the same JWT signing key")))
            }
        }
    }

    /// Answers one HTTP request on the link. Its host name says whether it is for the status, the agents or the API server.
    async fn answer(&self, request: Request<Incoming>) -> Result<Response<Body>, Refusal> {
        match request.uri().host() {
            Some(STATUS_HOST) => json(&describe(&self.site)),
            Some(ROSTER_HOST) => json(&self.site.roster().as_ref().map(|roster| &roster.agents)),
            Some(API_HOST) if request.method() == Method::GET => self.read(&request).await,
            _ => Err(Refusal::new(StatusCode::FORBIDDEN, "site", "the other site may only read")),
        }
    }

    /// Forwards a GET request to this site's API server, with the principal's credentials and only the `Accept` header.
    async fn read(&self, request: &Request<Incoming>) -> Result<Response<Body>, Refusal> {
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
        let mut forwarded = Request::get(path);
        if let Some(accept) = request.headers().get(ACCEPT) {
            forwarded = forwarded.header(ACCEPT, accept);
        }
        let forwarded = forwarded.body(kube::client::Body::empty()).map_err(|error| failed(&error))?;
        let answer = self.site.config.client.send(forwarded).await.map_err(|error| failed(&error))?;
        Ok(answer.map(body::boxed))
    }
}

fn json(value: &impl serde::Serialize) -> Result<Response<Body>, Refusal> {
    Ok(Response::new(body::full(serde_json::to_vec(value).map_err(|error| failed(&error))?)))
}

fn failed(error: &dyn std::fmt::Display) -> Refusal {
    Refusal::new(StatusCode::BAD_GATEWAY, "site", error.to_string())
}

/// Returns the status of this site as the other site gets it, and records the time of the request.
fn describe(site: &Site) -> OtherSite {
    let roster = site.roster();
    let record = site.record.borrow().clone();
    let mut status = site.status.lock();
    status.asked = Some(clock::now());
    OtherSite {
        role: record.role,
        term: record.term,
        agents: roster.as_ref().map_or(0, |roster| roster.connected),
        namespace: site.config.namespace.clone(),
        since: record.since,
        in_sync: record.in_sync,
        control_plane: site.control_plane.get().cloned().unwrap_or_default(),
        copies_of: record.copies_of.clone(),
        newest_term: record.term.max(status.others_term()),
        roster_digest: roster.map(|roster| roster.digest),
        unreached: status.unreached.clone(),
        takes_over: site.config.auto_promote.is_some(),
        withdraws: (record.role == Role::Active).then(|| site.withdraws(&record, &status)),
    }
}

#[tonic::async_trait]
impl SiteApi for SiteService {
    type OpenStream = Pin<Box<dyn Stream<Item = Result<Chunk, Status>> + Send>>;

    /// Authenticates the other site, and serves HTTP/2 to it inside the gRPC stream until that ends.
    async fn open(
        &self,
        request: tonic::Request<tonic::Streaming<Chunk>>,
    ) -> Result<tonic::Response<Self::OpenStream>, Status> {
        self.authenticate(&request)?;
        // A newer term in the request makes this site step down. The other site is answered in either role.
        self.site.stays_active(request.metadata()).await;

        let (outgoing, mut chunks) = mpsc::channel(QUEUE);
        let incoming = request.into_inner().take_until(self.stop.clone().cancelled_owned());
        let server = self.clone();
        let service = service_fn(move |request| {
            let server = server.clone();
            async move { Ok::<_, Infallible>(server.answer(request).await.unwrap_or_else(Refusal::into_response)) }
        });
        // The task ends with the stream, at the latest when the principal stops.
        tasks::spawn(async move {
            if let Err(error) = tunnel::serve(Box::new(ByteStream::new(incoming, outgoing)), 1, service).await
            {
                tracing::debug!(%error, "the connection of the other site broke");
            }
        });
        let stream =
            futures::stream::poll_fn(move |context| chunks.poll_recv(context).map(|next| next.map(Ok)));
        Ok(tonic::Response::new(Box::pin(stream)))
    }
}
