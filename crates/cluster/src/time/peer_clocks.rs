//! Stores the latest clock sample from each peer and estimates the peers' current clocks from them.
//!
//! The leader needs these estimates to compute log time, the timestamp that it writes into each log
//! entry. It keeps log time close to the median of the voters' clocks, so that one faulty clock
//! cannot distort it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use haltgate_decision::Timestamp;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::raft_config::{RaftNode, target_voter_ids};
use crate::status::MemberStatus;
use crate::time::clock_and_entropy::{Clock, nanos};
use crate::time::log_time::{Median, Reading, Slew};

/// How long a sample remains valid. If one of three voters is briefly offline and the other two
/// clocks disagree, its last sample still shows which of them is correct. A clock that drifts by
/// 100 µs per second is off by only 60 ms after this time.
const SAMPLE_TTL: Duration = Duration::from_secs(600);

/// The local clock and the samples of the peers' clocks.
pub(crate) struct Clocks {
    local: Arc<dyn Clock>,
    /// The latest sample from each peer, by Raft ID.
    samples: Mutex<BTreeMap<u64, ClockSample>>,
    /// The state that slows log time down while it is ahead of the voters' clocks.
    slew: Mutex<Slew>,
}

/// The nodes whose clocks determine the median.
#[derive(Debug, Clone)]
pub(crate) struct Voters {
    /// This node's Raft ID. It is in `ids` only if this node is a voter.
    local: u64,
    ids: BTreeSet<u64>,
}

impl Voters {
    pub fn current(raft: &RaftNode) -> Self {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        Self {
            local: metrics.id,
            ids: target_voter_ids(&metrics),
        }
    }
}

/// A time that a peer reported, and the local times of the request and the response.
#[derive(Debug, Clone, Copy)]
struct ClockSample {
    reported: Timestamp,
    sent: Instant,
    received: Instant,
}

impl ClockSample {
    /// Extrapolates the peer's clock to `now` with the local monotonic clock.
    fn at(&self, now: Instant) -> Reading {
        let age = nanos(now.saturating_duration_since(self.received));
        let round_trip = nanos(self.received.saturating_duration_since(self.sent));
        let earliest = self.reported.plus(age);
        Reading {
            earliest,
            latest: earliest.plus(round_trip),
        }
    }
}

impl Clocks {
    pub fn new(local: Arc<dyn Clock>) -> Self {
        Self {
            local,
            samples: Mutex::default(),
            slew: Mutex::default(),
        }
    }

    /// Returns the local clock's time.
    pub fn local(&self) -> Timestamp {
        self.local.now()
    }

    /// Resynchronizes the local clock with the operating system's wall clock.
    pub fn resync(&self) {
        self.local.resync();
    }

    /// Resynchronizes the local clock if the machine was suspended.
    pub fn resync_after_suspend(&self) {
        self.local.resync_after_suspend();
    }

    /// Returns the log time for a new entry. `applied` is the last applied log time.
    ///
    /// Returns `None` until a majority of the voters has reported its clock.
    pub fn log_time(&self, voters: &Voters, applied: Timestamp) -> Option<Timestamp> {
        let local = self.local();
        let clock_time = self.median(voters, local)?.clamp_clock(local);
        Some(self.slew.lock().advance(clock_time, applied, Instant::now()))
    }

    /// Returns the median of the voters' clocks, given that the local clock shows `local`.
    pub fn median(&self, voters: &Voters, local: Timestamp) -> Option<Median> {
        let reading = |voter: &u64| match *voter == voters.local {
            true => Some(Reading::exact(local)),
            false => self.reading(*voter, SAMPLE_TTL),
        };
        let readings: Vec<Reading> = voters.ids.iter().filter_map(reading).collect();
        Median::new(voters.ids.len(), &readings)
    }

    /// Estimates a peer's clock. Returns `None` if there is no sample newer than `max_age`.
    pub fn reading(&self, raft_id: u64, max_age: Duration) -> Option<Reading> {
        let samples = self.samples.lock();
        let sample = samples.get(&raft_id)?;
        (sample.received.elapsed() <= max_age).then(|| sample.at(Instant::now()))
    }

    /// Stores the time that a peer reported in response to a request that was sent at `sent`.
    pub fn record(&self, raft_id: u64, reported: Timestamp, sent: Instant) {
        let sample = ClockSample {
            reported,
            sent,
            received: Instant::now(),
        };
        self.samples.lock().insert(raft_id, sample);
    }

    /// Discards the samples of nodes that are no longer members.
    pub fn retain_members(&self, members: &[MemberStatus]) {
        let mut samples = self.samples.lock();
        samples.retain(|raft_id, _| members.iter().any(|member| member.raft_id == *raft_id));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use haltgate_decision::{DurationNs, Timestamp};
    use tokio::time::Instant;

    use super::{ClockSample, Clocks, SAMPLE_TTL, Voters};
    use crate::time::clock_and_entropy::Clock;

    struct FrozenClock;

    impl Clock for FrozenClock {
        fn now(&self) -> Timestamp {
            Timestamp::from_nanos(10_000_000_000)
        }
    }

    fn voters(local: u64, ids: impl IntoIterator<Item = u64>) -> Voters {
        Voters {
            local,
            ids: ids.into_iter().collect(),
        }
    }

    #[test]
    fn log_time_requires_samples_from_a_majority() {
        let clocks = Clocks::new(Arc::new(FrozenClock));
        let has_time = |local, ids: &[u64]| {
            let voters = voters(local, ids.iter().copied());
            clocks.log_time(&voters, Timestamp::ZERO).is_some()
        };
        assert!(!has_time(1, &[]), "there is no cluster yet");
        assert!(has_time(1, &[1]), "a single voter needs only its own clock");
        assert!(!has_time(1, &[1, 2]) && !has_time(1, &[1, 2, 3]));
        clocks.record(2, FrozenClock.now(), Instant::now());
        assert!(has_time(1, &[1, 2]) && has_time(1, &[1, 2, 3]));
        assert!(!has_time(1, &[1, 2, 3, 4]) && !has_time(1, &[1, 3, 4]));
        assert!(
            !has_time(1, &[2, 3]),
            "a leader that is leaving does not count itself"
        );
        clocks.record(3, FrozenClock.now(), Instant::now());
        assert!(has_time(1, &[1, 2, 3, 4]) && has_time(1, &[2, 3]));
    }

    #[test]
    fn expired_sample_is_ignored() {
        let clocks = Clocks::new(Arc::new(FrozenClock));
        let Some(long_ago) = Instant::now().checked_sub(SAMPLE_TTL + Duration::from_secs(1)) else {
            return;
        };
        let sample = ClockSample {
            reported: FrozenClock.now(),
            sent: long_ago,
            received: long_ago,
        };
        clocks.samples.lock().insert(2, sample);
        assert_eq!(clocks.log_time(&voters(1, [1, 2]), Timestamp::ZERO), None);
    }

    #[test]
    fn reading_advances_and_keeps_round_trip_uncertainty() {
        let reported = Timestamp::from_nanos(1_000_000_000);
        let sent = Instant::now();
        let received = sent + Duration::from_millis(30);
        let sample = ClockSample {
            reported,
            sent,
            received,
        };
        let now = sample.at(received + Duration::from_secs(5));
        assert_eq!(now.earliest, reported.plus(DurationNs::from_secs(5)));
        assert_eq!(now.latest.since(now.earliest), DurationNs::from_millis(30));
    }
}
