//! Computes the risk level of a call, and what the guards on its path require at that level.
//!
//! INVARIANT: a call has one level, and the table of every guard applies to it separately. A guard
//! can therefore add requirements, but cannot remove those of another guard.
//!
//! Merging the tables would let a lower guard add eligible approvers or evidence keys. The
//! requirements are checked again at each vote and when the approval is used. Writing a guard
//! therefore does not search for approvals, and an edit cannot exceed the approved level.

use std::collections::BTreeMap;

use haltgate_decision::DurationNs;
use haltgate_decision::facts::Mode;
use haltgate_decision::policy::Hits;

use crate::guard::applicable_guards::GuardPath;
use crate::guard::evidence::Sources;
use crate::row::guard::Setting;
use crate::row::level::{Ballot, Level, Requirement};
use crate::row::{Approval, Guard};

/// The risk of a call and its consequences.
#[derive(Debug, Clone, Copy, Default)]
pub struct Risk {
    pub(crate) points: u32,
    /// The risk level.
    pub level: u32,
    /// Whether the level is above the `max_level` of a guard.
    pub is_too_high: bool,
    /// Whether the level requires more evidence than the call has.
    pub lacks_evidence: bool,
    /// Whether the level requires approval.
    pub needs_approval: bool,
}

impl Risk {
    /// Assesses a call whose tool has the level `tool_level`. `hits` has the rule results of each
    /// guard. `Mode::Observe` includes the guards in observe mode.
    pub(crate) fn assess(
        path: &GuardPath,
        mode: Mode,
        tool_level: u32,
        hits: &[Hits],
        sources: &Sources,
    ) -> Self {
        let all = path.guards().iter().map(|(_, guard)| guard).zip(hits);
        // A suspended guard still raises the level, because the other owner's guards can act on it.
        let guards = all.filter(|(guard, _)| mode == Mode::Observe || guard.is_configured());
        let mut risk = Self {
            level: tool_level,
            ..Self::default()
        };
        // A rule ID counts once, so that two guards that extend one preset do not double its points.
        let mut points_by_rule = BTreeMap::new();
        for rule in guards
            .clone()
            .flat_map(|(guard, hits)| hits.scoring_rules(&guard.rules))
        {
            let points = points_by_rule.entry(&rule.id).or_insert(0);
            *points = rule.points.unwrap_or(0).max(*points);
            risk.level = risk.level.max(rule.level.unwrap_or(0));
        }
        if points_by_rule.is_empty() && risk.level == 0 {
            return risk;
        }
        risk.points = points_by_rule.into_values().fold(0, u32::saturating_add);
        for row in guards.clone().flat_map(|(guard, _)| &guard.levels) {
            if row.points.is_some_and(|threshold| risk.points >= threshold) {
                risk.level = risk.level.max(row.level);
            }
        }
        for (guard, _) in guards.filter(|(guard, _)| mode == Mode::Observe || !guard.is_suspended()) {
            risk.is_too_high |= guard.max_level.is_some_and(|max| risk.level > max);
            if let Some(row) = row_for(guard, risk.level) {
                risk.needs_approval |= row.approvers > 0;
                risk.lacks_evidence |= sources.count_for(guard) < row.evidence;
            }
        }
        risk
    }
}

/// Returns the guard's row for a level, which is the highest one that is not above it.
fn row_for(guard: &Guard, level: u32) -> Option<&Level> {
    guard.levels.iter().rfind(|row| row.level <= level)
}

/// Returns a ballot without votes, or `None` if no enforced guard has a table of levels.
pub(crate) fn ballot(path: &GuardPath, level: u32, points: u32) -> Option<Box<Ballot>> {
    let has_levels = path.enforced().any(|(_, guard)| !guard.levels.is_empty());
    has_levels.then(|| {
        Box::new(Ballot {
            level,
            points,
            requirements: requirements(path, level).collect(),
            votes: Vec::new(),
        })
    })
}

fn requirements(path: &GuardPath, level: u32) -> impl Iterator<Item = Requirement> {
    path.enforced().filter_map(move |(scope, guard)| {
        let row = row_for(guard, level).filter(|row| row.approvers > 0)?;
        Some(Requirement {
            guard: scope.to_string(),
            guard_digest: guard.digest(),
            level: row.level,
            approvers: row.approvers,
            eligible: row.eligible.clone(),
        })
    })
}

/// Returns the lifetime of an approval request at a level. The TTL of a level replaces the default,
/// but does not extend an `approval_ttl` that a guard sets. An owned guard can only shorten it.
pub(crate) fn approval_ttl(path: &GuardPath, level: u32) -> DurationNs {
    let general = path.effective().approval_ttl;
    let is_set = path
        .enforced()
        .any(|(_, guard)| guard.explicit_settings().contains(&Setting::approval_ttl));
    let ttls = path.enforced().filter_map(|(_, guard)| {
        let ttl = row_for(guard, level)?.ttl?;
        Some(if is_set || !guard.owners.is_empty() {
            ttl.min(general)
        } else {
            ttl
        })
    });
    ttls.min().unwrap_or(general)
}

/// Returns the next level that requires approvers, if every guard's `max_level` permits it.
pub(crate) fn next_level(path: &GuardPath, level: u32) -> Option<u32> {
    let rows = path.enforced().flat_map(|(_, guard)| &guard.levels);
    let next = rows
        .filter(|row| row.level > level && row.approvers > 0)
        .map(|row| row.level)
        .min()?;
    path.enforced()
        .all(|(_, guard)| guard.max_level.is_none_or(|max| next <= max))
        .then_some(next)
}

/// Returns whether an approval is insufficient for a call that now has `level`. That is the case if
/// a guard that required it has changed, or if a guard now requires more than it did when the
/// request was opened.
pub(crate) fn is_void(path: &GuardPath, approval: Option<&Approval>, level: u32) -> bool {
    let stored = approval.map(Approval::requirements).unwrap_or_default();
    let is_current = |old: &Requirement| {
        path.enforced()
            .any(|(scope, guard)| guard.digest() == old.guard_digest && scope.to_string() == old.guard)
    };
    let is_covered = |new: Requirement| {
        stored
            .iter()
            .any(|old| old.guard == new.guard && old.level >= new.level)
    };
    !stored.iter().all(is_current) || !requirements(path, level).all(is_covered)
}
