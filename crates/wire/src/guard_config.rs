//! Conversion between `shackle.v1.GuardConfig` and the state machine's [`Guard`].
//!
//! In a message, 0 usually disables a limit. In a `Guard`, a disabled limit is `None`.
//!
//! Guard files in TOML and JSON are deserialized directly into `GuardConfig`, using serde
//! attributes that `build.rs` adds. A key that a file omits takes its value from
//! [`default_config`].
//!
//! A guard is a set of limits and policy rules for agents. Its breakers are the detectors for loops
//! and repeated failures. The default guard is the one that a node's configuration defines.

mod breakers;
mod catalog;
pub(crate) mod enum_serde;
pub mod file;
mod prices;
mod rules;
pub(crate) mod setting;

use std::collections::BTreeMap;

use decision::{Breakers, Pattern, ToolPattern};
use machine::Guard;
use machine::row::guard::LIST_MAX;
use prost::Message as _;
use prost_types::FileDescriptorSet;
use prost_types::field_descriptor_proto::{Label, Type};
use setting::Setting;

use crate::proto::DESCRIPTORS;
use crate::proto::shackle::v1 as proto;
use crate::validate::{ValidationError, max_items};

/// Returns the built-in default guard, which supplies the keys that a guard file omits.
pub fn default_config() -> proto::GuardConfig {
    guard_config(&Guard::default())
}

/// Returns the breakers of the built-in default guard.
pub fn default_breakers() -> proto::Breakers {
    breakers::write(&Breakers::default())
}

/// Defines [`guard`] and [`guard_config`]. Each entry maps a field of [`Guard`] to one or more
/// fields of `GuardConfig`. The [`Setting`] implementation for their types performs the conversion.
///
/// Both structs are listed exhaustively, so a field without an entry is a compile error.
macro_rules! settings {
    ($($setting:ident = $field_name:ident $(, $extra_field:ident)*;)*) => {
        /// Parses and validates a guard. For optimistic concurrency control, `version` may name the
        /// stored version that this guard replaces. Otherwise it is 0.
        ///
        /// # Errors
        /// Fails if a field is invalid. The error contains the path of that field.
        pub fn guard(config: &proto::GuardConfig) -> Result<Guard, ValidationError> {
            let proto::GuardConfig { $($field_name $(, $extra_field)*),* } = config.clone();
            let defaults = Guard::default();
            Ok(Guard {
                // `$field_name` is the message field that errors refer to.
                $($setting: Setting::read(stringify!($field_name), ($field_name $(, $extra_field)*), defaults.$setting)?,)*
            })
        }

        /// Converts a guard to a message.
        #[expect(unused_parens, reason = "a setting with one field expands to a parenthesized pattern and not a tuple")]
        pub fn guard_config(guard: &Guard) -> proto::GuardConfig {
            $(let ($field_name $(, $extra_field)*) = guard.$setting.write();)*
            proto::GuardConfig { $($field_name $(, $extra_field)*),* }
        }
    };
}

// Each entry is `field of Guard = fields of GuardConfig`.
settings! {
    version = version;
    budget = budget_usd;
    budget_scope = budget_scope;
    max_repeat_calls = max_repeat_calls;
    error_amplification = error_amplification;
    timeout = timeout_seconds;
    window = window_duration_s, window_max_calls;
    max_total_calls = max_total_calls;
    probabilistic = deny_jitter_ratio, probabilistic_deny;
    hitl = hitl_budget_threshold, hitl_mode;
    hold_ttl = hold_ttl_seconds;
    unsettled = unsettled_policy;
    trip_policy = trip_policy;
    default_cost = default_cost_usd;
    settle_at_least_hold = settle_at_least_hold;
    require_params = require_params;
    approval_ttl = approval_ttl_seconds;
    pause_scope = pause_scope;
    parent = parent_guard_id;
    agents = agents;
    mode = mode;
    allowed_tools = allowed_tools;
    rate = rate_window_seconds, rate_max_calls;
    breakers = breakers;
    max_tokens = max_tokens;
    max_cost = max_cost_usd;
    prices = tool_prices, model_prices, other_models;
    tool_limits = tool_overrides;
    on_deny_rules = on_deny_rules;
    latch_scope = latch_scope;
    max_agent_sessions = max_sessions_per_agent;
    max_organization_sessions = max_sessions_per_organization;
    ticket_ttl = ticket_ttl_seconds;
    warn_at = warn_ratio;
    max_overdraft = max_overdraft_usd;
    rules = rules;
    max_call = max_call_usd;
    required_guard = required_guard;
    follow_approvals = follow_approvals;
    shared_session = shared_session;
    tools = tools;
    types = types;
    allowed_types = allowed_types;
    label_hold = label_hold_seconds;
    policy_keys = policy_keys;
    default_tokens = default_tokens;
}

/// The keys that apply only to an organization's guards, and not to the default guard.
const TENANT_ONLY_KEYS: [&str; 3] = ["version", "parent_guard_id", "agents"];

/// Returns the keys that the default guard can have in a node's configuration. The map's value is
/// `true` for keys that take a string.
pub fn keys() -> BTreeMap<String, bool> {
    #[expect(
        clippy::expect_used,
        reason = "`build.rs` generates the descriptors, and a test decodes them"
    )]
    let files = FileDescriptorSet::decode(DESCRIPTORS)
        .expect("the descriptors that build.rs generated should be valid")
        .file;
    let messages = files.iter().flat_map(|file| &file.message_type);
    messages
        .filter(|message| message.name() == "GuardConfig")
        .flat_map(|message| &message.field)
        .filter(|field| !TENANT_ONLY_KEYS.contains(&field.name()))
        .map(|field| {
            let is_string =
                matches!(field.r#type(), Type::Enum | Type::String) && field.label() != Label::Repeated;
            (field.name().to_owned(), is_string)
        })
        .collect()
}

/// Parses a list of tool name patterns.
fn tools(field: &'static str, texts: &[String]) -> Result<Vec<ToolPattern>, ValidationError> {
    texts.iter().map(|text| tool(field, text)).collect()
}

fn tool(field: &'static str, text: &str) -> Result<ToolPattern, ValidationError> {
    ToolPattern::parse(text).map_err(|invalid| ValidationError::new(field, invalid.to_string()))
}

fn pattern(field: &'static str, text: &str) -> Result<Pattern, ValidationError> {
    Pattern::parse(text).map_err(|invalid| ValidationError::new(field, invalid.to_string()))
}

fn patterns(field: &'static str, texts: &[String]) -> Result<Vec<Pattern>, ValidationError> {
    check_length(field, texts.len())?;
    texts.iter().map(|text| pattern(field, text)).collect()
}

/// Converts each item of a list to a string.
fn texts<'t, T: ToString + 't>(list: impl IntoIterator<Item = &'t T>) -> Vec<String> {
    list.into_iter().map(T::to_string).collect()
}

/// Returns `None` for an empty list.
fn non_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    (!list.is_empty()).then_some(list)
}

/// Parses each item of a list. An error includes the item's index in its field path.
fn parse_list<T, U>(
    field: &str,
    rows: &[T],
    read: impl Fn(&T) -> Result<U, ValidationError>,
) -> Result<Vec<U>, ValidationError> {
    let row = |(index, row)| read(row).map_err(|invalid| invalid.nested_in(&format!("{field}[{index}]")));
    rows.iter().enumerate().map(row).collect()
}

/// Checks that a list in a guard has at most [`LIST_MAX`] items.
fn check_length(field: &'static str, length: usize) -> Result<(), ValidationError> {
    max_items(field, length, LIST_MAX)
}

/// Returns `None` for 0, which disables a limit.
fn above_zero(value: u32) -> Option<u32> {
    (value > 0).then_some(value)
}
