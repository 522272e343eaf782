//! The steps of a sign-in that the console and `haltgate login` share.
//!
//! The node itself presents each grant to the issuer, and never accepts an ID token from a client.
//! Clients therefore need no client secret, and a leaked ID token cannot become a login.

use std::sync::Arc;
use std::time::Duration;

use haltgate_cluster::{Permit, Priority};
use haltgate_decision::{CredentialId, Digest};
use haltgate_state_machine::command::{Principal, SignIn};
use haltgate_state_machine::reply::Issued;
use haltgate_state_machine::row::user::User;
use haltgate_state_machine::{Command, Reply};
use haltgate_wire::RpcError;
use tokio::time::timeout;

use crate::http::state::HttpState;
use crate::identity::caller::Caller;
use crate::issuers::trusted_issuer::{Grant, IssuerTokens, TokenError, TrustedIssuer};

/// The timeout for recording a sign-in in the cluster.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The login or console link that a sign-in creates.
pub struct NewCredential {
    pub id: CredentialId,
    pub secret: Digest,
    pub for_console: bool,
}

impl HttpState {
    /// Selects a login issuer for an unauthenticated client. The client may cause requests to that
    /// issuer while it holds the permit.
    pub(super) async fn admit_sign_in(
        &self,
        connection: &Caller,
        name: Option<&str>,
    ) -> Result<(TrustedIssuer, Arc<Permit>), RpcError> {
        let permit = self.state.admission.acquire(&self.logins, connection, 1)?;
        self.state.limits.wait_for_sign_in(connection).await;
        if self.issuers.login_issuer(name).is_err() {
            self.catch_up(connection).await?;
        }
        Ok((self.issuers.login_issuer(name)?, permit))
    }

    /// Verifies the issuer's response to a grant, and records the sign-in in the cluster.
    pub(super) async fn sign_in(
        &self,
        issuer: &TrustedIssuer,
        grant: Grant<'_>,
        tokens: &IssuerTokens,
        credential: NewCredential,
    ) -> Result<(Box<User>, Issued), RpcError> {
        let person = issuer.person(grant, tokens).await.map_err(|error| {
            if !matches!(error, TokenError::Unavailable(_)) {
                self.audit_failed_sign_in(issuer, error.to_string());
            }
            self.refuse_token(Some(issuer.name()), &error)
        })?;
        // An operator must be able to sign in to an overloaded cluster to engage the kill switch.
        let priority = if person.roles.is_empty() {
            Priority::RetryIfFull
        } else {
            Priority::Urgent
        };
        let command = Command::SignIn(SignIn {
            issuer: issuer.id.clone(),
            subject: person.subject,
            organization: person.organization,
            name: person.name,
            agent: person.agent,
            team: person.team,
            roles: person.roles,
            id: credential.id,
            secret: credential.secret,
            for_console: credential.for_console,
        });
        let (node, cluster) = (&self.state.node, &self.state.cluster);
        cluster.check_in_service()?;
        let reply = Box::pin(node.propose(command, priority, COMMIT_TIMEOUT)).await;
        match reply.map_err(|error| cluster.unavailable(&error))? {
            Reply::SignedIn(user, issued) => {
                // Waiting saves a read from the leader when the credential is first used.
                let _may_time_out = timeout(
                    COMMIT_TIMEOUT,
                    node.reader().wait_applied(issued.position.log_index),
                )
                .await;
                Ok((user, issued))
            }
            Reply::Refused(refusal) => Err(refusal.into()),
            _ => Err(RpcError::internal(
                "internal error: unexpected reply to a sign-in",
            )),
        }
    }

    /// Records a failed sign-in in the audit log.
    pub(super) fn audit_failed_sign_in(&self, issuer: &TrustedIssuer, reason: String) {
        let by = Principal::cluster_wide(format!("issuer/{}", issuer.name()));
        self.state.admission.failures.record(by, "sign-in", reason);
    }
}
