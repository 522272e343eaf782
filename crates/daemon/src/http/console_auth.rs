//! Who is at the console: whom a client certificate names, or whoever opened a link in this browser. Keys of agents mean
//! nothing here, and cookies nothing anywhere else.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use audit::signed_command::browser_key;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::Response;
use cluster::Priority;
use console::{AuthenticatedUser, Login};
use decision::Timestamp;
use gateway::RpcClient;
use machine::command::{Command, ConsoleUsed};
use machine::row::{CONSOLE_IDLE, CONSOLE_NOTED, Credential};
use wire::rpc::Rpc;
use wire::{Code, RpcError};

use crate::auth::rbac::{Target, permits};
use crate::config::ConfigError;
use crate::http::oidc;
use crate::http::router::HttpState;
use crate::identity::Identity;
use crate::identity::api_key::ConsoleToken;
use crate::identity::caller::{Caller, PresentedCredential};
use crate::identity::quota_key;

/// How long it may take to note that a session is in use. Where it fails, the next page notes it.
const NOTE: Duration = Duration::from_secs(2);

/// The console's paths, over the RPCs that gRPC serves.
///
/// # Errors
/// A file of `[console.oidc]` cannot be used.
pub fn routes(http: &Arc<HttpState>, cluster: RpcClient) -> Result<Router, ConfigError> {
    let pages = console::router(cluster)
        .layer(from_fn_with_state(Arc::clone(http), enter))
        .merge(oidc::routes(http)?);
    Ok(pages.layer(from_fn(console::security_headers)))
}

/// Finds who is there, and says it to the page.
async fn enter(State(http): State<Arc<HttpState>>, request: Request, next: Next) -> Response {
    if console::is_public(request.uri().path()) {
        return next.run(request).await;
    }
    let (mut parts, body) = request.into_parts();
    let provider = http.state.config.console.provider();
    match http.visitor(&parts).await {
        Ok((caller, visitor)) => {
            parts.extensions.insert(Arc::new(visitor));
            let queue = http.queues.for_caller(&caller);
            let request = http.limit_body(Request::from_parts(parts, body), caller);
            // Whoever stops agents does not wait behind their calls.
            let answering = http.user_runtime.spawn(queue.run(next.run(request)));
            answering.await.unwrap_or_else(|_panicked| {
                console::strangers(
                    &RpcError::new(Code::Internal, "the page could not be made"),
                    provider,
                )
            })
        }
        Err(failure) => {
            console::from_elsewhere(&parts).unwrap_or_else(|| console::strangers(&failure, provider))
        }
    }
}

impl HttpState {
    async fn visitor(&self, request: &Parts) -> Result<(Arc<Caller>, AuthenticatedUser), RpcError> {
        let connection = request.extensions.get::<Arc<Caller>>().cloned();
        let connection = connection.ok_or_else(|| self.unauthenticated("a request of no connection"))?;
        let cookie = console::cookie(&request.headers);
        let link = console::link(&request.uri);
        let caller = match link.or(cookie).and_then(ConsoleToken::parse) {
            Some(pass) => self.browser(&connection, &pass, link.is_some()).await?,
            None => None,
        };
        if link.is_some() && caller.is_none() {
            return Err(self.unauthenticated("this link was used, or its minute is over"));
        }
        let login = match &caller {
            Some(_) => Login::Browser,
            None => Login::Certificate,
        };
        let caller = caller.unwrap_or(connection);
        let identity = self.state.admission.authenticate(&caller)?;
        let Identity::User { .. } = identity else {
            return Err(self.unauthenticated("the console is for people: agents and nodes have no business here"));
        };
        if login == Login::Browser && link.is_none() && is_by_hand(request) {
            self.note_use(&caller);
        }
        let may = |rpc: &&Rpc| permits(identity, **rpc, Target::InState);
        let visitor = AuthenticatedUser {
            name: identity.to_string(),
            organization: identity.organization().map(|own| own.as_str().to_owned()),
            may: Rpc::ALL.iter().filter(may).copied().collect(),
            login,
            signed_in_ago: self.signed_in_ago(&caller),
        };
        Ok((caller, visitor))
    }

    /// Whoever opened this browser's session, or made the link; none where it is over.
    async fn browser(
        &self,
        connection: &Arc<Caller>,
        pass: &ConsoleToken,
        is_link: bool,
    ) -> Result<Option<Arc<Caller>>, RpcError> {
        let found = self.credential(connection, pass.id()).await?;
        let found = found.filter(|found| found.secret == pass.digest());
        let Some((holder, console)) = found.and_then(|found| Some((found.holder, found.console?))) else {
            return Ok(None);
        };
        if console.is_link != is_link {
            return Ok(None);
        }
        let identity = Identity::parse_user(&holder.name).map_err(|reason| self.unauthenticated(&reason.to_string()))?;
        let certificate = connection.identity.as_ref().ok();
        if certificate.is_some_and(|shown| shown.to_string() != holder.name) {
            let reason = "the certificate and the browser's session name different people: close the browser, and show one of them";
            return Err(self.unauthenticated(reason));
        }
        Ok(Some(Arc::new(Caller {
            address: connection.address,
            quota_key: quota_key::for_identity(&identity),
            credential: PresentedCredential::Console(pass.id().clone(), Box::new(browser_key(pass.secret()))),
            revocation_keys: console.marks.into_iter().chain([holder.name]).collect(),
            identity: Ok(identity),
        })))
    }

    /// By this node's clock: the log's time stands while nothing is written.
    fn signed_in_ago(&self, caller: &Caller) -> Duration {
        let PresentedCredential::Console(id, _) = &caller.credential else {
            return Duration::ZERO;
        };
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let row = self.state.node.reader().row::<Credential>(id).ok().flatten();
        row.map_or(Duration::MAX, |row| {
            now.saturating_sub(Duration::from_nanos(row.issued_at.nanos()))
        })
    }

    /// A session lasts as long as somebody uses it. That is written down when a minute of it has gone.
    fn note_use(&self, caller: &Caller) {
        let PresentedCredential::Console(id, _) = &caller.credential else {
            return;
        };
        let row = self.state.node.reader().row::<Credential>(id).ok().flatten();
        let Some((ends, Some(console))) = row.map(|row| (row.expires_at, row.console)) else {
            return;
        };
        // The log's own time decides when it ends; this only finds out whether it is worth an entry.
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let now = Timestamp::from_nanos(u64::try_from(since.as_nanos()).unwrap_or(u64::MAX));
        if ends >= console.until || now.plus(CONSOLE_IDLE).since(ends) < CONSOLE_NOTED {
            return;
        }
        let (node, used) = (self.state.node.clone(), ConsoleUsed { id: id.clone() });
        tokio::spawn(async move {
            let noted = node
                .propose(Command::ConsoleUsed(used), Priority::Call, NOTE)
                .await;
            if let Err(reason) = noted {
                tracing::debug!(%reason, "the use of a browser session was not noted");
            }
        });
    }

    pub fn unauthenticated(&self, reason: &str) -> RpcError {
        self.state.admission.unauthenticated("console", reason.to_owned())
    }
}

/// Says whether a person asked, and not the script of a page that stands open.
fn is_by_hand(request: &Parts) -> bool {
    !request.headers.contains_key("x-haltgate-poll") && !request.uri.path().ends_with("/events")
}
