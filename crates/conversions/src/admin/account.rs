//! Conversion of the messages of the `Account` service.

use haltgate_audit::detail::BalanceReading;
use haltgate_audit::facts::DecisionInputs;
use haltgate_decision::Reason;
use haltgate_protocol::proto::haltgate::admin::v1 as proto;
use haltgate_protocol::proto::haltgate::audit::v1::AuditSession;
use haltgate_protocol::proto::shackle::v1::{AuditEntry, SessionState};

/// Describes a session with its summary from the search index and, if it is still stored, its state.
pub fn run(summary: AuditSession, state: Option<SessionState>) -> proto::AccountRun {
    let status = match state.filter(|_| !summary.ended) {
        None => "ended".to_owned(),
        Some(state) if !state.halted_by.is_empty() => {
            format!("stopped by the kill switch for {}", state.halted_by)
        }
        Some(state) if state.circuit_tripped => {
            format!("stopped by a circuit breaker ({})", state.circuit_trip_reason)
        }
        Some(state) if state.paused_by_operator => "paused by an operator".to_owned(),
        Some(state) if state.open_approvals > 0 => "waiting for approval".to_owned(),
        Some(_) => "active".to_owned(),
    };
    proto::AccountRun {
        session_id: summary.session_id,
        name: summary.name,
        agent_id: summary.agent_id,
        status,
        last_activity_ns: summary.last_activity_ns,
        calls: summary.allowed.saturating_add(summary.denied),
        cost_nanos: summary.cost_nanos,
    }
}

/// Describes the audit entries of DENY verdicts. Clients retry, so repeated ones are combined.
pub fn denials(entries: Vec<AuditEntry>) -> Vec<proto::AccountDenial> {
    let cause = |denial: &proto::AccountDenial| {
        let budget = denial.balance.as_ref().map(|balance| balance.budget.clone());
        (denial.tool.clone(), denial.reason.clone(), budget)
    };
    let mut denials = Vec::<proto::AccountDenial>::new();
    for next in entries.into_iter().map(denial) {
        match denials.last_mut() {
            Some(last) if cause(last) == cause(&next) => last.count = last.count.saturating_add(1),
            _ => denials.push(next),
        }
    }
    denials
}

fn denial(entry: AuditEntry) -> proto::AccountDenial {
    let decoded = haltgate_protocol::audit::entry(&entry).ok();
    let inputs = decoded
        .as_ref()
        .and_then(DecisionInputs::from_entry)
        .unwrap_or_default();
    proto::AccountDenial {
        time_ns: entry.timestamp_ns,
        estimate_nanos: inputs.enforced.estimate.nanos(),
        count: 1,
        detail: Reason::parse(&entry.reason)
            .map(|reason| reason.explanation().to_string())
            .unwrap_or_default(),
        balance: inputs.metadata.exceeded_budget.as_deref().map(recorded_balance),
        session_id: entry.session_id,
        tool: entry.tool_name,
        reason: entry.reason,
    }
}

/// Converts the state of a balance that an audit entry records.
pub fn recorded_balance(reading: &BalanceReading) -> proto::Balance {
    proto::Balance {
        budget: reading.budget.clone(),
        value: reading.value.clone(),
        unit: reading.unit.clone(),
        amount: reading.amount.clone(),
        spent: reading.spent.clone(),
        held: reading.held.clone(),
        ..Default::default()
    }
}
