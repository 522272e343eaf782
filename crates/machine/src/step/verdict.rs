//! Writes verdicts to the audit log, and names the scope that blocked a call.

use audit::facts::Bytes;
use audit::{Entry, Kind};
use decision::{Decision, NanoUsd, Reason};

use crate::active_halts::full_scope;
use crate::command::PreExec;
use crate::context::ApplyContext;
use crate::guard::path::GuardPath;
use crate::row::{Record, Session};

/// The contents of a verdict's audit entry, apart from the call and the decision.
pub(crate) struct VerdictEntry<'r> {
    pub path: &'r GuardPath,
    pub before: Option<NanoUsd>,
    pub after: Option<NanoUsd>,
    pub approval: Option<&'r decision::ApprovalId>,
    pub facts: Bytes,
}

/// Records a verdict and returns the sequence number of its audit entry.
pub(crate) fn record(
    ctx: &mut ApplyContext<'_>,
    session: &Record<Session>,
    call: &PreExec,
    decision: &Decision,
    details: VerdictEntry<'_>,
) -> u64 {
    let digest = call.digest.map(|digest| digest.as_bytes().to_vec());
    let request = call.request.as_ref();
    let entry = Entry {
        call_number: call.call_number,
        tool_name: call.tool.as_str().to_owned(),
        tool_params_hash: digest.unwrap_or_default(),
        facts: Some(details.facts),
        nonce: Some(call.nonce),
        request_id: request.map_or(String::new(), |request| request.id.as_str().to_owned()),
        budget_before: details.before.unwrap_or(NanoUsd::ZERO),
        budget_after: details.after.unwrap_or(NanoUsd::ZERO),
        policy_digest: details.path.digest().as_bytes().to_vec(),
        approval_id: details
            .approval
            .map_or(String::new(), |id| id.as_str().to_owned()),
        ..ctx.session_entry(Kind::Verdict, session)
    };
    ctx.record(entry.decided(decision))
}

/// Returns the scope that blocked the call, in the notation of the CLI.
pub(crate) fn blocked_by(reason: &Reason, session: &Record<Session>) -> Option<String> {
    let organization = &session.organization;
    match reason {
        Reason::RunHalted(kind) => Some(
            full_scope(kind, session, Some(&session.id))
                .map_or_else(|| kind.to_string(), |scope| scope.to_string()),
        ),
        Reason::OrganizationQuotaExceeded => Some(format!("org/{organization}")),
        // The reason has only the ID for a guard, but the full scope for other accounts.
        Reason::ParentGuardDenied(name) if name.contains('/') => Some(name.clone()),
        Reason::ParentGuardDenied(name) => Some(format!("org/{organization}/guard/{name}")),
        _ => None,
    }
}
