//! Checks that an unresolved call blocks its agent (invariant I21 in
//! `docs/internals/specification.md`).

use std::collections::BTreeSet;

use haltgate_audit::{Entry, Kind};
use haltgate_decision::Verdict;

use crate::invariants::violation::violated;
use crate::sim::SimResult;

/// Checks an organization whose only agent runs under `calls.unresolved = "block"` and has no read-only
/// tools. Returns the number of calls that it made while a call was unresolved.
pub fn no_allow_while_unresolved(chain: &[Entry], organization: &str) -> SimResult<usize> {
    let (mut unresolved, mut blocked) = (BTreeSet::new(), 0);
    for entry in chain.iter().filter(|entry| entry.organization_id == organization) {
        let call = (&entry.session_id, entry.call_number);
        match entry.kind {
            Kind::CallUnresolved => drop(unresolved.insert(call)),
            Kind::CallReconciled | Kind::CallResolved => drop(unresolved.remove(&call)),
            Kind::Verdict if unresolved.is_empty() => {}
            Kind::Verdict if entry.verdict == Some(Verdict::Allow) => {
                return violated(
                    "I21",
                    format!("entry {} is an ALLOW despite {unresolved:?}", entry.sequence),
                );
            }
            Kind::Verdict => blocked += 1,
            _ => {}
        }
    }
    Ok(blocked)
}
