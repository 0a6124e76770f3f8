//! gRPC streams for logs and terminals of argocd-agent principals. They use their own connection, so that they do not
//! delay events.

use std::task::Poll;

use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use tiphys_net::transport::Channel;
use tiphys_proto::log_stream::log_stream_service_client::LogStreamServiceClient;
use tiphys_proto::log_stream::{LogStreamData, LogStreamResponse};
use tiphys_proto::terminal_stream::TerminalStreamData;
use tiphys_proto::terminal_stream::terminal_stream_service_client::TerminalStreamServiceClient;
use tokio::sync::mpsc;
use tonic::{Request, Status};

use super::Error;
use super::authorized_channel::AuthorizedChannel;

/// The largest message that the agent accepts on these streams, in bytes.
const LARGEST: usize = 1 << 20;

/// A connection on which log and terminal streams can be opened.
#[derive(Clone, Debug)]
pub struct LogAndTerminalStreams(AuthorizedChannel);

impl LogAndTerminalStreams {
    /// Creates the connection's handle with a token, which must have been issued just now.
    ///
    /// # Errors
    /// Returns [`Error::BadToken`] if the token is not ASCII.
    pub fn new(channel: Channel, token: &str) -> Result<Self, Error> {
        AuthorizedChannel::new(channel, token).map(Self)
    }

    /// Returns true while the token is young enough for new streams.
    pub(crate) fn is_fresh(&self) -> bool {
        self.0.is_fresh()
    }

    /// Creates a request that streams `messages`. The stream ends normally only after a message for which `is_last` is true. If the
    /// sender is dropped before that, it stays open until the call is cancelled, so that the principal notices the break.
    fn request<T: Send + 'static>(
        &self,
        mut messages: mpsc::Receiver<T>,
        is_last: fn(&T) -> bool,
    ) -> Request<impl Stream<Item = T> + Send + use<T>> {
        let mut is_complete = false;
        let messages = futures::stream::poll_fn(move |context| match messages.poll_recv(context) {
            Poll::Ready(Some(message)) => {
                is_complete |= is_last(&message);
                Poll::Ready(Some(message))
            }
            Poll::Ready(None) if is_complete => Poll::Ready(None),
            Poll::Ready(None) | Poll::Pending => Poll::Pending,
        });
        self.0.request(messages)
    }

    /// Sends a log. Returns when either side ends the stream.
    pub(crate) async fn log(
        &self,
        messages: mpsc::Receiver<LogStreamData>,
    ) -> Result<LogStreamResponse, Status> {
        let mut client =
            LogStreamServiceClient::new(self.0.channel.clone()).max_decoding_message_size(LARGEST);
        let request = self.request(messages, |message| message.eof);
        Ok(client.stream_logs(request).await?.into_inner())
    }

    /// Opens a terminal and returns the principal's messages.
    pub(crate) fn terminal(
        &self,
        messages: mpsc::Receiver<TerminalStreamData>,
    ) -> BoxStream<'static, Result<TerminalStreamData, Status>> {
        let mut client =
            TerminalStreamServiceClient::new(self.0.channel.clone()).max_decoding_message_size(LARGEST);
        let request = self.request(messages, |message| message.eof || !message.error.is_empty());
        // An argocd-agent principal responds only with its first message, so the agent must not wait for the response
        // before sending.
        let opened = async move { Ok::<_, Status>(client.stream_terminal(request).await?.into_inner()) };
        futures::stream::once(opened).try_flatten().boxed()
    }
}
