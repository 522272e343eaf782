//! Checks that every check-in requirement has exactly one timer, and that a scope that a detector
//! has stopped is still stopped.

use super::Check;
use crate::row::{Key, Row, Timer};

impl Check<'_> {
    pub(super) fn detectors(&mut self) {
        let rows = self.rows;
        for (key, row) in rows {
            let is_consistent = match (key, row) {
                (Key::CheckIn(id), Row::CheckInRequirement(requirement)) => rows.contains_key(&Key::Timer(
                    requirement.deadline,
                    Timer::CheckInDeadline(id.clone()),
                )),
                (Key::Timer(at, Timer::CheckInDeadline(id)), _) => matches!(
                    rows.get(&Key::CheckIn(id.clone())),
                    Some(Row::CheckInRequirement(requirement)) if requirement.deadline == *at
                ),
                (_, Row::Halts(halts)) => halts.all.iter().all(|halt| {
                    halt.detector_mode
                        .is_none_or(|mode| halt.engaged && halt.mode >= mode && halt.until.is_none())
                }),
                _ => true,
            };
            self.require(is_consistent, || {
                format!("the detector state of {key:?} is inconsistent")
            });
        }
    }
}
