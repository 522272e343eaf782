//! Conversion of a guard's breakers, which detect loops and high error rates.
//!
//! The `Breakers` message in `shackle.proto` documents each field.

use haltgate_decision::breaker::settings_and_detectors::ErrorRate;
use haltgate_decision::{Breakers, Loops};
use haltgate_protocol::guard_config::{above_zero, texts, tools};
use haltgate_protocol::money;
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_protocol::validate::ValidationError;
use haltgate_state_machine::{Setting, SettingSet};

use super::presence::require;

/// Parses and validates the breakers, and adds the settings that are present to `explicit`. Zero
/// disables a detector.
pub(super) fn read(
    breakers: &proto::Breakers,
    explicit: &mut SettingSet,
) -> Result<Breakers, ValidationError> {
    require(
        "error_ratio",
        &breakers.error_ratio,
        "error_outcomes",
        &breakers.error_outcomes,
    )?;
    let others = [
        (
            Setting::warnings_before_trip,
            breakers.warnings_before_trip.is_some(),
        ),
        (Setting::result_aware, breakers.ignore_results.is_some()),
        (Setting::ignore_subagents, breakers.ignore_subagents.is_some()),
        (Setting::polling_tools, breakers.polling_tools.is_some()),
    ];
    for (setting, _) in others.iter().filter(|(_, is_present)| *is_present) {
        explicit.insert(setting);
    }
    let mut threshold = |setting: Setting, field: Option<u32>, default: Option<u32>| {
        field.map_or(default, |value| {
            explicit.insert(&setting);
            above_zero(value)
        })
    };
    let (defaults, loops) = (Breakers::default(), Loops::STANDARD);
    let ratio = money::ratio("error_ratio", breakers.error_ratio())?;
    let parsed = Breakers {
        name_streak: threshold(Setting::name_streak, breakers.name_streak, defaults.name_streak),
        error_rate: threshold(Setting::error_rate, breakers.error_outcomes, None)
            .map(|outcomes| ErrorRate { outcomes, ratio }),
        denials: threshold(Setting::denials, breakers.denials, defaults.denials),
        result_aware: breakers
            .ignore_results
            .map_or(defaults.result_aware, |ignore| !ignore),
        ignore_subagents: breakers.ignore_subagents(),
        polling_tools: tools(
            "polling_tools",
            &breakers.polling_tools.clone().unwrap_or_default().tools,
        )?,
        // If every loop setting is zero, `loops` is `None`.
        loops: Some(Loops {
            warnings_before_trip: breakers
                .warnings_before_trip
                .unwrap_or(loops.warnings_before_trip),
            repeats: threshold(Setting::repeats, breakers.loop_repeats, loops.repeats),
            max_repeats_same_result: threshold(
                Setting::max_repeats_same_result,
                breakers.max_repeats_same_result,
                loops.max_repeats_same_result,
            ),
            max_repeats_any_result: threshold(
                Setting::max_repeats_any_result,
                breakers.max_repeats_any_result,
                loops.max_repeats_any_result,
            ),
            max_polling_repeats: threshold(
                Setting::max_polling_repeats,
                breakers.max_polling_repeats,
                loops.max_polling_repeats,
            ),
            failure_excess_threshold: threshold(
                Setting::failure_excess_threshold,
                breakers.failure_excess_threshold,
                loops.failure_excess_threshold,
            ),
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
        "error_rate.outcomes" => ("error_outcomes", "must be at most 64"),
        "error_rate.ratio" => ("error_ratio", "must be above 0.0 if error_outcomes is set"),
        "polling_tools" => ("polling_tools", "must have at most 64 items"),
        "loop_repeats" => ("loop_repeats", "must be 3 to 7, or 0"),
        "max_repeats_same_result" => ("max_repeats_same_result", "must be 3 to 32, or 0"),
        "max_repeats_any_result" => ("max_repeats_any_result", "must be at least 3, or 0"),
        "max_polling_repeats" => ("max_polling_repeats", "must be at least 3, or 0"),
        "failure_excess_threshold" => ("failure_excess_threshold", "must be at least 2, or 0"),
        _ => ("breakers", "has a value that is out of range"),
    };
    ValidationError::new(field, requirement)
}

/// Converts the breakers to a message that has the settings in `explicit`, or to `None` if there
/// are none.
pub(super) fn write(breakers: &Breakers, explicit: SettingSet) -> Option<proto::Breakers> {
    let errors = breakers.error_rate;
    let loops = breakers.loops.unwrap_or_default();
    let threshold =
        |setting: Setting, value: Option<u32>| explicit.contains(&setting).then_some(value.unwrap_or(0));
    let message = proto::Breakers {
        warnings_before_trip: threshold(Setting::warnings_before_trip, Some(loops.warnings_before_trip)),
        loop_repeats: threshold(Setting::repeats, loops.repeats),
        max_repeats_same_result: threshold(Setting::max_repeats_same_result, loops.max_repeats_same_result),
        max_repeats_any_result: threshold(Setting::max_repeats_any_result, loops.max_repeats_any_result),
        max_polling_repeats: threshold(Setting::max_polling_repeats, loops.max_polling_repeats),
        failure_excess_threshold: threshold(
            Setting::failure_excess_threshold,
            loops.failure_excess_threshold,
        ),
        name_streak: threshold(Setting::name_streak, breakers.name_streak),
        error_outcomes: threshold(Setting::error_rate, errors.map(|errors| errors.outcomes)),
        error_ratio: errors.map(|errors| money::to_ratio(errors.ratio)),
        denials: threshold(Setting::denials, breakers.denials),
        ignore_results: explicit
            .contains(&Setting::result_aware)
            .then_some(!breakers.result_aware),
        ignore_subagents: explicit
            .contains(&Setting::ignore_subagents)
            .then_some(breakers.ignore_subagents),
        polling_tools: explicit
            .contains(&Setting::polling_tools)
            .then(|| proto::ToolList {
                tools: texts(&breakers.polling_tools),
            }),
    };
    (message != proto::Breakers::default()).then_some(message)
}
