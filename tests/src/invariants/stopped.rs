//! I4: what the chain says is stopped stays so.

use std::collections::BTreeSet;

use audit::{Detail, Entry, Kind};
use decision::Verdict;

/// I4: after an Engage in the chain there is no ALLOW in its scope until its Release.
pub fn no_allow_while_engaged_in_the_chain(chain: &[Entry], organization: &str) -> Result<(), String> {
    let mut engaged = false;
    for entry in chain {
        let scope = format!("org/{organization}");
        match Detail::of(entry).map_err(|error| error.to_string())? {
            Detail::Engaged { scope: of, .. } if of == scope => engaged = true,
            Detail::Lifted { scope: of, .. } if of == scope => engaged = false,
            _ if engaged
                && entry.kind == Kind::Verdict
                && entry.organization_id == organization
                && entry.verdict == Some(Verdict::Allow) =>
            {
                return Err(format!("{}: ALLOW while engaged", entry.sequence));
            }
            _ => {}
        }
    }
    Ok(())
}

/// I4: after a trip there is no ALLOW in its session until a reset.
pub fn no_allow_while_tripped(chain: &[Entry]) -> Result<(), String> {
    let mut tripped = BTreeSet::new();
    for entry in chain {
        match (entry.kind, entry.verdict) {
            (Kind::CircuitTripped, _) => drop(tripped.insert(&entry.session_id)),
            (Kind::CircuitReset, _) => drop(tripped.remove(&entry.session_id)),
            (Kind::Verdict, Some(Verdict::Allow)) if tripped.contains(&entry.session_id) => {
                return Err(format!("{}: ALLOW while tripped", entry.sequence));
            }
            _ => {}
        }
    }
    Ok(())
}

/// I4, where a trip latches its agent and nobody resets it: no ALLOW ever after, in whatever session. Gives the number of denials.
pub fn no_allow_once_latched(chain: &[Entry], organization: &str) -> Result<usize, String> {
    let own = chain.iter().filter(|entry| entry.organization_id == organization);
    let after = own.skip_while(|entry| entry.kind != Kind::CircuitTripped);
    let mut verdicts = after.filter(|entry| entry.kind == Kind::Verdict);
    verdicts.try_fold(0, |denials, entry| match entry.verdict {
        Some(Verdict::Allow) => Err(format!("{}: ALLOW while latched", entry.sequence)),
        _ => Ok(denials + 1),
    })
}
