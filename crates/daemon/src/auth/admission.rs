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
use crate::auth::rbac::{Target, permits, who_may};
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
    pub place: Option<Arc<Permit>>,
    /// Of a person's order.
    pub signature: Option<Box<Signature>>,
}

impl RequestContext {
    /// The time that is left.
    pub fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// The same with new time, for what has to be undone whoever still waits.
    pub fn once_more(self, within: Duration) -> Self {
        Self {
            deadline: Instant::now() + within,
            ..self
        }
    }

    /// The same once it is answered: its place is another's.
    pub fn answered(self) -> Self {
        Self {
            arrived: Instant::now(),
            place: None,
            ..self
        }
    }

    /// The same with the signature that came along, which is by the certificate of its connection. `apply` judges it.
    pub fn signed(self, metadata: &MetadataMap) -> Result<Self, RpcError> {
        let (Identity::Person { .. }, PresentedCredential::Certificate { chain, .. }) =
            (&self.identity, &self.caller.shown)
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
        let credential = match &self.caller.shown {
            PresentedCredential::Key(id) | PresentedCredential::Console(id, _) => Some(id.clone()),
            PresentedCredential::Certificate { .. }
            | PresentedCredential::Provider
            | PresentedCredential::Nothing => None,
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
    pub refusals: Arc<AuthFailureLog>,
    pub trust: Arc<RevocationChecker>,
    /// Agents' calls under way. Operators never wait for it.
    pub calls: Arc<QuotaPool>,
    /// Bytes of questions that wait in streams.
    pub ahead: Arc<QuotaPool>,
    /// Answers that are streams.
    pub streams: Arc<QuotaPool>,
}

impl Admission {
    /// Takes a request in.
    pub fn admit(
        &self,
        caller: Option<&Arc<Caller>>,
        rpc: Rpc,
        within: Duration,
    ) -> Result<RequestContext, RpcError> {
        let caller = caller.ok_or_else(|| {
            self.unauthenticated("certificate", "the connection shows no certificate".to_owned())
        })?;
        let mut ask = self.authorize(caller, rpc, within)?;
        // Taken by a message that is whole: who only begins one keeps nobody out.
        if rpc.is_agents() {
            ask.place = Some(Arc::new(self.place(&self.calls, caller, 1)?));
        }
        Ok(ask)
    }

    /// Looks at who asks, each time: a stream may outlive its certificate.
    pub fn authorize(
        &self,
        caller: &Arc<Caller>,
        rpc: Rpc,
        within: Duration,
    ) -> Result<RequestContext, RpcError> {
        let identity = self.authenticate(caller)?;
        let arrived = Instant::now();
        let ask = RequestContext {
            place: None,
            signature: None,
            identity: identity.clone(),
            caller: Arc::clone(caller),
            rpc,
            arrived,
            deadline: arrived + within,
        };
        self.permit(&ask, Target::InState)?;
        Ok(ask)
    }

    /// Whom a connection's certificate names, while it counts.
    pub fn authenticate<'c>(&self, caller: &'c Caller) -> Result<&'c Identity, RpcError> {
        let identity = caller.identity.as_ref();
        let shown = match caller.shown {
            PresentedCredential::Key(_) => "key",
            PresentedCredential::Console(..) | PresentedCredential::Provider => "console",
            PresentedCredential::Certificate { .. } | PresentedCredential::Nothing => "certificate",
        };
        let identity = identity.map_err(|why| self.unauthenticated(shown, why.to_string()))?;
        self.trust
            .check(caller)
            .map_err(|why| self.unauthenticated(shown, why))?;
        Ok(identity)
    }

    /// Places in a room; its share of it, where the room is short.
    pub fn place(&self, room: &Arc<QuotaPool>, caller: &Caller, places: usize) -> Result<Permit, RpcError> {
        room.take(&caller.who, places).ok_or_else(|| {
            self.metrics
                .unavailable_total
                .with_label_values(&["in_flight"])
                .inc();
            let why = "this identity or organization has as much under way on this node as it may";
            RpcError::new(Code::DaemonUnavailable, why).retry_after_ms(50)
        })
    }

    /// Refuses whoever cannot be told, by what was `shown`.
    pub fn unauthenticated(&self, shown: &'static str, why: String) -> RpcError {
        let refused = &self.metrics.auth_failures_total;
        refused.with_label_values(&[shown]).inc();
        RpcError::new(Code::Unauthenticated, why)
    }

    /// Makes sure that the role reaches what the message is about.
    pub fn permit(&self, ask: &RequestContext, target: Target<'_>) -> Result<(), RpcError> {
        if permits(&ask.identity, ask.rpc, target) {
            return Ok(());
        }
        let why = format!("{} may not do this: {}", ask.identity, who_may(ask.rpc));
        Err(self.refuse(ask, "role", why))
    }

    /// Refuses an identity, and has it recorded.
    pub fn refuse(&self, ask: &RequestContext, kind: &'static str, why: String) -> RpcError {
        let refused = &self.metrics.auth_failures_total;
        refused.with_label_values(&[kind]).inc();
        self.refusals
            .record(&self.node, ask.principal(), ask.rpc, why.clone());
        RpcError::new(Code::PermissionDenied, why)
    }

    /// Refuses what is another organization's, and answers `absent`, as if it were not there: nobody learns what others
    /// have. The record says what was asked for.
    pub fn deny_as_not_found(
        &self,
        ask: &RequestContext,
        what: &str,
        absent: impl Into<RpcError>,
    ) -> RpcError {
        self.refuse(ask, "organization", format!("this identity may not see {what}"));
        absent.into()
    }

    /// Makes sure that the caller speaks for a session that was read.
    pub fn speaks_for(
        &self,
        ask: &RequestContext,
        id: &SessionId,
        session: &Session,
    ) -> Result<(), RpcError> {
        let by = ask.principal();
        if by.speaks_for(&session.organization, &session.agent) {
            return Ok(());
        }
        if !by.reaches(&session.organization) {
            return Err(self.deny_as_not_found(ask, &format!("session/{id}"), Refusal::SessionNotFound));
        }
        let why = format!("this identity may not act on session/{id}");
        Err(self.refuse(ask, "session", why))
    }
}
