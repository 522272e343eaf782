//! Replicates the parameters of calls that are waiting for approval.
//!
//! Approvers need to see a call's parameters, but the parameters are never written to the Raft log,
//! which contains only their digest. They are copied directly to every reachable node instead, and
//! deleted when they are no longer needed. They are compared with the digest whenever they are read.
//!
//! An approver can also edit the parameters. The edited call is called a successor, and its
//! parameters are replicated in the same way.
//!
//! These copies contain secrets. The redacted copies that outlive a decision are in
//! `recorded_arguments`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use haltgate_decision::params::secret::MarkedParams;
use haltgate_decision::{ApprovalId, Digest, OrganizationId};
use haltgate_protocol::proto::haltgate::peer::v1 as peer;
use haltgate_state_machine::Event;
use haltgate_state_machine::row::{Approval, ApprovalStatus, Read as _};
use haltgate_store::{ParamsKind, PendingParams, StoreError};
use tokio::sync::broadcast::error::RecvError;

use crate::replica::Replica;
use crate::status::MemberStatus;
use crate::transport::connection::TrafficClass;

/// How long the response to a call that needs approval is delayed so that one other node can store
/// the parameters.
const SECOND_COPY_TIMEOUT: Duration = Duration::from_millis(100);
/// The timeout of a request that stores parameters on a peer or fetches them from one.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the node deletes parameters that belong to no approval request. Such parameters cannot
/// be rejected on arrival, because they may arrive before the log entry that creates the request.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// Stores the parameters of pending calls on all nodes and fetches them from any node.
#[expect(missing_debug_implementations, reason = "holds confidential call parameters")]
pub struct ParamsReplicator {
    replica: Arc<Replica>,
    store: PendingParams,
}

impl ParamsReplicator {
    pub(crate) fn new(replica: &Arc<Replica>, store: PendingParams) -> Arc<Self> {
        Arc::new(Self {
            replica: replica.clone(),
            store,
        })
    }

    /// Stores parameters on this node and sends them to the other members. Returns whether this
    /// node was able to store them.
    ///
    /// Waits up to 100 ms for one other member to confirm. The remaining requests continue in the
    /// background.
    pub async fn put(
        &self,
        organization: OrganizationId,
        approval: ApprovalId,
        kind: ParamsKind,
        params: &MarkedParams,
    ) -> bool {
        let params = params.to_bytes();
        let stored = self.put_local(&organization, &approval, kind, &params);
        if let Err(error) = &stored {
            tracing::warn!(
                %error,
                %approval,
                "failed to store the parameters of a pending call; approvers may not see them"
            );
        }
        let request = peer::PutPendingParamsRequest {
            sender: None,
            organization_id: organization.as_str().to_owned(),
            approval_id: approval.as_str().to_owned(),
            successor: kind != ParamsKind::Call,
            params: params.into(),
        };
        let send = |other| tokio::spawn(put_remote(self.replica.clone(), other, request.clone()));
        let mut requests: FuturesUnordered<_> = self.replica.other_members().into_iter().map(send).collect();
        let first_copy = async {
            while let Some(confirmed) = requests.next().await {
                if confirmed.unwrap_or(false) {
                    return;
                }
            }
        };
        let _best_effort = tokio::time::timeout(SECOND_COPY_TIMEOUT, first_copy).await;
        stored.is_ok()
    }

    /// Returns the parameters, or `None` if no reachable node has them or they do not have the
    /// expected digest.
    pub async fn get(
        &self,
        organization: &OrganizationId,
        approval: &ApprovalId,
        kind: ParamsKind,
        digest: Digest,
    ) -> Option<MarkedParams> {
        verified(&self.get_stored(organization, approval, kind).await?, digest)
    }

    /// Returns the parameters of the original call if this node has them. Unlike [`Self::get`], this
    /// never waits for a peer.
    pub fn get_from_this_node(&self, approval: &ApprovalId, digest: Digest) -> Option<MarkedParams> {
        verified(&self.store.get(approval, ParamsKind::Call)?, digest)
    }

    /// Returns the stored form of the parameters from this node or from the first peer that has it.
    async fn get_stored(
        &self,
        organization: &OrganizationId,
        approval: &ApprovalId,
        kind: ParamsKind,
    ) -> Option<Vec<u8>> {
        if let Some(params) = self.store.get(approval, kind) {
            return Some(params);
        }
        let fetch = |other| self.get_remote(other, approval, kind);
        let mut requests: FuturesUnordered<_> = self.replica.other_members().into_iter().map(fetch).collect();
        while let Some(response) = requests.next().await {
            if let Some(params) = response {
                // Keep a copy so that the next lookup is local.
                let _best_effort = self.put_local(organization, approval, kind, &params);
                return Some(params);
            }
        }
        None
    }

    /// Fetches parameters from one peer. Returns `None` if the peer does not have them or does not
    /// respond.
    async fn get_remote(
        &self,
        other: MemberStatus,
        approval: &ApprovalId,
        kind: ParamsKind,
    ) -> Option<Vec<u8>> {
        let request = peer::GetPendingParamsRequest {
            sender: self.replica.peers.sender(other.raft_id),
            approval_id: approval.as_str().to_owned(),
            successor: kind != ParamsKind::Call,
            digest: match kind {
                ParamsKind::Call => Vec::new(),
                ParamsKind::Successor(digest) => digest.as_bytes().to_vec(),
            }
            .into(),
        };
        let mut client = self.replica.peers.client(&other.member, TrafficClass::Calls);
        let response = tokio::time::timeout(REQUEST_TIMEOUT, client.get_pending_params(request)).await;
        let response = response.ok()?.ok()?.into_inner();
        // An approval can have several proposed successors, so check that this is the requested
        // one.
        let matches = kind == ParamsKind::Call || ParamsKind::successor(&response.params) == Some(kind);
        // `held` says whether the peer has the parameters.
        (response.held && matches).then(|| response.params.to_vec())
    }

    /// Serves a peer's request from the local store. A request for a successor without a digest
    /// refers to the successor that the approver chose.
    pub(crate) fn get_local(
        &self,
        approval: &ApprovalId,
        request: &peer::GetPendingParamsRequest,
    ) -> Option<Vec<u8>> {
        let chosen = || Some(self.approval(approval)?.successor?.digest);
        let kind = match request.successor {
            true => ParamsKind::Successor(Digest::from_slice(&request.digest).or_else(chosen)?),
            false => ParamsKind::Call,
        };
        self.store.get(approval, kind)
    }

    /// Stores parameters on this node. If they arrive after their approval has been decided, they
    /// are deleted again immediately.
    pub(crate) fn put_local(
        &self,
        organization: &OrganizationId,
        approval: &ApprovalId,
        kind: ParamsKind,
        params: &[u8],
    ) -> Result<(), StoreError> {
        let stored = self.store.put(organization, approval, kind, params);
        self.remove_if_unneeded(approval, kind);
        stored
    }

    /// Deletes parameters as soon as they are no longer needed, until the node stops.
    pub(crate) async fn run_cleanup_loop(self: Arc<Self>) {
        let mut subscription = self.replica.reader.watched_events();
        let mut sweep = tokio::time::interval(SWEEP_INTERVAL);
        // The parameters that had no approval request at the previous sweep.
        let mut orphans = BTreeSet::new();
        while self.replica.is_running() {
            tokio::select! {
                _ = sweep.tick() => self.sweep(&mut orphans),
                events = subscription.recv() => match events {
                    Ok(events) => for event in events.iter() {
                        if let Event::Approval { id, .. } = event {
                            for kind in self.store.kinds(id) {
                                self.remove_if_unneeded(id, kind);
                            }
                        }
                    },
                    // Some events were missed, so check all stored parameters.
                    Err(RecvError::Lagged(_)) => self.sweep(&mut orphans),
                    Err(RecvError::Closed) => return,
                },
            }
        }
    }

    /// Deletes parameters that are no longer needed.
    ///
    /// Parameters without an approval request are added to `orphans`, and are deleted if the next
    /// sweep still finds no request. In that case, the request was never committed or was deleted
    /// long ago.
    fn sweep(&self, orphans: &mut BTreeSet<(ApprovalId, ParamsKind)>) {
        let previous = std::mem::take(orphans);
        // The closure returns whether to keep the parameters.
        self.store.retain(|approval, kind| {
            self.is_needed(approval, kind).unwrap_or_else(|| {
                let key = (approval.clone(), kind);
                let is_new = !previous.contains(&key);
                orphans.insert(key);
                is_new
            })
        });
    }

    fn remove_if_unneeded(&self, approval: &ApprovalId, kind: ParamsKind) {
        if self.is_needed(approval, kind) == Some(false) {
            self.store.remove(approval, kind);
        }
    }

    /// Returns whether parameters are still needed, or `None` if this node has no such approval.
    fn is_needed(&self, approval: &ApprovalId, kind: ParamsKind) -> Option<bool> {
        self.approval(approval).map(|row| match kind {
            ParamsKind::Call => row.status.is_open(),
            // A successor's parameters are stored before the decision that refers to them.
            ParamsKind::Successor(digest) => {
                let was_chosen = row.successor.is_some_and(|successor| successor.digest == digest);
                row.status.is_open() || (row.status == ApprovalStatus::Modified && was_chosen)
            }
        })
    }

    fn approval(&self, id: &ApprovalId) -> Option<Approval> {
        self.replica.reader.at(|view| view.approval(id)).ok()?.ok()?
    }
}

/// Decodes stored parameters. Returns `None` unless they have the expected digest.
fn verified(stored: &[u8], digest: Digest) -> Option<MarkedParams> {
    let params = MarkedParams::from_bytes(stored)?;
    (haltgate_decision::params::inspect(&params.json).digest == Some(digest)).then_some(params)
}

/// Sends parameters to a peer and returns whether the peer has stored them.
async fn put_remote(
    replica: Arc<Replica>,
    other: MemberStatus,
    mut request: peer::PutPendingParamsRequest,
) -> bool {
    request.sender = replica.peers.sender(other.raft_id);
    let mut client = replica.peers.client(&other.member, TrafficClass::Calls);
    let response = tokio::time::timeout(REQUEST_TIMEOUT, client.put_pending_params(request)).await;
    matches!(response, Ok(Ok(response)) if response.get_ref().held)
}
