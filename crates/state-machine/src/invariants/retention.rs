//! Invariants that ensure that idle sessions and old nonces are eventually deleted.

use std::collections::BTreeMap;

use super::Check;
use crate::row::{Key, Row, SessionStatus, Timer};

impl Check<'_> {
    /// Checks that every open session has one idle timer, that only stale sessions are evicted, and
    /// that pruning will find every expiring nonce.
    pub(super) fn retention(&mut self) {
        let mut idle_timers = BTreeMap::<_, Vec<_>>::new();
        for key in self.rows.keys() {
            if let Key::Timer(at, Timer::SessionIdle(id)) = key {
                idle_timers.entry(id).or_default().push(*at);
            }
        }
        for (key, row) in self.rows {
            let is_valid = match (key, row) {
                (Key::Session(id), Row::Session(session)) => {
                    let timers = idle_timers.remove(id).unwrap_or_default();
                    match session.evicted_until {
                        Some(at) => session.status == SessionStatus::Stale && timers == [at],
                        None => session.status == SessionStatus::Terminated || timers.len() == 1,
                    }
                }
                (Key::ExpiringNonce(id, time, _), _) => self
                    .find_session(id)
                    .is_some_and(|session| session.forgotten_to <= Some(*time)),
                _ => true,
            };
            self.require(is_valid, || {
                format!("the cleanup of {key:?} is not scheduled correctly")
            });
        }
    }
}
