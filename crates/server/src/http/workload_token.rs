//! Authenticates a workload that presents a JWT instead of an API key.
//!
//! A node verifies each token once and caches the result. Nothing is written to the cluster, so a
//! fleet can start or rotate its tokens all at once. As for a certificate, `auth::revocation` then
//! checks on each use that the token is still valid.

use std::sync::Arc;

use haltgate_decision::Digest;
use haltgate_decision::identity::Identity;
use haltgate_protocol::{Code, RpcError};

use crate::http::state::HttpState;
use crate::identity::caller::{Caller, WorkloadToken};
use crate::issuers::connections::FetchError;
use crate::issuers::jwt::UnverifiedJwt;
use crate::issuers::key_cache::DEMAND_INTERVAL;
use crate::issuers::trusted_issuer::{TokenError, TrustedIssuer};
use crate::limits::token_bucket::retry_after_ms;

impl HttpState {
    /// Returns the verified form of a workload's JWT.
    pub(super) async fn workload_token(
        &self,
        connection: &Caller,
        text: &str,
    ) -> Result<Arc<WorkloadToken>, RpcError> {
        let is_proxied = matches!(connection.identity, Ok(Identity::Proxy { .. }));
        let (digest, issuers) = (Digest::sha256(text.as_bytes()), self.issuers.list()?);
        if let Some(token) = self.workload_tokens.get(&digest)
            && token.is_valid(is_proxied)
            && issuers
                .iter()
                .any(|issuer| token.holder.issuer.as_deref() == Some(&issuer.id))
        {
            return Ok(token);
        }
        let token = Arc::new(Box::pin(self.verify_workload(connection, text, is_proxied)).await?);
        self.workload_tokens.insert(digest, Arc::clone(&token));
        Ok(token)
    }

    async fn verify_workload(
        &self,
        connection: &Caller,
        text: &str,
        is_proxied: bool,
    ) -> Result<WorkloadToken, RpcError> {
        let token = UnverifiedJwt::parse(text).map_err(|error| self.refuse_token(None, &error.into()))?;
        let mut selected = TrustedIssuer::for_workload(&self.issuers.list()?, &token);
        if selected.is_err() {
            self.catch_up(connection).await?;
            selected = TrustedIssuer::for_workload(&self.issuers.list()?, &token);
        }
        let issuer = selected.map_err(|error| self.refuse_token(None, &error.into()))?;
        let verified = issuer.workload(&token, WorkloadToken::grace(is_proxied)).await;
        verified.map_err(|error| self.refuse_token(Some(issuer.name()), &error))
    }

    /// Logs and counts a token that failed a check, and returns its error.
    pub(super) fn refuse_token(&self, issuer: Option<&str>, error: &TokenError) -> RpcError {
        tracing::warn!(issuer, reason = %error, "refused a JWT");
        match error {
            TokenError::Unavailable(FetchError::TooSoon) => {
                RpcError::new(Code::RateLimited, error.to_string())
                    .retry_after_ms(retry_after_ms(DEMAND_INTERVAL))
            }
            TokenError::Unavailable(_) => RpcError::unavailable(format!("cannot check the token: {error}")),
            _ => self.state.admission.unauthenticated("jwt", error),
        }
    }
}
