//! Conversion of individual guard settings.
//!
//! [`Setting`] is implemented once for each combination of a domain type and a protobuf type. For
//! example, `Setting<u32> for Option<DurationNs>` converts a number of seconds. Each implementation
//! defines the unit, and the meaning of a zero or absent value.

use haltgate_decision::breaker::session_limits::Rate;
use haltgate_decision::identity::AgentPattern;
use haltgate_decision::tool_catalog::{Catalog, DecisionType};
use haltgate_decision::value::normalized_path::can_be_workspace;
use haltgate_decision::{
    AgentId, DurationNs, GuardId, HitlRule, Keyword, NanoUsd, Pattern, PerBillion, Rule, RuleSet,
    ToolPattern, hex, unhex,
};
use haltgate_protocol::guard_config::catalog::{parse_catalog, parse_names, tool_fact_message};
use haltgate_protocol::guard_config::{
    above_zero, check_length, non_empty, parse_list, patterns, texts, tools,
};
use haltgate_protocol::money;
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_protocol::validate::{
    DIRECTORY_BYTES_MAX, ValidationError, bounded, id, max_items, optional, parse_enum, reject,
};
use haltgate_state_machine::Window;
use haltgate_state_machine::row::guard::{POLICY_KEYS_MAX, PROJECT_DIRECTORY};

/// A guard setting that a message represents as `Wire`, which is either one field or a tuple of
/// related fields.
pub(crate) trait Setting<Wire>: Sized {
    /// Parses the setting, and reports errors under the name `field`. Settings that cannot be
    /// disabled use `default` if the message omits them.
    fn read(field: &'static str, wire: Wire, default: Self) -> Result<Self, ValidationError>;

    /// Converts the setting to its message field or fields.
    fn write(&self) -> Wire;
}

/// A value that has the same type in both representations.
impl<T: Clone> Setting<T> for T {
    fn read(_: &'static str, wire: T, _: T) -> Result<T, ValidationError> {
        Ok(wire)
    }

    fn write(&self) -> T {
        self.clone()
    }
}

/// A count. Zero disables the setting.
impl Setting<u32> for Option<u32> {
    fn read(_: &'static str, wire: u32, _: Self) -> Result<Self, ValidationError> {
        Ok(above_zero(wire))
    }

    fn write(&self) -> u32 {
        self.unwrap_or(0)
    }
}

/// A 64-bit count. Zero disables the setting. It must fit in a TOML integer, which is signed.
impl Setting<u64> for Option<u64> {
    fn read(field: &'static str, wire: u64, _: Self) -> Result<Self, ValidationError> {
        match i64::try_from(wire) {
            Ok(0) => Ok(None),
            Ok(_) => Ok(Some(wire)),
            Err(_) => reject(field, "must be below 2^63"),
        }
    }

    fn write(&self) -> u64 {
        self.unwrap_or(0)
    }
}

/// A duration in seconds. Zero disables the setting.
impl Setting<u32> for Option<DurationNs> {
    fn read(_: &'static str, wire: u32, _: Self) -> Result<Self, ValidationError> {
        Ok(nonzero_duration(wire))
    }

    fn write(&self) -> u32 {
        self.map_or(0, whole_seconds)
    }
}

/// A duration in seconds that cannot be disabled. Zero selects the default.
impl Setting<u32> for DurationNs {
    fn read(_: &'static str, wire: u32, default: Self) -> Result<Self, ValidationError> {
        Ok(nonzero_duration(wire).unwrap_or(default))
    }

    fn write(&self) -> u32 {
        whole_seconds(*self)
    }
}

/// An amount in USD. Zero disables the setting.
impl Setting<f64> for Option<NanoUsd> {
    fn read(field: &'static str, wire: f64, _: Self) -> Result<Self, ValidationError> {
        // This setting has no second field in nano-USD, so the last two arguments are empty.
        money::amount(field, wire, "", None)
    }

    fn write(&self) -> f64 {
        self.map_or(0.0, money::to_dollars)
    }
}

/// An amount in USD that cannot be disabled.
impl Setting<f64> for NanoUsd {
    fn read(field: &'static str, wire: f64, _: Self) -> Result<Self, ValidationError> {
        money::dollars(field, wire)
    }

    fn write(&self) -> f64 {
        money::to_dollars(*self)
    }
}

/// A flag.
impl Setting<Option<bool>> for bool {
    fn read(_: &'static str, wire: Option<bool>, default: Self) -> Result<Self, ValidationError> {
        Ok(wire.unwrap_or(default))
    }

    fn write(&self) -> Option<bool> {
        Some(*self)
    }
}

/// A ratio and a flag that enables it.
impl Setting<(f64, Option<bool>)> for Option<PerBillion> {
    fn read(
        field: &'static str,
        (ratio, enabled): (f64, Option<bool>),
        _: Self,
    ) -> Result<Self, ValidationError> {
        let ratio = money::ratio(field, ratio)?;
        Ok((enabled == Some(true)).then_some(ratio))
    }

    fn write(&self) -> (f64, Option<bool>) {
        (self.map_or(0.0, money::to_ratio), Some(self.is_some()))
    }
}

/// The budget threshold and the HITL mode. Only one of the modes uses the threshold.
impl Setting<(f64, i32)> for HitlRule {
    fn read(field: &'static str, (threshold, mode): (f64, i32), _: Self) -> Result<Self, ValidationError> {
        let threshold = money::ratio(field, threshold)?;
        Ok(match parse_enum("hitl_mode", mode)? {
            proto::HitlMode::HitlNever => Self::Never,
            proto::HitlMode::HitlOnDeny => Self::OnDeny,
            proto::HitlMode::HitlOnBudgetThreshold => Self::OnThreshold(threshold),
            proto::HitlMode::HitlAlways => Self::Always,
        })
    }

    fn write(&self) -> (f64, i32) {
        let (threshold, mode) = match *self {
            Self::Never => (0.0, proto::HitlMode::HitlNever),
            Self::OnDeny => (0.0, proto::HitlMode::HitlOnDeny),
            Self::OnThreshold(threshold) => {
                (money::to_ratio(threshold), proto::HitlMode::HitlOnBudgetThreshold)
            }
            Self::Always => (0.0, proto::HitlMode::HitlAlways),
        };
        (threshold, mode.into())
    }
}

/// The length of a fixed window in seconds, and its call limit. A limit of zero disables the
/// window.
impl Setting<(u32, u32)> for Option<Window> {
    fn read(field: &'static str, (seconds, calls): (u32, u32), _: Self) -> Result<Self, ValidationError> {
        let calls = call_limit(field, seconds, calls, "window_max_calls")?;
        Ok(calls.map(|(max_calls, duration)| Window { duration, max_calls }))
    }

    fn write(&self) -> (u32, u32) {
        self.map_or((0, 0), |window| {
            (whole_seconds(window.duration), window.max_calls)
        })
    }
}

/// The length of a sliding window in seconds, and its call limit. A limit of zero disables the
/// window.
impl Setting<(u32, u32)> for Option<Rate> {
    fn read(field: &'static str, (seconds, calls): (u32, u32), _: Self) -> Result<Self, ValidationError> {
        let calls = call_limit(field, seconds, calls, "rate_max_calls")?;
        Ok(calls.map(|(calls, span)| Rate { calls, span }))
    }

    fn write(&self) -> (u32, u32) {
        self.map_or((0, 0), |rate| (whole_seconds(rate.span), rate.calls))
    }
}

/// Parses a call limit and its window. A nonzero limit requires a nonzero window.
fn call_limit(
    field: &'static str,
    seconds: u32,
    calls: u32,
    calls_field: &str,
) -> Result<Option<(u32, DurationNs)>, ValidationError> {
    match (above_zero(calls), nonzero_duration(seconds)) {
        (Some(calls), Some(span)) => Ok(Some((calls, span))),
        (Some(_), None) => reject(field, format!("must be at least 1 if {calls_field} is set")),
        (None, _) => Ok(None),
    }
}

/// The ID of a named guard. An empty string means none.
impl Setting<String> for Option<GuardId> {
    fn read(field: &'static str, wire: String, _: Self) -> Result<Self, ValidationError> {
        optional(field, &wire, GuardId::parse)
    }

    fn write(&self) -> String {
        self.as_ref().map_or("", GuardId::as_str).to_owned()
    }
}

/// A list of agent IDs, or of prefixes that end in `*`.
impl Setting<Vec<String>> for Vec<AgentPattern> {
    fn read(field: &'static str, wire: Vec<String>, _: Self) -> Result<Self, ValidationError> {
        check_length(field, wire.len())?;
        let pattern = |text: &String| match text.strip_suffix('*') {
            Some("") => Ok(AgentPattern::Prefix(String::new())),
            Some(prefix) => id(field, AgentId::parse(prefix))
                .map(|prefix| AgentPattern::Prefix(prefix.as_str().to_owned())),
            None => id(field, AgentId::parse(text)).map(AgentPattern::Exact),
        };
        wire.iter().map(pattern).collect()
    }

    fn write(&self) -> Vec<String> {
        let text = |pattern: &AgentPattern| match pattern {
            AgentPattern::Exact(agent) => agent.as_str().to_owned(),
            AgentPattern::Prefix(_) | AgentPattern::Delegated(_) => pattern.to_string(),
        };
        self.iter().map(text).collect()
    }
}

/// A list of tool names or patterns. An absent list allows all tools, and an empty list allows
/// none.
impl Setting<Option<proto::ToolList>> for Option<Vec<ToolPattern>> {
    fn read(field: &'static str, wire: Option<proto::ToolList>, _: Self) -> Result<Self, ValidationError> {
        let read = |list: proto::ToolList| {
            check_length(field, list.tools.len())?;
            tools(field, &list.tools)
        };
        wire.map(read).transpose()
    }

    fn write(&self) -> Option<proto::ToolList> {
        self.as_ref().map(|tools| proto::ToolList {
            tools: tools.iter().map(|tool| tool.as_str().to_owned()).collect(),
        })
    }
}

/// A list of model names or patterns. An absent list allows all models, and an empty list allows
/// none.
impl Setting<Option<proto::ModelList>> for Option<Vec<Pattern>> {
    fn read(field: &'static str, wire: Option<proto::ModelList>, _: Self) -> Result<Self, ValidationError> {
        wire.map(|list| patterns(field, &list.models)).transpose()
    }

    fn write(&self) -> Option<proto::ModelList> {
        self.as_ref().map(|models| proto::ModelList {
            models: models.iter().map(ToString::to_string).collect(),
        })
    }
}

/// The built-in rules that `on_deny_rules` can list, by their codes in
/// docs/internals/specification.md. In the HITL mode `on_deny`, a listed rule requires approval
/// instead of denying the call.
const ON_DENY: [(&str, Rule); 11] = [
    // The budget is exhausted (R5), or the call would overrun it (R5b).
    ("R5", Rule::R5),
    ("R5b", Rule::R5b),
    // The call repeats an identical call too often.
    ("R6", Rule::R6),
    // The tool is not allowed.
    ("P2", Rule::P2),
    // A policy rule or a per-call requirement denies the call.
    ("P3", Rule::P3),
    // A limit of the agent or of a named guard is reached.
    ("Q1", Rule::Q1),
    // The session has timed out.
    ("Q3", Rule::Q3),
    // The rate limit of the sliding window or of the fixed window is reached.
    ("Q4_RATE", Rule::Q4Rate),
    ("Q4_WINDOW", Rule::Q4Window),
    // The session has made too many calls.
    ("Q5", Rule::Q5),
    // A loop or a series of failures was detected.
    ("Q6", Rule::Q6),
];

impl Setting<Option<proto::RuleList>> for RuleSet {
    fn read(field: &'static str, wire: Option<proto::RuleList>, _: Self) -> Result<Self, ValidationError> {
        let mut set = Self::EMPTY;
        for name in &wire.unwrap_or_default().rules {
            let Some((_, rule)) = ON_DENY.iter().find(|(known, _)| known == name) else {
                let known = ON_DENY.map(|(known, _)| known).join(", ");
                return reject(field, format!("must contain only these rules: {known}"));
            };
            set = set.with(*rule);
        }
        Ok(set)
    }

    fn write(&self) -> Option<proto::RuleList> {
        let set = ON_DENY.iter().filter(|(_, rule)| self.contains(*rule));
        let rules = set.map(|(name, _)| (*name).to_owned()).collect();
        Some(proto::RuleList { rules })
    }
}

/// A list of Ed25519 public keys in hexadecimal.
impl Setting<Vec<String>> for Option<Vec<[u8; 32]>> {
    fn read(field: &'static str, wire: Vec<String>, _: Self) -> Result<Self, ValidationError> {
        max_items(field, wire.len(), POLICY_KEYS_MAX)?;
        let key = |text: &String| {
            <[u8; 32]>::try_from(unhex(text)?)
                .ok()
                .filter(haltgate_audit::crypto::signer::is_valid_key)
        };
        let keys: Option<_> = wire.iter().map(key).collect();
        keys.map(non_empty).ok_or_else(|| {
            let reason = "must contain Ed25519 public keys of 64 hexadecimal digits each";
            ValidationError::new(field, reason)
        })
    }

    fn write(&self) -> Vec<String> {
        self.iter().flatten().map(|key| hex(key)).collect()
    }
}

/// Converts a number of seconds to a duration. Returns `None` for 0.
fn nonzero_duration(seconds: u32) -> Option<DurationNs> {
    above_zero(seconds).map(|seconds| DurationNs::from_secs(u64::from(seconds)))
}

fn whole_seconds(duration: DurationNs) -> u32 {
    u32::try_from(duration.secs()).unwrap_or(u32::MAX)
}

impl Setting<Vec<proto::ToolFact>> for Option<Catalog> {
    fn read(field: &'static str, wire: Vec<proto::ToolFact>, _: Self) -> Result<Self, ValidationError> {
        parse_catalog(field, &wire)
    }

    fn write(&self) -> Vec<proto::ToolFact> {
        let rows = self.iter().flat_map(|catalog| catalog.0.iter());
        rows.map(tool_fact_message).collect()
    }
}

/// The operations that each tool type permits. An empty list permits all operations.
impl Setting<Vec<proto::DecisionType>> for Option<Vec<DecisionType>> {
    fn read(field: &'static str, wire: Vec<proto::DecisionType>, _: Self) -> Result<Self, ValidationError> {
        check_length(field, wire.len())?;
        let row = |row: &proto::DecisionType| {
            Ok(DecisionType {
                name: id("type", Keyword::parse(&row.r#type))?,
                operations: parse_names("operations", &row.operations)?,
            })
        };
        parse_list(field, &wire, row).map(non_empty)
    }

    fn write(&self) -> Vec<proto::DecisionType> {
        let row = |row: &DecisionType| proto::DecisionType {
            r#type: row.name.to_string(),
            operations: texts(&row.operations),
        };
        self.iter().flatten().map(row).collect()
    }
}

/// A list of names. An empty list means that the setting is not used.
impl Setting<Vec<String>> for Option<Vec<Keyword>> {
    fn read(field: &'static str, wire: Vec<String>, _: Self) -> Result<Self, ValidationError> {
        parse_names(field, &wire).map(non_empty)
    }

    fn write(&self) -> Vec<String> {
        texts(self.iter().flatten())
    }
}

/// The roots of the workspace.
impl Setting<Vec<String>> for Option<Vec<String>> {
    fn read(field: &'static str, wire: Vec<String>, _: Self) -> Result<Self, ValidationError> {
        check_length(field, wire.len())?;
        for root in wire.iter().filter(|root| *root != PROJECT_DIRECTORY) {
            bounded(field, root, 1, DIRECTORY_BYTES_MAX)?;
            let problem = if !root.starts_with(['/', '~']) {
                "is not an absolute path; use `.` for the project directory that the client reports"
            } else if root.contains(['*', '$']) {
                "has a wildcard or a variable; list each directory by its name"
            } else if !can_be_workspace(root) {
                "is the root directory or a home directory; name the directory of the project"
            } else {
                continue;
            };
            return reject(field, format!("contains {root:?}, which {problem}"));
        }
        Ok(non_empty(wire))
    }

    fn write(&self) -> Vec<String> {
        self.clone().unwrap_or_default()
    }
}
