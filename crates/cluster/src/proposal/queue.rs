//! The bounded queue in which commands wait on the leader.
//!
//! The capacity is measured in bytes and shared fairly among senders through a [`QuotaPool`].
//! Commands leave the queue in round-robin order by organization.

use std::sync::Arc;

use haltgate_decision::OrganizationId;
use haltgate_limits::{Permit, QuotaKey, QuotaPool, RoundRobinQueue};
use haltgate_state_machine::Reply;
use opentelemetry::Context;
use tokio::sync::{mpsc, oneshot};

use crate::error::Unavailable;
use crate::proposal::encoded_command::EncodedCommand;
use crate::proposal::trace;

/// The channel on which a command's result is returned to its caller.
pub(crate) type Responder = oneshot::Sender<Result<Reply, Unavailable>>;

/// A command that is waiting for a log entry.
pub(crate) struct QueuedCommand {
    pub command: EncodedCommand,
    /// The node that authenticated the command's principal, which is the identity that sent it.
    pub authenticated_by: String,
    pub responder: Responder,
    /// The tracing context, if the command is traced.
    pub trace: Option<Context>,
    /// The command's share of the queue's capacity, which is released when this is dropped.
    _permit: Permit,
}

/// The sending side of a queue.
pub(crate) struct Queue {
    commands: mpsc::UnboundedSender<QueuedCommand>,
    pub capacity: Arc<QuotaPool>,
    /// Every command is charged at least this many bytes, which also bounds the number of commands.
    min_charge: usize,
}

/// The receiving side of a queue.
pub(crate) struct QueueReceiver {
    /// The commands that have been pushed, but not sorted by organization yet.
    incoming: mpsc::UnboundedReceiver<QueuedCommand>,
    /// The commands that a batch can take. Those without an organization share the key `None`.
    ready: RoundRobinQueue<Option<OrganizationId>, QueuedCommand>,
}

/// Creates a queue with the given limits.
pub(crate) fn queue(max_bytes: usize, max_commands: usize) -> (Queue, QueueReceiver) {
    let (commands, incoming) = mpsc::unbounded_channel();
    let queue = Queue {
        commands,
        capacity: QuotaPool::new("queue", max_bytes),
        min_charge: max_bytes.checked_div(max_commands).unwrap_or(max_bytes),
    };
    let ready = RoundRobinQueue::default();
    (queue, QueueReceiver { incoming, ready })
}

impl Queue {
    /// Queues a command. Fails immediately if the sender's share is full.
    pub fn push(
        &self,
        authenticated_by: String,
        command: EncodedCommand,
    ) -> Result<oneshot::Receiver<Result<Reply, Unavailable>>, Unavailable> {
        let charge = command.bytes.len().max(self.min_charge);
        let permit = match &command.sender {
            Some(sender) => self.capacity.try_acquire(sender, charge),
            // The cluster's own commands have no principal, so they are charged to the node.
            None => self
                .capacity
                .try_acquire(&QuotaKey::new(None, &authenticated_by), charge),
        };
        let (responder, reply) = oneshot::channel();
        let sent = self.commands.send(QueuedCommand {
            command,
            authenticated_by,
            responder,
            trace: trace::current(),
            _permit: permit.ok_or(Unavailable::Overloaded)?,
        });
        sent.map_err(|_closed| batcher_exited())?;
        Ok(reply)
    }
}

impl QueueReceiver {
    /// Returns whether the round-robin queue is empty. Commands that have not been moved out of the
    /// `incoming` channel yet are ignored.
    pub fn is_empty(&self) -> bool {
        self.ready.is_empty()
    }

    /// Returns whether more than one organization has used the queue recently.
    pub fn is_shared(&mut self) -> bool {
        self.receive_available();
        self.ready.owners().flatten().nth(1).is_some()
    }

    /// Waits for one command and moves it out of the channel. Returns `false` if the channel is
    /// closed.
    pub async fn receive(&mut self) -> bool {
        let received = self.incoming.recv().await;
        received.map(|queued| self.insert(queued)).is_some()
    }

    fn receive_available(&mut self) {
        while let Ok(queued) = self.incoming.try_recv() {
            self.insert(queued);
        }
    }

    fn insert(&mut self, queued: QueuedCommand) {
        self.ready.push(queued.command.organization.clone(), queued);
    }
}

/// Collects the commands of one log entry.
pub(crate) struct BatchBuilder {
    pub commands: Vec<QueuedCommand>,
    bytes: usize,
    max_commands: usize,
    max_bytes: usize,
}

impl BatchBuilder {
    pub const fn new(max_commands: usize, max_bytes: usize) -> Self {
        Self {
            commands: Vec::new(),
            bytes: 0,
            max_commands,
            max_bytes,
        }
    }

    /// Moves commands from `queue` into the batch until it is full, taking at most
    /// `per_organization` from each organization.
    ///
    /// Commands whose callers have stopped waiting are dropped. The first command is always
    /// accepted, even if it exceeds the size limit.
    pub fn fill(&mut self, queue: &mut QueueReceiver, per_organization: usize) {
        queue.receive_available();
        // Advance the queue's logical clock, which it uses to forget idle organizations.
        queue.ready.tick();
        // Each round takes one command from every organization that has one waiting.
        for _round in 0..per_organization {
            for _owner in 0..queue.ready.active_owners() {
                let Some(next) = queue.ready.peek() else { return };
                let bytes = self.bytes.saturating_add(next.command.bytes.len());
                let fits = self.commands.len() < self.max_commands && bytes <= self.max_bytes;
                let is_awaited = !next.responder.is_closed();
                if is_awaited && !fits && !self.commands.is_empty() {
                    return;
                }
                let next = queue.ready.pop();
                if is_awaited {
                    self.bytes = bytes;
                    self.commands.extend(next);
                }
            }
        }
    }
}

/// Returns the error for a command that cannot be processed because its queue is closed.
pub(crate) fn batcher_exited() -> Unavailable {
    Unavailable::Stopped("the batcher exited".to_owned())
}

#[cfg(test)]
mod tests {
    use haltgate_decision::{OrganizationId, SessionId};
    use haltgate_state_machine::Command;
    use haltgate_state_machine::command::{EndSession, Principal};

    use super::{BatchBuilder, Queue, QueueReceiver, queue};
    use crate::error::Unavailable;
    use crate::proposal::encoded_command::EncodedCommand;

    const MIN_CHARGE: usize = 8 << 10;

    fn session(number: usize) -> SessionId {
        SessionId::parse(&format!("session-{number:032}")).unwrap()
    }

    fn end_session(organization: &str, agent: usize) -> Command {
        Command::EndSession(EndSession {
            by: Principal {
                name: format!("org/{organization}/agent/{agent}"),
                organization: OrganizationId::parse(organization).ok(),
                agents: Vec::new(),
                credential: None,
                certificate_keys: None,
                proxy: None,
                attribution: None,
                issuer: None,
            },
            session: session(agent),
        })
    }

    /// Encodes a command, and replaces the result with `bytes` zeros.
    fn with_size(command: &Command, bytes: usize) -> EncodedCommand {
        EncodedCommand {
            bytes: vec![0; bytes].into(),
            ..EncodedCommand::new(command)
        }
    }

    /// Queues copies of a command until one is rejected, and returns their reply channels.
    fn fill(queue: &Queue, command: &Command, bytes: usize) -> Vec<impl Sized + use<>> {
        let push = || queue.push("node/1".to_owned(), with_size(command, bytes));
        std::iter::from_fn(|| match push() {
            Ok(reply) => Some(reply),
            Err(Unavailable::Overloaded) => None,
            Err(other) => panic!("{other:?}"),
        })
        .collect()
    }

    /// Fills `batch` and returns the organization of each command in it.
    fn fill_batch(
        receiver: &mut QueueReceiver,
        batch: &mut BatchBuilder,
        per_organization: usize,
    ) -> Vec<String> {
        batch.fill(receiver, per_organization);
        batch
            .commands
            .iter()
            .map(|waiting| waiting.command.organization.as_ref().unwrap().to_string())
            .collect()
    }

    #[tokio::test]
    async fn one_organization_cannot_fill_the_queue() {
        let (queue, _receiver) = queue(1_024 * MIN_CHARGE, 1_024);
        // Using many identities does not increase an organization's share.
        let acme: Vec<_> = (0..40)
            .flat_map(|agent| fill(&queue, &end_session("acme", agent), 1))
            .collect();
        assert_eq!(
            acme.len() * 10 / 1_024,
            9,
            "an organization gets nine tenths of the capacity"
        );
        let globex = fill(&queue, &end_session("globex", 1), 1);
        assert!(globex.len() > 32, "another one can fill its part of a log entry");
        drop(acme);
    }

    #[tokio::test]
    async fn large_commands_reach_the_byte_limit_first() {
        let (queue, mut receiver) = queue(1_024 * MIN_CHARGE, 1_024);
        let replies = fill(&queue, &end_session("acme", 1), 64 * MIN_CHARGE);
        assert_eq!(
            replies.len(),
            14,
            "a single identity gets seven eighths of the capacity"
        );
        assert!(receiver.receive().await);
        let mut batch = BatchBuilder::new(1, 1);
        batch.fill(&mut receiver, 1);
        assert_eq!(
            batch.commands.len(),
            1,
            "a single command may exceed the size limit of a batch"
        );
        drop(batch);
        let refilled = fill(&queue, &end_session("acme", 1), 64 * MIN_CHARGE);
        assert_eq!(refilled.len(), 1, "dropping a command releases its capacity");
    }

    #[tokio::test]
    async fn batch_respects_organization_and_size_limits() {
        let (queue, mut receiver) = queue(1_024 * MIN_CHARGE, 1_024);
        let waiting = [("acme", 5), ("globex", 1), ("initech", 3)].map(|(organization, count)| {
            let command = end_session(organization, 1);
            let push = |_| queue.push("node/1".to_owned(), with_size(&command, 10));
            (0..count).map(push).collect::<Vec<_>>()
        });
        let mut batch = BatchBuilder::new(6, 1_000);
        let first = fill_batch(&mut receiver, &mut batch, 2);
        assert_eq!(first, ["acme", "globex", "initech", "acme", "initech"]);
        let mut batch = BatchBuilder::new(6, 25);
        let second = fill_batch(&mut receiver, &mut batch, 9);
        assert_eq!(
            second,
            ["acme", "initech"],
            "a third command would exceed the size limit"
        );
        drop(waiting);
        let mut batch = BatchBuilder::new(6, 1_000);
        assert!(
            fill_batch(&mut receiver, &mut batch, 9).is_empty(),
            "abandoned commands are dropped"
        );
        assert!(receiver.is_empty());
    }
}
