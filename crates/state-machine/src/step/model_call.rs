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

use crate::apply_context::ApplyContext;
use crate::command::{ModelCall, PreExec};
use crate::guard::applicable_guards::GuardPath;
use crate::guard::model_cost::ModelCost;
use crate::row::meter::Unit;
use crate::row::{Approval, Fault, Guard, Record, Session};
use crate::step::accounts::{Accounts, Balance, Demand};

/// The output limit with which a model call is decided.
pub(crate) struct ModelPlan {
    /// The limit that is granted if the call is allowed.
    pub output_tokens: u64,
    pub is_fallback_price: bool,
    pub kind: HoldKind,
    /// The input tokens that the call can afford, if they are fewer than in its worst case.
    pub covered_input_tokens: Option<u64>,
    /// Set if the call cannot be granted a limit now.
    pub shortage: Option<Shortage>,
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
pub(crate) struct Shortage {
    /// The name of the limit that is in the way.
    pub limit: String,
    /// The message for the user, if the call would not fit even without other calls' holds.
    explanation: Option<String>,
    /// The accounts as they would be without those holds. The call is decided on these, so that a
    /// denial never has a cause that would disappear when other calls finish.
    pub accounts: Accounts,
}

impl ModelPlan {
    /// Chooses the output limit, and returns the call's accounts, checked for that limit.
    /// `min_cost` is the least amount to hold, and `approval` is the approval that the call uses.
    pub fn new(
        ctx: &ApplyContext<'_>,
        call: &PreExec,
        request: &ModelCall,
        session: &Record<Session>,
        path: &GuardPath,
        min_cost: NanoUsd,
        approval: Option<&Approval>,
    ) -> Result<(Self, Accounts), Fault> {
        let price = ModelCost::new(path, call, request);
        let demand = |output_tokens| Demand {
            cost: price.cost(output_tokens).max(min_cost),
            tokens: price.tokens(output_tokens),
            ..Demand::default()
        };
        let load = |demand| Accounts::load(ctx, call, session, path, demand);
        let (min, max) = (request.min_output_tokens, request.max_output_tokens);
        let at_max = load(demand(max))?;
        let root = path.root().unwrap_or(session);
        let session_limits = session_balances(root, path.effective());
        let balances = || at_max.balances.iter().chain(&session_limits);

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
        let blocking = |demand: Demand| balances().filter(move |balance| !balance.covers(demand));
        let worst_case = price.worst_case(path);
        let worst_cost = |tokens| {
            worst_case
                .as_ref()
                .unwrap_or(&price)
                .cost(tokens)
                .max(demand(tokens).cost)
        };
        let short_balances = |tokens| {
            let cost = worst_cost(tokens);
            blocking(Demand {
                cost,
                ..demand(tokens)
            })
            .filter(|balance| balance.unit == Unit::Usd)
        };
        // A delegated budget is held until its session ends, so waiting for it would not help.
        let has_open_calls = root.held.total_cost() > NanoUsd::ZERO;
        let is_shared = |balance: &&Balance| balance.held > 0 && (has_open_calls || !balance.can_delegate);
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
            let hold = match short_balances(output_tokens).map(Balance::available).min() {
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
        let shortage = match exhausted.or_else(|| first_blocking(wanted)) {
            None => None,
            Some(balance) => {
                let mut accounts = load(without_holds(min))?;
                if !session_limits
                    .iter()
                    .all(|limit| limit.covers(without_holds(min)))
                {
                    accounts.own_meter = accounts.own_meter.max(Some(Shortfall::Overrun));
                }
                Some(Shortage {
                    limit: format!("the {}", balance.name),
                    explanation: exhausted.map(|balance| balance.explain(demand(min))),
                    accounts,
                })
            }
        };
        let plan = Self {
            output_tokens,
            is_fallback_price: price.is_fallback(),
            kind,
            covered_input_tokens,
            shortage,
        };
        let accounts = match output_tokens == max && granted.margin == NanoUsd::ZERO {
            true => at_max,
            false => load(granted)?,
        };
        Ok((plan, accounts))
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

/// Returns whether the rule checks the session's own account (R5 and R5b), the accounts of its
/// guards and agent (Q1), or its organization's account (Q2).
pub(crate) fn is_budget_rule(rule: Rule) -> bool {
    matches!(rule, Rule::R5 | Rule::R5b | Rule::Q1 | Rule::Q2)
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

/// Returns what is left of the guard's `max_cost` and `max_tokens`. They have no account, so this
/// uses the totals of the root `session`.
fn session_balances(session: &Session, guard: &Guard) -> Vec<Balance> {
    let (cost_held, tokens_held) = (session.held.total_cost(), session.held.tokens);
    let tokens_spent = session.tokens.saturating_add(session.held.unreported_tokens);
    let balance = |name: &str, unit, amount: i64, spent, held| Balance {
        name: name.to_owned(),
        unit,
        amount,
        unspent: amount.saturating_sub(spent),
        held,
        resets_at: None,
        can_delegate: false,
    };
    let cost = guard.max_cost.map(|max| {
        let name = "cost limit of this run (max_cost_usd)";
        balance(
            name,
            Unit::Usd,
            max.nanos(),
            session.cost.nanos(),
            cost_held.nanos(),
        )
    });
    let tokens = guard.max_tokens.map(|max| {
        let name = "token limit of this run (max_tokens)";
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

impl Balance {
    fn available(&self) -> i64 {
        self.unspent.saturating_sub(self.held)
    }

    fn needed(&self, demand: Demand) -> i64 {
        match self.unit {
            Unit::Usd => demand.cost.nanos(),
            Unit::Tokens => signed(demand.tokens),
            Unit::Calls => 1,
            Unit::Argument => 0,
        }
    }

    fn covers(&self, demand: Demand) -> bool {
        let held = if demand.ignores_holds { 0 } else { self.held };
        Shortfall::check(self.unspent.saturating_sub(held), self.needed(demand)).is_none()
    }

    /// Says which limit is exhausted, how much of it is left, and when it resets. If the request
    /// exceeds the whole limit, the message says that instead, because waiting would not help.
    fn explain(&self, demand: Demand) -> String {
        let unit = match self.unit {
            Unit::Usd => "USD",
            Unit::Tokens | Unit::Calls | Unit::Argument => self.unit.as_str(),
        };
        let [left, amount, needed] =
            [self.unspent.max(0), self.amount, self.needed(demand)].map(|amount| self.unit.format(amount));
        let name = &self.name;
        if self.needed(demand) > self.amount {
            return format!("This request needs {needed} {unit}, but the whole {name} is {amount} {unit}.");
        }
        let need = match self.unspent > 0 {
            true => format!(", and this request needs {needed} {unit}"),
            false => String::new(),
        };
        let reset = self
            .resets_at
            .map_or(String::new(), |end| format!(" It resets at {}.", end.utc()));
        format!("The {name} is exhausted: {left} of {amount} {unit} are left{need}.{reset}")
    }
}
