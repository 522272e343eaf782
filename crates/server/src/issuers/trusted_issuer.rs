//! Authenticates a workload or a person with one issuer.

use std::sync::Arc;

use haltgate_cluster::{Clock as _, SystemClock};
use haltgate_decision::DurationNs;
use haltgate_state_machine::command::Principal;
use haltgate_state_machine::row::issuer::{Issuer, IssuerRef};
use serde::Deserialize;
use serde_json::Value;

use crate::identity::caller::WorkloadToken;
use crate::issuers::claims::{self, ClaimError, Person};
use crate::issuers::connections::{Connections, FetchError};
use crate::issuers::jwt::{self, Claims, JwtError, UnverifiedJwt};
use crate::issuers::key_cache::{KeyCache, SigningKey};

/// The `grant_type` of the device flow (RFC 8628).
pub const DEVICE_GRANT: &str = "urn:ietf:params:oauth:grant-type:device_code";
/// The longest remaining lifetime of a workload's token. A workload can often choose the lifetime,
/// and a single token cannot be revoked. Some clouds issue tokens for slightly more than a day.
const LIFETIME_MAX: DurationNs = DurationNs::from_secs(48 * 3_600);

/// An issuer's settings, together with its cached keys.
#[derive(Clone)]
pub struct TrustedIssuer {
    pub id: IssuerRef,
    pub settings: Arc<Issuer>,
    pub keys: Arc<KeyCache>,
    connections: Arc<Connections>,
}

/// The proof with which a person signs in.
#[derive(Clone, Copy)]
pub enum Grant<'a> {
    Code {
        code: &'a str,
        verifier: &'a str,
        redirect_uri: &'a str,
        nonce: &'a str,
    },
    Device(&'a str),
    Refresh(&'a str),
}

/// The response of an issuer's token endpoint. The access token is used only for userinfo.
#[derive(Deserialize)]
pub struct IssuerTokens {
    id_token: Option<String>,
    access_token: Option<String>,
    pub refresh_token: Option<String>,
}

/// The reason why a token does not identify anyone. The messages never quote the token.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    #[error(transparent)]
    Jwt(#[from] JwtError),
    #[error(transparent)]
    Claims(#[from] ClaimError),
    /// The issuer has authenticated a person who lacks the required claims.
    #[error("{reason}")]
    Excluded { subject: String, reason: ClaimError },
    #[error("the userinfo response describes a different user than the ID token")]
    UserinfoSubject,
    #[error("the issuer returned no ID token; permit the scope openid for this client")]
    NoIdToken,
    /// The token may be valid, but the node needs a response from the issuer to check it.
    #[error(transparent)]
    Unavailable(#[from] FetchError),
}

impl TrustedIssuer {
    /// Creates an issuer. It reuses the keys of a `known` one that fetches the same URLs.
    pub fn new(id: IssuerRef, settings: Issuer, connections: &Arc<Connections>, known: &[Self]) -> Self {
        let settings = Arc::new(settings);
        let source = |issuer: &Issuer| {
            (
                issuer.url.clone(),
                issuer.keys_url.clone(),
                issuer.login.is_some(),
            )
        };
        // A cache must stay with its issuer, because verified tokens rely on it to withdraw keys.
        let previous = known.iter().find(|old| old.id.name == id.name);
        let keys = match previous.filter(|old| source(&old.settings) == source(&settings)) {
            Some(old) => Arc::clone(&old.keys),
            None => Arc::new(KeyCache::start(Arc::clone(connections), Arc::clone(&settings))),
        };
        Self {
            id,
            settings,
            keys,
            connections: Arc::clone(connections),
        }
    }

    /// Selects the workload issuer that a token claims to come from.
    pub fn for_workload(issuers: &[Self], token: &UnverifiedJwt<'_>) -> Result<Self, JwtError> {
        let mut matching = Vec::from_iter(
            issuers
                .iter()
                .filter(|issuer| token.is_from(&issuer.settings.url)),
        );
        if matching.is_empty() {
            return Err(JwtError::Issuer);
        }
        matching.retain(|issuer| token.is_for(&issuer.settings.audience));
        if matching.iter().any(|issuer| issuer.settings.login.is_some()) {
            return Err(JwtError::IdToken);
        }
        matching.first().copied().cloned().ok_or(JwtError::Audience)
    }

    pub fn name(&self) -> &str {
        self.id.name.as_str()
    }

    /// Returns the OAuth scopes of a login issuer, separated by spaces.
    pub fn scopes(&self) -> &str {
        self.settings
            .login
            .as_ref()
            .map_or("", |login| login.scopes.as_str())
    }

    /// Verifies a workload's token, which may have expired up to `grace` ago.
    pub async fn workload(
        &self,
        token: &UnverifiedJwt<'_>,
        grace: DurationNs,
    ) -> Result<WorkloadToken, TokenError> {
        if token.expires_at > SystemClock::default().now().plus(LIFETIME_MAX) {
            return Err(JwtError::LongLived.into());
        }
        let (verified, key) = self.verify(token, grace).await?;
        let (identity, attribution) = claims::workload(&self.settings, &[verified])?;
        Ok(WorkloadToken {
            holder: Principal {
                issuer: Some(Box::new(self.id.clone())),
                attribution: attribution.into_stored(),
                ..Principal::from(&identity)
            },
            identity,
            expires_at: token.expires_at,
            is_key_withdrawn: key.is_withdrawn,
        })
    }

    /// Returns the URL at which a browser starts to sign in.
    pub async fn authorization_endpoint(&self) -> Result<String, FetchError> {
        let endpoint = self.keys.discovery().await?.authorization_endpoint.clone();
        let is_web = |url: &String| {
            url.starts_with("https://")
                || (url.starts_with("http://") && self.settings.url.starts_with("http://"))
        };
        endpoint
            .filter(is_web)
            .ok_or(FetchError::NoEndpoint("authorization_endpoint"))
    }

    /// Starts the device flow and returns the issuer's response.
    pub async fn start_device_flow(&self) -> Result<Value, FetchError> {
        let endpoint = self.keys.discovery().await?.device_authorization_endpoint.clone();
        let endpoint = endpoint.ok_or(FetchError::NoEndpoint("device_authorization_endpoint"))?;
        let fields = [
            ("client_id", self.settings.audience.as_str()),
            ("scope", self.scopes()),
        ];
        let response: Value = self.connections.post(&self.settings, &endpoint, &fields).await?;
        match response.get("device_code") {
            Some(_) => Ok(response),
            None => Err(FetchError::Malformed(self.settings.url.clone())),
        }
    }

    /// Presents a grant at the token endpoint.
    pub async fn exchange(&self, grant: Grant<'_>) -> Result<IssuerTokens, FetchError> {
        let endpoint = self.keys.discovery().await?.token_endpoint.clone();
        let endpoint = endpoint.ok_or(FetchError::NoEndpoint("token_endpoint"))?;
        let fields = match grant {
            Grant::Code {
                code,
                verifier,
                redirect_uri,
                ..
            } => vec![
                ("grant_type", "authorization_code"),
                ("code", code),
                ("code_verifier", verifier),
                ("redirect_uri", redirect_uri),
            ],
            Grant::Device(code) => vec![("grant_type", DEVICE_GRANT), ("device_code", code)],
            Grant::Refresh(token) => vec![("grant_type", "refresh_token"), ("refresh_token", token)],
        };
        self.connections.post(&self.settings, &endpoint, &fields).await
    }

    /// Returns the person whom the response to `grant` identifies.
    pub async fn person(&self, grant: Grant<'_>, tokens: &IssuerTokens) -> Result<Person, TokenError> {
        let mut sources = Vec::new();
        match (&tokens.id_token, grant) {
            (Some(token), _) => {
                let (verified, _) = self
                    .verify(&UnverifiedJwt::parse(token)?, jwt::CLOCK_SKEW_MAX)
                    .await?;
                let nonce = match grant {
                    Grant::Code { nonce, .. } => Some(nonce),
                    Grant::Device(_) | Grant::Refresh(_) => None,
                };
                jwt::check_id_token(&verified, &self.settings.audience, nonce)?;
                sources.push(verified);
            }
            // A refresh need not return an ID token (OpenID Connect Core 1.0, section 12.2).
            (None, Grant::Refresh(_)) => {}
            (None, _) => return Err(TokenError::NoIdToken),
        }
        let discovery = self.keys.discovery().await?;
        if claims::lacks_configured_claim(&self.settings, &sources)
            && let Some(endpoint) = &discovery.userinfo_endpoint
            && let Some(access_token) = &tokens.access_token
        {
            // A failure ends the sign-in. Otherwise, an outage would remove the user's roles.
            let userinfo: Claims = self.connections.get_with_token(endpoint, access_token).await?;
            // Prevent token substitution (section 5.3.2).
            if sources
                .iter()
                .any(|token| token.get("sub") != userinfo.get("sub"))
            {
                return Err(TokenError::UserinfoSubject);
            }
            sources.push(userinfo);
        }
        let subject = claims::subject(&sources)?;
        claims::check_required(&self.settings, &sources).map_err(|reason| match reason {
            // The userinfo response alone may lack a claim that the user has.
            ClaimError::Missing(_) if tokens.id_token.is_none() => TokenError::Claims(reason),
            _ => TokenError::Excluded { subject, reason },
        })?;
        Ok(claims::person(&self.settings, &sources)?)
    }

    async fn verify(
        &self,
        token: &UnverifiedJwt<'_>,
        grace: DurationNs,
    ) -> Result<(Claims, SigningKey), TokenError> {
        token.check_times(SystemClock::default().now(), grace)?;
        let key = self.keys.key(token.key_id()).await?.ok_or(JwtError::UnknownKey)?;
        let verified = token.verify(&key.jwk, &self.settings.url, &self.settings.audience)?;
        Ok((verified, key))
    }
}
