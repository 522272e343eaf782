//! Authorizes requests to Amazon Bedrock, Vertex AI and Azure OpenAI with each cloud's standard
//! credentials.
//!
//! The order of the sources and the cache belong here. The `reqsign` crates implement SigV4 and
//! the protocols of AWS and Google. The choice of the requests to authorize belongs to the proxy.

#![deny(missing_docs)]

mod aws;
mod azure;
mod chain;
mod google;
mod system;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderValue;
use http::header::AUTHORIZATION;
use http::request::Parts;
use parking_lot::Mutex;
use reqsign_core::Context;
use reqsign_core::time::Timestamp;

use crate::chain::{Chain, Secret};

/// How long before their expiry credentials are refreshed. Metadata servers return the old
/// credentials until about four minutes are left.
const REFRESH_MARGIN: Duration = Duration::from_secs(3 * 60);
/// The shortest time between two refreshes, which protects a token service that is failing.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// How often credentials without an expiry are read again, because tools rewrite profile files.
const REREAD_INTERVAL: Duration = Duration::from_secs(60);
/// The timeout for a metadata server at startup. On a machine without one, nothing answers.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(3);

/// A cloud provider.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cloud {
    /// Amazon Web Services.
    Aws,
    /// Google Cloud.
    Google,
    /// Microsoft Azure.
    Azure,
}

impl Cloud {
    fn chain(self) -> &'static Chain {
        match self {
            Self::Aws => &aws::CHAIN,
            Self::Google => &google::CHAIN,
            Self::Azure => &azure::CHAIN,
        }
    }
}

impl fmt::Display for Cloud {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Aws => "AWS",
            Self::Google => "Google Cloud",
            Self::Azure => "Azure",
        })
    }
}

/// The service and the region for which an AWS signature is valid.
#[derive(Debug, Clone, Copy)]
pub struct SigningScope<'a> {
    /// The signing name of the service, such as `bedrock`.
    pub service: &'a str,
    /// The region, such as `us-east-1`.
    pub region: &'a str,
}

/// The reason why a request cannot be authorized. It never contains a secret.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// No source is configured, and no metadata server has credentials.
    #[error("found no {cloud} credentials; tried {tried}; {}", .cloud.chain().hint)]
    NotFound {
        /// The cloud whose sources were tried.
        cloud: Cloud,
        /// The sources, and the reason why the metadata server failed.
        tried: String,
    },
    /// A source is configured, but it failed.
    #[error("cannot get {cloud} credentials from {origin}: {reason}")]
    Source {
        /// The cloud to which the source belongs.
        cloud: Cloud,
        /// The name of the source.
        origin: &'static str,
        /// What failed.
        reason: String,
    },
    /// The source returned credentials that have already expired.
    #[error("the {0} credentials have expired; renew them, and check this machine's clock")]
    Expired(Cloud),
    /// The request cannot be signed, or a credential is not a valid header value.
    #[error("cannot authorize the request: {0}")]
    Request(String),
}

/// The credentials for one cloud, which are cached and refreshed before they expire.
pub struct Credentials {
    cloud: Cloud,
    context: Context,
    cache: Mutex<Cache>,
    /// Held during a refresh.
    refreshing: tokio::sync::Mutex<()>,
}

#[derive(Clone)]
struct Cache {
    secret: Arc<Secret>,
    /// `None` if the secret is never refreshed.
    refresh_at: Option<Timestamp>,
    /// The error of the last refresh.
    failure: Option<Error>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("cloud", &self.cloud)
            .finish_non_exhaustive()
    }
}

impl Credentials {
    /// Finds and fetches the credentials, so that missing ones are reported at startup.
    ///
    /// # Errors
    /// Fails if no source has credentials, or if the first source that is configured fails.
    pub async fn load(cloud: Cloud) -> Result<Self, Error> {
        Self::load_from(cloud, system::context(system::environment())).await
    }

    async fn load_from(cloud: Cloud, context: Context) -> Result<Self, Error> {
        let secret = chain::fetch(cloud, &context, DISCOVERY_TIMEOUT).await?;
        let now = Timestamp::now();
        let cache = Cache::new(secret, now);
        cache.unexpired(now).ok_or(Error::Expired(cloud))?;
        Ok(Self::new(cloud, context, cache))
    }

    /// Loads AWS access keys from the environment or the profile files, without using the network
    /// or running a program. They are never refreshed, so [`Self::authorize`] always signs with
    /// the key that [`Self::access_key_id`] returns.
    pub async fn load_local_aws() -> Option<Self> {
        Self::load_local_aws_from(system::context(system::environment())).await
    }

    async fn load_local_aws_from(context: Context) -> Option<Self> {
        let cache = Cache {
            secret: Arc::new(Secret::Aws(aws::local_keys(&context).await?)),
            refresh_at: None,
            failure: None,
        };
        Some(Self::new(Cloud::Aws, context, cache))
    }

    fn new(cloud: Cloud, context: Context, cache: Cache) -> Self {
        Self {
            cloud,
            context,
            cache: Mutex::new(cache),
            refreshing: tokio::sync::Mutex::new(()),
        }
    }

    /// Returns the current AWS access key ID, or `None` for another cloud or an expired key.
    pub async fn access_key_id(&self) -> Option<String> {
        match &*self.current(Timestamp::now).await.ok()? {
            Secret::Aws(keys) => Some(keys.access_key_id.clone()),
            Secret::Token(_) => None,
        }
    }

    /// Sets the headers that authorize a request, and replaces those of an earlier authorization.
    ///
    /// The URI must be absolute and percent-encoded as it will be sent. An AWS signature covers the
    /// method, the URI, the body, `Host`, `Content-Type` and the `x-amz*` headers, so these must
    /// not change afterward. Only AWS uses `body` and `scope`.
    ///
    /// # Errors
    /// Fails if the credentials have expired and cannot be refreshed, or if the request cannot be
    /// signed. The request is then unchanged.
    pub async fn authorize(
        &self,
        request: &mut Parts,
        body: &[u8],
        scope: SigningScope<'_>,
    ) -> Result<(), Error> {
        let token = match &*self.current(Timestamp::now).await? {
            Secret::Aws(keys) => {
                return aws::sign(request, body, scope, keys, Timestamp::now())
                    .map_err(|error| Error::Request(error.to_string()));
            }
            Secret::Token(token) => token.clone(),
        };
        let mut bearer = HeaderValue::try_from(format!("Bearer {}", token.value))
            .map_err(|_invalid| Error::Request("the access token has invalid characters".to_owned()))?;
        bearer.set_sensitive(true);
        request.headers.insert(AUTHORIZATION, bearer);
        // The caller must not choose the project that is billed for the use of our credentials.
        request.headers.remove(google::QUOTA_PROJECT);
        if let Some(project) = token.quota_project {
            request.headers.insert(google::QUOTA_PROJECT, project);
        }
        Ok(())
    }

    /// Returns an unexpired secret, after refreshing it if that is due.
    async fn current(&self, now: impl Fn() -> Timestamp) -> Result<Arc<Secret>, Error> {
        let mut cache = self.cache.lock().clone();
        if cache.is_due(now()) {
            let _refreshing = match (self.refreshing.try_lock(), cache.unexpired(now())) {
                (Ok(guard), _) => guard,
                (Err(_busy), Some(secret)) => return Ok(secret),
                (Err(_busy), None) => self.refreshing.lock().await,
            };
            cache = self.cache.lock().clone();
            if cache.is_due(now()) {
                match chain::fetch(self.cloud, &self.context, system::REQUEST_TIMEOUT).await {
                    Ok(secret) => cache = Cache::new(secret, now()),
                    Err(error) => {
                        tracing::warn!(%error, "cannot refresh the cloud credentials");
                        cache.refresh_at = Some(now().saturating_add(REFRESH_INTERVAL_MIN));
                        cache.failure = Some(error);
                    }
                }
                *self.cache.lock() = cache.clone();
            }
        }
        let secret = cache.unexpired(now());
        secret.ok_or_else(|| cache.failure.unwrap_or(Error::Expired(self.cloud)))
    }
}

impl Cache {
    fn new(secret: Secret, now: Timestamp) -> Self {
        let delay = secret.expires_at().map_or(REREAD_INTERVAL, |expiry| {
            let lifetime = u64::try_from(expiry.as_second() - now.as_second()).unwrap_or(0);
            Duration::from_secs(lifetime).saturating_sub(REFRESH_MARGIN)
        });
        Self {
            secret: Arc::new(secret),
            refresh_at: Some(now.saturating_add(delay.max(REFRESH_INTERVAL_MIN))),
            failure: None,
        }
    }

    fn is_due(&self, now: Timestamp) -> bool {
        self.refresh_at.is_some_and(|time| time <= now)
    }

    fn unexpired(&self, now: Timestamp) -> Option<Arc<Secret>> {
        let is_valid = self.secret.expires_at().is_none_or(|expiry| now < expiry);
        is_valid.then(|| Arc::clone(&self.secret))
    }
}

#[cfg(test)]
mod tests;
