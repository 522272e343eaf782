//! Finds the session of a request.
//!
//! A session is identified by its session key, so every proxy finds the same one. The cache only
//! saves a registration per request. It grants nothing, because the cluster checks the API key
//! again for each verdict.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use haltgate_client::{Client, OpenError};
use haltgate_decision::{Digest, NanoUsd};
use haltgate_protocol::agent::proxy::{IDENTITY_SESSION_KEY, SESSION_KEY_PREFIX};
use haltgate_protocol::proto::shackle::v1 as sp;
use hyper::StatusCode;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::capacity::{Pool, Reservation};
use crate::cluster::bounded_map::{self, BoundedMap};
use crate::cluster::tenants::{Key, Organization, Tenants};
use crate::config::Config;
use crate::failure::Failure;
use crate::http::inbound::Caller;
use crate::http::workload_token::Claims;
use crate::relay::Relay;
use crate::telemetry::metrics::Metrics;

/// The cache has at most twice this number of sessions.
const CACHE_GENERATION_SIZE: usize = 8_192;
/// The idle time after which a session is registered again. It becomes stale after 90 seconds.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// The age after which a session is registered again as soon as it has no open request, which lets
/// the cluster replace it with a shared session if a guard has permitted that since.
const AGE_MAX: Duration = Duration::from_secs(3_600);
/// The number of connections over which open streams are spread. Each API key needs its own
/// streams, and verdicts would have to wait if streams filled their connection.
const WATCH_CONNECTIONS: usize = 8;
/// The maximum number of registrations in progress. A node accepts this many concurrent requests on
/// one connection.
const REGISTRATIONS_MAX: usize = 1_024;
/// The maximum number of calls that wait for an approver. They share one connection.
const APPROVAL_WAITS_MAX: usize = 1_024;
/// How long a registration waits for the earlier ones of its key before it fails.
const TURN_WAIT_MAX: Duration = Duration::from_secs(10);

/// Puts all requests into one run, as `haltgate run` does.
#[derive(Clone, Default)]
pub struct SingleRun {
    /// The registration of the run, which is sent with the proxy's own credentials. It must have a
    /// session key. The run IDs that requests carry become their `subagent`.
    pub registration: sp::RegisterRequest,
    /// Selects the tool calls that need no verdict from the proxy. By default, all of them need
    /// one.
    pub delegation: Option<Delegation>,
    /// Whether the proxy is also an HTTPS proxy that meters the requests to the providers' hosts.
    pub intercepts: bool,
    /// The [fixed prices](crate::Upstream::fixed_prices) for every upstream and intercepted host.
    pub fixed_prices: BTreeMap<String, NanoUsd>,
    /// Takes the requests for a central proxy and for the default hosts of OpenAI, Anthropic and
    /// Gemini. Its credential must have the same identity as the proxy's own.
    pub relay: Option<Relay>,
}

/// Returns whether another integration, such as a hook, evaluates a tool call before it runs. The
/// arguments are the headers of the model request and the name of the tool.
pub type Delegation = Arc<dyn Fn(&hyper::HeaderMap, &str) -> bool + Send + Sync>;

impl std::fmt::Debug for SingleRun {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SingleRun").finish_non_exhaustive()
    }
}

/// A registered session.
pub struct Session {
    pub id: String,
    /// The client with the caller's credentials.
    pub client: Client,
    /// The same client on other connections, for the streams that watch for halts.
    pub watch_client: Client,
    /// The same client on a connection of its own, so that waiting approvals cannot delay a halt.
    pub approval_client: Client,
    pub approval_waits: Pool,
    /// The client that reports model calls and renews their holds. If the proxy has a certificate,
    /// this does not use the caller's key, which can be revoked or rate limited.
    pub settlement_client: Client,
    /// The caller's key. It is empty if a private proxy uses its own credentials.
    pub key: Arc<Key>,
    pub organization: Arc<Organization>,
    /// Identifies the run. It stays the same if an API key's session is replaced, or if a
    /// workload's token is rotated.
    pub run: Digest,
    /// The caller's JWT if `settlement_client` uses it, so that calls must end before it expires.
    pub settlement_claims: Option<Claims>,
}

/// The sessions that this proxy has used recently.
pub struct Sessions {
    client: Client,
    watch_clients: Vec<Client>,
    /// Uses separate connections, so that verdicts do not queue behind a burst of registrations.
    registration_client: Client,
    registrations: Pool,
    approval_client: Client,
    approval_waits: Pool,
    single_run: Option<sp::RegisterRequest>,
    cache: Mutex<BoundedMap<Entry>>,
    tenants: Arc<Tenants>,
    has_certificate: bool,
    is_private: bool,
}

/// A registration whose result all concurrent requests of a run share.
type Registration = Shared<BoxFuture<'static, Result<Arc<Session>, Failure>>>;

struct Entry {
    registration: Registration,
    created: Instant,
    used: Instant,
}

impl Sessions {
    pub fn new(
        client: Client,
        config: &Config,
        single_run: Option<sp::RegisterRequest>,
        metrics: &Metrics,
    ) -> Result<Self, OpenError> {
        let watch_clients = (0..WATCH_CONNECTIONS).map(|_| client.with_own_connections());
        Ok(Self {
            watch_clients: watch_clients.collect::<Result<_, _>>()?,
            registration_client: client.with_own_connections()?,
            registrations: metrics.pool("registrations", REGISTRATIONS_MAX),
            approval_client: client.with_own_connections()?,
            approval_waits: metrics.pool("approval_waits", APPROVAL_WAITS_MAX),
            client,
            single_run,
            cache: Mutex::new(BoundedMap::new(CACHE_GENERATION_SIZE)),
            tenants: Arc::default(),
            has_certificate: config.has_certificate,
            is_private: config.path_secret.is_some(),
        })
    }

    /// Returns the caller's session, and registers it if necessary. `outdated` is a session that
    /// the cluster has reported as stale or ended.
    pub async fn get(
        &self,
        caller: &Caller,
        outdated: Option<&Arc<Session>>,
    ) -> Result<Arc<Session>, Failure> {
        let api_key = self.api_key(caller)?;
        let run = self.run(caller, api_key);
        let registration = {
            let mut cache = self.cache.lock();
            if let Some(registration) = find(&mut cache, run, outdated) {
                registration
            } else {
                let key = self.tenants.key(api_key);
                let slot = self.registrations.reserve(key.consumer_at(caller.address), 1)?;
                let registration = self.start_registration(caller, api_key, key, run, slot);
                let entry = Entry {
                    registration: registration.clone(),
                    created: Instant::now(),
                    used: Instant::now(),
                };
                cache.make_room(|entry| !entry.is_usable(None));
                cache.insert(run, entry);
                registration
            }
        };
        registration.await
    }

    /// Checks that the cluster accepts the caller's credential, without opening a session.
    pub async fn authenticate(&self, caller: &Caller) -> Result<(), Failure> {
        let api_key = self.api_key(caller)?;
        let _slot = self
            .registrations
            .reserve(self.key(caller)?.consumer_at(caller.address), 1)?;
        let lookup = sp::RegisterRequest {
            lookup_only: true,
            ..register_request(caller, api_key)
        };
        let client = self.registration_client.with_api_key(api_key);
        match Box::pin(client.register_request(lookup)).await {
            Err(status) if status.code() != tonic::Code::NotFound => Err(status.into()),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    fn run(&self, caller: &Caller, api_key: &str) -> Digest {
        match self.single_run {
            Some(_) => bounded_map::key(&[]),
            None => {
                let session_key = caller.run.as_deref().unwrap_or_default();
                bounded_map::key(&[
                    api_key,
                    &caller.agent,
                    &caller.team,
                    &caller.user,
                    &caller.guard,
                    session_key,
                    caller.sdk_session.as_deref().unwrap_or_default(),
                ])
            }
        }
    }

    /// Returns what the proxy knows about the caller's key, without asking the cluster.
    pub fn key(&self, caller: &Caller) -> Result<Arc<Key>, Failure> {
        Ok(self.tenants.key(self.api_key(caller)?))
    }

    fn api_key<'c>(&self, caller: &'c Caller) -> Result<&'c str, Failure> {
        match (&self.single_run, &caller.api_key) {
            (Some(_), _) => Ok(""),
            (None, Some(key)) => Ok(key.expose()),
            (None, None) if self.is_private => Ok(""),
            (None, None) => {
                let message = "The request has no Haltgate API key (hg_...). Send it in place of the \
                               provider's key, or in the header x-haltgate-key. Use that header for a \
                               workload's JWT.";
                Err(Failure::new(StatusCode::UNAUTHORIZED, "invalid_api_key", message))
            }
        }
    }

    fn start_registration(
        &self,
        caller: &Caller,
        api_key: &str,
        key: Arc<Key>,
        run: Digest,
        slot: Reservation,
    ) -> Registration {
        let index = usize::from(key.digest.as_bytes()[0]) % WATCH_CONNECTIONS;
        let watch_client = self.watch_clients.get(index).unwrap_or(&self.client);
        let (registration_client, mut request) = match &self.single_run {
            Some(registration) => (&self.client, registration.clone()),
            None => (&self.registration_client, register_request(caller, api_key)),
        };
        let as_caller = |client: &Client| match api_key {
            "" => client.clone(),
            _ => client.with_api_key(api_key),
        };
        let (client, registration_client) = (as_caller(&self.client), as_caller(registration_client));
        let (watch_client, approval_client) = (as_caller(watch_client), as_caller(&self.approval_client));
        let approval_waits = self.approval_waits.clone();
        let (tenants, own_client) = (
            Arc::clone(&self.tenants),
            self.has_certificate.then(|| self.client.clone()),
        );
        let claims = caller.claims.clone().filter(|_| self.single_run.is_none());
        let sdk_session = caller.sdk_session.clone().filter(|_| self.single_run.is_none());
        // A task continues even if the request that started it is canceled.
        let task = tokio::spawn(async move {
            // With the request ID of an earlier registration, the cluster would replay that response
            // instead of resuming a stale session.
            request.request_id.clear();
            let turn = timeout(TURN_WAIT_MAX, key.registration_turns.acquire()).await;
            let turn = turn.map_err(|_| {
                let message =
                    "The Haltgate cluster is too slow to open this many sessions. Try again shortly.";
                Failure::unavailable(haltgate_client::UNAVAILABLE, message)
            })?;
            let response = match &sdk_session {
                None => registration_client.register_request(request).await?,
                Some(id) => sp::RegisterResponse {
                    organization_id: registration_client.session_state(id).await?.organization_id,
                    session_id: id.clone(),
                    ..sp::RegisterResponse::default()
                },
            };
            drop((slot, turn));
            if own_client.is_some() && sdk_session.is_none() && response.proxy.is_empty() {
                let message = "The cluster did not receive the Haltgate proxy's certificate. Connect the \
                               proxy to the nodes without a load balancer that terminates TLS.";
                tracing::error!("{message}");
                return Err(Failure::unavailable("proxy_unavailable", message));
            }
            // The proxy has already applied the rules of the earlier organization.
            if key
                .organization
                .get()
                .is_some_and(|known| known.id != response.organization_id)
            {
                let message = "The token's issuer now maps it to another organization. Send a new token.";
                return Err(Failure::new(StatusCode::UNAUTHORIZED, "invalid_api_key", message));
            }
            if let Some(claims) = &claims {
                let _ = key.holder.set(bounded_map::key(&[
                    &response.organization_id,
                    &claims.iss,
                    &claims.sub,
                ]));
            }
            let organization = tenants.mark_verified(&key, response.organization_id);
            if own_client.is_none() {
                tenants.warn_about_missing_isolation();
            }
            Ok(Arc::new(Session {
                run: claims
                    .as_ref()
                    .map_or(run, |_| bounded_map::key(&[&response.session_id])),
                settlement_claims: claims.filter(|_| own_client.is_none()),
                id: response.session_id,
                settlement_client: own_client.unwrap_or_else(|| client.clone()),
                client,
                watch_client,
                approval_client,
                approval_waits,
                organization,
                key,
            }))
        });
        let registration = task.map(|result| result.unwrap_or_else(|_| Err(Failure::internal())));
        registration.boxed().shared()
    }
}

fn find(cache: &mut BoundedMap<Entry>, run: Digest, outdated: Option<&Arc<Session>>) -> Option<Registration> {
    let entry = cache.get(run).filter(|entry| entry.is_usable(outdated))?;
    entry.used = Instant::now();
    Some(entry.registration.clone())
}

impl Entry {
    fn is_usable(&self, outdated: Option<&Arc<Session>>) -> bool {
        match self.registration.clone().now_or_never() {
            None => true,
            Some(Err(_)) => false,
            Some(Ok(session)) if outdated.is_some_and(|outdated| Arc::ptr_eq(outdated, &session)) => false,
            // The cache and this function have one reference each. Open requests have the others.
            Some(Ok(session)) => {
                Arc::strong_count(&session) > 2
                    || (self.used.elapsed() < IDLE_MAX && self.created.elapsed() < AGE_MAX)
            }
        }
    }
}

/// Returns the ID in `hg_<id>_<secret>`, which is not secret.
fn key_id(api_key: &str) -> &str {
    api_key.split('_').nth(1).unwrap_or_default()
}

/// Returns the key of the caller's run. The requests that name no run share one.
fn session_key(caller: &Caller, api_key: &str) -> String {
    match (&caller.run, &caller.claims) {
        (Some(run), _) => run.clone(),
        (None, Some(_)) => IDENTITY_SESSION_KEY.to_owned(),
        (None, None) => format!("{SESSION_KEY_PREFIX}{}", key_id(api_key)),
    }
}

fn register_request(caller: &Caller, api_key: &str) -> sp::RegisterRequest {
    sp::RegisterRequest {
        agent_id: caller.agent.clone(),
        team: caller.team.clone(),
        user: caller.user.clone(),
        guard_id: caller.guard.clone(),
        session_key: session_key(caller, api_key),
        shared_session: caller.run.is_none(),
        framework: "haltgate-proxy".to_owned(),
        ..sp::RegisterRequest::default()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::{Caller, Client, Config, Metrics, REGISTRATIONS_MAX, Sessions};
    use crate::config::Secret;

    fn sessions() -> Sessions {
        let client = Client::connect(&["unix:///unused".to_owned()], "".as_ref()).unwrap();
        Sessions::new(client, &Config::default(), None, &Metrics::new().unwrap()).unwrap()
    }

    #[tokio::test]
    async fn invalid_keys_do_not_block_a_new_key_from_another_address() {
        let sessions = sessions();
        let is_refused = |key: &str, address: &str| {
            let caller = Caller {
                api_key: Some(Secret::new(key)),
                address: Some(address.parse().unwrap()),
                ..Caller::default()
            };
            sessions.get(&caller, None).now_or_never().is_some()
        };
        assert!((0..REGISTRATIONS_MAX).any(|key| is_refused(&key.to_string(), "2001:db8::1")));
        assert!(is_refused("new", "2001:db8::2"));
        assert!(!is_refused("new", "192.0.2.1"));
    }

    #[tokio::test]
    async fn burst_of_registrations_is_refused_at_once_beyond_the_share_of_its_key() {
        let sessions = sessions();
        // This test never yields, so every registration stays in progress.
        let refusal = |key: &str, run: usize| {
            let caller = Caller {
                api_key: Some(Secret::new(key)),
                address: Some([192, 0, 2, 1].into()),
                run: Some(run.to_string()),
                ..Caller::default()
            };
            sessions.get(&caller, None).now_or_never().and_then(Result::err)
        };
        assert!((0..910).all(|run| refusal("heavy", run).is_none()));
        let failure = refusal("heavy", 910).unwrap();
        assert!(failure.message.contains("`registrations`") && failure.retry_after.is_some());
        assert!(refusal("heavy", 0).is_none() && refusal("light", 0).is_none());
    }
}
