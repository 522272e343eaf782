//! Load shedding. Where more calls come than the cluster decides, a queue only makes all of them late. By Little's law they wait
//! longer than a span where more are under way than were decided in the last one. Once that has lasted, what is beyond is refused
//! at the door. A burst or one slow fsync is over before, and waits in the queues.
//!
//! The leader serves organizations in turn, so each has a queue, and is overloaded, by itself.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use decision::OrganizationId;

/// Spans that a queue stands before anybody is refused.
const STANDING_SPANS: u32 = 5;
/// So many may always wait: at each of three nodes they fill a log entry, and a smaller one is synced no sooner.
const UNSHED_CALLS: usize = 96;

type Queues = HashMap<Option<OrganizationId>, Queue>;

/// The single calls that wait for their verdicts at this node.
#[derive(Debug)]
pub struct LoadShedder {
    /// What a call may wait; zero: nobody is refused.
    span: Duration,
    /// Of those who have calls under way, or whose last ones were shed.
    queues: Mutex<Queues>,
}

#[derive(Debug)]
struct Queue {
    under_way: usize,
    by_identity: HashMap<Arc<str>, usize>,
    /// As many as the span before decided.
    max: usize,
    /// For how many spans it has been too long.
    stood: u32,
    began: Instant,
    span: WindowStats,
}

#[derive(Debug, Default)]
struct WindowStats {
    decided: usize,
    /// Decided, or given up.
    any_ended: bool,
    any_beyond: bool,
}

/// One call under way, until this is dropped.
#[derive(Debug)]
pub struct InFlightGuard<'o> {
    overload: &'o LoadShedder,
    organization: Option<OrganizationId>,
    identity: Arc<str>,
    is_decided: bool,
}

impl LoadShedder {
    pub fn new(span: Duration) -> Self {
        let queues = Mutex::default();
        Self { span, queues }
    }

    /// None for a call that is one too many. Who has fewer under way than its organization's others is let in.
    pub fn enter(
        &self,
        organization: Option<&OrganizationId>,
        identity: Arc<str>,
        now: Instant,
    ) -> Option<InFlightGuard<'_>> {
        let mut queues = self.lock();
        let queue = queues
            .entry(organization.cloned())
            .or_insert_with(|| Queue::at(now));
        queue.move_on(self.span, now);
        if queue.under_way >= queue.max {
            queue.span.any_beyond = true;
            let own = queue.by_identity.get(&identity).map_or(1, |own| own + 1);
            if queue.stood >= STANDING_SPANS && own >= queue.under_way / queue.by_identity.len().max(1) {
                return None;
            }
        }
        queue.under_way += 1;
        *queue.by_identity.entry(Arc::clone(&identity)).or_default() += 1;
        Some(InFlightGuard {
            overload: self,
            organization: organization.cloned(),
            identity,
            is_decided: false,
        })
    }

    fn lock(&self) -> MutexGuard<'_, Queues> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Queue {
    fn at(began: Instant) -> Self {
        Self {
            under_way: 0,
            by_identity: HashMap::new(),
            max: UNSHED_CALLS,
            stood: 0,
            began,
            span: WindowStats::default(),
        }
    }

    /// Begins the next span where this one is over. One in which no call ended does not count.
    fn move_on(&mut self, span: Duration, now: Instant) {
        let lasted = now.duration_since(self.began);
        if span.is_zero() || lasted < span {
            return;
        }
        let over = std::mem::take(&mut self.span);
        self.stood = match over.any_beyond && lasted < span.saturating_mul(STANDING_SPANS) {
            true => self.stood.saturating_add(u32::from(over.any_ended)),
            false => 0,
        };
        self.max = over.decided.max(UNSHED_CALLS);
        self.began = now;
    }
}

impl InFlightGuard<'_> {
    pub fn mark_decided(mut self) {
        self.is_decided = true;
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        let mut queues = self.overload.lock();
        let Some(queue) = queues.get_mut(&self.organization) else {
            return;
        };
        queue.under_way -= 1;
        queue.span.any_ended = true;
        queue.span.decided += usize::from(self.is_decided);
        match queue.by_identity.get_mut(&self.identity) {
            Some(own) if *own > 1 => *own -= 1,
            _ => drop(queue.by_identity.remove(&self.identity)),
        }
        // One entry may answer all that a flood was let in with.
        if queue.under_way == 0 && queue.stood < STANDING_SPANS {
            queues.remove(&self.organization);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::time::{Duration, Instant};

    use decision::OrganizationId;

    use super::LoadShedder;

    /// Ten seconds of one organization, in milliseconds.
    struct Load {
        span: u64,
        identities: u64,
        gives_up_after: u64,
        come: fn(u64) -> usize,
        decided: fn(u64) -> usize,
    }

    const FLOOD: Load = Load {
        span: 100,
        identities: 1,
        gives_up_after: 2_000,
        come: |_| 20,
        decided: |_| 2,
    };

    /// Gives when the last call was refused and, of the last second, the verdicts and the longest wait.
    fn run(load: &Load) -> (Option<u64>, usize, u64) {
        let (start, overload) = (Instant::now(), LoadShedder::new(Duration::from_millis(load.span)));
        let [acme, globex] = ["acme", "globex"].map(|name| OrganizationId::parse(name).ok());
        let (mut queue, mut refused, mut waits) = (VecDeque::new(), None, Vec::new());
        let mut identities = (0..load.identities).cycle();
        for ms in 0..10_000 {
            let now = start + Duration::from_millis(ms);
            // Other bounds hold beyond a thousand.
            for identity in identities.by_ref().take((load.come)(ms).min(1_024 - queue.len())) {
                match overload.enter(acme.as_ref(), identity.to_string().into(), now) {
                    Some(waiting) => queue.push_back((ms, waiting)),
                    None => refused = Some(ms),
                }
            }
            overload
                .enter(globex.as_ref(), "tenant".into(), now)
                .unwrap()
                .mark_decided();
            if load.identities == 1 && refused == Some(ms) {
                assert!(overload.enter(acme.as_ref(), "neighbour".into(), now).is_some());
            }
            queue.retain(|(asked, _)| ms - asked < load.gives_up_after);
            for (asked, waiting) in queue.drain(..(load.decided)(ms).min(queue.len())) {
                waiting.mark_decided();
                waits.extend((ms >= 9_000).then_some(ms - asked));
            }
        }
        (refused, waits.len(), waits.into_iter().max().unwrap_or(0))
    }

    #[test]
    fn of_ten_times_too_many_as_many_are_decided_and_in_time() {
        for (identities, gives_up_after) in [(1, 2_000), (30, 2_000), (5_000, 2_000), (1, 80)] {
            let (refused, decided, longest) = run(&Load {
                identities,
                gives_up_after,
                ..FLOOD
            });
            assert!(
                refused > Some(9_900) && decided == 2_000 && longest <= 120,
                "{identities}, {gives_up_after}: {refused:?}, {decided}, {longest}"
            );
        }
        let (refused, _, longest) = run(&Load { span: 0, ..FLOOD });
        assert!(refused.is_none() && longest > 500, "switched off: {longest}");
    }

    #[test]
    fn what_passes_by_itself_has_nobody_refused() {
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
                    come: bursts,
                    ..FLOOD
                },
            ),
            (
                "an election",
                Load {
                    come: |_| 1,
                    decided: election,
                    ..FLOOD
                },
            ),
            (
                "bursts on a slow disk",
                Load {
                    come: bursts,
                    decided: slow_disk,
                    ..FLOOD
                },
            ),
        ];
        for (name, load) in rows {
            assert_eq!(run(&load).0, None, "{name}");
        }
        let come = |ms| match ms {
            0..3_000 => 20,
            4_000 => 1_000,
            _ => 0,
        };
        assert_eq!(
            run(&Load { come, ..FLOOD }).0,
            Some(2_999),
            "a burst after a flood"
        );
    }
}
