//! Lists the accounts that a session and its guard path select.

use haltgate_decision::GuardId;
use haltgate_decision::facts::Mode;

use crate::guard::applicable_guards::GuardPath;
use crate::row::{Account, BudgetScope, Fault, Guard, Read as _, Record, Rows, Session};
use crate::scope::AccountId;

/// Iterates over the accounts that a session is charged to, innermost first, with the mode in which
/// each applies.
pub(crate) fn charged_accounts<'p>(
    session: &'p Record<Session>,
    path: &'p GuardPath,
) -> impl Iterator<Item = (AccountId, Mode)> + 'p {
    let organization = &session.organization;
    let guard_account =
        |(id, guard): (&GuardId, &Guard)| (AccountId::Guard(organization.clone(), id.clone()), guard.mode);
    let with_mode = |id: AccountId| (id, Mode::Enforce);
    let outer = [
        session.agent_scope(),
        AccountId::Organization(organization.clone()),
    ];
    std::iter::once(&session.id)
        .chain(session.ancestors())
        .map(move |id| with_mode(AccountId::Session(id.clone())))
        .chain(path.named().rev().map(guard_account))
        .chain(outer.map(with_mode))
}

/// Returns the named guards whose latch blocks the session, innermost first, with their modes.
///
/// A named guard is latched if a session directly under it has tripped its circuit breaker and has
/// not been reset. That blocks the sessions under the guard's descendants, but not the other
/// sessions directly under the guard.
pub(crate) fn latched_guards(
    rows: &(impl Rows + ?Sized),
    session: &Session,
    path: &GuardPath,
) -> Result<Vec<(AccountId, Mode)>, Fault> {
    let mut latched = Vec::new();
    for (id, guard) in path
        .named()
        .rev()
        .filter(|(id, _)| Some(*id) != session.guard.as_ref())
    {
        let scope = AccountId::Guard(session.organization.clone(), id.clone());
        if rows.scope_state(&scope)?.unwrap_or_default().is_latched() {
            latched.push((scope, guard.mode));
        }
    }
    Ok(latched)
}

/// Returns whether a guard in observe mode opened the account, and neither an operator nor an
/// enforced guard has given it a limit since.
pub(crate) fn is_only_observed(account: &Record<Account>, path: &GuardPath) -> bool {
    let kind = match account.id {
        AccountId::Session(_) => BudgetScope::Session,
        AccountId::Agent(..) => BudgetScope::Agent,
        AccountId::Organization(_) | AccountId::Guard(..) => return false,
    };
    account.observed.is_some()
        && account.meters.is_none()
        && !matches!(path.budget(kind), Some((_, Mode::Enforce)))
}

/// Returns an account's name in a denial reason: the ID for a guard, and the full scope otherwise.
pub(crate) fn display_name(id: &AccountId) -> String {
    match id {
        AccountId::Guard(_, guard) => guard.as_str().to_owned(),
        id => id.to_string(),
    }
}
