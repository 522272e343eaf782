//! Sends RPCs through a reverse proxy, as gRPC-Web over HTTP/1.1.
//!
//! gRPC needs HTTP/2 and trailers on every hop, which most reverse proxies do not provide. gRPC-Web
//! needs only a POST request. A task in this process accepts the client's HTTP/2 connection and
//! translates each request, so that the rest of the client is the same for both protocols.

use std::path::PathBuf;
use std::sync::Arc;

use haltgate_protocol::codec::Bytes;
use haltgate_protocol::rpc::Rpc;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HOST, HeaderValue, TE};
use hyper::server::conn::http2;
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tonic::Status;
use tonic::body::Body;
use tonic_web::{GrpcWebCall, GrpcWebClientService};
use tower::ServiceExt as _;

use crate::tls;

/// The size of the in-memory connection's buffer, which equals HTTP/2's default window.
const BUFFER_BYTES: usize = 64 << 10;

/// Returns an HTTP/2 connection whose requests go to the reverse proxy at `address`. `first` is an
/// open HTTP/1.1 connection to it.
pub(crate) fn translate(first: TlsStream<TcpStream>, ca: PathBuf, address: String) -> DuplexStream {
    let (client, server) = tokio::io::duplex(BUFFER_BYTES);
    let proxy = Arc::new(ReverseProxy {
        ca,
        address,
        connections: Mutex::default(),
    });
    tokio::spawn(async move {
        let opened = start_http1(first).await;
        proxy.connections.lock().extend(opened);
        let service = hyper::service::service_fn(move |request| {
            let proxy = Arc::clone(&proxy);
            async move { Ok::<_, !>(proxy.call(request).await.unwrap_or_else(Status::into_http)) }
        });
        let mut builder = http2::Builder::new(TokioExecutor::new());
        let _closed = builder
            .max_concurrent_streams(None)
            .serve_connection(TokioIo::new(server), service)
            .await;
    });
    client
}

struct ReverseProxy {
    ca: PathBuf,
    address: String,
    /// The open connections. Each serves one request at a time.
    connections: Mutex<Vec<SendRequest<Full<Bytes>>>>,
}

impl ReverseProxy {
    async fn call(self: Arc<Self>, request: Request<Incoming>) -> Result<Response<Body>, Status> {
        // The client then sends each call as a separate request.
        if Rpc::from_route(request.uri().path()) == Some(Rpc::Multiplex) {
            return Err(Status::unimplemented("gRPC-Web has no bidirectional streams"));
        }
        let send = tower::service_fn(move |request| Box::pin(Arc::clone(&self).send(request)));
        let mut response = GrpcWebClientService::new(send).oneshot(request).await?;
        let headers = response.headers_mut();
        headers.remove(CONTENT_LENGTH);
        headers.insert(CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
        // `GrpcWebCall::is_end_stream` returns true before the trailers, so hide it behind `StreamBody`.
        Ok(response.map(|body| Body::new(StreamBody::new(futures::StreamExt::map(body, end_if_cut)))))
    }

    async fn send(
        self: Arc<Self>,
        request: Request<GrpcWebCall<Incoming>>,
    ) -> Result<Response<Incoming>, Status> {
        let (mut parts, body) = request.into_parts();
        let body = Full::new(body.collect().await?.to_bytes());
        let path = parts.uri.path().to_owned();
        parts.uri = Uri::try_from(&path).map_err(unavailable)?;
        let host = self.address.trim_suffix(":443");
        parts
            .headers
            .insert(HOST, HeaderValue::try_from(host).map_err(unavailable)?);
        parts.headers.remove(TE);

        let mut connection = match self.take_idle_connection() {
            Some(connection) => connection,
            None => {
                let stream = tls::connect_https(&self.ca, &self.address, &[tls::ALPN_HTTP1]).await;
                start_http1(stream.map_err(unavailable)?).await?
            }
        };
        let response = connection
            .send_request(Request::from_parts(parts, body))
            .await
            .map_err(unavailable)?;
        self.connections.lock().push(connection);
        let (status, content_type) = (response.status(), response.headers().get(CONTENT_TYPE));
        if content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc-web")) {
            return Ok(response);
        }
        let answer = format!("the proxy at {host} answered with HTTP {status}");
        Err(
            match status.is_server_error()
                || matches!(
                    status,
                    StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT
                ) {
                true => Status::unavailable(format!("{answer}; if this continues, use a node's own address")),
                false => Status::failed_precondition(format!(
                    "{answer}; it must forward POST requests of the type application/grpc-web for all paths \
                 that start with /haltgate. or /shackle."
                )),
            },
        )
    }

    fn take_idle_connection(&self) -> Option<SendRequest<Full<Bytes>>> {
        let mut connections = self.connections.lock();
        connections.retain(|connection| !connection.is_closed());
        let index = connections.iter().rposition(SendRequest::is_ready)?;
        Some(connections.remove(index))
    }
}

/// Ends a response whose connection has failed with the status `UNAVAILABLE`, which clients retry.
fn end_if_cut(frame: Result<Frame<Bytes>, Status>) -> Result<Frame<Bytes>, !> {
    Ok(frame.unwrap_or_else(|_| {
        let status = Status::unavailable("the connection to the reverse proxy was lost");
        Frame::trailers(status.into_http::<()>().into_parts().0.headers)
    }))
}

async fn start_http1(stream: TlsStream<TcpStream>) -> Result<SendRequest<Full<Bytes>>, Status> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream))
        .await
        .map_err(unavailable)?;
    tokio::spawn(connection);
    sender.ready().await.map_err(unavailable)?;
    Ok(sender)
}

fn unavailable(error: impl ToString) -> Status {
    Status::unavailable(error.to_string())
}
