//! Load shedding for unary PreExec calls and new sessions.
//!
//! If calls arrive faster than the cluster decides them, queueing only makes all of them late. The
//! shedder divides time into windows of `limits.overload_wait_ms`. By Little's law, a call waits
//! longer than one window if more calls are in flight than were decided in the previous window.
//! When that condition persists for several windows, the excess calls are rejected immediately. A
//! burst or a single slow fsync ends sooner and is absorbed by the queues.
//!
//! For example, if 500 calls were decided in the previous window, a call that finds 500 others in
//! flight exceeds the limit. It is still admitted, unless the limit was also exceeded in each of
//! the five preceding windows.
//!
//! A node that is short of CPU time has not even read most of the waiting calls. The tasks that wait
//! in the caller's scheduling queue therefore count toward the limit too.
//!
//! The leader serves organizations round-robin, so each organization has its own queue and is shed
//! independently.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use haltgate_decision::OrganizationId;
use parking_lot::Mutex;

/// The number of consecutive overloaded windows after which shedding starts.
const OVERLOADED_WINDOWS_MIN: u32 = 5;
/// The in-flight limit never drops below this value. On a three-node cluster, this many calls per
/// node fill one log entry. A lower limit would not reduce latency, because a smaller entry takes
/// just as long to write to disk.
const IN_FLIGHT_FLOOR: usize = 96;
/// The number of waiting tasks that count as one call. Serving a call and its report requires tasks
/// to be scheduled several times.
const TASKS_PER_CALL: usize = 4;

/// Tracks the unary calls that are waiting for a verdict on this node.
#[derive(Debug)]
pub struct LoadShedder {
    /// The target for the waiting time of a call. Zero disables shedding.
    window: Duration,
    /// The organizations that have calls in flight or were recently shed.
    queues: Mutex<HashMap<Option<OrganizationId>, Queue>>,
}

/// The load of one organization. It only counts the waiting calls and does not store them.
#[derive(Debug)]
struct Queue {
    in_flight: usize,
    /// The number of calls in flight for each identity that has any.
    by_identity: HashMap<Arc<str>, usize>,
    /// The in-flight limit, which is the number of calls decided in the previous window, but at
    /// least `IN_FLIGHT_FLOOR`.
    max: usize,
    /// The number of consecutive windows in which the limit was exceeded.
    overloaded_windows: u32,
    window_start: Instant,
    stats: WindowStats,
}

/// What has happened during the current window.
#[derive(Debug, Default)]
struct WindowStats {
    decided: usize,
    /// Whether any call was decided or abandoned.
    any_ended: bool,
    /// Whether a call arrived while the queue was at or above its in-flight limit.
    limit_exceeded: bool,
}

/// Counts one call as in flight until it is dropped.
#[derive(Debug)]
pub struct InFlightGuard<'o> {
    shedder: &'o LoadShedder,
    organization: Option<OrganizationId>,
    identity: Arc<str>,
    is_decided: bool,
}

impl LoadShedder {
    pub fn new(window: Duration) -> Self {
        let queues = Mutex::default();
        Self { window, queues }
    }

    /// Admits a call, or returns `None` if it must be shed. An identity is always admitted if it
    /// has fewer calls in flight than the average identity in its organization.
    pub fn enter(
        &self,
        organization: Option<&OrganizationId>,
        identity: Arc<str>,
        waiting_tasks: usize,
        now: Instant,
    ) -> Option<InFlightGuard<'_>> {
        let mut queues = self.queues.lock();
        let queue = queues
            .entry(organization.cloned())
            .or_insert_with(|| Queue::new(now));
        queue.advance(self.window, now);
        if queue.in_flight.max(waiting_tasks / TASKS_PER_CALL) >= queue.max {
            queue.stats.limit_exceeded = true;
            let identity_calls = queue
                .by_identity
                .get(&identity)
                .map_or(1, |identity_calls| identity_calls + 1);
            if queue.overloaded_windows >= OVERLOADED_WINDOWS_MIN
                && queue.in_flight > 0
                && identity_calls >= queue.in_flight / queue.by_identity.len().max(1)
            {
                return None;
            }
        }
        queue.in_flight += 1;
        *queue.by_identity.entry(Arc::clone(&identity)).or_default() += 1;
        Some(InFlightGuard {
            shedder: self,
            organization: organization.cloned(),
            identity,
            is_decided: false,
        })
    }
}

impl Queue {
    fn new(window_start: Instant) -> Self {
        Self {
            in_flight: 0,
            by_identity: HashMap::new(),
            max: IN_FLIGHT_FLOOR,
            overloaded_windows: 0,
            window_start,
            stats: WindowStats::default(),
        }
    }

    /// Starts the next window if the current one is over, and updates `overloaded_windows`.
    ///
    /// - The count increases if the limit was exceeded and some call ended.
    /// - It stays the same if the limit was exceeded but no call ended. That indicates a stall,
    ///   such as a slow fsync, rather than too many calls.
    /// - It is reset if the limit was not exceeded. It is also reset if the window began long ago.
    ///   Only a new call advances the window, so that means that calls have stopped arriving.
    fn advance(&mut self, window: Duration, now: Instant) {
        let elapsed = now.duration_since(self.window_start);
        if window.is_zero() || elapsed < window {
            return;
        }
        let finished = std::mem::take(&mut self.stats);
        if finished.limit_exceeded && elapsed < window.saturating_mul(OVERLOADED_WINDOWS_MIN) {
            self.overloaded_windows = self.overloaded_windows.saturating_add(finished.any_ended.into());
        } else {
            self.overloaded_windows = 0;
        }
        self.max = finished.decided.max(IN_FLIGHT_FLOOR);
        self.window_start = now;
    }
}

impl InFlightGuard<'_> {
    /// Ends the call and counts it as decided. A call whose guard is simply dropped, for example
    /// after a timeout, does not count toward the limit of the next window.
    pub fn mark_decided(mut self) {
        self.is_decided = true;
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        let mut queues = self.shedder.queues.lock();
        let Some(queue) = queues.get_mut(&self.organization) else {
            return;
        };
        queue.in_flight -= 1;
        queue.stats.any_ended = true;
        queue.stats.decided += usize::from(self.is_decided);
        match queue.by_identity.get_mut(&self.identity) {
            Some(calls) if *calls > 1 => *calls -= 1,
            _ => drop(queue.by_identity.remove(&self.identity)),
        }
        // Keep the state of an overloaded queue even if it is empty, because one log entry can
        // decide all admitted calls at once.
        if queue.in_flight == 0 && queue.overloaded_windows < OVERLOADED_WINDOWS_MIN {
            queues.remove(&self.organization);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::time::{Duration, Instant};

    use haltgate_decision::OrganizationId;

    use super::LoadShedder;

    /// Ten seconds of simulated load from one organization. Times are in milliseconds.
    struct Load {
        window: u64,
        identities: u64,
        timeout: u64,
        /// The number of calls that arrive in a given millisecond.
        arrivals: fn(u64) -> usize,
        /// The number of calls that the cluster can decide in a given millisecond.
        decided: fn(u64) -> usize,
    }

    const FLOOD: Load = Load {
        window: 100,
        identities: 1,
        timeout: 2_000,
        arrivals: |_| 20,
        decided: |_| 2,
    };

    /// Returns the time of the last rejection, and the number of verdicts and the longest wait in
    /// the final second.
    fn run(load: &Load) -> (Option<u64>, usize, u64) {
        let (start, shedder) = (
            Instant::now(),
            LoadShedder::new(Duration::from_millis(load.window)),
        );
        let [acme, globex] = ["acme", "globex"].map(|name| OrganizationId::parse(name).ok());
        let (mut queue, mut rejected, mut waits) = (VecDeque::new(), None, Vec::new());
        let mut identities = (0..load.identities).cycle();
        for ms in 0..10_000 {
            let now = start + Duration::from_millis(ms);
            // Other limits keep the queue from growing beyond 1,024 calls.
            for identity in identities
                .by_ref()
                .take((load.arrivals)(ms).min(1_024 - queue.len()))
            {
                match shedder.enter(acme.as_ref(), identity.to_string().into(), 0, now) {
                    Some(waiting) => queue.push_back((ms, waiting)),
                    None => rejected = Some(ms),
                }
            }
            shedder
                .enter(globex.as_ref(), "tenant".into(), 0, now)
                .unwrap()
                .mark_decided();
            if load.identities == 1 && rejected == Some(ms) {
                assert!(shedder.enter(acme.as_ref(), "neighbor".into(), 0, now).is_some());
            }
            queue.retain(|(arrived, _)| ms - arrived < load.timeout);
            for (arrived, waiting) in queue.drain(..(load.decided)(ms).min(queue.len())) {
                waiting.mark_decided();
                waits.extend((ms >= 9_000).then_some(ms - arrived));
            }
        }
        (rejected, waits.len(), waits.into_iter().max().unwrap_or(0))
    }

    #[test]
    fn tenfold_overload_keeps_throughput_and_latency() {
        for (identities, timeout) in [(1, 2_000), (30, 2_000), (5_000, 2_000), (1, 80)] {
            let (rejected, decided, longest) = run(&Load {
                identities,
                timeout,
                ..FLOOD
            });
            assert!(
                rejected > Some(9_900) && decided == 2_000 && longest <= 120,
                "{identities}, {timeout}: {rejected:?}, {decided}, {longest}"
            );
        }
        let (rejected, _, longest) = run(&Load { window: 0, ..FLOOD });
        assert!(
            rejected.is_none() && longest > 500,
            "shedding is disabled: {longest}"
        );
    }

    #[test]
    fn lasting_backlog_of_tasks_is_shed_although_few_calls_are_in_flight() {
        let (start, window) = (Instant::now(), Duration::from_millis(100));
        let shedder = LoadShedder::new(window);
        let enter =
            |tasks, windows: u32| shedder.enter(None, "fleet".into(), tasks, start + window * windows);
        let _slow_call = enter(0, 0);
        for windows in 0..5 {
            enter(1_000, windows).unwrap().mark_decided();
        }
        assert!(enter(1_000, 5).is_none());
        assert!(enter(100, 5).is_some());
    }

    #[test]
    fn transient_overload_is_not_shed() {
        let bursts = |ms| {
            if ms % 2_000 == 0 {
                500
            } else {
                usize::from(ms % 10 == 0)
            }
        };
        let election = |ms| if (2_000..3_200).contains(&ms) { 0 } else { 6 };
        let slow_disk = |ms| if ms % 150 == 149 { 256 } else { 0 };
        let rows = [
            (
                "bursts",
                Load {
                    arrivals: bursts,
                    ..FLOOD
                },
            ),
            (
                "an election",
                Load {
                    arrivals: |_| 1,
                    decided: election,
                    ..FLOOD
                },
            ),
            (
                "bursts on a slow disk",
                Load {
                    arrivals: bursts,
                    decided: slow_disk,
                    ..FLOOD
                },
            ),
        ];
        for (name, load) in rows {
            assert_eq!(run(&load).0, None, "{name}");
        }
        let arrivals = |ms| match ms {
            0..3_000 => 20,
            4_000 => 1_000,
            _ => 0,
        };
        assert_eq!(
            run(&Load { arrivals, ..FLOOD }).0,
            Some(2_999),
            "a burst after a flood"
        );
    }
}
