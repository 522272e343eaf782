//! `shackle.v1.GuardConfig` ⇄ the machine's guard. The wire's 0 means "off" and becomes unset here.
//!
//! Files and JSON have the same shape: `build.rs` derives it, and a key that a file leaves out is the shipped guard's.

mod breakers;
mod catalogue;
pub(crate) mod enum_serde;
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

use crate::proto::DESCRIPTORS;
use crate::proto::shackle::v1 as proto;
use crate::validate::ValidationError;
use setting::Setting;

/// The shipped guard: what a file's absent keys are.
pub fn shipped() -> proto::GuardConfig {
    guard_config(&Guard::default())
}

/// The shipped breakers.
pub fn shipped_breakers() -> proto::Breakers {
    breakers::write(&Breakers::default())
}

/// Declares how a guard is read and written. A row reads: the machine's setting, and the field or fields of
/// `GuardConfig` that say it; how they say it is a matter of their types, and stands in `setting`.
///
/// Nothing is filled in: a setting or a field that has no row does not compile.
macro_rules! settings {
    ($($ours:ident = $theirs:ident $(, $more:ident)*;)*) => {
        /// Reads the rules of a guard. Its version is 0, or that of the guard that it shall replace.
        ///
        /// # Errors
        /// Whatever is out of its range, by the name of its field.
        pub fn guard(config: &proto::GuardConfig) -> Result<Guard, ValidationError> {
            let proto::GuardConfig { $($theirs $(, $more)*),* } = config.clone();
            let shipped = Guard::default();
            Ok(Guard {
                $($ours: Setting::read(stringify!($theirs), ($theirs $(, $more)*), shipped.$ours)?,)*
            })
        }

        /// Writes a guard as the wire has it.
        #[expect(unused_parens, reason = "one field alone is no tuple")]
        pub fn guard_config(guard: &Guard) -> proto::GuardConfig {
            $(let ($theirs $(, $more)*) = guard.$ours.write();)*
            proto::GuardConfig { $($theirs $(, $more)*),* }
        }
    };
}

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

/// What only a guard of an organization has.
const NOT_OF_THE_DEFAULT: [&str; 3] = ["version", "parent_guard_id", "agents"];

/// The keys of the default guard in a node's configuration, and whether each is text.
pub fn keys() -> BTreeMap<String, bool> {
    #[expect(clippy::expect_used, reason = "`build.rs` wrote them; a test reads them")]
    let files = FileDescriptorSet::decode(DESCRIPTORS)
        .expect("the compiled descriptors")
        .file;
    let messages = files.iter().flat_map(|file| &file.message_type);
    messages
        .filter(|message| message.name() == "GuardConfig")
        .flat_map(|message| &message.field)
        .filter(|field| !NOT_OF_THE_DEFAULT.contains(&field.name()))
        .map(|field| {
            let text =
                matches!(field.r#type(), Type::Enum | Type::String) && field.label() != Label::Repeated;
            (field.name().to_owned(), text)
        })
        .collect()
}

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
    at_most(field, texts.len())?;
    texts.iter().map(|text| pattern(field, text)).collect()
}

fn texts<'t, T: ToString + 't>(list: impl IntoIterator<Item = &'t T>) -> Vec<String> {
    list.into_iter().map(T::to_string).collect()
}

/// An empty list is unset.
fn any<T>(list: Vec<T>) -> Option<Vec<T>> {
    (!list.is_empty()).then_some(list)
}

/// Reads a list; what is wrong in one of its rows is named with the row's place.
fn at<T, U>(
    field: &str,
    rows: &[T],
    read: impl Fn(&T) -> Result<U, ValidationError>,
) -> Result<Vec<U>, ValidationError> {
    let row = |(place, row)| read(row).map_err(|invalid| invalid.within(&format!("{field}[{place}]")));
    rows.iter().enumerate().map(row).collect()
}

fn at_most(field: &'static str, length: usize) -> Result<(), ValidationError> {
    if length > LIST_MAX {
        return Err(ValidationError::new(field, format!("must be at most {LIST_MAX}")));
    }
    Ok(())
}

fn above_zero(value: u32) -> Option<u32> {
    (value > 0).then_some(value)
}
