//! Compresses the large messages of gRPC calls with gzip, over any transport.
//!
//! gRPC has a flag for compression on each message, but tonic compresses either all messages of a call or none. Half of those on
//! an event stream are acknowledgements, for which that costs much CPU time and saves almost nothing. So tonic only decompresses,
//! and this module compresses the bodies that tonic has encoded. It keeps no state of the compressor between messages.

use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::BodyExt as _;
use tiphys_model::gzip;
use tiphys_model::headers::has_item;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::{Service, ServiceExt as _};

use super::channel::Channel;
use super::websocket::frame::{COMPRESSED, HEADER_LEN, MessageSplitter};

/// Messages with fewer bytes than this are sent as they are. They fit into one packet anyway.
const MIN_BYTES: usize = 1024;
/// The header that names the compression of a call's messages in one direction.
const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
/// The header in which a client lists the compressions that it can read.
const ACCEPT_ENCODING: HeaderName = HeaderName::from_static("grpc-accept-encoding");
const GZIP: &str = "gzip";

impl Channel {
    /// Returns a channel that compresses the large messages of its requests. A server that does not accept gzip refuses these calls.
    pub fn compressing(self) -> Self {
        let largest_message = self.largest_message(usize::MAX);
        Self::new(self.map_request(compress_request), largest_message)
    }
}

/// A gRPC service that compresses the large messages of a response if the client compresses those of its request. So the client
/// decides for both directions.
#[derive(Clone, Debug)]
pub struct CompressingServer<S> {
    service: S,
    required_header: &'static str,
}

impl<S> CompressingServer<S> {
    /// Wraps `service`, which must accept gzip and not send it. Only requests with `required_header` get compressed responses.
    pub fn new(service: S, required_header: &'static str) -> Self {
        Self { service, required_header }
    }
}

impl<S: NamedService> NamedService for CompressingServer<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for CompressingServer<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
    S::Error: 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let is_wanted = wants_compression(request.headers(), self.required_header);
        let answered = self.service.call(request);
        Box::pin(async move {
            let response = answered.await?;
            Ok(if is_wanted { compress_response(response) } else { response })
        })
    }
}

/// Returns true if the request with these headers is compressed, accepts a compressed response, and has `required_header`.
fn wants_compression(headers: &HeaderMap, required_header: &str) -> bool {
    headers.contains_key(required_header)
        && has_item(headers, ENCODING, GZIP)
        && has_item(headers, ACCEPT_ENCODING, GZIP)
}

fn compress_request(mut request: Request<Body>) -> Request<Body> {
    request.headers_mut().insert(ENCODING, HeaderValue::from_static(GZIP));
    request.map(compress_body)
}

fn compress_response(mut response: Response<Body>) -> Response<Body> {
    response.headers_mut().insert(ENCODING, HeaderValue::from_static(GZIP));
    response.map(compress_body)
}

fn compress_body(body: Body) -> Body {
    let mut splitter = MessageSplitter::default();
    let compress = move |frame: Frame<Bytes>| frame.map_data(|piece| compress_piece(&mut splitter, &piece));
    Body::new(body.map_frame(compress))
}

/// Returns the messages that a `piece` of a body completes, with the large ones compressed. They stay together, so that small
/// ones can share a packet.
fn compress_piece(splitter: &mut MessageSplitter, piece: &Bytes) -> Bytes {
    splitter.push(piece);
    let mut messages = Vec::new();
    // Without a limit of the size, the splitter cannot fail.
    while let Ok(Some(message)) = splitter.next(usize::MAX) {
        match compressed(&message) {
            Some(smaller) => messages.extend_from_slice(&smaller),
            None => messages.extend_from_slice(&message),
        }
    }
    messages.into()
}

/// Compresses one message, which begins with its header. Returns `None` if it is small, or would not become smaller.
fn compressed(message: &[u8]) -> Option<Vec<u8>> {
    let payload = message.get(HEADER_LEN..).filter(|payload| payload.len() >= MIN_BYTES)?;
    let packed = gzip::compress(payload).ok().filter(|packed| packed.len() < payload.len())?;
    let length = u32::try_from(packed.len()).ok()?;

    let mut smaller = vec![COMPRESSED];
    smaller.extend_from_slice(&length.to_be_bytes());
    smaller.extend_from_slice(&packed);
    Some(smaller)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(payload: &[u8]) -> Vec<u8> {
        let mut message = vec![0];
        message.extend_from_slice(&u32::try_from(payload.len()).unwrap().to_be_bytes());
        message.extend_from_slice(payload);
        message
    }

    #[test]
    fn only_large_messages_that_shrink_are_compressed() {
        let mut rng = fastrand::Rng::with_seed(1);
        let noise: Vec<u8> = std::iter::repeat_with(|| rng.u8(..)).take(4 * MIN_BYTES).collect();
        assert_eq!(compressed(&message(&noise)), None);
        assert_eq!(compressed(&message(&[b'a'; MIN_BYTES - 1])), None);

        let smaller = compressed(&message(&[b'a'; MIN_BYTES])).unwrap();
        let mut expected = message(&gzip::compress(&[b'a'; MIN_BYTES]).unwrap());
        expected[0] = COMPRESSED;
        assert_eq!(smaller, expected);
    }

    #[test]
    fn messages_keep_their_order_wherever_a_piece_ends() {
        let small = message(b"acknowledgement");
        let large = message(&[b'a'; MIN_BYTES]);
        let body = Bytes::from([small.as_slice(), &large, &small].concat());
        let expected = [small.as_slice(), &compressed(&large).unwrap(), &small].concat();
        for end in [0, 3, small.len(), small.len() + 100, body.len()] {
            let mut splitter = MessageSplitter::default();
            let first = compress_piece(&mut splitter, &body.slice(..end));
            let second = compress_piece(&mut splitter, &body.slice(end..));
            assert_eq!([first, second].concat(), expected, "{end}");
        }
    }

    #[test]
    fn response_is_compressed_only_with_all_three_headers() {
        let all = [("tiphys", ""), ("grpc-encoding", "gzip"), ("grpc-accept-encoding", "gzip,identity")];
        let wants_without = |missing: &str| {
            let mut headers = HeaderMap::new();
            for (name, value) in all {
                headers.insert(name, HeaderValue::from_static(value));
            }
            headers.remove(missing);
            wants_compression(&headers, "tiphys")
        };
        assert!(wants_without("another"));
        for (name, _) in all {
            assert!(!wants_without(name), "{name}");
        }
    }
}
