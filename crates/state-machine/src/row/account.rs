//! Budget accounts and allocations (section 11 of the specification).

use haltgate_decision::{Limit, NanoUsd};

use crate::row::meter::MeterState;
use crate::scope::AccountId;

haltgate_decision::stored! {
    /// A budget account. The available amount is limit − spent − held, and can be negative.
    pub struct Account {
        /// The total budget.
        0 limit: Limit,
        /// The total that has been charged.
        1 spent: NanoUsd,
        /// The total that is reserved for running calls (holds), allocations and delegated budgets.
        2 held: NanoUsd,
        /// The part of `spent` that was estimated rather than reported by an agent. `None` is zero.
        3 estimated: Option<NanoUsd>,
        /// The account's meters, which are limits per calendar period, if it has any.
        4 meters: Option<Vec<MeterState>>,
        /// The part of `held` that is reserved for allocations, including any amount by which they
        /// have exceeded their limits. `None` is zero.
        5 allocated: Option<NanoUsd>,
        /// Set if this account is itself an allocation.
        6 allocation: Option<Box<Allocation>>,
        /// Set if the limit comes from a guard in observe mode, so that it is not enforced.
        7 observed: Option<bool>,
        /// The position in the audit log at which the account was opened. It distinguishes the
        /// account from an earlier one with the same ID that has been deleted.
        8 opened: u64,
        /// Set if this is a session's account that enforces the budget of the session's run.
        /// `spent` then includes the spend of the run's earlier sessions.
        9 run_budget: Option<RunBudget>,
        /// Set while this is the budget of an open delegated session that an ancestor has funded.
        10 reservation: Option<Box<Reservation>>,
    }

    /// The part of a delegated budget that is held on the account of an ancestor.
    pub struct Reservation {
        /// The ancestor's account.
        0 source: AccountId,
        /// The budget minus what calls have spent or still hold. It is negative after an overdraft.
        1 unused: NanoUsd,
    }

    /// The two budgets that the account of a session enforces if its run has a budget.
    #[derive(Copy)]
    pub struct RunBudget {
        /// The budget of the whole run.
        0 total: NanoUsd,
        /// The session's own budget, if it has one, plus the spend of the run's earlier sessions.
        1 session_limit: Option<NanoUsd>,
    }

    /// A sub-budget of a named guard. Its whole amount is held on the source account, so calls are
    /// charged to the allocation instead of the source.
    pub struct Allocation {
        /// The source account.
        0 source: AccountId,
        /// A unique ID, derived from the sequence number of the audit entry that created the
        /// allocation. It distinguishes successive allocations of one guard.
        1 id: u64,
        /// Whether a cluster-wide role created the allocation. If so, a tenant cannot return it.
        2 by_cluster_operator: bool,
    }
}

impl Reservation {
    /// Returns the amount that the source holds.
    pub fn held(&self) -> NanoUsd {
        self.unused.max(NanoUsd::ZERO)
    }
}

impl RunBudget {
    /// Returns the limit at which the account enforces both budgets.
    pub(crate) fn limit(self) -> NanoUsd {
        self.session_limit
            .map_or(self.total, |limit| limit.min(self.total))
    }
}

impl Account {
    /// Creates an account with the given limit and no spend.
    pub fn new(limit: Limit) -> Self {
        Self {
            limit,
            spent: NanoUsd::ZERO,
            held: NanoUsd::ZERO,
            estimated: None,
            meters: None,
            allocated: None,
            allocation: None,
            observed: None,
            run_budget: None,
            reservation: None,
            opened: 0,
        }
    }

    /// Returns the account's meters.
    pub fn meters(&self) -> &[MeterState] {
        self.meters.as_deref().unwrap_or_default()
    }

    /// Returns the amount that `source` holds for this account, if it has funded this delegated budget.
    pub fn reserved_on(&self, source: &AccountId) -> Option<NanoUsd> {
        let reservation = self.reservation.as_ref()?;
        (reservation.source == *source).then(|| reservation.held())
    }

    /// Returns the source account if this account is an allocation.
    pub(crate) fn source(&self) -> Option<&AccountId> {
        self.allocation.as_ref().map(|allocation| &allocation.source)
    }

    /// Adds to the estimated spend, capped at the total spend. Update `spent` before calling this.
    pub(crate) fn add_estimated(&mut self, amount: NanoUsd) {
        let sum = self.estimated.unwrap_or_default().saturating_add(amount);
        self.estimated = Some(sum.min(self.spent)).filter(|sum| *sum > NanoUsd::ZERO);
    }

    /// Returns the amount that the source account reserves for this allocation: the allocation's
    /// limit plus any amount by which it is overdrawn.
    pub(crate) fn held_on_source(&self) -> NanoUsd {
        self.granted()
            .unwrap_or_default()
            .saturating_add(self.overdraft())
    }

    /// Reserves an amount for an allocation. A negative amount releases it.
    pub(crate) fn add_allocated(&mut self, amount: NanoUsd) {
        self.held = self.held.saturating_add(amount);
        let sum = self.allocated.unwrap_or_default().saturating_add(amount);
        self.allocated = Some(sum).filter(|sum| *sum > NanoUsd::ZERO);
    }

    /// Returns the limit as an amount: `None` if the account is unlimited, and zero if it is
    /// suspended.
    pub fn granted(&self) -> Option<NanoUsd> {
        match self.limit {
            Limit::Amount(amount) => Some(amount),
            Limit::Suspended => Some(NanoUsd::ZERO),
            Limit::Unlimited => None,
        }
    }

    /// Returns the amount that is available for new holds, or `None` if the account is unlimited.
    /// It is negative if the account is overdrawn.
    pub fn available(&self) -> Option<NanoUsd> {
        let used = self.spent.saturating_add(self.held);
        Some(self.granted()?.saturating_sub(used))
    }

    /// Returns the amount by which the account is overdrawn, or zero.
    pub fn overdraft(&self) -> NanoUsd {
        let available = self.available().unwrap_or(NanoUsd::ZERO);
        NanoUsd::ZERO.saturating_sub(available).max(NanoUsd::ZERO)
    }
}
