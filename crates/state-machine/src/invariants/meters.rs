//! Invariants of [allocations](crate::row::account::Allocation) and meters (property I14 in
//! `docs/internals/specification.md`).
//!
//! A [hold](crate::row::Hold) reserves an amount on each [meter](crate::row::meter::Meter) that
//! counts the call.

use std::collections::BTreeMap;

use haltgate_decision::NanoUsd;

use super::Check;
use crate::row::{Account, Key, Row, Timer};
use crate::scope::AccountId;

fn accounts(rows: &BTreeMap<Key, Row>) -> impl Iterator<Item = (&AccountId, &Account)> {
    rows.iter().filter_map(|found| match found {
        (Key::Account(id), Row::Account(account)) => Some((id, account)),
        _ => None,
    })
}

impl Check<'_> {
    /// Checks that each account's `allocated` equals the total that its allocations reserve from
    /// it, and that no source is itself an allocation.
    ///
    /// This also adds those reservations to `self.held`, because they are part of the source's held
    /// amount. It must therefore run before `Check::accounts`, which checks that amount.
    pub(super) fn allocations(&mut self) {
        let mut allocated = BTreeMap::<AccountId, NanoUsd>::new();
        for (_, account) in accounts(self.rows) {
            let Some(allocation) = &account.allocation else {
                continue;
            };
            for sums in [&mut allocated, &mut self.held] {
                let sum = sums.entry(allocation.source.clone()).or_default();
                *sum = sum.saturating_add(account.held_on_source());
            }
        }
        for (id, account) in accounts(self.rows) {
            let sum = allocated.remove(id);
            self.require(sum == account.allocated, || {
                format!(
                    "account {id}: allocated is {:?}, but its allocations sum to {sum:?}",
                    account.allocated
                )
            });
            // `allocation` is set if this account is itself funded from another account.
            self.require(sum.is_none() || account.allocation.is_none(), || {
                format!("allocation {id} has nested allocations")
            });
        }
    }

    /// Checks that each meter's held amount equals the sum that holds still reserve on it in its
    /// latest period. Also checks that a timer exists for the end of that period if it has any
    /// usage.
    pub(super) fn meters(&mut self) {
        // Sum the reserved amounts by meter ID and period start. A hold groups its charges by
        // account, and `open` is the part of a charge that is still reserved.
        let mut reserved_by_meter_and_period = BTreeMap::<_, i128>::new();
        for row in self.rows.values() {
            let Row::Hold(hold) = row else { continue };
            for charge in hold
                .metered
                .iter()
                .flat_map(|metered| &metered.charges)
                .flat_map(|(_account, charges)| charges)
            {
                *reserved_by_meter_and_period
                    .entry((charge.meter, charge.start))
                    .or_default() += i128::from(charge.open);
            }
        }
        for (id, account) in accounts(self.rows) {
            for state in account.meters() {
                let (name, usage) = (&state.meter.name, &state.usage);
                let sum = reserved_by_meter_and_period
                    .remove(&(state.id, usage.start))
                    .unwrap_or(0);
                self.require(sum == usage.held.into(), || {
                    format!(
                        "meter {id}#{name}: held {} but its holds sum to {sum}",
                        usage.held
                    )
                });
                // No timer is needed if the period is unused or never ends.
                let end = usage.end(&state.meter).filter(|_| usage.is_used);
                let timer_ok = end.is_none_or(|end| {
                    self.rows
                        .contains_key(&Key::Timer(end, Timer::PeriodEnd(id.clone())))
                });
                self.require(timer_ok, || {
                    format!("meter {id}#{name} has no timer for the end of its period")
                });
            }
        }
    }
}
