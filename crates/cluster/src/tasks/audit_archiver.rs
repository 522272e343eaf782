//! Moves sealed audit entries into the local archive and backfills entries that are missing.
//!
//! A seal contains the signatures of a range of consecutive audit entries. Once a range is sealed,
//! it can be moved out of the replicated state, which keeps snapshots small.
//!
//! A node that was initialized from a snapshot therefore lacks the older entries. It fetches each
//! missing range (a `Gap`) from its peers in the background, newest first, and serves requests in
//! the meantime.

use std::sync::Arc;
use std::time::Duration;

use audit::Entry;
use audit::seal::Seal;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use store::{Archive, Gap, StoreError};
use tonic::{Status, Streaming};
use wire::proto::haltgate::peer::v1 as peer;

use crate::peer_auth::PeerIdentity;
use crate::replica::Replica;
use crate::status::MemberStatus;
use crate::transport::connection::TrafficClass;
use crate::transport::peer_client::Peers;

/// How often the archiver checks for entries to archive or to fetch.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a peer may take to send one sealed range.
const RANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// A message is full once its entries have this many bytes, so it can exceed this by one entry.
const MESSAGE_BYTES: usize = 512 << 10;
/// The size limit of a sealed range. The largest entries are those that contain a guard (a policy
/// document), and this allows for 4,096 of them at twice the maximum size of a guard.
const MAX_RANGE_BYTES: usize = 4_096 * 2 * machine::row::guard::GUARD_BYTES_MAX;

/// Archives and backfills entries until the node stops. A repeated error is logged only once.
pub(crate) async fn run(replica: Arc<Replica>, archive: Archive) {
    let mut last_error = String::new();
    while replica.is_running() {
        tokio::time::sleep(POLL_INTERVAL).await;
        // The state machine version is 0, and there is no audit log, until the cluster is
        // initialized.
        if replica.progress().version == 0 {
            continue;
        }
        if let Err(error) = archive_and_backfill(&replica, &archive).await
            && error.to_string() != last_error
        {
            tracing::warn!(%error, "failed to archive audit entries; retrying");
            last_error = error.to_string();
        }
    }
}

async fn archive_and_backfill(replica: &Replica, archive: &Archive) -> Result<(), StoreError> {
    archive.archive_sealed().await?;
    for other in replica.other_members() {
        let Some(gap) = archive.newest_gap()? else {
            break;
        };
        if let Err(error) = fetch(&replica.peers, archive, &other, gap).await {
            tracing::debug!(%error, node = other.member.name, "failed to fetch audit entries from a peer");
        }
    }
    Ok(())
}

/// Fetches as much of a gap as the peer has.
async fn fetch(peers: &Peers, archive: &Archive, other: &MemberStatus, gap: Gap) -> Result<(), Status> {
    let request = peer::ReadArchiveRequest {
        sender: peers.sender(other.raft_id),
        from: gap.from,
        to: gap.to,
    };
    let timed_out = |_elapsed| Status::deadline_exceeded("request timed out");
    let mut client = peers.client(&other.member, TrafficClass::Snapshots);
    let opening = tokio::time::timeout(RANGE_TIMEOUT, client.read_archive(request));
    let mut messages = opening.await.map_err(timed_out)??.into_inner();
    while let Some((seal, entries)) = tokio::time::timeout(RANGE_TIMEOUT, receive_range(&mut messages))
        .await
        .map_err(timed_out)??
    {
        archive.backfill(seal, entries).await.map_err(malformed)?;
        // Keep archiving new entries during a long backfill.
        archive.archive_sealed().await.map_err(malformed)?;
    }
    Ok(())
}

/// Streams the sealed ranges within a gap to a peer, newest first.
///
/// The transfer can take minutes, so the peer's certificate is checked again before each range.
pub(crate) fn serve(
    archive: Archive,
    Gap { from, to }: Gap,
    identity: PeerIdentity,
) -> impl Stream<Item = Result<peer::ReadArchiveResponse, Status>> + Send {
    // `to` is the last entry of the next range to send, and it moves backward with each range.
    let ranges = stream::try_unfold(to, move |to| {
        let (archive, identity) = (archive.clone(), identity.clone());
        async move {
            if to < from {
                return Ok::<_, Status>(None);
            }
            (identity.revalidate)()?;
            let range = archive.sealed(to).await;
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
fn encode_range(seal: &Seal, entries: &[Entry]) -> Vec<peer::ReadArchiveResponse> {
    let (mut messages, mut current, mut bytes) = (Vec::new(), peer::ReadArchiveResponse::default(), 0);
    for entry in entries {
        if bytes >= MESSAGE_BYTES {
            bytes = 0;
            messages.push(std::mem::take(&mut current));
        }
        let entry = machine::row::bytes(entry);
        bytes += entry.len();
        current.entries.push(entry.into());
    }
    current.seal = machine::row::bytes(seal).into();
    messages.push(current);
    messages
}

/// Receives the next sealed range, or returns `None` at the end of the stream.
async fn receive_range(
    messages: &mut Streaming<peer::ReadArchiveResponse>,
) -> Result<Option<(Seal, Vec<Entry>)>, Status> {
    let (mut entries, mut bytes) = (Vec::new(), 0_usize);
    while let Some(message) = messages.message().await? {
        for entry in &message.entries {
            bytes = bytes.saturating_add(entry.len());
            entries.push(minicbor::decode::<Entry>(entry).map_err(malformed)?);
        }
        if bytes > MAX_RANGE_BYTES {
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
