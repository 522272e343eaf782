//! Checks that spending never exceeds a budget (invariant I2 in `docs/internals/specification.md`).
//!
//! An allowed call reserves its estimated cost. The reservation is called a hold, and settlement
//! replaces it with the actual cost.

use std::collections::BTreeMap;

use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::{NanoUsd, Verdict};
use haltgate_store::StateReader;

use crate::invariants::violation::violated;
use crate::sim::SimResult;

/// Checks that the organization's spent and held amounts are within its limit, and that the stored
/// rows are consistent with each other.
pub fn account_is_within_limit(reader: &StateReader, limit: NanoUsd, organization: &str) -> SimResult {
    use haltgate_state_machine::row::Read as _;
    let id = format!("org/{organization}").parse()?;
    let (account, inconsistencies) =
        reader.at(|view| (view.account(&id), haltgate_state_machine::invariants::check(view)))?;
    let inconsistencies = inconsistencies?;
    if !inconsistencies.is_empty() {
        return violated("I2", format!("the rows are inconsistent: {inconsistencies:?}"));
    }
    let account = account?.ok_or("the organization has no account")?;
    let used = account.spent.saturating_add(account.held);
    if used > limit {
        return violated(
            "I2",
            format!("{organization} has spent or reserved {used}, but its limit is {limit}"),
        );
    }
    Ok(())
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
    for entry in chain.iter().filter(|entry| entry.organization_id == organization) {
        let amount = match (entry.kind, entry.verdict) {
            (Kind::Verdict, Some(Verdict::Allow)) => {
                allowed += 1;
                price
            }
            (Kind::Settlement | Kind::HoldExpired, _) => match entry.detail {
                Detail::Settled { charged, .. } | Detail::Expired { charged, .. } => charged,
                _ => continue,
            },
            _ => continue,
        };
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
