//! Records authorization failures, and uses of revoked credentials, in the audit log.
//!
//! The first failure of an identity is recorded immediately. Further failures within the next
//! second are aggregated by RPC and reason, and recorded afterward. A flood of denied requests
//! therefore cannot fill the log, and an attacker cannot hide one attempt behind a decoy.
//!
//! If an identity keeps failing, its aggregation window grows from a second to a minute. If an
//! organization has many failing identities, or has caused many entries today, all of its
//! identities share a single one-minute window. No failure is dropped, so one tenant cannot hide
//! the failures of another.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use haltgate_cluster::{Node, Priority};
use haltgate_decision::OrganizationId;
use haltgate_state_machine::Command;
use haltgate_state_machine::command::{Principal, RecordAuthFailure};
use haltgate_state_machine::row::{AuditUsage, Read as _};
use parking_lot::Mutex;

/// The timeout for committing one audit entry.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);
/// How long failures are aggregated before they are recorded.
const AGGREGATION_WINDOW: Duration = Duration::from_secs(1);
/// The window for failures that continue, and for the failures of a whole organization.
const LONG_AGGREGATION_WINDOW: Duration = Duration::from_secs(60);
/// The number of consecutive windows with failures after which the long window is used.
const SHORT_WINDOWS_MAX: usize = 10;
/// The maximum number of identities of one organization that have their own window at a time.
const IDENTITIES_PER_ORGANIZATION_MAX: usize = 64;
/// The bytes that the failures of an organization may add to the logs in a day before its
/// identities share one window.
const DETAILED_BYTES_PER_DAY: u64 = 4 << 20;
/// The maximum number of distinct failures of one identity that get their own entry in one window.
const DISTINCT_MAX: usize = 32;
/// The text that replaces the name of an RPC in the entry for a revoked credential.
const AUTHENTICATION: &str = "authentication";

/// The failures that have not been recorded yet.
pub struct AuthFailureLog {
    node: Node,
    /// The open windows by organization, and then by the name under which they are recorded.
    windows: Mutex<HashMap<Option<OrganizationId>, HashMap<String, FailureCounts>>>,
}

/// The failures of one identity in the current window.
#[derive(Debug, Default, PartialEq, Eq)]
struct FailureCounts {
    distinct: BTreeMap<Failure, u64>,
    /// The number of failures that did not fit into `distinct`.
    others: u64,
}

/// The path of an RPC and the reason why it was denied.
type Failure = (&'static str, String);

/// The contents of one audit entry. [`RecordAuthFailure`] describes the counts.
#[derive(Debug, PartialEq, Eq)]
struct Aggregate {
    failure: Failure,
    repeats: u64,
    others: u64,
}

impl AuthFailureLog {
    pub fn new(node: Node) -> Self {
        Self {
            node,
            windows: Mutex::default(),
        }
    }

    /// Records that a client presented a credential that was revoked.
    pub fn record_revoked(self: &Arc<Self>, holder: Principal, credential: &str) {
        self.record(
            holder,
            AUTHENTICATION,
            format!("a revoked credential was presented ({credential})"),
        );
    }

    /// Records a failure, either immediately or at the end of the identity's current window. `rpc`
    /// is the path of the RPC that was denied.
    pub fn record(self: &Arc<Self>, mut by: Principal, rpc: &'static str, mut reason: String) {
        let is_noisy = by.organization.as_ref().is_some_and(|id| self.is_noisy(id));
        let mut short_windows = SHORT_WINDOWS_MAX;
        let mut all_windows = self.windows.lock();
        let windows = all_windows.entry(by.organization.clone()).or_default();
        if let Some(organization) = &by.organization
            && (is_noisy
                || (windows.len() >= IDENTITIES_PER_ORGANIZATION_MAX && !windows.contains_key(&by.name)))
        {
            reason = format!("{}: {reason}", by.name);
            (by.name, short_windows) = (format!("org/{organization}"), 0);
        }
        if let Some(counts) = windows.get_mut(&by.name) {
            counts.add((rpc, reason));
        } else {
            windows.insert(by.name.clone(), FailureCounts::default());
            tokio::spawn(Arc::clone(self).run_windows(by, (rpc, reason), short_windows));
        }
    }

    /// Returns whether the organization's failures have caused many entries today.
    fn is_noisy(&self, organization: &OrganizationId) -> bool {
        let usage = self.node.reader().cached().get::<AuditUsage>(organization);
        let usage = usage.ok().flatten().unwrap_or_default();
        usage.on_day_of(self.node.progress().log_time).failures >= DETAILED_BYTES_PER_DAY
    }

    /// Records the first failure, and then the failures of each window until one has none.
    async fn run_windows(self: Arc<Self>, by: Principal, first: Failure, short_windows: usize) {
        let mut lengths = std::iter::repeat_n(AGGREGATION_WINDOW, short_windows);
        let mut failures = vec![Aggregate {
            failure: first,
            repeats: 0,
            others: 0,
        }];
        while !failures.is_empty() {
            for failure in failures {
                propose(&self.node, &by, failure).await;
            }
            tokio::time::sleep(lengths.next().unwrap_or(LONG_AGGREGATION_WINDOW)).await;
            failures = self.end_window(&by);
        }
    }

    /// Returns the failures of the current window. A new window begins only if there were any.
    fn end_window(&self, by: &Principal) -> Vec<Aggregate> {
        let mut all_windows = self.windows.lock();
        let windows = all_windows.entry(by.organization.clone()).or_default();
        let failures = windows.remove(&by.name).unwrap_or_default().entries();
        if !failures.is_empty() {
            windows.insert(by.name.clone(), FailureCounts::default());
        } else if windows.is_empty() {
            all_windows.remove(&by.organization);
        }
        failures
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
    fn entries(self) -> Vec<Aggregate> {
        let mut entries = Vec::new();
        for (failure, times) in self.distinct {
            entries.push(Aggregate {
                failure,
                repeats: times.saturating_sub(1),
                others: 0,
            });
        }
        if let Some(last) = entries.last_mut() {
            last.others = self.others;
        }
        entries
    }
}

async fn propose(node: &Node, by: &Principal, aggregate: Aggregate) {
    let (rpc, reason) = aggregate.failure;
    let command = Command::RecordAuthFailure(RecordAuthFailure {
        by: by.clone(),
        rpc: rpc.to_owned(),
        reason,
        repeats: aggregate.repeats,
        others: aggregate.others,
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
        let entries = Vec::from_iter(
            counts
                .entries()
                .into_iter()
                .map(|entry| (entry.failure, entry.repeats, entry.others)),
        );
        assert_eq!(entries.len(), DISTINCT_MAX);
        assert_eq!(entries[0], (failure(0), 41, 0));
        assert_eq!(entries[1], (failure(1), 0, 0));
        assert_eq!(entries[DISTINCT_MAX - 1], (failure(9), 0, 5));
        assert_eq!(FailureCounts::default().entries(), []);
    }
}
