//! Prints the report of a run. For each fault, it shows how many events each invariant check
//! examined while the fault was active, and the latencies that the agents observed.
//!
//! If no verdict arrives before the client library's deadline, the library denies the call locally.

use std::fmt::Write as _;
use std::ops::Range;
use std::time::{Duration, Instant};

use super::InjectedFault;
use super::clients::ClientHistory;
use super::invariants::EventTimes;
use crate::background_load::percentiles;
use crate::faults::{FAULTS, Fault};

/// The maximum median outage for the faults that disable one of three nodes. The limit is two
/// election timeouts if the fault requires an election, and one otherwise. Typical outages are a
/// tenth of the limit, and the margin allows for a busy machine.
const MEDIAN_OUTAGE_MAX: [(&str, Duration); 4] = [
    ("leader-kill", Duration::from_secs(2)),
    ("follower-stop", Duration::from_secs(1)),
    ("follower-slow", Duration::from_secs(1)),
    ("stalled-reader", Duration::from_secs(1)),
];
/// The limit on the time until an agent gets a verdict or denies the call locally while a node is
/// suspended.
const DECISION_TIME_MAX: Duration = Duration::from_secs(1);

/// Latencies during a set of periods, such as all injections of one fault. Each field contains the
/// median, the 99th percentile and the maximum.
struct Latencies {
    /// The longest time in each period during which no agent received a verdict.
    outage: [Duration; 3],
    /// The latency of the calls that were sent in the periods and received a verdict.
    wait: [Duration; 3],
    /// The time until an agent with a short deadline received a verdict or denied the call
    /// locally.
    decision_time: [Duration; 3],
}

impl Latencies {
    fn measure(spans: &[Range<Instant>], history: &ClientHistory) -> Self {
        let responses = || {
            history
                .calls()
                .flat_map(|call| &call.responses)
                .map(|record| record.invoked..record.returned)
        };
        let mut returned: Vec<Instant> = responses().map(|wait| wait.end).collect();
        returned.sort_unstable();
        let outage = |span: &Range<Instant>| {
            let gaps = returned
                .windows(2)
                .filter(|gap| gap[1] > span.start && gap[0] < span.end);
            gaps.map(|gap| gap[1] - gap[0]).max().unwrap_or_default()
        };
        let short_deadline = history.short_deadline.iter().flat_map(|call| {
            let answered = call
                .responses
                .iter()
                .map(|record| record.invoked..record.returned);
            answered.chain(call.failed.iter().cloned())
        });
        let duration_if_in_spans =
            |wait: Range<Instant>| any_contains(spans, wait.start).then(|| wait.end - wait.start);
        Self {
            outage: percentiles(spans.iter().map(outage)),
            wait: percentiles(responses().filter_map(duration_if_in_spans)),
            decision_time: percentiles(short_deadline.filter_map(duration_if_in_spans)),
        }
    }
}

fn any_contains(spans: &[Range<Instant>], moment: Instant) -> bool {
    spans.iter().any(|span| span.contains(&moment))
}

fn injections_of<'s>(
    fault: &'s Fault,
    injected: &'s [InjectedFault],
) -> impl Iterator<Item = &'s InjectedFault> {
    injected
        .iter()
        .filter(|injected| injected.fault.name == fault.name)
}

fn spans(fault: &Fault, injected: &[InjectedFault]) -> Vec<Range<Instant>> {
    injections_of(fault, injected)
        .map(|injected| injected.span.clone())
        .collect()
}

/// Formats durations as milliseconds, separated by slashes.
fn format_millis(durations: &[Duration]) -> String {
    let formatted: Vec<String> = durations
        .iter()
        .map(|duration| duration.as_millis().to_string())
        .collect();
    formatted.join("/")
}

/// Prints the report, and returns the response and fault counts for the result line.
pub fn print(
    injected: &[InjectedFault],
    baseline_periods: &[Range<Instant>],
    history: &ClientHistory,
    checked: &[(&str, EventTimes)],
) -> String {
    let names: String = checked.iter().map(|(name, _)| format!("{name:>7}")).collect();
    println!(
        "{:17}{:>6}{names}  ms:  outage p50/p99/max  wait p50/p99   decision  recovery max",
        "fault", "times"
    );
    // Prints one row of the table, for the events that occurred during `spans`.
    let row = |name: &str, spans: &[Range<Instant>], recovery: Duration| {
        let count = |times: &EventTimes| {
            times
                .iter()
                .filter(|moment| any_contains(spans, **moment))
                .count()
        };
        let counts: String = checked
            .iter()
            .map(|(_, times)| format!("{:7}", count(times)))
            .collect();
        let Latencies {
            outage,
            wait,
            decision_time,
        } = Latencies::measure(spans, history);
        // The row shows all three outage values, the median and 99th percentile of the wait, and
        // the maximum decision time.
        let [outage, wait, decision_time, recovery] =
            [&outage[..], &wait[..2], &decision_time[2..], &[recovery]].map(format_millis);
        println!(
            "{name:17}{:6}{counts}{outage:>25}{wait:>14}{decision_time:>11}{recovery:>14}",
            spans.len()
        );
    };
    row("(none)", baseline_periods, Duration::ZERO);
    let mut counts = String::new();
    for fault in &FAULTS {
        if let Some(recovery) = injections_of(fault, injected)
            .map(|injected| injected.recovery)
            .max()
        {
            row(fault.name, &spans(fault, injected), recovery);
            write!(
                counts,
                " {}={}",
                fault.name,
                injections_of(fault, injected).count()
            )
            .expect("writing to a String cannot fail");
        }
    }
    let responses = history.calls().map(|call| call.responses.len()).sum::<usize>();
    assert!(
        responses > 0 && !history.register.is_empty(),
        "the clients received no responses"
    );
    format!(" responses={responses}{counts}")
}

/// Checks the latency limits of a single-fault scenario, and returns its measurements for the
/// result line.
pub fn check_single_fault(
    fault: &Fault,
    injected: &[InjectedFault],
    baseline_periods: &[Range<Instant>],
    history: &ClientHistory,
) -> String {
    let (with_fault, baseline) = (
        Latencies::measure(&spans(fault, injected), history),
        Latencies::measure(baseline_periods, history),
    );
    // In each array of latencies, index 0 is the median and index 2 is the maximum.
    if let Some((_, max)) = MEDIAN_OUTAGE_MAX.iter().find(|(name, _)| *name == fault.name) {
        // Allow for the gaps between responses that also occur without a fault.
        assert!(
            with_fault.outage[0] <= *max + baseline.outage[0],
            "the median outage is too long (p50/p99/max: {} ms)",
            format_millis(&with_fault.outage)
        );
    }
    if matches!(fault.name, "leader-stop" | "follower-stop") {
        assert!(
            with_fault.decision_time[2] <= DECISION_TIME_MAX + baseline.decision_time[2],
            "a verdict or local denial took too long (p50/p99/max: {} ms)",
            format_millis(&with_fault.decision_time)
        );
    }
    format!(
        " outage_ms={} wait_ms={} baseline_wait_ms={} decision_ms={}",
        format_millis(&with_fault.outage),
        format_millis(&with_fault.wait),
        format_millis(&baseline.wait),
        format_millis(&with_fault.decision_time)
    )
}
