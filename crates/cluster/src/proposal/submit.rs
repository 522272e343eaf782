//! From a command to its reply, wherever the leader is: into this node's queue where it leads, else one hop to the
//! leader's, with the identity that this node verified and what is left of the caller's deadline. Calls take that hop
//! together, in one stream: a request for each would cost both nodes more than the decision.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use machine::{Command, Refusal, Reply};
use prost::bytes::Bytes;
use store::{Bug, Member};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status as Refused, Streaming};
use wire::proto::haltgate::peer::v1 as peer;

use crate::error::{ProposeError, Unavailable};
use crate::health::disk_space::WriteClass;
use crate::node::{Leading, Node};
use crate::proposal::batcher::Priority;
use crate::proposal::forward_queue::{Call, TOGETHER_MAX};
use crate::proposal::queue::encoded_bytes;
use crate::proposal::trace;
use crate::raft::Leader;
use crate::status::Status;
use crate::transport::connection::{PeerConnection, TrafficClass};

/// How long a leader may take to open a stream for calls.
const OPEN: Duration = Duration::from_millis(500);
/// The pause before it is asked for one again: it may be of a release that has none.
const AGAIN: Duration = Duration::from_millis(500);
/// How often it is looked whether this node shows another certificate by now.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// How long to wait before asking for the leader again, when nothing tells of a change.
const RETRY: Duration = Duration::from_millis(20);

impl Node {
    /// Has a command decided and recorded, wherever the leader is, and gives its reply.
    ///
    /// A command whose answer was lost on the way is sent again where that is harmless: the retry table knows it.
    ///
    /// # Errors
    /// No reply within `within`: the command may or may not have been carried out.
    pub async fn propose(
        &self,
        command: Command,
        urgency: Priority,
        within: Duration,
    ) -> Result<Reply, Unavailable> {
        let deadline = Instant::now() + within;
        self.in_service()?;
        // An order that members of the release before cannot read would end them.
        let version = match self.progress().version {
            0 => self.queues().first_version(),
            active => active,
        };
        let command = match machine::version::suited(command, version) {
            Ok(command) => command,
            Err(refusal) => return Ok(Reply::Refused(refusal)),
        };
        let encoded = Bytes::from(machine::row::bytes(&command));
        self.queues().fits(encoded.len())?;
        self.has_room_for(WriteClass::of(&command, urgency))?;
        let mut changed = self.changed();
        loop {
            let lost = match self.try_once(&command, &encoded, urgency, deadline).await {
                Ok(reply) => return Ok(reply),
                Err(lost) => lost,
            };
            let unavailable = match lost {
                ProposeError::NotLeader if self.is_leaderless() => return Err(Unavailable::NoLeader),
                ProposeError::NotLeader => Unavailable::NoLeader,
                ProposeError::Moved if may_be_repeated(&command) => Unavailable::Lost,
                ProposeError::Moved => return Err(Unavailable::Lost),
                ProposeError::Unavailable(Unavailable::NoClock) => Unavailable::NoClock,
                // It was never queued.
                ProposeError::Unavailable(Unavailable::Overloaded) if urgency == Priority::Patient => {
                    Unavailable::Overloaded
                }
                ProposeError::Unavailable(unavailable) => return Err(unavailable),
            };
            if let Some(why) = self.ended() {
                return Err(Unavailable::Stopped(why));
            }
            let again = (Instant::now() + RETRY).min(deadline);
            tokio::select! {
                _ = changed.changed() => {}
                () = tokio::time::sleep_until(again) => {}
            }
            if Instant::now() >= deadline {
                return Err(unavailable);
            }
        }
    }

    async fn try_once(
        &self,
        command: &Command,
        encoded: &Bytes,
        urgency: Priority,
        deadline: Instant,
    ) -> Result<Reply, ProposeError> {
        match self.leader() {
            Leader::Here => {
                let own = self.member().name.clone();
                let replying = self.propose_for(own, command.clone(), encoded.len(), urgency);
                tokio::time::timeout_at(deadline, trace::step("propose", replying))
                    .await
                    .unwrap_or(Err(ProposeError::Unavailable(Unavailable::Deadline)))
            }
            Leader::HereAlone => Err(ProposeError::Unavailable(Unavailable::NoQuorum)),
            Leader::There(raft_id, member) => {
                let forwarding = self.forward(raft_id, &member, encoded, urgency, deadline);
                trace::step("forward", forwarding).await
            }
            Leader::Unknown => Err(ProposeError::NotLeader),
        }
    }

    /// As `propose_for`, of this node's own chores.
    pub(crate) async fn propose_here(
        &self,
        command: Command,
        urgency: Priority,
    ) -> Result<Reply, ProposeError> {
        let (own, bytes) = (self.member().name.clone(), encoded_bytes(&command));
        self.propose_for(own, command, bytes, urgency).await
    }

    /// Waits for a place in this node's own log; only the leader has one. Once the leader knows that it reaches no
    /// quorum, nothing waits there any longer. The node named here vouches for whoever the command says it is from; the
    /// command has so many bytes as it travels.
    pub(crate) async fn propose_for(
        &self,
        authenticated_by_node: String,
        command: Command,
        bytes: usize,
        urgency: Priority,
    ) -> Result<Reply, ProposeError> {
        // What this node holds decides: where that is not what the others hold, it decides nothing for anybody.
        self.in_service().map_err(|_| ProposeError::NotLeader)?;
        match self.leader() {
            Leader::Here => self.now_leading(Leading::Yes),
            Leader::HereAlone => return Err(ProposeError::Unavailable(Unavailable::NoQuorum)),
            Leader::There(..) | Leader::Unknown => return Err(ProposeError::NotLeader),
        }
        let has_room = self.has_room_for(WriteClass::of(&command, urgency));
        has_room.map_err(ProposeError::Unavailable)?;
        let reply = self.queues().put(authenticated_by_node, command, bytes, urgency)?;
        tokio::select! {
            reply = reply => reply,
            leading = self.stops_leading() => Err(match leading {
                Leading::Alone => ProposeError::Unavailable(Unavailable::NoQuorum),
                Leading::Yes | Leading::No => ProposeError::Moved,
            }),
        }
    }

    /// As a request of its own.
    async fn ask_alone(
        &self,
        raft_id: u64,
        leader: &Member,
        lane: TrafficClass,
        command: Bytes,
        deadline: Instant,
    ) -> Option<peer::ForwardResponse> {
        let request = peer::ForwardRequest {
            sender: Some(self.whoami().sender(raft_id)),
            command,
            deadline_ms: left(deadline),
            urgent: lane == TrafficClass::Urgent,
            traceparent: trace::traceparent(),
        };
        let answer = self.peers().client(leader, lane).forward(request).await;
        answer.ok().map(Response::into_inner)
    }

    async fn forward(
        &self,
        raft_id: u64,
        leader: &Member,
        command: &Bytes,
        urgency: Priority,
        deadline: Instant,
    ) -> Result<Reply, ProposeError> {
        let lane = match urgency {
            Priority::Call | Priority::Patient => TrafficClass::Calls,
            Priority::Urgent => TrafficClass::Urgent,
        };
        let together = match urgency {
            Priority::Call | Priority::Patient => {
                self.relay().send(raft_id, command, deadline).transpose()?
            }
            Priority::Urgent => None,
        };
        let goes_alone = together.is_none();
        let answering = async {
            match together {
                Some(answering) => answering.await,
                None => Box::pin(self.ask_alone(raft_id, leader, lane, command.clone(), deadline)).await,
            }
        };
        let no_answer = || match goes_alone {
            true => self.peers().no_answer(leader, lane),
            false => self.relay().no_answer(),
        };
        let mut changed = self.changed();
        let leads = |status: &Status| status.leader.as_ref().is_some_and(|(id, _)| *id == raft_id);
        let asking = async {
            tokio::select! {
                answer = answering => answer,
                // A leader that died without closing its connections answers nothing; its successor is there long
                // before an order's deadline.
                _ = changed.wait_for(|status| !leads(status)) => {
                    no_answer();
                    None
                }
            }
        };
        let answer = match tokio::time::timeout_at(deadline, asking).await {
            Ok(Some(answer)) => answer,
            // Refused, or the connection broke: before or after the leader took it, nobody can say.
            Ok(None) => {
                self.leader_lost();
                return Err(ProposeError::Moved);
            }
            Err(_elapsed) => {
                if no_answer() {
                    self.leader_lost();
                }
                return Err(ProposeError::Unavailable(Unavailable::Deadline));
            }
        };
        self.leader_found();
        match answer.outcome {
            Some(peer::forward_response::Outcome::Reply(reply)) => {
                minicbor::decode(&reply).map_err(|error| {
                    ProposeError::Unavailable(Unavailable::Storage(format!(
                        "the leader's reply is unreadable: {error}"
                    )))
                })
            }
            Some(peer::forward_response::Outcome::Unavailable(word)) => Err(ProposeError::from_wire(word)),
            Some(peer::forward_response::Outcome::Error(_)) | None => Err(ProposeError::Moved),
        }
    }
}

/// Keeps a stream open to whoever leads elsewhere.
pub(crate) async fn carry_calls(node: Node) {
    let mut changed = node.changed();
    while node.is_running() {
        let leader = changed.borrow_and_update().leader.clone();
        if let Some((raft_id, member)) = leader.as_ref().filter(|(id, _)| *id != node.raft_id()) {
            let is_replaced = changed.wait_for(|now| now.leader != leader);
            let Some(stream) = CallStream::open(&node, *raft_id, member).await else {
                let _or_again = tokio::time::timeout(AGAIN, is_replaced).await;
                continue;
            };
            stream.carry(&node, is_replaced).await;
        } else if changed.changed().await.is_err() {
            return;
        }
    }
}

/// A stream to the leader, and who waits for its answers.
struct CallStream {
    leader: u64,
    line: PeerConnection,
    messages: mpsc::Sender<peer::ForwardCallsRequest>,
    answers: Streaming<peer::ForwardCallsResponse>,
    sent: BTreeMap<u64, Call>,
    number: u64,
}

impl CallStream {
    /// The leader answers before the first call is sent: none is lost at one that does not know this way.
    async fn open(node: &Node, leader: u64, member: &Member) -> Option<Self> {
        let line = node.peers().line(member, TrafficClass::Calls);
        let (messages, outgoing) = mpsc::channel(1);
        let mut client = line.client();
        let opening = client.forward_calls(ReceiverStream::new(outgoing));
        let opened = tokio::time::timeout(OPEN, opening).await.ok()?.ok()?;
        Some(Self {
            leader,
            line,
            messages,
            answers: opened.into_inner(),
            sent: BTreeMap::new(),
            number: 0,
        })
    }

    /// Carries calls to the leader and its answers back, until it is replaced, the stream ends, or another connection
    /// shall take its place. Then what was sent is still waited for.
    async fn carry(mut self, node: &Node, is_replaced: impl Future) {
        let generation = node.peers().generation();
        let mut taken = node.relay().open(self.leader, self.line.clone());
        let (messages, mut waiting) = (self.messages.clone(), Vec::new());
        let mut is_replaced = pin!(is_replaced);
        while node.peers().generation() == generation {
            tokio::select! {
                // While there is no room for a message, more calls come together.
                Ok(room) = messages.reserve(), if !waiting.is_empty() => {
                    let calls = number(&mut self.sent, &mut self.number, &mut waiting);
                    self.line.asks();
                    room.send(peer::ForwardCallsRequest { sender: Some(node.whoami().sender(self.leader)), calls });
                }
                _ = taken.calls.recv_many(&mut waiting, TOGETHER_MAX), if waiting.is_empty() => {}
                answered = self.answers.message() => if !self.hear(answered) { break },
                _ = &mut taken.closed => break,
                _ = &mut is_replaced => break,
                () = tokio::time::sleep(LOOK_AGAIN) => {}
            }
        }
        node.relay().close();
        taken.calls.close();
        while let Ok(call) = taken.calls.try_recv() {
            waiting.push(call);
        }
        // These may be sent again, whatever they are.
        for call in waiting {
            let outcome =
                peer::forward_response::Outcome::Unavailable(ProposeError::NotLeader.to_wire().into());
            let _given_up = call.answer.send(peer::ForwardResponse {
                outcome: Some(outcome),
            });
        }
        if let Some(last) = self.sent.values().map(|call| call.deadline).max() {
            tokio::spawn(tokio::time::timeout_at(last, self.finish()));
        }
    }

    async fn finish(mut self) {
        while !self.sent.is_empty() {
            let answered = self.answers.message().await;
            if !self.hear(answered) {
                return;
            }
        }
    }

    /// Gives answers to who waits for them; false once there are no more.
    fn hear(&mut self, answered: Result<Option<peer::ForwardCallsResponse>, Refused>) -> bool {
        let Ok(Some(answered)) = answered else {
            return false;
        };
        self.line.hears();
        for answer in answered.answers {
            if let (Some(call), Some(response)) = (self.sent.remove(&answer.number), answer.response) {
                let _given_up = call.answer.send(response);
            }
        }
        true
    }
}

/// Numbers the calls whose callers still wait.
fn number(
    sent: &mut BTreeMap<u64, Call>,
    last: &mut u64,
    waiting: &mut Vec<Call>,
) -> Vec<peer::ForwardedCall> {
    let wanted = waiting.drain(..).filter(|call| !call.answer.is_closed());
    let numbered = wanted.map(|mut call| {
        *last = last.wrapping_add(1);
        let forwarded = peer::ForwardedCall {
            number: *last,
            command: std::mem::take(&mut call.command),
            deadline_ms: left(call.deadline),
            traceparent: std::mem::take(&mut call.traceparent),
        };
        sent.insert(*last, call);
        forwarded
    });
    numbered.collect()
}

/// Milliseconds.
fn left(deadline: Instant) -> u32 {
    let left = deadline.saturating_duration_since(Instant::now());
    u32::try_from(left.as_millis()).unwrap_or(u32::MAX)
}

/// Whether a command may be carried out a second time after its answer was lost. A plain call may not: its own first
/// run has spent the nonce, and the second would be told that it is a repetition, beside a hold that nobody settles. Nor
/// may a plain registration: a second session would be open that nobody knows of.
fn may_be_repeated(command: &Command) -> bool {
    match command {
        Command::PreExec(call) => call.request.is_some() || Bug::DecidedTwice.is_planted(),
        Command::Register(register) => register.request.is_some() || register.session_key.is_some(),
        _ => true,
    }
}

/// Refuses what no honest node sends to a leader that has applied this version of the rules, or none yet.
pub(crate) fn may_be_forwarded(command: &Command, from: &str, active: u32) -> Result<(), Refusal> {
    let why = match command {
        // The ring holds so many keys for good: each node fills its own part.
        Command::RegisterKey(key) if key.node != from => {
            format!("node {from} registers no key of node {}", key.node)
        }
        // The first ones are judged by nothing but themselves: the leader has to have seen the certificate.
        Command::SetAuthorities(_) => "the authorities are set at the leader".to_owned(),
        // Members of the release before could not read it.
        _ if active > 0 => return machine::version::is_known(command, active),
        _ => return Ok(()),
    };
    Err(Refusal::Invalid(why))
}
