//! The stop state of the sessions that share a client's event stream.
//!
//! A stop stays in effect while the client is disconnected, until a new stream shows that it was
//! lifted.

use std::collections::{BTreeSet, HashMap};

use haltgate_guarded_call::Stop;
use haltgate_protocol::agent::WATCHED_SESSIONS_MAX;
use haltgate_protocol::proto::shackle::v1 as sp;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

/// Publishes why a session's running tools must stop, or `None` while they may continue.
pub(crate) type StopSender = watch::Sender<Option<Stop>>;

/// The state that a client's sessions share with the task that reads their stream.
#[derive(Debug, Default)]
pub(crate) struct SessionWatch {
    pub sessions: Mutex<WatchedSessions>,
    pub has_new_session: Notify,
}

#[derive(Debug, Default)]
pub(crate) struct WatchedSessions {
    members: HashMap<String, Member>,
    /// The changes that have not been sent to the current stream.
    added: BTreeSet<String>,
    removed: BTreeSet<String>,
    /// Whether a task is responsible for the stream.
    pub has_task: bool,
    /// Whether the current stream has reported its initial state.
    pub is_connected: bool,
}

#[derive(Debug, Default)]
struct Member {
    stop: StopSender,
    /// The session's state, as the current stream has reported it.
    is_halted: bool,
    is_aborted: bool,
}

impl WatchedSessions {
    /// Watches a session for as long as it has a receiver.
    pub fn add(&mut self, id: &str) -> (StopSender, watch::Receiver<Option<Stop>>) {
        let member = self.members.entry(id.to_owned()).or_insert_with(|| {
            self.added.insert(id.to_owned());
            Member::default()
        });
        (member.stop.clone(), member.stop.subscribe())
    }

    pub fn remove_if_unused(&mut self, id: &str) {
        if self.members.get(id).is_some_and(|member| member.stop.is_closed()) {
            self.members.remove(id);
            if !self.added.remove(id) {
                self.removed.insert(id.to_owned());
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Returns the sessions with which to open a new stream. If there are none, the task must end.
    pub fn start_stream(&mut self) -> Option<Vec<String>> {
        self.removed.clear();
        for (id, member) in &mut self.members {
            (member.is_halted, member.is_aborted) = (false, false);
            self.added.insert(id.clone());
        }
        self.has_task = !self.is_empty();
        self.has_task.then(|| take_batch(&mut self.added))
    }

    /// Returns the sessions to add to the stream and to remove from it, if there are any.
    pub fn take_update(&mut self) -> Option<(Vec<String>, Vec<String>)> {
        // A session that was resumed after its removal must stay.
        self.removed.retain(|id| !self.members.contains_key(id));
        let has_changes = !self.added.is_empty() || !self.removed.is_empty();
        has_changes.then(|| (take_batch(&mut self.added), take_batch(&mut self.removed)))
    }

    pub fn apply(&mut self, event: &sp::WatchControlResponse) {
        if event.kind() == sp::ControlKind::Ready {
            self.is_connected = true;
            // A stream starts with the stops that are in effect, so any others were lifted.
            let reported = self.members.iter().filter(|(id, _)| !self.added.contains(*id));
            reported.for_each(|(_, member)| member.lift_unless_stopped());
        } else if let Some(member) = self.members.get_mut(&event.session_id) {
            member.apply(event);
        }
    }
}

impl Member {
    fn apply(&mut self, event: &sp::WatchControlResponse) {
        match event.kind() {
            sp::ControlKind::Halt | sp::ControlKind::Abort => {
                self.is_halted |= event.kind() == sp::ControlKind::Halt;
                self.is_aborted |= event.kind() == sp::ControlKind::Abort;
                self.stop.send_replace(Some(Stop {
                    reason: event.reason.clone(),
                    log_index: event.log_index,
                    is_lifted: false,
                }));
            }
            sp::ControlKind::Resume => (self.is_halted, self.is_aborted) = (false, false),
            // A pause replaces a halt, and lets running tools finish.
            sp::ControlKind::Pause => self.is_halted = false,
            // This client cancels tools only if their whole session stops.
            sp::ControlKind::AbortCall
            | sp::ControlKind::Approval
            | sp::ControlKind::Ready
            | sp::ControlKind::Unspecified => return,
        }
        self.lift_unless_stopped();
    }

    fn lift_unless_stopped(&self) {
        if !self.is_halted && !self.is_aborted {
            Stop::lift(&self.stop);
        }
    }
}

/// Removes as many sessions as fit in one request.
fn take_batch(sessions: &mut BTreeSet<String>) -> Vec<String> {
    Vec::from_iter(std::iter::from_fn(|| sessions.pop_first()).take(WATCHED_SESSIONS_MAX))
}

#[cfg(test)]
mod tests {
    use haltgate_protocol::proto::shackle::v1::ControlKind::{Abort, Halt, Pause, Ready};
    use haltgate_protocol::proto::shackle::v1::WatchControlResponse;

    use super::WatchedSessions;

    #[test]
    fn stop_survives_a_disconnection_until_a_new_stream_shows_none() {
        let mut sessions = WatchedSessions::default();
        let ((_, stop), (_, other)) = (sessions.add("a"), sessions.add("b"));
        // Each row has the events of one connection, and whether tools must stop afterward.
        for (kinds, is_stopped) in [
            (&[Ready, Halt][..], true),
            (&[], true),
            (&[Halt, Ready], true),
            (&[Ready], false),
            (&[Halt, Abort, Pause], true),
            (&[Halt, Pause], false),
        ] {
            assert_eq!(sessions.start_stream().unwrap(), ["a", "b"]);
            for kind in kinds {
                sessions.apply(&WatchControlResponse {
                    kind: (*kind).into(),
                    session_id: "a".to_owned(),
                    ..WatchControlResponse::default()
                });
            }
            let is_in_effect = stop.borrow().as_ref().is_some_and(|stop| !stop.is_lifted);
            assert_eq!(is_in_effect, is_stopped, "{kinds:?}");
            assert!(other.borrow().is_none());
        }
    }
}
