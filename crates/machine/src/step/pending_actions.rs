//! Records which user is responsible for each action that has not taken effect yet, so that
//! revoking the user can cancel it.

use crate::apply_context::ApplyContext;
use crate::principal::Principal;
use crate::row::key::pending_action_range;
use crate::row::{Actor, Fault, Key, PendingAction, Record, Row};

/// Records a pending action of the user `by`. This replaces the user of an earlier one.
pub(crate) fn record(ctx: &mut ApplyContext<'_>, action: PendingAction, by: &Principal) {
    let revocation_keys = by.revocation_keys().cloned().collect();
    ctx.save(Record::new(action, Actor { revocation_keys }));
}

/// Removes an action that has taken effect or has been canceled.
pub(crate) fn forget(ctx: &mut ApplyContext<'_>, action: &PendingAction) {
    ctx.remove::<Actor>(action);
}

/// Returns the pending actions that were made with an identity or a certificate.
///
/// The scan has no limit, because a revocation must take effect completely in one command.
pub(crate) fn made_with(ctx: &ApplyContext<'_>, revocation_key: &str) -> Result<Vec<PendingAction>, Fault> {
    let (first, last) = pending_action_range();
    let rows = ctx.scan(&first, &last, usize::MAX)?.into_iter();
    let actions = rows.filter_map(|row| match row {
        (Key::PendingAction(action), Row::Actor(actor)) => {
            let is_match = actor.revocation_keys.iter().any(|key| key == revocation_key);
            is_match.then_some(action)
        }
        _ => None,
    });
    Ok(actions.collect())
}
