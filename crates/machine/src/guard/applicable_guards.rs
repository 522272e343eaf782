//! The guard path of a session, and the effective guard that results from it.
//!
//! A guard is a set of limits and policy rules, and a session's guard path is the list of all
//! guards that apply to it. The path has the guard that is assigned to the agent, the named guard
//! that the session registered under, and the ancestors of both. It also has the ceiling, which is
//! the cluster operator's guard for all tenants.
//!
//! The effective guard combines them by taking the strictest value of each limit (section 9 of the
//! specification).

use decision::facts::Mode;
use decision::{AgentId, Digest, GuardId, NanoUsd, OrganizationId, ToolName};

use crate::row::session::SharedBy;
use crate::row::{Account, Fault, Guard, Key, Read, Rows, Session, SharedGuard};
use crate::scope::{AccountId, GuardScope};

/// The maximum depth of a guard tree.
pub const GUARD_DEPTH_MAX: usize = 16;

/// The guards that apply to a session, outermost first, followed by the ceiling if there is one.
/// The path is never empty.
#[derive(Debug, Clone)]
pub struct GuardPath {
    guards: Vec<(GuardScope, SharedGuard)>,
    effective: SharedGuard,
    /// The combination of only the enforcing guards. It is `None` unless some guard is in observe
    /// mode.
    enforced: Option<SharedGuard>,
    digest: Digest,
    is_shared: bool,
}

impl GuardPath {
    /// Loads the current guard path of a session.
    pub fn for_session(rows: &(impl Rows + ?Sized), session: &Session) -> Result<Self, Fault> {
        let named = session.guard.as_ref();
        let path = Self::for_agent(rows, &session.organization, &session.agent, named)?;
        // If many runs of the agent share the session, switch off the limits that assume a single
        // run. A guard can withdraw that permission while the session is open.
        let is_shared = session
            .shared_by
            .is_some_and(|by| path.effective.shared_session.unwrap_or(by == SharedBy::ApiKey));
        if !is_shared {
            return Ok(path);
        }
        Ok(Self {
            effective: path.effective.for_shared_session().into(),
            enforced: path.enforced.map(|guard| guard.for_shared_session().into()),
            is_shared,
            ..path
        })
    }

    /// Loads the guard path for an agent. It consists of the agent's assigned guard with its
    /// ancestors, the guard `named` with its ancestors, and the ceiling.
    pub fn for_agent(
        rows: &(impl Rows + ?Sized),
        organization: &OrganizationId,
        agent: &AgentId,
        named: Option<&GuardId>,
    ) -> Result<Self, Fault> {
        let assigned = assigned(rows, organization, agent)?;
        // The budget and its scope always come from the agent's assigned guard.
        let (budget, scope) = (assigned.1.budget, assigned.1.budget_scope);
        let mut guards = ancestry(rows, organization, assigned.1.parent.as_ref())?;
        guards.push(assigned);
        for (scope, guard) in ancestry(rows, organization, named)? {
            if !guards.iter().any(|(known, _)| *known == scope) {
                guards.push((scope, guard));
            }
        }
        let ceiling = rows.guard(&GuardScope::Ceiling)?;
        // Combines all guards or, if `enforcing` is set, only those that are not in observe mode. A
        // guard in observe mode only records what it would deny.
        let merged = |enforcing: bool| {
            // A single guard needs no merging, so reuse it instead of copying it.
            if let ([(_, only)], None, false) = (guards.as_slice(), &ceiling, enforcing) {
                return only.clone();
            }
            let mut included = guards
                .iter()
                .map(|(_, guard)| &**guard)
                .filter(|guard| !enforcing || guard.mode == Mode::Enforce);
            let mut combined = included.next().cloned().unwrap_or_else(Guard::unlimited);
            included.for_each(|guard| combined.tighten(guard));
            ceiling.iter().for_each(|ceiling| combined.apply_ceiling(ceiling));
            (combined.budget, combined.budget_scope) = (budget, scope);
            combined.into()
        };
        let observing = guards.iter().any(|(_, guard)| guard.mode == Mode::Observe);
        let (effective, enforced) = (merged(false), observing.then(|| merged(true)));
        // The ceiling is also appended to the path, so that its lists, prices and rules apply.
        guards.extend(ceiling.map(|ceiling| (GuardScope::Ceiling, ceiling)));
        Ok(Self {
            effective,
            enforced,
            digest: combined_digest(&guards),
            is_shared: false,
            guards,
        })
    }

    /// Returns whether the path belongs to a session that many runs share.
    pub fn is_shared(&self) -> bool {
        self.is_shared
    }

    /// Returns the combination of all guards.
    pub fn effective(&self) -> &Guard {
        &self.effective
    }

    /// Returns the combination of the enforcing guards, or `None` if no guard is in observe mode.
    pub fn enforced(&self) -> Option<&Guard> {
        self.enforced.as_deref()
    }

    /// Returns the guard that decides whether a session's circuit breaker trips. Guards in observe
    /// mode, which only report what they would deny, are excluded.
    pub fn guard_for_trips(&self) -> &Guard {
        self.enforced().unwrap_or(&self.effective)
    }

    /// Returns whether the session's own budget is enforced. It is not if the agent's assigned
    /// guard is in observe mode.
    pub fn enforces_own_account(&self) -> bool {
        self.guards
            .iter()
            .filter(|(scope, _)| scope.named().is_none())
            .all(|(_, guard)| guard.mode == Mode::Enforce)
    }

    /// Returns the cluster operator's ceiling, if one is set.
    pub fn ceiling(&self) -> Option<&Guard> {
        let (scope, last) = self.guards.last()?;
        (*scope == GuardScope::Ceiling).then_some(last)
    }

    /// Returns the individual guards, outermost first, followed by the ceiling.
    pub fn guards(&self) -> &[(GuardScope, SharedGuard)] {
        &self.guards
    }

    /// Iterates over the guards from the ceiling down, with their indexes in `guards`.
    pub(crate) fn top_down(&self) -> impl Iterator<Item = (usize, &Guard)> {
        let ceiling_index = self.guards.len() - usize::from(self.ceiling().is_some());
        let all = self.guards.iter().map(|(_, guard)| &**guard).enumerate();
        all.clone().skip(ceiling_index).chain(all.take(ceiling_index))
    }

    /// Returns whether any guard has policy rules.
    pub fn has_rules(&self) -> bool {
        self.guards.iter().any(|(_, guard)| !guard.rules.is_empty())
    }

    /// Returns whether any guard requires content inspection.
    pub fn requires_inspection(&self) -> bool {
        self.guards.iter().any(|(_, guard)| guard.requires_inspection())
    }

    /// Returns the expected cost of a call. The highest listed price of the tool is a minimum,
    /// which the caller's estimate can only raise. For an unlisted tool, the estimate replaces the
    /// default cost, unless the guard requires that a call costs at least its hold.
    pub(crate) fn price(&self, tool: &ToolName, estimate: Option<NanoUsd>) -> NanoUsd {
        let prices = self.guards.iter().map(|(_, guard)| &guard.prices);
        match prices.filter_map(|prices| prices.tool_cost(tool)).max() {
            Some(listed) => listed.max(estimate.unwrap_or_default()),
            None => self.estimate_or_default(estimate, self.effective.default_cost),
        }
    }

    /// Returns the number of tokens that a call is expected to use.
    pub(crate) fn expected_tokens(&self, estimate: Option<u64>) -> u64 {
        self.estimate_or_default(estimate, self.effective.default_tokens.unwrap_or(0))
    }

    /// Chooses between the caller's estimate and the guard's default. `settle_at_least_hold` is for
    /// agents that are not trusted, and would have no effect if they could choose a hold of zero.
    fn estimate_or_default<T: Ord>(&self, estimate: Option<T>, default: T) -> T {
        match estimate {
            Some(estimate) if self.effective.settle_at_least_hold => estimate.max(default),
            Some(estimate) => estimate,
            None => default,
        }
    }

    /// Iterates over the named guards on the path, outermost first.
    pub fn named(&self) -> impl DoubleEndedIterator<Item = (&GuardId, &Guard)> {
        self.guards
            .iter()
            .filter_map(|(scope, guard)| Some((scope.named()?, &**guard)))
    }

    /// Returns the account that is charged in place of the account `id`. If a guard on the path has
    /// an allocation (a sub-budget) from `id`, that is the allocation. Otherwise it is `id` itself.
    pub(crate) fn payer(
        &self,
        rows: &(impl Rows + ?Sized),
        id: &AccountId,
    ) -> Result<Option<Account>, Fault> {
        let account = rows.account(id)?;
        let has_allocations = account
            .as_ref()
            .is_some_and(|account| account.allocated.is_some());
        if let Some(organization) = id.organization().filter(|_| has_allocations) {
            for (guard, _) in self.named().rev() {
                let candidate = rows.account(&AccountId::Guard(organization.clone(), guard.clone()))?;
                if candidate.as_ref().and_then(Account::source) == Some(id) {
                    return Ok(candidate);
                }
            }
        }
        Ok(account)
    }

    /// Returns whether the named guard is on the path.
    pub fn contains(&self, id: &str) -> bool {
        self.named().any(|(named, _)| named.as_str() == id)
    }

    /// Returns whether every guard allows the tool. If `enforcing` is set, guards in observe mode
    /// are ignored.
    pub fn allows(&self, tool: &ToolName, enforcing: bool) -> bool {
        self.guards
            .iter()
            .filter(|(_, guard)| !enforcing || guard.mode == Mode::Enforce)
            .all(|(_, guard)| guard.allows(tool))
    }

    /// Returns the digest of all guards on the path. Rule results and tickets are valid only for
    /// the digest that they were created with.
    pub fn digest(&self) -> Digest {
        self.digest
    }
}

fn combined_digest(guards: &[(GuardScope, SharedGuard)]) -> Digest {
    match guards {
        [(_, only)] => only.digest(),
        many => Digest::sha256_all(many.iter().map(|(_, guard)| guard.digest())),
    }
}

/// Returns the guard that is assigned to an agent: its own, or else its organization's, or else the
/// default. These three are never merged.
pub(crate) fn assigned(
    rows: &(impl Rows + ?Sized),
    organization: &OrganizationId,
    agent: &AgentId,
) -> Result<(GuardScope, SharedGuard), Fault> {
    let found = find_with_fallback(rows, GuardScope::Agent(organization.clone(), agent.clone()))?;
    found.ok_or(Fault::Missing(Key::Guard(GuardScope::Default)))
}

/// Returns the guard of a scope, or else that of the nearest [fallback](GuardScope::fallback) scope
/// that has one.
pub(crate) fn find_with_fallback(
    rows: &(impl Rows + ?Sized),
    scope: GuardScope,
) -> Result<Option<(GuardScope, SharedGuard)>, Fault> {
    for scope in std::iter::successors(Some(scope), GuardScope::fallback) {
        if let Some(guard) = rows.guard(&scope)? {
            return Ok(Some((scope, guard)));
        }
    }
    Ok(None)
}

/// Returns a named guard and its ancestors, outermost first. The result is empty if `named` is
/// `None`.
pub(crate) fn ancestry(
    rows: &(impl Rows + ?Sized),
    organization: &OrganizationId,
    named: Option<&GuardId>,
) -> Result<Vec<(GuardScope, SharedGuard)>, Fault> {
    let mut ancestry = Vec::new();
    let mut next = named.cloned();
    while let Some(id) = next.take() {
        let scope = GuardScope::Named(organization.clone(), id);
        let key = Key::Guard(scope.clone());
        // INVARIANT: a parent is created before its children and never changes, and no tree is
        // deeper than the limit. Anything else means that the rows are corrupt.
        if ancestry.len() >= GUARD_DEPTH_MAX {
            return Err(Fault::Missing(key));
        }
        let guard = rows.guard(&scope)?.ok_or(Fault::Missing(key))?;
        next.clone_from(&guard.parent);
        ancestry.push((scope, guard));
    }
    ancestry.reverse();
    Ok(ancestry)
}
