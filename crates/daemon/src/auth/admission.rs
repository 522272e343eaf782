//! Who is let in: a request's certificate must name somebody whose role has the RPC, and reach what it is about.

use std::sync::Arc;
use std::time::{Duration, Instant};

use audit::signed_command::{CHAIN_BYTES_MAX, Signature};
use cluster::{Node, Permit, QuotaPool};
use decision::SessionId;
use machine::Refusal;
use machine::command::Principal;
use machine::row::Session;
use tonic::metadata::MetadataMap;
use wire::rpc::Rpc;
use wire::{Code, RpcError};

use crate::auth::failure_audit::AuthFailureLog;
use crate::auth::rbac::{Target, permits, describe_allowed};
use crate::auth::revocation::RevocationChecker;
use crate::identity::Identity;
use crate::identity::caller::{Caller, PresentedCredential};
use crate::telemetry::metrics::Metrics;

/// One request that was let in: who asks what, and until when an answer is of use. Only `Admission::admit` makes
/// one.
#[derive(Debug, Clone)]
pub struct RequestContext {
    pub identity: Identity,
    pub caller: Arc<Caller>,
    pub rpc: Rpc,
    pub arrived: Instant,
    deadline: Instant,
    /// Of an agent's call: its place among those under way.
    pub permit: Option<Arc<Permit>>,
    /// Of a person's order.
    pub signature: Option<Box<Signature>>,
}

impl RequestContext {
    /// The time that is left.
    pub fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// The same with new time, for what has to be undone whoever still waits.
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self {
            deadline: Instant::now() + timeout,
            ..self
        }
    }

    /// The same once it is answered: its place is another's.
    pub fn completed(self) -> Self {
        Self {
            arrived: Instant::now(),
            permit: None,
            ..self
        }
    }

    /// The same with the signature that came along, which is by the certificate of its connection. `apply` judges it.
    pub fn with_signature(self, metadata: &MetadataMap) -> Result<Self, RpcError> {
        let (Identity::User { .. }, PresentedCredential::Certificate { chain, .. }) =
            (&self.identity, &self.caller.credential)
        else {
            return Ok(self);
        };
        let Some((at, bytes)) = wire::admin::signed_command::attached(metadata)? else {
            return Ok(self);
        };
        // What lies beyond proves nothing, and would only fill the log.
        let mut left = CHAIN_BYTES_MAX;
        let certificates = chain.iter().map_while(|der| {
            left = left.checked_sub(der.len())?;
            Some(der.to_vec().into())
        });
        let signature = Signature {
            at,
            bytes,
            certificates: certificates.collect(),
        };
        Ok(Self {
            signature: Some(Box::new(signature)),
            ..self
        })
    }

    pub fn principal(&self) -> Principal {
        let credential = match &self.caller.credential {
            PresentedCredential::ApiKey(id) | PresentedCredential::Console(id, _) => Some(id.clone()),
            PresentedCredential::Certificate { .. }
            | PresentedCredential::Oidc
            | PresentedCredential::Absent => None,
        };
        Principal {
            credential,
            signature: self.signature.clone(),
            ..self.identity.principal()
        }
    }
}

/// What letting in needs.
pub struct Admission {
    pub node: Node,
    pub metrics: Metrics,
    pub failures: Arc<AuthFailureLog>,
    pub revocation: Arc<RevocationChecker>,
    /// Agents' calls under way. Operators never wait for it.
    pub in_flight: Arc<QuotaPool>,
    /// Bytes of questions that wait in streams.
    pub stream_buffer: Arc<QuotaPool>,
    /// Answers that are streams.
    pub streams: Arc<QuotaPool>,
}

impl Admission {
    /// Takes a request in.
    pub fn admit(
        &self,
        caller: Option<&Arc<Caller>>,
        rpc: Rpc,
        timeout: Duration,
    ) -> Result<RequestContext, RpcError> {
        let caller = caller.ok_or_else(|| {
            self.unauthenticated("certificate", "the connection shows no certificate".to_owned())
        })?;
        let mut ctx = self.authorize(caller, rpc, timeout)?;
        // Taken by a message that is whole: who only begins one keeps nobody out.
        if rpc.is_agents() {
            ctx.permit = Some(Arc::new(self.acquire(&self.in_flight, caller, 1)?));
        }
        Ok(ctx)
    }

    /// Looks at who asks, each time: a stream may outlive its certificate.
    pub fn authorize(
        &self,
        caller: &Arc<Caller>,
        rpc: Rpc,
        timeout: Duration,
    ) -> Result<RequestContext, RpcError> {
        let identity = self.authenticate(caller)?;
        let arrived = Instant::now();
        let ctx = RequestContext {
            permit: None,
            signature: None,
            identity: identity.clone(),
            caller: Arc::clone(caller),
            rpc,
            arrived,
            deadline: arrived + timeout,
        };
        self.check_role(&ctx, Target::InState)?;
        Ok(ctx)
    }

    /// Whom a connection's certificate names, while it counts.
    pub fn authenticate<'c>(&self, caller: &'c Caller) -> Result<&'c Identity, RpcError> {
        let identity = caller.identity.as_ref();
        let shown = match caller.credential {
            PresentedCredential::ApiKey(_) => "key",
            PresentedCredential::Console(..) | PresentedCredential::Oidc => "console",
            PresentedCredential::Certificate { .. } | PresentedCredential::Absent => "certificate",
        };
        let identity = identity.map_err(|reason| self.unauthenticated(shown, reason.to_string()))?;
        self.revocation
            .check(caller)
            .map_err(|reason| self.unauthenticated(shown, reason))?;
        Ok(identity)
    }

    /// Places in a room; its share of it, where the room is short.
    pub fn acquire(&self, room: &Arc<QuotaPool>, caller: &Caller, places: usize) -> Result<Permit, RpcError> {
        room.take(&caller.quota_key, places).ok_or_else(|| {
            self.metrics
                .unavailable_total
                .with_label_values(&["in_flight"])
                .inc();
            let reason = "this identity or organization has as much under way on this node as it may";
            RpcError::new(Code::DaemonUnavailable, reason).retry_after_ms(50)
        })
    }

    /// Refuses whoever cannot be told, by what was `shown`.
    pub fn unauthenticated(&self, shown: &'static str, reason: String) -> RpcError {
        let refused = &self.metrics.auth_failures_total;
        refused.with_label_values(&[shown]).inc();
        RpcError::new(Code::Unauthenticated, reason)
    }

    /// Makes sure that the role reaches what the message is about.
    pub fn check_role(&self, ctx: &RequestContext, target: Target<'_>) -> Result<(), RpcError> {
        if permits(&ctx.identity, ctx.rpc, target) {
            return Ok(());
        }
        let reason = format!("{} may not do this: {}", ctx.identity, describe_allowed(ctx.rpc));
        Err(self.deny(ctx, "role", reason))
    }

    /// Refuses an identity, and has it recorded.
    pub fn deny(&self, ctx: &RequestContext, kind: &'static str, reason: String) -> RpcError {
        let refused = &self.metrics.auth_failures_total;
        refused.with_label_values(&[kind]).inc();
        self.failures
            .record(&self.node, ctx.principal(), ctx.rpc, reason.clone());
        RpcError::new(Code::PermissionDenied, reason)
    }

    /// Refuses what is another organization's, and answers `absent`, as if it were not there: nobody learns what others
    /// have. The record says what was asked for.
    pub fn deny_as_not_found(
        &self,
        ctx: &RequestContext,
        what: &str,
        absent: impl Into<RpcError>,
    ) -> RpcError {
        self.deny(ctx, "organization", format!("this identity may not see {what}"));
        absent.into()
    }

    /// Makes sure that the caller speaks for a session that was read.
    pub fn check_may_act_on(
        &self,
        ctx: &RequestContext,
        id: &SessionId,
        session: &Session,
    ) -> Result<(), RpcError> {
        let by = ctx.principal();
        if by.speaks_for(&session.organization, &session.agent) {
            return Ok(());
        }
        if !by.reaches(&session.organization) {
            return Err(self.deny_as_not_found(ctx, &format!("session/{id}"), Refusal::SessionNotFound));
        }
        let reason = format!("this identity may not act on session/{id}");
        Err(self.deny(ctx, "session", reason))
    }
}
