//! Invariants of allocations and meters (property I14 in the specification).

use std::collections::BTreeMap;

use decision::NanoUsd;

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
    /// Checks that each allocation is held on its source, and that no source is itself an
    /// allocation.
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
            self.require(sum.is_none() || account.allocation.is_none(), || {
                format!("allocation {id} has nested allocations")
            });
        }
    }

    /// Checks that a meter's held amount equals the holds of its period, and that each used period
    /// has a timer for its end.
    pub(super) fn meters(&mut self) {
        let mut held = BTreeMap::<_, i128>::new();
        for row in self.rows.values() {
            let Row::Hold(hold) = row else { continue };
            for charge in hold
                .metered
                .iter()
                .flat_map(|metered| &metered.charges)
                .flat_map(|(_, charges)| charges)
            {
                *held.entry((charge.meter, charge.start)).or_default() += i128::from(charge.open);
            }
        }
        for (id, account) in accounts(self.rows) {
            for state in account.meters() {
                let (name, usage) = (&state.meter.name, &state.usage);
                let sum = held.remove(&(state.id, usage.start)).unwrap_or(0);
                self.require(sum == usage.held.into(), || {
                    format!(
                        "meter {id}#{name}: held {} but its holds sum to {sum}",
                        usage.held
                    )
                });
                let end = usage.end(&state.meter).filter(|_| usage.is_used);
                let has_timer = end.is_none_or(|end| {
                    self.rows
                        .contains_key(&Key::Timer(end, Timer::PeriodEnd(id.clone())))
                });
                self.require(has_timer, || {
                    format!("meter {id}#{name} has no timer for the end of its period")
                });
            }
        }
    }
}
