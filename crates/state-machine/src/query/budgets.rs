//! Queries over budgets, balances and holds.
//!
//! Log time stands still in an idle cluster, so the caller passes the current time as `now`.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

use haltgate_decision::{
    AgentId, Attribute, Attribution, BudgetName, GuardId, OrganizationId, SessionId, Timestamp,
};

use super::{List, Listed, Page, scan};
use crate::budget::correction::CorrectedCall;
use crate::budget::matching::CallAttributes;
use crate::budget::{BalanceView, session_balances};
use crate::command::{BalanceSelector, Correction, PostExec};
use crate::guard::applicable_guards::{GUARD_DEPTH_MAX, GuardPath};
use crate::owner::Owner;
use crate::principal::Principal;
use crate::row::budget::Override;
use crate::row::usage::Label;
use crate::row::{
    BalanceId, BalanceKey, Budget, BudgetId, Fault, Hold, IdempotencyRecord, Key, Read as _, Record,
    Requester, Row, Rows, SharedBudget, StoredReply,
};
use crate::scope::{GuardScope, ScopeId};

/// The most index rows that [`most_budgets_per_call`] reads in one scan, which keeps a change fast.
const INDEX_ROWS_MAX: usize = 16_384;

/// Selects the balances or overrides of one budget.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BalanceFilter {
    /// The organization, or `None` for all. For a tenant, this is always its own.
    pub organization: Option<OrganizationId>,
    /// A text that the value must contain.
    pub search: String,
    /// The page to return. Its cursor is an organization and a value.
    pub page: Page<(Label, Label)>,
}

/// Returns whether the budget applies to the caller's organization, so that the caller may read it.
pub fn may_read_budget(by: &Principal, id: &BudgetId) -> bool {
    id.organization
        .as_ref()
        .is_none_or(|organization| by.may_access(organization))
}

/// Lists the budgets that apply to an organization, or all that the caller may read.
pub fn budgets<R: Rows>(
    rows: &R,
    by: &Principal,
    organization: Option<&OrganizationId>,
    page: Page<BudgetId>,
) -> Result<Listed<SharedBudget, BudgetId>, Fault> {
    let mut list = List::new(page.limit);
    for (first, last) in [(None, None)]
        .into_iter()
        .chain(organization_range(by, organization).map(|(first, last)| (Some(first), Some(last))))
    {
        let first = BudgetId {
            organization: first,
            owner: Owner::Organization,
            name: BudgetName::below_all(),
        };
        let last = BudgetId {
            organization: last,
            owner: Owner::Cluster,
            name: BudgetName::above_all(),
        };
        let first = page.after.clone().into_iter().fold(first, Ord::max);
        scan(
            rows,
            Key::BudgetNumber(first),
            &Key::BudgetNumber(last),
            |key, row| match (key, row) {
                _ if list.next.is_some() => Ok(ControlFlow::Break(())),
                (Key::BudgetNumber(id), Row::BudgetNumber(found)) => Ok(list.push(
                    rows.get::<SharedBudget>(&found.number)?
                        .filter(|_| page.after.as_ref() != Some(&id)),
                    id,
                )),
                (key, _) => Err(Fault::WrongRow(Box::new(key))),
            },
        )?;
    }
    Ok(list.listed())
}

/// Estimates the most budgets that one call has to examine, by taking each attribute's value that
/// has the most budgets. Without `organization`, it considers all organizations.
pub fn most_budgets_per_call<R: Rows>(
    rows: &R,
    organization: Option<&OrganizationId>,
) -> Result<usize, Fault> {
    let [first, last] = [OrganizationId::below_all(), OrganizationId::above_all()]
        .map(|bound| Some(organization.cloned().unwrap_or(bound)));
    Ok(most_indexed(rows, None, None)?.saturating_add(most_indexed(rows, first, last)?))
}

/// Returns the most budgets for one call in the index of any organization from `first` to `last`.
fn most_indexed<R: Rows>(
    rows: &R,
    first: Option<OrganizationId>,
    last: Option<OrganizationId>,
) -> Result<usize, Fault> {
    let from = Key::BudgetIndex(first, String::new());
    let until = Key::BudgetIndex(last, char::MAX.to_string());
    let mut row_sizes = BTreeMap::<_, Vec<usize>>::new();
    for entry in rows.scan(&from, &until, INDEX_ROWS_MAX)? {
        if let (Key::BudgetIndex(organization, term), Row::SharedBudgetIndex(row)) = entry {
            let attribute = term
                .split_once('=')
                .and_then(|(name, _)| name.parse::<Attribute>().ok());
            row_sizes
                .entry((organization, attribute))
                .or_default()
                .push(row.budgets.len());
        }
    }
    let mut totals = BTreeMap::<_, usize>::new();
    for ((organization, attribute), mut sizes) in row_sizes {
        // A call has a whole branch of guards, but only one value of any other attribute.
        let values = if attribute == Some(Attribute::Guard) {
            GUARD_DEPTH_MAX
        } else {
            1
        };
        sizes.sort_unstable();
        let total = totals.entry(organization).or_default();
        *total = total.saturating_add(sizes.iter().rev().take(values).sum());
    }
    Ok(totals.into_values().max().unwrap_or(0))
}

/// Returns the first and the last organization to list, or `None` if the caller may not access it.
fn organization_range(
    by: &Principal,
    organization: Option<&OrganizationId>,
) -> Option<(OrganizationId, OrganizationId)> {
    match organization.or(by.organization.as_ref()) {
        Some(one) => by.may_access(one).then(|| (one.clone(), one.clone())),
        None => Some((OrganizationId::below_all(), OrganizationId::above_all())),
    }
}

/// Lists the current balances of a budget that the caller [may read](may_read_budget). A budget
/// without `each` always has exactly one.
pub fn balances<R: Rows>(
    rows: &R,
    by: &Principal,
    budget: &SharedBudget,
    filter: &BalanceFilter,
    now: Timestamp,
) -> Result<Listed<BalanceView, (Label, Label)>, Fault> {
    if budget.each.is_none() {
        let only = BalanceView::for_value(rows, budget, None, Label::default(), now)?;
        return Ok(Listed {
            items: vec![only],
            next: None,
        });
    }
    let range = key_range(by, budget, filter, budget.bounds(now).0);
    list_values(
        rows,
        range,
        filter,
        |key| Key::Balance(BalanceId::Budget(key)),
        |key, _| {
            // The shared balance also exists only to count the others.
            let is_used =
                |view: &BalanceView| !view.value().is_empty() || view.row.spent != 0 || view.row.held > 0;
            Ok(Some(BalanceView::of_budget(rows, budget.clone(), key, now)?).filter(is_used))
        },
    )
}

/// Returns the current balance that a command with this selector would change, if it is valid.
pub fn selected_balance<R: Rows>(
    rows: &R,
    budget: &SharedBudget,
    selector: &BalanceSelector,
    now: Timestamp,
) -> Result<Option<BalanceView>, Fault> {
    let key = crate::op::budget::select(budget, selector, now).ok();
    key.map(|key| BalanceView::of_budget(rows, budget.clone(), key, now))
        .transpose()
}

/// An override and the value that it is for.
pub type KeyedOverride = (BalanceKey, Override);

/// Lists the overrides of a budget that the caller [may read](may_read_budget).
pub fn overrides<R: Rows>(
    rows: &R,
    by: &Principal,
    budget: &Budget,
    filter: &BalanceFilter,
    now: Timestamp,
) -> Result<Listed<KeyedOverride, (Label, Label)>, Fault> {
    list_values(
        rows,
        key_range(by, budget, filter, Timestamp::ZERO),
        filter,
        Key::Override,
        |key, row| {
            Ok(match row {
                Row::Override(found) => found.in_effect(now).map(|found| (key, found)),
                _ => None,
            })
        },
    )
}

/// Returns the balances that [deny calls](BalanceView::exhaustion), except those of sessions. It
/// returns at most `limit` for each budget, and for each kind of scope.
pub fn exhausted_balances<R: Rows>(
    rows: &R,
    by: &Principal,
    organization: Option<&OrganizationId>,
    limit: usize,
    now: Timestamp,
) -> Result<Vec<BalanceView>, Fault> {
    if organization_range(by, organization).is_none() {
        return Ok(Vec::new());
    }
    let filter = BalanceFilter {
        organization: organization.cloned(),
        search: String::new(),
        page: Page { limit, after: None },
    };
    let is_exhausted = |view: &BalanceView| view.exhaustion().is_some();
    let mut found = Vec::new();
    for budget in budgets(
        rows,
        by,
        organization,
        Page {
            limit: usize::MAX,
            after: None,
        },
    )?
    .items
    {
        let range = key_range(by, &budget, &filter, budget.bounds(now).0);
        let load =
            |key, _| Ok(Some(BalanceView::of_budget(rows, budget.clone(), key, now)?).filter(is_exhausted));
        found.extend(list_values(rows, range, &filter, Key::ExhaustedBalance, load)?.items);
    }
    found.extend(guard_balances(rows, by, organization, limit, is_exhausted)?);
    Ok(found)
}

/// Returns the shared balances whose amount is a guard's `budget_usd`, and that `is_selected` accepts.
/// It returns at most `limit` for each kind of scope. A balance is listed from its first call on.
pub fn guard_balances<R: Rows>(
    rows: &R,
    by: &Principal,
    organization: Option<&OrganizationId>,
    limit: usize,
    is_selected: impl Fn(&BalanceView) -> bool,
) -> Result<Vec<BalanceView>, Fault> {
    let Some((first, last)) = organization_range(by, organization) else {
        return Ok(Vec::new());
    };
    let mut found = Vec::new();
    if first == last {
        found.extend(scope_balance(rows, by, &ScopeId::Organization(first.clone()))?.filter(&is_selected));
    }
    for bounds in [
        [
            ScopeId::Organization(first.clone()),
            ScopeId::Organization(last.clone()),
        ],
        [
            ScopeId::Agent(first.clone(), AgentId::below_all()),
            ScopeId::Agent(last.clone(), AgentId::above_all()),
        ],
        [
            ScopeId::Guard(first, GuardId::below_all()),
            ScopeId::Guard(last, GuardId::above_all()),
        ],
    ] {
        let ([from, until], mut list) = (
            bounds.map(|scope| Key::Balance(BalanceId::Scope(scope))),
            List::new(limit),
        );
        scan(rows, from, &until, |key, _| {
            let view = match key {
                Key::Balance(BalanceId::Scope(scope)) => scope_balance(rows, by, &scope)?,
                _ => None,
            };
            Ok(list.push(view.filter(&is_selected), ()))
        })?;
        found.extend(list.items);
    }
    Ok(found)
}

/// Returns the balances that a correction changes.
pub fn corrected_balances<R: Rows>(
    rows: &R,
    by: &Principal,
    organization: &OrganizationId,
    correction: &Correction,
    now: Timestamp,
) -> Result<Vec<BalanceView>, Fault> {
    let call = CorrectedCall::load(rows, by, organization, correction)?;
    Ok(call.balances(rows, now)?.unwrap_or_default())
}

/// Returns the keys of one period that the caller may read. The upper bound is excluded.
fn key_range(
    by: &Principal,
    budget: &Budget,
    filter: &BalanceFilter,
    start: Timestamp,
) -> (BalanceKey, BalanceKey) {
    let first = BalanceKey::first(budget.number, start);
    let in_organization = |name: &str| BalanceKey {
        organization: Label::new(name),
        ..first.clone()
    };
    match by
        .organization
        .as_ref()
        .or(filter.organization.as_ref())
        .filter(|_| budget.separates_organizations())
    {
        // No name lies between a name and the same name followed by a zero byte.
        Some(id) => (in_organization(id.as_str()), in_organization(&format!("{id}\0"))),
        None => (first.clone(), first.after_period()),
    }
}

fn list_values<R: Rows, T>(
    rows: &R,
    (first, until): (BalanceKey, BalanceKey),
    filter: &BalanceFilter,
    row_key: fn(BalanceKey) -> Key,
    item: impl Fn(BalanceKey, Row) -> Result<Option<T>, Fault>,
) -> Result<Listed<T, (Label, Label)>, Fault> {
    let after = filter.page.after.clone().map(|(organization, value)| BalanceKey {
        organization,
        value,
        ..first
    });
    let mut list = List::new(filter.page.limit);
    scan(
        rows,
        row_key(after.clone().into_iter().fold(first, Ord::max)),
        &row_key(until),
        |key, row| {
            let (Key::Balance(BalanceId::Budget(key)) | Key::Override(key) | Key::ExhaustedBalance(key)) =
                key
            else {
                return Err(Fault::WrongRow(Box::new(key)));
            };
            let cursor = (key.organization.clone(), key.value.clone());
            let is_selected = after.as_ref() != Some(&key) && key.value.as_str().contains(&filter.search);
            Ok(list.push(if is_selected { item(key, row)? } else { None }, cursor))
        },
    )?;
    Ok(list.listed())
}

/// Returns the balance of a session, or the one for which the guards of a scope set an amount.
/// Returns `None` if there is none or the caller may not access it.
pub fn scope_balance<R: Rows>(
    rows: &R,
    by: &Principal,
    scope: &ScopeId,
) -> Result<Option<BalanceView>, Fault> {
    let path = match (scope, GuardScope::from_scope(scope.clone().into())) {
        (ScopeId::Session(id), _) => match rows.session(id)? {
            Some(session) if by.may_access(&session.organization) => GuardPath::for_session(rows, &session)?,
            _ => return Ok(None),
        },
        (_, Some(guard)) if scope.organization().is_some_and(|id| by.may_access(id)) => {
            GuardPath::for_scope(rows, &guard, None)?
        }
        _ => return Ok(None),
    };
    session_balances::scope_balance(rows, scope.clone(), &path)
}

/// Returns the balances of the budgets that apply to an agent's calls with this attribution.
pub fn caller_balances<R: Rows>(
    rows: &R,
    organization: &OrganizationId,
    agent: &AgentId,
    attribution: &Attribution,
    now: Timestamp,
) -> Result<Vec<BalanceView>, Fault> {
    let path = GuardPath::for_agent(rows, organization, agent, attribution.team.as_ref())?;
    let caller = CallAttributes {
        organization,
        agent: Some(agent),
        attribution: Cow::Borrowed(attribution),
        path: &path,
        call: None,
    };
    session_balances::caller_balances(rows, &caller, now)
}

/// Returns the balances of the scopes and budgets that apply to a session's calls.
pub fn balances_of_session<R: Rows>(
    rows: &R,
    id: &SessionId,
    now: Timestamp,
) -> Result<Vec<BalanceView>, Fault> {
    let Some(session) = rows.session(id)? else {
        return Ok(Vec::new());
    };
    let session = Record::new(id.clone(), session);
    let path = GuardPath::for_session(rows, &session)?;
    let mut balances = session_balances::scope_balances(rows, &session, &path)?;
    balances.extend(session_balances::caller_balances(
        rows,
        &CallAttributes::new(&session, &path, None),
        now,
    )?);
    Ok(balances)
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
