//! Moves sealed audit entries into the local history and backfills entries that are missing.
//!
//! A seal contains the signature of a range of consecutive audit entries. Once a range is sealed,
//! it can be moved out of the replicated state, which keeps snapshots small.
//!
//! A node that was initialized from a snapshot therefore lacks the older entries. It fetches each
//! missing range from its peers in the background, newest first, and serves requests in
//! the meantime.

use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use haltgate_archive::{DECODED_BYTES_MAX, EntryRange, Segment};
use haltgate_audit::Entry;
use haltgate_audit::seal::Seal;
use haltgate_protocol::proto::haltgate::peer::v1 as peer;
use haltgate_store::{History, StoreError};
use tonic::{Status, Streaming};

use crate::audit_log::AuditLog;
use crate::peer_auth::PeerIdentity;
use crate::replica::Replica;
use crate::status::MemberStatus;
use crate::transport::connection::TrafficClass;
use crate::transport::peer_client::Peers;

/// How often the task checks for entries to move or to fetch.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a peer may take to send one sealed range.
const RANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// A message is full once its entries have this many bytes, so it can exceed this by one entry.
const MESSAGE_BYTES: usize = 512 << 10;
/// A downloaded segment ends early at this size, which only entries that contain guards can reach.
const DOWNLOAD_BYTES: usize = 16 << 20;

/// Moves and backfills entries until the node stops. A repeated error is logged only once.
pub(crate) async fn run(replica: Arc<Replica>, history: History) {
    let mut last_error = String::new();
    while replica.is_running() {
        tokio::time::sleep(POLL_INTERVAL).await;
        // The state machine version is 0, and there is no audit log, until the cluster is
        // initialized.
        if replica.progress().version == 0 {
            continue;
        }
        if let Err(error) = move_and_backfill(&replica, &history).await
            && error.to_string() != last_error
        {
            tracing::warn!(%error, "failed to move audit entries; retrying");
            last_error = error.to_string();
        }
    }
}

async fn move_and_backfill(replica: &Replica, history: &History) -> Result<(), StoreError> {
    history.move_sealed().await?;
    for other in replica.other_members() {
        let Some(gap) = history.newest_gap()? else {
            break;
        };
        if let Err(error) = fetch(&replica.peers, history, &other, gap).await {
            tracing::debug!(%error, node = other.member.name, "failed to fetch audit entries from a peer");
        }
    }
    Ok(())
}

/// Fetches as much of a gap as the peer has.
async fn fetch(
    peers: &Peers,
    history: &History,
    other: &MemberStatus,
    gap: EntryRange,
) -> Result<(), Status> {
    let mut download = Download::start(peers, other, gap).await?;
    while let Some(segment) = download.next_segment().await? {
        history.backfill(segment).await.map_err(malformed)?;
        // Keep moving new entries during a long backfill.
        history.move_sealed().await.map_err(malformed)?;
    }
    Ok(())
}

/// Receives a range of entries from a peer, newest first. The entries are not verified.
pub(crate) struct Download {
    messages: Streaming<peer::ReadAuditRangeResponse>,
    /// A range that has been received but belongs to the next (older) segment.
    pending: Option<(Seal, Vec<Entry>)>,
}

impl Download {
    pub async fn start(peers: &Peers, other: &MemberStatus, range: EntryRange) -> Result<Self, Status> {
        let request = peer::ReadAuditRangeRequest {
            sender: peers.sender(other.raft_id),
            from: range.from,
            to: range.to,
        };
        let mut client = peers.client(&other.member, TrafficClass::Snapshots);
        let opening = tokio::time::timeout(RANGE_TIMEOUT, client.read_audit_range(request));
        let messages = opening.await.map_err(timed_out)??.into_inner();
        Ok(Self {
            messages,
            pending: None,
        })
    }

    /// Returns the next older segment, or `None` at the end of the stream.
    pub async fn next_segment(&mut self) -> Result<Option<Segment>, Status> {
        let (mut ranges, mut bytes) = (Vec::from_iter(self.pending.take()), 0);
        while bytes < DOWNLOAD_BYTES && self.pending.is_none() {
            let received =
                tokio::time::timeout(RANGE_TIMEOUT, receive_range(&mut self.messages, &mut bytes)).await;
            match received.map_err(timed_out)? {
                Ok(Some(range)) if !ranges.is_empty() && Segment::is_last_seal(&range.0) => {
                    self.pending = Some(range)
                }
                Ok(Some(range)) => ranges.push(range),
                Err(error) if ranges.is_empty() => return Err(error),
                // The peer may have only a part of the range. That part is still useful.
                Ok(None) | Err(_) => break,
            }
        }
        let mut segment = Segment::default();
        for (seal, entries) in ranges.into_iter().rev() {
            segment.push(seal, entries);
        }
        Ok(segment.range().map(|_| segment))
    }
}

/// Streams the sealed ranges within a gap to a peer, newest first.
///
/// The transfer can take minutes, so the peer's certificate is checked again before each range.
pub(crate) fn serve(
    log: Arc<AuditLog>,
    EntryRange { from, to }: EntryRange,
    identity: PeerIdentity,
) -> impl Stream<Item = Result<peer::ReadAuditRangeResponse, Status>> + Send {
    // `to` is the last entry of the next range to send, and it moves backward with each range.
    let ranges = stream::try_unfold(to, move |to| {
        let (log, identity) = (log.clone(), identity.clone());
        async move {
            if to < from.max(1) {
                return Ok::<_, Status>(None);
            }
            (identity.revalidate)()?;
            let range = log.sealed_range(to).await;
            let range = range.map_err(|error| Status::internal(error.to_string()))?;
            let (seal, entries) =
                range.ok_or_else(|| Status::not_found("this node does not have the requested entries"))?;
            let messages = stream::iter(encode_range(&seal, &entries)).map(Ok::<_, Status>);
            Ok(Some((messages, seal.from.saturating_sub(1))))
        }
    });
    ranges.try_flatten()
}

/// Splits a sealed range into messages. The last message carries the seal.
fn encode_range(seal: &Seal, entries: &[Entry]) -> Vec<peer::ReadAuditRangeResponse> {
    let (mut messages, mut current, mut bytes) = (Vec::new(), peer::ReadAuditRangeResponse::default(), 0);
    for entry in entries {
        if bytes >= MESSAGE_BYTES {
            bytes = 0;
            messages.push(std::mem::take(&mut current));
        }
        let entry = haltgate_state_machine::row::bytes(entry);
        bytes += entry.len();
        current.entries.push(entry.into());
    }
    current.seal = haltgate_state_machine::row::bytes(seal).into();
    messages.push(current);
    messages
}

/// Receives the next sealed range, or returns `None` at the end of the stream. Adds the size of the
/// range to `bytes`.
async fn receive_range(
    messages: &mut Streaming<peer::ReadAuditRangeResponse>,
    bytes: &mut usize,
) -> Result<Option<(Seal, Vec<Entry>)>, Status> {
    let mut entries = Vec::new();
    while let Some(message) = messages.message().await? {
        for entry in &message.entries {
            entries.push(minicbor::decode::<Entry>(entry).map_err(malformed)?);
        }
        *bytes = bytes.saturating_add(prost::Message::encoded_len(&message));
        if *bytes > DECODED_BYTES_MAX {
            return Err(malformed("the sealed range exceeds the size limit"));
        }
        if !message.seal.is_empty() {
            let seal = minicbor::decode(&message.seal).map_err(malformed)?;
            return Ok(Some((seal, entries)));
        }
    }
    Ok(None)
}

fn malformed(error: impl std::fmt::Display) -> Status {
    Status::invalid_argument(error.to_string())
}

fn timed_out(_: tokio::time::error::Elapsed) -> Status {
    Status::deadline_exceeded("request timed out")
}
