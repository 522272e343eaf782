//! Authenticates a workload or a person with one issuer.

use std::path::Path;
use std::sync::Arc;

use base64ct::{Base64UrlUnpadded, Encoding as _};
use form_urlencoded::Serializer;
use haltgate_cluster::{Clock as _, SystemClock};
use haltgate_decision::{Digest, DurationNs};
use haltgate_state_machine::command::Principal;
use haltgate_state_machine::row::issuer::{Issuer, IssuerRef};
use serde::Deserialize;

use crate::identity::caller::WorkloadToken;
use crate::issuers::claims::{self, ClaimError, Person};
use crate::issuers::connections::{Connections, FetchError, host};
use crate::issuers::jwt::{self, Claims, JwtError, UnverifiedJwt};
use crate::issuers::key_cache::{KeyCache, SigningKey};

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
    /// Creates an issuer. It reuses the keys of a `known` one that fetches the same URLs. `known`
    /// is `None` when the node starts, and the keys then come from the file that it saved in `dir`.
    pub fn new(
        id: IssuerRef,
        settings: Issuer,
        connections: &Arc<Connections>,
        known: Option<&[Self]>,
        dir: &Path,
    ) -> Self {
        let settings = Arc::new(settings);
        let source = |issuer: &Issuer| {
            (
                issuer.url.clone(),
                issuer.keys_url.clone(),
                issuer.login.is_some(),
            )
        };
        // A cache must stay with its issuer, because verified tokens rely on it to withdraw keys.
        let previous = known
            .unwrap_or_default()
            .iter()
            .find(|old| old.id.name == id.name);
        let keys = match previous.filter(|old| source(&old.settings) == source(&settings)) {
            Some(old) => Arc::clone(&old.keys),
            None => {
                let name = Digest::sha256(format!("{} {:?}", id.name, source(&settings)).as_bytes());
                let file = dir.join(format!("issuer-keys-{name}.json"));
                // An admin may have recreated the issuer because its key has leaked.
                if known.is_some() {
                    let _may_not_exist = std::fs::remove_file(&file);
                }
                Arc::new(KeyCache::start(
                    Arc::clone(connections),
                    Arc::clone(&settings),
                    file,
                ))
            }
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

    /// Returns the time between the refreshes of a login that is in use.
    pub fn refresh_interval(&self) -> DurationNs {
        let interval = self
            .settings
            .login
            .as_ref()
            .map_or(0, |login| login.sign_in_interval.secs());
        DurationNs::from_secs((interval / 2).clamp(1, 3_600))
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
    pub async fn authorization_url(
        &self,
        challenge: &Digest,
        wants_refresh_token: bool,
        parameters: &[(&str, String)],
    ) -> Result<String, FetchError> {
        const OFFLINE: &str = "offline_access";
        let discovery = self.keys.discovery().await?;
        let is_web = |url: &&String| {
            url.starts_with("https://")
                || (url.starts_with("http://") && self.settings.url.starts_with("http://"))
        };
        let endpoint = discovery.authorization_endpoint.as_ref().filter(is_web);
        let endpoint = endpoint.ok_or(FetchError::NoEndpoint("authorization_endpoint"))?;
        // An issuer may refuse a scope that it does not know.
        let has_offline = discovery
            .scopes_supported
            .as_ref()
            .is_none_or(|all| all.iter().any(|scope| scope == OFFLINE));
        let scopes = self
            .settings
            .login
            .iter()
            .flat_map(|login| login.scopes.split(' '));
        let scopes =
            Vec::from_iter(scopes.filter(|scope| *scope != OFFLINE || (wants_refresh_token && has_offline)));
        let consent: &[(&str, &str)] = match host(endpoint) {
            // Google has a parameter instead of the scope.
            "accounts.google.com" if wants_refresh_token => {
                &[("access_type", "offline"), ("prompt", "consent")]
            }
            // Microsoft Entra would refuse the users for whom only an administrator may consent.
            "login.microsoftonline.com" => &[],
            // See OpenID Connect Core, section 11.
            _ if scopes.contains(&OFFLINE) => &[("prompt", "consent")],
            _ => &[],
        };
        let query = Serializer::new(String::new())
            .append_pair("response_type", "code")
            .append_pair("client_id", &self.settings.audience)
            .append_pair("scope", &scopes.join(" "))
            .append_pair(
                "code_challenge",
                &Base64UrlUnpadded::encode_string(challenge.as_bytes()),
            )
            .append_pair("code_challenge_method", "S256")
            .extend_pairs(parameters)
            .extend_pairs(consent)
            .finish();
        let separator = if endpoint.contains('?') { '&' } else { '?' };
        Ok(format!("{endpoint}{separator}{query}"))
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
                    Grant::Refresh(_) => None,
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
