//! The openraft types and the configuration that is derived from [`Options`].
//!
//! Haltgate needs openraft 0.10 for leadership transfer, an injectable runtime and pipelined log
//! writes. With 64 proposers, a prerelease committed 12,574 entries per second, and 0.9.25
//! committed 1,023. Tests check that Haltgate avoids four reported problems: a purge of unapplied
//! entries, the crash of a lagging former leader with a pending write, stale lease reads during a
//! leadership transfer, and a snapshot from an earlier cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use haltgate_store::{Raft, StateMachine};
use openraft::SnapshotPolicy;

use crate::error::StartError;

pub(crate) type RaftNode = openraft::Raft<Raft, StateMachine>;
pub(crate) type Metrics = openraft::RaftMetrics<Raft>;

/// Returns the Raft IDs of the voters. During joint consensus, these are the new voters only.
///
/// Every quorum includes a majority of this set. During joint consensus, such a majority is not
/// enough, because a quorum also needs a majority of the old voters.
pub(crate) fn target_voter_ids(metrics: &Metrics) -> BTreeSet<u64> {
    let configs = metrics.membership_config.membership().get_joint_config();
    configs.last().cloned().unwrap_or_default()
}

/// Raft timings and log limits. The server's configuration explains the default values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// The interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// The minimum time without contact from the leader after which a follower starts an election.
    pub election_min: Duration,
    /// The maximum time without contact from the leader after which a follower starts an election.
    pub election_max: Duration,
    /// The number of applied entries after which a snapshot is built.
    pub snapshot_every: u64,
    /// The number of entries that stay in the log after a snapshot covers them. The purge point
    /// must be far behind the applied index (openraft issue 2116), and a follower that lags by less
    /// than this can catch up without a snapshot.
    pub retained_entries: u64,
    /// The log size in bytes beyond which entries are purged, regardless of their number.
    pub log_bytes: u64,
    /// The age beyond which entries are purged, regardless of their number.
    pub log_age: Duration,
    /// The maximum encoded size of the commands in one log entry. An entry with a single command
    /// may be larger.
    pub entry_bytes: usize,
    /// The maximum encoded size of one command. A larger command is rejected before it is proposed.
    pub command_bytes: usize,
    /// The newest state machine version that this node advertises. Simulations override it to model
    /// different binaries.
    pub machine_version: u32,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(150),
            election_min: Duration::from_millis(1_000),
            election_max: Duration::from_millis(1_200),
            snapshot_every: 100_000,
            retained_entries: 100_000,
            log_bytes: 1 << 30,
            log_age: Duration::from_hours(24),
            entry_bytes: 256 << 10,
            command_bytes: 1 << 20,
            machine_version: haltgate_state_machine::VERSION,
        }
    }
}

impl Options {
    /// Returns openraft's minimum and maximum election timeouts.
    ///
    /// Before it starts an election, an openraft follower first waits for the leader lease, which
    /// equals the maximum timeout. It then waits for a random time between the minimum and the
    /// maximum timeout. The total must be between `election_min` and `election_max`, which gives:
    ///
    /// - maximum timeout = `election_max / 2`
    /// - minimum timeout = `election_min` - maximum timeout
    fn timeouts(&self) -> (Duration, Duration) {
        let longest = self.election_max / 2;
        (self.election_min.saturating_sub(longest), longest)
    }

    pub(crate) fn raft_config(&self) -> Result<openraft::Config, StartError> {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let (shortest, longest) = self.timeouts();
        let config = openraft::Config {
            cluster_name: "haltgate".to_owned(),
            heartbeat_interval: millis(self.heartbeat),
            election_timeout_min: millis(shortest),
            election_timeout_max: millis(longest),
            // These limit the entries in one write to the local log and in one replication message.
            max_append_entries: Some(4_096),
            max_payload_entries: 512,
            // `snapshot_scheduler` builds the snapshots. openraft only purges the log behind them.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: self.retained_entries,
            // This is ten minutes, in milliseconds.
            install_snapshot_timeout: 600_000,
            enable_pre_vote: Some(true),
            // Tolerate a follower whose log has become shorter. `store` detects a lost log at
            // startup, but not a data directory that was rolled back as a whole. Without this
            // setting, such a follower would crash the leader, and then each new leader in turn.
            allow_log_reversion: Some(true),
            // A restarted leader must win a new election. The state is written to disk later than
            // the log, so a leader that simply resumed its role could serve a state that lacks
            // acknowledged writes.
            enable_leader_restore: Some(false),
            ..openraft::Config::default()
        };
        config
            .validate()
            .map_err(|error| StartError::Options(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::Options;

    /// A follower waits for the lease plus a timeout, and that sum must match the configured range.
    #[test]
    fn lease_plus_timeout_matches_configured_range() {
        for (min, max) in [(1_000, 1_200), (1_000, 1_500), (500, 600), (400, 500)] {
            let options = Options {
                heartbeat: Duration::from_millis(100),
                election_min: Duration::from_millis(min),
                election_max: Duration::from_millis(max),
                ..Options::default()
            };
            let config = options.raft_config().unwrap();
            let lease = config.election_timeout_max;
            assert_eq!(lease + config.election_timeout_min, min, "{min} to {max}");
            assert_eq!(lease + config.election_timeout_max, max, "{min} to {max}");
        }
    }
}
