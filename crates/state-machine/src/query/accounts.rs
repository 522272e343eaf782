//! Queries over accounts and their holds.

use std::ops::ControlFlow;

use haltgate_decision::{NanoUsd, SessionId};

use super::{
    Listed, Page, ScopeCursor, ScopeRange, accessible_ranges, list_by_scope, organization_ranges, scan,
};
use crate::command::PostExec;
use crate::principal::Principal;
use crate::row::key::session_index_range;
use crate::row::{
    Account, Fault, Hold, IdempotencyRecord, Key, Read as _, Requester, Row, Rows, StoredReply,
};
use crate::scope::{AccountId, Scope};

/// The maximum number of sessions and holds that are examined when open holds are counted.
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
    let count_in_session = |session: SessionId, scanned: &mut usize| {
        let mut open = 0_u64;
        let (first, last) = (Key::Hold(session.clone(), 0), Key::Hold(session, u64::MAX));
        scan(rows, first, &last, |_, row| {
            if let Row::Hold(hold) = row
                && hold.open > NanoUsd::ZERO
                && hold.accounts.contains(id)
            {
                open = open.saturating_add(1);
            }
            Ok(count_row(scanned))
        })?;
        Ok(open)
    };
    let (mut open, mut scanned) = (0_u64, 0_usize);
    // Holds are keyed by session. Visiting only the sessions that can use this account keeps the
    // holds of other tenants from affecting the result or the time that it takes.
    let (first, last) = match id {
        AccountId::Session(session) => return count_in_session(session.clone(), &mut scanned),
        AccountId::Agent(organization, agent) => session_index_range(organization, Some(agent)),
        AccountId::Organization(organization) | AccountId::Guard(organization, _) => {
            session_index_range(organization, None)
        }
    };
    scan(rows, first, &last, |key, _| {
        if let Key::SessionIndex(_, _, session) = key {
            open = open.saturating_add(count_in_session(session, &mut scanned)?);
        }
        Ok(count_row(&mut scanned))
    })?;
    Ok(open)
}

/// Counts one examined row, and ends the scan at the limit.
fn count_row(scanned: &mut usize) -> ControlFlow<()> {
    *scanned = scanned.saturating_add(1);
    if *scanned < HOLDS_COUNTED_MAX {
        ControlFlow::Continue(())
    } else {
        ControlFlow::Break(())
    }
}

/// Returns the hold that a report would settle. Its call can belong to an earlier session of the
/// same run.
pub fn reported_hold<R: Rows>(rows: &R, report: &PostExec) -> Result<Option<Hold>, Fault> {
    let Some(request) = &report.call else {
        return rows.hold(&report.session, report.call_number);
    };
    let session = rows.session(&report.session)?;
    let earlier = session
        .iter()
        .flat_map(|session| session.predecessors.iter().flatten());
    for id in std::iter::once(&report.session).chain(earlier) {
        let recorded = rows.get::<IdempotencyRecord>(&(Requester::Session(id.clone()), request.clone()))?;
        if let Some(StoredReply::Call(number)) = recorded.map(|recorded| recorded.reply)
            && let Some(hold) = rows.hold(id, number)?
        {
            return Ok(Some(hold));
        }
    }
    Ok(None)
}
