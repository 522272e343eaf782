//! Parses the limits that a caller supplies for its own run. They have the form of a
//! [guard](haltgate_state_machine::Guard), but only the settings that cannot loosen anything.

use std::borrow::Cow;

use haltgate_protocol::guard_config::presets;
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_protocol::validate::{ValidationError, reject};
use haltgate_state_machine::guard::run_limits::forbidden_setting;
use haltgate_state_machine::{Guard, Setting, SettingSet};
use serde_json::Value;

use super::{guard_config, with_presets};

/// Parses and validates the limits of a run.
///
/// # Errors
/// Fails if a field is invalid, or if it could loosen a guard or affect another run. The error
/// contains the path of that field, such as `limits.model_prices`.
pub fn limits(config: &proto::GuardConfig) -> Result<Guard, ValidationError> {
    parse(config).map_err(|invalid| invalid.nested_in("limits"))
}

fn parse(config: &proto::GuardConfig) -> Result<Guard, ValidationError> {
    let limits = with_presets(config, presets::resolve_limits)?;
    // In a guard, zero means no budget. A caller who passes zero expects the opposite.
    if config.budget_usd.is_some() && limits.budget.is_none() {
        return reject(
            "budget_usd",
            "must be greater than zero; omit it for a run without a budget",
        );
    }
    let Some(setting) = forbidden_setting(&limits) else {
        return Ok(limits);
    };
    let key = key(&limits, setting);
    let subject = match key.as_str() {
        "mode" | "budget_scope" | "unsettled_policy" | "hitl_mode" => "cannot have this value",
        _ => "cannot be set",
    };
    let is_own = serde_json::to_value(config)
        .is_ok_and(|own| own.pointer(&format!("/{}", key.replace('.', "/"))).is_some());
    if !is_own {
        return reject(
            "extends",
            format!(
                "names a preset that sets `{key}`, which {subject} in the limits of a run; use another preset, \
                 such as `team`, or ask an operator to store this one in a guard"
            ),
        );
    }
    Err(ValidationError {
        field: Cow::Owned(key),
        reason: format!(
            "{subject} in the limits of a run, because it could loosen a guard or affect other runs; remove it, \
             or ask an operator to set it in a guard"
        ),
    })
}

/// Returns the key with which `GuardConfig` expresses a setting, such as `breakers.polling_tools`.
pub fn key(limits: &Guard, setting: &Setting) -> String {
    let config = guard_config(&limits.only(SettingSet::of(&[*setting])));
    let config = serde_json::to_value(config).unwrap_or_default();
    let first_key = |value: &Value| value.as_object()?.keys().next().cloned();
    match config.get("breakers").and_then(first_key) {
        Some(key) => format!("breakers.{key}"),
        None => first_key(&config).unwrap_or_default(),
    }
}
