//! Lists the accounts that a session and its guard path select.

use decision::GuardId;
use decision::facts::Mode;

use crate::guard::applicable_guards::GuardPath;
use crate::row::{Guard, Record, Session};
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
