use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::canonical;
use crate::chain::ChainHead;
use crate::crypto::keyring::{KeyChange, KeyRing};
use crate::crypto::signer::{is_founder, key_id};
use crate::entry::{Entry, Kind, entry_id};
use crate::error::{ChainError, Error};
use crate::seal::Seal;
use crate::transparency::checkpoint::Checkpoint;
use crate::transparency::merkle::Frontier;

/// Most entries kept in memory while no seal covers them: some 500 MB of signed bytes.
pub const UNSEALED_MAX: u64 = 1 << 20;

/// Checks a chain, entry by entry and seal by seal, without the cluster (docs/internals/specification.md 16).
///
/// A seal is pushed after the entries it covers. The first thing that is wrong is the answer of every later call.
/// Within a sealed range the chain signature vouches for the last hash and the links, followed backwards, for
/// every entry: so the entry named is the one that was changed, not its neighbour.
///
/// A key counts from the entry on that registers it, once a key that counted before has sealed that entry. Where nothing
/// is trusted from outside, the first key of a chain vouches for itself; [`Verified::vouched`] says what else does.
#[derive(Debug, Clone)]
pub struct Verifier {
    start: Start,
    ring: KeyRing,
    /// The keys that are trusted from outside.
    given: BTreeSet<String>,
    /// What is known of the chain from outside: its id, and the hash of entry 1.
    named: Option<String>,
    pinned: Option<[u8; 32]>,
    genesis: Option<[u8; 32]>,
    vouched: AnchoredRange,
    /// Seals that came before the entry that registers the chain's first key.
    early: Vec<Seal>,
    checkpoints: Vec<PinnedCheckpoint>,
    /// The last entry pushed; its chain id is set by the start or by the first entry.
    head: Option<ChainHead>,
    first: u64,
    entries: u64,
    tree: Option<Frontier>,
    /// Sequence and hash of the last entry a seal vouches for, or of what comes before the first entry.
    sealed: Option<(u64, [u8; 32])>,
    pending: VecDeque<Pending>,
    /// What checkpoints say against entries; told only if no entry is found to be the cause.
    contradictions: Vec<ChainError>,
    broken: Option<ChainError>,
}

/// Where the entries to verify begin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// At entry 1 of a chain.
    Genesis,
    /// Behind a head that is trusted; with the tree up to it, Merkle roots are checked too.
    After { head: ChainHead, tree: Option<Frontier> },
    /// In the middle: nothing is known of the entry before, and Merkle roots are not checked.
    At { sequence: u64 },
}

/// What to do about entries at the end that no seal covers yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unsealed {
    Refuse,
    Allow,
}

/// What holds of a chain that is not broken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verified {
    /// Number of entries checked.
    pub entries: u64,
    /// Sequence of the first and of the last entry.
    pub first: u64,
    pub last: u64,
    pub head: ChainHead,
    /// Hash of entry 1, if that was the first.
    pub genesis: Option<[u8; 32]>,
    /// Merkle root up to `last`, if the tree before `first` was known.
    pub root: Option<[u8; 32]>,
    /// Number of entries at the end that no seal covers.
    pub unsealed: u64,
    /// The trusted keys and those that sealed entries brought.
    pub ring: KeyRing,
    pub vouched: AnchoredRange,
}

/// How far a chain is borne out by what was known before it was read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AnchoredRange {
    /// The last entry that something from outside vouches for; 0 where nothing does. All entries before it are links of it.
    pub to: u64,
    /// What that is, and the last entry that it speaks for itself.
    pub by: BTreeMap<TrustAnchor, u64>,
}

/// Something from outside that a chain agrees with.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TrustAnchor {
    /// The entry before the first one, or its hash.
    Head,
    /// The chain's id or the hash of entry 1, and the key that the id is made from.
    Genesis,
    /// A checkpoint of this many entries.
    Checkpoint(u64),
    /// A key, by its id.
    Key(String),
}

/// A checkpoint, and whether the entry it ends with has come by.
#[derive(Debug, Clone)]
struct PinnedCheckpoint {
    checkpoint: Checkpoint,
    compared: bool,
}

/// What is kept of an entry until a seal covers it.
#[derive(Debug, Clone)]
struct Pending {
    sequence: u64,
    hash: [u8; 32],
    previous_hash: [u8; 32],
    has_own_id: bool,
    signed_bytes: Vec<u8>,
    key_change: Option<Box<Entry>>,
}

impl Verifier {
    /// Begins with the keys that are trusted; keys that the chain registers join once their entry is sealed.
    pub fn new(start: Start, trusted: KeyRing) -> Self {
        let mut vouched = AnchoredRange::default();
        if let Start::After { head, .. } = &start {
            vouched.add(TrustAnchor::Head, head.sequence);
        }
        let (head, tree, sealed) = match &start {
            Start::Genesis => (None, Some(Frontier::default()), Some((0, [0; 32]))),
            Start::After { head, tree } => {
                let tree = tree.clone().filter(|tree| tree.size() == head.sequence);
                (Some(head.clone()), tree, Some((head.sequence, head.hash)))
            }
            Start::At { .. } => (None, None, None),
        };
        Self {
            start,
            given: trusted.iter().map(|key| key.key_id.clone()).collect(),
            ring: trusted,
            named: None,
            pinned: None,
            genesis: None,
            vouched,
            early: Vec::new(),
            checkpoints: Vec::new(),
            head,
            first: 0,
            entries: 0,
            tree,
            sealed,
            pending: VecDeque::new(),
            contradictions: Vec::new(),
            broken: None,
        }
    }

    /// Adds a checkpoint that was kept elsewhere; one that comes after its last entry was pushed is not believed.
    pub fn against(mut self, checkpoint: Checkpoint) -> Self {
        self.checkpoints.push(PinnedCheckpoint {
            checkpoint,
            compared: false,
        });
        if let (0, Start::After { head, .. }) = (self.entries, &self.start) {
            let (sequence, hash) = (head.sequence, head.hash);
            self.compare_with_checkpoints(sequence, &hash);
        }
        self
    }

    /// Takes no chain but the one whose first entry has this hash.
    pub fn pinned(mut self, genesis: [u8; 32]) -> Self {
        self.pinned = Some(genesis);
        self
    }

    /// Takes no chain but the one with this id.
    pub fn of_chain(mut self, chain_id: impl Into<String>) -> Self {
        self.named = Some(chain_id.into());
        self
    }

    /// Takes the next entry.
    pub fn push_entry(&mut self, entry: &Entry) -> Result<(), ChainError> {
        self.unbroken()?;
        let taken = self.take_entry(entry);
        self.keep(taken)
    }

    /// Takes a seal over the entries that come after the previous seal; all of them must have been pushed.
    pub fn push_seal(&mut self, seal: &Seal) -> Result<(), ChainError> {
        self.unbroken()?;
        if !self.early.is_empty() || !self.knows_first_key(seal) {
            self.early.push(seal.clone());
            return Ok(());
        }
        let taken = self.take_seal(seal);
        self.keep(taken)
    }

    /// Ends: checks what no seal covers, then every checkpoint.
    pub fn finish(mut self, unsealed: Unsealed) -> Result<Verified, ChainError> {
        self.unbroken()?;
        // Their key is not in the chain.
        for seal in std::mem::take(&mut self.early) {
            self.take_seal(&seal)?;
        }
        let head = match self.head.clone() {
            Some(head) if self.entries > 0 => head,
            _ => return Err(broken(self.expected(), Error::Empty)),
        };
        for PinnedCheckpoint { checkpoint, .. } in &self.checkpoints {
            check_authorship(checkpoint, &head.chain_id, &self.ring)?;
        }
        // A checkpoint vouches for the very last hash as a chain signature does: then the last entry is the cause.
        let last_contradicted = self
            .contradictions
            .iter()
            .find(|said| said.sequence == head.sequence && matches!(said.what, Error::CheckpointHead { .. }));
        if let Some(contradiction) = last_contradicted {
            return Err(contradiction.clone());
        }
        self.check_links(self.pending.len())?;
        if let Some(contradiction) = self.contradictions.into_iter().next() {
            return Err(contradiction);
        }
        for kept in &self.checkpoints {
            check_reach(kept, head.sequence)?;
        }
        match self.pending.front() {
            Some(first) if unsealed == Unsealed::Refuse => {
                return Err(broken(first.sequence, Error::Unsealed { to: head.sequence }));
            }
            _ => {}
        }
        Ok(Verified {
            entries: self.entries,
            first: self.first,
            last: head.sequence,
            root: self.tree.map(|tree| tree.root()),
            head,
            genesis: self.genesis,
            unsealed: count(self.pending.len()),
            ring: self.ring,
            vouched: self.vouched,
        })
    }

    fn take_entry(&mut self, entry: &Entry) -> Result<(), ChainError> {
        let sequence = self.expected();
        let has_own_id = entry.entry_id == entry_id(entry.timestamp, &entry.chain_id, entry.sequence);
        self.check_place(entry, sequence, has_own_id)?;
        if count(self.pending.len()) >= UNSEALED_MAX {
            return Err(broken(sequence, Error::TooManyUnsealed { max: UNSEALED_MAX }));
        }
        let hash = canonical::hash(entry);
        if sequence == 1 {
            self.genesis = Some(hash);
            self.check_genesis(entry, hash)?;
        }
        self.pending.push_back(Pending {
            sequence,
            hash,
            previous_hash: entry.previous_hash,
            has_own_id,
            signed_bytes: canonical::signed_bytes(entry),
            key_change: matches!(
                entry.kind,
                Kind::KeyRegistered | Kind::KeyRotated | Kind::KeyRetired
            )
            .then(|| Box::new(entry.clone())),
        });
        if let Some(tree) = &mut self.tree {
            tree.push(&hash);
        }
        if self.entries == 0 {
            self.first = sequence;
        }
        self.entries = self.entries.saturating_add(1);
        self.head = Some(ChainHead {
            chain_id: entry.chain_id.clone(),
            sequence,
            hash,
        });
        self.compare_with_checkpoints(sequence, &hash);
        if entry.kind == Kind::KeyRegistered {
            for seal in std::mem::take(&mut self.early) {
                self.push_seal(&seal)?;
            }
        }
        Ok(())
    }

    fn check_genesis(&mut self, entry: &Entry, hash: [u8; 32]) -> Result<(), ChainError> {
        if self.named.as_ref().is_some_and(|named| *named != entry.chain_id) {
            let found = entry.chain_id.clone();
            return Err(broken(1, Error::OtherChain { found }));
        }
        if self.pinned.is_some_and(|pinned| pinned != hash) {
            return Err(broken(1, Error::OtherGenesis));
        }
        if self.named.is_some() || self.pinned.is_some() {
            self.vouched.add(TrustAnchor::Genesis, 1);
        }
        Ok(())
    }

    /// Lets the first key of a chain in, which nothing inside the chain can vouch for. Says whether a seal can be judged
    /// now: its key may be registered in an entry that is still to come.
    fn knows_first_key(&mut self, seal: &Seal) -> bool {
        let is_first = self.start == Start::Genesis && self.sealed == Some((0, [0; 32]));
        if !is_first || self.given.contains(&seal.key_id) {
            return true;
        }
        let registered = self.pending.iter().find_map(|entry| {
            let change = entry.key_change.as_deref()?;
            let key = KeyChange::parse(&change.detail)
                .ok()
                .filter(|key| key.replaces.is_none())?;
            (key_id(&key.public) == seal.key_id).then_some((key, entry.sequence))
        });
        let Some((key, sequence)) = registered else {
            return false;
        };
        // What is wrong with it is told when its entry is taken in.
        let chain_id = self
            .head
            .as_ref()
            .map(|head| head.chain_id.clone())
            .unwrap_or_default();
        let _let_in = self.ring.change(&key, &chain_id, sequence);
        true
    }

    /// Errors unless the entry has the sequence and the chain that come next.
    fn check_place(&self, entry: &Entry, expected: u64, has_own_id: bool) -> Result<(), ChainError> {
        let found = entry.sequence;
        if found != expected {
            let what = match (found > expected, self.entries) {
                (true, 0) => Error::HeadCut { found },
                (true, _) => Error::Missing { found },
                (false, _) => Error::Misplaced { found },
            };
            return Err(broken(expected, what));
        }
        match &self.head {
            Some(head) if head.chain_id != entry.chain_id => Err(broken(
                expected,
                Error::OtherChain {
                    found: entry.chain_id.clone(),
                },
            )),
            // The first entry names the chain, so its name must be the one its id was made from.
            None if !has_own_id => Err(broken(expected, Error::WrongEntryId)),
            _ => Ok(()),
        }
    }

    fn compare_with_checkpoints(&mut self, sequence: u64, hash: &[u8; 32]) {
        for PinnedCheckpoint { checkpoint, compared } in &mut self.checkpoints {
            let size = checkpoint.size;
            if size != sequence || *compared {
                continue;
            }
            *compared = true;
            if checkpoint.head == *hash {
                self.vouched.add(TrustAnchor::Checkpoint(size), size);
            }
            if checkpoint.head != *hash {
                self.contradictions
                    .push(broken(sequence, Error::CheckpointHead { size }));
            } else if self
                .tree
                .as_ref()
                .is_some_and(|tree| tree.root() != checkpoint.root)
            {
                self.contradictions
                    .push(broken(sequence, Error::CheckpointRoot { size }));
            }
        }
    }

    fn take_seal(&mut self, seal: &Seal) -> Result<(), ChainError> {
        let from = match self.sealed {
            Some((sealed, _)) => sealed.saturating_add(1),
            None => self.first,
        };
        // Where entries begin in the middle of a chain, their first seal may have begun before them.
        let may_begin_before = from == self.first && self.start != Start::Genesis;
        let begins_before = may_begin_before && seal.from <= from && seal.to >= from;
        if seal.from != from && !begins_before {
            return Err(broken(from, Error::SealOutOfPlace { from: seal.from }));
        }
        seal.check_shape().map_err(|what| broken(from, what))?;
        let covered = self
            .pending
            .iter()
            .take_while(|entry| entry.sequence <= seal.to)
            .count();
        let last = match covered.checked_sub(1).and_then(|index| self.pending.get(index)) {
            Some(last) if last.sequence == seal.to => last,
            _ => return Err(broken(self.expected(), Error::SealBeyondEntries { to: seal.to })),
        };
        self.check_signatures(seal, from, last, covered)?;
        let vouched = Some((last.sequence, last.hash));
        for entry in self.pending.drain(..covered) {
            if let Some(change) = entry.key_change {
                self.ring
                    .learn(&change)
                    .map_err(|what| broken(entry.sequence, what))?;
            }
        }
        self.sealed = vouched;
        // The range may have retired the very key that signed it.
        let key = self
            .ring
            .signing(&seal.key_id, seal.to)
            .map_err(|what| broken(seal.to, what))?;
        let chain_id = self.head.as_ref().map_or("", |head| head.chain_id.as_str());
        let knows_founder =
            self.vouched.by.contains_key(&TrustAnchor::Genesis) && is_founder(chain_id, &key.public);
        if self.given.contains(&key.key_id) {
            self.vouched.add(TrustAnchor::Key(key.key_id.clone()), seal.to);
        } else if knows_founder {
            self.vouched.add(TrustAnchor::Genesis, seal.to);
        } else if (1..=self.vouched.to).contains(&key.registered_at) {
            self.vouched.to = self.vouched.to.max(seal.to);
        }
        Ok(())
    }

    fn check_signatures(
        &self,
        seal: &Seal,
        from: u64,
        last: &Pending,
        covered: usize,
    ) -> Result<(), ChainError> {
        let key = self
            .ring
            .signing(&seal.key_id, seal.to)
            .map_err(|what| broken(from, what))?;
        let chain_id = self
            .head
            .as_ref()
            .map(|head| head.chain_id.as_str())
            .unwrap_or_default();
        let chain_holds = seal.chain_signature_verifies(key, chain_id, &last.hash);
        if chain_holds {
            self.check_links(covered)?;
        }
        let unsigned = self
            .pending
            .iter()
            .take(covered)
            .find(|entry| !seal.entry_signature_verifies(key, entry.sequence, &entry.signed_bytes));
        match unsigned {
            Some(entry) => Err(broken(entry.sequence, Error::EntrySignature)),
            None if chain_holds => Ok(()),
            None => Err(broken(
                seal.to,
                Error::ChainSignature {
                    from: seal.from,
                    to: seal.to,
                },
            )),
        }
    }

    /// Follows the links of the first pending entries backwards: the hash of the last one is taken as right.
    fn check_links(&self, covered: usize) -> Result<(), ChainError> {
        let mut next: Option<&Pending> = None;
        for entry in self.pending.iter().take(covered).rev() {
            if next.is_some_and(|next| next.previous_hash != entry.hash) {
                return Err(broken(entry.sequence, Error::Altered));
            }
            next = Some(entry);
        }
        match (next, self.sealed) {
            (Some(first), Some((_, hash))) if first.previous_hash != hash => {
                return Err(broken(first.sequence, Error::Unlinked));
            }
            _ => {}
        }
        match self.pending.iter().take(covered).find(|entry| !entry.has_own_id) {
            Some(entry) => Err(broken(entry.sequence, Error::WrongEntryId)),
            None => Ok(()),
        }
    }

    /// Sequence of the entry that comes next.
    fn expected(&self) -> u64 {
        match (&self.head, &self.start) {
            (Some(head), _) => head.sequence.saturating_add(1),
            (None, Start::At { sequence }) => *sequence,
            (None, _) => 1,
        }
    }

    fn unbroken(&self) -> Result<(), ChainError> {
        self.broken.clone().map_or(Ok(()), Err)
    }

    fn keep(&mut self, outcome: Result<(), ChainError>) -> Result<(), ChainError> {
        self.broken = outcome.clone().err();
        outcome
    }
}

impl AnchoredRange {
    fn add(&mut self, voucher: TrustAnchor, to: u64) {
        self.to = self.to.max(to);
        self.by.insert(voucher, to);
    }
}

/// Errors unless a checkpoint is of this chain and signed by a known key.
fn check_authorship(checkpoint: &Checkpoint, chain_id: &str, ring: &KeyRing) -> Result<(), ChainError> {
    if checkpoint.chain_id != chain_id {
        let found = checkpoint.chain_id.clone();
        return Err(broken(checkpoint.size, Error::CheckpointChain { found }));
    }
    let signed = checkpoint.verify(ring);
    signed.map(drop).map_err(|what| broken(checkpoint.size, what))
}

/// Errors unless the entry a checkpoint ends with was among those verified.
fn check_reach(
    PinnedCheckpoint { checkpoint, compared }: &PinnedCheckpoint,
    last: u64,
) -> Result<(), ChainError> {
    let size = checkpoint.size;
    match (size > last, compared) {
        (true, _) => Err(broken(last.saturating_add(1), Error::TailCut { size })),
        (false, true) => Ok(()),
        (false, false) => Err(broken(size, Error::CheckpointNotCompared { size })),
    }
}

fn broken(sequence: u64, what: Error) -> ChainError {
    ChainError { sequence, what }
}

fn count(length: usize) -> u64 {
    u64::try_from(length).unwrap_or(u64::MAX)
}

#[cfg(test)]
pub(crate) mod tests;
