//! Copies recorded arguments between nodes.
//!
//! Each node pulls the records of every peer with long polling, and stores its position with them.
//! A peer also serves the records that it has copied itself. The same mechanism therefore delivers
//! new records, catches up a node that was down, and fills a node that has replaced another one.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use haltgate_protocol::proto::haltgate::peer::v1 as peer;
use haltgate_store::{Cursor, StoreError};
use tokio::time::{sleep, timeout};

use super::{ArgumentRecorder, BATCH_DELAY, decode};
use crate::status::MemberStatus;
use crate::transport::connection::TrafficClass;

/// How long a node holds a peer's request while it has no new records.
const LONG_POLL_DURATION: Duration = Duration::from_secs(10);
/// The timeout of a request for records, including the long poll.
const COPY_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after a request to a peer that is unreachable.
const COPY_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How often the node checks whether its peers have changed.
const MEMBERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(250);

impl ArgumentRecorder {
    /// Copies the records of all other members until the node stops.
    pub(super) async fn run_copy_loop(self: Arc<Self>) {
        let identities = |members: &[MemberStatus]| {
            Vec::from_iter(members.iter().map(|other| (other.raft_id, other.member.clone())))
        };
        loop {
            let others = self.replica.other_members();
            let changed = async {
                while identities(&self.replica.other_members()) == identities(&others) {
                    sleep(MEMBERSHIP_POLL_INTERVAL).await;
                }
            };
            let copying = join_all(others.iter().map(|other| self.copy_from(other)));
            tokio::select! {
                () = changed => {}
                _ = copying, if !others.is_empty() => {}
            }
        }
    }

    async fn copy_from(self: &Arc<Self>, other: &MemberStatus) {
        loop {
            match self.copy_batch(other).await {
                Ok(true) => sleep(BATCH_DELAY).await,
                Ok(false) => sleep(COPY_RETRY_INTERVAL).await,
                Err(error) => {
                    tracing::warn!(%error, peer = other.member.name, "could not store a peer's recorded arguments");
                    sleep(LONG_POLL_DURATION).await;
                }
            }
        }
    }

    /// Copies the next records of a peer. Returns `false` if it is unreachable.
    async fn copy_batch(self: &Arc<Self>, other: &MemberStatus) -> Result<bool, StoreError> {
        let raft_id = other.raft_id;
        let request = peer::CopyArgumentsRequest {
            sender: self.replica.peers.sender(raft_id),
            after: self
                .blocking(move |recorder| recorder.store.cursor(raft_id))
                .await?,
        };
        let mut client = self.replica.peers.client(&other.member, TrafficClass::Arguments);
        let response = match timeout(COPY_TIMEOUT, client.copy_arguments(request)).await {
            Ok(Ok(response)) if response.get_ref().records.is_empty() => return Ok(true),
            Ok(Ok(response)) => response.into_inner(),
            _ => return Ok(false),
        };
        let cursor = Cursor {
            peer: raft_id,
            position: response.position,
        };
        let stored = self.blocking(move |recorder| recorder.insert(decode(&response.records), Some(cursor)));
        stored.await.map(|()| true)
    }

    /// Returns the records after a position. If there are none, this waits for some.
    pub(crate) async fn serve_copy(
        self: &Arc<Self>,
        after: u64,
    ) -> Result<peer::CopyArgumentsResponse, StoreError> {
        // Subscribe before reading, so that no insertion is missed in between.
        let (mut inserted, mut is_closed) = (self.store.subscribe(), self.is_closed.subscribe());
        let read = || self.blocking(move |recorder| recorder.store.after(after));
        let mut records = read().await?;
        if records.is_empty() {
            tokio::select! {
                _ = timeout(LONG_POLL_DURATION, inserted.changed()) => {}
                _ = is_closed.wait_for(|is_closed| *is_closed) => {}
            }
            records = read().await?;
        }
        Ok(peer::CopyArgumentsResponse {
            position: records.last().map_or(0, |(position, _)| *position),
            records: records.into_iter().map(|(_, record)| record.into()).collect(),
        })
    }
}
