//! Checks the consistency of the whole state. Only tests use this module.
//!
//! The invariants must be true between any two commands. Golden scripts, property tests and the
//! simulation check them, for example that the amount held on each balance equals the sum of its
//! open holds, and that every timer belongs to an existing row.
//!
//! A scope state stores the session counts of an organization, agent or named guard.

mod budgets;
mod delegation;
mod detectors;
mod guards_and_sessions;
mod outcomes;
mod retention;
mod runs;
mod summaries;
mod usage;
mod users;

use std::collections::{BTreeMap, BTreeSet};

use haltgate_decision::identity::user_name;
use haltgate_decision::{
    AgentId, ApprovalId, AttributeValue, CredentialId, Keyword, NanoUsd, OrganizationId, RequestId,
    SessionId, Timestamp,
};
pub use usage::AuditedUsage;

use crate::row::key::{check_in_range, pending_action_index_range, pending_action_range, revocation_range};
use crate::row::level::count;
use crate::row::outcome::TrackedCalls;
use crate::row::{
    Approval, ApprovalStatus, BalanceId, BalanceKey, Call, Fault, Hold, IdempotencyRecord, Key, Nonces,
    OPEN_APPROVALS_MAX, Phase, Requester, Row, Rows, ScopeState, Session, SessionStatus, StoredReply, Timer,
};
use crate::scope::{GuardScope, RunId, Scope, ScopeId};

/// Reads the relevant rows and returns a description of each violated invariant.
///
/// # Errors
/// Fails if the rows cannot be read.
pub fn check<R: Rows>(rows: &R) -> Result<Vec<String>, Fault> {
    Ok(violations(&read_rows(rows)?))
}

/// Reads all rows that the invariants cover.
///
/// # Errors
/// Fails if the rows cannot be read.
pub fn read_rows<R: Rows>(rows: &R) -> Result<BTreeMap<Key, Row>, Fault> {
    let (first, last) = (SessionId::below_all(), SessionId::above_all());
    let first_organization = OrganizationId::below_all;
    let last_scope = || ScopeId::User(OrganizationId::above_all(), AttributeValue::above_all());
    let (first_run, last_run) = RunId::range(None, None);
    // Each pair is the key range of one table. The upper bound is excluded.
    let tables = [
        (Key::Cluster, Key::Chain),
        (Key::Guard(GuardScope::Default), Key::Guard(GuardScope::Ceiling)),
        (Key::Halt(Scope::Global), Key::Halt(Scope::Run(last_run.clone()))),
        (
            Key::Balance(BalanceId::Scope(ScopeId::Organization(first_organization()))),
            Key::Balance(BalanceId::Budget(BalanceKey::first(u64::MAX, Timestamp::ZERO))),
        ),
        (
            Key::Budget(0),
            Key::ExhaustedBalance(BalanceKey::first(u64::MAX, Timestamp::ZERO)),
        ),
        (
            Key::ScopeState(ScopeId::Organization(first_organization())),
            Key::ScopeState(last_scope()),
        ),
        (Key::Session(first.clone()), Key::Session(last.clone())),
        (
            Key::SessionIndex(OrganizationId::below_all(), AgentId::below_all(), first.clone()),
            Key::SessionIndex(OrganizationId::above_all(), AgentId::above_all(), last.clone()),
        ),
        (Key::Call(first.clone(), 0), Key::Call(last.clone(), 0)),
        (Key::Hold(first.clone(), 0), Key::Hold(last.clone(), 0)),
        (
            Key::ExpiringNonce(first.clone(), Timestamp::ZERO, 0),
            Key::PrunedCall(last.clone(), 0, (0, 0)),
        ),
        (Key::Nonces(first.clone(), 0), Key::Nonces(last.clone(), 0)),
        (
            Key::Conversation(first.clone(), 0),
            Key::Conversation(last.clone(), 0),
        ),
        (
            Key::ConversationIndex(first.clone(), 0),
            Key::ConversationIndex(last.clone(), 0),
        ),
        (
            Key::Request(Requester::Session(first), RequestId::below_all()),
            Key::Request(Requester::Session(last), RequestId::above_all()),
        ),
        (
            Key::Approval(ApprovalId::below_all()),
            Key::Approval(ApprovalId::above_all()),
        ),
        (
            Key::ApprovalIndex(OrganizationId::below_all(), ApprovalId::below_all()),
            Key::ApprovalIndex(OrganizationId::above_all(), ApprovalId::above_all()),
        ),
        (Key::Run(first_run), Key::Run(last_run)),
        (
            Key::RunIndex(SessionId::below_all()),
            Key::RunIndex(SessionId::above_all()),
        ),
        (
            Key::Credential(CredentialId::below_all()),
            Key::LoginIndex(char::MAX.to_string(), CredentialId::above_all()),
        ),
        usage::all_rows(),
        (
            Key::ShadowGuard(GuardScope::Default),
            Key::UnfinishedRevocation(char::MAX.to_string()),
        ),
        TrackedCalls::range(None),
        crate::row::key::answer_range(None, ""),
        (Key::AllowedCall((0, 0)), Key::AllowedCall((u64::MAX, u64::MAX))),
        (
            Key::Issuer(Keyword::below_all()),
            Key::LoginRequest(char::MAX.to_string()),
        ),
        revocation_range(None),
        check_in_range(None),
        pending_action_range(),
        pending_action_index_range(),
        (
            Key::Timer(Timestamp::ZERO, Timer::first()),
            Key::Timer(Timestamp::MAX, Timer::first()),
        ),
    ];
    let mut all = BTreeMap::new();
    for (from, until) in &tables {
        all.extend(rows.scan(from, until, usize::MAX)?);
    }
    Ok(all)
}

/// Returns a description of each violated invariant. The result is empty if the state is
/// consistent.
pub fn violations(rows: &BTreeMap<Key, Row>) -> Vec<String> {
    let mut check = Check {
        rows,
        scope_states: BTreeMap::new(),
        violations: usage::violations(rows),
    };
    for (key, row) in rows {
        match (key, row) {
            (Key::Session(id), Row::Session(session)) => check.session(id, session),
            (Key::Call(id, number), Row::Call(call)) => check.call(id, *number, call),
            (Key::Hold(id, number), Row::Hold(hold)) => check.hold(id, *number, hold),
            (Key::Request(Requester::Session(id), request), Row::IdempotencyRecord(recorded)) => {
                check.request(id, request, recorded);
            }
            (Key::Approval(id), Row::Approval(approval)) => check.approval(id, approval),
            (Key::Timer(at, Timer::HoldExpiry(id, number)), Row::Empty) => check.hold_timer(*at, id, *number),
            (Key::Timer(at, Timer::ApprovalExpiry(id)), Row::Empty) => check.approval_timer(*at, id),
            (Key::Timer(at, Timer::DrainEnd(scope)), Row::Empty) => check.drain_timer(*at, scope),
            (Key::ApprovalIndex(organization, id), Row::Empty) => check.approval_index(organization, id),
            (Key::Guard(scope), Row::SharedGuard(guard)) => check.guard(scope, guard),
            (Key::Halt(scope), Row::Halts(halts)) => {
                halts.all.iter().for_each(|halt| check.halt(scope, halt))
            }
            (
                Key::Nonces(id, _)
                | Key::PrunedCall(id, ..)
                | Key::Conversation(id, _)
                | Key::ConversationIndex(id, _)
                | Key::SessionIndex(_, _, id),
                _,
            ) => {
                check.session_exists(key, id);
            }
            _ => {}
        }
    }
    check.delegations();
    check.summaries();
    check.budgets();
    check.outcomes();
    check.detectors();
    check.retention();
    check.runs();
    check.users();
    check.pending_actions();
    check.scope_states();
    check.labels();
    check.violations
}

/// The state of one consistency check. Each method checks the rows that it is named after.
struct Check<'a> {
    rows: &'a BTreeMap<Key, Row>,
    /// The state of each scope, recomputed from the sessions.
    scope_states: BTreeMap<ScopeId, ScopeState>,
    violations: Vec<String>,
}

impl Check<'_> {
    /// Records a violation unless `condition` is true.
    fn require(&mut self, condition: bool, describe: impl FnOnce() -> String) {
        if !condition {
            self.violations.push(describe());
        }
    }

    fn find_session(&self, id: &SessionId) -> Option<&Session> {
        match self.rows.get(&Key::Session(id.clone())) {
            Some(Row::Session(session)) => Some(session),
            _ => None,
        }
    }

    fn find_approval(&self, id: &ApprovalId) -> Option<&Approval> {
        match self.rows.get(&Key::Approval(id.clone())) {
            Some(Row::Approval(approval)) => Some(approval),
            _ => None,
        }
    }

    fn find_call(&self, id: &SessionId, number: u64) -> Option<&Call> {
        match self.rows.get(&Key::Call(id.clone(), number)) {
            Some(Row::Call(call)) => Some(call),
            _ => None,
        }
    }

    /// Returns whether the session is past its retention period, so that some of its rows may be
    /// gone.
    fn is_being_removed(&self, id: &SessionId) -> bool {
        let Some(Row::Cluster(cluster)) = self.rows.get(&Key::Cluster) else {
            return false;
        };
        self.find_session(id)
            .is_some_and(|session| session.is_past_retention(cluster.now))
    }

    fn session_exists(&mut self, key: &Key, id: &SessionId) {
        let exists = self.find_session(id).is_some();
        self.require(exists, || {
            format!("{key:?} belongs to a session that does not exist")
        });
    }

    /// Checks a session's pending calls, status and index entries, and adds it to `scope_states`.
    fn session(&mut self, id: &SessionId, session: &Session) {
        self.count_session(session);
        let waiting = session.waiting.len();
        self.require(waiting <= OPEN_APPROVALS_MAX, || {
            format!("session {id} has too many pending calls: {waiting}")
        });
        let can_proceed = matches!(session.status, SessionStatus::Paused | SessionStatus::Active);
        self.require(can_proceed || session.waiting.is_empty(), || {
            format!(
                "session {id} has a pending call, but its status is {:?}",
                session.status
            )
        });
        for waiting in &session.waiting {
            let number = waiting.call_number;
            let is_pending = self
                .find_call(id, number)
                .is_some_and(|call| call.phase == Phase::AwaitingApproval);
            self.require(is_pending, || {
                format!("session {id} lists call {number} as pending, but the call is not")
            });
            let has_approval = self.find_approval(&waiting.approval_id).is_some_and(|approval| {
                !approval.status.is_final() && approval.session == *id && approval.call_number == number
            });
            self.require(has_approval, || {
                format!("session {id}: pending call {number} has no open approval")
            });
        }
        let ended = session.status == SessionStatus::Terminated;
        self.require(
            ended == (session.ended_at.is_some() || ended && self.has_end_timer(id)),
            || format!("session {id}: status and ended_at are inconsistent"),
        );
        let index = Key::SessionIndex(session.organization.clone(), session.agent.clone(), id.clone());
        let indexed = self.rows.contains_key(&index);
        self.require(indexed, || format!("session {id} is not in its agent's index"));
    }

    /// Checks that a call's phase agrees with its session, hold, ticket and nonce.
    fn call(&mut self, id: &SessionId, number: u64, call: &Call) {
        let reply_number = call.reply.call_number;
        self.require(reply_number == number, || {
            format!("call {id}/{number} stores the reply of call {reply_number}")
        });
        let Some(session) = self.find_session(id) else {
            return self.require(false, || format!("call {id}/{number} has no session"));
        };
        let is_pending = session
            .waiting
            .iter()
            .any(|waiting| waiting.call_number == number);
        let (is_above_highest, is_being_removed) = (number > session.highest_call, self.is_being_removed(id));
        self.require(is_pending == (call.phase == Phase::AwaitingApproval), || {
            format!("call {id}/{number} and its session disagree on whether it is pending")
        });
        self.require(!is_above_highest, || {
            format!("call {id}/{number} is above the session's highest call number")
        });
        let needs_hold = match call.phase {
            Phase::Allowed => true,
            Phase::Expired(_) => !is_being_removed,
            Phase::Denied | Phase::DeniedRetryable | Phase::AwaitingApproval => false,
            Phase::Cancelled | Phase::Settled { .. } => false,
        };
        let has_hold = self.rows.contains_key(&Key::Hold(id.clone(), number));
        self.require(has_hold || !needs_hold, || {
            format!("call {id}/{number} is {:?} without a hold", call.phase)
        });
        let ran = matches!(
            call.phase,
            Phase::Allowed | Phase::Settled { .. } | Phase::Expired(_)
        );
        self.require(ran || call.ticket.is_none(), || {
            format!("call {id}/{number} is {:?}, but has a ticket", call.phase)
        });
        let uses_nonce = !matches!(
            call.phase,
            Phase::Denied | Phase::DeniedRetryable | Phase::AwaitingApproval
        );
        let nonces = self.rows.get(&Key::Nonces(id.clone(), Nonces::block(call.nonce)));
        let is_nonce_used = matches!(nonces, Some(Row::Nonces(nonces)) if nonces.has(call.nonce));
        self.require(is_nonce_used || !uses_nonce || is_being_removed, || {
            format!("call {id}/{number}: nonce {} is not marked as used", call.nonce)
        });
    }

    /// Checks that an approval is pending in its session and has an expiry timer until it is
    /// finished, and that its organization's index lists it.
    fn approval(&mut self, id: &ApprovalId, approval: &Approval) {
        let is_pending = self
            .find_session(&approval.session)
            .is_some_and(|session| session.waiting.iter().any(|waiting| waiting.approval_id == *id));
        let is_finished = approval.status.is_final();
        self.require(is_pending != is_finished, || {
            format!(
                "approval {id} is {:?}, but pending in its session is {is_pending}",
                approval.status
            )
        });
        let timer = Key::Timer(approval.expires_at, Timer::ApprovalExpiry(id.clone()));
        let scheduled = self.rows.contains_key(&timer);
        self.require(scheduled != is_finished, || {
            format!("approval {id}: wrong expiry timer state (scheduled: {scheduled})")
        });
        let index = Key::ApprovalIndex(approval.organization.clone(), id.clone());
        let indexed = self.rows.contains_key(&index);
        self.require(indexed, || {
            format!("approval {id} is not in its organization's index")
        });
        self.votes(id, approval);
    }

    /// Checks that an approval is granted exactly when enough different eligible users have voted
    /// for it (I19).
    fn votes(&mut self, id: &ApprovalId, approval: &Approval) {
        let is_granted = approval.status.is_granted() || approval.status == ApprovalStatus::Consumed;
        if approval.requirements().is_empty() || !is_granted && !approval.status.is_open() {
            return;
        }
        let has_quorum = approval.requirements().iter().all(|requirement| {
            let votes = approval.votes().iter().filter(|vote| requirement.accepts(vote));
            let users: BTreeSet<_> = votes.map(|vote| user_name(vote).to_ascii_lowercase()).collect();
            count(users) >= requirement.approvers
        });
        self.require(has_quorum == is_granted, || {
            format!(
                "approval {id} is {} with the votes {:?}",
                approval.status,
                approval.votes()
            )
        });
    }

    /// Checks a hold against its call and its expiry timer.
    fn hold(&mut self, id: &SessionId, number: u64, hold: &Hold) {
        self.hold_balances(id, number, hold);
        let phase = self.find_call(id, number).map(|call| call.phase);
        let open = phase == Some(Phase::Allowed);
        self.require(open || matches!(phase, Some(Phase::Expired(_))), || {
            format!("hold {id}/{number} belongs to a call in phase {phase:?}")
        });
        let timer = Key::Timer(hold.expires_at, Timer::HoldExpiry(id.clone(), number));
        let scheduled = self.rows.contains_key(&timer) || hold.expires_at == Timestamp::MAX;
        self.require(open == scheduled, || {
            format!("hold {id}/{number}: the expiry timer does not match its state (open: {open})")
        });
        self.require(open || hold.open == NanoUsd::ZERO, || {
            format!(
                "hold {id}/{number}: {} is still held for a closed call",
                hold.open
            )
        });
        let below_zero = [hold.amount, hold.open, hold.charged]
            .iter()
            .any(|amount| amount.is_negative());
        self.require(!below_zero, || {
            format!("hold {id}/{number} has a negative amount")
        });
    }

    fn hold_timer(&mut self, at: Timestamp, id: &SessionId, number: u64) {
        let expires_at = match self.rows.get(&Key::Hold(id.clone(), number)) {
            Some(Row::Hold(hold)) => Some(hold.expires_at),
            _ => None,
        };
        self.require(expires_at == Some(at), || {
            format!("hold {id}/{number} has a timer at {at}, but expires at {expires_at:?}")
        });
    }

    /// Checks that an idempotency record points to a call with the same request ID.
    fn request(&mut self, id: &SessionId, request: &RequestId, recorded: &IdempotencyRecord) {
        let StoredReply::Call(number) = recorded.reply else {
            return self.session_exists(&Key::Session(id.clone()), id);
        };
        let has_request_id = self
            .find_call(id, number)
            .is_some_and(|call| call.request.as_ref() == Some(request));
        self.require(has_request_id, || {
            format!("request {id}/{request} points to call {number}, which has another request ID")
        });
    }
}
