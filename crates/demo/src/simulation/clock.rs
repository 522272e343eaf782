//! The clock of the demo's node, which starts in the past and skips forward to the present.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use haltgate_decision::Timestamp;
use haltgate_server::{Clock, SystemClock};

/// A clock that lags behind the system clock by an amount that can only shrink. It therefore never
/// moves backward, and never shows a time in the future.
#[derive(Debug)]
pub struct DemoClock {
    system: SystemClock,
    lag_nanos: AtomicU64,
    is_live: AtomicBool,
}

impl DemoClock {
    /// Returns a clock that shows `start`, or the current time if that is earlier.
    pub fn starting_at(start: Timestamp) -> Self {
        let system = SystemClock::default();
        Self {
            lag_nanos: AtomicU64::new(system.now().since(start).nanos()),
            system,
            is_live: AtomicBool::new(false),
        }
    }

    /// Skips forward to `time`, unless it has passed.
    pub fn skip_to(&self, time: Timestamp) {
        let lag = self.system.now().since(time);
        self.lag_nanos.fetch_min(lag.nanos(), Ordering::Relaxed);
    }

    /// Skips forward to the present. From now on, [`Self::wait`] takes real time.
    pub fn go_live(&self) {
        self.lag_nanos.store(0, Ordering::Relaxed);
        self.is_live.store(true, Ordering::Relaxed);
    }

    /// Lets time pass. This returns immediately while the history is being created.
    pub async fn wait(&self, millis: u64) {
        match self.is_live.load(Ordering::Relaxed) {
            true => tokio::time::sleep(Duration::from_millis(millis)).await,
            false => self.skip_to(
                self.now()
                    .plus(haltgate_decision::DurationNs::from_millis(millis)),
            ),
        }
    }
}

impl Clock for DemoClock {
    fn now(&self) -> Timestamp {
        let lag = self.lag_nanos.load(Ordering::Relaxed);
        Timestamp::from_nanos(self.system.now().nanos().saturating_sub(lag))
    }
}

#[cfg(test)]
mod tests {
    use haltgate_decision::{DurationNs, Timestamp};
    use haltgate_server::{Clock as _, SystemClock};

    use super::DemoClock;

    #[test]
    fn demo_clock_moves_only_forward_and_stops_at_the_present() {
        let day = DurationNs::from_secs(86_400);
        let clock = DemoClock::starting_at(Timestamp::ZERO);
        assert!(clock.now() < Timestamp::ZERO.plus(day));
        clock.skip_to(Timestamp::ZERO.plus(day));
        clock.skip_to(Timestamp::ZERO);
        assert_eq!(clock.now().since(Timestamp::ZERO).secs() / 86_400, 1);
        let tomorrow = SystemClock::default().now().plus(day);
        clock.skip_to(tomorrow);
        assert!(tomorrow.since(clock.now()).secs() > 86_400 / 2);
    }
}
