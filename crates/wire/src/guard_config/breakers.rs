//! Conversion of a guard's breakers, which detect loops, retry storms and high error rates.
//!
//! A guard is a set of limits and policy rules. A retry storm is a series of frequent calls to one
//! tool that make no progress, and a cycle is a repeating sequence of calls. The `Breakers` message
//! in `shackle.proto` documents each field.

use decision::breaker::settings_and_detectors::{Cycle, ErrorRate, Storm};
use decision::{Breakers, Loops};

use super::{above_zero, texts, tools};
use crate::money;
use crate::proto::shackle::v1 as proto;
use crate::validate::ValidationError;

/// Parses and validates the breakers. Zero disables a detector, and selects the default for
/// `storm_window` and `cycle_rounds`.
pub(super) fn read(breakers: &proto::Breakers) -> Result<Breakers, ValidationError> {
    let ratio = money::ratio("error_ratio", breakers.error_ratio)?;
    let parsed = Breakers {
        name_streak: above_zero(breakers.name_streak),
        storm: above_zero(breakers.storm_calls).map(|calls| Storm {
            calls,
            window: above_zero(breakers.storm_window).unwrap_or(Storm::default().window),
            progress_aware: !breakers.storm_ignores_progress,
            successes: breakers.storm_successes,
            ..Storm::default()
        }),
        cycle: above_zero(breakers.cycle_longest).map(|longest| Cycle {
            longest,
            rounds: above_zero(breakers.cycle_rounds).unwrap_or(Cycle::default().rounds),
        }),
        error_rate: above_zero(breakers.error_outcomes).map(|outcomes| ErrorRate { outcomes, ratio }),
        denials: above_zero(breakers.denials),
        result_aware: !breakers.ignore_results,
        ignore_subagents: breakers.ignore_subagents,
        polling_tools: tools("polling_tools", &breakers.polling_tools)?,
        // If every loop setting is zero, `loops` is `None`.
        loops: Some(Loops {
            warnings_before_trip: breakers.warnings_before_trip,
            repeats: above_zero(breakers.loop_repeats),
            max_repeats_same_result: above_zero(breakers.max_repeats_same_result),
            max_repeats_any_result: above_zero(breakers.max_repeats_any_result),
            max_polling_repeats: above_zero(breakers.max_polling_repeats),
            unreported_streak_threshold: above_zero(breakers.unreported_streak_threshold),
            failure_excess_threshold: above_zero(breakers.failure_excess_threshold),
        })
        .filter(|loops| *loops != Loops::default()),
    };
    parsed.check().map_err(|error| range_error(error.field))?;
    Ok(parsed)
}

/// Converts the name of an invalid domain field to an error that gives the message field and its
/// valid range.
fn range_error(field: &str) -> ValidationError {
    let (field, requirement) = match field {
        "name_streak" => ("name_streak", "must be at most 64"),
        "storm.window" => ("storm_window", "must be 2 to 64 if storm_calls is set"),
        "storm.calls" => ("storm_calls", "must be 2 to storm_window, or 0"),
        "cycle.longest" => ("cycle_longest", "must be 2 to 8, or 0"),
        "cycle.rounds" => ("cycle_rounds", "multiplied by cycle_longest must be at most 64"),
        "error_rate.outcomes" => ("error_outcomes", "must be at most 64"),
        "error_rate.ratio" => ("error_ratio", "must be above 0.0 if error_outcomes is set"),
        "polling_tools" => ("polling_tools", "must have at most 64 items"),
        "loop_repeats" => ("loop_repeats", "must be 3 to 7, or 0"),
        "max_repeats_same_result" => ("max_repeats_same_result", "must be 3 to 32, or 0"),
        "max_repeats_any_result" => ("max_repeats_any_result", "must be at least 3, or 0"),
        "max_polling_repeats" => ("max_polling_repeats", "must be at least 3, or 0"),
        "unreported_streak_threshold" => ("unreported_streak_threshold", "must be at least 2, or 0"),
        "failure_excess_threshold" => ("failure_excess_threshold", "must be at least 2, or 0"),
        _ => ("breakers", "has a value that is out of range"),
    };
    ValidationError::new(field, requirement)
}

/// Converts the breakers to a message, in which the fields of a disabled detector are zero.
pub(super) fn write(breakers: &Breakers) -> proto::Breakers {
    let storm = breakers.storm;
    let cycle = breakers.cycle;
    let errors = breakers.error_rate;
    let loops = breakers.loops.unwrap_or_default();
    proto::Breakers {
        warnings_before_trip: loops.warnings_before_trip,
        loop_repeats: loops.repeats.unwrap_or(0),
        max_repeats_same_result: loops.max_repeats_same_result.unwrap_or(0),
        max_repeats_any_result: loops.max_repeats_any_result.unwrap_or(0),
        max_polling_repeats: loops.max_polling_repeats.unwrap_or(0),
        unreported_streak_threshold: loops.unreported_streak_threshold.unwrap_or(0),
        failure_excess_threshold: loops.failure_excess_threshold.unwrap_or(0),
        name_streak: breakers.name_streak.unwrap_or(0),
        storm_calls: storm.map_or(0, |storm| storm.calls),
        storm_window: storm.map_or(0, |storm| storm.window),
        storm_ignores_progress: storm.is_some_and(|storm| !storm.progress_aware),
        storm_successes: storm.map_or(0, |storm| storm.successes),
        cycle_longest: cycle.map_or(0, |cycle| cycle.longest),
        cycle_rounds: cycle.map_or(0, |cycle| cycle.rounds),
        error_outcomes: errors.map_or(0, |errors| errors.outcomes),
        error_ratio: errors.map_or(0.0, |errors| money::to_ratio(errors.ratio)),
        denials: breakers.denials.unwrap_or(0),
        ignore_results: !breakers.result_aware,
        ignore_subagents: breakers.ignore_subagents,
        polling_tools: texts(&breakers.polling_tools),
    }
}
