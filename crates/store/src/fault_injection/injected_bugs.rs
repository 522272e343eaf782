//! Deliberate bugs, which show that the simulation and the chaos tests can detect real ones. See
//! docs/internals/testing.md.
//!
//! Two scripts read the list of variants from this file. `scripts/test/simulate` searches for every
//! variant that has no trailing comment. `scripts/test/chaos` searches for the others. Their
//! comments give the scenario that must fail, and a regular expression that its failure message
//! must match.

use haltgate_state_machine::row::Row;

/// A deliberate bug. The environment variable `HALTGATE_BUG` enables one by name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// Log entries are acknowledged before they are synced.
    AnswerBeforeSync,
    /// Votes are acknowledged before they are synced.
    VoteNotSynced,
    /// Audit entries are not written atomically with the rows.
    AuditOutsideBatch,
    /// Installing a snapshot drops the used nonces.
    InstallLosesNonces,
    /// Installing a snapshot drops the tripped circuit breakers (latches) of agents and guards.
    InstallLosesLatches,
    /// Installing a snapshot drops the halts.
    InstallLosesHalts,
    /// A linearizable read does not wait until the read index has been applied.
    StaleRead,
    /// A call without a request ID is sent again to the next leader.
    DecidedTwice,
    /// An interrupted membership change stays in the joint configuration.
    JointStepLost,
    /// A state machine version is activated although a member does not support it.
    VersionGateOff,
    /// The size limit for log entries is ignored.
    BatchBoundOff,
    /// The state machine ignores the tripped circuit breakers (latches) of agents and guards.
    LatchDropped,
    /// A read uses the time of the last log entry instead of the cluster's current time.
    ReadAtOldTime,
    /// Certificate expiry is checked only during the TLS handshake.
    StreamNotRevalidated, // chaos expired-stream: an expired certificate
    /// RocksDB does not sync its writes.
    RocksNotSynced, // chaos power-loss: did not start|timed out after|exited unexpectedly|I[0-9]
}

impl Bug {
    /// Returns whether `HALTGATE_BUG` selects this bug.
    pub fn is_enabled(self) -> bool {
        std::env::var("HALTGATE_BUG") == Ok(format!("{self:?}"))
    }
}

/// Removes the latch from the row that holds the state of an agent or a guard, for
/// [`Bug::LatchDropped`]. Other rows are returned unchanged.
pub(crate) fn without_latch(mut row: Row) -> Row {
    if let Row::ScopeState(state) = &mut row {
        state.latch = None;
    }
    row
}
