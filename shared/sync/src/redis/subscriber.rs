//! A connection to Redis that receives published messages.

use std::time::Duration;

use futures::StreamExt as _;
use redis::aio::{PubSub, PubSubSink, PubSubStream};
use tokio::time::timeout;

use super::{CONNECT_TIMEOUT, Config, Error, REPLY_TIMEOUT};

/// Time without a message after which a ping checks the connection.
const PING_AFTER: Duration = Duration::from_secs(30);

/// A connection to Redis that subscribes to channels, and tells on which of them a message arrives. It does not reconnect: after
/// an error, the caller needs a new one, and has to subscribe again.
pub struct Subscriber {
    sink: PubSubSink,
    messages: PubSubStream,
}

impl Subscriber {
    pub async fn connect(config: &Config) -> Result<Self, Error> {
        let connect = async {
            let info = config.info().await?;
            let (sink, messages) = PubSub::new(&info, config.open().await?).await?.split();
            Ok(Self { sink, messages })
        };
        timeout(CONNECT_TIMEOUT, connect).await?
    }

    /// Returns when Redis has confirmed the subscription.
    pub async fn subscribe(&mut self, channel: &str) -> Result<(), Error> {
        Ok(timeout(REPLY_TIMEOUT, self.sink.subscribe(channel)).await??)
    }

    pub async fn unsubscribe(&mut self, channel: &str) -> Result<(), Error> {
        Ok(timeout(REPLY_TIMEOUT, self.sink.unsubscribe(channel)).await??)
    }

    /// Waits for the next message, and returns the name of its channel; the content is discarded. Fails if the connection is
    /// lost or a ping is not answered. Cancel safe.
    pub async fn next(&mut self) -> Result<String, Error> {
        loop {
            match timeout(PING_AFTER, self.messages.next()).await {
                Ok(Some(message)) => return Ok(message.get_channel_name().to_owned()),
                Ok(None) => return Err(Error::Connect(std::io::ErrorKind::UnexpectedEof.into())),
                Err(_) => {
                    // The answer's content does not matter, only that it arrives.
                    timeout(REPLY_TIMEOUT, self.sink.ping::<redis::Value>()).await??;
                }
            }
        }
    }
}
