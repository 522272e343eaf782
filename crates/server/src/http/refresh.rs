//! Authenticates saved logins, and refreshes them with their issuer when that is due.
//!
//! The cluster stores a login's refresh token encrypted with a key that is derived from the login's
//! secret. Neither a backup nor the Raft log therefore has it in usable form, and a node can use it
//! only while it serves a request of that login. The user's machine never sees it.

use std::time::Duration;

use haltgate_cluster::{Entropy as _, Priority, SystemEntropy};
use haltgate_decision::{DurationNs, Timestamp};
use haltgate_protocol::{Code, RpcError};
use haltgate_state_machine::Command;
use haltgate_state_machine::command::{SignInPurpose, UpdateLogin};
use haltgate_state_machine::row::login::Refresh;
use haltgate_state_machine::row::{Credential, Read as _};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use crate::auth::revocation::CredentialError;
use crate::http::sign_in::TargetLogin;
use crate::http::state::HttpState;
use crate::identity::bearer_credential::ApiKey;
use crate::identity::caller::Caller;
use crate::issuers::trusted_issuer::{Grant, TrustedIssuer};

/// How long a request waits for a refresh if its login is valid. A slow issuer must not hold up the
/// kill switch.
const WAIT_IF_VALID: DurationNs = DurationNs::from_secs(2);
/// How long a request waits if its login is not valid without the refresh.
const WAIT_IF_EXPIRED: DurationNs = DurationNs::from_secs(8);
/// The time after which an attempt that has not ended counts as lost, for example in a crash.
const ATTEMPT_TIMEOUT: DurationNs = DurationNs::from_secs(60);
/// The delay after a failed attempt.
const RETRY_DELAY: DurationNs = DurationNs::from_secs(5);

impl HttpState {
    /// Returns the login that a token belongs to, if it is valid after any refresh that was due.
    pub(super) async fn saved_login(
        &self,
        connection: &Caller,
        token: ApiKey,
    ) -> Result<Credential, RpcError> {
        let (id, ended) = (token.id.clone(), || self.reject(CredentialError::LoginEnded));
        let login = self.find(connection, |view| view.get::<Credential>(&id)).await?;
        let login = login.filter(|login| login.secret == token.digest() && login.saved_login.is_some());
        let (origin, saved) = login
            .and_then(|login| login.user.zip(login.saved_login))
            .ok_or_else(ended)?;
        let issuer = self
            .issuers
            .login_issuer(Some(origin.issuer.name.as_str()))
            .map_err(|_| ended())?;
        let valid = || {
            self.state
                .admission
                .revocation
                .valid_credential(&id)
                .map_err(RpcError::unavailable)
        };
        let stored = || {
            let login = self.state.node.reader().row::<Credential>(&id).ok()??;
            login.saved_login?.refresh
        };
        let (is_valid, now) = (valid()?.is_some(), self.state.cluster.now());
        let is_due =
            |refresh: &Refresh| !is_valid || now >= refresh.refreshed_at.plus(issuer.refresh_interval());
        if let Some(previous) = saved.refresh.filter(is_due) {
            let delay = if previous.claim.is_some() {
                ATTEMPT_TIMEOUT
            } else {
                RETRY_DELAY
            };
            let mut started_at = if previous.claim.is_some() {
                previous.attempted_at
            } else {
                Timestamp::ZERO
            };
            if now >= previous.attempted_at.plus(delay)
                && let Some(http) = self.this.upgrade()
            {
                // The task must store the new refresh token even if the client disconnects.
                let previous = previous.clone();
                self.user_runtime
                    .spawn(async move { Box::pin(http.refresh(&issuer, &token, previous)).await });
                started_at = now;
            }
            let deadline = started_at.plus(if is_valid { WAIT_IF_VALID } else { WAIT_IF_EXPIRED });
            while self.state.cluster.now() < deadline
                && stored().is_some_and(|refresh| refresh.claim.is_some() || refresh == previous)
            {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
        valid()?.ok_or_else(|| match stored() {
            Some(_) => {
                RpcError::unavailable("your login could not be refreshed; try again, or run `haltgate login`")
            }
            None => ended(),
        })
    }

    /// Claims a refresh token, presents it to the issuer and records the result.
    async fn refresh(
        &self,
        issuer: &TrustedIssuer,
        login: &ApiKey,
        previous: Refresh,
    ) -> Result<(), RpcError> {
        let swap = |old: &Refresh, new| {
            self.replace_refresh(UpdateLogin::ReplaceRefresh(login.id.clone(), old.clone(), new))
        };
        let mut random = [0; 8];
        SystemEntropy.fill(&mut random);
        let claimed = Refresh {
            attempted_at: self.state.cluster.now(),
            claim: Some(u64::from_le_bytes(random)),
            ..previous.clone()
        };
        // The claim is not retried, because each request of the login can start such a task.
        let claim = UpdateLogin::ReplaceRefresh(login.id.clone(), previous.clone(), Some(claimed.clone()));
        self.commit(Command::UpdateLogin(claim), Priority::RetryIfFull)
            .await?;
        let Some(token) = decrypt(issuer, login, &previous.encrypted_token) else {
            return swap(&claimed, None).await;
        };
        let (grant, mut encrypted_token) = (Grant::Refresh(&token), previous.encrypted_token);
        let (is_final, reason) = match issuer.exchange(grant).await {
            Err(error) => (error.is_invalid_grant(), error.to_string()),
            Ok(tokens) => {
                let rotated = tokens
                    .refresh_token
                    .as_ref()
                    .and_then(|token| encrypt(issuer, login, token));
                encrypted_token = rotated.unwrap_or(encrypted_token);
                let target = TargetLogin {
                    id: login.id.clone(),
                    secret: login.digest(),
                    purpose: SignInPurpose::Renewal,
                    refresh_token: Some(encrypted_token.clone()),
                    request: None,
                };
                let Err(error) = self.sign_in(issuer, grant, &tokens, target).await else {
                    return Ok(());
                };
                (
                    matches!(error.code, Code::Unauthenticated | Code::PermissionDenied),
                    error.message,
                )
            }
        };
        tracing::warn!(issuer = issuer.name(), reason, "cannot refresh a login");
        let failed = Refresh {
            encrypted_token,
            attempted_at: self.state.cluster.now(),
            claim: None,
            ..claimed.clone()
        };
        swap(&claimed, (!is_final).then_some(failed)).await
    }

    /// Commits an update, and retries it during an election, because it may have the only copy of a
    /// new refresh token.
    async fn replace_refresh(&self, update: UpdateLogin) -> Result<(), RpcError> {
        let deadline = self.state.cluster.now().plus(ATTEMPT_TIMEOUT);
        loop {
            match self
                .commit(Command::UpdateLogin(update.clone()), Priority::RetryIfFull)
                .await
            {
                Err(error) if error.code.lowers_availability() && self.state.cluster.now() < deadline => {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
                result => return result,
            }
        }
    }
}

/// Encrypts a refresh token. The result starts with a random nonce.
pub(super) fn encrypt(issuer: &TrustedIssuer, login: &ApiKey, token: &str) -> Option<Vec<u8>> {
    let (mut nonce, mut bytes) = ([0; NONCE_LEN], token.as_bytes().to_vec());
    SystemEntropy.fill(&mut nonce);
    let sealed = key(issuer, login)?.seal_in_place_append_tag(
        Nonce::assume_unique_for_key(nonce),
        Aad::empty(),
        &mut bytes,
    );
    sealed.ok().map(|()| [nonce.as_slice(), &bytes].concat())
}

fn decrypt(issuer: &TrustedIssuer, login: &ApiKey, encrypted: &[u8]) -> Option<String> {
    let (nonce, bytes) = encrypted.split_first_chunk()?;
    let mut bytes = bytes.to_vec();
    let opened =
        key(issuer, login)?.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), &mut bytes);
    String::from_utf8(opened.ok()?.to_vec()).ok()
}

/// INVARIANT: the key depends on the issuer's URL and client, so no other one receives the token.
fn key(issuer: &TrustedIssuer, login: &ApiKey) -> Option<LessSafeKey> {
    let secret = login.derive(&format!(
        "refresh token {:?} {:?}",
        issuer.settings.url, issuer.settings.audience
    ));
    UnboundKey::new(&CHACHA20_POLY1305, secret.as_bytes())
        .ok()
        .map(LessSafeKey::new)
}
