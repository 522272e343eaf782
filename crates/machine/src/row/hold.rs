//! Money set aside for one call.

use decision::{NanoUsd, Timestamp};

use crate::row::account::{Account, Allocation};
use crate::row::guard::Unsettled;
use crate::scope::AccountId;

decision::stored! {
    /// Money set aside for a call that runs. The row outlives its expiry, for a late settlement.
    pub struct Hold {
        /// What was held when the call was allowed.
        0 amount: NanoUsd,
        /// What of it is still in the accounts' `held`.
        1 open: NanoUsd,
        /// What the accounts' `spent` has of it.
        6 charged: NanoUsd,
        /// The accounts it was taken from, innermost first.
        2 accounts: Vec<AccountId>,
        3 expires_at: Timestamp,
        4 unsettled: Unsettled,
        5 at_least: bool,
        /// Where any meter on its path counts its tool.
        7 metered: Option<Box<Metered>>,
        /// Those of its accounts that were slices.
        8 allocations: Option<Vec<(AccountId, Allocation)>>,
    }

    /// What a call has of meters.
    #[derive(Default)]
    pub struct Metered {
        0 tokens_held: i64,
        1 tokens_reported: i64,
        2 draws: Vec<(AccountId, Vec<MeterCharge>)>,
    }

    /// What it has of one meter, in that meter's unit.
    pub struct MeterCharge {
        /// [`MeterState::id`](crate::row::meter::MeterState::id)
        0 meter: u64,
        /// Of the period in which the call was allowed: all of it is booked there.
        1 start: Timestamp,
        /// Else the meter is of other models, unless a report names one of them.
        2 counts: bool,
        3 open: i64,
        4 charged: i64,
    }
}

impl Hold {
    pub(crate) fn is_of(&self, allocation: &Allocation) -> bool {
        self.allocations.iter().flatten().any(|(_, own)| own == allocation)
    }

    /// Who has taken over from one of its accounts, where that was a slice and has been returned.
    pub fn returned_to(&self, id: &AccountId, account: &Account) -> Option<&AccountId> {
        let (_, allocation) = self.allocations.as_ref()?.iter().find(|(of, _)| of == id)?;
        (account.allocation.as_deref() != Some(allocation)).then_some(&allocation.of)
    }
}
