//! Looks up the approvals, holds and halts that steps refer to, and builds commands for them.
//!
//! A step is a randomly generated action of a property test.

use haltgate_audit::{Entry, Seal, Signer};
use haltgate_decision::params::json::Value;
use haltgate_decision::{ApprovalId, Digest, SessionId};
use haltgate_state_machine::command::{ApprovalDecision, Decide, Params, PreExec, RuleFacts, Successor};
use haltgate_state_machine::row::Approval;
use haltgate_state_machine::row::{Key, Read as _, Row};
use haltgate_state_machine::{Command, Entries as _, GuardPath, Scope};

use super::generator::Rows;
use super::sample_values::{admin_request, arguments, digest, user};
use super::step::{DecisionKind, Step};

/// Evaluates the policy rules of the guards that apply to the call's session. Returns `None` if
/// there are no rules. `digest` selects the call's arguments. If `stale` is set, the results claim
/// to be for outdated guards.
pub fn rule_results(rows: &Rows, call: &PreExec, digest: u8, stale: bool) -> Option<RuleFacts> {
    let session = rows.session(&call.session).unwrap()?;
    let guard_path = GuardPath::for_session(rows, &session).unwrap();
    let text = arguments(digest);
    // The second argument is the maximum nesting depth.
    let value = Value::parse(&text, 8).unwrap();
    let params = (call.params != Params::HashOnly).then_some(&value);
    let mut facts = haltgate_pipeline::argument_rules::evaluate_arguments(
        &guard_path,
        &session,
        call,
        (&session.metadata, params),
        Default::default(),
        &mut Default::default(),
    );
    let session = haltgate_state_machine::row::Record::new(call.session.clone(), session);
    haltgate_state_machine::budget::argument_amounts::add_amounts(
        rows,
        &session,
        &guard_path,
        call,
        params,
        &mut facts,
    )
    .unwrap();
    Some(RuleFacts {
        policy_digest: if stale {
            Digest::sha256(b"old")
        } else {
            guard_path.digest()
        },
        ..facts?
    })
}

/// Returns the Nth approval. Unfinished approvals come first, from newest to oldest.
pub fn approval_at(rows: &Rows, index: usize) -> Option<(ApprovalId, Approval)> {
    let range = Key::Approval(ApprovalId::below_all())..Key::Approval(ApprovalId::above_all());
    let mut approvals: Vec<_> = rows
        .range(range)
        .filter_map(|(key, row)| match (key, row) {
            (Key::Approval(id), Row::Approval(approval)) => Some((id.clone(), Approval::clone(approval))),
            _ => None,
        })
        .collect();
    approvals
        .sort_by_key(|(_, approval)| (approval.status.is_final(), std::cmp::Reverse(approval.opened_at)));
    approvals.into_iter().nth(index)
}

/// Returns the call number of the session's Nth hold, counting from the newest.
pub fn hold_at(rows: &Rows, session: &SessionId, index: usize) -> Option<u64> {
    let range = Key::Hold(session.clone(), 0)..Key::Hold(session.clone(), u64::MAX);
    let mut numbers = rows.range(range).rev().filter_map(|(key, _)| match key {
        Key::Hold(_, number) => Some(*number),
        _ => None,
    });
    numbers.nth(index)
}

/// Returns the Nth scope that has an engaged halt. The index wraps around.
pub fn halted_scope(rows: &Rows, index: usize) -> Option<Scope> {
    let engaged = |(key, row): (&Key, &Row)| match (key, row) {
        (Key::Halt(scope), Row::Halts(halts)) if halts.is_engaged() => Some(scope.clone()),
        _ => None,
    };
    let scopes: Vec<_> = rows.iter().filter_map(engaged).collect();
    scopes.get(index.checked_rem(scopes.len())?).cloned()
}

/// Converts a `Decide` step into an approver's command.
pub fn decide_approval(rows: &Rows, step: &Step) -> Option<Command> {
    Some(match step {
        Step::Decide {
            by,
            approval,
            decision,
            stale,
            request,
        } => {
            let (id, approval) = approval_at(rows, *approval)?;
            let decision = match *decision {
                DecisionKind::Approve => ApprovalDecision::Approve,
                DecisionKind::Reject => ApprovalDecision::Reject,
                DecisionKind::Defer => ApprovalDecision::Defer,
                DecisionKind::Escalate => ApprovalDecision::Escalate,
                DecisionKind::Revoke => ApprovalDecision::Revoke,
                DecisionKind::Modify(number, nonce) => ApprovalDecision::Modify(Successor {
                    call_number: 0,
                    nonce,
                    digest: digest(number),
                    request: None,
                }),
            };
            let payload = format!("{id} {decision:?} {stale}");
            let mut by = user(*by);
            // The patterns of a level match only approvers.
            if approval.ballot.is_some() {
                by.name = by.name.replace("/admin/", "/approver/");
            }
            Command::Decide(Decide {
                by,
                approval: id,
                decision,
                info_digest: if *stale {
                    Digest::sha256(b"old")
                } else {
                    approval.info_digest
                },
                note: String::new(),
                request: admin_request(*request, &payload),
            })
        }
        _ => return None,
    })
}

/// Seals the next `count` audit entries. If `invalid` is set, the seal skips the first entry, so
/// the state machine must reject it.
pub fn seal(rows: &Rows, entries: &[Entry], count: u64, invalid: bool) -> Option<Seal> {
    let chain = rows.chain().unwrap()?;
    let from = chain.sealed_to + if invalid { 2 } else { 1 };
    let to = (chain.sealed_to + count).min(chain.head.sequence);
    let range = entries.entries(from, to).unwrap();
    // The seed 0 gives the key that `Step::Key(0)` registers.
    haltgate_audit::seal(&Signer::from_seed(&[0; 32]), &range).ok()
}
