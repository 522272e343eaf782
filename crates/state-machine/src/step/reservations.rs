//! Reserves the budget of a delegated session on the account of an ancestor, called its source.
//!
//! A call is held on and charged to the accounts of its session and of all ancestors. The source
//! therefore reserves only the part of the budget that no call has used yet. For example, if a
//! session with $10 delegates $4 and the child spends $1, the session has spent $1 and holds $3.
//! Ending the child releases the $3. No spend has to be moved, however deeply budgets are nested.
//!
//! An allocation would not do, because it is charged to its source only when it is returned. A
//! run's budget must include the spending of its workers immediately.

use haltgate_decision::{NanoUsd, SessionId};

use crate::apply_context::ApplyContext;
use crate::row::{Account, Fault};
use crate::scope::AccountId;

/// Reduces the reservation of the account `id` by an amount that calls have held or spent. A
/// negative amount increases it. The caller must have saved its changes to all accounts.
pub(crate) fn consume(ctx: &mut ApplyContext<'_>, id: &AccountId, amount: NanoUsd) -> Result<(), Fault> {
    update(ctx, id, |unused| Some(unused.saturating_sub(amount)))
}

/// Returns the unused budget of a delegated session to its source.
pub(crate) fn release(ctx: &mut ApplyContext<'_>, session: &SessionId) -> Result<(), Fault> {
    update(ctx, &AccountId::Session(session.clone()), |_| None)
}

/// Changes the unused amount of a reservation, or removes the reservation if `change` returns `None`.
fn update(
    ctx: &mut ApplyContext<'_>,
    id: &AccountId,
    change: impl FnOnce(NanoUsd) -> Option<NanoUsd>,
) -> Result<(), Fault> {
    let Some(mut account) = ctx.find::<Account>(id)? else {
        return Ok(());
    };
    let Some(mut reservation) = account.reservation.take() else {
        return Ok(());
    };
    // An operator can delete the source while nothing is held on it, which ends the reservation.
    let source = ctx.find::<Account>(&reservation.source)?;
    if let Some(mut source) = source.filter(|source| source.opened <= account.opened) {
        source.held = source.held.saturating_sub(reservation.held());
        if let Some(unused) = change(reservation.unused) {
            reservation.unused = unused;
            source.held = source.held.saturating_add(reservation.held());
            account.reservation = Some(reservation);
        }
        ctx.save(source);
    }
    ctx.save(account);
    Ok(())
}
