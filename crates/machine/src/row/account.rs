//! An account: what it was given, what is spent, what is held.

use decision::{Limit, NanoUsd};

use crate::row::meter::MeterState;
use crate::scope::AccountId;

decision::stored! {
    /// One account. Available is granted − spent − held, and may be below zero.
    pub struct Account {
        0 limit: Limit,
        1 spent: NanoUsd,
        2 held: NanoUsd,
        /// What of `spent` no agent reported; none for nothing, here and below.
        3 estimated: Option<NanoUsd>,
        4 meters: Option<Vec<MeterState>>,
        /// What of `held` its slices have, their overdrafts included.
        5 allocated: Option<NanoUsd>,
        6 allocation: Option<Box<Allocation>>,
    }

    /// A guard's account that is held of another as a whole: the money of calls ends here.
    pub struct Allocation {
        0 of: AccountId,
        /// The sequence of the entry that carved it: a later slice of its guard is another one.
        1 id: u64,
        /// A cluster-wide role carved it.
        2 by_provider: bool,
    }
}

impl Account {
    /// An account with a limit and nothing drawn on it.
    pub fn opened(limit: Limit) -> Self {
        Self {
            limit,
            spent: NanoUsd::ZERO,
            held: NanoUsd::ZERO,
            estimated: None,
            meters: None,
            allocated: None,
            allocation: None,
        }
    }

    pub fn meters(&self) -> &[MeterState] {
        self.meters.as_deref().unwrap_or_default()
    }

    /// Adds to the estimated part, after `spent` has moved: it is never more than that.
    pub(crate) fn add_estimated(&mut self, amount: NanoUsd) {
        let sum = self.estimated.unwrap_or_default().saturating_add(amount);
        self.estimated = Some(sum.min(self.spent)).filter(|sum| *sum > NanoUsd::ZERO);
    }

    /// What its source holds for it, where it is a slice.
    pub(crate) fn held_above(&self) -> NanoUsd {
        self.granted()
            .unwrap_or_default()
            .saturating_add(self.overdraft())
    }

    /// Holds an amount for a slice; below zero, gives it back.
    pub(crate) fn add_allocated(&mut self, amount: NanoUsd) {
        self.held = self.held.saturating_add(amount);
        let sum = self.allocated.unwrap_or_default().saturating_add(amount);
        self.allocated = Some(sum).filter(|sum| *sum > NanoUsd::ZERO);
    }

    /// What it was given: none where it is unlimited, zero where it is suspended.
    pub fn granted(&self) -> Option<NanoUsd> {
        match self.limit {
            Limit::Amount(amount) => Some(amount),
            Limit::Suspended => Some(NanoUsd::ZERO),
            Limit::Unlimited => None,
        }
    }

    /// What may still be held; below zero in overdraft, none where it is unlimited.
    pub fn available(&self) -> Option<NanoUsd> {
        let used = self.spent.saturating_add(self.held);
        match self.limit {
            Limit::Amount(amount) => Some(amount.saturating_sub(used)),
            Limit::Suspended => Some(NanoUsd::ZERO.saturating_sub(used)),
            Limit::Unlimited => None,
        }
    }

    /// How far it is below zero.
    pub fn overdraft(&self) -> NanoUsd {
        match self.available() {
            Some(left) if left < NanoUsd::ZERO => NanoUsd::ZERO.saturating_sub(left),
            Some(_) | None => NanoUsd::ZERO,
        }
    }
}
