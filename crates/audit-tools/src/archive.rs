//! Reads the segments in an archive or backup location as one sequence of entries and seals.

use std::collections::VecDeque;

use haltgate_archive::{EntryRange, ObjectStorage, Segment};
use haltgate_audit::{Entry, Seal};

use crate::error::ToolError;

/// An entry, or the seal of the preceding entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    Entry(Box<Entry>),
    Seal(Seal),
}

/// Returns each record of a chain once, in the order of an export.
///
/// The reader fails if a segment is missing or damaged, or if overlapping segments differ. The
/// caller must verify the signatures and the links between segments.
#[derive(Debug)]
pub struct ArchiveReader {
    storage: ObjectStorage,
    chain_id: String,
    /// The segments that have not been read, ordered by their first entry.
    unread: VecDeque<EntryRange>,
    /// The segment with the highest entry that has been read. Segments are read in order, so it
    /// contains every entry that a later segment repeats.
    furthest: Segment,
    /// The first entry that has not been added to `records`.
    next: u64,
    records: VecDeque<Record>,
}

impl ArchiveReader {
    /// Starts at the entry `from`, and ignores the segments that start after the entry `to`.
    pub async fn open(
        storage: &ObjectStorage,
        chain_id: &str,
        from: u64,
        to: u64,
    ) -> Result<Self, ToolError> {
        let ranges = segment_ranges(storage, chain_id).await?.into_iter();
        Ok(Self {
            storage: storage.clone(),
            chain_id: chain_id.to_owned(),
            unread: ranges.filter(|range| range.within(from, to).is_some()).collect(),
            furthest: Segment::default(),
            next: from,
            records: VecDeque::new(),
        })
    }

    /// Returns the last entry of the segments that have not been read yet.
    pub fn last_unread(&self) -> Option<u64> {
        self.unread.iter().map(|range| range.to).max()
    }

    /// Returns the next record, or `None` after the last segment.
    pub async fn read(&mut self) -> Result<Option<Record>, ToolError> {
        while self.records.is_empty()
            && let Some(range) = self.unread.pop_front()
        {
            self.load(range).await?;
        }
        Ok(self.records.pop_front())
    }

    async fn load(&mut self, range: EntryRange) -> Result<(), ToolError> {
        if range.from > self.next {
            return Err(self.missing_segment_error(range.from));
        }
        let segment = self.storage.get_segment(&self.chain_id, range).await?;
        if let Some(EntryRange { from, to }) = self.furthest.range() {
            let known = self
                .furthest
                .sealed_ranges()
                .skip_while(|(seal, _)| seal.to < range.from);
            if known
                .zip(segment.sealed_ranges())
                .any(|(known, repeated)| known != repeated)
            {
                let reason = format!("it differs from the segment with the entries {from} to {to}");
                return Err(self.storage.damaged(&self.chain_id, range, reason).into());
            }
        }
        let next = self.next;
        for (seal, entries) in segment.sealed_ranges().filter(|(seal, _)| seal.to >= next) {
            let new = entries.iter().filter(|entry| entry.sequence >= next);
            self.records
                .extend(new.map(|entry| Record::Entry(Box::new(entry.clone()))));
            self.records.push_back(Record::Seal(seal.clone()));
        }
        if range.to >= next {
            (self.next, self.furthest) = (range.to.saturating_add(1), segment);
        }
        Ok(())
    }

    /// Returns the error for the gap between the segments read so far and the entry `until`.
    pub fn missing_segment_error(&self, until: u64) -> ToolError {
        let (from, to, location) = (self.next, until.saturating_sub(1), self.storage.location());
        ToolError::MissingSegment {
            location: location.to_owned(),
            from,
            to,
            chain_id: self.chain_id.clone(),
        }
    }
}

/// Lists the ranges of a chain's segments, ordered by their first entry.
pub async fn segment_ranges(storage: &ObjectStorage, chain_id: &str) -> Result<Vec<EntryRange>, ToolError> {
    let segments = storage.segments(chain_id).await?;
    Ok(segments.iter().map(|segment| segment.range).collect())
}
