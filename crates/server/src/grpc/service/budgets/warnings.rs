//! Describes the ways in which a budget may limit less than its author expects.

use std::collections::BTreeSet;

use haltgate_decision::{Attribute, Period, Timestamp};
use haltgate_state_machine::Owner;
use haltgate_state_machine::command::Principal;
use haltgate_state_machine::query::{self, Page};
use haltgate_state_machine::row::budget::{UNLIMITED, Unit};
use haltgate_state_machine::row::{Budget, Fault, Rows};

/// The most budgets that are searched for an organization's total, which keeps a change fast.
const SEARCHED_MAX: usize = 256;

/// Returns the warnings for a budget that was set at the log time `now`.
pub fn after_change(
    rows: &impl Rows,
    by: &Principal,
    budget: &Budget,
    now: Timestamp,
) -> Result<Vec<String>, Fault> {
    let (id, mut warnings) = (&budget.id, Vec::new());
    if budget.created_at == now && !matches!(budget.period, Period::Total | Period::Minute) {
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
    let attributes = BTreeSet::from_iter(budget.filter.keys().chain(&budget.each));
    for attribute in attributes.into_iter().filter(|_| budget.amount != UNLIMITED) {
        warnings.push(match attribute {
            Attribute::Tag(_) => format!("a caller can get around {id} by changing {attribute}, unless its key sets that tag"),
            Attribute::Guard => format!("an agent can get around {id} by selecting another guard, unless `access.required_guard` requires this one"),
            Attribute::Team | Attribute::User | Attribute::Agent if id.owner == Owner::Cluster && !has_total(rows, by, budget)? => {
                format!("whoever issues an organization's keys can get around {id} by naming another {attribute}; also set a budget for the whole organization")
            }
            _ => continue,
        });
    }
    Ok(warnings)
}

/// Returns whether the cluster limits all calls of the organizations that `budget` covers.
fn has_total(rows: &impl Rows, by: &Principal, budget: &Budget) -> Result<bool, Fault> {
    let page = Page {
        limit: SEARCHED_MAX,
        after: None,
    };
    let listed = query::budgets(rows, by, budget.id.organization.as_ref(), page)?;
    Ok(listed.items.iter().any(|other| {
        other.id.owner == Owner::Cluster
            && (other.id.organization.is_none() || other.id.organization == budget.id.organization)
            && other.amount != UNLIMITED
            && (other.unit == budget.unit || other.unit == Unit::Usd)
            && other.filter.is_empty()
            && matches!(other.each, None | Some(Attribute::Organization))
    }))
}
