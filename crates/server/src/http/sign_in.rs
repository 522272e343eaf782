//! The steps of a sign-in that the console and `haltgate login` share.
//!
//! The node itself presents each grant to the issuer, and never accepts an ID token from a client.
//! Clients therefore need no client secret, and a leaked ID token cannot become a login.

use std::net::IpAddr;
use std::time::Duration;

use haltgate_cluster::Priority;
use haltgate_conversions::refusal_error;
use haltgate_decision::identity::{Identity, role_identity};
use haltgate_decision::{CredentialId, Digest};
use haltgate_limits::QuotaKey;
use haltgate_protocol::RpcError;
use haltgate_protocol::rpc::Rpc;
use haltgate_state_machine::command::{Principal, SignIn, SignInPurpose, SuspendUser};
use haltgate_state_machine::row::Read as _;
use haltgate_state_machine::row::user::{Subject, User};
use haltgate_state_machine::{Command, Reply};
use tokio::time::timeout;

use crate::auth::rbac::{Target, permits};
use crate::http::state::HttpState;
use crate::identity::caller::Caller;
use crate::issuers::connections::FetchError;
use crate::issuers::trusted_issuer::{Grant, IssuerTokens, TokenError, TrustedIssuer};

/// The timeout for recording a sign-in in the cluster.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The login that a sign-in creates or renews. See [`SignIn`] for the fields.
pub struct TargetLogin {
    pub id: CredentialId,
    pub secret: Digest,
    pub purpose: SignInPurpose,
    pub refresh_token: Option<Vec<u8>>,
    pub request: Option<String>,
}

impl HttpState {
    /// Selects a login issuer, even if it has only just been added through another node.
    pub(super) async fn login_issuer(
        &self,
        connection: &Caller,
        name: Option<&str>,
    ) -> Result<TrustedIssuer, RpcError> {
        if self.issuers.login_issuer(name).is_err() {
            self.catch_up(connection).await?;
        }
        self.issuers.login_issuer(name)
    }

    /// Presents an authorization code to an issuer. Each client has its own share of the requests
    /// to each issuer, so that neither a flood nor a slow issuer can block the others.
    pub(super) async fn exchange_code(
        &self,
        address: IpAddr,
        issuer: &TrustedIssuer,
        grant: Grant<'_>,
    ) -> Result<IssuerTokens, RpcError> {
        let client = format!("{} at {}", QuotaKey::for_address(address).name(), issuer.name());
        let key = QuotaKey::new(Some(issuer.name()), &client);
        let _permit = self
            .sign_ins
            .try_acquire(&key, 1)
            .ok_or_else(|| self.sign_ins.refusal())?;
        self.state.limits.wait_for_sign_in(&key).await;
        issuer.exchange(grant).await.map_err(|error| match error {
            FetchError::Rejected {
                status: 400..=403, ..
            } => self.unauthenticated(error),
            _ => RpcError::unavailable(error),
        })
    }

    /// Verifies the issuer's response to a grant, and records the sign-in in the cluster.
    pub(super) async fn sign_in(
        &self,
        issuer: &TrustedIssuer,
        grant: Grant<'_>,
        tokens: &IssuerTokens,
        login: TargetLogin,
    ) -> Result<(), RpcError> {
        let person = match issuer.person(grant, tokens).await {
            Ok(person) => person,
            Err(error) => {
                if !matches!(error, TokenError::Unavailable(_)) {
                    self.audit_failed_sign_in(issuer, error.to_string());
                }
                if let TokenError::Excluded { subject, .. } = &error {
                    self.suspend(issuer, subject).await?;
                }
                return Err(self.refuse_token(Some(issuer.name()), &error));
            }
        };
        // An operator must be able to sign in to an overloaded cluster to engage the kill switch.
        let can_halt = person.roles.iter().any(|role| {
            Identity::parse_user(&role_identity(&person.organization, role, &person.name))
                .is_ok_and(|identity| permits(&identity, Rpc::HaltsEngage, Target::CheckedLater))
        });
        self.state
            .limits
            .check_sign_in_write(&issuer.id.name, &person.subject, can_halt)?;
        let priority = if can_halt {
            Priority::Urgent
        } else {
            Priority::RetryIfFull
        };
        let command = Command::SignIn(SignIn {
            issuer: issuer.id.clone(),
            subject: person.subject,
            organization: person.organization,
            name: person.name,
            agent: person.agent,
            team: person.team,
            tags: person.tags,
            roles: person.roles,
            id: login.id,
            secret: login.secret,
            purpose: login.purpose,
            refresh_token: login.refresh_token,
            request: login.request,
        });
        self.commit(command, priority).await
    }

    /// Ends the access of a user who lacks the required claims. It needs no rate limit, because it
    /// writes nothing for a stranger or for a user who is already suspended.
    async fn suspend(&self, issuer: &TrustedIssuer, subject: &str) -> Result<(), RpcError> {
        let id = Subject::id(&issuer.settings.url, subject);
        let user = self
            .state
            .cluster
            .read_local(|view| match view.get::<Subject>(&id)? {
                Some(pin) => view.get::<User>(&pin.user),
                None => Ok(None),
            })?;
        if user.is_some_and(|user| user.issuer.name == issuer.id.name && user.sign_in_due.is_some()) {
            let command = Command::SuspendUser(SuspendUser {
                issuer: issuer.id.clone(),
                subject: subject.to_owned(),
            });
            self.commit(command, Priority::Urgent).await?;
        }
        Ok(())
    }

    /// Commits a command, and waits until this node has applied it.
    pub(super) async fn commit(&self, command: Command, priority: Priority) -> Result<(), RpcError> {
        self.state.cluster.check_in_service()?;
        let reply = Box::pin(self.state.node.propose(command, priority, COMMIT_TIMEOUT)).await;
        let position = match reply.map_err(|error| self.state.cluster.unavailable(&error))? {
            Reply::Issued(issued) => issued.position,
            Reply::Done(position) => position,
            Reply::Refused(refusal) => return Err(refusal_error(refusal)),
            _ => {
                return Err(RpcError::internal(
                    "internal error: unexpected reply to a sign-in",
                ));
            }
        };
        let _may_time_out = timeout(
            COMMIT_TIMEOUT,
            self.state.node.reader().wait_applied(position.log_index),
        )
        .await;
        Ok(())
    }

    /// Records a failed sign-in in the audit log.
    pub(super) fn audit_failed_sign_in(&self, issuer: &TrustedIssuer, reason: String) {
        let by = Principal::cluster_wide(format!("issuer/{}", issuer.name()));
        self.state.admission.failures.record(by, "sign-in", reason);
    }
}
