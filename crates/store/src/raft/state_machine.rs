//! Applies committed log entries to the state.
//!
//! Consecutive entries are applied together as an apply group. The `state-machine` crate computes
//! the group's changes in memory, and this module adds the rows, the audit entries and the applied
//! log ID to the state's write buffer as one atomic batch. It then publishes the progress and the
//! events, and sends the replies. In this order, a caller that has a reply also sees its effects on
//! this node.
//!
//! A *row* is one record of the state, and an *overlay* collects changes to rows in memory.
//!
//! Groups are applied on the Raft task, because a dedicated thread would need another bounded
//! queue. Only large groups and writes to RocksDB use `block_in_place`, which costs a small group
//! more than it saves.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use haltgate_state_machine::row::{Fault, Read as _};
use haltgate_state_machine::{ApplyInput, Entries, Event, Overlay, Position};
use openraft::EntryPayload;
use openraft::base::OptionalSend;
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};

use crate::audit::history::History;
use crate::context::StoreContext;
use crate::db_keys;
use crate::error::StoreError;
use crate::fail_point;
use crate::format::codec;
use crate::format::snapshot_file::{Snapshot, SnapshotData, SnapshotInfo};
use crate::format::type_config::{
    ApplyResponse, Entry, LogId, Payload, Raft, SnapshotMeta, StoredMembership,
};
use crate::kv::write_buffer::Batch;
use crate::kv::{Keyspace, KvStore as _, read_range};
use crate::raft::log_cache;
use crate::snapshot::{self, SnapshotBuilder};
use crate::state::active_database::{Progress, read_meta};
use crate::state::row_cache::StateDb;

/// The replicated state machine, which openraft owns.
#[derive(Debug)]
pub struct StateMachine {
    // Fields are dropped in order, so the database is closed before the directory is unlocked.
    rows: Arc<StateDb>,
    ctx: StoreContext,
    /// The capacity of the row cache, which is needed again when a snapshot replaces the database.
    row_cache_capacity: usize,
    /// The ID of the last applied log entry.
    applied: Option<LogId>,
    /// The stored watermark. It must not decrease while entries are applied again after a restart,
    /// or a second crash would leave the node with an older state than it had served.
    watermark: u64,
    membership: StoredMembership,
    /// The log ID of the last snapshot that was handed to openraft.
    last_reported_snapshot: Option<LogId>,
    /// A snapshot without contents, which is reported to openraft if no real snapshot covered the
    /// purged part of the log at startup. It is marked as corrupt, so it is never sent to a
    /// follower, and the snapshot scheduler builds a real one.
    placeholder: Option<SnapshotData>,
    history: History,
    /// The stage at which tests abort a snapshot installation.
    #[cfg(feature = "testing")]
    stop_install_at: Option<snapshot::InstallStage>,
}

/// The maximum number of entries in an apply group. Larger groups delay replies, and smaller groups
/// need more writes.
const GROUP_ENTRIES_MAX: usize = 64;
/// The size at which an apply group is closed. This is about 2,000 commands.
const GROUP_BYTES_MAX: usize = 512 << 10;
/// The time after which an apply group is closed. Entries that fire timers are small but slow, and
/// they must not delay other replies.
const GROUP_TIME_MAX: Duration = Duration::from_millis(20);
/// A group up to this size, which is about 100 calls, is applied without moving the runtime's other
/// tasks to another thread. Applying it takes only a few milliseconds, because its changes go to the
/// write buffer.
const INLINE_BYTES_MAX: usize = 16 << 10;

impl StateMachine {
    /// Opens the state machine.
    ///
    /// # Errors
    /// Fails if the state cannot be read, or if this binary does not support its version.
    pub(crate) fn open(
        ctx: StoreContext,
        history: History,
        last_purged: Option<LogId>,
        row_cache_capacity: usize,
    ) -> Result<Self, StoreError> {
        let (rows, data_dir) = (ctx.current.state(), &ctx.data_dir);
        let (applied, membership) = read_meta(rows.db.view().as_ref())?;
        let snapshot_log_id = data_dir.snapshot().and_then(|snapshot| snapshot.info().applied);
        // openraft stops if no snapshot covers the purged log. Building one here could fail on a
        // full disk, so a placeholder is used until the next build.
        let info = SnapshotInfo::empty(data_dir.identity().cluster_id, applied, membership.clone());
        let placeholder = (snapshot_log_id < last_purged).then(|| SnapshotData::placeholder(info));
        check_version(&rows)?;
        Ok(Self {
            rows,
            row_cache_capacity,
            watermark: data_dir.watermark()?,
            ctx,
            applied,
            membership,
            last_reported_snapshot: placeholder.as_ref().map_or(snapshot_log_id, |_| applied),
            placeholder,
            history,
            #[cfg(feature = "testing")]
            stop_install_at: None,
        })
    }

    #[cfg(feature = "testing")]
    pub(crate) fn with_install_stop(mut self, stage: Option<snapshot::InstallStage>) -> Self {
        self.stop_install_at = stage;
        self
    }

    /// Applies entries from the front of `group` until it is empty or the time limit is reached.
    fn apply_group(&mut self, group: &mut VecDeque<EntryResponder<Raft>>) -> Result<(), io::Error> {
        let elapsed = self.ctx.executor.stopwatch();
        let mut overlay = Overlay::over(&*self.rows);
        let mut audit_entries = GroupAuditEntries {
            state: self.ctx.current.state(),
            created: Vec::new(),
        };
        let mut members = member_ids(&self.membership);
        let mut applied = self.applied;
        let mut membership = None;
        let mut events: Vec<Event> = Vec::new();
        let mut responses: Vec<(ApplyResponder<Raft>, ApplyResponse)> = Vec::new();
        // The hash of the state after each log entry. Nodes compare these to detect divergence.
        let mut fingerprints = Vec::new();
        // Step 1: Compute the effects of each entry in memory.
        while elapsed() < GROUP_TIME_MAX
            && let Some((entry, responder)) = group.pop_front()
        {
            let Entry { log_id, payload } = entry;
            if applied.is_some_and(|applied| applied.index >= log_id.index) {
                return Err(io::Error::other(format!(
                    "log entry {log_id} has already been applied"
                )));
            }
            let mut response = ApplyResponse::default();
            match payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(payload) => {
                    let input = ApplyInput {
                        at: position(&log_id),
                        members: &members,
                        entries: &audit_entries,
                    };
                    let output = apply_payload(&mut overlay, input, &payload)?;
                    response.replies = output.replies;
                    events.extend(output.events);
                    audit_entries.created.extend(output.entries);
                }
                EntryPayload::Membership(changed) => {
                    let changed = StoredMembership::new(Some(log_id), changed);
                    members = member_ids(&changed);
                    membership = Some(changed);
                }
            }
            applied = Some(log_id);
            // The head of the audit log also holds the running hash of the state.
            let audit_head = overlay.chain().map_err(io::Error::other)?;
            fingerprints.push((
                log_id.index,
                audit_head.map_or([0; 32], |audit_head| audit_head.fingerprint()),
            ));
            responses.extend(responder.map(|responder| (responder, response)));
        }
        // Step 2: Buffer all changes as one atomic batch. If a crash loses it, the node applies the
        // entries again from its own log or from the leader's. It does not purge them from its log
        // until the state is durable.
        let mut batch = Batch::default();
        #[cfg(feature = "fault-injection")]
        let delayed_entries = match crate::injected_bug!(AuditOutsideBatch) {
            true => std::mem::take(&mut audit_entries.created),
            false => Vec::new(),
        };
        codec::add_audit_entries(&mut batch, &audit_entries.created);
        codec::add_meta(&mut batch, applied.as_ref(), membership.as_ref());
        if membership.is_some() {
            fail_point!(BeforeMembership);
        }
        fail_point!(BeforeBatch);
        self.rows.write(overlay, batch);
        #[cfg(feature = "fault-injection")]
        crate::raft::injected_bugs::write_separately(&self.rows.db, &delayed_entries)?;
        let applied_count = applied.map_or(0, |applied| applied.index.saturating_add(1));
        let synced_count = self.ctx.current.first_unwritten();
        self.watermark = self.watermark.max(applied_count.min(synced_count));
        self.ctx.data_dir.set_watermark(self.watermark);
        fail_point!(BatchWritten);
        self.applied = applied;
        if let Some(membership) = membership {
            fail_point!(MembershipWritten);
            self.membership = membership;
        }
        // Step 3: Publish the progress and the events, and then send the replies.
        let progress = Progress::load(&*self.rows, applied).map_err(io::Error::other)?;
        self.ctx.current.publish(applied, progress, fingerprints, events);
        for (responder, response) in responses {
            let applied_in = elapsed();
            responder.send(ApplyResponse {
                applied_in,
                ..response
            });
        }
        Ok(())
    }

    /// Replaces the state with the contents of a snapshot.
    async fn install(&mut self, data: SnapshotData) -> Result<(), StoreError> {
        let (data_dir, history) = (Arc::clone(&self.ctx.data_dir), self.history.clone());
        let info = data.info().clone();
        #[cfg(feature = "testing")]
        let stop_at = self.stop_install_at;
        let install = move || {
            snapshot::install(
                data_dir.as_ref(),
                &history,
                &data,
                #[cfg(feature = "testing")]
                stop_at,
            )
        };
        let installed = self.ctx.executor.run("installing a snapshot", install).await?;
        let state = StateDb::new(installed?, self.row_cache_capacity);
        #[cfg(feature = "fault-injection")]
        crate::raft::injected_bugs::drop_table(state.db.as_ref())?;
        self.rows = Arc::clone(&state);
        check_version(&self.rows)?;
        self.applied = info.applied;
        self.last_reported_snapshot = info.applied.max(self.last_reported_snapshot);
        self.membership = info.membership;
        let progress = Progress::load(&*self.rows, info.applied).map_err(StoreError::corrupt)?;
        let old = self.ctx.current.replace(state, info.applied, progress);
        let delete = move || drop(old);
        self.ctx.executor.run("deleting the old state", delete).await?;
        // The new state may leave a gap in the audit log. This call updates the count of missing
        // entries, and its result is not needed.
        self.history.newest_gap().map(drop)
    }
}

impl RaftStateMachine<Raft> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Raft>, io::Error>> + Unpin + OptionalSend,
    {
        // The loop polls the stream again after its end, which only a fused stream permits.
        let mut entries = entries.fuse();
        let mut group: VecDeque<EntryResponder<Raft>> = VecDeque::new();
        loop {
            let mut bytes = group.iter().map(|(entry, _)| log_cache::size(entry)).sum();
            while group.len() < GROUP_ENTRIES_MAX && bytes < GROUP_BYTES_MAX {
                let Some(next) = entries.next().await else { break };
                let next = next?;
                bytes = log_cache::size(&next.0).saturating_add(bytes);
                group.push_back(next);
            }
            if group.is_empty() {
                return Ok(());
            }
            if bytes <= INLINE_BYTES_MAX {
                self.apply_group(&mut group)?;
            } else {
                self.ctx.executor.in_place(|| self.apply_group(&mut group))?;
            }
            if self.rows.db.is_full() {
                self.ctx.executor.in_place(|| self.rows.db.write_buffered())?;
            }
            // Let heartbeats run while a long range is applied.
            tokio::task::yield_now().await;
        }
    }

    /// Returns a builder only if a snapshot has been built since openraft last took one, so that
    /// openraft neither waits for a build nor stops because one failed.
    ///
    /// openraft forces a build only at startup, if no snapshot covers the purged log. The
    /// placeholder prevents that case.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        if force {
            return Some(self.get_snapshot_builder().await);
        }
        let current = self.ctx.data_dir.snapshot()?;
        let newer = current.info().applied > self.last_reported_snapshot;
        newer.then(|| {
            self.last_reported_snapshot = current.info().applied;
            SnapshotBuilder::new(Ok(current))
        })
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let ctx = self.ctx.clone();
        let build = move || snapshot::build(&ctx.current, ctx.data_dir.as_ref());
        let built = self.ctx.executor.run("building a snapshot", build).await;
        // The outer error is a panic of the job, and the inner one is a failed build.
        SnapshotBuilder::new(built.and_then(|built| built))
    }

    async fn install_snapshot(&mut self, _meta: &SnapshotMeta, data: SnapshotData) -> Result<(), io::Error> {
        Ok(self.install(data).await?)
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        // `max_by_key` returns the last of equal elements, so a real snapshot wins over the
        // placeholder.
        let known = self.placeholder.clone().into_iter();
        let known = known.chain(self.ctx.data_dir.snapshot());
        Ok(known
            .max_by_key(|data| data.info().applied)
            .map(SnapshotData::into_snapshot))
    }
}

fn position(log_id: &LogId) -> Position {
    Position {
        term: log_id.leader_id.term,
        index: log_id.index,
    }
}

fn apply_payload(
    rows: &mut Overlay<'_, StateDb>,
    input: ApplyInput<'_>,
    payload: &Payload,
) -> Result<haltgate_state_machine::Applied, io::Error> {
    let prefix = || format!("log entry {}: ", input.at.index);
    let batch = payload
        .decode()
        .map_err(|error| io::Error::other(StoreError::Corrupt(format!("{}{error}", prefix()))))?;
    haltgate_state_machine::apply(rows, input, &batch)
        .map_err(|fault| io::Error::other(StoreError::from_fault(fault, &prefix())))
}

/// Fails if this binary does not support the active state machine version.
fn check_version(rows: &StateDb) -> Result<(), StoreError> {
    let fault = |fault| StoreError::from_fault(fault, "");
    match rows.cluster().map_err(fault)? {
        Some(cluster) => haltgate_state_machine::version::check(cluster.version).map_err(fault),
        None => Ok(()),
    }
}

/// Returns the Raft IDs of the voters and learners, in ascending order.
fn member_ids(membership: &StoredMembership) -> Vec<u64> {
    // openraft keeps the nodes in a `BTreeMap`, so they are already sorted.
    membership.nodes().map(|(id, _)| *id).collect()
}

/// The audit entries that a command can read: the stored ones, followed by those that the current
/// apply group has created but not written yet.
struct GroupAuditEntries {
    state: Arc<StateDb>,
    created: Vec<haltgate_audit::Entry>,
}

impl Entries for GroupAuditEntries {
    fn entries(&self, from: u64, to: u64) -> Result<Vec<haltgate_audit::Entry>, Fault> {
        let (start, end) = (db_keys::number(from), db_keys::number(to.saturating_add(1)));
        let view = self.state.db.view();
        let decode = |_: &[u8], value: &[u8]| {
            codec::decode_exact::<haltgate_audit::Entry>(value)
                .map_err(|error| Fault::Storage(error.to_string()))
        };
        let mut found = read_range(&*view, Keyspace::Audit, &start, Some(&end), usize::MAX, decode)?;
        found.extend(self.created.as_slice().entries(from, to)?);
        Ok(found)
    }
}
