//! Counts, charges and approves a tool call once, although two integrations check it (section 10.1
//! of the specification).
//!
//! The LLM proxy checks a tool call before it *delivers* the model's response. A hook or an SDK may
//! check that call again just before it runs. The proxy cannot know whether that will happen, and a
//! caller must not be able to switch its check off. The second check therefore *takes over* the call:
//! it releases the first one's hold and is decided like any other call, with these exceptions.
//!
//! - The session's limits on the number and rate of calls have already counted it.
//! - It needs no new approval if the first check had one.

use haltgate_decision::{ApprovalId, Decision, NanoUsd, Reason};

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::{Execution, PostExec, PreExec};
use crate::guard::applicable_guards::GuardPath;
use crate::guard::levels;
use crate::op::post_exec::settle_call;
use crate::row::call::{DELIVERED_CALLS_MAX, DeliveredCall, FirstCheck};
use crate::row::{Approval, Call, Fault, Hold, LastCall, Phase, Record, Session};

/// Lists a call that the proxy is about to deliver in the session of its `recipient`, who can then
/// take it over. `previous_call` preceded it in its history.
pub(super) fn offer(
    ctx: &ApplyContext<'_>,
    recipient: &mut Session,
    call: &PreExec,
    previous_call: Option<LastCall>,
) -> Result<(), Fault> {
    let mut delivered = Vec::from_iter(open_calls(ctx, recipient)?.into_iter().map(|(entry, _)| entry));
    if delivered.len() >= DELIVERED_CALLS_MAX {
        delivered.remove(0);
    }
    delivered.push(DeliveredCall {
        session: call.session.clone(),
        number: call.call_number,
        tool_call_id: call.tool_call_id,
        previous_call,
    });
    recipient.delivered_calls = Some(delivered);
    Ok(())
}

/// A delivered call that a new call can take over.
pub(super) struct Takeover {
    entry: DeliveredCall,
    first: Record<Call>,
    pub first_check: FirstCheck,
}

impl Takeover {
    /// Finds the oldest delivered call that best matches `call`.
    pub fn find(
        ctx: &ApplyContext<'_>,
        session: &Session,
        path: &GuardPath,
        call: &PreExec,
    ) -> Result<Option<Self>, Fault> {
        if call.recipient.is_some() || call.model_call.is_some() {
            return Ok(None);
        }
        let candidates = open_calls(ctx, session)?.into_iter();
        let matches =
            candidates.filter_map(|(entry, first)| Some((Match::of(&entry, &first, call)?, entry, first)));
        let Some((kind, entry, first)) = matches.min_by_key(|(kind, ..)| *kind) else {
            return Ok(None);
        };
        let is_usable = ctx
            .require::<Session>(&entry.session)?
            .is_usable_by(&entry.session, &call.by);
        if !is_usable || !first.has_credential_tags_of(&call.by) {
            return Ok(None);
        }
        let shares_approval = match kind {
            // A false ID deceives only the caller itself, unless a tool relies on the call's ticket.
            Match::Id => path.effective().ticket_ttl.is_none() || has_same_arguments(&first, call),
            Match::Arguments => true,
            Match::Tool => false,
        };
        let first_check = FirstCheck {
            session: entry.session.clone(),
            approval: first.approval.clone().filter(|_| shares_approval),
        };
        Ok(Some(Self {
            entry,
            first,
            first_check,
        }))
    }

    /// Releases the delivered call's hold and removes it from its history. This changes its session.
    pub fn release(self, ctx: &mut ApplyContext<'_>, call: &PreExec) -> ApplyResult<()> {
        let DeliveredCall {
            session: id, number, ..
        } = &self.entry;
        let mut hold = ctx.require::<Hold>(&self.first.id)?;
        hold.at_least = false;
        ctx.save(hold);
        let session = ctx.require::<Session>(id)?;
        let path = GuardPath::for_session(&*ctx.rows, &session)?;
        let report = PostExec {
            attempt: self.first.attempt.clone(),
            ..PostExec::new(call.by.clone(), id.clone(), *number, Execution::TakenOver)
        };
        settle_call(ctx, &report, session, self.first, &path)?;
        // If the two checks name the tool differently, the first would hide the repeats of the second.
        let mut session = ctx.require::<Session>(id)?;
        let last_call = &mut session.histories.containing(*number).last_call;
        if last_call.as_ref().is_some_and(|last| last.call_number == *number) {
            *last_call = self.entry.previous_call;
        }
        ctx.save(session);
        Ok(())
    }
}

/// How a new call is recognized as a delivered one, from the most to the least certain.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Match {
    /// By the provider's ID for the call. A coding agent may have renamed the tool and its arguments.
    Id,
    /// By the tool and its arguments.
    Arguments,
    /// By the tool alone, as if a function has added default arguments.
    Tool,
}

impl Match {
    fn of(entry: &DeliveredCall, first: &Call, call: &PreExec) -> Option<Self> {
        match entry.tool_call_id.zip(call.tool_call_id) {
            Some((delivered, new)) if delivered == new => Some(Self::Id),
            _ if has_same_arguments(first, call) => Some(Self::Arguments),
            _ => (first.tool == call.tool).then_some(Self::Tool),
        }
    }
}

fn has_same_arguments(first: &Call, call: &PreExec) -> bool {
    first.tool == call.tool && first.digest == call.digest
}

/// Returns the calls that were delivered to a session and whose holds are still open.
fn open_calls(
    ctx: &ApplyContext<'_>,
    session: &Session,
) -> Result<Vec<(DeliveredCall, Record<Call>)>, Fault> {
    let mut open = Vec::new();
    for entry in session.delivered_calls.iter().flatten() {
        let call = ctx.find::<Call>(&(entry.session.clone(), entry.number))?;
        let call = call.filter(|call| call.phase == Phase::Allowed && call.aborted().is_none());
        open.extend(call.map(|call| (entry.clone(), call)));
    }
    Ok(open)
}

/// Returns the first check's approval if it answers the question in `decision`. It does not if the
/// call now has a higher `level`, or exceeds a budget with a higher `cost` than was approved.
pub(super) fn shared_approval(
    ctx: &ApplyContext<'_>,
    first_check: Option<&FirstCheck>,
    path: &GuardPath,
    decision: &Decision,
    (level, cost): (u32, NanoUsd),
) -> Result<Option<ApprovalId>, Fault> {
    let Some(id) = first_check.and_then(|first| first.approval.as_ref()) else {
        return Ok(None);
    };
    let mut reasons = decision.also.iter().chain([&decision.reason]);
    let exceeds_budget =
        reasons.any(|reason| matches!(reason, Reason::BudgetExhausted | Reason::BudgetOverrun));
    let approval = ctx.find::<Approval>(id)?.filter(|approval| {
        !levels::is_void(path, Some(approval), level) && (cost <= approval.estimate || !exceeds_budget)
    });
    Ok(approval.map(|approval| approval.id))
}
