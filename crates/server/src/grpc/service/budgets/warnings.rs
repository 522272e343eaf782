//! Describes the ways in which a budget may limit less than its author expects.

use std::collections::BTreeSet;

use haltgate_decision::{Attribute, GuardId, Period, Timestamp};
use haltgate_protocol::admin::budget::format_amount;
use haltgate_state_machine::budget::CALL_BUDGETS_MAX;
use haltgate_state_machine::command::Principal;
use haltgate_state_machine::query::{self, BalanceFilter, Page};
use haltgate_state_machine::row::budget::{UNLIMITED, Unit};
use haltgate_state_machine::row::{Budget, BudgetTarget, Credential, Fault, Read as _, Rows, SharedBudget};
use haltgate_state_machine::{GuardPath, GuardScope, Owner};

/// The most budgets or API keys that are searched, which keeps a change fast.
const SEARCHED_MAX: usize = 256;

/// Returns the warnings for a budget that was created or given a filter at the log time `now`.
pub fn after_change(
    rows: &impl Rows,
    by: &Principal,
    budget: &Budget,
    now: Timestamp,
) -> Result<Vec<String>, Fault> {
    let (id, mut warnings) = (&budget.id, Vec::new());
    if budget.created_at == now
        && !matches!(budget.period, Period::Total | Period::Minute)
        && query::organizations_with_usage(rows, Timestamp::ZERO)?
            .iter()
            .any(|used| id.organization.as_ref().is_none_or(|own| own == used))
    {
        warnings.push(format!(
            "{id} counts from now, and not from the start of this {}",
            budget.period
        ));
    }
    if let Some(path) = budget
        .argument
        .as_ref()
        .and_then(|path| path.strip_prefix("args."))
    {
        warnings.push(format!("{id} reads args.args.{path}, and denies calls without that value; to read args.{path}, delete it and use the argument {path}"));
    }
    let examined = query::most_budgets_per_call(rows, id.organization.as_ref())?;
    if examined > CALL_BUDGETS_MAX {
        warnings.push(format!("up to {examined} budgets could now apply to one call, and a call with more than {CALL_BUDGETS_MAX} is refused; delete some, or combine them with `each`"));
    }
    if let (Owner::Cluster, Some(organization)) = (id.owner, &id.organization) {
        let patterns = budget.filter.get(&Attribute::Guard).into_iter().flatten();
        for name in patterns.filter_map(|pattern| GuardId::parse(pattern.as_str()).ok()) {
            let [imposed, own] = Owner::HIGHEST_FIRST
                .map(|owner| GuardScope::Named(organization.clone(), name.clone(), owner));
            if rows.guard(&imposed)?.is_none() && rows.guard(&own)?.is_some() {
                warnings.push(format!("{id} belongs to the cluster, so it ignores the guard {own}; create {imposed} to count its calls"));
            }
        }
    }
    if budget.amount != UNLIMITED {
        warnings.extend(bypass_warnings(rows, by, budget)?);
        if id.organization.is_none()
            && budget.each.is_none()
            && matches!(budget.unit, Unit::Usd | Unit::Tokens)
            && GuardPath::for_scope(rows, &GuardScope::Default, None)?
                .effective()
                .trust_reports
        {
            warnings.push(format!("all organizations share {id}, and one trusted cost report can use it up; for a tenant that you do not trust, set calls.trust_reports = false in the cluster's guard for its organization"));
        }
    }
    if let Some(each @ (Attribute::Tag(_) | Attribute::Model | Attribute::Tool | Attribute::Guard)) =
        &budget.each
        && budget.funds(|_| true)
        && !rows.cluster()?.unwrap_or_default().allow_unbudgeted_organizations
        && overall_budgets(rows, by, budget)?.is_empty()
    {
        warnings.push(format!("{id} does not count as funding if callers choose their {each}; their calls are denied until the organization also has an overall budget"));
    }
    Ok(warnings)
}

/// Returns the warnings about what is lost if a budget is deleted now.
pub fn before_deletion(
    rows: &impl Rows,
    by: &Principal,
    target: &BudgetTarget,
    now: Timestamp,
) -> Result<Vec<String>, Fault> {
    let BudgetTarget::Budget(id) = target else {
        return Ok(Vec::new());
    };
    let Some(budget) = rows
        .budget(id)?
        .filter(|_| query::may_read_budget(by, id) && id.owner.permits(by))
    else {
        return Ok(Vec::new());
    };
    let mut filter = BalanceFilter {
        organization: None,
        search: String::new(),
        page: Page {
            limit: 10_000,
            after: None,
        },
    };
    let (mut spent, mut held) = (0_i64, 0_i64);
    loop {
        let listed = query::balances(rows, by, &budget, &filter, now)?;
        for view in listed.items {
            (spent, held) = (
                spent.saturating_add(view.row.spent),
                held.saturating_add(view.row.all_holds()),
            );
        }
        filter.page.after = listed.next;
        if filter.page.after.is_none() {
            break;
        }
    }
    let [spent_text, held_text] =
        [spent, held].map(|amount| format_amount(&budget.unit.format(amount), budget.unit.as_str()));
    let mut warnings = Vec::new();
    if (spent, held) != (0, 0) {
        warnings.push(format!("{id} had spent {spent_text} and held {held_text} for open calls; no new budget will count these amounts"));
    }
    let others = other_budgets(rows, by, &budget)?;
    if budget.funds(|_| true) && !others.iter().any(|other| other.funds_all_calls()) {
        warnings.push("no other budget funds all calls, and unfunded calls are denied by default".to_owned());
    }
    if let Some(tag @ Attribute::Tag(_)) = &budget.each
        && !others.iter().any(|other| other.uses(tag))
    {
        warnings.push(format!("usage reports now count {tag} only for credentials that set it; to keep counting it, create an unlimited budget with `--each {tag}`"));
    }
    Ok(warnings)
}

/// Returns a warning for each attribute of the budget that a caller or a tenant can choose.
fn bypass_warnings(rows: &impl Rows, by: &Principal, budget: &Budget) -> Result<Vec<String>, Fault> {
    let (id, mut warnings) = (&budget.id, Vec::new());
    let reader = Principal {
        organization: id.organization.clone(),
        ..by.clone()
    };
    let mut keys = query::credentials(
        rows,
        &reader,
        Page {
            limit: SEARCHED_MAX,
            after: None,
        },
    )?;
    keys.items.retain(|(_, key)| !key.is_service_key());
    let may_have_key = |test: &dyn Fn(&Credential) -> bool| {
        keys.next.is_some() || keys.items.iter().any(|(_, key)| test(key))
    };
    let tenant_chooses = id.owner == Owner::Cluster
        && may_have_key(&|key| Owner::of_identity(&key.issued_by) == Owner::Organization)
        && overall_budgets(rows, by, budget)?
            .iter()
            .all(|total| total.amount == UNLIMITED);
    for attribute in BTreeSet::from_iter(budget.filter.keys().chain(&budget.each)) {
        warnings.push(match attribute {
            Attribute::Tag(name) if keys.items.is_empty() || may_have_key(&|key| !key.holder.attribution().tags.contains_key(name)) => {
                format!("a caller can get around {id} by changing {attribute}, unless its key sets that tag")
            }
            Attribute::Guard if !has_mandatory_guard(rows, budget)? => {
                format!("an agent can get around {id} by selecting another guard, unless `access.required_guard` requires this one")
            }
            Attribute::Team | Attribute::User | Attribute::Agent | Attribute::Tag(_) if tenant_chooses => {
                format!("whoever issues an organization's keys can get around {id} by naming another {attribute}; also set a budget for the whole organization")
            }
            _ => continue,
        });
    }
    Ok(warnings)
}

/// Returns whether all sessions of the organization are under a guard that the budget's filter names.
fn has_mandatory_guard(rows: &impl Rows, budget: &Budget) -> Result<bool, Fault> {
    let (Some(organization), Some(patterns)) =
        (&budget.id.organization, budget.filter.get(&Attribute::Guard))
    else {
        return Ok(false);
    };
    let scope = GuardScope::Organization(organization.clone(), budget.id.owner);
    Ok(GuardPath::for_scope(rows, &scope, None)?
        .enforced()
        .filter(|(scope, _)| scope.owner() >= budget.id.owner)
        .flat_map(|(_, guard)| guard.parent.iter().chain(&guard.required_guard))
        .any(|name| patterns.iter().any(|pattern| pattern.matches(name.as_str()))))
}

/// Returns the cluster's budgets that count all calls of the organizations that `budget` covers.
fn overall_budgets(rows: &impl Rows, by: &Principal, budget: &Budget) -> Result<Vec<SharedBudget>, Fault> {
    let mut budgets = other_budgets(rows, by, budget)?;
    budgets.retain(|other| {
        other.id.owner == Owner::Cluster
            && (other.unit == budget.unit || other.unit == Unit::Usd)
            && other.filter.is_empty()
            && matches!(other.each, None | Some(Attribute::Organization))
    });
    Ok(budgets)
}

/// Returns the other budgets that apply to all of the organizations that `budget` covers.
fn other_budgets(rows: &impl Rows, by: &Principal, budget: &Budget) -> Result<Vec<SharedBudget>, Fault> {
    let page = Page {
        limit: SEARCHED_MAX,
        after: None,
    };
    let mut budgets = query::budgets(rows, by, budget.id.organization.as_ref(), page)?.items;
    budgets.retain(|other| {
        other.id != budget.id
            && (other.id.organization.is_none() || other.id.organization == budget.id.organization)
    });
    Ok(budgets)
}
