//! Copies the audit log to a backup location, and verifies that copy.
//!
//! The missing entries are found by listing the segments, so a copy needs no index, resumes after a
//! failure and reuses an archive in the same location.

use std::collections::VecDeque;

use haltgate_archive::{EntryRange, ObjectStorage, Segment};
use haltgate_audit::{ChainHead, Entry, chain};
use haltgate_audit_tools::ToolError;
use haltgate_audit_tools::archive::{ArchiveReader, Record, segment_ranges};
use haltgate_audit_tools::backup_catalog::Manifest;
use haltgate_audit_tools::stream::next_entry;
use haltgate_client::remote::Remote;
use haltgate_protocol::proto::haltgate::audit::v1 as proto;
use haltgate_protocol::proto::haltgate::audit::v1::audit_stream_response::Item;
use haltgate_store::Backup;
use haltgate_terminal::progress;

/// The result of copying the audit log.
#[derive(Debug)]
pub struct CopyResult {
    /// The location has every sealed entry from this one to the head of the backup.
    pub first: u64,
    /// The number of entries in the new segments.
    pub new_entries: u64,
    /// The entries at the end that have no seal, as happens without a quorum.
    pub unsealed: Vec<Entry>,
}

/// Stores the entries of a backup that the location does not have yet.
pub async fn copy(
    remote: &Remote,
    storage: &ObjectStorage,
    backup: &Backup,
) -> Result<CopyResult, ToolError> {
    let (head, mut available) = (&backup.head, backup.first_sequence);
    // This node may still have entries that another node has discarded. Asking for its first entry
    // needs a quorum, so fall back to the first entry that the state records.
    if available > 1
        && let Ok(response) = remote.call(proto::AuditListKeysRequest {}).await
    {
        available = response.first_sequence.clamp(1, available);
    }
    let stored = segment_ranges(storage, &head.chain_id).await?;
    let mut result = CopyResult {
        first: 1,
        new_entries: 0,
        unsealed: Vec::new(),
    };
    for gap in gaps(&stored, head.sequence) {
        // Entries that the cluster discarded before any backup copied them are lost.
        if gap.from < available {
            result.first = available.min(gap.to.saturating_add(1));
        }
        if let Some(gap) = gap.within(available, head.sequence) {
            copy_range(remote, storage, gap, head.sequence, &mut result).await?;
        }
    }
    Ok(result)
}

/// Returns the parts of `1..=last` that the sorted ranges do not cover.
fn gaps(stored: &[EntryRange], last: u64) -> Vec<EntryRange> {
    let log = EntryRange { from: 1, to: last };
    let (mut gaps, mut next) = (Vec::new(), 1);
    for range in stored {
        gaps.extend(log.within(next, range.from.saturating_sub(1)));
        next = next.max(range.to.saturating_add(1));
    }
    gaps.extend(log.within(next, last));
    gaps
}

async fn copy_range(
    remote: &Remote,
    storage: &ObjectStorage,
    gap: EntryRange,
    head: u64,
    result: &mut CopyResult,
) -> Result<(), ToolError> {
    // The seal of the last entry can extend beyond the gap, so the stream has no upper bound.
    let request = proto::AuditStreamRequest {
        from_sequence: gap.from,
        ..Default::default()
    };
    let mut items = remote.audit_stream(request).await?;
    let bar = progress::entries("Copying the audit log", gap.count());
    let (mut segment, mut unsealed) = (Segment::default(), VecDeque::new());
    let (mut received, mut sealed) = (gap.from.saturating_sub(1), 0);
    while sealed < gap.to
        && let Some(message) = items.message().await?
    {
        match message.item {
            Some(Item::Entry(entry)) => {
                unsealed.push_back(next_entry(&entry, received)?);
                received = entry.sequence;
                bar.inc(1);
            }
            Some(Item::Seal(seal)) => {
                let seal = haltgate_protocol::audit::seal(&seal).map_err(ToolError::InvalidResponse)?;
                sealed = seal.to;
                let covered = unsealed.partition_point(|entry| entry.sequence <= sealed);
                segment.push(seal, unsealed.drain(..covered).collect());
            }
            None => {}
        }
        if segment.is_full() {
            result.new_entries += storage
                .put_segment(std::mem::take(&mut segment))
                .await?
                .range
                .count();
        }
    }
    if segment.range().is_some() {
        result.new_entries += storage.put_segment(segment).await?.range.count();
    }
    unsealed.retain(|entry| entry.sequence <= gap.to);
    if received < gap.to || (gap.to < head && !unsealed.is_empty()) {
        return Err(ToolError::CopyInterrupted { received, head });
    }
    result.unsealed = unsealed.into();
    Ok(())
}

/// Verifies that the stored entries, starting at `from`, lead to the head that the state records,
/// and that the state's keys sealed them. The digest of the state therefore also authenticates them.
pub async fn verify(
    storage: &ObjectStorage,
    backup: &Backup,
    manifest: &Manifest,
    from: u64,
) -> Result<(), ToolError> {
    let (head, sealed_to) = (&backup.head, manifest.sealed_to());
    let mut reader = ArchiveReader::open(storage, &head.chain_id, from, sealed_to).await?;
    let bar = progress::entries("Checking the audit log", head.sequence);
    let mut links = LinkChecker {
        head,
        last: None,
        has_reached_head: false,
    };
    while let Some(record) = reader.read().await? {
        match record {
            Record::Entry(entry) => links.push(&entry)?,
            Record::Seal(seal) => {
                let hash = links.last.as_ref().map(|last| last.hash).unwrap_or_default();
                match backup.keys.signing(&seal.key_id, seal.to) {
                    // A seal that is newer than the state can have a key that the state lacks.
                    Err(haltgate_audit::Error::UnknownKey { .. }) if seal.to > backup.sealed_to => {}
                    key => seal.verify_head(key?, &head.chain_id, &hash)?,
                }
                bar.set_position(seal.to);
            }
        }
    }
    let stored_to = links
        .last
        .as_ref()
        .map_or(from.saturating_sub(1), |last| last.sequence);
    if stored_to < sealed_to {
        return Err(reader.missing_segment_error(sealed_to.saturating_add(1)));
    }
    for entry in manifest
        .unsealed_entries()?
        .iter()
        .filter(|entry| entry.sequence > stored_to)
    {
        links.push(entry)?;
    }
    if !links.has_reached_head {
        return Err(ToolError::StateMismatch { head: head.sequence });
    }
    Ok(())
}

/// Checks that entries are linked, and records whether one of them is `head`.
struct LinkChecker<'h> {
    head: &'h ChainHead,
    last: Option<ChainHead>,
    has_reached_head: bool,
}

impl LinkChecker<'_> {
    fn push(&mut self, entry: &Entry) -> Result<(), ToolError> {
        if self
            .last
            .as_ref()
            .is_some_and(|last| !chain::follows(last, entry))
        {
            return Err(ToolError::InvalidStoredEntry {
                sequence: entry.sequence,
                error: haltgate_audit::Error::Unlinked,
            });
        }
        self.last = Some(ChainHead::at(entry));
        self.has_reached_head |= self.last.as_ref() == Some(self.head);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{EntryRange, gaps};

    #[test]
    fn only_entries_outside_all_segments_are_copied() {
        let ranges =
            |bounds: &[(u64, u64)]| Vec::from_iter(bounds.iter().map(|&(from, to)| EntryRange { from, to }));
        assert_eq!(gaps(&[], 9), ranges(&[(1, 9)]));
        assert_eq!(gaps(&ranges(&[(1, 6), (2, 3)]), 9), ranges(&[(7, 9)]));
        assert_eq!(
            gaps(&ranges(&[(3, 4), (7, 12), (20, 30)]), 9),
            ranges(&[(1, 2), (5, 6)])
        );
        assert_eq!(gaps(&ranges(&[(1, 4), (5, 9)]), 9), []);
    }
}
