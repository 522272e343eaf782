//! HTTP/1.1 over TLS 1.3. There is no pool, because the agents decide which connections exist.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::StatusCode;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, HOST, RETRY_AFTER};
use hyper_util::rt::TokioIo;
use rustls::client::Resumption;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::Deserialize;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsConnector;

/// The nodes' addresses, and the credentials that all agents share.
pub struct Cluster {
    pub nodes: Vec<SocketAddr>,
    tls: TlsConnector,
    authorization: String,
}

impl Cluster {
    pub fn new(nodes: Vec<SocketAddr>, ca: &Path, api_key: &str) -> Result<Self, Box<dyn std::error::Error>> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(ca)?)?;
        let provider = Arc::new(haltgate_http_client::crypto_provider());
        let mut tls = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_root_certificates(roots)
            .with_no_client_auth();
        // Separate processes cannot resume each other's TLS sessions.
        tls.resumption = Resumption::disabled();
        tls.alpn_protocols = vec!["http/1.1".into(), "haltgate-progress".into()];
        Ok(Self {
            nodes,
            tls: Arc::new(tls).into(),
            authorization: format!("Bearer {api_key}"),
        })
    }

    pub async fn connect(&self, node: SocketAddr, deadline: Instant) -> Result<Connection, Failure> {
        let connect = async {
            let socket = TcpStream::connect(node).await?;
            socket.set_nodelay(true)?;
            let stream = self.tls.connect(node.ip().into(), socket).await?;
            let (sender, driver) = http1::handshake(TokioIo::new(stream)).await?;
            tokio::spawn(driver);
            Ok(Connection {
                sender,
                is_reusable: true,
                progress: Arc::default(),
                checked_after: Duration::ZERO,
                host: node.to_string(),
                authorization: self.authorization.clone(),
            })
        };
        wait_for("a connection", deadline, Box::pin(connect)).await
    }
}

/// A request, which may be sent several times.
pub struct Request {
    pub path: String,
    pub idempotency_key: Option<String>,
    pub body: String,
}

impl Request {
    pub fn post(path: String, body: String) -> Self {
        Self {
            path,
            idempotency_key: None,
            body,
        }
    }
}

/// A connection to one node, which closes when it is dropped.
pub struct Connection {
    /// Whether the latest response left the connection open.
    pub is_reusable: bool,
    /// Is notified of each interim response.
    pub progress: Arc<tokio::sync::Notify>,
    /// The header `haltgate-checked-after-ms` of the latest response.
    pub checked_after: Duration,
    sender: http1::SendRequest<String>,
    host: String,
    authorization: String,
}

/// The body of an error response.
#[derive(Default, Deserialize)]
struct Problem {
    detail: String,
    retry_after_ms: Option<u64>,
}

impl Connection {
    /// Sends a request, and returns the body of its response if the status is 200.
    pub async fn send(&mut self, request: &Request) -> Result<Incoming, Failure> {
        let mut builder = hyper::Request::post(&request.path)
            .header(HOST, &self.host)
            .header(CONTENT_TYPE, "application/json")
            .header(AUTHORIZATION, &self.authorization);
        if let Some(key) = &request.idempotency_key {
            builder = builder.header("idempotency-key", key);
        }
        let mut message = builder.body(request.body.clone())?;
        let progress = Arc::clone(&self.progress);
        hyper::ext::on_informational(&mut message, move |_| progress.notify_waiters());
        self.sender.ready().await?;
        let (head, body) = self.sender.send_request(message).await?.into_parts();
        self.is_reusable = head.headers.get(CONNECTION).is_none_or(|value| value != "close");
        let number = |name: &str| head.headers.get(name)?.to_str().ok()?.parse().ok();
        self.checked_after = Duration::from_millis(number("haltgate-checked-after-ms").unwrap_or(0));
        if head.status == StatusCode::OK {
            return Ok(body);
        }
        let problem: Problem = serde_json::from_slice(&body.collect().await?.to_bytes()).unwrap_or_default();
        let from_header = || number(RETRY_AFTER.as_str()).map(Duration::from_secs);
        let retry_after = problem.retry_after_ms.map(Duration::from_millis);
        Err(Failure::Rejected {
            status: head.status.as_u16(),
            detail: problem.detail,
            retry_after: retry_after.or_else(from_header).unwrap_or_default(),
        })
    }
}

/// The reason why an attempt failed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error("cannot connect: {0}")]
    Connect(#[from] std::io::Error),
    #[error("timed out while waiting for {0}")]
    Timeout(&'static str),
    #[error("the connection failed: {0}")]
    Broken(#[from] hyper::Error),
    #[error("the node ended the stream")]
    StreamEnded,
    #[error("the verdict arrived too late to be used")]
    StaleVerdict,
    #[error("status {status}: {detail}")]
    Rejected {
        status: u16,
        detail: String,
        retry_after: Duration,
    },
    #[error("invalid request: {0}")]
    InvalidRequest(#[from] hyper::http::Error),
    #[error("invalid response: {0}")]
    InvalidResponse(#[from] serde_json::Error),
}

impl Failure {
    /// Returns the minimum delay before another attempt, or `None` if the failure is permanent.
    pub const fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Rejected {
                status: 408 | 429 | 500..,
                retry_after,
                ..
            } => Some(*retry_after),
            Self::Rejected { .. } | Self::InvalidRequest(_) => None,
            _ => Some(Duration::ZERO),
        }
    }
}

/// Runs `operation` until the deadline. `subject` names its result in the error.
pub async fn wait_for<T>(
    subject: &'static str,
    deadline: Instant,
    operation: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let result = timeout_at(deadline, operation).await;
    result.unwrap_or(Err(Failure::Timeout(subject)))
}
