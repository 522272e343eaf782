//! Segments, which are the files of the audit archive.
//!
//! A segment contains consecutive entries and the seals that cover exactly those entries. Its end
//! depends only on the log, so nodes that share an archive create the same segments without any
//! coordination.

use haltgate_audit::{Entry, Seal};
use minicbor::bytes::ByteVec;

use crate::block::{self, Block, SegmentFormatError};

/// The first bytes of a segment.
const HEADER: &[u8] = b"haltgate audit segment v1\n";
/// A segment ends with the seal that reaches a multiple of this sequence number. It then takes
/// about 10 MB of memory and 0.5 MB of storage.
pub const SEGMENT_ENTRIES: u64 = 8_192;
/// The most entries in a segment, whose last seal can extend beyond that multiple.
pub const SEGMENT_ENTRIES_MAX: u64 = SEGMENT_ENTRIES + haltgate_audit::seal::SEAL_ENTRIES_MAX;
/// A segment ends earlier if the large fields of its entries, such as guards, reach this size.
const SEGMENT_BYTES: usize = 8 << 20;

/// An inclusive range of audit entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryRange {
    /// The sequence number of the first entry.
    pub from: u64,
    /// The sequence number of the last entry.
    pub to: u64,
}

impl EntryRange {
    /// Returns the number of entries.
    pub const fn count(self) -> u64 {
        self.to.saturating_add(1).saturating_sub(self.from)
    }

    /// Returns whether the range contains an entry.
    pub const fn contains(self, sequence: u64) -> bool {
        self.from <= sequence && sequence <= self.to
    }

    /// Returns the part of the range that is within `from..=to`, if there is one.
    pub fn within(self, from: u64, to: u64) -> Option<Self> {
        let (from, to) = (self.from.max(from), self.to.min(to));
        (from <= to).then_some(Self { from, to })
    }
}

/// Consecutive audit entries and their seals.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Segment {
    entries: Vec<Entry>,
    seals: Vec<Seal>,
    /// The total size of the entries' large fields.
    bytes: usize,
}

impl Segment {
    /// Creates an empty segment with space for this many entries.
    pub fn with_capacity(entries: u64) -> Self {
        let entries = usize::try_from(entries.min(SEGMENT_ENTRIES_MAX)).unwrap_or(0);
        Self {
            entries: Vec::with_capacity(entries),
            ..Self::default()
        }
    }

    /// Appends a seal and the entries that it covers.
    pub fn push(&mut self, seal: Seal, entries: Vec<Entry>) {
        self.bytes += entries.iter().map(block::variable_bytes).sum::<usize>();
        self.entries.extend(entries);
        self.seals.push(seal);
    }

    /// Returns whether the next seal belongs in a new segment.
    pub fn is_full(&self) -> bool {
        self.bytes >= SEGMENT_BYTES || self.seals.last().is_some_and(Self::is_last_seal)
    }

    /// Returns whether a seal is always the last one of its segment.
    pub fn is_last_seal(seal: &Seal) -> bool {
        seal.from.saturating_sub(1) / SEGMENT_ENTRIES < seal.to / SEGMENT_ENTRIES
    }

    /// Returns the range of the entries, or `None` if there are none.
    pub fn range(&self) -> Option<EntryRange> {
        Some(EntryRange {
            from: self.entries.first()?.sequence,
            to: self.entries.last()?.sequence,
        })
    }

    /// Returns the entries in order.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Returns the seals in order.
    pub fn seals(&self) -> &[Seal] {
        &self.seals
    }

    /// Returns each seal with the entries that it covers.
    pub fn sealed_ranges(&self) -> impl Iterator<Item = (&Seal, &[Entry])> {
        self.seals.iter().map(|seal| (seal, self.entries_of(seal)))
    }

    /// Returns the entries that a seal covers.
    pub fn entries_of(&self, seal: &Seal) -> &[Entry] {
        let position = |sequence| self.entries.partition_point(|entry| entry.sequence <= sequence);
        let covered = position(seal.from.saturating_sub(1))..position(seal.to);
        self.entries.get(covered).unwrap_or_default()
    }

    /// Returns whether this segment has all entries and seals of another one.
    pub fn contains(&self, other: &Self) -> bool {
        let from = other.range().map_or(0, |range| range.from);
        let own = self.sealed_ranges().skip_while(|(seal, _)| seal.from < from);
        own.take(other.seals.len()).eq(other.sealed_ranges())
    }

    /// Returns the entries without copying them.
    pub fn into_entries(self) -> Vec<Entry> {
        self.entries
    }

    /// Returns the contents of the segment's file.
    ///
    /// # Errors
    /// Fails if the entries are not linked, or if the seals do not cover exactly the entries.
    pub fn encode(self) -> Result<Vec<u8>, SegmentFormatError> {
        self.check_coverage()?;
        let seals = block::compress(&haltgate_state_machine::row::bytes(&self.seals))
            .map_err(SegmentFormatError::encoding)?;
        let body = haltgate_state_machine::row::bytes(&(Block::new(self.entries)?, ByteVec::from(seals)));
        Ok([HEADER, &body, &crc32c::crc32c(&body).to_be_bytes()].concat())
    }

    /// Decodes a file and checks its hash chain. This does not verify the signatures.
    ///
    /// # Errors
    /// Fails if the file is damaged.
    pub fn decode(bytes: &[u8]) -> Result<Self, SegmentFormatError> {
        let parts = bytes.strip_prefix(HEADER).and_then(<[u8]>::split_last_chunk::<4>);
        let (body, checksum) = parts.ok_or(SegmentFormatError::UnknownFormat)?;
        if crc32c::crc32c(body).to_be_bytes() != *checksum {
            return Err(SegmentFormatError::encoding("the checksum does not match"));
        }
        let (block, seals): (Block, ByteVec) = decode_exact(body)?;
        let seals = block::decompress(&seals).map_err(SegmentFormatError::encoding)?;
        let entries = block.entries()?;
        let segment = Self {
            bytes: entries.iter().map(block::variable_bytes).sum(),
            entries,
            seals: decode_exact(&seals)?,
        };
        segment.check_coverage()?;
        Ok(segment)
    }

    /// Checks that the seals cover exactly the entries, and returns their range.
    pub fn check_coverage(&self) -> Result<EntryRange, SegmentFormatError> {
        let range = self.range().ok_or(SegmentFormatError::BrokenChain)?;
        let end = self.seals.iter().try_fold(range.from, |next, seal| {
            (seal.from == next && seal.check_shape().is_ok()).then_some(seal.to.saturating_add(1))
        });
        match end == Some(range.to.saturating_add(1)) {
            true => Ok(range),
            false => Err(SegmentFormatError::Seals),
        }
    }
}

/// Decodes a value that must occupy all of `bytes`.
fn decode_exact<'b, T: minicbor::Decode<'b, ()>>(bytes: &'b [u8]) -> Result<T, SegmentFormatError> {
    let mut decoder = minicbor::Decoder::new(bytes);
    let value = decoder.decode().map_err(SegmentFormatError::encoding)?;
    if decoder.position() != bytes.len() {
        return Err(SegmentFormatError::encoding(
            "unexpected bytes after the end of the record",
        ));
    }
    Ok(value)
}
