//! Who takes over when the leader's process ends. Its connections close at once, while its silence is noticed only after
//! an election's length. So whoever follows a leader keeps a request open there; once that breaks and the leader is gone,
//! those who saw it agree, and one after the other asks to be elected.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::TransferLeaderRequest;
use store::{Member, Vote};
use tokio::time::Instant;
use wire::proto::haltgate::peer::v1 as peer;

use crate::node::Node;
use crate::status::Status;
use crate::time::log_time::is_off;
use crate::transport::connection::TrafficClass;

/// How long the request stays open, so that no connection lasts for its sake.
pub(crate) const ATTENDED: Duration = Duration::from_secs(60);
/// How long an answer may take of somebody who is there.
const ASK: Duration = Duration::from_millis(150);
const AGAIN: Duration = Duration::from_millis(10);
/// The pause where the request ends and the leader is there: it may be of a release that does not know it.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// How long the others may take to see it, too; after that silence decides.
const AGREE: Duration = Duration::from_millis(500);
/// How long one has to be elected before the next one tries.
const TURN: Duration = Duration::from_millis(150);

/// Minds the leader that this node follows, until Raft ends.
pub(crate) async fn watch(node: Node) {
    let mut changed = node.changed();
    while node.is_running() {
        let status = changed.borrow_and_update().clone();
        let Some((raft_id, leader)) = status.leader.as_ref().filter(|(id, _)| *id != status.raft_id) else {
            if changed.changed().await.is_err() {
                return;
            }
            continue;
        };
        let vote = node.raft().metrics().borrow_watched().vote;
        let is_replaced = |now: &Status| now.leader != status.leader || now.term != status.term;
        let broke = tokio::select! {
            broke = watch_leader(&node, *raft_id, leader) => broke,
            _ = changed.wait_for(is_replaced) => false,
        };
        if broke && has_ended(&node, leader).await {
            take_over(&node, &status, *raft_id, vote).await;
        }
        let replaced = changed.wait_for(is_replaced);
        let _or_it_is_there = tokio::time::timeout(LOOK_AGAIN, replaced).await.is_ok();
    }
}

/// Waits until the request breaks that is kept open at the leader; false where it never was open, as at a release that
/// does not know it.
async fn watch_leader(node: &Node, raft_id: u64, leader: &Member) -> bool {
    let request = || peer::WatchLeaderRequest {
        sender: Some(node.whoami().sender(raft_id)),
    };
    loop {
        let mut client = node.peers().client(leader, TrafficClass::Urgent);
        let Ok(attending) = client.watch_leader(request()).await else {
            return false;
        };
        // It says nothing; its end in order is only the time to ask again.
        if attending.into_inner().message().await.is_err() {
            return true;
        }
    }
}

/// Whether nobody answers there any more, or somebody who does not lead.
async fn has_ended(node: &Node, leader: &Member) -> bool {
    // The first question may still go to the connection that broke.
    for _ in 0..2 {
        match node.ask(leader, ASK).await {
            Ok(hello) => return hello.leader_id != hello.raft_id,
            Err(_) => tokio::time::sleep(AGAIN).await,
        }
    }
    true
}

/// Has this node elected in its turn, once a majority has seen the leader of this term end. An election that a leader asks
/// for, as this one would have, waits for nobody's lease.
async fn take_over(node: &Node, led: &Status, ended: u64, vote: Vote) {
    let seen = Instant::now();
    // Whoever has voted since is about to have another leader.
    let is_over = || vote.leader_id().term != led.term || node.raft().metrics().borrow_watched().vote != vote;
    node.standing().sees_end_of(led.term);
    let voters = || led.members.iter().filter(|member| member.voter);
    let others = || voters().filter(|voter| ![ended, node.raft_id()].contains(&voter.raft_id));
    while !is_over() && seen.elapsed() < AGREE {
        let asking = others().map(async |voter| (voter.raft_id, node.ask(&voter.member, ASK).await));
        let answers = futures::future::join_all(asking).await;
        let agrees = |hello: &peer::HelloResponse| hello.leader_ended_in_term == led.term;
        let agree: Vec<u64> = answers
            .iter()
            .filter(|(_, hello)| hello.as_ref().is_ok_and(agrees))
            .map(|(raft_id, _)| *raft_id)
            .collect();
        if agree.len().saturating_add(1) <= voters().count() / 2 {
            tokio::time::sleep(AGAIN).await;
            continue;
        }
        let before = agree.iter().filter(|other| **other < node.raft_id()).count();
        tokio::time::sleep(TURN * u32::try_from(before).unwrap_or(u32::MAX)).await;
        if !is_over() && node.may_lead() && voters().any(|voter| voter.raft_id == node.raft_id()) {
            tracing::info!(
                ended,
                "the leader's process has ended: this node asks to be elected"
            );
            // Where it cannot be, silence decides.
            let asked = TransferLeaderRequest::new(vote, node.raft_id(), None);
            let _asked = node.raft().handle_transfer_leader(asked).await;
        }
        return;
    }
}

impl Node {
    /// Whether this node stands for election where others can lead, too.
    fn may_lead(&self) -> bool {
        self.in_service().is_ok()
            && !self.has_less_space_than_quorum()
            && !self.clock_skew().is_some_and(is_off)
    }
}
