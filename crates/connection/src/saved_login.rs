//! The logins that `haltgate login` saves, with one private file for each cluster.
//!
//! A saved login has two credentials. The *login token* has the user's roles, and only the user's
//! own commands send it. The *agent key* is a personal key, which can only make calls. Coding
//! agents receive that key.
//!
//! The key works only while the issuer accepts the user. A node asks the issuer when it sees the
//! login token, so using either credential sends that token from time to time.

mod api;
mod error;

use std::fs::{self, File, TryLockError};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use std::{fmt, slice};

use futures::future::BoxFuture;
use haltgate_client::{Client, TokenSource, error_detail, request_id};
use haltgate_protocol::codec::Bytes;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::rpc::{Rpc, Unary};
use haltgate_terminal::{file_error, output};
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

use self::api::LoginApi;
pub use self::api::{Profile, normalize_url};
pub use self::error::LoginError;
use crate::files::{AtomicFile, create_private_dir};
use crate::local_node::state_dir;

const LOGINS_DIR: &str = "logins";
/// How long a request waits for a refresh. It must not hold up a tool call or the kill switch.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay before a failed refresh is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// The time limit for taking the lock. It covers another process's requests.
const LOCK_TIMEOUT: Duration = Duration::from_secs(45);
const RPC_TIMEOUT: Duration = Duration::from_secs(10);
/// The lifetime of an agent key. The key of an abandoned machine uses the user's quota this long.
const AGENT_KEY_SECONDS: u32 = 30 * 86_400;
/// The age at which an agent key is replaced. The old key stays valid for the runs that have it.
const AGENT_KEY_RENEWAL: Duration = Duration::from_secs(21 * 86_400);

/// A user's login for one cluster. As a [`TokenSource`], it supplies the login token.
#[derive(Clone, Serialize, Deserialize)]
pub struct SavedLogin {
    /// The cluster's URL, as [`normalize_url`] returns it.
    pub url: String,
    /// A copy of the CA certificates for verifying the nodes, or `None` for those of the system.
    pub ca: Option<PathBuf>,
    /// The user as of the last refresh.
    pub profile: Profile,
    token: String,
    agent_key: Option<AgentKey>,
    signed_in_at: SystemTime,
    refresh_at: SystemTime,
}

#[derive(Clone, Serialize, Deserialize)]
struct AgentKey {
    id: String,
    key: String,
    issued_at: SystemTime,
    /// The ID of the key that this one replaced, which signing out must revoke too.
    previous_id: Option<String>,
}

impl AgentKey {
    fn age(&self) -> Duration {
        self.issued_at.elapsed().unwrap_or_default()
    }
}

impl SavedLogin {
    /// Signs the user in and saves the login. `ca` defaults to that of the previous login for `url`.
    pub async fn sign_in(url: &str, ca: Option<&Path>) -> Result<Self, LoginError> {
        let url = normalize_url(url)?;
        // Signing in replaces a damaged file.
        let previous_ca = Self::load(&url).ok().and_then(|login| login.ca);
        let ca = ca.or(previous_ca.as_deref());
        let api = LoginApi::new(&url, ca)?;
        Box::pin(check_connection(&url, ca, &api)).await?;
        let (token, profile) = Box::pin(api.sign_in()).await?;

        let (_lock, now) = (lock(&url).await?, SystemTime::now());
        let refresh_at = next_refresh(&profile);
        let mut login = Self {
            url,
            ca: None,
            profile,
            token,
            agent_key: None,
            signed_in_at: now,
            refresh_at,
        };
        if let Some(source) = ca {
            let (copy, pem) = (
                path(&login.url, "crt")?,
                fs::read(source).map_err(file_error(source))?,
            );
            AtomicFile::write(&copy, &pem).map_err(file_error(&copy))?;
            login.ca = Some(copy);
        }
        if let Ok(mut previous) = Self::load(&login.url) {
            // Keeping the agent key saves quota, unless it was revoked or is another user's.
            let [new, old] =
                [&login, &previous].map(|login| (&login.profile.organization, &login.profile.user));
            let is_same_user = new == old;
            let listed = login.call(admin::CredentialsListRequest::default()).await.ok();
            let all_keys = listed.filter(|page| page.next_page_token.is_empty());
            login.agent_key = previous.agent_key.take_if(|key| {
                is_same_user
                    && all_keys.is_none_or(|all| all.credentials.iter().any(|other| other.key_id == key.id))
            });
            // The previous login has usually ended.
            let _ended = Box::pin(previous.revoke()).await;
        }
        login.save()?;
        Ok(login)
    }

    /// Revokes the agent key, ends the login and deletes its files. If the cluster does not confirm
    /// this, it prints a warning and deletes them anyway.
    pub async fn sign_out(url: &str) -> Result<(), LoginError> {
        let _lock = lock(url).await?;
        let revoked = match Self::load(url) {
            Ok(login) => Box::pin(login.revoke())
                .await
                .map_err(|status| LoginError::Request(status.into())),
            Err(error @ LoginError::NotSignedIn(_)) => return Err(error),
            Err(error) => Err(error),
        };
        if let Err(error) = revoked {
            output::warning(&format!("the cluster did not confirm the sign-out: {error}"));
            output::hint(&format!("check your personal keys at {url}/console/keys"));
        }
        let file = path(url, "json")?;
        fs::remove_file(&file).map_err(file_error(&file))?;
        // Most logins have no CA file.
        let _removed = fs::remove_file(path(url, "crt")?);
        Ok(())
    }

    /// Returns the URLs of all saved logins, in alphabetical order.
    pub fn urls() -> Vec<String> {
        let Ok(Ok(entries)) = state_dir().map(|dir| dir.join(LOGINS_DIR).read_dir()) else {
            return Vec::new();
        };
        let mut urls = Vec::from_iter(entries.flatten().filter_map(|entry| {
            let name = entry.file_name().into_string().ok()?;
            name.strip_suffix(".json")
                .map(|authority| format!("https://{authority}"))
        }));
        urls.sort();
        urls
    }

    /// Returns the login with which the user signed in most recently.
    pub fn most_recent() -> Result<Option<Self>, LoginError> {
        let logins: Result<Vec<_>, _> = Self::urls().iter().map(|url| Self::load(url)).collect();
        Ok(logins?.into_iter().max_by_key(|login| login.signed_in_at))
    }

    /// Returns the login for a cluster, and fails if there is none.
    pub fn load(url: &str) -> Result<Self, LoginError> {
        let file = path(url, "json")?;
        match fs::read(&file) {
            // The parser's message could quote a secret.
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|_| LoginError::Damaged(url.to_owned())),
            Err(error) if error.kind() == ErrorKind::NotFound => Err(LoginError::NotSignedIn(url.to_owned())),
            Err(error) => Err(file_error(&file)(error).into()),
        }
    }

    /// Returns a client that sends the agent key, and refreshes the login for as long as it is used.
    pub fn agent_client(&self) -> Result<Client, LoginError> {
        Ok(self.client()?.with_token_source(self.agent_key_source()))
    }

    /// Returns a source that supplies [`Self::agent_key`], and refreshes the login if a node rejects it.
    pub fn agent_key_source(&self) -> Arc<dyn TokenSource> {
        Arc::new(AgentKeySource(self.clone()))
    }

    /// Returns the agent key, and issues it if necessary. An existing key is returned even if the
    /// refresh fails, because the cluster decides how long the key works.
    pub async fn agent_key(&self) -> Result<String, LoginError> {
        let login = Self::load(&self.url)?;
        let is_refreshed = login.refresh_if_due().await;
        let key = login
            .agent_key
            .as_ref()
            .filter(|key| key.age().as_secs() < u64::from(AGENT_KEY_SECONDS));
        match key {
            Some(key) if is_refreshed && key.age() >= AGENT_KEY_RENEWAL => {
                Ok(Box::pin(self.issue_agent_key())
                    .await
                    .unwrap_or_else(|_| key.key.clone()))
            }
            Some(key) => Ok(key.key.clone()),
            None => Box::pin(self.issue_agent_key()).await,
        }
    }

    /// Refreshes the login if that is due, and returns whether it has.
    async fn refresh_if_due(&self) -> bool {
        let attempt = async {
            // Saving first keeps other processes from waiting too.
            self.update(|login| login.refresh_at = SystemTime::now() + RETRY_DELAY)
                .await?;
            self.refresh().await
        };
        self.refresh_at <= SystemTime::now()
            && matches!(
                tokio::time::timeout(REFRESH_TIMEOUT, Box::pin(attempt)).await,
                Ok(Ok(()))
            )
    }

    async fn refresh(&self) -> Result<(), LoginError> {
        let profile = LoginApi::new(&self.url, self.ca.as_deref())?
            .profile(&self.token)
            .await?;
        self.update(|login| (login.refresh_at, login.profile) = (next_refresh(&profile), profile))
            .await
    }

    /// Changes the saved login, unless another sign-in has replaced it.
    async fn update(&self, change: impl FnOnce(&mut Self)) -> Result<(), LoginError> {
        let _lock = lock(&self.url).await?;
        let mut login = Self::load(&self.url)?;
        if login.token == self.token {
            change(&mut login);
        }
        login.save()
    }

    async fn issue_agent_key(&self) -> Result<String, LoginError> {
        let _lock = lock(&self.url).await?;
        let mut login = Self::load(&self.url)?;
        // Another process may have done this while this one waited for the lock.
        if let Some(key) = login
            .agent_key
            .as_ref()
            .filter(|key| key.age() < AGENT_KEY_RENEWAL)
        {
            return Ok(key.key.clone());
        }
        let request = admin::CredentialsIssueRequest {
            request_id: request_id(),
            label: "coding agents (haltgate login)".to_owned(),
            ttl_seconds: AGENT_KEY_SECONDS,
            ..Default::default()
        };
        let issued = login
            .call(request)
            .await
            .map_err(|status| LoginError::Request(status.into()))?;
        login.agent_key = Some(AgentKey {
            id: issued.key_id,
            key: issued.key.clone(),
            issued_at: SystemTime::now(),
            previous_id: login.agent_key.take().map(|key| key.id),
        });
        login.save().map(|()| issued.key)
    }

    /// Revokes the agent keys and ends the login.
    async fn revoke(&self) -> Result<(), Status> {
        let mut result = Ok(());
        for key_id in self
            .agent_key
            .iter()
            .flat_map(|key| key.previous_id.iter().chain([&key.id]))
            .cloned()
        {
            let request = admin::CredentialsRevokeRequest {
                request_id: request_id(),
                key_id,
                reason: "signed out".to_owned(),
            };
            match self.call(request).await {
                Err(status) if status.code() != Code::NotFound => result = Err(status),
                _ => {}
            }
        }
        self.call(admin::CredentialsSignOutRequest::default())
            .await
            .and(result)
    }

    /// Sends a request with the login token.
    async fn call<M: Unary>(&self, message: M) -> Result<M::Reply, Status> {
        Box::pin(
            self.client()?
                .with_api_key(&self.token)
                .call(&message, RPC_TIMEOUT),
        )
        .await
    }

    fn client(&self) -> Result<Client, LoginError> {
        Ok(
            Client::connect(slice::from_ref(&self.url), &self.ca.clone().unwrap_or_default())?
                .timeout(RPC_TIMEOUT),
        )
    }

    fn save(&self) -> Result<(), LoginError> {
        let file = path(&self.url, "json")?;
        let bytes = serde_json::to_vec_pretty(self).map_err(file_error(&file))?;
        AtomicFile::write_with_mode(&file, &bytes, 0o600).map_err(file_error(&file))?;
        Ok(())
    }
}

impl TokenSource for SavedLogin {
    fn token<'a>(&'a self, _rejected: Option<&'a str>) -> BoxFuture<'a, Result<String, Status>> {
        Box::pin(async move {
            let login = Self::load(&self.url)?;
            login.refresh_if_due().await;
            Ok(login.token)
        })
    }

    fn confirm(&self, rpc: Rpc, request: Bytes) -> BoxFuture<'_, Result<(), Status>> {
        Box::pin(async move {
            let login = Self::load(&self.url)?;
            LoginApi::new(&login.url, login.ca.as_deref())?
                .confirm(&login.token, rpc, request)
                .await?;
            Ok(())
        })
    }
}

/// Omits the secrets.
impl fmt::Debug for SavedLogin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SavedLogin")
            .field("url", &self.url)
            .finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct AgentKeySource(SavedLogin);

impl TokenSource for AgentKeySource {
    fn token<'a>(&'a self, rejected: Option<&'a str>) -> BoxFuture<'a, Result<String, Status>> {
        Box::pin(async move {
            if rejected.is_some() {
                // If this does not restore the key, the node's next error says why.
                let _refreshed = SavedLogin::load(&self.0.url)?.refresh().await;
            }
            Ok(self.0.agent_key().await?)
        })
    }
}

/// A node refreshes a login only when that is due, so asking twice as often keeps it current.
fn next_refresh(profile: &Profile) -> SystemTime {
    SystemTime::now() + Duration::from_secs(profile.refresh_seconds.into()) / 2
}

/// Checks that RPCs reach a node, because a proxy may forward only the sign-in. An error from a
/// node proves that a request arrived.
async fn check_connection(url: &String, ca: Option<&Path>, api: &LoginApi) -> Result<(), LoginError> {
    if let Err(error @ LoginError::Unreachable(..)) = api.profile("").await {
        return Err(error);
    }
    let client = Client::connect(slice::from_ref(url), ca.unwrap_or(Path::new("")))?;
    match client
        .call(&admin::AccountGetRequest::default(), RPC_TIMEOUT)
        .await
    {
        Err(status) if error_detail(&status).is_none() => {
            Err(LoginError::Blocked(status.message().to_owned()))
        }
        _ => Ok(()),
    }
}

/// Returns the path of one of the files of a cluster's login.
fn path(url: &str, extension: &str) -> Result<PathBuf, LoginError> {
    let name = format!(
        "{}.{extension}",
        normalize_url(url)?.trim_start_matches("https://")
    );
    Ok(logins_dir()?.join(name))
}

fn logins_dir() -> Result<PathBuf, LoginError> {
    Ok(state_dir().map_err(|_| LoginError::NoStateDir)?.join(LOGINS_DIR))
}

/// Keeps other tasks and processes from changing a login until the result is dropped.
async fn lock(url: &str) -> Result<File, LoginError> {
    let (path, started) = (path(url, "lock")?, Instant::now());
    create_private_dir(&logins_dir()?)?;
    let file = File::create(&path).map_err(file_error(&path))?;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) if started.elapsed() < LOCK_TIMEOUT => {}
            Err(TryLockError::WouldBlock) => {
                return Err(
                    file_error(&path)("another haltgate process holds this lock; resume or end it").into(),
                );
            }
            Err(TryLockError::Error(error)) => return Err(file_error(&path)(error).into()),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
