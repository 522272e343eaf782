//! Derives the [halts](haltgate_state_machine::row::Halt), pauses, circuit breaker trips and
//! approval changes that an agent must learn about while its tools are running.

use std::collections::BTreeMap;

use haltgate_conversions::admin::approval;
use haltgate_decision::{ApprovalId, HaltScope, Reason, SessionId};
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_state_machine::query;
use haltgate_state_machine::row::outcome::AbortedCall;
use haltgate_state_machine::row::{ApprovalStatus, Fault, Read as _, Rows, Session};

/// The part of a session's state that `WatchControl` reports. The stream compares the value that it
/// last sent with the current one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SessionControlState {
    /// The halt that applies: its scope, whether it halts (`true`) or pauses, and the operator's
    /// reason.
    stop: Option<(HaltScope, bool, String)>,
    /// Set if the session is terminated or its circuit breaker is open.
    abort: Option<Reason>,
    /// The status of each approval request that the stream has seen open.
    approvals: BTreeMap<ApprovalId, ApprovalStatus>,
    /// The single calls that the agent must stop.
    aborted_calls: Vec<AbortedCall>,
}

impl SessionControlState {
    /// Reads the current state of a session. A session that no longer exists counts as terminated.
    /// `sent` is the state that the client last received.
    pub fn load<R: Rows>(rows: &R, id: &SessionId, sent: &Self) -> Result<Self, Fault> {
        let Some(session) = rows.session(id)? else {
            return Ok(Self::ended());
        };
        let (stops, halt) = query::stops(rows, id, &session)?;
        Ok(Self {
            stop: halt.map(|(kind, halt)| {
                (
                    kind,
                    halt.mode == haltgate_state_machine::row::HaltMode::Halt,
                    halt.reason,
                )
            }),
            abort: stops.abort_reason(),
            approvals: approvals(rows, &session, sent)?,
            aborted_calls: session.aborted_calls.unwrap_or_default(),
        })
    }

    /// Returns the state of a session that no longer exists.
    pub fn ended() -> Self {
        Self {
            abort: Some(Reason::SessionTerminated),
            ..Self::default()
        }
    }

    /// Returns whether the session has ended, which is final.
    pub fn has_ended(&self) -> bool {
        self.abort == Some(Reason::SessionTerminated)
    }

    /// Returns whether a halt, a pause or an abort applies.
    pub fn is_stopped(&self) -> bool {
        self.stop.is_some() || self.abort.is_some()
    }

    /// Returns the reason why running tools must be canceled, if there is one. A pause lets them
    /// finish.
    pub fn cancellation(&self) -> Option<Reason> {
        let halt = self.stop.as_ref().filter(|(_, is_halt, _)| *is_halt);
        let halted = halt.map(|(scope, ..)| Reason::RunHalted(scope.clone()));
        self.abort.clone().or(halted)
    }

    /// Returns the messages that describe the differences between this state and `current`.
    pub fn changes(&self, current: &Self) -> Vec<proto::WatchControlResponse> {
        let mut changes = Vec::new();
        let mut push = |kind: proto::ControlKind, reason: String, note: String| {
            changes.push(proto::WatchControlResponse {
                kind: kind.into(),
                reason,
                note,
                ..Default::default()
            });
        };
        if let Some((scope, is_halt, note)) = &current.stop
            && self.stop != current.stop
        {
            let kind = match is_halt {
                true => proto::ControlKind::Halt,
                false => proto::ControlKind::Pause,
            };
            let reason = Reason::RunHalted(scope.clone()).code().into_owned();
            push(kind, reason, note.clone());
        }
        if let Some(reason) = &current.abort
            && self.abort != current.abort
        {
            let reason = reason.code().into_owned();
            push(proto::ControlKind::Abort, reason, String::new());
        }
        // The session resumes only when nothing stops it any longer.
        if self.is_stopped() && !current.is_stopped() {
            push(proto::ControlKind::Resume, String::new(), String::new());
        }
        for call in current
            .aborted_calls
            .iter()
            .filter(|call| !self.aborted_calls.contains(call))
        {
            changes.push(proto::WatchControlResponse {
                kind: proto::ControlKind::AbortCall.into(),
                reason: call.cause.to_string(),
                aborted_call: Some(haltgate_conversions::agent::session::aborted_call(call)),
                ..Default::default()
            });
        }
        for (id, status) in &current.approvals {
            if self.approvals.get(id) != Some(status) {
                changes.push(proto::WatchControlResponse {
                    kind: proto::ControlKind::Approval.into(),
                    approval_id: id.as_str().to_owned(),
                    approval_status: approval::status(*status).into(),
                    ..Default::default()
                });
            }
        }
        changes
    }
}

/// Returns the current status of the session's open approval requests. The result also includes
/// requests that were still open in `sent`, so that the agent is notified when they finish.
fn approvals<R: Rows>(
    rows: &R,
    session: &Session,
    sent: &SessionControlState,
) -> Result<BTreeMap<ApprovalId, ApprovalStatus>, Fault> {
    let open = session.waiting.iter().map(|waiting| waiting.approval_id.clone());
    let known = sent
        .approvals
        .iter()
        .filter(|(_, status)| !status.is_final())
        .map(|(id, _)| id.clone());
    let mut approvals = BTreeMap::new();
    for id in open.chain(known) {
        if let Some(row) = rows.approval(&id)? {
            approvals.insert(id, row.status);
        }
    }
    Ok(approvals)
}

#[cfg(test)]
mod tests {
    use haltgate_decision::{ApprovalId, HaltScope, Reason};
    use haltgate_protocol::proto::shackle::v1::ControlKind;
    use haltgate_state_machine::row::ApprovalStatus;

    use super::SessionControlState;

    fn kinds(before: &SessionControlState, after: &SessionControlState) -> Vec<ControlKind> {
        before.changes(after).iter().map(|change| change.kind()).collect()
    }

    #[test]
    fn only_changes_are_sent() {
        let stopped = |halts| SessionControlState {
            stop: Some((HaltScope::Organization, halts, "incident".to_owned())),
            ..SessionControlState::default()
        };
        let aborted = |reason| SessionControlState {
            abort: Some(reason),
            ..SessionControlState::default()
        };
        let with_approval = |status| SessionControlState {
            approvals: [(ApprovalId::parse("apr_1").unwrap(), status)].into(),
            ..SessionControlState::default()
        };
        let running = SessionControlState::default;
        let rows = [
            (running(), running(), vec![]),
            (running(), stopped(true), vec![ControlKind::Halt]),
            (running(), stopped(false), vec![ControlKind::Pause]),
            (stopped(false), stopped(true), vec![ControlKind::Halt]),
            (stopped(true), stopped(true), vec![]),
            (stopped(true), running(), vec![ControlKind::Resume]),
            (running(), aborted(Reason::CircuitOpen), vec![ControlKind::Abort]),
            (
                aborted(Reason::CircuitOpen),
                aborted(Reason::SessionTerminated),
                vec![ControlKind::Abort],
            ),
            (aborted(Reason::CircuitOpen), running(), vec![ControlKind::Resume]),
            (
                running(),
                with_approval(ApprovalStatus::Pending),
                vec![ControlKind::Approval],
            ),
            (
                with_approval(ApprovalStatus::Pending),
                with_approval(ApprovalStatus::Approved),
                vec![ControlKind::Approval],
            ),
            (with_approval(ApprovalStatus::Consumed), running(), vec![]),
        ];
        for (before, after, sent) in rows {
            assert_eq!(kinds(&before, &after), sent, "{before:?} -> {after:?}");
        }
    }
}
