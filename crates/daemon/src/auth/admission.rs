//! Who is let in: a request's certificate must name somebody whose role has the RPC, and reach what it is about.

use std::sync::Arc;
use std::time::{Duration, Instant};

use audit::signed_command::{CHAIN_BYTES_MAX, Signature};
use cluster::{Node, Place, Room};
use decision::SessionId;
use machine::Refusal;
use machine::command::Principal;
use machine::row::Session;
use tonic::metadata::MetadataMap;
use wire::rpc::Rpc;
use wire::{Code, Failure};

use crate::auth::failure_audit::Refusals;
use crate::auth::rbac::{Target, permits, who_may};
use crate::auth::revocation::Trust;
use crate::identity::Identity;
use crate::identity::caller::{Caller, Shown};
use crate::telemetry::metrics::Metrics;

/// One request that was let in: who asks what, and until when an answer is of use. Only `Admission::admit` makes
/// one.
#[derive(Debug, Clone)]
pub struct Ask {
    pub identity: Identity,
    pub caller: Arc<Caller>,
    pub rpc: Rpc,
    pub arrived: Instant,
    deadline: Instant,
    /// Of an agent's call: its place among those under way.
    pub place: Option<Arc<Place>>,
    /// Of a person's order.
    pub signature: Option<Box<Signature>>,
}

impl Ask {
    /// The time that is left.
    pub fn within(&self) -> Duration {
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
    pub fn signed(self, metadata: &MetadataMap) -> Result<Self, Failure> {
        let (Identity::Person { .. }, Shown::Certificate { chain, .. }) =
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
            Shown::Key(id) | Shown::Console(id, _) => Some(id.clone()),
            Shown::Certificate { .. } | Shown::Provider | Shown::Nothing => None,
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
    pub refusals: Arc<Refusals>,
    pub trust: Arc<Trust>,
    /// Agents' calls under way. Operators never wait for it.
    pub calls: Arc<Room>,
    /// Bytes of questions that wait in streams.
    pub ahead: Arc<Room>,
    /// Answers that are streams.
    pub streams: Arc<Room>,
}

impl Admission {
    /// Takes a request in.
    pub fn admit(&self, caller: Option<&Arc<Caller>>, rpc: Rpc, within: Duration) -> Result<Ask, Failure> {
        let caller = caller
            .ok_or_else(|| self.nobody("certificate", "the connection shows no certificate".to_owned()))?;
        let mut ask = self.let_in(caller, rpc, within)?;
        // Taken by a message that is whole: who only begins one keeps nobody out.
        if rpc.is_agents() {
            ask.place = Some(Arc::new(self.place(&self.calls, caller, 1)?));
        }
        Ok(ask)
    }

    /// Looks at who asks, each time: a stream may outlive its certificate.
    pub fn let_in(&self, caller: &Arc<Caller>, rpc: Rpc, within: Duration) -> Result<Ask, Failure> {
        let identity = self.named(caller)?;
        let arrived = Instant::now();
        let ask = Ask {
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
    pub fn named<'c>(&self, caller: &'c Caller) -> Result<&'c Identity, Failure> {
        let identity = caller.identity.as_ref();
        let shown = match caller.shown {
            Shown::Key(_) => "key",
            Shown::Console(..) | Shown::Provider => "console",
            Shown::Certificate { .. } | Shown::Nothing => "certificate",
        };
        let identity = identity.map_err(|why| self.nobody(shown, why.to_string()))?;
        self.trust.check(caller).map_err(|why| self.nobody(shown, why))?;
        Ok(identity)
    }

    /// Places in a room; its share of it, where the room is short.
    pub fn place(&self, room: &Arc<Room>, caller: &Caller, places: usize) -> Result<Place, Failure> {
        room.take(&caller.who, places).ok_or_else(|| {
            self.metrics
                .unavailable_total
                .with_label_values(&["in_flight"])
                .inc();
            let why = "this identity or organization has as much under way on this node as it may";
            Failure::new(Code::DaemonUnavailable, why).retry_after_ms(50)
        })
    }

    /// Refuses whoever cannot be told, by what was `shown`.
    pub fn nobody(&self, shown: &'static str, why: String) -> Failure {
        let refused = &self.metrics.refused_identities_total;
        refused.with_label_values(&[shown]).inc();
        Failure::new(Code::Unauthenticated, why)
    }

    /// Makes sure that the role reaches what the message is about.
    pub fn permit(&self, ask: &Ask, target: Target<'_>) -> Result<(), Failure> {
        if permits(&ask.identity, ask.rpc, target) {
            return Ok(());
        }
        let why = format!("{} may not do this: {}", ask.identity, who_may(ask.rpc));
        Err(self.refuse(ask, "role", why))
    }

    /// Refuses an identity, and has it recorded.
    pub fn refuse(&self, ask: &Ask, kind: &'static str, why: String) -> Failure {
        let refused = &self.metrics.refused_identities_total;
        refused.with_label_values(&[kind]).inc();
        self.refusals
            .record(&self.node, ask.principal(), ask.rpc, why.clone());
        Failure::new(Code::PermissionDenied, why)
    }

    /// Refuses what is another organization's, and answers `absent`, as if it were not there: nobody learns what others
    /// have. The record says what was asked for.
    pub fn hide(&self, ask: &Ask, what: &str, absent: impl Into<Failure>) -> Failure {
        self.refuse(ask, "organization", format!("this identity may not see {what}"));
        absent.into()
    }

    /// Makes sure that the caller speaks for a session that was read.
    pub fn speaks_for(&self, ask: &Ask, id: &SessionId, session: &Session) -> Result<(), Failure> {
        let by = ask.principal();
        if by.speaks_for(&session.organization, &session.agent) {
            return Ok(());
        }
        if !by.reaches(&session.organization) {
            return Err(self.hide(ask, &format!("session/{id}"), Refusal::SessionNotFound));
        }
        let why = format!("this identity may not act on session/{id}");
        Err(self.refuse(ask, "session", why))
    }
}
