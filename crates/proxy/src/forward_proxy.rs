//! The HTTPS proxy of a single run, which decides what happens to each of the command's
//! connections.
//!
//! A connection to a provider's host is decrypted, and its requests go to `handler` unless they are
//! outside the model API. All other connections are relayed unread.
//!
//! INVARIANT: a request for the model API of an intercepted host reaches that host only through
//! `handler`, whatever its port and whether or not it arrives in a tunnel.

use std::sync::Arc;

use bytes::Bytes;
use haltgate_http_client::{describe_error, forwarding, trusted_client};
use haltgate_model_api::{Provider, RouteKind};
use hyper::body::{Body as _, Incoming};
use hyper::header::{self, HeaderValue};
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, StatusCode};
use parking_lot::Mutex;
use reqwest::Url;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::cluster::interrupts::Interrupts;
use crate::failure::Failure;
use crate::handler;
use crate::http::inbound;
use crate::http::reply::Reply;
use crate::interception::{InterceptedHost, Interceptor};
use crate::state::State;

/// A client's connection that stops carrying HTTP after the current response.
pub struct Upgrade {
    pub client: OnUpgrade,
    pub peer: Peer,
}

/// What an upgraded connection is connected to.
pub enum Peer {
    /// The proxy itself, which acts as this host.
    Intercepted(Arc<InterceptedHost>),
    /// A server, to which the bytes are relayed.
    Server(Box<dyn Stream>),
}

/// A TCP connection, or a WebSocket connection within TLS.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// Where the task of a request leaves an [`Upgrade`] for the task of its connection.
pub type UpgradeSlot = Arc<Mutex<Option<Upgrade>>>;

/// Responds to a request. `tunnel` is the host whose decrypted connection carries it, if any.
pub async fn handle(
    state: Arc<State>,
    tunnel: Option<Arc<InterceptedHost>>,
    mut request: Request<Incoming>,
    mut reply: Reply,
    slot: UpgradeSlot,
) {
    let is_for_proxy = tunnel.is_some() || request.uri().authority().is_some();
    let Some(interceptor) = state.interceptor.as_ref().filter(|_| is_for_proxy) else {
        return handler::handle(state, None, request, reply).await;
    };
    if tunnel.is_none() && !interceptor.is_authorized(request.headers()) {
        return ask_for_credentials(reply);
    }
    let destination = match tunnel {
        Some(host) => check_host(&host, &request).map(|()| Destination::Intercepted(host)),
        None => Box::pin(destination(&state, interceptor, &request)).await,
    };
    let mut interrupts = Interrupts {
        disconnected: reply.disconnected.clone(),
        shutdown_deadline: state.shutdown_deadline.child_token(),
        stops: [None, None],
    };
    let result = match destination {
        Ok(destination) if request.method() == Method::CONNECT => {
            let peer = interrupts
                .guard(Box::pin(connect(interceptor, destination)))
                .await;
            peer.map(|peer| upgrade(hyper::upgrade::on(&mut request), peer, &slot, &mut reply))
        }
        Ok(Destination::Intercepted(host)) if !is_outside_model_api(&host, &request) => {
            return handler::handle(state, Some(&host.forwarder), request, reply).await;
        }
        Ok(destination) => {
            interrupts
                .guard(Box::pin(relay(destination, request, &mut reply, &slot)))
                .await
        }
        Err(failure) => {
            tokio::spawn(inbound::discard_body(request.into_body()));
            Err(failure)
        }
    };
    if let Err(failure) = result {
        reply.fail(&failure);
    }
}

/// The server that a request is for.
enum Destination {
    Intercepted(Arc<InterceptedHost>),
    /// The origin of a server whose requests are not metered.
    Other(Url),
}

/// Some clients, such as Git, send their credentials only after this response.
fn ask_for_credentials(mut reply: Reply) {
    reply.status = StatusCode::PROXY_AUTHENTICATION_REQUIRED;
    let challenge = HeaderValue::from_static("Basic realm=\"haltgate run\"");
    reply.headers.insert(header::PROXY_AUTHENTICATE, challenge);
    reply.finish("This Haltgate proxy serves only one run. Use the credentials in HTTPS_PROXY.\n".into());
}

/// Reads the destination of a CONNECT request, or of a request that has a whole URL as its target.
async fn destination(
    state: &State,
    interceptor: &Interceptor,
    request: &Request<Incoming>,
) -> Result<Destination, Failure> {
    let uri = request.uri();
    let authority = uri.authority().map(hyper::http::uri::Authority::as_str);
    let url = origin(uri.scheme_str().unwrap_or("https"), authority.unwrap_or_default());
    let url = url.ok_or_else(|| Failure::invalid_request("its host is not valid"))?;
    let host = url.host_str().unwrap_or_default();
    match Provider::from_host(host) {
        Some(provider) if !provider.has_shared_hosts => {
            // The provider is always reached through TLS, so that its certificate is verified.
            let secure = origin("https", url.authority()).ok_or_else(Failure::internal)?;
            return interceptor
                .host(provider, secure)
                .await
                .map(Destination::Intercepted);
        }
        Some(_) => state.totals.record_shared_host(host),
        None if is_cluster_node(state, &url) => {}
        None => state.totals.record_unknown_host(host),
    }
    Ok(Destination::Other(url))
}

/// Returns whether `origin` is a node of the run's cluster, which the command may call with an SDK.
fn is_cluster_node(state: &State, origin: &Url) -> bool {
    let mut endpoints = state.client.endpoints().iter();
    endpoints.any(|endpoint| Url::parse(endpoint).is_ok_and(|url| url == *origin))
}

/// Returns the URL of a server in a normal form. A provider's host loses a final dot.
fn origin(scheme: &str, authority: &str) -> Option<Url> {
    let mut url = Url::parse(&format!("{scheme}://{authority}")).ok()?;
    let host = url.host_str()?.trim_end_matches('.').to_owned();
    if Provider::from_host(&host).is_some() {
        url.set_host(Some(&host)).ok()?;
    }
    url.origin().ascii_serialization().parse().ok()
}

/// Refuses a request that names another server than its tunnel does. Many providers share a
/// content delivery network, so the request could be meant for one with other paths and prices.
fn check_host(host: &InterceptedHost, request: &Request<Incoming>) -> Result<(), Failure> {
    let expected = &host.forwarder.base_url;
    let names = request.headers().get_all(header::HOST).into_iter();
    let mut names = names
        .map(|name| name.to_str().unwrap_or_default())
        .chain(request.uri().authority().map(hyper::http::uri::Authority::as_str));
    if request.method() != Method::CONNECT
        && names.all(|name| origin("https", name).as_ref() == Some(expected))
    {
        return Ok(());
    }
    let message = format!(
        "This connection is for {}, so Haltgate has not forwarded a request for another host.",
        expected.authority()
    );
    Err(Failure::new(
        StatusCode::MISDIRECTED_REQUEST,
        "misdirected_request",
        message,
    ))
}

fn is_outside_model_api(host: &InterceptedHost, request: &Request<Incoming>) -> bool {
    let provider = host.forwarder.upstream.provider;
    provider
        .route(request.method().as_str(), request.uri().path())
        .kind
        == RouteKind::Outside
}

async fn connect(interceptor: &Interceptor, destination: Destination) -> Result<Peer, Failure> {
    match destination {
        Destination::Intercepted(host) => Ok(Peer::Intercepted(host)),
        Destination::Other(url) => match interceptor.tunnels.connect(&url).await {
            Ok(server) => Ok(Peer::Server(Box::new(server))),
            Err(error) => Err(unreachable_server(&url, error)),
        },
    }
}

/// Sends the response after which the connection's task takes over.
fn upgrade(client: OnUpgrade, peer: Peer, slot: &UpgradeSlot, reply: &mut Reply) {
    *slot.lock() = Some(Upgrade { client, peer });
    reply.finish(Bytes::new());
}

/// Passes on a request that is not for a model API, and its response, without reading either body.
async fn relay(
    destination: Destination,
    mut request: Request<Incoming>,
    reply: &mut Reply,
    slot: &UpgradeSlot,
) -> Result<(), Failure> {
    let (client, mut url) = match destination {
        Destination::Intercepted(host) => (host.forwarder.client.clone(), host.forwarder.base_url.clone()),
        Destination::Other(url) => (trusted_client(&url, None).map_err(|_| Failure::internal())?, url),
    };
    let upgraded_client = hyper::upgrade::on(&mut request);
    let (head, body) = request.into_parts();
    url.set_path(head.uri.path());
    url.set_query(head.uri.query());
    let mut headers = forwarding::relayed_headers(&head.headers);
    headers.remove(header::HOST);
    let mut outgoing = client.request(head.method, url.clone()).headers(headers);
    if !body.is_end_stream() {
        outgoing = outgoing.body(reqwest::Body::wrap(body));
    }
    let failed = |error| unreachable_server(&url, describe_error(error));
    let response = outgoing.send().await.map_err(failed)?;
    reply.status = response.status();
    reply.headers = forwarding::relayed_headers(response.headers());
    if reply.status == StatusCode::SWITCHING_PROTOCOLS {
        let server = response.upgrade().await.map_err(failed)?;
        upgrade(upgraded_client, Peer::Server(Box::new(server)), slot, reply);
        return Ok(());
    }
    reply.copy_body(response).await.map_err(failed)
}

fn unreachable_server(url: &Url, reason: impl std::fmt::Display) -> Failure {
    let message = format!(
        "The proxy of `haltgate run` cannot reach {}: {reason}.",
        url.authority()
    );
    Failure::new(StatusCode::BAD_GATEWAY, "upstream_unavailable", message)
}
