//! Collects session heartbeats and commits them in batches, so that a heartbeat does not cost a log
//! entry.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use haltgate_decision::SessionId;
use haltgate_state_machine::command::RecordHeartbeats;
use haltgate_state_machine::{Command, Reply};
use parking_lot::Mutex;

use crate::proposal::batcher::Priority;
use crate::proposal::submit::Submitter;

/// How often the buffer is flushed. Agents send a heartbeat every 30 seconds.
const FLUSH_INTERVAL: Duration = Duration::from_secs(15);
/// The timeout of one `RecordHeartbeats` proposal.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of sessions in one command.
const MAX_SESSIONS_PER_COMMAND: usize = 2_048;

/// The sessions that have sent this node a heartbeat since the last flush.
#[derive(Debug, Default)]
pub(crate) struct HeartbeatBuffer(Mutex<BTreeSet<SessionId>>);

impl HeartbeatBuffer {
    pub fn insert(&self, session: SessionId) {
        self.0.lock().insert(session);
    }

    /// Flushes the buffer periodically until the node stops. Sessions stay in the buffer if the
    /// proposal fails, for example because disk space is low.
    pub async fn run(self: Arc<Self>, submitter: Arc<Submitter>) {
        while submitter.replica.is_running() {
            tokio::time::sleep(FLUSH_INTERVAL).await;
            let mut sessions = self.take_batch();
            while !sessions.is_empty() {
                let command = Command::RecordHeartbeats(RecordHeartbeats {
                    sessions: sessions.clone(),
                });
                sessions = match submitter.propose(command, Priority::Call, FLUSH_TIMEOUT).await {
                    Ok(Reply::HeartbeatsLeft(rest)) => rest,
                    Ok(_) => self.take_batch(),
                    Err(_) => {
                        self.0.lock().extend(sessions);
                        break;
                    }
                };
            }
        }
    }

    fn take_batch(&self) -> Vec<SessionId> {
        let mut sessions = self.0.lock();
        std::iter::from_fn(|| sessions.pop_first())
            .take(MAX_SESSIONS_PER_COMMAND)
            .collect()
    }
}
