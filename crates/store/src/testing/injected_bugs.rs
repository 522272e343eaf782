//! Bugs that a build with the feature `fault-injection` has on demand: a harness that misses them proves nothing
//! (docs/internals/testing.md). Every other build has none of their code.

use machine::row::Row;

use crate::keys::table;
use crate::kv::{DiskError, Durability, Keyspace, KvStore, Op};

/// `HALTGATE_BUG` names one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    AnswerBeforeSync,
    VoteNotSynced,
    AuditOutsideBatch,
    InstallLosesNonces,
    InstallLosesLatches,
    InstallLosesHalts,
    StaleRead,
    DecidedTwice,
    JointStepLost,
    VersionGateOff,
    BatchBoundOff,
    LatchDropped,
    ReadAtOldTime,
    // What only real processes show. `scripts/chaos` reads the scenario that has to fail, and words of its failure.
    StreamNotAskedAgain, // chaos expired-stream: an expired certificate
    RocksNotSynced,      // chaos power-loss: did not start|timed out after|exited unexpectedly|I[0-9]
}

impl Bug {
    #[inline]
    pub fn is_planted(self) -> bool {
        cfg!(feature = "fault-injection") && std::env::var("HALTGATE_BUG") == Ok(format!("{self:?}"))
    }
}

/// Of a state that was just installed, where such a bug is planted.
pub(crate) fn lose_a_table(disk: &dyn KvStore) -> Result<(), DiskError> {
    for (bug, table) in [
        (Bug::InstallLosesNonces, table::NONCES),
        (Bug::InstallLosesLatches, table::TALLY),
        (Bug::InstallLosesHalts, table::HALT),
    ] {
        if bug.is_planted() {
            let lost = Op::DeleteRange(Keyspace::Rows, vec![table], vec![table + 1]);
            disk.write(&[lost], Durability::Synced)?;
        }
    }
    Ok(())
}

/// A count of sessions that has forgotten what those latched that are gone.
pub(crate) fn without_latch(mut row: Row) -> Row {
    if let Row::ScopeState(tally) = &mut row {
        tally.latch = None;
    }
    row
}
