//! Checks that tracked and aborted calls agree with the rows of those calls.

use haltgate_decision::SessionId;

use super::Check;
use crate::row::outcome::{ABORTED_CALLS_MAX, CallState, TRACKED_CALLS_MAX, TrackedCalls};
use crate::row::{Call, Key, Phase, Row, Timer};

impl Check<'_> {
    pub(super) fn outcomes(&mut self) {
        for (key, row) in self.rows {
            match (key, row) {
                (_, Row::TrackedCalls(tracked)) => self.tracked_calls(key, tracked),
                (Key::Call(id, number), Row::Call(call)) if is_running(call) => {
                    self.running_call(id, *number, call)
                }
                (Key::Session(id), Row::Session(session)) => {
                    let count = session.aborted_calls.as_ref().map_or(0, Vec::len);
                    self.require(count <= ABORTED_CALLS_MAX, || {
                        format!("session {id} announces {count} aborts")
                    });
                }
                _ => {}
            }
        }
    }

    /// Checks that a tracked call is unresolved exactly if it is no longer running.
    fn tracked_calls(&mut self, key: &Key, tracked: &TrackedCalls) {
        let is_valid = (1..=TRACKED_CALLS_MAX).contains(&tracked.calls.len())
            && tracked
                .calls
                .is_sorted_by(|a, b| (&a.session, a.number) < (&b.session, b.number));
        self.require(is_valid, || format!("{key:?} is empty, too long or not sorted"));
        for call in &tracked.calls {
            let running = self.find_call(&call.session, call.number).is_some_and(is_running);
            self.require(running == (call.state == CallState::Running), || {
                format!("{call:?} disagrees with the row of the call")
            });
        }
    }

    /// Checks that a running call has not lost its tracking or its deadline.
    fn running_call(&mut self, id: &SessionId, number: u64, call: &Call) {
        let session = self.find_session(id).filter(|session| session.ended_at.is_none());
        let (Some(session), Some(supervision)) = (session, &call.supervision) else {
            return;
        };
        let row = self.rows.get(&Key::TrackedCalls(
            session.organization.clone(),
            session.agent.clone(),
        ));
        let is_listed =
            matches!(row, Some(Row::TrackedCalls(tracked)) if tracked.position(id, number).is_ok());
        self.require(is_listed == supervision.is_tracked, || {
            format!("call {id}/{number} and its agent disagree on whether it is tracked")
        });
        let timer = supervision
            .deadline
            .map(|at| Key::Timer(at, Timer::CallDeadline(id.clone(), number)));
        self.require(timer.is_none_or(|timer| self.rows.contains_key(&timer)), || {
            format!("call {id}/{number} has a deadline without a timer")
        });
    }
}

fn is_running(call: &Call) -> bool {
    call.phase == Phase::Allowed && call.aborted().is_none()
}
