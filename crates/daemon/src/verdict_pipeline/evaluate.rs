//! Evaluates policy rules and runs commands speculatively.
//!
//! Tool parameters never enter the Raft log. The node that receives a call therefore evaluates the
//! rules that depend on them, and proposes only the results (`RuleFacts`).
//!
//! Dry runs and kill switch self-tests run commands speculatively. They apply the commands to an
//! overlay, which keeps all changes in memory and is then discarded.

use std::collections::BTreeMap;

use cluster::{Entropy as _, SystemEntropy};
use decision::inspect::Inspectors;
use decision::{AgentId, OrganizationId, Reason, Verdict};
use machine::command::{PreExec, Principal, Register, RuleFacts};
use machine::guard::evaluate::evaluate_arguments;
use machine::reply::VerdictReply;
use machine::row::{Fault, Read as _, Rows, Session};
use machine::{GuardPath, Overlay};
use wire::RpcError;
use wire::agent::{ParsedPreExec, RuleInput};

use crate::auth::admission::RequestContext;
use crate::state::ServerState;
use crate::state::cluster_access::log_index;
use crate::state::typed_proposal::{PreExecOutcome, Proposal, parse_reply, simulate};
use crate::telemetry::metrics::Metrics;

/// Decides a call against the current state without changing it.
///
/// The verdict is always DENY, so that a dry run can never authorize a call. The reason is
/// `Reason::DryRun`, which wraps the reason that a real call would get.
pub async fn dry_run(
    state: &ServerState,
    ctx: &RequestContext,
    request: &ParsedPreExec<'_>,
) -> Result<VerdictReply, RpcError> {
    let outcome = state.cluster.read(ctx, |view| {
        let next = |session: Session| session.highest_call.saturating_add(1);
        let original = &request.call;
        let call = PreExec {
            // A dry run must not return the stored reply of an earlier request.
            request: None,
            // A dry run may omit the call number and the nonce, which are then 0.
            call_number: match original.call_number {
                0 => view.session(&original.session)?.map_or(1, next),
                given => given,
            },
            nonce: match original.nonce {
                0 => random_nonce(),
                given => given,
            },
            rules: evaluate_rules(&state.metrics, view, request)?,
            ..original.clone()
        };
        apply_speculatively(&mut Overlay::over(view), log_index(view), call)
    });
    let mut reply = expect_verdict(outcome.await??)?;
    reply.verdict = Verdict::Deny;
    reply.reason = Reason::DryRun(Box::new(reply.reason));
    reply.approval_id = None;
    reply.authorization = None;
    reply.hold_ttl = None;
    reply.max_output_tokens = None;
    // No audit entry was written.
    reply.position.sequence = 0;
    Ok(reply)
}

/// Returns the verdict of a call that was evaluated and applied against the same state, so that its
/// rules cannot be stale.
pub fn expect_verdict(outcome: PreExecOutcome) -> Result<VerdictReply, RpcError> {
    outcome.map_err(|_| {
        RpcError::internal(
            "internal error: the policy rules changed while a simulated call was being evaluated",
        )
    })
}

/// Evaluates the policy rules of a parsed request. If an inspector (an analyzer of tool arguments)
/// panics, this counts the panic in the metrics.
pub fn evaluate_rules<R: Rows>(
    metrics: &Metrics,
    rows: &R,
    request: &ParsedPreExec<'_>,
) -> Result<Option<RuleFacts>, Fault> {
    let mut inspectors = Inspectors::default();
    let facts = evaluate_call(rows, &request.call, &request.rule_input, &mut inspectors);
    metrics.inspector_faults_total.inc_by(inspectors.panics.into());
    facts
}

/// Evaluates the policy rules of all guards that apply to the session against the call's
/// parameters. Returns `None` if there are no rules or the session does not exist.
pub fn evaluate_call<R: Rows>(
    rows: &R,
    call: &PreExec,
    input: &RuleInput<'_>,
    inspectors: &mut Inspectors,
) -> Result<Option<RuleFacts>, Fault> {
    let Some(session) = rows.get::<Session>(&call.session)? else {
        return Ok(None);
    };
    let tags = BTreeMap::from_iter(input.tags.clone());
    let path = GuardPath::for_session(rows, &session)?;
    let arguments = (&tags, input.params.as_ref());
    Ok(evaluate_arguments(&path, &session, call, arguments, inspectors))
}

/// Returns the command with which an agent opens a new session with default settings.
pub fn new_session(organization: &OrganizationId, agent: &AgentId) -> Register {
    Register {
        by: Principal::agent(organization, agent),
        organization: organization.clone(),
        agent: agent.clone(),
        resume: None,
        request: None,
        metadata: BTreeMap::new(),
        guard: None,
        session_key: None,
        shared_session: false,
        renew_daily: false,
        limits: None,
        software: None,
    }
}

/// Returns a random nonzero nonce.
pub fn random_nonce() -> u64 {
    SystemEntropy.number().max(1)
}

/// Applies a command to an overlay as if it were the Raft log entry at `index`. Dropping the
/// overlay discards all changes.
///
/// The outer error means that the state could not be read. The inner error means that the state
/// machine rejected the command.
pub fn apply_speculatively<R: Rows, P: Proposal>(
    overlay: &mut Overlay<'_, R>,
    index: u64,
    proposal: P,
) -> Result<Result<P::Output, RpcError>, Fault> {
    let applied = simulate(overlay, index, proposal.command())?;
    Ok(parse_reply::<P>(applied.replies.into_iter().next()))
}
