//! A simulated agent, whose events each test determines.

use std::time::Duration;

use futures::StreamExt as _;
use tiphys_model::{Event, EventId, Mode, Object, Payload};
use tiphys_net::transport::{self, Channel};
use tiphys_proto::auth::AuthRequest;
use tiphys_proto::auth::authentication_client::AuthenticationClient;
use tiphys_proto::event_stream::Event as WireEvent;
use tiphys_proto::event_stream::event_stream_client::EventStreamClient;
use tiphys_sync::session::codec;
use tiphys_sync::session::features::{Features, METADATA_KEY};
use tokio::sync::mpsc;
use tonic::{Request, Streaming};

use super::fleet::Fleet;

pub(crate) struct Raw {
    pub(crate) say: mpsc::Sender<WireEvent>,
    pub(crate) hear: Streaming<WireEvent>,
}

pub(crate) async fn channel(fleet: &Fleet, name: &str) -> Channel {
    transport::dial(&fleet.dial(name)).await.unwrap()
}

pub(crate) async fn token(channel: &Channel, mode: Mode) -> String {
    let request = AuthRequest {
        method: "mtls".into(),
        mode: mode.as_str().into(),
        version: "test".into(),
        agent_namespace: "argocd".into(),
        ..AuthRequest::default()
    };
    AuthenticationClient::new(channel.clone()).authenticate(request).await.unwrap().into_inner().access_token
}

pub(crate) fn with_token<T>(message: T, token: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    request
}

impl Raw {
    /// Connects a managed agent with all features of Tiphys.
    pub(crate) async fn connect(fleet: &Fleet, name: &str) -> Self {
        Self::connect_as(fleet, name, Mode::Managed, Some(Features::all())).await
    }

    /// Connects an agent. `features` is `None` for an agent of argocd-agent.
    pub(crate) async fn connect_as(
        fleet: &Fleet,
        name: &str,
        mode: Mode,
        features: Option<Features>,
    ) -> Self {
        let channel = channel(fleet, name).await;
        let token = token(&channel, mode).await;
        let (say, mut said) = mpsc::channel(64);
        let mut request =
            with_token(futures::stream::poll_fn(move |context| said.poll_recv(context)), &token);
        if let Some(features) = features {
            request.metadata_mut().insert(METADATA_KEY, features.to_metadata().parse().unwrap());
        }
        let response = EventStreamClient::new(channel).subscribe(request).await.unwrap();
        Self { say, hear: response.into_inner() }
    }

    pub(crate) async fn say(&self, event: &Event) {
        self.say.send(codec::encode(event).unwrap()).await.unwrap();
    }

    pub(crate) async fn ack(&self, event: &Event) {
        self.say(&event.ack()).await;
    }

    /// The next event that satisfies `is_it`. Others are skipped without an acknowledgement.
    pub(crate) async fn hear(&mut self, is_it: impl Fn(&Event) -> bool) -> Event {
        let wait = async {
            loop {
                let message = self.hear.next().await.expect("the stream ended").expect("the stream broke");
                let event = codec::decode(message).unwrap();
                if is_it(&event) {
                    return event;
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(60), wait).await.expect("it was never said")
    }

    /// Acknowledges all events until one has an object that satisfies `is_it`, and returns that object.
    pub(crate) async fn receive(&mut self, is_it: impl Fn(&Object) -> bool) -> Object {
        loop {
            let event = self.hear(|event| !event.is_ack()).await;
            self.ack(&event).await;
            if let Payload::Object(sent) = event.payload
                && is_it(&sent)
            {
                return *sent;
            }
        }
    }

    pub(crate) async fn hear_ack(&mut self, id: &EventId) -> Event {
        self.hear(|event| event.is_ack() && event.id == *id).await
    }
}
