//! The two singleton rows: the cluster-wide state and the head of the audit chain.
//!
//! A revocation blocks an identity or certificate. A restore creates a new cluster from a backup
//! and starts a new audit chain.

use std::collections::BTreeSet;

use haltgate_audit::{ChainHead, Frontier};
use haltgate_decision::{Digest, Timestamp};
use siphasher::sip128::SipHasher13;

use crate::scope::GuardScope;

haltgate_decision::stored! {
    /// The cluster-wide settings and counters.
    #[derive(Default)]
    pub struct Cluster {
        /// The ID of the cluster and its audit chain.
        0 chain_id: String,
        /// The current log time.
        1 now: Timestamp,
        /// The number of changes to halts and revocations so far.
        2 halt_epoch: u64,
        /// Whether an organization without a budget may spend without limit.
        3 allow_unbudgeted_organizations: bool,
        /// The active state machine version.
        5 version: u32,
        /// The current leader's term and the time at which it began. A session's idle time is
        /// counted from this time at the earliest, so that an outage does not expire sessions.
        6 leader_term: Option<LeaderTerm>,
        /// The number of revocations. It is `None` if there are none, which saves a lookup for
        /// every command.
        7 revoked: Option<u32>,
        /// The halt epoch of the last node revocation. Revoking a node requires a check that a
        /// quorum remains, and a check from before this epoch is out of date.
        8 node_revoked_at: Option<u64>,
        /// Shortly after a restore, the first guard whose body has not yet been written to the new
        /// audit chain.
        9 unrecorded_from: Option<GuardScope>,
        /// The total number of entries in the audit chains that this cluster was restored from.
        10 entries_before: Option<u64>,
        /// The number of erasures of recorded arguments. Nodes poll it to detect new tombstones.
        11 erasures: Option<u64>,
        /// Set when the first budget with an `argument` is created. Until then, calls skip the
        /// search for such budgets.
        12 has_argument_budgets: Option<bool>,
        /// The unique ID of the loaded [`PriceFile`](crate::row::price::PriceFile), if there is
        /// one. Nodes compare it to detect a change without reading that large row.
        13 price_file: Option<u64>,
    }

    /// The term of a Raft leader.
    #[derive(Copy)]
    pub struct LeaderTerm {
        /// The Raft term.
        0 term: u64,
        /// The log time of the first command in the term.
        1 since: Timestamp,
    }
}

impl Cluster {
    /// Converts an audit sequence number into an ID that stays unique across restores, which
    /// restart the sequence numbers.
    pub(crate) fn unique_id(&self, sequence: u64) -> u64 {
        sequence.saturating_add(self.entries_before.unwrap_or(0))
    }
}

haltgate_decision::stored! {
    /// The head of the audit chain, and a digest of the state.
    pub struct Chain {
        /// The sequence number and hash of the last entry.
        0 head: ChainHead,
        /// The right edge of the Merkle tree over the entries.
        1 frontier: Frontier,
        /// The sequence number up to which entries are signed.
        2 sealed_to: u64,
        /// A running digest of all row changes, in batch and key order. Nodes that applied the same
        /// log have the same digest, so comparing it detects divergence without reading all rows.
        3 state: Digest,
        /// The state of pruning, or `None` until the first pruning or legal hold.
        4 retention: Option<Retention>,
    }

    /// What the nodes have reported about pruning the audit log. Each node decides for itself what
    /// it deletes, so no command can make a node delete entries.
    #[derive(Default)]
    pub struct Retention {
        /// The last entry that any node has pruned, or 0.
        0 pruned_to: u64,
        /// The last entry that any node has pruned without archiving it, or 0.
        1 discarded_to: u64,
        /// The names of the nodes that have placed a legal hold.
        2 legal_holds: BTreeSet<String>,
    }
}

impl Chain {
    /// Adds the changes of one batch to the state digest.
    ///
    /// The digest detects accidental divergence rather than forgery, so the changes are hashed with
    /// the fast 128-bit SipHash-1-3 under a zero key. The results are chained with SHA-256.
    pub(crate) fn add_changes(&mut self, changes: &[u8]) {
        let changes = u128::from(SipHasher13::new().hash(changes)).to_be_bytes();
        self.state = Digest::sha256_parts(&[self.state.as_bytes(), &changes]);
    }

    /// Returns the value that nodes compare at a log position to detect divergence. It covers the
    /// audit chain and the state digest.
    pub fn fingerprint(&self) -> [u8; 32] {
        *Digest::sha256_parts(&[&self.head.hash, self.state.as_bytes()]).as_bytes()
    }

    /// Creates a chain without entries.
    pub fn empty(chain_id: &str) -> Self {
        Self {
            head: ChainHead::empty(chain_id),
            frontier: Frontier::default(),
            sealed_to: 0,
            state: Digest::sha256(&[]),
            retention: None,
        }
    }
}
