//! Rate limits identical log lines, such as those of a retry loop.

use std::collections::HashMap;
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use crate::metrics::{REPEATED, count_dropped};

const REPEAT_WINDOW: Duration = Duration::from_secs(60);
/// The number of times that an identical line is written in one window. A few copies show that the
/// line repeats, and at what rate.
const COPIES_MAX: u32 = 3;
/// The maximum number of distinct lines in one window, which bounds memory use. Reaching it starts
/// a new window.
const DISTINCT_LINES_MAX: usize = 4_096;

/// Drops an event if the same statement has recently logged the same values too often. Debug and
/// trace events are exempt, because a user who enables them needs the complete sequence.
#[derive(Default)]
pub struct RepeatLimit(Mutex<Window>);

#[derive(Default)]
struct Window {
    start: Option<Instant>,
    /// The number of occurrences of each line, keyed by its hash.
    counts: HashMap<u64, u32>,
}

impl<S: Subscriber> Layer<S> for RepeatLimit {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        if [Level::DEBUG, Level::TRACE].contains(event.metadata().level()) {
            return true;
        }
        let mut hasher = DefaultHasher::new();
        event.metadata().callsite().hash(&mut hasher);
        event.record(&mut |field: &Field, value: &dyn Debug| format!("{field}={value:?}").hash(&mut hasher));
        let is_admitted = self.0.lock().admit(hasher.finish(), Instant::now());
        if !is_admitted {
            count_dropped(REPEATED);
        }
        is_admitted
    }
}

impl Window {
    /// Counts a line and returns whether it should be written.
    fn admit(&mut self, line: u64, now: Instant) -> bool {
        let has_ended = self
            .start
            .is_none_or(|start| now.duration_since(start) >= REPEAT_WINDOW);
        if has_ended || self.counts.len() >= DISTINCT_LINES_MAX {
            self.start = Some(now);
            self.counts.clear();
        }
        let count = self.counts.entry(line).or_default();
        *count = count.saturating_add(1);
        *count <= COPIES_MAX
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Instant;

    use tracing_subscriber::layer::SubscriberExt as _;

    use super::{DISTINCT_LINES_MAX, REPEAT_WINDOW, RepeatLimit, Window};

    #[test]
    fn only_identical_lines_are_rate_limited() {
        let (reader, writer) = std::io::pipe().unwrap();
        let subscriber = tracing_subscriber::registry()
            .with(RepeatLimit::default())
            .with(tracing_subscriber::fmt::layer().with_writer(Arc::new(writer)));
        tracing::subscriber::with_default(subscriber, || {
            for number in 0..10 {
                tracing::info!(peer = number % 2, "cannot join");
                tracing::warn!(number, "lost a report");
                tracing::debug!("polling");
            }
        });
        let log = std::io::read_to_string(reader).unwrap();
        let counts = ["cannot join", "lost a report", "polling"].map(|text| log.matches(text).count());
        assert_eq!(counts, [6, 10, 10], "{log}");
    }

    #[test]
    fn repeated_line_is_written_again_in_the_next_window() {
        let (mut window, start) = (Window::default(), Instant::now());
        for now in [start, start + REPEAT_WINDOW] {
            assert_eq!((0..100).filter(|_| window.admit(1, now)).count(), 3);
        }
        assert!((2..10_000).all(|line| window.admit(line, start + REPEAT_WINDOW)));
        assert!(window.counts.len() <= DISTINCT_LINES_MAX);
    }
}
