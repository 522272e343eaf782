//! Checks a rule on the order of calls (invariant I22 in `docs/internals/specification.md`).

use std::collections::BTreeSet;

use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::Verdict;

use crate::invariants::violation::violated;
use crate::sim::SimResult;

/// Checks an organization whose guard denies the tool `deploy` until `run_tests` has succeeded in
/// the same session. Its agents must use no other tools. Returns the number of calls of `deploy`
/// that were allowed.
pub fn no_allow_before_its_prerequisite(chain: &[Entry], organization: &str) -> SimResult<usize> {
    // These are the allowed calls of `run_tests`, and the sessions that may currently deploy.
    let (mut test_calls, mut tested_sessions) = (BTreeSet::new(), BTreeSet::new());
    let mut allowed = 0;
    for entry in chain.iter().filter(|entry| entry.organization_id == organization) {
        let (session, is_allow) = (&entry.session_id, entry.verdict == Some(Verdict::Allow));
        let call = (session, entry.call_number);
        match entry.detail {
            Detail::Settled { success, .. } if test_calls.contains(&call) => {
                match success {
                    true => tested_sessions.insert(session),
                    false => tested_sessions.remove(session),
                };
            }
            _ if entry.kind != Kind::Verdict || !is_allow => {}
            // Running the tests again cancels their earlier success.
            _ if entry.tool_name == "run_tests" => {
                test_calls.insert(call);
                tested_sessions.remove(session);
            }
            _ if tested_sessions.contains(session) => allowed += 1,
            _ => {
                let sequence = entry.sequence;
                let message = format!("entry {sequence} allows `deploy` without a success of `run_tests`");
                return violated("I22", message);
            }
        }
    }
    Ok(allowed)
}
