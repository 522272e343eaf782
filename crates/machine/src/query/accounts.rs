//! Queries over accounts and their holds.
//!
//! An account is the budget of an organization, an agent, a named guard or a session. A hold is the
//! budget that is reserved for an allowed call until its actual cost is reported.

use std::ops::ControlFlow;

use decision::{NanoUsd, SessionId};

use super::{
    Listed, Page, ScopeCursor, ScopeRange, accessible_ranges, list_by_scope, organization_ranges, scan,
};
use crate::principal::Principal;
use crate::row::{Account, Fault, Key, Read as _, Row, Rows};
use crate::scope::{AccountId, Scope};

/// The maximum number of holds that are examined when open holds are counted.
const HOLDS_COUNTED_MAX: usize = 100_000;

/// Selects the accounts to list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccountFilter {
    /// The account to list together with its descendants, or `None` for all accounts.
    pub below: Option<AccountId>,
    /// The page to return.
    pub page: Page<ScopeCursor>,
}

/// Lists the accounts that the caller may access.
pub fn accounts<R: Rows>(
    rows: &R,
    by: &Principal,
    filter: AccountFilter,
) -> Result<Listed<(AccountId, Account), ScopeCursor>, Fault> {
    let ranges = match filter.below {
        None => accessible_ranges(by),
        Some(id) if !may_access_account(rows, by, &id)? => Vec::new(),
        Some(AccountId::Organization(organization)) => organization_ranges(&organization).into(),
        Some(AccountId::Agent(organization, agent)) => vec![
            ScopeRange::One(Scope::Agent(organization.clone(), agent.clone())),
            ScopeRange::Sessions(organization, Some(agent)),
        ],
        Some(id) => vec![ScopeRange::One(id.into())],
    };
    let item = |scope: &Scope, row| match (AccountId::from_scope(scope.clone()), row) {
        (Some(id), Row::Account(account)) => Some((id, account)),
        _ => None,
    };
    let key = |scope| AccountId::from_scope(scope).map(Key::Account);
    list_by_scope(rows, ranges, filter.page, key, item)
}

/// Returns whether the caller may access an account.
pub fn may_access_account<R: Rows>(rows: &R, by: &Principal, id: &AccountId) -> Result<bool, Fault> {
    Ok(match id {
        // The owner of a removed session is unknown, so only cluster-wide roles may access it.
        AccountId::Session(_) if by.organization.is_none() => true,
        AccountId::Session(id) => rows
            .session(id)?
            .is_some_and(|session| by.may_access(&session.organization)),
        AccountId::Organization(owner) | AccountId::Agent(owner, _) | AccountId::Guard(owner, _) => {
            by.may_access(owner)
        }
    })
}

/// Counts the open holds on an account. The result is a lower bound if there are very many holds.
pub fn open_holds<R: Rows>(rows: &R, id: &AccountId, account: &Account) -> Result<u64, Fault> {
    if account.held == NanoUsd::ZERO {
        return Ok(0);
    }
    // Holds are keyed by session, so a shared account requires a scan over all sessions.
    let (first, last) = match id {
        AccountId::Session(id) => (Key::Hold(id.clone(), 0), Key::Hold(id.clone(), u64::MAX)),
        AccountId::Organization(_) | AccountId::Agent(..) | AccountId::Guard(..) => (
            Key::Hold(SessionId::below_all(), 0),
            Key::Hold(SessionId::above_all(), 0),
        ),
    };
    let mut open = 0_u64;
    let mut scanned = 0_usize;
    scan(rows, first, &last, |_, row| {
        scanned = scanned.saturating_add(1);
        if let Row::Hold(hold) = row
            && hold.open > NanoUsd::ZERO
            && hold.accounts.contains(id)
        {
            open = open.saturating_add(1);
        }
        Ok(if scanned < HOLDS_COUNTED_MAX {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        })
    })?;
    Ok(open)
}
