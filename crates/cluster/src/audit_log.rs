//! Reads the whole audit log: the entries on this node, and the pruned entries in its archive.
//!
//! Exports, proofs and replay therefore need no special case, and auditors need no credentials for
//! the archive.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use haltgate_archive::{EntryRange, ObjectStorage, ObjectStorageError, Segment, StoredSegment};
use haltgate_audit::{Entry, Seal};
use haltgate_store::{History, StateReader, StoreError};
use parking_lot::Mutex;

/// The number of decoded segments that all readers share. Each takes about 10 MB.
const CACHED_SEGMENTS: usize = 3;

/// A node's audit log, including its archive.
#[derive(Debug)]
pub struct AuditLog {
    reader: StateReader,
    pub(crate) history: History,
    /// The known contents of the archive, or `None` if this node has no archive.
    listing: Option<Mutex<ArchiveListing>>,
    /// The most recently read segments. The lock also limits readers to one download at a time.
    cache: tokio::sync::Mutex<VecDeque<Arc<Segment>>>,
}

/// The reason why audit entries cannot be read, archived or pruned.
#[derive(Debug, thiserror::Error)]
pub enum AuditLogError {
    /// The local databases failed, or they do not have the entry yet.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The archive is unreachable, full or damaged.
    #[error(transparent)]
    Archive(#[from] ObjectStorageError),
    /// The entry was pruned, and this node's archive does not contain it.
    #[error(
        "audit entry {0} was pruned and is not in this node's archive; query another node or try again later"
    )]
    NotInArchive(u64),
    /// The entry was pruned without being archived.
    #[error("audit entry {0} was discarded, because audit.discard is set")]
    Discarded(u64),
}

/// The segments in an archive.
#[derive(Debug)]
struct ArchiveListing {
    /// The archive and the chain ID, or `None` until the archive has been listed.
    source: Option<(ObjectStorage, String)>,
    /// The first entry of each segment, by its last entry.
    segments: BTreeMap<u64, u64>,
    /// The ranges that no segment contains, in order. The last one has no upper bound.
    gaps: Vec<EntryRange>,
    bytes: u64,
}

impl AuditLog {
    pub(crate) fn new(reader: StateReader, history: History, has_archive: bool) -> Arc<Self> {
        Arc::new(Self {
            reader,
            history,
            listing: has_archive.then(|| Mutex::new(ArchiveListing::new(None))),
            cache: tokio::sync::Mutex::default(),
        })
    }

    /// Reads up to `max` consecutive entries. The result is empty if `from` does not exist yet.
    ///
    /// # Errors
    /// Fails if neither this node nor its archive can provide the first entry.
    pub async fn entries(&self, from: u64, max: usize) -> Result<Vec<Entry>, AuditLogError> {
        let archived = |segment: &Segment| {
            let entries = segment.entries().iter().skip_while(|entry| entry.sequence < from);
            entries.take(max).cloned().collect()
        };
        self.read(from, move |reader| reader.entries(from, max), archived)
            .await
    }

    /// Reads up to `max` consecutive seals, starting with the one that covers `sequence`.
    ///
    /// # Errors
    /// Fails if neither this node nor its archive can provide the first seal.
    pub async fn seals_from(&self, sequence: u64, max: usize) -> Result<Vec<Seal>, AuditLogError> {
        let archived = |segment: &Segment| {
            let seals = segment.seals().iter().skip_while(|seal| seal.to < sequence);
            seals.take(max).cloned().collect()
        };
        self.read(sequence, move |reader| reader.seals_from(sequence, max), archived)
            .await
    }

    /// Reads the seal that covers an entry, and all entries of that seal. Returns `None` if the
    /// entry is not sealed yet.
    ///
    /// # Errors
    /// Fails if neither this node nor its archive can provide them.
    pub async fn sealed_range(&self, sequence: u64) -> Result<Option<(Seal, Vec<Entry>)>, AuditLogError> {
        let archived = |segment: &Segment| {
            let seal = segment.seals().iter().find(|seal| seal.covers(sequence))?;
            Some((seal.clone(), segment.entries_of(seal).to_vec()))
        };
        self.read(sequence, move |reader| reader.sealed_range(sequence), archived)
            .await
    }

    /// Returns the entry at which an export starts. It is 1 unless entries have been discarded.
    ///
    /// # Errors
    /// Fails if a database fails or is corrupt.
    pub fn first_sequence(&self) -> Result<u64, StoreError> {
        // Entry 1 may still exist here, even if another node has discarded it.
        let is_archived = self.archived_range(1).is_some();
        if is_archived || !matches!(self.reader.seals_from(1, 1), Err(StoreError::Pruned(_))) {
            return Ok(1);
        }
        Ok(self.reader.retention()?.discarded_to.saturating_add(1))
    }

    /// Returns the number of entries that this node has yet to fetch, including the pruned entries
    /// that its archive lacks.
    pub fn missing_count(&self) -> u64 {
        let retention = self.reader.retention().unwrap_or_default();
        let unarchived = self.count_unarchived(retention.discarded_to.saturating_add(1), retention.pruned_to);
        self.history.missing_count().saturating_add(unarchived)
    }

    /// Counts the entries in `from..=to` that the archive lacks. Without an archive, this returns
    /// 0.
    pub fn count_unarchived(&self, from: u64, to: u64) -> u64 {
        self.archive_gaps(from, to)
            .into_iter()
            .map(EntryRange::count)
            .sum()
    }

    /// Returns the total size of the archived segments in bytes.
    pub fn archive_bytes(&self) -> u64 {
        self.listing.as_ref().map_or(0, |listing| listing.lock().bytes)
    }

    /// Returns the size of the compressed entries on this node in bytes.
    pub fn history_bytes(&self) -> u64 {
        self.history.bytes()
    }

    /// Returns the ranges within `from..=to` that the archive lacks, oldest first.
    pub(crate) fn archive_gaps(&self, from: u64, to: u64) -> Vec<EntryRange> {
        let gaps = self
            .listing
            .iter()
            .flat_map(|listing| listing.lock().gaps.clone());
        gaps.filter_map(|gap| gap.within(from, to)).collect()
    }

    /// Returns the range of an archived segment that contains an entry.
    pub(crate) fn archived_range(&self, sequence: u64) -> Option<EntryRange> {
        self.listing.as_ref()?.lock().find(sequence)
    }

    /// Lists the archive again.
    pub(crate) async fn list_archive(
        &self,
        archive: &ObjectStorage,
        chain_id: &str,
    ) -> Result<(), ObjectStorageError> {
        let mut listed = ArchiveListing::new(Some((archive.clone(), chain_id.to_owned())));
        for segment in archive.segments(chain_id).await? {
            listed.insert(segment);
        }
        if let Some(listing) = &self.listing {
            *listing.lock() = listed;
        }
        Ok(())
    }

    /// Writes a segment to the archive and adds it to the listing.
    pub(crate) async fn upload(
        &self,
        archive: &ObjectStorage,
        segment: Segment,
    ) -> Result<(), ObjectStorageError> {
        let stored = archive.put_segment(segment).await?;
        haltgate_store::fail_point!(SegmentUploaded);
        if let Some(listing) = &self.listing {
            listing.lock().insert(stored);
        }
        Ok(())
    }

    /// Frees the cached segments, unless a reader is using the cache.
    pub(crate) fn clear_cache(&self) {
        if let Ok(mut cache) = self.cache.try_lock() {
            cache.clear();
        }
    }

    /// Reads from the local databases, or from the segment that contains `sequence` if it is
    /// pruned.
    async fn read<T: Send + 'static>(
        &self,
        sequence: u64,
        local: impl FnOnce(&StateReader) -> Result<T, StoreError> + Send + 'static,
        archived: impl FnOnce(&Segment) -> T,
    ) -> Result<T, AuditLogError> {
        let reader = self.reader.clone();
        match self.reader.run(move || local(&reader)).await? {
            // The entry may have been pruned after the read took its view of the state.
            Err(StoreError::NotBackfilled(_)) if self.archived_range(sequence).is_some() => {
                Ok(archived(self.segment(sequence).await?.as_ref()))
            }
            Err(StoreError::Pruned(_)) => Ok(archived(self.segment(sequence.max(1)).await?.as_ref())),
            result => Ok(result?),
        }
    }

    async fn segment(&self, sequence: u64) -> Result<Arc<Segment>, AuditLogError> {
        let source = self
            .listing
            .as_ref()
            .and_then(|listing| listing.lock().source.clone());
        let (Some((archive, chain_id)), Some(range)) = (source, self.archived_range(sequence)) else {
            return Err(match sequence <= self.reader.retention()?.discarded_to {
                true => AuditLogError::Discarded(sequence),
                false => AuditLogError::NotInArchive(sequence),
            });
        };
        let mut cache = self.cache.lock().await;
        if let Some(segment) = cache.iter().find(|segment| segment.range() == Some(range)) {
            return Ok(Arc::clone(segment));
        }
        cache.truncate(CACHED_SEGMENTS - 1);
        let segment = Box::pin(archive.get_segment(&chain_id, range)).await?;
        // An attacker who can write to the archive can recompute hashes, but cannot forge a seal.
        let keys = self.reader.keys()?;
        if let Some(seal) = segment.seals().last() {
            let key = keys.signing(&seal.key_id, seal.to);
            let verified = key.and_then(|key| seal.verify(key, segment.entries_of(seal)));
            verified.map_err(|error| archive.damaged(&chain_id, range, error))?;
        }
        let segment = Arc::new(segment);
        cache.push_front(Arc::clone(&segment));
        Ok(segment)
    }
}

impl ArchiveListing {
    fn new(source: Option<(ObjectStorage, String)>) -> Self {
        Self {
            source,
            segments: BTreeMap::new(),
            gaps: vec![EntryRange {
                from: 1,
                to: u64::MAX,
            }],
            bytes: 0,
        }
    }

    fn insert(&mut self, segment: StoredSegment) {
        let EntryRange { from, to } = segment.range;
        self.bytes = self.bytes.saturating_add(segment.bytes);
        let first = self.segments.entry(to).or_insert(from);
        *first = from.min(*first);
        let remainders = self.gaps.iter().flat_map(|gap| {
            [
                gap.within(1, from.saturating_sub(1)),
                gap.within(to.saturating_add(1), u64::MAX),
            ]
        });
        self.gaps = remainders.flatten().collect();
    }

    fn find(&self, sequence: u64) -> Option<EntryRange> {
        let mut ranges = self
            .segments
            .range(sequence..)
            .map(|(&to, &from)| EntryRange { from, to });
        ranges.find(|range| range.contains(sequence))
    }
}

#[cfg(test)]
mod tests {
    use super::{ArchiveListing, EntryRange, StoredSegment};

    #[test]
    fn listing_finds_gaps_between_overlapping_segments() {
        let range = |from, to| EntryRange { from, to };
        let mut listing = ArchiveListing::new(None);
        for range in [range(31, 40), range(5, 20), range(8, 10), range(11, 20)] {
            listing.insert(StoredSegment { range, bytes: 1 });
        }
        assert_eq!(listing.gaps, [range(1, 4), range(21, 30), range(41, u64::MAX)]);
        let found = [4, 5, 20, 21].map(|sequence| listing.find(sequence));
        assert_eq!(found, [None, Some(range(5, 20)), Some(range(5, 20)), None]);
    }
}
