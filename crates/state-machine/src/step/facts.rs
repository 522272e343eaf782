//! Collects the facts, which are the inputs from which `haltgate_decision::decide` computes the verdict for
//! a call.
//!
//! `CallApproval` finds the approval that applies to the call, and `CallFacts` combines it with the
//! rest of the loaded state. `decide` sees an approval as a `Transition`, which has the approver's
//! decision and the nonce and parameter digest to which that decision is bound. The built-in rule
//! R4 allows a call only if it has that nonce and digest. If the approver edited the parameters,
//! the edited call is called the successor, and has its own nonce and digest.
//!
//! The effective guard combines the settings of the enforced guards on the
//! [guard path](crate::GuardPath).

use haltgate_audit::facts::{Bytes, CallMetadata, DecisionInputs};
use haltgate_decision::breaker::session_limits::{timed_out, total_calls_reached};
use haltgate_decision::facts::{Mode, OutcomeBlock};
use haltgate_decision::policy::{Denied, Matched};
use haltgate_decision::{
    ApprovalId, BudgetFacts, Decision, Digest, Facts, HitlRule, HumanDecision, NanoUsd, PerBillion,
    ProbabilisticDraw, Reason, Rule, Status, Timestamp, Transition, Verdict, decide,
};

use crate::apply_context::ApplyContext;
use crate::command::{Params, PreExec};
use crate::guard::applicable_guards::GuardPath;
use crate::guard::evaluate::RuleEvaluation;
use crate::guard::levels;
use crate::guard::polling::{asks_for_loop_detection, is_polling};
use crate::row::{
    Approval, ApprovalStatus, Call, CallHistory, Fault, Guard, Nonces, OPEN_APPROVALS_MAX, PendingCall,
    Phase, Record, Session, SessionStatus,
};
use crate::step::budget_check::BudgetCheck;
use crate::step::conversations::LoopScope;
use crate::step::counters_and_breaker::{
    candidate, current_call, identical_last_call, reached_limit, window_exceeded,
};
use crate::step::model_call::ModelPlan;
use crate::stops::Stops;

/// A granted approval that is not bound to any nonce or digest, so that it allows no call.
pub(crate) const UNBOUND_TRANSITION: Transition = Transition {
    decision: HumanDecision::Approve,
    original_nonce: None,
    original_digest: None,
    successor_nonce: None,
    successor_digest: None,
    terminal: None,
    resume_attempt: false,
};

/// Returns the least amount to hold for a call, which is the highest cost that a matching rule of
/// an enforced or suspended guard sets.
pub fn rule_cost(path: &GuardPath, matched: &[Matched]) -> NanoUsd {
    let results = path.guards().iter().zip(matched);
    let costs = results.filter_map(|((_, guard), found)| found.cost.filter(|_| guard.is_configured()));
    costs.max().unwrap_or(NanoUsd::ZERO)
}

/// Returns the `hitl_mode` that applies to a call. It concerns only tool calls.
pub fn hitl_rule(guard: &Guard, call: &PreExec) -> HitlRule {
    match call.model_call {
        Some(_) => HitlRule::Never,
        None => guard.hitl,
    }
}

/// The approval that applies to a call. Rule R4 checks that the call is the one that was approved.
pub(crate) struct CallApproval {
    /// The stored approval, or `None` if none applies or the presented ID is not valid for this
    /// session.
    pub approval: Option<Record<Approval>>,
    /// The approval's state in the form that `decide` uses. It is set if the approval has been
    /// decided or does not belong to the session.
    pub transition: Option<Transition>,
    /// The stored row of this call, if it is being retried after an approver's decision.
    pub pending: Option<Record<Call>>,
    /// Whether the session is paused only for other calls that have all been decided, so that this
    /// call can proceed.
    pub can_proceed: bool,
    /// If the call reuses an approval that was requested under another call number, this is that
    /// number.
    pub replaces: Option<u64>,
}

impl CallApproval {
    /// Finds the approval that applies to a call. The candidates are, in order of preference:
    ///
    /// 1. the approval that this call is already waiting for;
    /// 2. the approval whose ID the call presents;
    /// 3. an approval for the same tool, parameters, subagent and tags, if the call sets
    ///    `follow_approval`;
    /// 4. the approval whose successor has the call's nonce, or else the one for which the session
    ///    is paused;
    /// 5. the approval of an earlier call with the same number.
    ///
    /// `pending` is the call's own row if it is waiting for approval. `earlier` is any other stored
    /// row with the same number.
    pub fn find(
        ctx: &ApplyContext<'_>,
        session: &Session,
        call: &PreExec,
        pending: Option<Record<Call>>,
        earlier: Option<&Record<Call>>,
        has_answers: bool,
    ) -> Result<Self, Fault> {
        let paused = session.status == SessionStatus::Paused;
        let awaited = find_edited_call(ctx, session, call)?.or(session.waiting.first().filter(|_| paused));
        // This is candidate 3, which serves clients that repeat a call with a new number and nonce.
        if pending.is_none()
            && call.approval.is_none()
            && call.follow_approval
            && let Some(approval) = find_matching_approval(ctx, session, call)?
            // A repeated call does not wait for a question that has been answered for good.
            && !(has_answers && approval.offer.is_some() && approval.status.is_open())
        {
            return Ok(Self::for_matching_call(ctx, call, approval));
        }
        // An approval is withdrawn if the kill switch pause that required it has been released. The
        // call no longer needs it, so it is ignored even if the call presents it.
        let withdrawn = earlier.filter(|earlier| earlier.phase == Phase::DeniedRetryable);
        let withdrawn = withdrawn.and_then(|earlier| earlier.approval.as_ref());
        let presented = call.approval.as_ref();
        let presented = presented.filter(|id| withdrawn != Some(*id));
        // Choose among candidates 1, 2, 4 and 5, in that order.
        let id = match &pending {
            Some(pending) => pending.approval.clone(),
            None => presented
                .cloned()
                .or_else(|| awaited.map(|waiting| waiting.approval_id.clone()))
                .or_else(|| match withdrawn {
                    Some(_) => None,
                    None => earlier?.approval.clone(),
                }),
        };
        let Some(id) = id else {
            return Ok(Self {
                approval: None,
                transition: None,
                pending,
                can_proceed: false,
                replaces: None,
            });
        };
        let approval = ctx.find::<Approval>(&id)?;
        let approval = approval.filter(|approval| approval.session == call.session);
        // The approval for which the session is paused does not apply to an unrelated call.
        let is_implicit = pending.is_none() && presented.is_none() && awaited.is_some();
        if is_implicit
            && approval
                .as_ref()
                .is_some_and(|found| !is_approved_call(found, call))
        {
            return Ok(Self {
                approval: None,
                transition: None,
                pending: None,
                can_proceed: are_decided(ctx, session)?,
                replaces: None,
            });
        }
        let transition = match &approval {
            Some(approval) if approval.status.is_open() => None,
            Some(approval) => Some(approval.transition(ctx.now())),
            // The presented approval does not belong to this session.
            None => Some(UNBOUND_TRANSITION),
        };
        Ok(Self {
            approval,
            transition,
            pending,
            can_proceed: false,
            replaces: None,
        })
    }

    /// Applies an approval to a call with another number and nonce. Everything else must match.
    fn for_matching_call(ctx: &ApplyContext<'_>, call: &PreExec, approval: Record<Approval>) -> Self {
        let successor = approval.successor.as_ref();
        let is_successor = successor.is_some_and(|successor| Some(successor.digest) == call.digest);
        // Bind the decision to this call's nonce, so that rule R4 accepts the call.
        let rebound = Transition {
            original_nonce: (!is_successor).then_some(call.nonce),
            successor_nonce: is_successor.then_some(call.nonce),
            ..approval.transition(ctx.now())
        };
        Self {
            transition: (!approval.status.is_open()).then_some(rebound),
            replaces: (!approval.status.is_final()).then_some(approval.call_number),
            approval: Some(approval),
            pending: None,
            can_proceed: false,
        }
    }

    /// Returns whether the call was already pending, under its own number or another one.
    pub fn is_call_pending(&self) -> bool {
        self.pending.is_some() || self.replaces.is_some()
    }

    /// Returns the call number under which approval was requested.
    pub fn requested_as(&self, call: &PreExec) -> u64 {
        self.replaces.unwrap_or(call.call_number)
    }

    /// Returns the digest that rule R4 compares. It is `None`, which never matches, if the call has
    /// another tool, model, subagent or tags, or a higher amount, than was approved.
    fn digest(&self, call: &PreExec, balances: &BudgetCheck<'_>) -> Option<Digest> {
        let model = call.model.as_deref().unwrap_or_default();
        match &self.approval {
            Some(approval)
                if !approval.covers(&call.tool, balances.demand.cost, model, balances.tokens()) =>
            {
                None
            }
            Some(approval) if !applies_to_caller(approval, call) => None,
            Some(_) | None => call.digest,
        }
    }

    /// Returns the approval if it has been granted but not used. It stays valid while something
    /// else blocks the call.
    pub fn granted(&self) -> Option<&ApprovalId> {
        let approval = self.approval.as_ref()?;
        approval.status.is_granted().then_some(&approval.id)
    }

    /// Returns the approval if this call is already pending on it.
    pub fn waits_for(&self, session: &Session, call: &PreExec) -> Option<&ApprovalId> {
        let id = &self.approval.as_ref()?.id;
        session
            .waiting
            .iter()
            .any(|waiting| waiting.approval_id == *id && waiting.call_number == self.requested_as(call))
            .then_some(id)
    }
}

/// Returns whether the decision on `approval` applies to the subagent, tags, directories and
/// proposal of `call`. A rejection applies to all of them, so that an agent cannot ask again by
/// delegating the call.
fn applies_to_caller(approval: &Approval, call: &PreExec) -> bool {
    approval.status == ApprovalStatus::Rejected
        || (approval.subagent.as_deref() == call.subagent_name()
            && approval.tags == call.tags
            && approval.proposal.as_ref().map(|reviewed| &reviewed.proposal) == call.proposal.as_deref())
}

/// Finds an approval in this session for the same tool, parameters, subagent and tags. A granted
/// approval takes precedence over an open one, and an open one over a rejected one.
fn find_matching_approval(
    ctx: &ApplyContext<'_>,
    session: &Session,
    call: &PreExec,
) -> Result<Option<Record<Approval>>, Fault> {
    let Some(digest) = call.digest else {
        return Ok(None);
    };
    let waiting = session.waiting.iter().map(|waiting| &waiting.approval_id);
    let mut fallback = None;
    // Pending approvals are visited before rejected ones, so the first match is the best fallback.
    for id in waiting.chain(session.rejected.iter().flatten()) {
        let Some(approval) = ctx.find::<Approval>(id)? else {
            continue;
        };
        let successor = approval.successor.as_ref().map(|successor| successor.digest);
        let has_same_params = [approval.digest, successor].contains(&Some(digest));
        if approval.tool != call.tool || !has_same_params || !applies_to_caller(&approval, call) {
            continue;
        }
        if approval.status.is_granted() {
            return Ok(Some(approval));
        }
        fallback = fallback.or(Some(approval));
    }
    Ok(fallback)
}

/// Returns the pending call that an approver replaced with `call` by editing its parameters.
fn find_edited_call<'s>(
    ctx: &ApplyContext<'_>,
    session: &'s Session,
    call: &PreExec,
) -> Result<Option<&'s PendingCall>, Fault> {
    for waiting in &session.waiting {
        let approval = ctx.find::<Approval>(&waiting.approval_id)?;
        let successor = approval.as_ref().and_then(|approval| approval.successor.as_ref());
        if successor.is_some_and(|successor| successor.nonce == call.nonce) {
            return Ok(Some(waiting));
        }
    }
    Ok(None)
}

/// Returns whether this is the call that the approval was requested for, or its successor.
fn is_approved_call(approval: &Approval, call: &PreExec) -> bool {
    let successor = approval.successor.as_ref();
    approval.call_number == call.call_number
        || approval.nonce == call.nonce
        || successor.is_some_and(|successor| successor.nonce == call.nonce)
}

/// Returns whether all pending calls of a session have been decided.
fn are_decided(ctx: &ApplyContext<'_>, session: &Session) -> Result<bool, Fault> {
    for waiting in &session.waiting {
        let approval = ctx.find::<Approval>(&waiting.approval_id)?;
        if approval.is_none_or(|approval| approval.status.is_open()) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// A call and all state that has been loaded to decide it.
pub(crate) struct CallFacts<'a> {
    pub call: &'a PreExec,
    pub session: &'a Record<Session>,
    pub path: &'a GuardPath,
    pub balances: &'a BudgetCheck<'a>,
    pub approval: &'a CallApproval,
    pub evaluation: &'a RuleEvaluation,
    /// The output limit and the price of a model call.
    pub model: Option<&'a ModelPlan>,
    pub stops: &'a Stops,
    pub nonces: &'a Nonces,
    pub loop_scope: &'a LoopScope<'a>,
    pub outcome_block: Option<OutcomeBlock>,
    pub now: Timestamp,
    /// A random value for probabilistic denial.
    pub random_draw: u32,
    /// Whether the session has the maximum number of pending calls, so that the call is denied
    /// instead of requiring approval.
    pub pending_limit_reached: bool,
    /// Whether the call has taken over an earlier check.
    pub takes_over: bool,
    /// Whether an earlier check has counted the call toward the session's limits on calls.
    pub is_counted: bool,
    /// Whether the approval of an earlier check applies to the call.
    pub has_shared_approval: bool,
}

impl CallFacts<'_> {
    /// Returns the decision and the encoded facts for its audit entry.
    ///
    /// If some guard is in observe mode, there are two sets of facts. `enforced` comes from the
    /// other guards and determines the verdict. `observed` comes from all guards, and shows what
    /// would happen if they were all enforced.
    pub fn decide(&self) -> (Decision, Bytes) {
        let inputs = DecisionInputs {
            metadata: self.call_metadata(),
            enforced: self.recheck_limits(self.facts(self.path.effective(), Mode::Enforce)),
            observed: self.path.observed().map(|guard| self.observed_facts(guard)),
        };
        decide_on(&inputs, self.call)
    }

    /// Builds the facts according to all guards. In shadow mode, they also show the suspended
    /// budgets, and whether the circuit breaker would be open.
    fn observed_facts(&self, guard: &Guard) -> Facts<'_> {
        let (facts, balances) = (self.facts(guard, Mode::Observe), self.balances);
        if self.path.shadow_owner().is_none() || facts.halt.is_some() {
            return facts;
        }
        let estimate = balances.required().cost;
        let root = self.path.root().unwrap_or(self.session);
        Facts {
            mode: Mode::Shadow,
            estimate,
            call_limit_exceeded: guard.max_call.is_some_and(|max| estimate > max),
            circuit_tripped: facts.circuit_tripped || reached_limit(root, guard).is_some(),
            organization_exceeded: facts.organization_exceeded || balances.blockers.suspended_organization,
            budget_exceeded: facts.budget_exceeded || balances.blockers.suspended_budget.is_some(),
            invalid_amount: facts
                .invalid_amount
                .or(balances.suspended_invalid_amount.as_deref()),
            ..facts
        }
    }

    /// Removes the approval from the facts if the session's limits now deny the approved call.
    ///
    /// A pending call does not count toward any limit, so many pending calls can each pass a limit
    /// that they exceed together. If another call has been allowed since the request, the approval
    /// therefore overrides only the limits that `on_deny` lets an approver override.
    fn recheck_limits<'f>(&self, facts: Facts<'f>) -> Facts<'f> {
        let Some(approval) = &self.approval.approval else {
            return facts;
        };
        // An approval never lets a model call exceed a limit. The count of a delegated session does
        // not show whether other sessions of its tree have made calls.
        let is_unchanged = approval.calls_before == self.session.total_calls
            && self.model.is_none()
            && self.session.delegation.is_none();
        if is_unchanged || !decide(&facts).approved {
            return facts;
        }
        let unapproved = Facts {
            status: Status::Active,
            transition: None,
            draw: None,
            // An approval to exceed the budget remains valid after the budget has run out.
            on_deny_rules: match approval.reason {
                Reason::BudgetOverrun => facts.on_deny_rules.with(Rule::R5),
                _ => facts.on_deny_rules,
            },
            ..facts.clone()
        };
        match decide(&unapproved).verdict {
            Verdict::Deny => unapproved,
            Verdict::Allow | Verdict::Hitl => facts,
        }
    }

    /// Returns whether the call would be denied as a loop if a guard asked for loop detection.
    pub fn is_allowed_loop(&self) -> bool {
        self.allows_repeats(Mode::Enforce) && {
            let history = self.loop_scope.history(self.session);
            let is_polling = is_polling(self.path, Mode::Enforce, self.call);
            let facts = behavior_facts(&history, self.path.effective(), self.call, is_polling);
            decide(&facts).verdict == Verdict::Deny
        }
    }

    fn allows_repeats(&self, mode: Mode) -> bool {
        self.may_repeat() && !asks_for_loop_detection(self.path, mode)
    }

    /// Returns whether this is a tool call that the LLM proxy checks, and that repeats no failures.
    fn may_repeat(&self) -> bool {
        let call = self.call;
        call.model_call.is_none() && (call.recipient.is_some() || call.conversation.is_some()) && {
            let history = self.loop_scope.history(self.session);
            let state = history.loop_state.as_ref();
            !state.is_some_and(|state| state.repeats_failures(current_call(call, false)))
        }
    }

    fn call_metadata(&self) -> CallMetadata<'_> {
        let evaluation = self.evaluation;
        CallMetadata {
            takes_over: self.takes_over,
            may_repeat: self.may_repeat(),
            inspectors: evaluation.inspectors,
            signals: evaluation.findings.signals,
            rules: evaluation.hits.clone(),
            remembered: evaluation.remembered.clone(),
            labels: evaluation.findings.labels.clone(),
            points: evaluation.points,
            level: evaluation.level,
            proposal_summary: self
                .call
                .proposal
                .as_ref()
                .map(|proposal| evaluation.sources.summary(proposal)),
            exceeded_budget: self
                .balances
                .exceeded_budget()
                .or_else(|| self.balances.blockers.suspended_budget.clone()),
            max_output_tokens: self.model.map(|plan| plan.output_tokens),
            hold: self.model.map(|_| self.balances.reserved),
            hold_kind: self
                .model
                .map(|plan| if plan.is_strict { "maximum" } else { "expected" }),
            fallback_price: self.model.is_some_and(|plan| plan.is_fallback_price),
            ..call_metadata(self.path, self.call)
        }
    }

    /// Builds one set of facts from the limits in `guard`. With `Mode::Enforce`, the rules of
    /// guards in observe mode are left out, and so is a budget that only they set.
    fn facts(&self, guard: &Guard, mode: Mode) -> Facts<'_> {
        let (call, session, balances) = (self.call, self.session, self.balances);
        if self.stops.halts.halt.is_some() {
            return self.stops.restrict_new_call(Facts {
                nonce: Some(call.nonce),
                digest: call.digest,
                mode,
                ..Facts::default()
            });
        }
        let skip_observing_guards = mode == Mode::Enforce;
        // `Mode::Enforce` sorts first, so the first element of a set of modes is the strictest.
        let applies = |strictest: &Mode| !skip_observing_guards || *strictest == Mode::Enforce;
        let matched = || rule_results(self.path, &self.evaluation.matched, skip_observing_guards);
        let approval_rule = matched().find_map(|found| found.approval_rule.as_ref());
        let denied = select_denial(matched());
        let needs_params = guard.require_params || matched().any(|found| found.params_needed);
        let root = self.path.root().unwrap_or(session);
        let calls = root.counters.calls;
        let risk = match mode {
            Mode::Enforce => &self.evaluation.risk,
            Mode::Observe | Mode::Shadow => &self.evaluation.observed_risk,
        };
        let mut facts = Facts {
            status: match self.approval.can_proceed {
                true => Status::Active,
                false if self.pending_limit_reached => Status::Paused {
                    is_pending_call: false,
                    decided: false,
                },
                false => status(
                    session,
                    self.approval.requested_as(call),
                    self.approval.transition.is_some(),
                ),
            },
            malformed: call.params == Params::Malformed,
            nonce: Some(call.nonce),
            digest: self.approval.digest(call, balances),
            nonce_seen: self.nonces.has(call.nonce),
            outcome_block: self.outcome_block,
            transition: self
                .approval
                .transition
                .or(self.has_shared_approval.then_some(Transition {
                    original_nonce: Some(call.nonce),
                    ..UNBOUND_TRANSITION
                })),
            model_not_allowed: self.path.refuses_model(call, mode),
            tool_not_allowed: self.path.refused_tool(call, mode).is_some(),
            type_not_allowed: self.evaluation.type_refused.first().is_some_and(applies),
            operation_not_allowed: self.evaluation.operation_refused.first().is_some_and(applies),
            policy_denied: denied.map(|denied| denied.rule.as_str()),
            // A rule that denies without looking at the parameters takes precedence.
            params_missing: call.params == Params::HashOnly && needs_params && denied.is_none(),
            call_limit_exceeded: guard.max_call.is_some_and(|max| balances.call_cost() > max),
            budget: self
                .budget()
                .filter(|_| mode == Mode::Observe || balances.own().is_some_and(|own| own.is_enforced())),
            estimate: balances.demand.cost,
            limit_shortfall: balances.limit_shortfall,
            invalid_amount: balances.invalid_amount.as_deref(),
            timed_out: guard
                .timeout
                .is_some_and(|limit| timed_out(session.counters.first_call_at, self.now, limit)),
            rate_exceeded: self
                .path
                .rates(mode)
                .any(|rate| session.counters.rate.is_full(self.now, rate)),
            window_exceeded: window_exceeded(session, call, self.path, mode, self.now),
            total_calls_reached: guard
                .max_total_calls
                .is_some_and(|max| total_calls_reached(calls, max)),
            hitl: hitl_rule(guard, call),
            on_deny_rules: guard.on_deny_rules,
            opaque: call.params == Params::Opaque
                && (mode == Mode::Observe || self.path.checks_opaque_context()),
            policy_hitl: approval_rule.map(|rule| rule.as_str()),
            level_hitl: risk.needs_approval.then_some(risk.level),
            level_exceeded: risk.is_too_high.then_some(risk.level),
            evidence_missing: risk.lacks_evidence,
            approval_void: self.approval.granted().is_some()
                && levels::is_void(
                    self.path,
                    self.approval.approval.as_deref(),
                    self.evaluation.risk.level,
                ),
            // A denied model call usually ends the run, so it is never denied at random.
            draw: guard
                .probabilistic
                .filter(|_| call.model_call.is_none())
                .map(|jitter| ProbabilisticDraw {
                    random_number: self.random_draw,
                    jitter,
                }),
            mode,
            repeats_allowed: self.allows_repeats(mode),
            ..behavior_facts(
                &self.loop_scope.history(session),
                guard,
                call,
                is_polling(self.path, mode, call),
            )
        };
        // Even without thresholds, the loop detector would deny a call that it has denied before.
        facts.loop_detected &= mode == Mode::Observe || self.path.history_mode() == Mode::Enforce;
        if self.is_counted {
            (
                facts.rate_exceeded,
                facts.window_exceeded,
                facts.total_calls_reached,
            ) = (false, false, false);
        }
        // A child starts with an unspent budget, so the threshold must also apply to the root's budget.
        if let Some(root) = self.path.root()
            && let HitlRule::OnThreshold(ratio) = facts.hitl
            && balances.is_at_threshold(&root.own_scope(&root.id, guard.budget_scope), ratio)
        {
            facts.hitl = HitlRule::OnThreshold(PerBillion::ONE);
        }
        let mut facts = self.stops.restrict_new_call(balances.blockers.restrict(facts));
        facts.circuit_tripped |= self.loop_scope.stopped_by().is_some();
        facts
    }

    fn budget(&self) -> Option<BudgetFacts> {
        Some(BudgetFacts {
            initial: NanoUsd::new(self.balances.own()?.row.amount),
            available: NanoUsd::new(self.balances.own()?.obtainable()),
        })
    }
}

/// Computes a decision and encodes its inputs.
///
/// INVARIANT: the recorded facts are exactly those that the decision was computed from (property
/// I16 in the specification).
pub(crate) fn decide_on(inputs: &DecisionInputs<'_>, call: &PreExec) -> (Decision, Bytes) {
    let facts = inputs.bytes(Some(call.nonce), call.digest);
    (inputs.decide(), facts)
}

/// Returns the metadata that every verdict's audit entry has about its call and guards.
pub(crate) fn call_metadata<'c>(path: &GuardPath, call: &'c PreExec) -> CallMetadata<'c> {
    let model_call = call.model_call.as_deref();
    let hosted_tools = model_call.iter().flat_map(|model_call| &model_call.hosted_tools);
    CallMetadata {
        // With a single guard, the entry's policy digest is already that guard's digest.
        guards: match path.guards() {
            [_] => Vec::new(),
            many => many.iter().map(|(_, guard)| guard.digest()).collect(),
        },
        model: call.model.as_deref(),
        unprefixed_model: call.model_aliases.unprefixed.as_deref(),
        model_aliases: call.model_aliases.others.clone(),
        estimated_tokens: call.tokens,
        subagent: call.subagent.as_deref(),
        in_conversation: call.conversation.is_some(),
        appears_read_only: call.appears_read_only == Some(true),
        input_tokens: model_call.map(|model_call| model_call.input_tokens),
        price_table: model_call.map(|model_call| model_call.quote.table.as_str()),
        hosted_tools: hosted_tools.map(ToString::to_string).collect(),
        proposal: call.proposal.as_ref().map(|proposal| proposal.digest()),
        ..CallMetadata::default()
    }
}

/// Returns only the facts that depend on the session's recent calls, which are those for detecting
/// repeats and loops.
pub fn behavior_facts<'f>(
    history: &CallHistory,
    guard: &Guard,
    call: &PreExec,
    is_polling: bool,
) -> Facts<'f> {
    if call.model_call.is_some() {
        return Facts::default();
    }
    let breakers = &guard.breakers;
    let recent = history.recent.as_slice();
    let (candidate, current_call) = (candidate(call), current_call(call, is_polling));
    let state = history.loop_state.as_ref().zip(breakers.loops.as_ref());
    let identical_call = identical_last_call(history, call);
    let repeats = identical_call
        .filter(|_| !is_polling)
        .map_or(0, |last| last.repeats);
    let last_call = history.last_call.as_ref();
    Facts {
        max_repeat: guard.max_repeat_calls,
        repeats: breakers.repeats(repeats, recent, &candidate),
        same_tool: last_call.is_some_and(|last| last.tool == call.tool),
        last_error_signal: identical_call.is_some_and(|last| {
            (guard.error_amplification && last.failed)
                || (guard.error_signals_in_params && call.has_error_signal)
        }),
        error_amplification: guard.error_amplification || guard.error_signals_in_params,
        name_repeat_exceeded: breakers.name_repeat_exceeded(recent, &candidate),
        retry_storm: state.is_some_and(|(state, loops)| state.has_excess_failures(loops, current_call)),
        loop_detected: state
            .is_some_and(|(state, loops)| state.is_looping(loops, breakers.result_aware, current_call)),
        ..Facts::default()
    }
}

/// Iterates over the rule results of the guards on a path. If `enforcing` is set, guards in observe
/// mode are skipped.
pub fn rule_results<'m>(
    path: &'m GuardPath,
    matched: &'m [Matched],
    enforcing: bool,
) -> impl Iterator<Item = &'m Matched> {
    path.guards()
        .iter()
        .zip(matched)
        .filter(move |((_, guard), _)| !enforcing || guard.mode == Mode::Enforce)
        .map(|(_, found)| found)
}

/// Selects one of the guards' policy denials: the first that trips the circuit breaker, or else the
/// first.
pub fn select_denial<'m>(matched: impl Iterator<Item = &'m Matched>) -> Option<&'m Denied> {
    let mut first = None;
    for denied in matched.filter_map(|found| found.denied.as_ref()) {
        if denied.trips {
            return Some(denied);
        }
        first = first.or(Some(denied));
    }
    first
}

/// Returns whether the session has the maximum number of pending calls.
pub(crate) fn has_max_pending(session: &Session) -> bool {
    session.waiting.len() >= OPEN_APPROVALS_MAX
}

/// Returns how the session's pending approvals affect one call. `decided` is whether an approver has
/// decided on that call.
pub(crate) fn status(session: &Session, call_number: u64, decided: bool) -> Status {
    let is_pending_call = session.waiting.iter().any(|call| call.call_number == call_number);
    let has_too_many_pending = !decided && has_max_pending(session) && session.shared_by.is_none();
    // With `pause_scope` set to the call, a pending call blocks only itself. Other calls continue
    // until too many are pending.
    match session.status == SessionStatus::Paused || is_pending_call || has_too_many_pending {
        true => Status::Paused {
            is_pending_call,
            decided,
        },
        false => Status::Active,
    }
}
