//! The arguments of calls that wait for people: on every node that could be told, in no log. Whoever shows them compares
//! them with the digest that the log has.

use std::collections::BTreeSet;
use std::time::Duration;

use decision::{ApprovalId, Digest, OrganizationId};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use machine::Event;
use machine::row::{Approval, ApprovalStatus, Read as _};
use store::{Member, ParamsKind, StoreError};
use tokio::sync::broadcast::error::RecvError;
use wire::proto::haltgate::peer::v1 as peer;

use crate::node::Node;
use crate::transport::connection::TrafficClass;

/// How long a HITL answer waits until one other node has the arguments, too.
const SECOND_COPY: Duration = Duration::from_millis(100);
/// How long another node may take to keep them, or to give them.
const ASK: Duration = Duration::from_secs(2);
/// How often what is no open approval's is looked for: arguments may come before the entry that opens it.
const SWEEP_EVERY: Duration = Duration::from_secs(60);

impl Node {
    /// Keeps arguments here and at the other members. Returns once one of them has them, or soon after; they are told
    /// all the same. Says whether there was room for them here.
    pub async fn put_pending_params(
        &self,
        organization: OrganizationId,
        approval: ApprovalId,
        part: ParamsKind,
        params: Vec<u8>,
    ) -> bool {
        let kept = self.keep_held(&organization, &approval, part, &params);
        if let Err(error) = &kept {
            tracing::warn!(%error, %approval, "approvers at this node may not see a held call's arguments");
        }
        let request = peer::PutPendingParamsRequest {
            sender: None,
            organization_id: organization.as_str().to_owned(),
            approval_id: approval.as_str().to_owned(),
            successor: part != ParamsKind::Call,
            params: params.into(),
        };
        let mut telling: FuturesUnordered<_> = self
            .other_members()
            .into_iter()
            .map(|(raft_id, member)| {
                let (node, request) = (self.clone(), request.clone());
                tokio::spawn(async move { node.tell_to_hold(raft_id, &member, request).await })
            })
            .collect();
        let one_has_them = async {
            while let Some(told) = telling.next().await {
                if told.unwrap_or(false) {
                    return;
                }
            }
        };
        // Who was not told in time is told behind this answer.
        let _late = tokio::time::timeout(SECOND_COPY, one_has_them).await;
        kept.is_ok()
    }

    /// Whether this node has a held call's arguments itself.
    pub fn holds_arguments(&self, approval: &ApprovalId) -> bool {
        self.held().get(approval, ParamsKind::Call).is_some()
    }

    async fn tell_to_hold(&self, raft_id: u64, member: &Member, request: peer::PutPendingParamsRequest) -> bool {
        let request = peer::PutPendingParamsRequest {
            sender: Some(self.whoami().sender(raft_id)),
            ..request
        };
        let mut client = self.peers().client(member, TrafficClass::Calls);
        let told = tokio::time::timeout(ASK, client.put_pending_params(request)).await;
        told.is_ok_and(|told| told.is_ok_and(|told| told.into_inner().held))
    }

    /// The arguments of a held call: this node's, or the first that another has. None where nobody has them.
    pub async fn held_arguments(
        &self,
        organization: &OrganizationId,
        approval: &ApprovalId,
        part: ParamsKind,
    ) -> Option<Vec<u8>> {
        if let Some(params) = self.held().get(approval, part) {
            return Some(params);
        }
        let mut asking: FuturesUnordered<_> = self
            .other_members()
            .into_iter()
            .map(async |(raft_id, member)| self.ask_for_held(raft_id, &member, approval, part).await)
            .collect();
        while let Some(answer) = asking.next().await {
            if let Some(params) = answer {
                // The next one who asks here need not wait for another node.
                let _no_room = self.keep_held(organization, approval, part, &params);
                return Some(params);
            }
        }
        None
    }

    async fn ask_for_held(
        &self,
        raft_id: u64,
        member: &Member,
        approval: &ApprovalId,
        part: ParamsKind,
    ) -> Option<Vec<u8>> {
        let request = peer::GetPendingParamsRequest {
            sender: Some(self.whoami().sender(raft_id)),
            approval_id: approval.as_str().to_owned(),
            successor: part != ParamsKind::Call,
            digest: match part {
                ParamsKind::Call => Vec::new(),
                ParamsKind::Successor(digest) => digest.as_bytes().to_vec(),
            }
            .into(),
        };
        let mut client = self.peers().client(member, TrafficClass::Calls);
        let answer = tokio::time::timeout(ASK, client.get_pending_params(request))
            .await
            .ok()?;
        let answer = answer.ok()?.into_inner();
        // A release that keeps one successor gives whichever came last.
        let is_meant = part == ParamsKind::Call || ParamsKind::successor(&answer.params) == Some(part);
        (answer.held && is_meant).then(|| answer.params.to_vec())
    }

    /// What another node asks for.
    pub(crate) fn give_held(
        &self,
        approval: &ApprovalId,
        asked: &peer::GetPendingParamsRequest,
    ) -> Option<Vec<u8>> {
        let decided = || Some(self.approval(approval)?.successor?.digest);
        let part = match asked.successor {
            true => ParamsKind::Successor(Digest::from_slice(&asked.digest).or_else(decided)?),
            false => ParamsKind::Call,
        };
        self.held().get(approval, part)
    }

    fn approval(&self, id: &ApprovalId) -> Option<Approval> {
        self.reader().at(|view| view.approval(id)).ok()?.ok()?
    }

    pub(crate) fn other_members(&self) -> Vec<(u64, Member)> {
        let status = self.status();
        let others = status.members.into_iter();
        others
            .filter(|known| known.raft_id != status.raft_id)
            .map(|known| (known.raft_id, known.member))
            .collect()
    }

    /// Keeps arguments here, unless their approval is over: what comes late must not outlive the decision.
    pub(crate) fn keep_held(
        &self,
        organization: &OrganizationId,
        approval: &ApprovalId,
        part: ParamsKind,
        params: &[u8],
    ) -> Result<(), StoreError> {
        let kept = self.held().put(organization, approval, part, params);
        if self.is_of_use(approval, part) == Some(false) {
            self.held().remove(approval, part);
        }
        kept
    }

    /// Whether an approval's arguments are still of use; none where this node does not know the approval.
    fn is_of_use(&self, approval: &ApprovalId, part: ParamsKind) -> Option<bool> {
        self.approval(approval).map(|found| match part {
            ParamsKind::Call => found.status.is_open(),
            // It is kept before the decision that names it.
            ParamsKind::Successor(digest) => {
                let has_won = found
                    .successor
                    .is_some_and(|successor| successor.digest == digest);
                found.status.is_open() || (found.status == ApprovalStatus::Modified && has_won)
            }
        })
    }
}

/// Lets go of arguments as soon as they are of no more use.
pub(crate) async fn forget(node: Node) {
    let mut events = node.reader().followed();
    let mut sweep = tokio::time::interval(SWEEP_EVERY);
    let mut unknown = BTreeSet::new();
    while node.is_running() {
        tokio::select! {
            _ = sweep.tick() => sweep_all(&node, &mut unknown),
            happened = events.recv() => match happened {
                Ok(happened) => for event in happened.iter() {
                    if let Event::Approval { id, .. } = event {
                        forget_one(&node, id);
                    }
                },
                Err(RecvError::Lagged(_)) => sweep_all(&node, &mut unknown),
                Err(RecvError::Closed) => return,
            },
        }
    }
}

fn forget_one(node: &Node, approval: &ApprovalId) {
    for part in node.held().parts(approval) {
        if node.is_of_use(approval, part) == Some(false) {
            node.held().remove(approval, part);
        }
    }
}

/// What belongs to no approval at two looks in a row does so for good: its entry was never made, or is long over.
fn sweep_all(node: &Node, unknown: &mut BTreeSet<(ApprovalId, ParamsKind)>) {
    let mut now_unknown = BTreeSet::new();
    node.held()
        .retain(|approval, part| match node.is_of_use(approval, part) {
            Some(of_use) => of_use,
            None => {
                let key = (approval.clone(), part);
                let again = unknown.contains(&key);
                now_unknown.insert(key);
                !again
            }
        });
    *unknown = now_unknown;
}
