//! A stand-in for the Service in front of several principals.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tiphys_core::process::tasks;
use tiphys_net::transport::tunnel::copy_both;
use tokio::net::{TcpListener, TcpStream};

use super::layer::Layer;
use crate::failure::{Failure, OrFail as _};

/// How many connections in a row go to the same backend. An agent opens a stream and then a tunnel, so with a new backend for
/// each connection, one of two principals would get all streams.
const CONNECTIONS_PER_TURN: usize = 2;

/// Starts a load balancer, and returns its address. It sends connections to each of `backends` in turn, and skips those that do
/// not listen. A single backend needs no balancer, so its own address is returned.
pub(super) async fn start(backends: Vec<SocketAddr>, layer: &mut Layer) -> Result<SocketAddr, Failure> {
    if let [only] = backends[..] {
        return Ok(only);
    }
    let failed = "the load balancer failed";
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.or_fail(failed)?;
    let address = listener.local_addr().or_fail(failed)?;
    layer.spawn(|stop| async move {
        let mut accepted_before = 0;
        while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
            let (client, _) = accepted.or_fail(failed)?;
            let first = accepted_before / CONNECTIONS_PER_TURN % backends.len();
            accepted_before += 1;
            let mut backends = backends.clone();
            backends.rotate_left(first);
            // This task needs no `stop`, because it ends when the principal closes the connection.
            tasks::spawn(async move {
                if let Err(error) = forward(client, &backends).await {
                    tracing::debug!(%error, "a connection through the load balancer failed");
                }
            });
        }
        Ok(())
    });
    Ok(address)
}

/// Connects `client` to the first of `backends` that accepts, and copies bytes both ways.
async fn forward(client: TcpStream, backends: &[SocketAddr]) -> io::Result<()> {
    let backend = TcpStream::connect(backends).await?;
    client.set_nodelay(true)?;
    backend.set_nodelay(true)?;
    copy_both(client, backend).await.map(drop)
}
