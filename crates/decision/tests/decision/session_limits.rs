//! Tests timeouts, rate limits, call count limits and probabilistic denial (random denials when
//! little budget remains) at their boundaries.

use haltgate_decision::breaker::session_limits::{
    Rate, RateWindow, Window, has_error_signal, probabilistic_denial, repeat_limit, timed_out,
    total_calls_reached,
};
use haltgate_decision::facts::ProbabilisticDraw;
use haltgate_decision::value::money::{NanoUsd, PerBillion};
use haltgate_decision::value::time::{DurationNs, Timestamp};

#[test]
fn timeout_counts_from_the_first_call() {
    let limit = DurationNs::from_nanos(10);
    // Columns: time of the first call, current time, whether the session has timed out.
    let rows = [
        (None, 1_000, false),
        (Some(5), 14, false),
        (Some(5), 15, true),
        (Some(5), 4, false),
    ];
    for (first, now, expected) in rows {
        let first = first.map(Timestamp::from_nanos);
        assert_eq!(
            timed_out(first, Timestamp::from_nanos(now), limit),
            expected,
            "{first:?} {now}"
        );
    }
}

#[test]
fn window_starts_with_first_call_and_expires_after_its_duration() {
    let duration = DurationNs::from_nanos(10);
    let mut window = Window::default();
    // Columns: time of the call, whether the window is full at a limit of 2, count afterwards.
    let rows = [
        (100, false, 1),
        (105, false, 2),
        (109, true, 2),
        (110, false, 1),
        (119, false, 2),
        (119, true, 2),
    ];
    for (at, full, calls) in rows {
        window = window.at(Timestamp::from_nanos(at), duration);
        assert_eq!(window.is_full(2), full, "{at}");
        if !full {
            window = window.with_call();
        }
        assert_eq!(window.calls, calls, "{at}");
    }
    assert_eq!(
        window.retry_after(Timestamp::from_nanos(119), duration).nanos(),
        1
    );
    assert!(Window::default().is_full(0));
}

#[test]
fn total_call_limit_is_inclusive() {
    assert!(!total_calls_reached(2, 3));
    assert!(total_calls_reached(3, 3));
    assert!(total_calls_reached(u64::MAX, u32::MAX));
}

#[test]
fn error_lowers_the_repeat_limit_by_one_and_not_below_one() {
    // Columns: configured limit, whether the previous call failed, effective limit.
    let rows = [
        (3, false, 3),
        (3, true, 2),
        (2, true, 1),
        (1, true, 1),
        (0, true, 0),
        (0, false, 0),
    ];
    for (max, amplified, limit) in rows {
        assert_eq!(repeat_limit(max, amplified), limit, "{max} {amplified}");
    }
}

#[test]
fn error_markers_match_case_insensitively() {
    let signals = [
        "401",
        "unauthorized",
        "403",
        "forbidden",
        "500",
        "502",
        "503",
        "504",
        "timeout",
        "connection refused",
        "connection reset",
        "permission denied",
        "rate limit",
        "quota exceeded",
        "invalid api key",
        "token expired",
        "model not found",
        "resource exhausted",
        "deadline exceeded",
    ];
    for signal in signals {
        assert!(
            has_error_signal(&format!("Error: {}!", signal.to_uppercase())),
            "{signal}"
        );
    }
    for text in ["", "ok", "error", "404 not found", "time out", "rate-limit"] {
        assert!(!has_error_signal(text), "{text}");
    }
}

#[test]
fn denial_probability_grows_as_the_budget_shrinks() {
    const QUARTER: u32 = 1 << 30;
    // Once less than 20% of the budget remains, a call is denied with the probability
    // `jitter * (1 - available / initial)`. The random number is uniform over all `u32` values.
    // Columns: initial budget, available budget, jitter in percent, random number, denied.
    let rows = [
        (100, 20, 100, 0, false),
        (100, 19, 100, 0, true),
        (100, 19, 0, 0, false),
        // With 50% jitter and no budget remaining, half of all calls are denied.
        (100, 0, 50, 2 * QUARTER - 1, true),
        (100, 0, 50, 2 * QUARTER, false),
        // With 50% jitter and 10% of the budget remaining, 45% of calls are denied.
        (100, 10, 50, 1_932_735_283, true),
        (100, 10, 50, 1_932_735_284, false),
        (100, 0, 100, u32::MAX, true),
        // An overdraft is treated as a remaining budget of zero.
        (100, -1_000, 50, 2 * QUARTER, false),
        (0, 0, 100, 0, false),
        (-5, -6, 100, 0, false),
        (i64::MAX, 0, 100, u32::MAX, true),
        (i64::MAX, i64::MIN, 100, u32::MAX, true),
    ];
    for (initial, available, jitter, random_number, denied) in rows {
        let draw = ProbabilisticDraw {
            random_number,
            jitter: PerBillion::from_percent(jitter).unwrap(),
        };
        let actual = probabilistic_denial(NanoUsd::new(available), NanoUsd::new(initial), draw);
        assert_eq!(
            actual, denied,
            "{available} of {initial}, {jitter} %, {random_number}"
        );
    }
}

#[test]
fn sliding_window_never_exceeds_the_rate() {
    let rate = Rate {
        calls: 3,
        span: DurationNs::from_nanos(640),
    };
    let mut window = RateWindow::default();
    // Columns: time of the call, denied, time until the next call is permitted.
    let rows = [
        (100, false, 0),
        (105, false, 0),
        (700, false, 0),
        // The window contains three calls. The first two share a slot, which expires at 105 + 640.
        (739, true, 6),
        (740, true, 5),
        (745, false, 0),
        (746, false, 0),
        (747, true, 593),
        (1339, true, 1),
        (1340, false, 0),
    ];
    for (at, denied, wait) in rows {
        let now = Timestamp::from_nanos(at);
        assert_eq!(window.is_full(now, rate), denied, "{at}");
        assert_eq!(window.retry_after(now, rate).nanos(), wait, "{at}");
        if !denied {
            window.record_call(now, &[rate]);
        }
    }
    let zero_rate = Rate { calls: 0, ..rate };
    assert!(RateWindow::default().is_full(Timestamp::ZERO, zero_rate));
}

#[test]
fn sliding_window_state_is_bounded() {
    // Columns: length of the window and time between calls, both in nanoseconds.
    let rows = [
        (1_u64, 1_u64),
        (63, 1),
        (127, 1),
        (6_400, 100),
        (1_000_000, 1),
        (1_000_000, 20_000),
    ];
    for (span, gap) in rows {
        let rate = Rate {
            calls: 1_000,
            span: DurationNs::from_nanos(span),
        };
        let mut window = RateWindow::default();
        let mut times: Vec<u64> = Vec::new();
        for call in 0..5_000 {
            let now = Timestamp::from_nanos(call * gap);
            if !window.is_full(now, rate) {
                window.record_call(now, &[rate]);
                times.push(call * gap);
            }
            let calls_in_window = times.iter().filter(|time| call * gap - **time < span).count();
            assert!(calls_in_window <= 1_000, "{span} {gap}");
            if call % 500 == 0 {
                let bytes = minicbor::to_vec(&window).unwrap().len();
                assert!(bytes < 2_048, "{span} {gap}: {bytes}");
            }
        }
        assert!(times.len() >= 1_000, "{span} {gap}: {}", times.len());
    }
}

#[test]
fn rates_with_different_windows_share_a_bounded_state() {
    let rate = |calls, seconds| Rate {
        calls,
        span: DurationNs::from_secs(seconds),
    };
    let (burst, hourly) = (rate(5, 1), rate(10_000, 3_600));
    let (mut window, mut allowed) = (RateWindow::default(), 0);
    // Ten calls arrive in each second, for just under an hour.
    for tick in 0..35_000_u64 {
        let now = Timestamp::from_nanos(tick * 100_000_000);
        let is_allowed = !window.is_full(now, burst) && !window.is_full(now, hourly);
        assert_eq!(is_allowed, tick % 10 < 5 && allowed < 10_000, "{tick}");
        if is_allowed {
            window.record_call(now, &[burst, hourly]);
            allowed += 1;
        }
    }
    assert!(minicbor::to_vec(&window).unwrap().len() < 4_096);
}
