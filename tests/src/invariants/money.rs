//! I2: no overspend.

use std::collections::BTreeMap;

use audit::{Detail, Entry, Kind};
use decision::{NanoUsd, Verdict};
use store::StateReader;

/// I2, at the end: no account was drawn on beyond its limit, and the rows agree with each other.
pub fn nobody_overspent(reader: &StateReader, limit: NanoUsd, organization: &str) -> Result<(), String> {
    use machine::row::Read as _;
    let id = format!("org/{organization}")
        .parse()
        .map_err(|error| format!("{error}"))?;
    let (account, broken) = reader
        .at(|view| (view.account(&id), machine::invariants::broken_in(view)))
        .map_err(|error| error.to_string())?;
    let broken = broken.map_err(|fault| fault.to_string())?;
    if !broken.is_empty() {
        return Err(format!("rows disagree: {broken:?}"));
    }
    let account = account.map_err(|fault| fault.to_string())?.ok_or("no account")?;
    let used = account.spent.saturating_add(account.held);
    if used > limit {
        return Err(format!("{organization}: spent and held {used} of {limit}"));
    }
    Ok(())
}

/// I2, at every ALLOW: what was held and charged until then, and this hold, fit the organization's limit.
/// Worked out from the chain alone; every call there was held at `price`.
pub fn allows_fit_the_limit(
    chain: &[Entry],
    limit: NanoUsd,
    organization: &str,
    price: NanoUsd,
) -> Result<usize, String> {
    let mut drawn: BTreeMap<(&str, u64), NanoUsd> = BTreeMap::new();
    let mut used = NanoUsd::ZERO;
    let mut allowed = 0;
    for entry in chain.iter().filter(|entry| entry.organization_id == organization) {
        let amount = match (entry.kind, entry.verdict) {
            (Kind::Verdict, Some(Verdict::Allow)) => {
                allowed += 1;
                price
            }
            (Kind::Settlement | Kind::HoldExpired, _) => {
                match Detail::of(entry).map_err(|error| error.to_string())? {
                    Detail::Settled { charged, .. } | Detail::Expired { charged, .. } => charged,
                    _ => continue,
                }
            }
            _ => continue,
        };
        let before = drawn
            .insert((&entry.session_id, entry.call_number), amount)
            .unwrap_or_default();
        used = used.saturating_sub(before).saturating_add(amount);
        if used > limit {
            return Err(format!("{}: {used} held and charged of {limit}", entry.sequence));
        }
    }
    Ok(allowed)
}
