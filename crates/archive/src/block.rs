//! The compressed form of consecutive audit entries, which the history and the archive share.
//!
//! Hashes cannot be compressed, so a block omits every field that `ChainHead::append` derives: the
//! sequence number, the chain ID, the entry ID and the previous hash. Decoding links the entries
//! again, and compares the result with the stored hash of the last entry.

use std::io::{self, Read as _};

use haltgate_audit::{ChainHead, Entry};
use haltgate_decision::Timestamp;
use minicbor::{Decode, Encode};

/// The fastest regular level of Zstandard. Most of the compressed bytes are hashes and random IDs,
/// which a higher level cannot shrink.
const COMPRESSION_LEVEL: i32 = 1;
/// The size limit of decompressed data. It allows for a seal in which every entry contains a guard,
/// at twice the maximum size of a guard.
pub const DECODED_BYTES_MAX: usize = 4_096 * 2 * haltgate_state_machine::row::guard::GUARD_BYTES_MAX;
/// The size limit of one encoded entry, which is far above that of any real entry. Decoding can
/// multiply the size by 24, because an empty string is encoded in one byte.
const ENTRY_BYTES_MAX: usize = 4 << 20;

/// One or more consecutive entries.
#[derive(Debug, Encode, Decode)]
pub struct Block {
    /// The head of the chain before the first entry.
    #[n(0)]
    pub previous: ChainHead,
    /// The hash of the last entry.
    #[cbor(n(1), with = "minicbor::bytes")]
    pub last_hash: [u8; 32],
    /// The compressed entries. Each timestamp and log index is the difference from the previous one.
    #[cbor(n(2), with = "minicbor::bytes")]
    entries: Vec<u8>,
}

/// The reason why audit entries cannot be encoded or decoded.
#[derive(Debug, thiserror::Error)]
pub enum SegmentFormatError {
    /// The data does not start with the name and version of the format.
    #[error("the data is not an audit segment, or a newer version of Haltgate wrote it")]
    UnknownFormat,
    /// The data is not valid Zstandard or CBOR.
    #[error("the data cannot be decoded: {0}")]
    Encoding(String),
    /// There are no entries, or they do not match their hashes.
    #[error("the entries do not form an unbroken hash chain")]
    BrokenChain,
    /// The seals do not cover exactly the entries.
    #[error("the seals do not cover exactly the entries")]
    Seals,
}

impl SegmentFormatError {
    pub(crate) fn encoding(error: impl ToString) -> Self {
        Self::Encoding(error.to_string())
    }
}

impl Block {
    /// Compresses entries. Fails unless they are linked, because decoding would change them.
    pub fn new(entries: impl IntoIterator<Item = Entry>) -> Result<Self, SegmentFormatError> {
        let mut entries = entries.into_iter().peekable();
        let first = entries.peek().ok_or(SegmentFormatError::BrokenChain)?;
        let previous = ChainHead {
            chain_id: first.chain_id.clone(),
            sequence: first.sequence.saturating_sub(1),
            hash: first.previous_hash,
        };
        let (mut head, mut nanos, mut log_index) = (previous.clone(), 0, 0);
        let mut encoded = Vec::new();
        for entry in entries {
            if !haltgate_audit::chain::follows(&head, &entry) {
                return Err(SegmentFormatError::BrokenChain);
            }
            (head.sequence, head.hash) = (entry.sequence, haltgate_audit::canonical_encoding::hash(&entry));
            let position = (entry.timestamp.nanos(), entry.log_index);
            let reduced = Entry {
                sequence: 0,
                chain_id: String::new(),
                entry_id: [0; 16],
                previous_hash: [0; 32],
                timestamp: Timestamp::from_nanos(entry.timestamp.nanos().wrapping_sub(nanos)),
                log_index: entry.log_index.wrapping_sub(log_index),
                ..entry
            };
            minicbor::encode(&reduced, &mut encoded).map_err(SegmentFormatError::encoding)?;
            (nanos, log_index) = position;
        }
        Ok(Self {
            previous,
            last_hash: head.hash,
            entries: compress(&encoded).map_err(SegmentFormatError::encoding)?,
        })
    }

    /// Restores the entries and checks their hashes.
    pub fn entries(&self) -> Result<Vec<Entry>, SegmentFormatError> {
        let encoded = decompress(&self.entries).map_err(SegmentFormatError::encoding)?;
        let (mut rest, mut memory) = (encoded.as_slice(), 0);
        let (mut head, mut nanos, mut log_index) = (self.previous.clone(), 0_u64, 0_u64);
        let mut entries = Vec::new();
        while !rest.is_empty() {
            let mut decoder = minicbor::Decoder::new(rest.get(..ENTRY_BYTES_MAX).unwrap_or(rest));
            let mut entry: Entry = decoder.decode().map_err(SegmentFormatError::encoding)?;
            rest = rest.get(decoder.position()..).unwrap_or_default();
            // Anyone who can write to the archive could otherwise exhaust the memory of every node.
            memory += decoder.position()
                + size_of::<Entry>()
                + self.previous.chain_id.len()
                + entry.detail.list_bytes()
                + size_of_val(entry.all_reasons.as_slice());
            if memory > DECODED_BYTES_MAX {
                return Err(SegmentFormatError::encoding("the entries exceed the size limit"));
            }
            nanos = nanos.wrapping_add(entry.timestamp.nanos());
            log_index = log_index.wrapping_add(entry.log_index);
            (entry.timestamp, entry.log_index) = (Timestamp::from_nanos(nanos), log_index);
            head.append(&mut entry);
            entries.push(entry);
        }
        if entries.is_empty() || head.hash != self.last_hash {
            return Err(SegmentFormatError::BrokenChain);
        }
        Ok(entries)
    }
}

/// Returns the size of the fields of an entry that can be large.
pub fn variable_bytes(entry: &Entry) -> usize {
    entry.facts().len() + entry.detail.canonical_bytes().len() + entry.detail.list_bytes()
}

pub(crate) fn compress(bytes: &[u8]) -> io::Result<Vec<u8>> {
    zstd::bulk::compress(bytes, COMPRESSION_LEVEL)
}

pub(crate) fn decompress(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let limit = u64::try_from(DECODED_BYTES_MAX).unwrap_or(u64::MAX);
    let mut decoded = Vec::new();
    let decoder = zstd::Decoder::with_buffer(bytes)?;
    if decoder.take(limit).read_to_end(&mut decoded)? == DECODED_BYTES_MAX {
        return Err(io::Error::other("the decompressed data exceeds the size limit"));
    }
    Ok(decoded)
}

#[cfg(test)]
mod tests {
    use haltgate_audit::{ChainHead, Entry, Kind};
    use haltgate_decision::Timestamp;

    use super::{Block, ENTRY_BYTES_MAX};

    /// Returns a valid block whose entries each have `reasons` empty strings.
    fn block(entries: usize, reasons: usize) -> Block {
        let mut head = ChainHead {
            chain_id: "chain".to_owned(),
            sequence: 0,
            hash: [0; 32],
        };
        let link = |_| {
            let entry = Entry {
                all_reasons: vec![String::new(); reasons],
                ..Entry::blank(Kind::Verdict, Timestamp::ZERO)
            };
            let linked = haltgate_audit::link(&head, entry);
            head = linked.head;
            linked.entry
        };
        Block::new((0..entries).map(link)).unwrap()
    }

    #[test]
    fn block_that_would_exhaust_memory_is_rejected() {
        assert_eq!(block(2, 100).entries().unwrap().len(), 2);
        assert!(block(1, ENTRY_BYTES_MAX).entries().is_err());
        assert!(block(12, 1 << 20).entries().is_err());
    }
}
