//! Invariants of the indexes and totals that save a command from reading many rows.

use std::collections::{BTreeMap, BTreeSet};

use haltgate_decision::facts::Mode;
use haltgate_decision::{SessionId, Timestamp};

use super::Check;
use crate::guard::tree;
use crate::row::budget_hold::HeldTotals;
use crate::row::{Key, Phase, Read as _, Row, Timer};

impl Check<'_> {
    /// Recomputes the indexes of guards and descendants, and the totals of the holds.
    pub(super) fn summaries(&mut self) {
        let (mut expected, mut stored) = (BTreeSet::new(), BTreeSet::new());
        let mut totals = BTreeMap::<SessionId, HeldTotals>::new();
        for (key, row) in self.rows {
            match (key, row) {
                (Key::ShadowGuard(_) | Key::GuardDependent(..) | Key::Descendant(..), _) => {
                    stored.extend([key.clone()])
                }
                (Key::Guard(scope), Row::SharedGuard(guard)) => {
                    expected.extend((guard.mode == Mode::Shadow).then(|| Key::ShadowGuard(scope.clone())));
                    expected.extend(tree::entries(self.rows, scope).into_iter().flatten().flatten())
                }
                (Key::Session(id), Row::Session(session)) if session.ended_at.is_none() => {
                    let ancestors = session.ancestors().iter();
                    expected.extend(ancestors.map(|ancestor| Key::Descendant(ancestor.clone(), id.clone())));
                    totals
                        .entry(session.ancestors().last().unwrap_or(id).clone())
                        .or_default();
                }
                (Key::Hold(id, number), Row::Hold(hold)) => {
                    let root = self
                        .find_session(id)
                        .and_then(|session| session.ancestors().last());
                    let is_open =
                        matches!(self.rows.call(id, *number), Ok(Some(call)) if call.phase == Phase::Allowed);
                    if let Some(total) = totals.get_mut(root.unwrap_or(id)).filter(|_| is_open) {
                        total.add(hold.open, hold.model_tokens);
                    }
                }
                _ => {}
            }
        }
        for key in expected.symmetric_difference(&stored) {
            self.require(false, || format!("index entry {key:?} is missing or obsolete"));
        }
        for (id, total) in totals {
            let stored = self.find_session(&id).map(|session| HeldTotals {
                unreported_tokens: 0,
                ..session.held
            });
            self.require(stored == Some(total), || {
                format!("session {id} has {stored:?}, but its holds add up to {total:?}")
            });
        }
    }

    /// Returns whether a timer will continue to end the session.
    pub(super) fn has_end_timer(&self, id: &SessionId) -> bool {
        let mut timers = self.rows.range(Key::Timer(Timestamp::ZERO, Timer::first())..);
        timers.any(|(key, _)| matches!(key, Key::Timer(_, Timer::SessionEnd(ending)) if ending == id))
    }
}
