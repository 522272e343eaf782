//! Where commands wait on the leader: bounded in bytes, each sender in its share, and organizations served in turn.

use std::convert::Infallible;
use std::sync::Arc;

use decision::OrganizationId;
use machine::{Command, Reply};
use opentelemetry::Context;
use tokio::sync::{mpsc, oneshot};

use crate::error::{ProposeError, Unavailable};
use crate::proposal::round_robin::RoundRobinQueue;
use crate::proposal::trace;
use crate::quota::{Permit, QuotaKey, QuotaPool};

/// A command that waits for its log entry.
pub(crate) struct QueuedCommand {
    pub command: Command,
    /// The node that vouches for whoever the command says it is from.
    pub authenticated_by_node: String,
    pub answer: oneshot::Sender<Result<Reply, ProposeError>>,
    pub trace: Option<Context>,
    bytes: usize,
    _place: Permit,
}

/// The end where commands come in.
pub(crate) struct Queue {
    commands: mpsc::UnboundedSender<QueuedCommand>,
    room: Arc<QuotaPool>,
    /// What the smallest command takes of the room: it is bounded in number, too.
    least: usize,
}

/// The end where log entries are filled.
pub(crate) struct QueueReceiver {
    coming: mpsc::UnboundedReceiver<QueuedCommand>,
    in_turn: RoundRobinQueue<Option<OrganizationId>, QueuedCommand>,
}

/// A queue of so many bytes, and of so many commands.
pub(crate) fn queue(bytes: usize, most: usize) -> (Queue, QueueReceiver) {
    let (commands, coming) = mpsc::unbounded_channel();
    let queue = Queue {
        commands,
        room: QuotaPool::new(bytes),
        least: bytes.checked_div(most).unwrap_or(bytes),
    };
    let in_turn = RoundRobinQueue::new();
    (queue, QueueReceiver { coming, in_turn })
}

impl Queue {
    /// Refuses what does not fit, at once; `bytes` are those of the command.
    pub fn put(
        &self,
        authenticated_by_node: String,
        command: Command,
        bytes: usize,
    ) -> Result<oneshot::Receiver<Result<Reply, ProposeError>>, ProposeError> {
        let who = match command.by() {
            Some(by) => QuotaKey::new(by.organization.as_ref().map(OrganizationId::as_str), &by.name),
            None => QuotaKey::new(None, &authenticated_by_node),
        };
        let place = self.room.take(&who, bytes.max(self.least));
        let (answer, reply) = oneshot::channel();
        let sent = self.commands.send(QueuedCommand {
            command,
            authenticated_by_node,
            answer,
            trace: trace::current(),
            bytes,
            _place: place.ok_or(ProposeError::Unavailable(Unavailable::Overloaded))?,
        });
        sent.map_err(|_closed| ProposeError::Unavailable(Unavailable::Stopped("proposer ended".to_owned())))?;
        Ok(reply)
    }
}

impl QueueReceiver {
    /// Of what was taken in: what has only come is not counted before `comes` or an entry looks at it.
    pub fn is_empty(&self) -> bool {
        self.in_turn.is_empty()
    }

    /// Whether more than one organization has commands here, or had some lately.
    pub fn is_shared(&mut self) -> bool {
        self.take_in();
        self.in_turn.owners().flatten().nth(1).is_some()
    }

    /// Waits for the next command, and keeps it; false once none can come.
    pub async fn comes(&mut self) -> bool {
        let coming = self.coming.recv().await;
        coming.map(|waiting| self.join(waiting)).is_some()
    }

    fn take_in(&mut self) {
        while let Ok(waiting) = self.coming.try_recv() {
            self.join(waiting);
        }
    }

    fn join(&mut self, waiting: QueuedCommand) {
        let organization = waiting.command.by().and_then(|by| by.organization.clone());
        self.in_turn.push(organization, waiting);
    }
}

/// The commands of one log entry.
pub(crate) struct BatchBuilder {
    pub commands: Vec<QueuedCommand>,
    bytes: usize,
    most: usize,
    most_bytes: usize,
}

impl BatchBuilder {
    pub const fn new(most: usize, most_bytes: usize) -> Self {
        Self {
            commands: Vec::new(),
            bytes: 0,
            most,
            most_bytes,
        }
    }

    /// Takes from a line what the entry has room for, in turn, at most so many commands of each organization; callers
    /// that gave up are left out. One command alone may be larger than an entry.
    pub fn fill(&mut self, line: &mut QueueReceiver, each: usize) {
        line.take_in();
        line.in_turn.aged();
        for _round in 0..each {
            for _turn in 0..line.in_turn.waiting() {
                let Some(next) = line.in_turn.peek() else { return };
                let bytes = self.bytes.saturating_add(next.bytes);
                let has_room = self.commands.len() < self.most && bytes <= self.most_bytes;
                let is_asked = !next.answer.is_closed();
                if is_asked && !has_room && !self.commands.is_empty() {
                    return;
                }
                let next = line.in_turn.pop();
                if is_asked {
                    self.bytes = bytes;
                    self.commands.extend(next);
                }
            }
        }
    }
}

/// The bytes of a command as it travels.
pub(crate) fn encoded_bytes(command: &Command) -> usize {
    struct Count(usize);
    impl minicbor::encode::Write for Count {
        type Error = Infallible;
        fn write_all(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
            self.0 = self.0.saturating_add(bytes.len());
            Ok(())
        }
    }
    let mut count = Count(0);
    // Counting fails nowhere; a command that could not be encoded is as large as any.
    minicbor::encode(command, &mut count).map_or(usize::MAX, |()| count.0)
}

#[cfg(test)]
mod tests {
    use decision::{OrganizationId, SessionId};
    use machine::Command;
    use machine::command::Principal;
    use machine::command::{EndSession, RecordHeartbeats};

    use super::{BatchBuilder, Queue, QueueReceiver, encoded_bytes, queue};
    use crate::error::{ProposeError, Unavailable};

    const LEAST: usize = 8 << 10;

    fn session(number: usize) -> SessionId {
        SessionId::parse(&format!("session-{number:032}")).unwrap()
    }

    fn by(organization: &str, agent: usize) -> Command {
        Command::EndSession(EndSession {
            by: Principal {
                name: format!("org/{organization}/agent/{agent}"),
                organization: OrganizationId::parse(organization).ok(),
                agents: Vec::new(),
                credential: None,
                signature: None,
            },
            session: session(agent),
        })
    }

    /// Puts commands until one is refused; the answers that they wait for.
    fn fill(queue: &Queue, command: &Command, bytes: usize) -> Vec<impl Sized + use<>> {
        let put = || queue.put("node/1".to_owned(), command.clone(), bytes);
        std::iter::from_fn(|| match put() {
            Ok(reply) => Some(reply),
            Err(ProposeError::Unavailable(Unavailable::Overloaded)) => None,
            Err(other) => panic!("{other:?}"),
        })
        .collect()
    }

    fn organizations(line: &mut QueueReceiver, entry: &mut BatchBuilder, each: usize) -> Vec<String> {
        entry.fill(line, each);
        let of = |command: &Command| command.by().unwrap().organization.clone().unwrap();
        entry
            .commands
            .iter()
            .map(|waiting| of(&waiting.command).to_string())
            .collect()
    }

    #[test]
    fn bytes_are_those_that_travel() {
        for sessions in [0, 1, 100, 2_048] {
            let command = Command::RecordHeartbeats(RecordHeartbeats {
                sessions: (0..sessions).map(session).collect(),
            });
            assert_eq!(
                encoded_bytes(&command),
                machine::row::bytes(&command).len(),
                "{sessions} sessions"
            );
        }
    }

    #[tokio::test]
    async fn nobody_fills_the_queue_for_others() {
        let (queue, _line) = queue(1_024 * LEAST, 1_024);
        // As many agents as there are, through as many nodes as there are.
        let acme: Vec<_> = (0..40)
            .flat_map(|agent| fill(&queue, &by("acme", agent), 1))
            .collect();
        assert_eq!(acme.len(), 682, "two thirds of the room");
        assert!(fill(&queue, &by("globex", 1), 1).len() > 100);
        drop(acme);
    }

    #[tokio::test]
    async fn a_queue_is_full_in_bytes_before_it_is_in_number() {
        let (queue, mut line) = queue(1_024 * LEAST, 1_024);
        let kept = fill(&queue, &by("acme", 1), 64 * LEAST);
        assert_eq!(kept.len(), 8, "half of the room, for one alone");
        assert!(line.comes().await);
        let mut entry = BatchBuilder::new(1, 1);
        entry.fill(&mut line, 1);
        assert_eq!(
            entry.commands.len(),
            1,
            "one command alone may be larger than an entry"
        );
        drop(entry);
        let again = fill(&queue, &by("acme", 1), 64 * LEAST);
        assert_eq!(again.len(), 1, "room comes back with the command that had it");
    }

    #[tokio::test]
    async fn an_entry_holds_so_much_of_each() {
        let (queue, mut line) = queue(1_024 * LEAST, 1_024);
        let waiting = [("acme", 5), ("globex", 1), ("initech", 3)].map(|(organization, count)| {
            let command = by(organization, 1);
            let put = |_| queue.put("node/1".to_owned(), command.clone(), 10);
            (0..count).map(put).collect::<Vec<_>>()
        });
        let mut entry = BatchBuilder::new(6, 1_000);
        let first = organizations(&mut line, &mut entry, 2);
        assert_eq!(first, ["acme", "globex", "initech", "acme", "initech"]);
        let mut entry = BatchBuilder::new(6, 25);
        let second = organizations(&mut line, &mut entry, 9);
        assert_eq!(second, ["acme", "initech"], "no third fits in bytes");
        drop(waiting);
        let mut entry = BatchBuilder::new(6, 1_000);
        assert!(
            organizations(&mut line, &mut entry, 9).is_empty(),
            "nobody waits any longer"
        );
        assert!(line.is_empty());
    }
}
