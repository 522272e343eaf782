//! Caches the signing keys and the endpoints of one issuer.
//!
//! One background task does all fetching, so there is only one fetch at a time, and a token with a
//! known key never waits for the issuer. A failed fetch keeps the cached keys. A successful fetch
//! withdraws the keys that it lacks, which also invalidates the tokens that they have verified.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use haltgate_state_machine::row::issuer::Issuer;
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::issuers::claims::sanitize;
use crate::issuers::connections::{Connections, FetchError};

/// The time between regular fetches, which is also how long a withdrawn key can still work.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// The time between regular fetches while they fail.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// The minimum time between the fetches that requests cause. Anyone can send an unknown key ID.
pub const DEMAND_INTERVAL: Duration = Duration::from_secs(10);
/// How long a request waits for a fetch.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The cache. Dropping it ends its task.
pub struct KeyCache {
    state: watch::Sender<State>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct State {
    keys: Vec<SigningKey>,
    discovery: Option<Arc<Discovery>>,
    /// The error of the last fetch, if it failed.
    error: Option<FetchError>,
    /// Whether a fetch is in progress. Setting it wakes the task.
    is_fetching: bool,
    /// The last time at which a request caused a fetch.
    demanded_at: Option<Instant>,
    /// The key ID that this request asked for.
    demanded_id: Option<String>,
    /// The keys that the last successful fetch withdrew.
    withdrawn: Vec<SigningKey>,
}

/// A public key of an issuer.
#[derive(Debug, Clone)]
pub struct SigningKey {
    pub jwk: Jwk,
    /// Set when the issuer no longer publishes the key.
    pub is_withdrawn: Arc<AtomicBool>,
}

/// An issuer's discovery document. An issuer for workloads usually has no endpoints.
#[derive(Default, Deserialize)]
pub struct Discovery {
    issuer: String,
    jwks_uri: String,
    pub authorization_endpoint: Option<String>,
    pub scopes_supported: Option<Vec<String>>,
    pub token_endpoint: Option<String>,
    pub userinfo_endpoint: Option<String>,
}

/// A JWK set whose keys are parsed individually, so that an unknown key type does not invalidate
/// the others.
#[derive(Default, Serialize, Deserialize)]
struct RawKeySet {
    keys: Vec<Value>,
}

type Fetched = Result<(Discovery, RawKeySet), FetchError>;

impl KeyCache {
    /// Starts to fetch an issuer's keys. They are saved in `file`, so that a node that restarts during
    /// the issuer's outage still has them.
    pub fn start(connections: Arc<Connections>, issuer: Arc<Issuer>, file: PathBuf) -> Self {
        let saved = std::fs::read(&file)
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok());
        Self::with_source(saved.unwrap_or_default(), move || {
            let (connections, issuer, file) = (Arc::clone(&connections), Arc::clone(&issuer), file.clone());
            async move {
                let fetched = fetch(&connections, &issuer).await.inspect_err(|error| {
                    tracing::warn!(url = %issuer.url, %error, "cannot fetch an issuer's keys; cached keys remain valid");
                })?;
                if let Err(error) =
                    tokio::fs::write(&file, serde_json::to_vec(&fetched.1).unwrap_or_default()).await
                {
                    tracing::warn!(%error, "cannot save an issuer's keys");
                }
                Ok(fetched)
            }
        })
    }

    fn with_source<F: Future<Output = Fetched> + Send + 'static>(
        saved: RawKeySet,
        mut source: impl FnMut() -> F + Send + 'static,
    ) -> Self {
        let mut initial = State {
            is_fetching: true,
            ..State::default()
        };
        initial.set_keys(saved);
        let (state, mut changes) = watch::channel(initial);
        let shared = state.clone();
        let task = tokio::spawn(async move {
            loop {
                let fetched = source().await;
                let pause = if fetched.is_ok() {
                    REFRESH_INTERVAL
                } else {
                    RETRY_INTERVAL
                };
                shared.send_modify(|state| state.finish_fetch(fetched));
                let is_due = timeout(pause, changes.wait_for(|state| state.is_fetching))
                    .await
                    .is_err();
                if is_due {
                    shared.send_modify(|state| state.is_fetching = true);
                }
            }
        });
        Self { state, task }
    }

    /// Returns the key with this ID, if the issuer has it. The ID is optional if there is one key.
    pub async fn key(&self, id: Option<&str>) -> Result<Option<SigningKey>, FetchError> {
        self.find(id, |state| match (id, state.keys.as_slice()) {
            (None, [only]) => Some(only.clone()),
            (_, keys) => keys
                .iter()
                .find(|key| key.jwk.common.key_id.as_deref() == id)
                .cloned(),
        })
        .await
    }

    /// Returns the discovery document of a login issuer.
    pub async fn discovery(&self) -> Result<Arc<Discovery>, FetchError> {
        self.find(None, |state| state.discovery.clone())
            .await?
            .ok_or(FetchError::Pending)
    }

    /// Looks for a value, and again after a fetch if it is missing and the rate limit permits one.
    async fn find<T>(
        &self,
        key_id: Option<&str>,
        select: impl Fn(&State) -> Option<T>,
    ) -> Result<Option<T>, FetchError> {
        let cached = select(&self.state.borrow());
        if cached.is_some() {
            return Ok(cached);
        }
        let mut is_conclusive = false;
        self.state.send_if_modified(|state| {
            let has_started = state.demand_fetch(key_id);
            // Otherwise, forged key IDs could use up the rate limit and make a new key look invalid.
            is_conclusive = state.is_fetching || state.is_known_missing(key_id);
            has_started
        });
        let mut changes = self.state.subscribe();
        let Ok(Ok(state)) = timeout(WAIT_MAX, changes.wait_for(|state| !state.is_fetching)).await else {
            return Err(FetchError::Pending);
        };
        match (&state.error, select(&state)) {
            (Some(error), _) => Err(error.clone()),
            (None, None) if !is_conclusive => Err(FetchError::TooSoon),
            (None, found) => Ok(found),
        }
    }
}

impl Drop for KeyCache {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl State {
    /// Starts a fetch if the rate limit permits one, and returns whether it did.
    fn demand_fetch(&mut self, key_id: Option<&str>) -> bool {
        if self.is_fetching || self.demanded_at.is_some_and(|at| at.elapsed() < DEMAND_INTERVAL) {
            return false;
        }
        (self.is_fetching, self.demanded_at) = (true, Some(Instant::now()));
        self.demanded_id = key_id.map(str::to_owned);
        true
    }

    fn is_known_missing(&self, key_id: Option<&str>) -> bool {
        self.demanded_id.as_deref() == key_id
            || self
                .withdrawn
                .iter()
                .any(|key| key.jwk.common.key_id.as_deref() == key_id)
    }

    fn finish_fetch(&mut self, fetched: Fetched) {
        (self.is_fetching, self.error) = (false, fetched.as_ref().err().cloned());
        if let Ok((discovery, set)) = fetched {
            self.discovery = Some(Arc::new(discovery));
            self.set_keys(set);
        }
    }

    fn set_keys(&mut self, set: RawKeySet) {
        let mut previous = std::mem::take(&mut self.keys);
        let parsed = set
            .keys
            .into_iter()
            .filter_map(|key| serde_json::from_value::<Jwk>(key).ok());
        for jwk in parsed.filter(|jwk| jwk.common.public_key_use != Some(PublicKeyUse::Encryption)) {
            let is_same = |old: &SigningKey| {
                old.jwk.algorithm == jwk.algorithm && old.jwk.common.key_id == jwk.common.key_id
            };
            let index = previous.iter().position(is_same);
            let is_withdrawn = index
                .map(|index| previous.remove(index).is_withdrawn)
                .unwrap_or_default();
            self.keys.push(SigningKey { jwk, is_withdrawn });
        }
        self.withdrawn = previous;
        for key in &self.withdrawn {
            key.is_withdrawn.store(true, Ordering::Release);
        }
    }
}

async fn fetch(connections: &Connections, issuer: &Issuer) -> Fetched {
    let mut discovery = Discovery::default();
    if issuer.login.is_some() || issuer.keys_url.is_none() {
        let url = format!(
            "{}/.well-known/openid-configuration",
            issuer.url.trim_end_matches('/')
        );
        discovery = connections.get(&url).await?;
        if discovery.issuer != issuer.url {
            let (configured, reported) = (issuer.url.clone(), sanitize(&discovery.issuer));
            return Err(FetchError::WrongIssuer { configured, reported });
        }
    }
    let keys = connections
        .get(issuer.keys_url.as_ref().unwrap_or(&discovery.jwks_uri))
        .await?;
    Ok((discovery, keys))
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use parking_lot::Mutex;
    use serde_json::json;
    use tokio::time::sleep;

    use super::*;

    const LATENCY: Duration = Duration::from_secs(1);

    struct Source {
        /// The ID of the published key, or `None` during an outage.
        key_id: Option<&'static str>,
        fetches: u32,
    }

    fn start(key_id: Option<&'static str>) -> (KeyCache, Arc<Mutex<Source>>) {
        let source = Arc::new(Mutex::new(Source { key_id, fetches: 0 }));
        let shared = Arc::clone(&source);
        let cache = KeyCache::with_source(RawKeySet::default(), move || {
            shared.lock().fetches += 1;
            respond(shared.lock().key_id)
        });
        (cache, source)
    }

    async fn respond(key_id: Option<&'static str>) -> Fetched {
        sleep(LATENCY).await;
        let id = key_id.ok_or(FetchError::Secret)?;
        let keys = vec![json!({ "kty": "RSA", "kid": id, "n": "AQAB", "e": "AQAB" })];
        Ok((Discovery::default(), RawKeySet { keys }))
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_requests_share_one_fetch() {
        let (cache, source) = start(Some("a"));
        let keys = join_all((0..10_000).map(|_| cache.key(Some("a")))).await;
        assert!(keys.iter().all(|key| matches!(key, Ok(Some(_)))));
        assert_eq!(source.lock().fetches, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn unknown_key_ids_cause_one_fetch_per_interval() {
        for published in [Some("a"), None] {
            let (cache, source) = start(published);
            for number in 0..1_000 {
                let found = cache.key(Some(&number.to_string())).await;
                assert_eq!(matches!(found, Ok(None)), published.is_some() && number < 2);
            }
            assert_eq!(source.lock().fetches, 2);
            source.lock().key_id = Some("b");
            sleep(DEMAND_INTERVAL).await;
            assert!(cache.key(Some("b")).await.unwrap().is_some());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn cached_key_survives_an_outage() {
        let (cache, source) = start(Some("a"));
        let key = cache.key(Some("a")).await.unwrap().unwrap();
        source.lock().key_id = None;
        sleep(REFRESH_INTERVAL * 100).await;
        assert!(cache.key(Some("b")).await.is_err());
        assert!(cache.key(Some("a")).await.unwrap().is_some());
        assert!(!key.is_withdrawn.load(Ordering::Acquire));
    }

    #[tokio::test(start_paused = true)]
    async fn key_is_withdrawn_without_any_request() {
        let (cache, source) = start(Some("a"));
        let key = cache.key(Some("a")).await.unwrap().unwrap();
        sleep(REFRESH_INTERVAL + LATENCY * 2).await;
        assert!(!key.is_withdrawn.load(Ordering::Acquire));
        source.lock().key_id = Some("b");
        sleep(REFRESH_INTERVAL + LATENCY * 2).await;
        assert!(key.is_withdrawn.load(Ordering::Acquire));
        assert!(cache.key(Some("a")).await.unwrap().is_none());
    }
}
