//! Copies data between two connections, in both directions, until each has ended.
//!
//! [`tokio::io::copy_bidirectional`] stops both directions when one fails. But a server may finish and disconnect while
//! the client is still writing (`kubectl exec -i … -- head`): writing to the server fails then, and its output must
//! still arrive.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

/// How long one direction may go on copying after the other has failed. Only data that has already been received is left.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Copies data in both directions until each has ended. Returns the number of bytes from `left` to `right`, and back.
///
/// # Errors
/// The first failure of a direction. Data that was received before has been passed on by then.
pub async fn copy_both<L, R>(left: L, right: R) -> io::Result<(u64, u64)>
where
    L: AsyncRead + AsyncWrite,
    R: AsyncRead + AsyncWrite,
{
    let (left_reader, left_writer) = tokio::io::split(left);
    let (right_reader, right_writer) = tokio::io::split(right);
    let mut to_right = std::pin::pin!(copy_direction(left_reader, right_writer));
    let mut to_left = std::pin::pin!(copy_direction(right_reader, left_writer));
    tokio::select! {
        sent = &mut to_right => {
            let sent = finish(sent, &mut to_left).await?;
            Ok((sent, to_left.await?))
        }
        received = &mut to_left => {
            let received = finish(received, &mut to_right).await?;
            Ok((to_right.await?, received))
        }
    }
}

/// Returns the outcome of one direction. After a failure, the other direction first gets time to end.
async fn finish(outcome: io::Result<u64>, other: impl Future<Output = io::Result<u64>>) -> io::Result<u64> {
    if outcome.is_err() {
        // Only the first failure is reported, so the outcome of the other direction does not matter.
        let _ = timeout(CLOSE_TIMEOUT, other).await;
    }
    outcome
}

/// Copies one direction, then shuts its writer down. This also happens after a failure, because data that was already
/// written must arrive.
async fn copy_direction(
    mut reader: impl AsyncRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
) -> io::Result<u64> {
    let copied = tokio::io::copy(&mut reader, &mut writer).await;
    let shutdown = writer.shutdown().await;
    let copied = copied?;
    shutdown?;
    Ok(copied)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn directions_end_separately() {
        let (mut client, left) = duplex(64);
        let (right, mut server) = duplex(64);
        let joined = tokio::spawn(copy_both(left, right));
        client.write_all(b"question").await.unwrap();
        client.shutdown().await.unwrap();
        let mut asked = String::new();
        server.read_to_string(&mut asked).await.unwrap();
        assert_eq!(asked, "question");
        server.write_all(b"the answer").await.unwrap();
        drop(server);
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert_eq!(answer, "the answer");
        assert_eq!(joined.await.unwrap().unwrap(), (8, 10));
    }

    #[tokio::test]
    async fn data_of_closed_server_still_arrives() {
        let (mut client, left) = duplex(64);
        let (right, mut server) = duplex(64);
        server.write_all(b"last words").await.unwrap();
        drop(server);
        // Writing to the closed server fails before its output is read.
        client.write_all(b"are you there").await.unwrap();
        assert!(copy_both(left, right).await.is_err());
        let mut heard = String::new();
        client.read_to_string(&mut heard).await.unwrap();
        assert_eq!(heard, "last words");
    }
}
