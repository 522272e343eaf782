//! Records authorization failures in the audit log.
//!
//! The first failure of an identity is recorded immediately. Further failures within the next
//! second are aggregated by RPC and reason, and recorded afterward. A flood of denied requests
//! therefore cannot fill the log, and an attacker cannot hide one attempt behind a decoy.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use cluster::{Node, Priority};
use machine::Command;
use machine::command::{Principal, RecordAuthFailure};
use parking_lot::Mutex;
use wire::rpc::Rpc;

/// The timeout for committing one audit entry.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);
/// How long failures are aggregated before they are recorded.
const AGGREGATION_WINDOW: Duration = Duration::from_secs(1);
/// The maximum number of identities whose failures are aggregated at the same time.
const IDENTITIES_MAX: usize = 4_096;
/// The maximum number of distinct failures of one identity that get their own entry in one window.
const DISTINCT_MAX: usize = 32;

/// The failures that have not been recorded yet, by identity.
#[derive(Default)]
pub struct AuthFailureLog(Mutex<HashMap<String, FailureCounts>>);

/// The failures of one identity in the current window.
#[derive(Debug, Default, PartialEq, Eq)]
struct FailureCounts {
    distinct: BTreeMap<Failure, u64>,
    /// The number of failures that did not fit into `distinct`.
    others: u64,
}

/// The path of an RPC and the reason why it was denied.
type Failure = (&'static str, String);

impl AuthFailureLog {
    /// Records a failure, either immediately or at the end of the identity's current window.
    pub fn record(self: &Arc<Self>, node: &Node, by: Principal, rpc: Rpc, reason: String) {
        let failure = (rpc.path(), reason);
        let name = by.name.clone();
        {
            let mut recent = self.0.lock();
            if let Some(counts) = recent.get_mut(&name) {
                counts.add(failure);
                return;
            }
            if recent.len() >= IDENTITIES_MAX {
                tracing::warn!(%name, "authorization failure not audited: too many identities are being denied at once");
                return;
            }
            recent.insert(name.clone(), FailureCounts::default());
        }
        let (log, node) = (Arc::clone(self), node.clone());
        tokio::spawn(async move {
            propose(&node, &by, failure).await;
            tokio::time::sleep(AGGREGATION_WINDOW).await;
            let counts = log.0.lock().remove(&name).unwrap_or_default();
            for failure in counts.entries() {
                propose(&node, &by, failure).await;
            }
        });
    }
}

impl FailureCounts {
    fn add(&mut self, failure: Failure) {
        if let Some(times) = self.distinct.get_mut(&failure) {
            *times = times.saturating_add(1);
        } else if self.distinct.len() < DISTINCT_MAX {
            self.distinct.insert(failure, 1);
        } else {
            self.others = self.others.saturating_add(1);
        }
    }

    /// Returns one entry for each distinct failure. The last entry also includes the overflow
    /// count.
    fn entries(self) -> Vec<Failure> {
        let mut entries = Vec::new();
        for ((rpc, mut reason), times) in self.distinct {
            if times > 1 {
                reason += &format!(" (and {} more like this)", times - 1);
            }
            entries.push((rpc, reason));
        }
        if let (Some((_, reason)), 1..) = (entries.last_mut(), self.others) {
            *reason += &format!(" (and {} other failures)", self.others);
        }
        entries
    }
}

async fn propose(node: &Node, by: &Principal, (rpc, reason): Failure) {
    let command = Command::RecordAuthFailure(RecordAuthFailure {
        by: by.clone(),
        rpc: rpc.to_owned(),
        reason,
    });
    if let Err(error) = node.propose(command, Priority::Call, RECORD_TIMEOUT).await {
        tracing::warn!(%error, "cannot record an authorization failure in the audit log");
    }
}

#[cfg(test)]
mod tests {
    use super::{DISTINCT_MAX, FailureCounts};

    #[test]
    fn failures_are_aggregated_and_overflow_is_counted() {
        let mut counts = FailureCounts::default();
        let failure = |number: usize| ("Get", format!("session/{number}"));
        for _ in 0..42 {
            counts.add(failure(0));
        }
        for number in 1..DISTINCT_MAX + 5 {
            counts.add(failure(number));
        }
        let entries: Vec<String> = counts.entries().into_iter().map(|(_, reason)| reason).collect();
        assert_eq!(entries.len(), DISTINCT_MAX);
        assert_eq!(entries[0], "session/0 (and 41 more like this)");
        assert_eq!(entries[1], "session/1");
        assert_eq!(entries[DISTINCT_MAX - 1], "session/9 (and 5 other failures)");
        assert_eq!(FailureCounts::default().entries(), []);
    }
}
