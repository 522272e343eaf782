//! Old entries of the audit chain with their seals, on a disk of their own: neither the state nor a snapshot grows with what
//! happened long ago. What a node that joined lacks comes from others, newest first (`cluster/archive`).

use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use audit::{Entry, Seal, chain};
use machine::row::{Fault, Key, Read as _, Row, Rows as _};

use crate::audit::reader::{ChainView, first};
use crate::data_dir::DataDir;
use crate::error::StoreError;
use crate::executor::Executor;
use crate::guarded::Guarded;
use crate::keys;
use crate::kv::{Durability, Keyspace, KvStore, Op, Read};
use crate::raft::codec;
use crate::state::current::CurrentState;
use crate::state::rows::DiskRows;
use crate::testing::failpoint::Point;

/// The archive of one node.
#[derive(Clone)]
pub struct Archive {
    // Dropped in this order: the databases close, the directory is unlocked.
    live: Arc<CurrentState>,
    disk: Arc<dyn KvStore>,
    home: Arc<dyn DataDir>,
    work: Executor,
    /// So many of the newest entries stay with the state.
    recent: u64,
    /// One change at a time: each reads what is missing, and writes it anew.
    turn: Arc<Guarded<()>>,
    /// How many entries were missing when somebody looked last.
    lacks: Arc<AtomicU64>,
}

/// What was copied from a state.
struct Copied {
    /// The first entry that was not.
    next: u64,
    bytes: usize,
    /// Keys of the seals.
    seals: Vec<Vec<u8>>,
}

/// Entries that this node has not got, both ends included.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    pub from: u64,
    pub to: u64,
}

/// So many of the newest entries stay with the state, and go with a snapshot: some seconds at full rate, and ten megabytes.
pub const RECENT_ENTRIES: u64 = 16_384;
/// Seals that are moved in one write, with all their entries.
const SEALS: usize = 16;
/// Bytes after which what was moved leaves the state: what is there twice fills the disk.
const STEP_BYTES: usize = 64 << 20;

impl Archive {
    pub(crate) fn open(
        live: Arc<CurrentState>,
        disk: Arc<dyn KvStore>,
        home: Arc<dyn DataDir>,
        work: Executor,
        recent: u64,
    ) -> Result<Self, StoreError> {
        let archive = Self {
            live,
            disk,
            home,
            work,
            recent,
            turn: Arc::default(),
            lacks: Arc::default(),
        };
        archive.missing()?;
        Ok(archive)
    }

    /// Takes in what is sealed, but for the newest entries: many at once, seldom. Half of the disk's time is left to others.
    ///
    /// # Errors
    /// The disk is full or fails. The entries stay where they are.
    pub async fn settle(&self) -> Result<(), StoreError> {
        loop {
            let took = self.work.stopwatch();
            if !self.run(Self::take_sealed).await? {
                return Ok(());
            }
            tokio::time::sleep(took()).await;
        }
    }

    /// The newest entries that are missing, where any are.
    ///
    /// # Errors
    /// The disk fails, or what it holds is damaged.
    pub fn missing(&self) -> Result<Option<Gap>, StoreError> {
        let state = self.live.state();
        let gaps = self.gaps(state.disk.view().as_ref())?;
        let counts = gaps
            .iter()
            .map(|gap| gap.to.saturating_sub(gap.from).saturating_add(1));
        self.lacks
            .store(counts.fold(0, u64::saturating_add), Ordering::Relaxed);
        Ok(gaps.last().copied())
    }

    /// How many entries were missing when this node looked last, a moment ago.
    pub fn lacks(&self) -> u64 {
        self.lacks.load(Ordering::Relaxed)
    }

    /// Takes in what a state holds that is about to go, before the first entry of the one that follows it.
    ///
    /// # Errors
    /// The disk is full or fails.
    pub(crate) fn keep_before(&self, follows: &dyn Read) -> Result<(), StoreError> {
        let _turn = self.turn.lock();
        let state = self.live.state();
        let view = state.disk.view();
        let until = first(follows)?.unwrap_or(u64::MAX).saturating_sub(1);
        match first(view.as_ref())? {
            Some(first) if first <= until => self.copy(view.as_ref(), first, until, usize::MAX).map(drop),
            _ => Ok(()),
        }
    }

    /// The seal that ends with this entry, and its entries; none where they are not here.
    ///
    /// # Errors
    /// As `missing`.
    pub async fn sealed(&self, to: u64) -> Result<Option<(Seal, Vec<Entry>)>, StoreError> {
        self.run(move |archive| {
            let state = archive.live.state();
            let view = state.disk.view();
            let chain = archive.chain(view.as_ref());
            let found = match chain.seals_from(to, 1) {
                Err(StoreError::Elsewhere(_)) => return Ok(None),
                found => found?.into_iter().find(|seal| seal.to == to),
            };
            let Some(seal) = found else { return Ok(None) };
            let entries = chain.entries(seal.from, seal.signatures.len())?;
            Ok((entries.len() == seal.signatures.len()).then_some((seal, entries)))
        })
        .await
    }

    /// Takes in the end of the newest gap.
    ///
    /// # Errors
    /// They are not the entries that lead to those that are here, or the seal does not hold; or the disk is full or fails.
    pub async fn fill(&self, seal: Seal, entries: Vec<Entry>) -> Result<(), StoreError> {
        self.run(move |archive| archive.take_in(&seal, &entries)).await
    }

    /// Takes in some of it; says whether there is more.
    fn take_sealed(&self) -> Result<bool, StoreError> {
        let _turn = self.turn.lock();
        let state = self.live.state();
        let view = state.disk.view();
        let rows = DiskRows(view.as_ref());
        let (Some(chain), Some(first)) = (rows.chain().map_err(damaged)?, first(view.as_ref())?) else {
            return Ok(false);
        };
        let until = chain.head.sequence.saturating_sub(self.recent);
        // A range that is deleted costs every later read a look: so they are few.
        if until < first.saturating_add(self.recent) {
            return Ok(false);
        }
        let copied = self.copy(view.as_ref(), first, until, STEP_BYTES)?;
        drop(view);
        if copied.next == first {
            return Ok(false);
        }
        Point::EntriesArchived.reached();
        // INVARIANT: an entry leaves the state only once the archive has it durably.
        let (from, until) = (keys::number(0), keys::number(copied.next));
        let seals = copied
            .seals
            .into_iter()
            .map(|seal| Op::Delete(Keyspace::Rows, seal));
        let entries = Op::DeleteRange(Keyspace::Audit, from.to_vec(), until.to_vec());
        let ops: Vec<Op> = seals.chain([entries]).collect();
        state.disk.write(&ops, Durability::Unsynced)?;
        Point::EntriesLeftState.reached();
        let has_more = copied.bytes >= STEP_BYTES;
        if has_more {
            // What was written long ago meets no new table that would take it out.
            state.disk.compact(Keyspace::Audit, &until)?;
        }
        Ok(has_more)
    }

    /// Copies sealed entries, durably: from the first that a state has to this one, or so many bytes.
    fn copy(&self, recent: &dyn Read, first: u64, until: u64, most: usize) -> Result<Copied, StoreError> {
        let (mut next, mut bytes, mut seals) = (first, 0, Vec::new());
        let mut ops = vec![missing(&self.gaps(recent)?)];
        while bytes < most {
            let found = DiskRows(recent).scan(&Key::Seal(next), &Key::Seal(until.saturating_add(1)), SEALS);
            let found = found.map_err(damaged)?;
            let Some((Key::Seal(to), _)) = found.last() else {
                break;
            };
            let (from, until) = (keys::number(next), keys::number(to.saturating_add(1)));
            next = to.saturating_add(1);
            recent.visit(Keyspace::Audit, &from, Some(&until), &mut |key, value| {
                bytes = value.len().saturating_add(bytes);
                ops.push(Op::Put(Keyspace::Audit, key.to_vec(), value.to_vec()));
                true
            })?;
            for (key, row) in found {
                let (key, row) = (keys::encode(&key), machine::row::bytes(&row));
                bytes = row.len().saturating_add(bytes);
                ops.push(Op::Put(Keyspace::Rows, key.clone(), row));
                seals.push(key);
            }
            self.write(&std::mem::take(&mut ops))?;
            Point::EntriesHalfArchived.reached();
        }
        self.disk.flush()?;
        Ok(Copied { next, bytes, seals })
    }

    fn take_in(&self, seal: &Seal, entries: &[Entry]) -> Result<(), StoreError> {
        let _turn = self.turn.lock();
        let state = self.live.state();
        let view = state.disk.view();
        let mut gaps = self.gaps(view.as_ref())?;
        let refused = |what: String| StoreError::Archive(what);
        let gap = gaps.last_mut().filter(|gap| gap.to == seal.to);
        let gap = gap.ok_or_else(|| refused(format!("entry {} is not the one that is missing", seal.to)))?;
        let next = self.chain(view.as_ref()).entry(seal.to.saturating_add(1))?;
        let begins = entries.first().map(|entry| entry.sequence);
        if seal.from < gap.from {
            return Err(refused(format!("entry {} is here", seal.from)));
        }
        if begins != Some(seal.from) || !next.is_some_and(|next| chain::lead_to(entries, &next)) {
            return Err(refused(format!(
                "what ends with entry {} is another chain",
                seal.to
            )));
        }
        let keys = DiskRows(view.as_ref())
            .keys()
            .map_err(damaged)?
            .unwrap_or_default();
        let holds = keys
            .signing(&seal.key_id, seal.to)
            .and_then(|key| seal.verify(key, entries).map(|()| key.registered_at));
        let registered_at = holds.map_err(|error| refused(error.to_string()))?;
        // Whoever verifies the chain reads it from its beginning: only its first key may sign what was before it.
        let first_key = keys.iter().map(|key| key.registered_at).min();
        if registered_at > seal.to && Some(registered_at) != first_key {
            return Err(refused(format!(
                "the key that seals entry {} came after it",
                seal.to
            )));
        }
        if seal.from > gap.from {
            gap.to = seal.from.saturating_sub(1);
        } else {
            gaps.pop();
        }
        let puts = entries.iter().map(|entry| {
            let key = keys::number(entry.sequence).to_vec();
            Op::Put(Keyspace::Audit, key, machine::row::bytes(entry))
        });
        let key = keys::encode(&Key::Seal(seal.to));
        let seal = Op::Put(Keyspace::Rows, key, machine::row::bytes(&Row::Seal(seal.clone())));
        self.write(&puts.chain([seal, missing(&gaps)]).collect::<Vec<_>>())
    }

    /// What is missing, the oldest first. Between the archive and the state nobody has noted it yet: a snapshot was installed.
    fn gaps(&self, recent: &dyn Read) -> Result<Vec<Gap>, StoreError> {
        let noted = self.disk.get(Keyspace::StateMeta, keys::MISSING)?;
        let noted: Option<Vec<(u64, u64)>> = noted
            .map(|bytes| codec::exact(&bytes))
            .transpose()
            .map_err(|what| StoreError::Damaged(format!("what the archive lacks: {what}")))?;
        let noted = noted.unwrap_or_default().into_iter();
        let mut gaps: Vec<Gap> = noted.map(|(from, to)| Gap { from, to }).collect();
        let newest = self
            .disk
            .last(Keyspace::Audit)?
            .map(|(key, _)| keys::read_number(&key));
        let newest = newest
            .transpose()
            .map_err(|error| StoreError::Damaged(error.to_string()))?;
        let from = newest.map_or(1, |newest| newest.saturating_add(1));
        if let Some(to) = first(recent)?.map(|first| first.saturating_sub(1))
            && from <= to
        {
            gaps.push(Gap { from, to });
        }
        Ok(gaps)
    }

    fn chain<'v>(&'v self, recent: &'v dyn Read) -> ChainView<'v> {
        ChainView {
            recent,
            archive: self.disk.as_ref(),
        }
    }

    fn write(&self, ops: &[Op]) -> Result<(), StoreError> {
        let fits = self.home.room().fits(0);
        fits.map_err(StoreError::file("archiving audit entries"))?;
        Ok(self.disk.write(ops, Durability::Unsynced)?)
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let archive = self.clone();
        let ended = |source: io::Error| StoreError::File {
            what: "archiving audit entries".to_owned(),
            source,
        };
        self.work.run(move || work(&archive)).await.map_err(ended)?
    }
}

impl fmt::Debug for Archive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Archive")
            .field("disk", &self.disk)
            .finish_non_exhaustive()
    }
}

fn missing(gaps: &[Gap]) -> Op {
    let gaps: Vec<(u64, u64)> = gaps.iter().map(|gap| (gap.from, gap.to)).collect();
    Op::Put(
        Keyspace::StateMeta,
        keys::MISSING.to_vec(),
        machine::row::bytes(&gaps),
    )
}

fn damaged(fault: Fault) -> StoreError {
    StoreError::Damaged(fault.to_string())
}
