//! The table of a run: for each fault what the invariants have looked at while it struck, and what agents felt of it.

use std::fmt::Write as _;
use std::ops::Range;
use std::time::{Duration, Instant};

use super::Struck;
use super::clients::Told;
use super::invariants::Looked;
use crate::faults::{FAULTS, Fault};
use crate::load::spread;

/// What half of the silences may last where one node of three is lost: two election timeouts, or one where nobody is elected.
/// They are a tenth of that; the rest is for a busy machine.
const SILENCES_MAX: [(&str, Duration); 4] = [
    ("leader-kill", Duration::from_secs(2)),
    ("follower-stop", Duration::from_secs(1)),
    ("follower-slow", Duration::from_secs(1)),
    ("stalled-reader", Duration::from_secs(1)),
];
/// How long a stopped node may keep an agent from a verdict or a DENY of its own.
const HASTE_MAX: Duration = Duration::from_secs(1);

/// Median, 99th percentile and worst of each.
struct Felt {
    /// In each span, the longest time in which no agent got a verdict.
    silence: [Duration; 3],
    /// Of verdicts that were asked for in the spans.
    wait: [Duration; 3],
    /// Until an agent with the library's deadline had a verdict, or denied the call itself.
    haste: [Duration; 3],
}

impl Felt {
    fn within(spans: &[Range<Instant>], told: &Told) -> Self {
        let answers = || {
            told.calls()
                .flat_map(|call| &call.answers)
                .map(|it| it.invoked..it.returned)
        };
        let mut returned: Vec<Instant> = answers().map(|wait| wait.end).collect();
        returned.sort_unstable();
        let silence = |span: &Range<Instant>| {
            let gaps = returned
                .windows(2)
                .filter(|gap| gap[1] > span.start && gap[0] < span.end);
            gaps.map(|gap| gap[1] - gap[0]).max().unwrap_or_default()
        };
        let hasty = told.hasty.iter().flat_map(|call| {
            let answered = call.answers.iter().map(|it| it.invoked..it.returned);
            answered.chain(call.failed.iter().cloned())
        });
        let within = |wait: Range<Instant>| contain(spans, wait.start).then(|| wait.end - wait.start);
        Self {
            silence: spread(spans.iter().map(silence)),
            wait: spread(answers().filter_map(within)),
            haste: spread(hasty.filter_map(within)),
        }
    }
}

fn contain(spans: &[Range<Instant>], moment: Instant) -> bool {
    spans.iter().any(|span| span.contains(&moment))
}

fn of<'s>(fault: &'s Fault, struck: &'s [Struck]) -> impl Iterator<Item = &'s Struck> {
    struck.iter().filter(|struck| struck.fault.name == fault.name)
}

fn spans(fault: &Fault, struck: &[Struck]) -> Vec<Range<Instant>> {
    of(fault, struck).map(|struck| struck.span.clone()).collect()
}

fn millis(figures: &[Duration]) -> String {
    let each: Vec<String> = figures
        .iter()
        .map(|figure| figure.as_millis().to_string())
        .collect();
    each.join("/")
}

/// Prints it; gives how often each fault struck, for the ledger.
pub fn print(struck: &[Struck], calm: &[Range<Instant>], told: &Told, checked: &[(&str, Looked)]) -> String {
    let names: String = checked.iter().map(|(name, _)| format!("{name:>7}")).collect();
    println!(
        "{:17}{:>6}{names}  ms: silence p50/p99/max  wait p50/p99  hasty max  recovery max",
        "fault", "times"
    );
    let row = |name: &str, spans: &[Range<Instant>], recovery: Duration| {
        let count = |looked: &Looked| looked.iter().filter(|moment| contain(spans, **moment)).count();
        let counts: String = checked
            .iter()
            .map(|(_, looked)| format!("{:7}", count(looked)))
            .collect();
        let Felt { silence, wait, haste } = Felt::within(spans, told);
        let [silence, wait, haste, recovery] =
            [&silence[..], &wait[..2], &haste[2..], &[recovery]].map(millis);
        println!(
            "{name:17}{:6}{counts}{silence:>25}{wait:>14}{haste:>11}{recovery:>14}",
            spans.len()
        );
    };
    row("(none)", calm, Duration::ZERO);
    let mut counts = String::new();
    for fault in &FAULTS {
        if let Some(recovery) = of(fault, struck).map(|struck| struck.recovery).max() {
            row(fault.name, &spans(fault, struck), recovery);
            write!(counts, " {}={}", fault.name, of(fault, struck).count()).expect("a text");
        }
    }
    let answers = told.calls().map(|call| call.answers.len()).sum::<usize>();
    assert!(
        answers > 0 && !told.register.is_empty(),
        "the clients were told nothing"
    );
    format!(" answers={answers}{counts}")
}

/// The figures of a fault that struck alone, for the ledger.
pub fn of_one(fault: &Fault, struck: &[Struck], calm: &[Range<Instant>], told: &Told) -> String {
    let (felt, without) = (
        Felt::within(&spans(fault, struck), told),
        Felt::within(calm, told),
    );
    if let Some((_, most)) = SILENCES_MAX.iter().find(|(name, _)| *name == fault.name) {
        // Beyond the gaps that there are anyway.
        assert!(
            felt.silence[0] <= *most + without.silence[0],
            "silences of {} ms",
            millis(&felt.silence)
        );
    }
    if matches!(fault.name, "leader-stop" | "follower-stop") {
        assert!(
            felt.haste[2] <= HASTE_MAX + without.haste[2],
            "a verdict or an agent's own DENY took {} ms",
            millis(&felt.haste)
        );
    }
    format!(
        " silence_ms={} wait_ms={} calm_wait_ms={} hasty_ms={}",
        millis(&felt.silence),
        millis(&felt.wait),
        millis(&without.wait),
        millis(&felt.haste)
    )
}
