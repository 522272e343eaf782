//! What the rules of a session's guards say of a call, found where its arguments are; and calls that are only thought
//! of.

use std::collections::BTreeMap;

use cluster::{Entropy as _, SystemEntropy};
use decision::inspect::Inspectors;
use decision::{Reason, Verdict};
use machine::Overlay;
use machine::command::{PreExec, RuleFacts};
use machine::guard::evaluate;
use machine::reply::VerdictReply;
use machine::row::{Fault, Read as _, Rows, Session};
use machine::{Batch, GuardPath, Position};
use wire::agent::{ParsedPreExec, RuleInput};
use wire::{Code, RpcError};

use crate::auth::admission::RequestContext;
use crate::state::proposal::{PreExecOutcome, Proposal, parse_reply};
use crate::state::{ServerState, log_index};

/// Decides over the state as it is and keeps nothing of it. Whatever comes out is answered as a DENY.
pub async fn dry_run(
    state: &ServerState,
    ctx: &RequestContext,
    question: &ParsedPreExec<'_>,
) -> Result<VerdictReply, RpcError> {
    let supposed = state.read(ctx, |view| {
        let next = |session: Session| session.highest_call.saturating_add(1);
        let asked = &question.call;
        let call = PreExec {
            // The retry table answers what was asked, and this only wonders.
            request: None,
            call_number: match asked.call_number {
                0 => view.session(&asked.session)?.map_or(1, next),
                own => own,
            },
            nonce: match asked.nonce {
                0 => random_nonce(),
                own => own,
            },
            rules: evaluate_rules(state, view, question)?,
            ..asked.clone()
        };
        apply_speculatively(&mut Overlay::over(view), log_index(view), call)
    });
    let mut answer = expect_verdict(supposed.await??)?;
    answer.verdict = Verdict::Deny;
    answer.reason = Reason::DryRun(Box::new(answer.reason));
    answer.approval_id = None;
    answer.authorization = None;
    // Nothing was recorded.
    answer.place.sequence = 0;
    Ok(answer)
}

/// What was judged by the rules that were read with it is answered at once.
pub fn expect_verdict(judged: PreExecOutcome) -> Result<VerdictReply, RpcError> {
    judged.map_err(|_| {
        let reason = "a call was judged by other rules than were read with it";
        RpcError::new(Code::Internal, reason)
    })
}

/// What the rules above the call's session say; none where there are none.
pub fn evaluate_rules<R: Rows>(
    state: &ServerState,
    rows: &R,
    question: &ParsedPreExec<'_>,
) -> Result<Option<RuleFacts>, Fault> {
    let mut inspectors = Inspectors::default();
    let found = evaluate_call(rows, &question.call, &question.looked_at, &mut inspectors);
    state.metrics
        .inspector_faults_total
        .inc_by(inspectors.faults.into());
    found
}

/// The same of a call whose arguments these are.
pub fn evaluate_call<R: Rows>(
    rows: &R,
    call: &PreExec,
    looked_at: &RuleInput<'_>,
    inspectors: &mut Inspectors,
) -> Result<Option<RuleFacts>, Fault> {
    let Some(session) = rows.get::<Session>(&call.session)? else {
        return Ok(None);
    };
    let tags = BTreeMap::from_iter(looked_at.tags.clone());
    let path = GuardPath::of(rows, &session)?;
    Ok(evaluate::evaluate_arguments(
        &path,
        &session,
        call,
        (&tags, looked_at.params.as_ref()),
        inspectors,
    ))
}

/// A nonce that no call has had.
pub fn random_nonce() -> u64 {
    SystemEntropy.number().max(1)
}

/// Carries an order out over the rows as they are. Whoever drops `working` keeps nothing of it.
pub fn apply_speculatively<R: Rows, O: Proposal>(
    working: &mut Overlay<'_, R>,
    index: u64,
    order: O,
) -> Result<Result<O::Answer, RpcError>, Fault> {
    let mut seed = [0; 16];
    SystemEntropy.fill(&mut seed);
    let cluster = working.cluster()?.unwrap_or_default();
    let command = match machine::version::suited(order.command(), cluster.version) {
        Ok(command) => command,
        Err(refusal) => return Ok(Err(refusal.into())),
    };
    let batch = Batch {
        proposed: cluster.now,
        seed,
        version: cluster.version,
        authenticated_by_node: Vec::new(),
        clock: None,
        commands: vec![command],
    };
    // Under the leader at work: another one would begin with a period of grace.
    let term = cluster.led.map_or(0, |led| led.term);
    let applied = machine::apply(working, Position { term, index }, &batch)?;
    Ok(parse_reply::<O>(applied.replies.into_iter().next()))
}
