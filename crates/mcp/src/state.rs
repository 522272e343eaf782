//! The configuration of a proxy, and the state that all of its calls share.

use std::collections::HashMap;
use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use haltgate_client::GuardedSession;
use haltgate_decision::Digest;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::continuations::Continuations;
use crate::message::REQUESTS_MAX;
use crate::metrics::Metrics;
use crate::pins::PinFile;

/// How long a proxy that is exiting waits for its outcome reports.
const REPORT_WAIT: Duration = Duration::from_secs(1);

/// The settings of a proxy.
#[derive(Debug)]
pub struct Config {
    /// The operator's name for the server. Its tools are evaluated as `mcp.NAME.TOOL`.
    pub name: String,
    /// A digest of the server's command or URL, which distinguishes servers with the same name.
    pub server_digest: Digest,
    /// How long a call waits for an approver, if the user has set a time.
    pub wait: Option<Duration>,
    /// The pinned definitions of the server's tools.
    pub pins: PinFile,
    /// The absolute path of the project, or an empty string if there is none.
    pub project_dir: String,
    /// Shows a warning to the operator. The text can contain anything that the server sent.
    pub warn: fn(&str),
}

/// Returns whether a server can have this name. A period or a double underscore would make the
/// names of its tools ambiguous.
pub fn is_valid_server_name(name: &str) -> bool {
    let has_valid_characters = name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    has_valid_characters && (1..=48).contains(&name.len()) && !name.contains("__")
}

/// An open session, and the ways to approve its calls.
#[derive(Debug)]
pub struct Connection {
    /// The session in which calls are evaluated.
    pub session: GuardedSession,
    /// The base URL of the console, such as `https://10.0.0.1:8443`, if it is known.
    pub console_url: Option<String>,
    /// Whether the session is on the local node.
    pub is_local: bool,
    /// Returns whether `approvals watch` is running for the local node.
    pub has_local_watcher: fn() -> bool,
}

/// Opens the proxy's session, or returns the reason why it cannot. The proxy calls it for its first
/// call, and again after a failure or when the session has expired.
pub type Connect = Box<dyn Fn() -> BoxFuture<'static, Result<Connection, ConnectError>> + Send + Sync>;

/// The reason why the proxy has no session. Calls are denied until it has one.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The program that runs the proxy could not open its connection to the cluster.
    #[error("{0}")]
    Open(Box<dyn Error + Send + Sync>),
    /// The cluster did not register the session.
    #[error("{code}: {message}")]
    Registration {
        /// The error code.
        code: String,
        /// The explanation.
        message: String,
    },
}

/// The definitions that were equal to their pins when they were last listed, each with the time of
/// that listing. The size limit of the pin file also bounds this table.
type CurrentTools = Mutex<HashMap<String, (Instant, Arc<Value>)>>;

/// The part of the proxy that does not depend on the transport.
pub struct Proxy {
    pub(crate) config: Config,
    pub(crate) connect: Connect,
    pub(crate) connection: Mutex<Option<Arc<Connection>>>,
    pub(crate) tools: CurrentTools,
    /// Whether this process has seen the last page of a list that had tools.
    pub(crate) has_read_full_list: AtomicBool,
    pub(crate) continuations: Arc<Continuations>,
    /// Limits the number of the server's tasks that are watched for a halt.
    pub(crate) watched_tasks: Arc<Semaphore>,
    /// Canceled when the client has left, so that calls stop waiting for approval.
    pub(crate) closing: CancellationToken,
    pub(crate) reports: TaskTracker,
    pub(crate) metrics: Metrics,
}

impl Proxy {
    /// Creates a proxy. It does not contact the cluster until a call needs a verdict.
    ///
    /// # Errors
    /// Fails if the metrics cannot be registered, which is a programming error.
    pub fn new(config: Config, connect: Connect) -> prometheus::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            config,
            connect,
            connection: Mutex::default(),
            tools: CurrentTools::default(),
            has_read_full_list: AtomicBool::new(false),
            continuations: Arc::default(),
            watched_tasks: Arc::new(Semaphore::new(REQUESTS_MAX)),
            closing: CancellationToken::new(),
            reports: TaskTracker::new(),
            metrics: Metrics::new()?,
        }))
    }

    pub(crate) fn warn(&self, message: &str) {
        (self.config.warn)(message);
    }

    /// Reports the calls that are waiting for input as aborted, and waits for all outcome reports.
    pub(crate) async fn flush_reports(&self) {
        self.continuations.clear();
        self.reports.close();
        let _ = tokio::time::timeout(REPORT_WAIT, self.reports.wait()).await;
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxy")
            .field("config", &self.config)
            .finish_non_exhaustive()
    }
}
