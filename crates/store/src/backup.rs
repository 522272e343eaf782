//! A backup is the file of a snapshot. A restore makes a data directory of it, that of the only node of a new cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::Path;

use audit::ChainHead;
use decision::{Digest, Timestamp};
use machine::restore::Restore;
use machine::row::Row;
use machine::{Overlay, Position};
use openraft::impls::leader_id_adv::LeaderId;
use sha2::{Digest as _, Sha256};

use crate::data_dir::{DataDir as _, DirectoryHome};
use crate::error::StoreError;
use crate::keys;
use crate::kv::{Durability, Keyspace, KvStore, Op};
use crate::raft::codec;
use crate::raft::type_config::{LogId, Member, Membership, StoredMembership, Vote};
use crate::snapshot::{self, MAGIC, SnapshotData};
use crate::state::current::{CurrentState, Progress};
use crate::state::row_cache::StateDisk;
use crate::state::rows::DiskRows;
use crate::store::Options;
use crate::testing::failpoint::Point;

/// Where the new log begins: all that a restore does counts as its first entry, which is purged.
const BEGINS: Position = Position { term: 1, index: 1 };

/// A file that is whole, and that this binary can restore.
#[derive(Debug)]
pub struct Backup {
    data: SnapshotData,
    /// How far the audit chain had come.
    pub head: ChainHead,
    /// Log time of the last thing that it knows.
    pub time: Timestamp,
    /// The version of the rules that was active.
    pub version: u32,
}

impl Backup {
    /// Reads all of it, a chunk at a time.
    ///
    /// # Errors
    /// It cannot be read, is cut short or changed, or a newer release made it.
    pub fn open(file: &Path) -> Result<Self, StoreError> {
        let refused = |why: String| StoreError::Backup {
            file: file.to_owned(),
            why,
        };
        let data = match SnapshotData::open(file) {
            Err(StoreError::Damaged(_)) => return Err(refused(why_no_end(file).to_owned())),
            opened => opened?,
        };
        let mut whole = Sha256::new();
        for number in 0..data.info().chunks {
            whole.update(match data.chunk(number) {
                Err(StoreError::Snapshot(why)) => return Err(refused(why)),
                chunk => chunk?.sha256,
            });
        }
        if <[u8; 32]>::from(whole.finalize()) != data.info().sha256 {
            return Err(refused("its chunks are not those that its end names".to_owned()));
        }
        // The cluster's row and the chain's have the least keys.
        let first = data.chunk(0).and_then(|chunk| snapshot::records(&chunk.bytes));
        let first = first.map(|(records, _)| records).unwrap_or_default();
        let mut rows = first.iter().map(|op| match op {
            Op::Put(Keyspace::Rows, _, row) => codec::exact::<Row>(row).ok(),
            _ => None,
        });
        let (Some(Row::Cluster(cluster)), Some(Row::Chain(chain))) =
            (rows.next().flatten(), rows.next().flatten())
        else {
            let why =
                "it is whole, and has no cluster that this binary can read: try the release that made it";
            return Err(refused(why.to_owned()));
        };
        machine::version::check(cluster.version).map_err(|fault| refused(fault.to_string()))?;
        Ok(Self {
            data,
            head: chain.head,
            time: cluster.now,
            version: cluster.version,
        })
    }

    /// Names its content: whoever changes a row changes this.
    pub fn digest(&self) -> Digest {
        Digest::new(self.data.info().sha256)
    }
}

/// What is wrong with a file that does not end as a snapshot does.
fn why_no_end(file: &Path) -> &'static str {
    let mut end = [0; MAGIC.len()];
    let read = File::open(file).and_then(|mut file| {
        file.seek(SeekFrom::End(-8))?;
        file.read_exact(&mut end)
    });
    let ([name @ .., format, b'\n'], [own_name @ .., own_format, _]) = (&end, MAGIC) else {
        return "it is cut short, or is something else";
    };
    match read.is_ok() && name == own_name && format > own_format {
        true => "it has a newer format than this binary knows: take the release that made it",
        false => "its end is damaged",
    }
}

/// A data directory that is being restored into. No node starts on it before that is finished.
#[derive(Debug)]
pub struct Restoring(DirectoryHome);

impl Restoring {
    /// # Errors
    /// The directory is in use, or is not empty.
    pub fn begin(dir: &Path) -> Result<Self, StoreError> {
        DirectoryHome::to_restore(dir, Options::default().cache_bytes).map(Self)
    }

    /// Makes it the directory of this member, the only one of a new cluster.
    ///
    /// # Errors
    /// The disk is full or fails, or the order is refused. Another try begins anew.
    pub fn finish(self, backup: &Backup, restore: &Restore, member: Member) -> Result<(), StoreError> {
        let Self(home) = self;
        // The state, and a snapshot of it.
        let fits = home.room().fits(backup.data.info().bytes.saturating_mul(2));
        fits.map_err(StoreError::file("restoring"))?;
        let state = home.open_state()?;
        snapshot::load(state.as_ref(), &backup.data, &|_| Ok(()))?;
        Point::BackupLoaded.reached();
        renew(state.as_ref(), restore)?;

        let raft_id = home.identity().raft_id;
        let leader_id = LeaderId {
            term: BEGINS.term,
            node_id: raft_id,
        };
        let at = LogId {
            leader_id,
            index: BEGINS.index,
        };
        let alone = Membership::new(
            vec![BTreeSet::from([raft_id])],
            BTreeMap::from([(raft_id, member)]),
        );
        let alone = alone.map_err(|error| StoreError::Restore(error.to_string()))?;
        let membership = codec::encode_membership(&StoredMembership::new(Some(at), alone));
        let put = |space, key: &[u8], value| Op::Put(space, key.to_vec(), value);
        let place = [
            put(Keyspace::StateMeta, keys::APPLIED, codec::encode_log_id(&at)),
            put(Keyspace::StateMeta, keys::MEMBERSHIP, membership),
        ];
        state.write(&place, Durability::Synced)?;
        let vote = Vote::new(BEGINS.term, raft_id);
        let log = [
            put(Keyspace::LogMeta, keys::VOTE, codec::encode_vote(&vote)),
            put(Keyspace::LogMeta, keys::PURGED, codec::encode_log_id(&at)),
        ];
        home.open_log()?.write(&log, Durability::Synced)?;
        home.set_cluster_id(&restore.chain_id)?;
        // No log leads to this state: whoever joins needs a snapshot.
        let live = CurrentState::over(StateDisk::over(state, 0), Some(at), Progress::default());
        snapshot::build(&live, &home)?;
        Point::RestoreDone.reached();
        home.restored()
    }
}

/// Makes the old cluster's rows the new one's, and begins its chain.
fn renew(state: &dyn KvStore, restore: &Restore) -> Result<(), StoreError> {
    let (first, last) = (keys::number(0), keys::number(u64::MAX));
    let old_chain = Op::DeleteRange(Keyspace::Audit, first.to_vec(), last.to_vec());
    state.write(&[old_chain], Durability::Unsynced)?;
    let rows = DiskRows(state);
    let mut next = Some(Restore::FIRST);
    while let Some(from) = next {
        let mut working = Overlay::over(&rows);
        let step = restore.step(&mut working, BEGINS, &from);
        let step = step.map_err(|fault| StoreError::Restore(fault.to_string()))?;
        let step = step.map_err(|refusal| StoreError::Restore(refusal.to_string()))?;
        let mut ops = StateDisk::ops(&mut working.into_changes());
        ops.extend(step.entries.iter().map(|entry| {
            let key = keys::number(entry.sequence).to_vec();
            Op::Put(Keyspace::Audit, key, machine::row::bytes(entry))
        }));
        state.write(&ops, Durability::Unsynced)?;
        Point::RestoreHalfDone.reached();
        next = step.next;
    }
    Ok(())
}
