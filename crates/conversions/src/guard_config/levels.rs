//! Conversion of a guard's approval levels and owners.

use haltgate_decision::tool_catalog::LEVEL_MAX;
use haltgate_decision::{DurationNs, Pattern};
use haltgate_protocol::guard_config::{above_zero, check_length, parse_list, patterns, texts};
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_protocol::validate::{ValidationError, max_items, reject};
use haltgate_state_machine::Guard;
use haltgate_state_machine::guard::owners::forbidden_setting;
use haltgate_state_machine::row::level::{Level, USER_PATTERNS_MAX, check_levels, is_user_pattern};

use super::limits::key;
use super::setting::Setting;

/// Validates the levels and the owners of a guard that includes the content of its presets.
pub(super) fn check(guard: &Guard) -> Result<(), ValidationError> {
    let (field, reason) = match (check_levels(&guard.levels), forbidden_setting(guard)) {
        (Err(error), _) => error,
        (Ok(()), Some(setting)) => (
            key(guard, setting),
            "cannot be set in a guard that has owners; move it to a parent guard",
        ),
        (Ok(()), None) => return Ok(()),
    };
    Err(ValidationError {
        field: field.into(),
        reason: reason.to_owned(),
    })
}

pub(super) fn max_level(level: Option<u32>) -> Result<Option<u32>, ValidationError> {
    if level > Some(LEVEL_MAX) {
        return reject("max_level", format!("must be at most {LEVEL_MAX}"));
    }
    Ok(level)
}

impl Setting<Vec<proto::Level>> for Vec<Level> {
    fn read(field: &'static str, wire: Vec<proto::Level>, _: Self) -> Result<Self, ValidationError> {
        check_length(field, wire.len())?;
        parse_list(field, &wire, |row| {
            Ok(Level {
                level: row.level,
                points: above_zero(row.points),
                approvers: row.approvers,
                eligible: patterns("eligible", &row.eligible)?,
                evidence: row.evidence,
                ttl: above_zero(row.ttl_seconds).map(|seconds| DurationNs::from_secs(seconds.into())),
            })
        })
    }

    fn write(&self) -> Vec<proto::Level> {
        let message = |row: &Level| proto::Level {
            level: row.level,
            points: row.points.unwrap_or(0),
            approvers: row.approvers,
            eligible: texts(&row.eligible),
            evidence: row.evidence,
            ttl_seconds: row.ttl.write(),
        };
        self.iter().map(message).collect()
    }
}

/// The patterns for a guard's owners.
impl Setting<Vec<String>> for Vec<Pattern> {
    fn read(field: &'static str, wire: Vec<String>, _: Self) -> Result<Self, ValidationError> {
        max_items(field, wire.len(), USER_PATTERNS_MAX)?;
        let owners = patterns(field, &wire)?;
        if !owners
            .iter()
            .all(|owner| is_user_pattern(owner, &["approver", "auditor"]))
        {
            let reason = "must contain patterns such as `approver/ada` or `auditor/team-*`; operators and admins can already edit every guard";
            return reject(field, reason);
        }
        Ok(owners)
    }

    fn write(&self) -> Vec<String> {
        texts(self)
    }
}
