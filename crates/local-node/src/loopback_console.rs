//! Serves the web console on a loopback port of the user's machine.
//!
//! ```text
//!   browser ── HTTP ──► sign_in ──► pages (the `console` crate) ──► forwarding ── gRPC ──► cluster
//! ```
//!
//! The pages are the same as on a node, but they are rendered in this process, which sends their
//! RPCs with the user's certificate like any other command. The console therefore works wherever
//! the CLI does, including through a forwarded port, and the browser never sees the cluster's
//! certificate. The cluster authorizes every RPC, so the console adds no permissions.
//!
//! A proxy for the node's HTTPS port would need a second forwarded port, and could act as only one
//! identity. This process chooses a certificate for each RPC, so the owner of a local node can both
//! administer and approve.

mod forwarding;
mod sign_in;

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::middleware::{from_fn, from_fn_with_state};
use haltgate_client::remote::{Remote, RequestError};
use haltgate_client::{Credentials, OpenError};
use haltgate_connection::launch_browser;
use haltgate_console::{AuthenticatedUser, Login};
use haltgate_decision::identity::Identity;
use haltgate_protocol::rpc::Rpc;
use haltgate_server::auth::rbac::{Target, permits};
use haltgate_terminal::output::{self, outln};
use haltgate_terminal::{Diagnostic, ExitStatus};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use self::forwarding::Forwarder;
use self::sign_in::{LINK_LIFETIME, SignIn};

/// How many ports to try. A port that is free for IPv4 is rarely in use for IPv6.
const BIND_ATTEMPTS_MAX: u32 = 8;

/// A user's identity, and a connection that authenticates as that user.
#[derive(Debug)]
pub struct ConsoleUser {
    identity: Identity,
    remote: Remote,
}

impl ConsoleUser {
    /// Fails if the certificate cannot be read or does not belong to a user.
    pub fn new(
        endpoints: &[String],
        credentials: &Credentials,
        timeout: Duration,
    ) -> Result<Self, ConsoleError> {
        let (_, name) = credentials.name()?;
        let identity = Identity::parse_user(&name).map_err(|_| ConsoleError::NotAUser(name.clone()))?;
        let remote = Remote::new(endpoints, credentials, timeout)?;
        Ok(Self { identity, remote })
    }

    fn may_call(&self, rpc: Rpc) -> bool {
        permits(&self.identity, rpc, Target::CheckedLater)
    }
}

/// A console that is served until this value is dropped.
pub struct LoopbackConsole {
    link: String,
    /// The identities as which the console acts, for display.
    identities: String,
    _servers: JoinSet<io::Result<()>>,
}

impl LoopbackConsole {
    /// Starts serving the console on `port`, or on a free port if it is 0. The console acts as
    /// `user`, and as `approver` for the operations that need the approver role.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable or rejects the user, or if the port is in use.
    pub async fn start(
        user: ConsoleUser,
        approver: Option<ConsoleUser>,
        port: u16,
    ) -> Result<Self, ConsoleError> {
        // Every role may send this request. It reports connection problems in the terminal, before
        // the browser opens.
        let probe = haltgate_protocol::proto::haltgate::admin::v1::HaltsListRequest::default();
        user.remote.call(probe).await?;
        let approver = approver.filter(|approver| approver.identity != user.identity);
        let identities = match &approver {
            Some(approver) => format!("{} and approve as {}", user.identity, approver.identity),
            None => user.identity.to_string(),
        };
        let is_permitted = |rpc: &Rpc| approver.iter().chain([&user]).any(|user| user.may_call(*rpc));
        let sign_in = Arc::new(SignIn::new(
            AuthenticatedUser {
                name: user.identity.to_string(),
                approver_name: approver.as_ref().map(|approver| approver.identity.to_string()),
                organization: user.identity.organization().map(|id| id.as_str().to_owned()),
                allowed_rpcs: Rpc::ALL.iter().copied().filter(is_permitted).collect(),
                login: Login::Browser,
                // The certificate authenticates every request. Requiring a recent sign-in would not
                // protect an unattended machine, on which anyone can run this command again.
                signed_in_ago: Duration::ZERO,
            },
            Instant::now(),
        ));
        let (port, listeners) = bind(port).await.map_err(ConsoleError::Listen)?;
        let link = sign_in.link(port);
        let forwarder = Forwarder {
            user,
            approver,
            sign_in: Arc::clone(&sign_in),
        };
        let routes = haltgate_console::router(forwarder.into_client())
            .fallback(async || axum::response::Redirect::to("/console"))
            .layer(from_fn_with_state(sign_in, sign_in::authenticate))
            .layer(from_fn(haltgate_console::security_headers));
        let serve = |listener| axum::serve(listener, routes.clone()).into_future();
        Ok(Self {
            link,
            identities,
            _servers: listeners.into_iter().map(serve).collect(),
        })
    }

    /// Returns the sign-in link, which works once.
    pub fn link(&self) -> &str {
        &self.link
    }

    /// Prints the sign-in link. If `open_browser` is set and the command runs in a terminal, this
    /// also opens the link in the user's browser.
    pub fn announce(&self, open_browser: bool) {
        let minutes = LINK_LIFETIME.as_secs() / 60;
        outln!("In the web console, you act as {}.", self.identities);
        if open_browser && output::is_interactive() && launch_browser(self.link()) {
            outln!(
                "If your browser does not open it, use this link. It works once, within {minutes} minutes:"
            );
        } else {
            outln!("Open this link in a browser on this machine. It works once, within {minutes} minutes:");
        }
        outln!("  {}", self.link());
    }
}

/// Omits the sign-in link, which is a secret.
impl fmt::Debug for LoopbackConsole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LoopbackConsole")
            .field("identities", &self.identities)
            .finish_non_exhaustive()
    }
}

/// The reason why the console cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ConsoleError {
    /// The credentials or endpoints are unusable.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A request failed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The certificate has this identity, which is not a user's.
    #[error("the certificate identifies {0}, but only users can open the console")]
    NotAUser(String),
    /// The port cannot be bound.
    #[error("cannot listen on a loopback port for the console: {0}")]
    Listen(io::Error),
}

impl Diagnostic for ConsoleError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::Open(error) => error.exit_status(),
            Self::Request(error) => error.exit_status(),
            Self::NotAUser(_) => ExitStatus::Usage,
            Self::Listen(_) => ExitStatus::Failure,
        }
    }

    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Open(error) => return error.hint(),
            Self::Request(error) => return error.hint(),
            Self::NotAUser(_) => "pass the certificate of an admin, operator, approver or auditor in --cert",
            Self::Listen(_) => "pass another port in --port, or 0 to select a free one",
        };
        Some(hint.to_owned())
    }
}

/// Listens on the same port of both loopback addresses. Browsers try IPv6 first, so a program that
/// listened on that address could otherwise receive the sign-in link and the cookie.
async fn bind(requested: u16) -> io::Result<(u16, Vec<TcpListener>)> {
    for _ in 0..BIND_ATTEMPTS_MAX {
        let ipv4 = TcpListener::bind((Ipv4Addr::LOCALHOST, requested)).await?;
        let port = ipv4.local_addr()?.port();
        match TcpListener::bind((Ipv6Addr::LOCALHOST, port)).await {
            Ok(ipv6) => return Ok((port, vec![ipv4, ipv6])),
            Err(error) if error.kind() == ErrorKind::AddrInUse => {}
            // IPv6 is disabled on this machine.
            Err(_) => return Ok((port, vec![ipv4])),
        }
    }
    Err(ErrorKind::AddrInUse.into())
}
