//! Checks that spending never exceeds a budget (invariant I2 in `docs/internals/specification.md`).
//!
//! An allowed call reserves its estimated cost. The reservation is called a hold, and settlement
//! replaces it with the actual cost.

use std::collections::BTreeMap;

use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::{NanoUsd, Verdict};
use haltgate_state_machine::row::{BalanceId, Key, Row};
use haltgate_store::StateReader;

use crate::invariants::violation::violated;
use crate::sim::SimResult;

/// Checks that the rows are consistent, and that each balance of the organization is within its
/// amount and equals its holds and charges in the audit chain. Its budgets must count all of its
/// calls, together or for each agent. Returns the number of balances.
pub fn balances_match_the_chain(
    reader: &StateReader,
    chain: &[Entry],
    organization: &str,
    price: NanoUsd,
) -> SimResult<usize> {
    let rows = reader.at(|view| haltgate_state_machine::invariants::read_rows(view))??;
    let inconsistencies = haltgate_state_machine::invariants::violations(&rows);
    if !inconsistencies.is_empty() {
        return violated("I2", format!("the rows are inconsistent: {inconsistencies:?}"));
    }
    let mut calls = BTreeMap::new();
    for (entry, amount) in call_amounts(chain, organization, price) {
        calls.insert(
            (&entry.session_id, entry.call_number),
            (&entry.agent_id, amount.nanos()),
        );
    }
    let mut checked = 0;
    for row in &rows {
        if let (Key::Balance(BalanceId::Budget(key)), Row::Balance(balance)) = row
            && let Some(Row::SharedBudget(budget)) = rows.get(&Key::Budget(key.budget))
            && budget
                .id
                .organization
                .as_ref()
                .is_some_and(|id| id.as_str() == organization)
        {
            let counted = calls
                .values()
                .filter(|(agent, _)| budget.each.is_none() || *agent == key.value.as_str());
            let used: i64 = counted.map(|(_, amount)| amount).sum();
            if used != balance.spent + balance.held || used > budget.amount {
                return violated(
                    "I2",
                    format!("the calls of {key:?} have used {used}, but it is {balance:?}"),
                );
            }
            checked += 1;
        }
    }
    Ok(checked)
}

/// Checks that a node's usage totals equal the sums over the audit chain, for every agent, hour and
/// day (invariant I18).
pub fn usage_matches_the_chain(reader: &StateReader, chain: &[Entry]) -> SimResult {
    let mut audited = haltgate_state_machine::invariants::AuditedUsage::default();
    chain.iter().try_for_each(|entry| audited.push(entry))?;
    let differences =
        audited.differences(&reader.at(|view| haltgate_state_machine::invariants::read_rows(view))??);
    if !differences.is_empty() {
        return violated(
            "I18",
            format!("the usage totals differ from the audit log: {differences:?}"),
        );
    }
    Ok(())
}

/// Checks, using only the audit chain, that the total of holds and charges is within the limit
/// after every ALLOW and settlement. Every hold is assumed to equal `price`. Returns the number of
/// ALLOW verdicts.
pub fn allows_fit_the_limit(
    chain: &[Entry],
    limit: NanoUsd,
    organization: &str,
    price: NanoUsd,
) -> SimResult<usize> {
    // The current amount of each call, by session and call number: first its hold, then its charge.
    let mut amounts: BTreeMap<(&str, u64), NanoUsd> = BTreeMap::new();
    let mut used = NanoUsd::ZERO;
    let mut allowed = 0;
    for (entry, amount) in call_amounts(chain, organization, price) {
        allowed += usize::from(entry.kind == Kind::Verdict);
        let before = amounts
            .insert((&entry.session_id, entry.call_number), amount)
            .unwrap_or_default();
        used = used.saturating_sub(before).saturating_add(amount);
        if used > limit {
            return violated(
                "I2",
                format!(
                    "{used} is spent or reserved at audit entry {}, but the limit is {limit}",
                    entry.sequence
                ),
            );
        }
    }
    Ok(allowed)
}

/// Iterates over the entries that set what a call uses: first its hold, and then its charge.
fn call_amounts<'c>(
    chain: &'c [Entry],
    organization: &str,
    price: NanoUsd,
) -> impl Iterator<Item = (&'c Entry, NanoUsd)> {
    let entries = chain
        .iter()
        .filter(move |entry| entry.organization_id == organization);
    entries.filter_map(move |entry| match entry.detail {
        Detail::Settled { charged, .. } | Detail::Expired { charged, .. } => Some((entry, charged)),
        _ => (entry.kind == Kind::Verdict && entry.verdict == Some(Verdict::Allow)).then_some((entry, price)),
    })
}
