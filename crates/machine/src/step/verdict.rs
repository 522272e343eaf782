//! A verdict on record, and in the agent's words.

use audit::facts::Bytes;
use audit::{Entry, Kind};
use decision::{Decision, NanoUsd, Reason};

use crate::active_halts::scope_of;
use crate::command::PreExec;
use crate::context::ApplyContext;
use crate::guard::path::GuardPath;
use crate::row::{Record, Session};

/// What a verdict's entry says beside the decision.
pub(crate) struct Recorded<'r> {
    pub path: &'r GuardPath,
    pub before: Option<NanoUsd>,
    pub after: Option<NanoUsd>,
    pub approval: Option<&'r decision::ApprovalId>,
    pub facts: Bytes,
}

/// Records a verdict; gives its sequence.
pub(crate) fn record(
    turn: &mut ApplyContext<'_>,
    session: &Record<Session>,
    call: &PreExec,
    decision: &Decision,
    with: Recorded<'_>,
) -> u64 {
    let digest = call.digest.map(|digest| digest.as_bytes().to_vec());
    let request = call.request.as_ref();
    let entry = Entry {
        call_number: call.call_number,
        tool_name: call.tool.as_str().to_owned(),
        tool_params_hash: digest.unwrap_or_default(),
        facts: Some(with.facts),
        nonce: Some(call.nonce),
        request_id: request.map_or(String::new(), |request| request.id.as_str().to_owned()),
        budget_before: with.before.unwrap_or(NanoUsd::ZERO),
        budget_after: with.after.unwrap_or(NanoUsd::ZERO),
        policy_digest: with.path.digest().as_bytes().to_vec(),
        approval_id: with.approval.map_or(String::new(), |id| id.as_str().to_owned()),
        ..turn.entry_of(Kind::Verdict, session)
    };
    turn.record(entry.decided(decision))
}

/// The scope that stopped the call, written as operators write it.
pub(crate) fn blocked_by(reason: &Reason, session: &Record<Session>) -> Option<String> {
    let organization = &session.organization;
    match reason {
        Reason::RunHalted(kind) => Some(
            scope_of(kind, session, Some(&session.id))
                .map_or_else(|| kind.to_string(), |scope| scope.to_string()),
        ),
        Reason::OrganizationQuotaExceeded => Some(format!("org/{organization}")),
        // Guards go by their id, accounts by their scope.
        Reason::ParentGuardDenied(name) if name.contains('/') => Some(name.clone()),
        Reason::ParentGuardDenied(name) => Some(format!("org/{organization}/guard/{name}")),
        _ => None,
    }
}
