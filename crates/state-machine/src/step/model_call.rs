//! Chooses the output limit of a model call, so that its highest possible cost fits every limit
//! (section 11.3 of the specification).
//!
//! The choice is made in the command that takes the [hold](crate::row::Hold). Concurrent calls
//! therefore cannot together reserve more than is left, on whichever nodes they arrive.
//!
//! A call that only other holds stop is refused with `BUDGET_HELD`. A denial would end the run
//! while money is left, and each retry would add an audit entry. The caller waits, so the state
//! needs no queue, and waiting calls are not served in order.
//!
//! The input is usually an estimate, because only the provider has the tokenizer, and because it
//! can add input such as search results. A call is decided on its estimate, but also holds a
//! [margin](crate::row::Hold::margin) up to its worst case. If a balance cannot cover that, the
//! call runs alone on that balance, so that at most one call can exceed it.
//!
//! The call is stored under the tool name `(model) NAME`, so that retries, approvals and the audit
//! log handle it with the same code as a tool call.

use haltgate_decision::facts::{Mode, Shortfall};
use haltgate_decision::{Decision, NanoUsd, Reason, Rule};

use crate::command::{ModelCall, PreExec};
use crate::guard::applicable_guards::GuardPath;
use crate::guard::model_cost::ModelCost;
use crate::row::budget::Unit;
use crate::row::{Approval, Guard, Record, Session};
use crate::step::budget_check::{BudgetCheck, Demand, Headroom};

/// The output limit with which a model call is decided.
pub(crate) struct ModelPlan<'c> {
    /// The limit that is granted if the call is allowed.
    pub output_tokens: u64,
    pub is_fallback_price: bool,
    pub kind: HoldKind,
    /// Whether the caller must apply the output limit, which only shadow mode can waive.
    pub is_limited: bool,
    /// The input tokens that the call can afford, if they are fewer than in its worst case.
    pub covered_input_tokens: Option<u64>,
    /// Set if the call cannot be granted a limit now.
    pub shortage: Option<Shortage<'c>>,
}

/// How the hold of a model call relates to what the call can cost.
#[derive(Clone, Copy)]
pub(crate) enum HoldKind {
    /// The request contains all of its input, and the hold covers the worst case.
    Bound,
    /// The provider adds input, and the hold covers the worst case.
    WorstCase,
    /// The hold does not cover the worst case.
    Estimate,
}

impl HoldKind {
    /// Returns the name of the kind in audit entries.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Bound => "bound",
            Self::WorstCase => "worst_case",
            Self::Estimate => "estimate",
        }
    }
}

/// The reason why a model call cannot be granted an output limit now.
pub(crate) struct Shortage<'c> {
    /// The name of the limit that is in the way.
    pub limit: String,
    /// The message for the user, if the call would not fit even without other calls' holds.
    explanation: Option<String>,
    /// The balances as they would be without those holds. The call is decided on these, so that a
    /// denial never has a cause that would disappear when other calls finish.
    pub balances: BudgetCheck<'c>,
}

impl<'c> ModelPlan<'c> {
    /// Chooses the output limit, and returns the call's balances, checked for that limit.
    /// `min_cost` is the least amount to hold, and `approval` is the approval that the call uses.
    pub fn new(
        mut loaded: BudgetCheck<'c>,
        call: &PreExec,
        request: &ModelCall,
        session: &Record<Session>,
        path: &GuardPath,
        min_cost: NanoUsd,
        approval: Option<&Approval>,
    ) -> (Self, BudgetCheck<'c>) {
        let price = ModelCost::new(path, call, request);
        let demand = |output_tokens| Demand {
            cost: price.cost(output_tokens).max(min_cost),
            tokens: price.tokens(output_tokens),
            ..Demand::default()
        };
        let (min, max) = (request.min_output_tokens, request.max_output_tokens);
        // A rate limit never shortens an answer, so it is checked after the limit has been chosen.
        let (rate_limits, budgets): (Vec<_>, Vec<_>) =
            loaded.headrooms().partition(|limit| limit.is_rate_limit);
        let root = path.root().unwrap_or(session);
        let session_limits = session_headrooms(root, path.effective());
        let limits = || budgets.iter().chain(&session_limits);

        // These bounds apply to each call separately. If even `min` exceeds one, the decision
        // function denies the call.
        let is_within_bounds = |demand: Demand| {
            path.effective().max_call.is_none_or(|max| demand.cost <= max)
                && approval.is_none_or(|approval| {
                    demand.cost <= approval.estimate && demand.tokens <= approval.metering.tokens
                })
        };
        let per_call_limit = largest(min, max, |tokens| is_within_bounds(demand(tokens))).unwrap_or(min);
        let without_holds = |tokens| Demand {
            ignores_holds: true,
            ..demand(tokens)
        };
        loaded.least_demand = Some(without_holds(min));
        let blocking = |demand: Demand| limits().filter(move |balance| !balance.covers(demand));
        let worst_case = price.worst_case(path);
        let worst_cost = |tokens| {
            worst_case
                .as_ref()
                .unwrap_or(&price)
                .cost(tokens)
                .max(demand(tokens).cost)
        };
        let worst_tokens = |tokens| worst_case.as_ref().unwrap_or(&price).tokens(tokens);
        let short_balances = |tokens| {
            blocking(Demand {
                cost: worst_cost(tokens),
                tokens: worst_tokens(tokens),
                ..Demand::default()
            })
        };
        // A delegated budget is held until its session ends, so waiting for it would not help.
        let has_open_calls = root.held.total_cost() > NanoUsd::ZERO;
        let is_shared =
            |balance: &&Headroom| balance.held > 0 && (has_open_calls || !balance.is_only_delegated);
        let first_blocking = |tokens| {
            blocking(demand(tokens))
                .chain(short_balances(tokens).filter(is_shared))
                .next()
        };
        let limit_with_holds = largest(min, per_call_limit, |tokens| first_blocking(tokens).is_none());
        let limit_without_holds = largest(min, per_call_limit, |tokens| {
            blocking(without_holds(tokens)).next().is_none()
        });

        let wanted = limit_without_holds.map_or(min, |later| later.min(request.preferred_output_tokens));
        let output_tokens = limit_with_holds.unwrap_or(min);
        // A limit that never resets is named first, because waiting would not help.
        let exhausted = blocking(without_holds(min)).min_by_key(|balance| balance.resets_at.is_some());
        let mut granted = demand(output_tokens);
        let mut kind = match request.context_reads {
            0 => HoldKind::Bound,
            _ => HoldKind::WorstCase,
        };
        let mut covered_input_tokens = None;
        if let Some(worst_case) = &worst_case {
            granted.token_margin = worst_tokens(output_tokens).saturating_sub(granted.tokens);
            let short = short_balances(output_tokens).filter(|balance| balance.unit == Unit::Usd);
            let hold = match short.map(Headroom::available).min() {
                None => worst_cost(output_tokens),
                // An empty balance would also deny free tool calls, so one nano-USD is left.
                Some(available) => {
                    kind = HoldKind::Estimate;
                    NanoUsd::new(available.saturating_sub(1)).max(granted.cost)
                }
            };
            granted.margin = hold.saturating_sub(granted.cost);
            // Denying every call whose worst case exceeds `max_call` would deny most searches. The
            // caller limits the uses of hosted tools instead.
            let max_call = path
                .effective()
                .max_call
                .filter(|_| !request.hosted_tools.is_empty());
            let affordable = max_call.map_or(hold, |max| hold.min(max));
            covered_input_tokens = (affordable < hold || matches!(kind, HoldKind::Estimate))
                .then(|| worst_case.covered_input_tokens(affordable, output_tokens));
        }
        // Holds are usually much higher than the usage, so a call waits for them instead of failing.
        let fits_rates = rate_limits
            .iter()
            .all(|limit| limit.covers(without_holds(output_tokens)));
        let held_rate_limit = rate_limits
            .iter()
            .find(|limit| fits_rates && !limit.covers(granted));
        let shortage = match exhausted.or_else(|| first_blocking(wanted)).or(held_rate_limit) {
            None => None,
            Some(balance) => {
                let mut balances = loaded.clone().check(without_holds(min));
                if !session_limits
                    .iter()
                    .all(|limit| limit.covers(without_holds(min)))
                {
                    balances.limit_shortfall = Some(Shortfall::Overrun);
                }
                Some(Shortage {
                    limit: format!("the {}", balance.name),
                    explanation: exhausted.map(|balance| balance.explain(demand(min).needed(balance.unit))),
                    balances,
                })
            }
        };
        let plan = Self {
            output_tokens,
            is_fallback_price: price.is_fallback(),
            kind,
            is_limited: path.shadow_owner().is_none()
                || approval.is_some()
                || is_limited(path, limits().chain(&rate_limits)),
            covered_input_tokens,
            shortage,
        };
        (plan, loaded.check(granted))
    }

    /// Returns a message for a denial that says more than the general explanation of its reason.
    /// Coding agents show it to their users.
    pub fn explain(
        &self,
        decision: &Decision,
        call: &PreExec,
        path: &GuardPath,
        hold: NanoUsd,
    ) -> Option<String> {
        match &decision.reason {
            Reason::ModelNotAllowed => Some(format!(
                "The guard does not allow the model {}.",
                call.model.as_ref()?
            )),
            Reason::ToolNotAllowed => Some(format!(
                "The request offers the hosted tool {}, which the guard does not allow.",
                path.refused_tool(call, Mode::Enforce)?
            )),
            Reason::CallLimitExceeded => Some(format!(
                "This request can cost {hold} USD, but the limit for a single call (max_call_usd) is {} USD.",
                path.effective().max_call?
            )),
            _ if is_budget_rule(decision.rule) => self.shortage.as_ref()?.explanation.clone(),
            _ => None,
        }
    }
}

/// Returns whether the rule checks the session's own balance (R5 and R5b), the balances of its
/// guards and agent (Q1), or the budgets (Q2).
pub(crate) fn is_budget_rule(rule: Rule) -> bool {
    matches!(rule, Rule::R5 | Rule::R5b | Rule::Q1 | Rule::Q2)
}

/// Returns whether something depends on the output limit. A rule's expression can test the cost.
fn is_limited<'h>(path: &GuardPath, mut limits: impl Iterator<Item = &'h Headroom>) -> bool {
    let rules = path.enforced().flat_map(|(_, guard)| &guard.rules);
    let mut expressions = rules.filter_map(|rule| rule.expr.as_ref());
    limits.any(|limit| matches!(limit.unit, Unit::Usd | Unit::Tokens))
        || path.effective().max_call.is_some()
        || expressions.any(|expr| expr.variables().any(|name| name == "estimate"))
}

/// Returns the largest number from `low` to `high` that fits. Every number below one that fits must
/// also fit.
fn largest(mut low: u64, mut high: u64, fits: impl Fn(u64) -> bool) -> Option<u64> {
    if fits(high) {
        return Some(high);
    }
    if !fits(low) {
        return None;
    }
    // INVARIANT: `low` fits, and `high` does not.
    while high.saturating_sub(low) > 1 {
        let middle = low.midpoint(high);
        match fits(middle) {
            true => low = middle,
            false => high = middle,
        }
    }
    Some(low)
}

/// Returns what is left of the guard's `max_cost` and `max_tokens`. They have no balance, so this
/// uses the totals of the root `session`.
fn session_headrooms(session: &Session, guard: &Guard) -> Vec<Headroom> {
    let (cost_held, tokens_held) = (session.held.total_cost(), session.held.tokens);
    let tokens_spent = session
        .counters
        .tokens
        .saturating_add(session.held.unreported_tokens);
    let balance = |name: &str, unit, amount: i64, spent, held| Headroom {
        name: name.to_owned(),
        unit,
        amount,
        unspent: amount.saturating_sub(spent),
        held,
        resets_at: None,
        is_only_delegated: false,
        is_rate_limit: false,
    };
    let cost = guard.max_cost.map(|max| {
        let name = "cost limit of this run (usage.max_cost_usd)";
        balance(
            name,
            Unit::Usd,
            max.nanos(),
            session.counters.cost.nanos(),
            cost_held.nanos(),
        )
    });
    let tokens = guard.max_tokens.map(|max| {
        let name = "token limit of this run (usage.max_tokens)";
        balance(
            name,
            Unit::Tokens,
            signed(max),
            signed(tokens_spent),
            signed(tokens_held),
        )
    });
    cost.into_iter().chain(tokens).collect()
}

fn signed(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
