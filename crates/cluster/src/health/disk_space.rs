//! Rejects writes before a disk fills up.
//!
//! Each node measures its own disk and derives a pressure level from the free space. The level
//! determines which writes the node accepts: all writes (`Normal`), all except agent calls
//! (`RefuseCalls`), or only admin commands (`AdminOnly`). Nodes report their levels to each other
//! in the `Hello` status RPC.
//!
//! A write is admitted if both this node and a majority of the voters have space for it. One full
//! node therefore does not stop the others, and the disks that a quorum needs never fill up. A
//! leader with less space than the majority transfers leadership (see `monitor`).
//!
//! Shortly before all calls are rejected, the free space also limits how much one organization may
//! have written recently. This *allowance* shrinks with the free space, so the heaviest
//! organization is refused first.
//!
//! Writes must stop early, because a failed write is fatal to a Raft node and a follower cannot
//! reject its leader's entries.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use haltgate_protocol::proto::haltgate::peer::v1 as peer;
use haltgate_store::{DiskMonitor, DiskPressure, DiskSpace};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::replica::Replica;

/// How often the local disk is measured. At full load, a few megabytes are written in this time.
const DISK_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a peer's report stays valid. Peers are polled once per second.
const REPORT_TTL: Duration = Duration::from_secs(4);
/// The smallest allowance, which lets the users of an organization work even on a full disk.
const ALLOWANCE_MIN_BYTES: u64 = 1 << 20;

/// The kinds of writes, in the order in which they are rejected as a disk fills up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteClass {
    /// A call from an agent.
    Call,
    /// The cluster's background work, which can be postponed until there is space, and the final
    /// reports of calls that were already allowed.
    Maintenance,
    /// An admin command, which is never rejected for lack of space.
    Admin,
}

impl WriteClass {
    fn is_allowed_at(self, pressure: DiskPressure) -> bool {
        match pressure {
            DiskPressure::Normal => true,
            DiskPressure::RefuseCalls => self != Self::Call,
            DiskPressure::AdminOnly => self == Self::Admin,
        }
    }
}

/// The reason why a write is rejected for lack of disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DiskSpaceError {
    /// This node's disk is too full.
    #[error(
        "disk space is low: {} MiB free of {} MiB, but the node needs at least {} MiB free to accept agent calls; free up space",
        .0.free_bytes >> 20, .0.total_bytes >> 20, .0.min_free_bytes >> 20
    )]
    Local(DiskSpace),
    /// This node keeps its data in memory, and has reached its limit.
    #[error("the node has reached its limit for data in memory; use a data directory")]
    Memory,
    /// No majority of the voters has enough space.
    #[error(
        "disk space is low on so many nodes that the others cannot form a quorum; free up space on the affected nodes"
    )]
    Quorum,
}

/// Admits or rejects writes according to the free disk space on this node and its peers.
pub(crate) struct DiskAdmission {
    replica: Arc<Replica>,
    pub local: DiskMonitor,
    /// The latest report of each peer, by Raft ID.
    reports: Mutex<BTreeMap<u64, Report>>,
    /// The latest result of [`quorum_pressure`].
    quorum: Mutex<Option<DiskPressure>>,
    /// The allowance that a majority of the voters has space for, or `u64::MAX` if there is none.
    quorum_allowance: AtomicU64,
}

/// The state of a node's disk.
#[derive(Clone, Copy)]
struct Report {
    pressure: DiskPressure,
    allowance: Option<u64>,
    received: Instant,
}

impl DiskAdmission {
    pub fn new(replica: &Arc<Replica>, local: DiskMonitor) -> Arc<Self> {
        Arc::new(Self {
            replica: replica.clone(),
            local,
            reports: Mutex::default(),
            quorum: Mutex::default(),
            quorum_allowance: AtomicU64::new(u64::MAX),
        })
    }

    /// Measures the local disk and updates the quorum's pressure level until the node stops.
    /// Returns immediately in a simulation, which has no disk.
    pub async fn run(self: Arc<Self>) {
        while self.replica.is_running() && self.local.is_bounded() {
            let local = self.local.clone();
            local.refresh();
            // The reserve file sets disk space aside for emergencies. Writing it can be slow, so it
            // runs on a blocking thread. A failure is ignored, because it only means that less
            // space is set aside.
            let _done = tokio::task::spawn_blocking(move || local.create_reserve()).await;
            let status = self.replica.status();
            let levels: Vec<_> = status
                .voters()
                .map(|voter| self.pressure_of(voter.raft_id))
                .collect();
            *self.quorum.lock() = quorum_pressure(&levels);
            let allowances = Vec::from_iter(status.voters().map(|voter| {
                let report = self.report_of(voter.raft_id)?;
                Some(Reverse(report.allowance.unwrap_or(u64::MAX)))
            }));
            let Reverse(of_quorum) = quorum_pressure(&allowances).unwrap_or(Reverse(u64::MAX));
            self.quorum_allowance.store(of_quorum, Ordering::Relaxed);
            tokio::time::sleep(DISK_POLL_INTERVAL).await;
        }
    }

    /// Rejects a write if this node or the quorum has too little space for it.
    pub fn check(&self, class: WriteClass) -> Result<(), DiskSpaceError> {
        let space = self.local.space();
        if !class.is_allowed_at(space.disk_pressure) {
            return Err(match self.local.is_memory() {
                true => DiskSpaceError::Memory,
                false => DiskSpaceError::Local(space),
            });
        }
        match *self.quorum.lock() {
            Some(pressure) if !class.is_allowed_at(pressure) => Err(DiskSpaceError::Quorum),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the local disk's pressure level.
    pub fn pressure(&self) -> DiskPressure {
        self.local.space().disk_pressure
    }

    /// Returns a node's pressure level, or `None` if its last report has expired.
    pub fn pressure_of(&self, raft_id: u64) -> Option<DiskPressure> {
        self.report_of(raft_id).map(|report| report.pressure)
    }

    fn report_of(&self, raft_id: u64) -> Option<Report> {
        if raft_id == self.replica.raft_id() {
            return Some(Report {
                pressure: self.pressure(),
                allowance: self.local_allowance(),
                received: Instant::now(),
            });
        }
        let report = *self.reports.lock().get(&raft_id)?;
        (report.received.elapsed() < REPORT_TTL).then_some(report)
    }

    /// Stores the pressure level and the allowance that a peer has reported.
    pub fn record_report(&self, raft_id: u64, pressure: DiskPressure, allowance: Option<u64>) {
        let (mut reports, received) = (self.reports.lock(), Instant::now());
        reports.retain(|_, report| report.received.elapsed() < REPORT_TTL);
        reports.insert(
            raft_id,
            Report {
                pressure,
                allowance,
                received,
            },
        );
    }

    /// Returns the allowance that both this node and a majority of the voters have space for.
    pub fn allowance(&self) -> Option<u64> {
        let of_quorum = self.quorum_allowance.load(Ordering::Relaxed);
        Some(self.local_allowance().unwrap_or(u64::MAX).min(of_quorum)).filter(|bytes| *bytes < u64::MAX)
    }

    /// Returns whether the quorum's allowance is more than twice this node's.
    pub fn is_pressure_local(&self) -> bool {
        let of_quorum = self.quorum_allowance.load(Ordering::Relaxed);
        self.local_allowance().is_some_and(|local| local < of_quorum / 2)
    }

    /// Returns the allowance of the local disk. A node in memory has one tenant and no allowance.
    pub fn local_allowance(&self) -> Option<u64> {
        let space = self.local.space();
        allowance(space.free_bytes, space.min_free_bytes).filter(|_| !self.local.is_memory())
    }

    /// Returns whether a quorum could accept writes that this node cannot, in which case this node
    /// should not be the leader.
    pub fn has_less_space_than_quorum(&self) -> bool {
        let quorum = *self.quorum.lock();
        quorum.is_some_and(|quorum| quorum < self.pressure())
    }

    /// Returns whether this node should reject replicated entries, because its disk is almost full
    /// and a quorum can commit without it. During joint consensus, the old voters may need this
    /// node even if the new voters do not.
    pub fn should_reject_entries(&self) -> bool {
        self.pressure() == DiskPressure::AdminOnly
            && *self.quorum.lock() == Some(DiskPressure::Normal)
            && !self.replica.status().membership_changing
    }
}

/// Returns the allowance of a disk, or `None` if at least 1.5 times the minimum is free.
///
/// The allowance falls continuously from infinity, so no two organizations of different weight are
/// refused at the same time. Near the minimum, it approaches the space that is left above it.
fn allowance(free: u64, min_free: u64) -> Option<u64> {
    let (range, left) = (
        u128::from(min_free / 2),
        u128::from(free.saturating_sub(min_free)),
    );
    let bytes = left.saturating_mul(range).checked_div(range.checked_sub(left)?)?;
    Some(u64::try_from(bytes).ok()?.max(ALLOWANCE_MIN_BYTES))
}

/// Converts a pressure level to its value in the peer protocol.
pub(crate) fn to_wire(pressure: DiskPressure) -> peer::DiskPressure {
    match pressure {
        DiskPressure::Normal => peer::DiskPressure::Unspecified,
        DiskPressure::RefuseCalls => peer::DiskPressure::NoCalls,
        DiskPressure::AdminOnly => peer::DiskPressure::AdminOnly,
    }
}

/// Converts a pressure level from the peer protocol. An unspecified level means no pressure.
pub(crate) fn from_wire(pressure: peer::DiskPressure) -> DiskPressure {
    match pressure {
        peer::DiskPressure::Unspecified => DiskPressure::Normal,
        peer::DiskPressure::NoCalls => DiskPressure::RefuseCalls,
        peer::DiskPressure::AdminOnly => DiskPressure::AdminOnly,
    }
}

/// Returns the lowest pressure level that a majority of the voters is at or below.
///
/// `levels` has one element per voter, which is `None` if the voter has not reported its level.
/// Returns `None` if no majority has reported, which is a connectivity problem and not a disk
/// problem.
fn quorum_pressure<L: Copy + Ord>(levels: &[Option<L>]) -> Option<L> {
    let mut reported: Vec<L> = levels.iter().copied().flatten().collect();
    reported.sort();
    reported.get(levels.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use haltgate_store::DiskPressure::{self, AdminOnly, Normal, RefuseCalls};

    use super::{allowance, quorum_pressure};

    #[test]
    fn allowance_exists_only_under_pressure_and_shrinks_with_the_free_space() {
        let mib = |free: u64| allowance(free << 20, 2_048 << 20).map(|bytes| bytes >> 20);
        assert_eq!([9_000, 3_072].map(mib), [None; 2]);
        assert_eq!(
            [2_944, 2_560, 2_176, 2_048, 0].map(mib),
            [7_168, 1_024, 146, 1, 1].map(Some)
        );
        assert_eq!(allowance(0, 0), None, "a simulated disk has no size");
    }

    #[test]
    fn quorum_pressure_ignores_a_full_minority() {
        type Levels<'a> = &'a [Option<DiskPressure>];
        let rows: &[(Levels<'_>, Option<DiskPressure>)] = &[
            (&[Some(Normal)], Some(Normal)),
            (&[Some(AdminOnly), Some(Normal), Some(Normal)], Some(Normal)),
            (
                &[Some(AdminOnly), Some(Normal), Some(RefuseCalls)],
                Some(RefuseCalls),
            ),
            (&[Some(AdminOnly), Some(Normal), None], Some(AdminOnly)),
            (&[Some(Normal), Some(Normal), None], Some(Normal)),
            (&[Some(Normal), None, None], None),
            (&[Some(RefuseCalls), Some(Normal)], Some(RefuseCalls)),
            (&[], None),
        ];
        for (levels, expected) in rows {
            assert_eq!(quorum_pressure(levels), *expected, "{levels:?}");
        }
    }
}
