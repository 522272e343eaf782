//! How each type of a guard's settings stands on the wire.

use decision::RuleSet;
use decision::breaker::limits::Rate;
use decision::{
    AgentId, Breakers, DurationNs, GuardId, HitlRule, NanoUsd, PerBillion, Rule, ToolPattern, hex, unhex,
};
use machine::Window;
use machine::command::AgentPattern;
use machine::row::guard::POLICY_KEYS_MAX;

use super::{above_zero, any, at_most, breakers, tools};
use crate::money;
use crate::proto::shackle::v1 as proto;
use crate::validate::{ValidationError, id, known, optional};

/// A setting as one field of the wire, or as several that belong together.
pub(crate) trait Setting<Wire>: Sized {
    /// Reads it; what is refused has the name of the field. `shipped` stands for what the wire does not say, where
    /// saying nothing does not mean "off".
    fn read(field: &'static str, wire: Wire, shipped: Self) -> Result<Self, ValidationError>;

    fn write(&self) -> Wire;
}

/// The same here and there.
impl<T: Clone> Setting<T> for T {
    fn read(_: &'static str, wire: T, _: T) -> Result<T, ValidationError> {
        Ok(wire)
    }

    fn write(&self) -> T {
        self.clone()
    }
}

/// A number; 0 is off.
impl Setting<u32> for Option<u32> {
    fn read(_: &'static str, wire: u32, _: Self) -> Result<Self, ValidationError> {
        Ok(above_zero(wire))
    }

    fn write(&self) -> u32 {
        self.unwrap_or(0)
    }
}

/// A large number; 0 is off. Files have 63 bits for it.
impl Setting<u64> for Option<u64> {
    fn read(field: &'static str, wire: u64, _: Self) -> Result<Self, ValidationError> {
        match i64::try_from(wire) {
            Ok(0) => Ok(None),
            Ok(_) => Ok(Some(wire)),
            Err(_) => Err(ValidationError::new(field, "must be below 2^63")),
        }
    }

    fn write(&self) -> u64 {
        self.unwrap_or(0)
    }
}

/// Seconds; 0 is off.
impl Setting<u32> for Option<DurationNs> {
    fn read(_: &'static str, wire: u32, _: Self) -> Result<Self, ValidationError> {
        Ok(span(wire))
    }

    fn write(&self) -> u32 {
        self.map_or(0, whole_seconds)
    }
}

/// Seconds that cannot be off; 0 is what is shipped.
impl Setting<u32> for DurationNs {
    fn read(_: &'static str, wire: u32, shipped: Self) -> Result<Self, ValidationError> {
        Ok(span(wire).unwrap_or(shipped))
    }

    fn write(&self) -> u32 {
        whole_seconds(*self)
    }
}

/// Dollars; 0 is off.
impl Setting<f64> for Option<NanoUsd> {
    fn read(field: &'static str, wire: f64, _: Self) -> Result<Self, ValidationError> {
        money::amount(field, wire, "", None)
    }

    fn write(&self) -> f64 {
        self.map_or(0.0, money::to_dollars)
    }
}

/// Dollars, of which 0 is an amount too; absent is off.
impl Setting<Option<f64>> for Option<NanoUsd> {
    fn read(field: &'static str, wire: Option<f64>, _: Self) -> Result<Self, ValidationError> {
        wire.map(|usd| money::dollars(field, usd)).transpose()
    }

    fn write(&self) -> Option<f64> {
        self.map(money::to_dollars)
    }
}

/// Dollars that cannot be off; absent is what is shipped.
impl Setting<Option<f64>> for NanoUsd {
    fn read(field: &'static str, wire: Option<f64>, shipped: Self) -> Result<Self, ValidationError> {
        wire.map_or(Ok(shipped), |usd| money::dollars(field, usd))
    }

    fn write(&self) -> Option<f64> {
        Some(money::to_dollars(*self))
    }
}

/// A ratio; 0 is off.
impl Setting<f64> for Option<PerBillion> {
    fn read(field: &'static str, wire: f64, _: Self) -> Result<Self, ValidationError> {
        Ok(Some(money::ratio(field, wire)?).filter(|ratio| *ratio > PerBillion::ZERO))
    }

    fn write(&self) -> f64 {
        self.map_or(0.0, money::to_ratio)
    }
}

/// A ratio, and whether it holds.
impl Setting<(f64, bool)> for Option<PerBillion> {
    fn read(field: &'static str, (ratio, holds): (f64, bool), _: Self) -> Result<Self, ValidationError> {
        let ratio = money::ratio(field, ratio)?;
        Ok(holds.then_some(ratio))
    }

    fn write(&self) -> (f64, bool) {
        (self.map_or(0.0, money::to_ratio), self.is_some())
    }
}

/// The threshold, and the mode that may need it.
impl Setting<(f64, i32)> for HitlRule {
    fn read(field: &'static str, (threshold, mode): (f64, i32), _: Self) -> Result<Self, ValidationError> {
        let threshold = money::ratio(field, threshold)?;
        Ok(match known("hitl_mode", mode)? {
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

/// The length in seconds, and the calls; no calls is off.
impl Setting<(u32, u32)> for Option<Window> {
    fn read(field: &'static str, (seconds, calls): (u32, u32), _: Self) -> Result<Self, ValidationError> {
        let calls = calls_within(field, seconds, calls, "window_max_calls")?;
        Ok(calls.map(|(max_calls, duration)| Window { duration, max_calls }))
    }

    fn write(&self) -> (u32, u32) {
        self.map_or((0, 0), |window| {
            (whole_seconds(window.duration), window.max_calls)
        })
    }
}

/// The same.
impl Setting<(u32, u32)> for Option<Rate> {
    fn read(field: &'static str, (seconds, calls): (u32, u32), _: Self) -> Result<Self, ValidationError> {
        let calls = calls_within(field, seconds, calls, "rate_max_calls")?;
        Ok(calls.map(|(calls, span)| Rate { calls, span }))
    }

    fn write(&self) -> (u32, u32) {
        self.map_or((0, 0), |rate| (whole_seconds(rate.span), rate.calls))
    }
}

fn calls_within(
    field: &'static str,
    seconds: u32,
    calls: u32,
    of_calls: &str,
) -> Result<Option<(u32, DurationNs)>, ValidationError> {
    match (above_zero(calls), span(seconds)) {
        (Some(calls), Some(span)) => Ok(Some((calls, span))),
        (Some(_), None) => Err(ValidationError::new(
            field,
            format!("must be at least 1 when {of_calls} is set"),
        )),
        (None, _) => Ok(None),
    }
}

/// A guard's id; empty is none.
impl Setting<String> for Option<GuardId> {
    fn read(field: &'static str, wire: String, _: Self) -> Result<Self, ValidationError> {
        optional(field, &wire, GuardId::parse)
    }

    fn write(&self) -> String {
        self.as_ref().map_or("", GuardId::as_str).to_owned()
    }
}

/// Ids of agents, or prefixes of them with a `*` behind.
impl Setting<Vec<String>> for Vec<AgentPattern> {
    fn read(field: &'static str, wire: Vec<String>, _: Self) -> Result<Self, ValidationError> {
        at_most(field, wire.len())?;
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
            AgentPattern::Prefix(prefix) => format!("{prefix}*"),
        };
        self.iter().map(text).collect()
    }
}

/// Names or patterns of tools; absent is every tool, an empty list is none.
impl Setting<Option<proto::ToolList>> for Option<Vec<ToolPattern>> {
    fn read(field: &'static str, wire: Option<proto::ToolList>, _: Self) -> Result<Self, ValidationError> {
        let read = |list: proto::ToolList| {
            at_most(field, list.tools.len())?;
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

/// Rules whose denial `on_deny` may turn into a question, by their words.
const ON_DENY: [(&str, Rule); 11] = [
    ("R5", Rule::R5),
    ("R5b", Rule::R5b),
    ("R6", Rule::R6),
    ("P2", Rule::P2),
    ("P3", Rule::P3),
    ("Q1", Rule::Q1),
    ("Q3", Rule::Q3),
    ("Q4_RATE", Rule::Q4Rate),
    ("Q4_WINDOW", Rule::Q4Window),
    ("Q5", Rule::Q5),
    ("Q6", Rule::Q6),
];

impl Setting<Vec<String>> for RuleSet {
    fn read(field: &'static str, wire: Vec<String>, _: Self) -> Result<Self, ValidationError> {
        wire.iter().try_fold(Self::EMPTY, |set, word| {
            match ON_DENY.iter().find(|(known, _)| known == word) {
                Some((_, rule)) => Ok(set.with(*rule)),
                None => {
                    let known = ON_DENY.map(|(known, _)| known).join(", ");
                    Err(ValidationError::new(field, format!("must be of {known}")))
                }
            }
        })
    }

    fn write(&self) -> Vec<String> {
        let set = ON_DENY.iter().filter(|(_, rule)| self.contains(*rule));
        set.map(|(word, _)| (*word).to_owned()).collect()
    }
}

/// Absent is what is shipped.
impl Setting<Option<proto::Breakers>> for Breakers {
    fn read(
        field: &'static str,
        wire: Option<proto::Breakers>,
        shipped: Self,
    ) -> Result<Self, ValidationError> {
        wire.map_or(Ok(shipped), |wire| {
            breakers::read(&wire).map_err(|invalid| invalid.within(field))
        })
    }

    fn write(&self) -> Option<proto::Breakers> {
        Some(breakers::write(self))
    }
}

/// Public keys in hexadecimal.
impl Setting<Vec<String>> for Option<Vec<[u8; 32]>> {
    fn read(field: &'static str, wire: Vec<String>, _: Self) -> Result<Self, ValidationError> {
        if wire.len() > POLICY_KEYS_MAX {
            return Err(ValidationError::new(
                field,
                format!("must be at most {POLICY_KEYS_MAX}"),
            ));
        }
        let key = |text: &String| {
            <[u8; 32]>::try_from(unhex(text)?)
                .ok()
                .filter(audit::bundle::is_key)
        };
        let keys: Option<_> = wire.iter().map(key).collect();
        keys.map(any).ok_or_else(|| {
            ValidationError::new(field, "must be Ed25519 public keys, 64 hexadecimal digits each")
        })
    }

    fn write(&self) -> Vec<String> {
        self.iter().flatten().map(|key| hex(key)).collect()
    }
}

fn span(seconds: u32) -> Option<DurationNs> {
    above_zero(seconds).map(|seconds| DurationNs::from_secs(u64::from(seconds)))
}

fn whole_seconds(span: DurationNs) -> u32 {
    u32::try_from(span.secs()).unwrap_or(u32::MAX)
}
