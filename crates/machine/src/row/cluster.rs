//! What the whole cluster agrees on, and where its audit chain stands.

use audit::{ChainHead, Frontier};
use decision::{Digest, Timestamp};
use siphasher::sip128::SipHasher13;

use crate::scope::GuardScope;

decision::stored! {
    /// What the whole cluster agrees on.
    #[derive(Default)]
    pub struct Cluster {
        0 chain_id: String,
        /// The newest log time.
        1 now: Timestamp,
        /// Counts engagements and releases.
        2 halt_epoch: u64,
        3 allow_unbudgeted_organizations: bool,
        /// The version of the rules that is active: the founder's, until another is activated.
        5 version: u32,
        /// The leader at work and since when, from the first version that reads silence off the clock.
        6 led: Option<LeaderTerm>,
        /// Identities that are revoked; none where nobody is, and nobody pays for looking.
        7 revoked: Option<u32>,
        /// The halt epoch of the last revocation of a node: whatever was judged before that is judged again.
        8 cut_off_at: Option<u64>,
        /// For a moment after an upgrade: the bodies of guards from this one on may not be in the chain yet.
        9 unrecorded_from: Option<GuardScope>,
        /// Entries of the chains that this one was restored from.
        10 entries_before: Option<u64>,
    }

    /// One leader's time in office.
    #[derive(Copy)]
    pub struct LeaderTerm {
        0 term: u64,
        /// Log time at its first command.
        1 since: Timestamp,
    }
}

impl Cluster {
    /// Makes of an entry's sequence a number that no entry had before, whatever was restored: for rows that are told apart by it.
    pub(crate) fn lasting(&self, sequence: u64) -> u64 {
        sequence.saturating_add(self.entries_before.unwrap_or(0))
    }
}

decision::stored! {
    /// Where the audit chain stands.
    pub struct Chain {
        0 head: ChainHead,
        /// The Merkle tree over the entries.
        1 frontier: Frontier,
        /// Entries up to this sequence carry signatures.
        2 sealed_to: u64,
        /// Of all changes of rows that were ever made, in the order of batches and keys: two nodes that applied the
        /// same log have the same one. A hash over changes instead of over rows finds the same difference, and needs no
        /// row as it was before.
        3 state: Digest,
    }
}

impl Chain {
    /// Takes in the changes of one batch. Nodes compare what they come to against slips, not against forgers: their sum is
    /// SipHash-1-3 of 128 bits under the key 0, and SHA-256 chains the sums.
    pub(crate) fn state_moved(&mut self, changes: &[u8]) {
        let mut folded = self.state.as_bytes().to_vec();
        folded.extend(u128::from(SipHasher13::new().hash(changes)).to_be_bytes());
        self.state = Digest::sha256(&folded);
    }

    /// One value for all that nodes compare at a place of the log: the chain's head, and the changes of the state.
    pub fn fingerprint(&self) -> [u8; 32] {
        let both = [self.head.hash, *self.state.as_bytes()].concat();
        *Digest::sha256(&both).as_bytes()
    }

    /// A chain without an entry.
    pub fn empty(chain_id: &str) -> Self {
        Self {
            head: ChainHead::empty(chain_id),
            frontier: Frontier::default(),
            sealed_to: 0,
            state: Digest::sha256(&[]),
        }
    }
}
