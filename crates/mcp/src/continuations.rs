//! Remembers the calls that are waiting for input from the client.
//!
//! In revision 2026-07-28, a server that needs input answers `input_required`, and the client
//! repeats its request with the input and the server's `requestState`. That retry is the same call,
//! so it must not be charged or approved again. The proxy replaces the state with a random token
//! and keeps the server's state. Unlike a signed state, a token can be used only once, so a client
//! cannot replay it to run an allowed call twice.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use haltgate_decision::Digest;
use haltgate_model_api::Json;
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::message::REQUESTS_MAX;
use crate::running::Running;

/// How long the client has to repeat its request. It may have to ask its user first.
const LIFETIME: Duration = Duration::from_secs(15 * 60);

/// The state of a call that the client is expected to repeat.
pub enum Continuation {
    /// The call has been allowed, and the server has asked for input with this state.
    ServerInput(Box<Running>, Json<'static>),
    /// The call needs approval, and the client has been given a link. The model receives this text
    /// if the user does not open the link.
    Approval(String),
}

#[derive(Default)]
pub struct Continuations(Mutex<HashMap<String, Entry>>);

struct Entry {
    /// Identifies the method, the target and the arguments of the call.
    call: Digest,
    continuation: Continuation,
    _stops_timer: DropGuard,
}

impl Continuations {
    /// Stores a continuation and returns its token, or `None` if the table is full.
    pub fn insert(self: &Arc<Self>, call: Digest, continuation: Continuation) -> Option<String> {
        let mut entries = self.0.lock();
        if entries.len() >= REQUESTS_MAX {
            return None;
        }
        let (token, removed) = (haltgate_client::attempt_token(), CancellationToken::new());
        let entry = Entry {
            call,
            continuation,
            _stops_timer: removed.clone().drop_guard(),
        };
        entries.insert(token.clone(), entry);
        let (table, expired) = (Arc::clone(self), token.clone());
        tokio::spawn(async move {
            removed.run_until_cancelled(tokio::time::sleep(LIFETIME)).await;
            table.0.lock().remove(&expired);
        });
        Some(token)
    }

    /// Removes and returns the continuation for a token, if it belongs to this call.
    pub fn take(&self, token: &str, call: Digest) -> Option<Continuation> {
        let mut entries = self.0.lock();
        entries.get(token).filter(|entry| entry.call == call)?;
        entries.remove(token).map(|entry| entry.continuation)
    }

    pub fn clear(&self) {
        self.0.lock().clear();
    }
}
