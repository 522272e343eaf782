//! The audit chain behind the state. What is sealed moves to this node's archive, so that a snapshot has the newest entries alone;
//! what a node that joined lacks it fetches from the others, newest first, and serves meanwhile.

use std::time::Duration;

use audit::Entry;
use audit::seal::Seal;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use machine::version::ARCHIVED_SINCE;
use store::{Gap, Member, StoreError};
use tonic::{Status, Streaming};
use wire::proto::haltgate::peer::v1 as peer;

use crate::node::Node;
use crate::transport::connection::TrafficClass;

/// How often a node looks what can be archived, and whether it lacks something.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long a node may take to send one sealed range.
const NEXT: Duration = Duration::from_secs(30);
/// Bytes of entries in one message, and one entry more.
const PART_BYTES: usize = 512 << 10;
/// Bytes of entries under one seal: more than 4,096 have of which each holds the largest guard.
const RANGE_BYTES_MAX: usize = 4_096 * 2 * machine::row::guard::GUARD_BYTES_MAX;

impl Node {
    /// How many audit entries this node has still to fetch from others.
    pub fn missing_entries(&self) -> u64 {
        self.archive().lacks()
    }

    /// Fetches what is missing; as much of it as the other node has.
    async fn fetch(&self, raft_id: u64, member: &Member, gap: Gap) -> Result<(), Status> {
        let request = peer::ReadArchiveRequest {
            sender: Some(self.whoami().sender(raft_id)),
            from: gap.from,
            to: gap.to,
        };
        let late = |_elapsed| Status::deadline_exceeded("no answer in time");
        let mut client = self.peers().client(member, TrafficClass::Snapshots);
        let asking = tokio::time::timeout(NEXT, client.read_archive(request));
        let mut parts = asking.await.map_err(late)??.into_inner();
        while let Some((seal, entries)) = tokio::time::timeout(NEXT, next(&mut parts))
            .await
            .map_err(late)??
        {
            self.archive().fill(seal, entries).await.map_err(malformed)?;
            // What happens meanwhile does not wait for what happened long ago.
            self.archive().settle().await.map_err(malformed)?;
        }
        Ok(())
    }
}

/// Reads one sealed range.
async fn next(
    parts: &mut Streaming<peer::ReadArchiveResponse>,
) -> Result<Option<(Seal, Vec<Entry>)>, Status> {
    let (mut entries, mut bytes) = (Vec::new(), 0_usize);
    while let Some(part) = parts.message().await? {
        for entry in &part.entries {
            bytes = bytes.saturating_add(entry.len());
            entries.push(minicbor::decode::<Entry>(entry).map_err(malformed)?);
        }
        if bytes > RANGE_BYTES_MAX {
            return Err(malformed("more than a seal covers"));
        }
        if !part.seal.is_empty() {
            return Ok(Some((minicbor::decode(&part.seal).map_err(malformed)?, entries)));
        }
    }
    Ok(None)
}

/// Moves entries to the archive, and fills its gaps.
pub(crate) async fn keep(node: Node) {
    let mut complained = String::new();
    while node.is_running() {
        tokio::time::sleep(LOOK_EVERY).await;
        // A node of the release before would take a snapshot's entries for all there are.
        if node.progress().version < ARCHIVED_SINCE {
            continue;
        }
        if let Err(error) = work(&node).await {
            let why = error.to_string();
            if why != complained {
                tracing::warn!(%error, "audit entries wait for the archive");
                complained = why;
            }
        }
    }
}

async fn work(node: &Node) -> Result<(), StoreError> {
    node.archive().settle().await?;
    for (raft_id, member) in node.other_members() {
        let Some(gap) = node.archive().missing()? else {
            break;
        };
        if let Err(error) = node.fetch(raft_id, &member, gap).await {
            tracing::debug!(%error, node = member.name, "no audit entries from there");
        }
    }
    Ok(())
}

/// Sealed ranges of the chain in messages, the newest first.
pub(crate) fn read<C>(
    node: &Node,
    Gap { from, to }: Gap,
    counts: C,
) -> impl Stream<Item = Result<peer::ReadArchiveResponse, Status>> + Send + use<C>
where
    C: Fn() -> Result<(), Status> + Clone + Send + 'static,
{
    let archive = node.archive().clone();
    let ranges = stream::try_unfold(to, move |to| {
        let (archive, counts) = (archive.clone(), counts.clone());
        async move {
            if to < from {
                return Ok::<_, Status>(None);
            }
            // It takes minutes: whoever asked may be revoked meanwhile.
            counts()?;
            let found = archive.sealed(to).await;
            let found = found.map_err(|error| Status::internal(error.to_string()))?;
            let (seal, entries) = found.ok_or_else(|| Status::not_found("it is not here"))?;
            let before = seal.from.saturating_sub(1);
            Ok(Some((parts(&seal, &entries), before)))
        }
    });
    ranges.map_ok(|parts| stream::iter(parts).map(Ok)).try_flatten()
}

fn parts(seal: &Seal, entries: &[Entry]) -> Vec<peer::ReadArchiveResponse> {
    let mut parts = vec![peer::ReadArchiveResponse::default()];
    let mut bytes = 0;
    for entry in entries {
        if bytes >= PART_BYTES {
            bytes = 0;
            parts.push(peer::ReadArchiveResponse::default());
        }
        let entry = machine::row::bytes(entry);
        bytes += entry.len();
        if let Some(part) = parts.last_mut() {
            part.entries.push(entry.into());
        }
    }
    if let Some(last) = parts.last_mut() {
        last.seal = machine::row::bytes(seal).into();
    }
    parts
}

fn malformed(error: impl std::fmt::Display) -> Status {
    Status::invalid_argument(error.to_string())
}
