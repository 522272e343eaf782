//! Handles PreExec, in which an agent requests permission to make one tool call or model call.
//!
//! The handler works in three steps:
//!
//! 1. It looks for a stored call that this command repeats. Most retries are answered by
//!    `step::retry` (section 10 of the specification).
//! 2. It loads the relevant state and passes it to `haltgate_decision::decide`, which returns ALLOW, DENY or
//!    HITL (human approval required).
//! 3. It applies that verdict in one atomic change. ALLOW reserves the call's estimated cost, which
//!    is called a hold. DENY can trip the session's circuit breaker. HITL opens an approval, and
//!    the call is then *pending* until that approval is used, rejected, canceled or expires.
//!
//! Two kinds of retry go through steps 2 and 3 again, because their verdict may have changed:
//!
//! - An approver has decided on the pending call. For example, call 7 gets HITL, an approver
//!   approves it, and the agent sends call 7 again and gets ALLOW.
//! - The call got a *transient* denial, whose cause can go away, such as a rate limit or a halt.
//!   Such a call is stored as `Phase::DeniedRetryable`. All other denials are final.
//!
//! Names such as `Rule::R5` are the specification's names for the built-in rules.

mod takeover;

use haltgate_audit::Entry;
use haltgate_audit::facts::Bytes;
use haltgate_decision::facts::Mode;
use haltgate_decision::policy::Denied;
use haltgate_decision::{ApprovalId, Decision, DurationNs, NanoUsd, Reason, ReasonClass, Rule, Verdict};

use self::takeover::Takeover;
use crate::apply_context::{ApplyContext, ApplyResult};
use crate::budget::argument_amounts::has_amounts;
use crate::budget::matching::{CallAttributes, IndexRoots};
use crate::command::PreExec;
use crate::guard::applicable_guards::GuardPath;
use crate::guard::evaluate::{RuleEvaluation, is_evaluated};
use crate::guard::polling::is_polling;
use crate::guard::unresolved::check_new_call;
use crate::row::call::{CallAttribution, FirstCheck};
use crate::row::guard::{RecordArguments, not_negative_or_unset};
use crate::row::key::CallFingerprint;
use crate::row::refusal::{AccessError, PreconditionError};
use crate::row::reply::{Reply, VerdictReply, Warning};
use crate::row::usage::UsageId;
use crate::row::{
    Approval, Authorization, Call, CallOwner, Fault, Nonces, PendingAction, Phase, Record, Session,
    SharedBudget, Ticket, TripPolicy,
};
use crate::step::budget_check::{BudgetCheck, Demand};
use crate::step::call_retention::{may_be_forgotten, move_window};
use crate::step::conversations::{LoopScope, explain_stop};
use crate::step::counters_and_breaker::{
    count_allowed_call, identical_last_call, record_activity, record_loop_denial, remember_call, retry_after,
    trip, warnings_exhausted, warns_first,
};
use crate::step::dedup::{
    CallLookup, check_call_number, fingerprints, forget_request, look_up_call, nonces, store_call,
    was_allowed, with_number_and_nonce,
};
use crate::step::facts::{CallApproval, CallFacts, has_max_pending, rule_cost, rule_results, select_denial};
use crate::step::model_call::{ModelPlan, is_budget_rule};
use crate::step::retry::answer_retry;
use crate::step::verdict_audit::{self, blocked_by};
use crate::step::{approval, enclosing_runs, labels, outcomes, pending_actions, tree_counters, usage};
use crate::stops::Stops;
use crate::trust::{trusts_caller, trusts_reports};

const OLD_ID_EXPLANATION: &str = "The call's ID is so old that the call may already have run. If the call \
                                  is new, correct the clock of the machine that sent it.";

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, call: &PreExec) -> ApplyResult {
    let mut session = ctx.session_for_agent(&call.by, &call.session)?;
    not_negative_or_unset("estimated_cost", &call.estimate)?;
    let call = &*with_number_and_nonce(ctx, &session, call)?;
    check_shadow_access(ctx, &session, call)?;
    let mut path = GuardPath::for_call(&*ctx.rows, &session, call.conversation.is_some())?;
    let is_trusted = match call.tool.is_model_call() {
        true => trusts_reports(&*ctx.rows, &call.by, &path)?,
        false => trusts_caller(&*ctx.rows, &call.by, &path)?,
    };
    if call.model_call.is_some() && !is_trusted {
        return Err(PreconditionError::UntrustedModelCall.into());
    }
    let named_enclosing = call.enclosing.as_deref().unwrap_or_default();
    let mut enclosing = enclosing_runs::paying_sessions(ctx, &call.by, &session, named_enclosing)?;
    if let Some(recipient) = call.recipient.as_ref().filter(|id| **id != call.session) {
        ctx.session_for_agent(&call.by, recipient)?;
    }
    // `decided_call` is this call's own row, if it is pending and an approver has decided on it.
    // `same_number_call` is any other stored row with this number. It is usually an attempt of this
    // call that got a transient denial. At most one of the two is set.
    let (decided_call, same_number_call) = match look_up(ctx, &mut session, call)? {
        CallLookup::Retry(stored) if is_decided(ctx, &stored)? => (Some(stored), None),
        CallLookup::Retry(stored) => return answer_retry(ctx, &session, call, stored),
        CallLookup::New(stored) => (None, stored),
    };
    let is_pending = decided_call.is_some();
    let stops = &Stops::load(&*ctx.rows, &session.id, &session, &path, ctx.now())?;
    // A halt denies every call, so no patterns or rules are evaluated for a halted caller.
    let is_halted = stops.halts.halt.is_some();
    let attributes = CallAttributes::new(&session, &path, Some(call));
    let roots = attributes.index_roots(&*ctx.rows)?;
    let is_kept = |name: &_| call.by.attribution().tags.contains_key(name);
    let usage = usage::row_for_call(&roots, &attributes, is_kept, ctx.now());
    let budgets = match is_halted {
        true => Vec::new(),
        false => match_budgets(ctx, &attributes, &roots, call)?,
    };
    // The call's parameters are not in the Raft log, so the node that received the call has already
    // matched them against the policy rules. If a guard has changed since then, that node must
    // match them again. The sequence number 0 means that no audit entry was written.
    if !is_halted && !is_up_to_date(&path, &budgets, call) {
        return Ok(Reply::Reevaluate(ctx.position(0)));
    }
    if let Some(root) = path.root() {
        tree_counters::copy(root, &mut session, &path);
    }
    // Complete that node's results with the conditions on replicated state, such as labels.
    let mut evaluation = match is_halted {
        true => RuleEvaluation::default(),
        false => RuleEvaluation::new(&*ctx.rows, &path, &session, call, ctx.now())?,
    };
    // During a pause, each call needs an approval of its own.
    evaluation
        .offer
        .take_if(|_| stops.halts.blocking_scope().is_some());
    let evaluation = &evaluation;
    let approval = CallApproval::find(
        ctx,
        &session,
        call,
        decided_call,
        same_number_call.as_ref(),
        !evaluation.remembered.is_empty(),
    )?;
    if let Some(id) = approval.granted().filter(|_| !is_halted) {
        pending_actions::check_not_revoked(ctx, &PendingAction::Approval(id.clone()))?;
    }
    let earlier = approval.pending.as_ref().or(same_number_call.as_ref());
    let may_take_over = call.recipient.is_none() && call.model_call.is_none();
    let takeover = match may_take_over && earlier.is_none() {
        true => Takeover::find(ctx, &session, call)?,
        false => None,
    };
    let first_check = match &takeover {
        Some(takeover) => Some(Box::new(takeover.first_check.clone())),
        None if may_take_over => {
            takeover::first_check_of_repeat(ctx, call, earlier, approval.approval.as_deref())?
        }
        None => None,
    };
    let is_counted = first_check
        .as_ref()
        .is_some_and(|first| first.session == call.session);
    if let Some(first) = first_check.as_ref().filter(|_| !is_counted) {
        let named = [named_enclosing, std::slice::from_ref(&first.session)].concat();
        enclosing = enclosing_runs::paying_sessions(ctx, &call.by, &session, &named)?;
    }
    let takes_over = takeover.is_some();
    if let Some(takeover) = takeover {
        // A refusal must not change the state, so this precedes the release of the first hold.
        let demand = tool_demand(call, &path, evaluation, is_trusted);
        if !is_halted && (demand.cost > NanoUsd::ZERO || demand.tokens > 0) {
            let loaded = BudgetCheck::load(ctx, call, &session, &path, &budgets, enclosing.clone())?;
            if let Some(refusal) = loaded
                .ignoring_hold(&takeover.hold(ctx)?)
                .check(demand)
                .wait_refusal()
            {
                return Ok(Reply::Refused(refusal));
            }
        }
        takeover.release(ctx, call)?;
        session = ctx.session_for_agent(&call.by, &call.session)?;
        path = GuardPath::for_call(&*ctx.rows, &session, call.conversation.is_some())?;
        if let Some(root) = path.root() {
            tree_counters::copy(root, &mut session, &path);
        }
    }
    let (model, balances) = match is_halted {
        true => (None, BudgetCheck::own_only(ctx, call, &session, &path)?),
        false => {
            let loaded = BudgetCheck::load(ctx, call, &session, &path, &budgets, enclosing)?;
            check_balances(loaded, (call, is_trusted), &session, &path, evaluation, &approval)
        }
    };
    let mut nonces = nonces(ctx, &call.session, call.nonce)?;
    let fingerprints = fingerprints(&session, &path, call);
    // Treating the nonce as used makes `decide` deny the call. A denial does not save the nonces.
    // A pending call has not run, however old its ID is.
    if was_allowed(ctx, &fingerprints)? || (!is_pending && may_be_forgotten(&session, &path, call)) {
        nonces.add(call.nonce);
    }
    let loop_scope = LoopScope::load(ctx, &session, &path, call)?;
    // Four random bytes form the number that decides a probabilistic denial.
    let [a, b, c, d, ..] = ctx.random();
    let mut facts = CallFacts {
        call,
        session: &session,
        path: &path,
        balances: &balances,
        model: model.as_ref(),
        approval: &approval,
        evaluation,
        stops,
        nonces: &nonces,
        loop_scope: &loop_scope,
        outcome_block: match is_halted {
            true => None,
            false => check_new_call(&*ctx.rows, &session, &path, call)?,
        },
        now: ctx.now(),
        random_draw: u32::from_be_bytes([a, b, c, d]),
        pending_limit_reached: false,
        takes_over: first_check.is_some(),
        is_counted,
        has_shared_approval: false,
    };
    let (mut decision, mut inputs) = facts.decide();
    // The first check's approval can turn HITL into ALLOW, but never overrides a denial.
    let mut shared_approval = None;
    if decision.verdict == Verdict::Hitl && approval.approval.is_none() {
        let demand = (evaluation.risk.level, balances.demand.cost);
        shared_approval = takeover::shared_approval(ctx, first_check.as_deref(), &path, &decision, demand)?;
    }
    if shared_approval.is_some() {
        facts.has_shared_approval = true;
        (decision, inputs) = facts.decide();
    }
    // An ordinary session denies all new calls once too many are pending, which `decide` has
    // already taken into account. A shared session serves many unrelated runs, so it denies only
    // the calls that would need another approval. Only the first decision can identify those calls.
    let needs_new_approval = decision.verdict == Verdict::Hitl && approval.approval.is_none();
    if needs_new_approval && session.shared_by.is_some() && has_max_pending(&session) {
        facts.pending_limit_reached = true;
        (decision, inputs) = facts.decide();
    }
    if decision.verdict != Verdict::Deny
        && !takes_over
        && let Some(refusal) = balances.wait_refusal()
    {
        return Ok(Reply::Refused(refusal));
    }
    let is_allowed_loop = decision.verdict == Verdict::Allow && facts.is_allowed_loop();
    // A pending call added its labels when it got HITL.
    let had_labels = approval.is_call_pending()
        || same_number_call
            .as_ref()
            .is_some_and(|stored| stored.labels_added);
    let unapplied = UnappliedDecision {
        call,
        path: &path,
        decision,
        evaluation,
        model: model.as_ref(),
        had_labels,
        stops,
        fingerprints,
        loop_scope,
        same_number_call: same_number_call.map(|record| record.row),
        first_check,
        is_counted,
        shared_approval,
        is_allowed_loop,
        is_trusted,
        usage,
    };
    unapplied.execute(ctx, session, balances, approval, nonces, inputs)
}

/// Refuses a caller who would get an agent's shadow mode by joining a session of that agent.
fn check_shadow_access(ctx: &mut ApplyContext<'_>, session: &Session, call: &PreExec) -> ApplyResult<()> {
    if call.by.can_choose_agent()
        && session.is_agent_chosen.is_none()
        && GuardPath::for_session(&*ctx.rows, session)?.is_in_shadow_mode_of_agent()
    {
        return Err(ctx.permission_denied(&call.by, AccessError::ShadowSession));
    }
    Ok(())
}

/// Returns the call's budgets, or refuses a call that is too expensive to match.
fn match_budgets(
    ctx: &ApplyContext<'_>,
    attributes: &CallAttributes<'_>,
    roots: &IndexRoots,
    call: &PreExec,
) -> ApplyResult<Vec<SharedBudget>> {
    ctx.rows.steps().add(attributes.path.call_steps(call)?);
    let (budgets, steps) = attributes.budgets_in(&*ctx.rows, roots)??;
    ctx.rows.steps().add(steps);
    Ok(budgets)
}

/// Returns whether the receiving node evaluated the call for the current guards and budgets.
fn is_up_to_date(path: &GuardPath, budgets: &[SharedBudget], call: &PreExec) -> bool {
    is_evaluated(path, call) && has_amounts(budgets, call)
}

/// Determines what the call would hold, and checks its balances. For a model call, this also
/// chooses the output limit.
fn check_balances<'c>(
    mut balances: BudgetCheck<'c>,
    (call, is_trusted): (&'c PreExec, bool),
    session: &Record<Session>,
    path: &GuardPath,
    evaluation: &RuleEvaluation,
    approval: &CallApproval,
) -> (Option<ModelPlan>, BudgetCheck<'c>) {
    let Some(request) = call.model_call.as_deref() else {
        balances.price_owner = path.price_owner(&call.tool);
        return (
            None,
            balances.check(tool_demand(call, path, evaluation, is_trusted)),
        );
    };
    let (min_cost, approval) = (rule_cost(path, &evaluation.matched), approval.approval.as_deref());
    let (plan, balances) = ModelPlan::new(balances, call, request, session, path, min_cost, approval);
    (Some(plan), balances)
}

/// A caller that is not trusted pays its hold, so its estimate cannot lower the default cost.
fn tool_demand(call: &PreExec, path: &GuardPath, evaluation: &RuleEvaluation, is_trusted: bool) -> Demand {
    let cost = path
        .price(&call.tool, call.estimate)
        .max(rule_cost(path, &evaluation.matched));
    match is_trusted {
        true => Demand {
            cost,
            tokens: path.expected_tokens(call.tokens),
        },
        false => Demand {
            cost: cost.max(path.price(&call.tool, None)),
            tokens: 0,
        },
    }
}

/// Determines whether the call is new or a retry.
///
/// While the kill switch is in pause mode, every call needs an approval. Once the pause is
/// released, no approver has a reason to decide on those approvals. If they could block this call,
/// they are *withdrawn* first: each approval is canceled, and its call becomes a transient denial.
/// They stay withdrawn even if this call is refused.
fn look_up(
    ctx: &mut ApplyContext<'_>,
    session: &mut Record<Session>,
    call: &PreExec,
) -> ApplyResult<CallLookup> {
    let found = look_up_call(ctx, session, call)?;
    if let CallLookup::New(_) = &found {
        check_call_number(session, call.call_number)?;
    }
    if session.waiting.is_empty() {
        return Ok(found);
    }
    let obsolete = approval::from_released_pause(ctx, session)?;
    let is_affected = match &found {
        CallLookup::New(_) => !obsolete.is_empty(),
        CallLookup::Retry(stored) => obsolete
            .iter()
            .any(|approval| approval.call_number == stored.id.1),
    };
    if !is_affected {
        return Ok(found);
    }
    approval::withdraw(ctx, session, obsolete)?;
    look_up_call(ctx, session, call)
}

/// Returns whether the call is pending and an approver has decided on it.
fn is_decided(ctx: &ApplyContext<'_>, stored: &Call) -> Result<bool, Fault> {
    let (Phase::AwaitingApproval, Some(id)) = (stored.phase, &stored.approval) else {
        return Ok(false);
    };
    let approval = ctx.find::<Approval>(id)?;
    Ok(approval.is_some_and(|approval| !approval.status.is_open()))
}

/// A decision that has not been applied to the state yet.
struct UnappliedDecision<'d> {
    call: &'d PreExec,
    path: &'d GuardPath,
    stops: &'d Stops,
    fingerprints: Vec<CallFingerprint>,
    decision: Decision,
    evaluation: &'d RuleEvaluation,
    /// The output limit of a model call. It is `None` for a tool call.
    model: Option<&'d ModelPlan>,
    /// Whether an earlier attempt of this call already added the labels of its matching rules.
    had_labels: bool,
    loop_scope: LoopScope<'d>,
    /// The stored row with this call's number, unless it is this call's own pending row.
    same_number_call: Option<Call>,
    first_check: Option<Box<FirstCheck>>,
    /// Whether the first check has counted the call in the same session.
    is_counted: bool,
    /// The approval of the first check, if the decision relies on it.
    shared_approval: Option<ApprovalId>,
    /// Whether the call is in a loop, and is allowed only because no guard asks for loop detection.
    is_allowed_loop: bool,
    /// Whether the caller's cost reports are trusted.
    is_trusted: bool,
    usage: UsageId,
}

/// The effect of a verdict on the call's row.
struct Outcome {
    phase: Phase,
    /// The approval that the call used (ALLOW) or is waiting for (HITL).
    approval: Option<ApprovalId>,
    ticket: Option<Ticket>,
    /// Whether the call remains pending, in which case its row is left unchanged.
    stays_pending: bool,
}

impl UnappliedDecision<'_> {
    /// Applies the decision: performs the effects of its verdict, writes the audit entry and stores
    /// the call for retries. `inputs` are the decision's encoded inputs, for the audit entry.
    fn execute(
        mut self,
        ctx: &mut ApplyContext<'_>,
        mut session: Record<Session>,
        mut balances: BudgetCheck<'_>,
        approval: CallApproval,
        nonces: Record<Nonces>,
        inputs: Bytes,
    ) -> ApplyResult {
        let (call, verdict) = (self.call, self.decision.verdict);
        let budget_before = balances.own_available().unwrap_or(NanoUsd::ZERO);
        let pending_request_id = approval.pending.as_ref().and_then(|call| call.request.clone());
        let denying_approval = self.denying_approval(&approval);
        record_activity(&mut session, ctx.now());
        let labels_added = self.add_labels(ctx, &mut session)?;
        let recipient = call.recipient.as_ref().filter(|_| verdict == Verdict::Allow);
        let previous_call = recipient.and_then(|_| self.loop_scope.history(&session).last_call.clone());
        let outcome = match verdict {
            Verdict::Allow => self.allow(ctx, &mut session, &mut balances, approval, nonces)?,
            Verdict::Deny => self.deny(ctx, &mut session, &balances, approval)?,
            Verdict::Hitl => self.require_approval(ctx, &mut session, &balances, approval),
        };
        let approval_id = outcome.approval.as_ref();
        let entry = Entry {
            budget_before,
            budget_after: balances.own_available().unwrap_or(NanoUsd::ZERO),
            approval_id: approval_id.map_or(String::new(), ToString::to_string),
            ..verdict_audit::entry(ctx, &session, call, self.path, inputs)
        };
        let sequence = ctx.record(entry.decided(&self.decision));
        let attribution = CallAttribution::new(&session, call);
        if verdict != Verdict::Allow || self.first_check.is_none() {
            usage::count_verdict(ctx, &session.organization, self.usage.clone(), verdict)?;
        }
        let mut reply = self.reply(ctx, &session, &balances, &outcome, sequence);
        reply.approval_id = reply.approval_id.or(denying_approval);
        reply.blocked_by =
            reply
                .blocked_by
                .or(blocked_by(ctx, &reply.reason, &session, self.path, self.stops)?);
        if session.delegation.is_some() {
            let was_tripped = self.stops.trip.is_some();
            let counts = verdict == Verdict::Allow && !self.is_counted;
            tree_counters::count_verdict(ctx, &session, self.path, counts, was_tripped)?;
            // The next call copies the windows from the root again.
            session.counters.windows.clear();
        }
        let conversation = self.loop_scope.save(ctx, &mut session, call, verdict)?;
        if !outcome.stays_pending {
            // If the number belongs to a call that was not denied, keep that row and do not store
            // this call. Only clients without request IDs can cause this.
            let is_denied = |call: &Call| matches!(call.phase, Phase::Denied | Phase::DeniedRetryable);
            let is_number_free = self.same_number_call.as_ref().is_none_or(is_denied);
            // If the previous attempt's approval was withdrawn (see `look_up`), the agent may still
            // present that approval's ID. The row keeps the ID while the call remains retryable, so
            // that `CallApproval::find` ignores it instead of denying the call for presenting it.
            let (denied_request_id, withdrawn_approval) = match self.same_number_call {
                Some(row) if row.phase == Phase::DeniedRetryable => (row.request, row.approval),
                _ => (None, None),
            };
            // A retry can have a new request ID. Only the newest ID of a call is remembered.
            if let Some(request) = pending_request_id.or(denied_request_id) {
                forget_request(ctx, &call.session, request);
            }
            let row = Call {
                request: call.request.as_ref().map(|request| request.id.clone()),
                nonce: call.nonce,
                phase: outcome.phase,
                reply: reply.clone(),
                tool: call.tool.clone(),
                digest: call.digest,
                reports: Vec::new(),
                approval: match outcome.phase {
                    Phase::DeniedRetryable => outcome.approval.or(withdrawn_approval),
                    _ => outcome.approval,
                },
                fingerprints: Some(self.fingerprints)
                    .filter(|all| verdict == Verdict::Allow && !all.is_empty()),
                ticket_holder: outcome.ticket.as_ref().map(|_| Box::new(call.by.clone())),
                ticket: outcome.ticket,
                labels_added,
                owner: CallOwner::new(&call.by, call.is_exclusive()),
                attempt: call.attempt.clone().filter(|_| verdict == Verdict::Allow),
                allowed_under: (verdict == Verdict::Allow).then(|| self.path.digest()),
                succeeded: None,
                denied_cost: None,
                enclosing: call
                    .enclosing
                    .clone()
                    .filter(|_| call.model_call.is_some() && verdict != Verdict::Allow),
                first_check: self.first_check,
                attribution,
                conversation,
                supervision: match verdict {
                    Verdict::Allow => outcomes::supervise(ctx, &session, self.path, call)?,
                    Verdict::Deny | Verdict::Hitl => None,
                },
            };
            if is_number_free {
                store_call(ctx, call, row);
            }
            move_window(ctx, &mut session, call.call_number)?;
        }
        ctx.save(session);
        if let Some(id) = recipient {
            let mut recipient = ctx.require::<Session>(id)?;
            takeover::record_delivery(ctx, &mut recipient, call, previous_call)?;
            ctx.save(recipient);
        }
        if let (Reason::ApprovalVoid, Some(id)) = (&reply.reason, &reply.approval_id) {
            approval::cancel_void(ctx, id)?;
        }
        Ok(Reply::Verdict(reply))
    }

    /// Adds labels to the session: those of the matching rules, once per call however often it is
    /// retried, and those of the tool if the call is allowed. Returns whether the rules' labels
    /// have now been added for this call.
    fn add_labels(&self, ctx: &mut ApplyContext<'_>, session: &mut Session) -> Result<bool, Fault> {
        let rule_labels = &self.evaluation.rule_labels;
        let labels_if_allowed = &self.evaluation.labels_if_allowed;
        if rule_labels.is_empty() && labels_if_allowed.is_empty() {
            return Ok(self.had_labels);
        }
        // These built-in rules take precedence over the policy rules: a halt (K1), an ended or
        // stale session (K2), malformed arguments (R1), a tripped circuit breaker (R2), a reused
        // nonce (R3), a paused session or an approver's decision (R4), a failed delegation check
        // (P1) and a tool that is not allowed (P2).
        let reached_policy_rules = !matches!(
            (self.decision.verdict, self.decision.rule),
            (
                Verdict::Deny,
                Rule::K1 | Rule::K2 | Rule::R1 | Rule::R2 | Rule::R3 | Rule::R4 | Rule::P1 | Rule::P2
            ) | (Verdict::Hitl, Rule::R4)
        );
        if !reached_policy_rules {
            return Ok(self.had_labels);
        }
        let mut new_labels = rule_labels.clone();
        if let Some(existing) = session.labels.as_ref().filter(|_| self.had_labels) {
            // Add only the labels of rules that did not match on the earlier attempt.
            new_labels.retain(|label| existing.count(label) == 0);
        }
        if self.decision.verdict == Verdict::Allow {
            new_labels.extend(labels_if_allowed.iter().cloned());
        }
        labels::add_to_session(ctx, session, self.path, new_labels.iter())?;
        Ok(true)
    }

    /// Returns the approval that caused a denial. If the approver edited the call's parameters, the
    /// agent uses this ID to look up the edited call, which it may run instead.
    fn denying_approval(&self, approval: &CallApproval) -> Option<ApprovalId> {
        // R4 is the rule that matches a call against its approval.
        let is_by_approval = self.decision.verdict == Verdict::Deny && self.decision.rule == Rule::R4;
        let id = approval.approval.as_ref().map(|approval| approval.id.clone());
        id.filter(|_| is_by_approval)
    }

    /// Reserves the call's hold, marks its nonce as used, counts the call, and uses up its approval
    /// if it needed one.
    fn allow(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        session: &mut Record<Session>,
        balances: &mut BudgetCheck<'_>,
        approval: CallApproval,
        mut nonces: Record<Nonces>,
    ) -> Result<Outcome, Fault> {
        let (guard, observed) = (self.path.effective(), self.path.observed());
        session
            .held
            .add(balances.reserved, self.model.map(|_| balances.tokens()));
        balances.hold(ctx, self.path, self.usage.clone(), self.is_trusted)?;
        nonces.add(self.call.nonce);
        ctx.save(nonces);
        if !self.is_counted {
            count_allowed_call(session, self.call, self.path, ctx.now());
        }
        session.cancel_success(&self.call.tool);
        if self.model.is_none() {
            let history = self.loop_scope.history_mut(session);
            remember_call(
                history,
                &tree_counters::history_call(self.call, self.path),
                is_polling(self.path, self.path.history_mode(), self.call),
                &guard.breakers,
                observed.map(|observed| &observed.breakers),
            );
        }
        let used_approval = approval.approval.filter(|_| self.decision.approved);
        let id = used_approval.as_ref().map(|approval| approval.id.clone());
        if let Some(approval) = used_approval {
            approval::consume(ctx, session, self.call, approval)?;
        }
        Ok(Outcome {
            phase: Phase::Allowed,
            approval: id.or(self.shared_approval.take()),
            // A ticket authorizes a tool. A proxy cannot deliver one, and the takeover gets its own.
            ticket: (self.model.is_none() && self.call.recipient.is_none())
                .then(|| issue_ticket(ctx, self.path))
                .flatten(),
            stays_pending: false,
        })
    }

    /// Counts the denial, trips the circuit breaker if necessary, and determines whether a retry is
    /// evaluated again.
    fn deny(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        session: &mut Record<Session>,
        balances: &BudgetCheck<'_>,
        approval: CallApproval,
    ) -> Result<Outcome, Fault> {
        let number = self.call.call_number;
        let is_transient = self.is_transient(balances);
        if is_budget_rule(self.decision.rule) {
            balances.record_denial(ctx)?;
        }
        if self.warns_first() {
            let history = self.loop_scope.history_mut(session);
            let is_polling = is_polling(self.path, Mode::Enforce, self.call);
            record_loop_denial(
                history,
                self.call,
                is_polling,
                self.path.effective(),
                &self.decision.reason,
            );
        }
        // R5 denies a call because no budget is available. That does not trip the circuit breaker
        // if some of the budget is only held by other calls.
        let budget_is_held_but_not_spent =
            self.decision.rule == Rule::R5 && balances.own().is_none_or(|own| own.unspent() > 0);
        let trips = !budget_is_held_but_not_spent && self.trips(session, is_transient);
        if trips && self.concerns_only_conversation() {
            self.loop_scope.stop(session, &self.decision.reason);
        } else if trips {
            trip(ctx, session, self.decision.reason.clone(), number)?;
        }
        // A trip makes even a transient denial final.
        let is_retryable = is_transient && !trips;
        // Count the denial toward the limit on consecutive denials. A reused nonce (R3) does not
        // count, because the client has probably only sent a request twice. Neither does a model
        // call, which clients repeat on their own.
        let is_retransmission = self.decision.rule == Rule::R3;
        if !is_retryable && !is_retransmission && self.model.is_none() && !self.concerns_only_conversation() {
            session.denials = session.denials.saturating_add(1);
            let breakers = &self.path.effective().breakers;
            if breakers.denials_exceeded(session.denials) {
                trip(ctx, session, Reason::ConsecutiveDenials, number)?;
            }
        }
        Ok(Outcome {
            phase: if is_retryable {
                Phase::DeniedRetryable
            } else {
                Phase::Denied
            },
            approval: None,
            ticket: None,
            // Denying a retry, for example because of a halt, does not close the call's approval.
            // The agent can retry again later.
            stays_pending: approval.is_call_pending(),
        })
    }

    fn warns_first(&self) -> bool {
        warns_first(
            self.decision.rule,
            self.call,
            self.path.has_explicit_repeat_limit(),
        )
    }

    /// Returns whether the call was denied because its conversation loops (R6 and Q6) or has been
    /// stopped for that (R2). Such a denial must not affect the rest of the session.
    fn concerns_only_conversation(&self) -> bool {
        self.loop_scope.is_conversation() && matches!(self.decision.rule, Rule::R2 | Rule::R6 | Rule::Q6)
    }

    /// Makes the call wait for an approval, and opens one unless the call already has one.
    fn require_approval(
        &self,
        ctx: &mut ApplyContext<'_>,
        session: &mut Record<Session>,
        balances: &BudgetCheck<'_>,
        approval: CallApproval,
    ) -> Outcome {
        // A call that is already pending keeps its approval. A call that was approved also keeps
        // it, and waits until the pause that blocks it is lifted.
        let granted_id = approval.granted();
        let stays_pending = approval.is_call_pending() || granted_id.is_some();
        let id = match approval.waits_for(session, self.call).or(granted_id) {
            Some(id) => Some(id.clone()),
            None => approval::open(
                ctx,
                session,
                self.call,
                self.path,
                balances,
                &self.decision.reason,
                self.evaluation,
            ),
        };
        Outcome {
            phase: Phase::AwaitingApproval,
            approval: id,
            ticket: None,
            stays_pending,
        }
    }

    fn reply(
        &self,
        ctx: &ApplyContext<'_>,
        session: &Record<Session>,
        balances: &BudgetCheck<'_>,
        outcome: &Outcome,
        sequence: u64,
    ) -> VerdictReply {
        let (call, decision, now) = (self.call, &self.decision, ctx.now());
        let guard = self.path.effective();
        let history = self.loop_scope.history(session);
        let repeats = identical_last_call(&history, call).map_or(0, |last| last.repeats);
        let is_final = outcome.phase == Phase::Denied;
        let denying = balances.denying_balance(decision);
        // A probabilistic denial must look like the exhaustion of a guard's budget.
        let budget = denying
            .filter(|view| view.budget().is_some() || !(view.is_session() || guard.probabilistic.is_some()));
        let retry_delay = || match budget {
            Some(_) => balances.covered_at().map(|then| then.since(now)),
            None if decision.reason == Reason::OutcomePending => Some(DurationNs::from_secs(1)),
            None => retry_after(self.path, session, call, &decision.reason, now),
        };
        let is_allowed = decision.verdict == Verdict::Allow;
        let mut warnings = Vec::new();
        if self.model.is_some_and(|plan| plan.is_fallback_price) {
            warnings.push(Warning::FallbackPrice);
        }
        warnings.extend(self.is_allowed_loop.then_some(Warning::RepeatedCall));
        VerdictReply {
            shadow_owner: self.path.shadow_owner().filter(|_| is_allowed),
            session: call.session.clone(),
            call_number: call.call_number,
            verdict: decision.verdict,
            blocked_by: budget.map(|view| view.target().to_string()),
            // An agent must not be able to recognize a probabilistic denial by a missing balance.
            balance: budget
                .or_else(|| self.model.and(denying.or_else(|| balances.tightest())))
                .map(|view| Box::new(view.status())),
            reason: decision.reason.clone(),
            also: decision.also.clone(),
            findings: self
                .evaluation
                .tested_findings(self.path, &decision.reason)
                .map(Box::new),
            remaining: balances.own_available(),
            repeats,
            warnings,
            hold_ttl: is_allowed.then_some(guard.hold_ttl),
            is_prerequisite: (is_allowed && self.is_prerequisite()).then_some(true),
            // INVARIANT: model calls are never recorded, so that prompts are not stored.
            argument_retention: guard
                .argument_retention(match (&outcome.approval, decision.verdict) {
                    (Some(_), _) => RecordArguments::Approvals,
                    (None, Verdict::Deny) => RecordArguments::Denials,
                    (None, Verdict::Allow | Verdict::Hitl) => RecordArguments::All,
                })
                .filter(|_| call.model_call.is_none()),
            max_output_tokens: self.model.filter(|_| is_allowed).map(|plan| plan.output_tokens),
            is_strict: self
                .model
                .filter(|plan| is_allowed && plan.is_strict)
                .map(|_| true),
            explanation: match (&decision.reason, &self.stops.trip) {
                (Reason::CircuitOpen, Some(trip)) => explain_open_circuit(&trip.reason),
                (Reason::CircuitOpen, None) => self
                    .loop_scope
                    .stopped_by()
                    .map(|cause| explain_stop(&session.id, cause)),
                (Reason::DuplicateNonce, _) if may_be_forgotten(session, self.path, call) => {
                    Some(OLD_ID_EXPLANATION.to_owned())
                }
                (Reason::ToolNotAllowed, _) if call.model_call.is_none() => {
                    Some(format!("The guard does not allow the tool {}.", call.tool))
                }
                _ if budget.is_some()
                    || denying.is_some_and(|view| view.is_enclosing || self.model.is_some()) =>
                {
                    denying.map(|view| balances.explain(view, sequence))
                }
                _ => self
                    .model
                    .and_then(|plan| plan.explain(decision, call, self.path, balances.call_cost())),
            },
            retry_after: (!is_final).then(retry_delay).flatten(),
            authorization: outcome.ticket.clone().map(|ticket| {
                Box::new(Authorization {
                    ticket,
                    session: call.session.clone(),
                    call_number: call.call_number,
                    tool: call.tool.clone(),
                    digest: call.digest,
                    proposal: call.proposal.as_ref().map(|proposal| proposal.digest()),
                })
            }),
            approval_id: outcome.approval.clone(),
            replayed: false,
            position: ctx.position(sequence),
        }
    }

    /// Returns whether a rule looks for a success of the call's tool.
    fn is_prerequisite(&self) -> bool {
        let mut prerequisites = self
            .path
            .guards()
            .iter()
            .flat_map(|(_, guard)| guard.prerequisites());
        prerequisites.any(|prerequisite| prerequisite.tool.matches(&self.call.tool))
    }

    /// Returns whether the denial is transient, so that the same request may succeed after a halt
    /// or pause is lifted, a window or period ends, or another hold is settled.
    fn is_transient(&self, balances: &BudgetCheck<'_>) -> bool {
        let reason = &self.decision.reason;
        match reason.class() {
            ReasonClass::Temporary => true,
            ReasonClass::Stopped => matches!(reason, Reason::RunHalted(_)),
            ReasonClass::Exhausted | ReasonClass::Unaffordable => balances.is_transient(&self.decision),
            ReasonClass::Allowed
            | ReasonClass::Pending
            | ReasonClass::Duplicate
            | ReasonClass::Forbidden
            | ReasonClass::Refused => false,
        }
    }

    /// Returns whether the denial trips the session's circuit breaker. A transient lack of budget
    /// never does.
    fn trips(&self, session: &Session, is_transient: bool) -> bool {
        let decision = &self.decision;
        // An agent cannot know the level of a call in advance, so these denials are not misbehavior.
        if matches!(
            decision.reason,
            Reason::LevelExceeded(_) | Reason::EvidenceMissing | Reason::ApprovalVoid
        ) {
            return false;
        }
        // A model call that lacks budget does not trip the breaker, so that its client keeps getting
        // the message that names the budget, and can continue as soon as the budget is raised.
        let is_exempt_model_call =
            self.model.is_some() && self.path.effective().trip_policy != TripPolicy::EveryDenial;
        if (is_transient || is_exempt_model_call) && is_budget_rule(decision.rule) {
            return false;
        }
        // P3 means that a policy rule denied the call, and each policy rule specifies whether it
        // trips. Guards in observe mode never deny, so their rules are left out.
        let rule_trips = || {
            let skip_observing_guards = true;
            let found = rule_results(self.path, &self.evaluation.matched, skip_observing_guards);
            let is_deciding =
                |denied: &Denied| decision.reason == Reason::Policy(denied.rule.as_str().to_owned());
            select_denial(found).is_some_and(|denied| denied.trips && is_deciding(denied))
        };
        match self.path.effective().trip_policy {
            // In a shared session, a trip stops many runs for the mistake of one, so only a rule
            // that explicitly asks for a trip causes one. A shared session has the policy
            // `EveryDenial` only if a guard above the one that permits sharing sets `trip_policy`.
            TripPolicy::Behavior if self.path.trips_only_on_rules() && !self.concerns_only_conversation() => {
                decision.rule == Rule::P3 && rule_trips()
            }
            TripPolicy::Behavior if decision.rule == Rule::P3 => rule_trips(),
            // The first few denials for a loop are only warnings, which give the model
            // a chance to change its behavior.
            TripPolicy::Behavior if self.warns_first() => {
                let history = self.loop_scope.history(session);
                warnings_exhausted(&history, self.path.effective())
            }
            TripPolicy::Behavior => decision.rule.trips_by_default(),
            // A retransmitted request (rule R3) is not misbehavior, and neither is a call that
            // arrives while another one is pending or unresolved (U1).
            TripPolicy::EveryDenial
                if matches!(decision.rule, Rule::R3 | Rule::U1)
                    || decision.reason == Reason::SessionPaused =>
            {
                false
            }
            // A session that is halted (K1), ended or stale (K2), or already tripped (R2) does not
            // need to trip, and a random denial (X) is not misbehavior.
            TripPolicy::EveryDenial => !matches!(decision.rule, Rule::K1 | Rule::K2 | Rule::R2 | Rule::X),
            TripPolicy::Never => false,
        }
    }
}

/// Creates the ticket for an allowed call, if the guard issues tickets. A ticket is a single-use
/// authorization that is redeemed before the tool runs.
fn issue_ticket(ctx: &mut ApplyContext<'_>, path: &GuardPath) -> Option<Ticket> {
    let ttl = path.effective().ticket_ttl?;
    Some(Ticket {
        id: ctx.generate_id("tkt_"),
        issued_at: ctx.now(),
        expires_at: ctx.now().plus(ttl),
        policy_digest: path.digest(),
        redeemed_by: None,
        halt_epoch: ctx.cluster.halt_epoch,
        sequence: ctx.next_sequence(),
    })
}

/// Returns a message that names the denial that opened the circuit breaker. Frameworks pass that
/// denial to the model, so the user often sees only the later ones.
fn explain_open_circuit(cause: &Reason) -> Option<String> {
    let cause = match cause {
        Reason::CircuitOpen => return None,
        // An agent must not be able to recognize a probabilistic denial.
        Reason::Probabilistic => &Reason::BudgetExhausted,
        cause => cause,
    };
    let general = Reason::CircuitOpen.explanation();
    Some(format!(
        "{general} It opened because of {}: {}",
        cause.code(),
        cause.explanation()
    ))
}
