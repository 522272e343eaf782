//! Authenticates the users who have signed in through an issuer.

use std::sync::Arc;

use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use haltgate_protocol::RpcError;
use haltgate_state_machine::row::Read as _;
use haltgate_state_machine::row::user::User;

use crate::auth::revocation::CredentialError;
use crate::http::state::{HttpState, NO_CALLER};
use crate::identity::bearer_credential::{LOGIN_PREFIX, LoginToken};
use crate::identity::caller::{Caller, PresentedCredential};

impl HttpState {
    /// Returns the owner of the request's login token, or `None` if it has no such token.
    pub(super) async fn login_owner(&self, request: &Parts) -> Result<Option<Arc<Caller>>, RpcError> {
        let header = request.headers.get(AUTHORIZATION);
        let text = header.and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
        let Some(text) = text.filter(|text| text.starts_with(LOGIN_PREFIX)) else {
            return Ok(None);
        };
        let connection = request.extensions.get::<Arc<Caller>>();
        let connection = connection.ok_or_else(|| RpcError::internal(NO_CALLER))?;
        if connection.identity.is_ok() {
            let reason = "present either a client certificate or a login token, but not both";
            return Err(self.state.admission.unauthenticated("key", reason));
        }
        let token = LoginToken::parse(text).ok_or_else(|| self.login_ended())?;
        let stored = self.credential(connection, token.id()).await?;
        let stored = stored.filter(|stored| stored.secret == token.digest() && stored.is_login());
        let member = stored.ok_or_else(|| self.login_ended())?.holder.name;
        let credential = PresentedCredential::Login(token.id().clone());
        Ok(Some(Arc::new(
            self.signed_in_user(connection, member, credential)?,
        )))
    }

    /// Returns the caller that has all current identities of the user with this member identity.
    pub(super) fn signed_in_user(
        &self,
        connection: &Caller,
        member: String,
        credential: PresentedCredential,
    ) -> Result<Caller, RpcError> {
        let user = self.state.cluster.read_local(|view| view.get::<User>(&member))?;
        let user = user.ok_or_else(|| self.login_ended())?;
        let caller = Caller::signed_in(&user.identities, connection.address, credential);
        caller.map_err(|reason| self.state.admission.unauthenticated("key", reason))
    }

    fn login_ended(&self) -> RpcError {
        self.state
            .admission
            .unauthenticated("key", CredentialError::LoginEnded)
    }
}
