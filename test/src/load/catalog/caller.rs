//! A client of Consul's API with one connection.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::ensure;
use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::net::TcpSocket;

pub(super) struct Caller(SendRequest<Full<Bytes>>);

impl Caller {
    /// Each `number` has an address of its own on loopback.
    pub(super) async fn connect(port: u16, number: usize) -> anyhow::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((Ipv4Addr::from(Ipv4Addr::LOCALHOST.to_bits() + u32::try_from(number)?), 0).into())?;
        let stream = socket.connect(SocketAddr::from((Ipv4Addr::LOCALHOST, port))).await?;
        stream.set_nodelay(true)?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(Self(sender))
    }

    /// Returns the index, if the answer has one, and the body. Fails unless the answer is 200.
    pub(super) async fn send(
        &mut self,
        method: &str,
        path: &str,
        body: String,
    ) -> anyhow::Result<(String, Bytes)> {
        let request =
            Request::builder().method(method).uri(path).header("host", "localhost").body(body.into())?;
        self.0.ready().await?;
        let (head, body) = self.0.send_request(request).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        ensure!(head.status == 200, "{path}: {} {body:?}", head.status);
        let index = head.headers.get("x-consul-index").map_or(Ok(""), |index| index.to_str())?;
        Ok((index.to_owned(), body))
    }

    pub(super) async fn get(&mut self, path: &str) -> anyhow::Result<(String, Bytes)> {
        self.send("GET", path, String::new()).await
    }

    pub(super) async fn put(&mut self, path: &str, body: impl ToString) -> anyhow::Result<()> {
        self.send("PUT", path, body.to_string()).await.map(drop)
    }
}
