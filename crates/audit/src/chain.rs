//! The hash chain that links each audit entry to the previous one.

use crate::canonical_encoding;
use crate::entry::{Entry, entry_id};

haltgate_decision::stored! {
    /// The position and hash of the last entry in a chain. It is stored in the replicated state.
    pub struct ChainHead {
        /// The ID of the chain, which also identifies the cluster.
        0 chain_id: String,
        /// The sequence number of the last entry, or 0 if the chain is empty.
        1 sequence: u64,
        /// The hash of the last entry, or all zeros if the chain is empty.
        #[cbor(with = "minicbor::bytes")]
        2 hash: [u8; 32],
    }
}

impl ChainHead {
    /// Returns the head of the chain whose last entry is `entry`.
    pub fn at(entry: &Entry) -> Self {
        Self {
            chain_id: entry.chain_id.clone(),
            sequence: entry.sequence,
            hash: canonical_encoding::hash(entry),
        }
    }

    /// Returns the head of an empty chain.
    pub fn empty(chain_id: impl Into<String>) -> Self {
        Self {
            chain_id: chain_id.into(),
            sequence: 0,
            hash: [0; 32],
        }
    }

    /// Appends an entry by setting its chain ID, sequence number, entry ID and previous hash, and
    /// moves this head to it.
    pub fn append(&mut self, entry: &mut Entry) {
        // This cannot saturate in practice: at one entry per nanosecond, it would take 584 years.
        self.sequence = self.sequence.saturating_add(1);
        entry.sequence = self.sequence;
        entry.entry_id = entry_id(entry.timestamp, &self.chain_id, self.sequence);
        entry.previous_hash = self.hash;
        entry.chain_id.clone_from(&self.chain_id);
        self.hash = canonical_encoding::hash(entry);
    }
}

/// The result of appending an entry with [`link`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Linked {
    /// The entry, with its chain fields filled in.
    pub entry: Entry,
    /// The new head of the chain. `head.hash` is the hash of `entry`.
    pub head: ChainHead,
}

/// Appends an entry to a copy of `head`. See [`ChainHead::append`].
pub fn link(head: &ChainHead, mut entry: Entry) -> Linked {
    let mut head = head.clone();
    head.append(&mut entry);
    Linked { entry, head }
}

/// Returns whether the entry's chain ID, sequence number, entry ID and previous hash make it the
/// direct successor of `head`.
pub fn follows(head: &ChainHead, entry: &Entry) -> bool {
    entry.chain_id == head.chain_id
        && Some(entry.sequence) == head.sequence.checked_add(1)
        && entry.previous_hash == head.hash
        && entry.entry_id == entry_id(entry.timestamp, &entry.chain_id, entry.sequence)
}

/// Returns whether `entries`, followed by `next`, form an unbroken chain.
pub fn is_chain_leading_to(entries: &[Entry], next: &Entry) -> bool {
    let successors = entries.iter().skip(1).chain([next]);
    entries
        .iter()
        .zip(successors)
        .all(|(entry, successor)| follows(&ChainHead::at(entry), successor))
}

#[cfg(test)]
mod tests {
    use haltgate_decision::value::time::Timestamp;

    use super::{ChainHead, follows, is_chain_leading_to, link};
    use crate::entry::Entry;
    use crate::kind::Kind;

    #[test]
    fn linked_entry_follows_only_its_predecessor() {
        let empty = ChainHead::empty("chain");
        let first = link(&empty, Entry::blank(Kind::Genesis, Timestamp::from_nanos(1)));
        let second = link(&first.head, Entry::blank(Kind::Fixture, Timestamp::from_nanos(2)));
        assert_eq!((first.entry.sequence, second.entry.sequence), (1, 2));
        assert_eq!(second.entry.previous_hash, first.head.hash);
        assert!(follows(&empty, &first.entry));
        assert!(follows(&first.head, &second.entry));
        assert!(!follows(&empty, &second.entry));
        assert!(!follows(&second.head, &second.entry));
        assert!(!follows(&ChainHead::empty("other"), &first.entry));
        let third = link(
            &second.head,
            Entry::blank(Kind::Fixture, Timestamp::from_nanos(3)),
        );
        let before = [first.entry.clone(), second.entry.clone()];
        assert!(is_chain_leading_to(&before, &third.entry));
        assert!(!is_chain_leading_to(&before[..1], &third.entry));
        let mut changed = before;
        changed[0].reason = "another".to_owned();
        assert!(!is_chain_leading_to(&changed, &third.entry));
    }

    #[test]
    fn hash_depends_on_the_chain_id() {
        let entry = Entry::blank(Kind::Genesis, Timestamp::from_nanos(1));
        let here = link(&ChainHead::empty("here"), entry.clone());
        let there = link(&ChainHead::empty("there"), entry);
        assert_ne!(here.head.hash, there.head.hash);
    }

    #[test]
    fn head_round_trips_through_cbor() {
        let head = ChainHead {
            chain_id: "chain".into(),
            sequence: 7,
            hash: [9; 32],
        };
        let stored = minicbor::to_vec(&head).unwrap();
        assert_eq!(minicbor::decode::<ChainHead>(&stored).unwrap(), head);
    }
}
