//! The replicated state: applies committed entries, a run of them as one write.

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use machine::row::{Fault, Read as _};
use machine::{ApplyInput, Entries, Event, Overlay, Position, Reply};
use openraft::EntryPayload;
use openraft::base::OptionalSend;
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};

use crate::audit::archive::Archive;
use crate::data_dir::DataDir;
use crate::error::StoreError;
use crate::executor::Executor;
use crate::keys;
use crate::kv::{Durability, Keyspace, Op};
use crate::raft::codec;
use crate::raft::log_cache;
use crate::raft::type_config::{
    ApplyResponse, Entry, LogId, Payload, Raft, Snapshot, SnapshotMeta, StoredMembership,
};
use crate::snapshot::{self, SnapshotBuilder, SnapshotData, Stage};
use crate::state::current::{CurrentState, Progress, read_meta};
use crate::state::row_cache::StateDisk;
use crate::testing::failpoint::Point;
use crate::testing::injected_bugs::{self, Bug};

/// The state machine as openraft drives it.
pub struct StateMachine {
    // Dropped in this order: the database closes, the directory is unlocked.
    rows: Arc<StateDisk>,
    live: Arc<CurrentState>,
    home: Arc<dyn DataDir>,
    rows_max: usize,
    applied: Option<LogId>,
    membership: StoredMembership,
    /// The snapshot that openraft took last.
    taken: Option<LogId>,
    /// Stands in for one until it is built, where the log at the start did not reach back to any.
    missing: Option<SnapshotData>,
    /// The state on disk says that it went beyond the log's disk.
    went_ahead: bool,
    work: Executor,
    archive: Archive,
    stop_install_at: Option<Stage>,
}

/// Entries of one run, written as one: a long run answers late, a short one writes often.
const RUN_ENTRIES_MAX: usize = 64;
/// Bytes of entries after which a run ends: some 2,000 commands.
const RUN_BYTES_MAX: usize = 512 << 10;
/// How long a run may take: entries of due work are small and take long, and between runs others get their answers.
const RUN_TIME_MAX: Duration = Duration::from_millis(20);

impl StateMachine {
    /// # Errors
    /// The data cannot be read, or is of a version of the rules that this binary lacks.
    pub(crate) fn open(
        live: Arc<CurrentState>,
        home: Arc<dyn DataDir>,
        work: Executor,
        archive: Archive,
        log_begins_after: Option<LogId>,
        rows_max: usize,
        stop_install_at: Option<Stage>,
    ) -> Result<Self, StoreError> {
        let rows = live.state();
        let (applied, membership) = read_meta(rows.disk.view().as_ref())?;
        let built = home.snapshot().and_then(|snapshot| snapshot.info().applied);
        // openraft ends where no snapshot has what was purged. One that is built here may find no room.
        let missing = (built < log_begins_after)
            .then(|| SnapshotData::missing(home.identity().cluster_id, applied, membership.clone()));
        check_version(&rows)?;
        Ok(Self {
            rows,
            rows_max,
            live,
            home,
            applied,
            membership,
            taken: missing.as_ref().map_or(built, |_| applied),
            missing,
            work,
            archive,
            stop_install_at,
            // Whatever is there goes with the next write.
            went_ahead: true,
        })
    }

    /// Applies entries from the front of the run until its time is over: plain verdicts, one write, the news, other answers.
    fn apply_run(&mut self, run: &mut VecDeque<EntryResponder<Raft>>) -> Result<(), io::Error> {
        let took = self.work.stopwatch();
        let mut working = Overlay::over(&*self.rows);
        let mut chain = RunEntries::over(self.live.state());
        let mut members = members_of(&self.membership);
        let mut applied = self.applied;
        let mut membership = None;
        let mut audited = Vec::new();
        let mut events: Vec<Event> = Vec::new();
        let mut answers: Vec<(ApplyResponder<Raft>, ApplyResponse)> = Vec::new();
        let mut passed = Vec::new();
        while took() < RUN_TIME_MAX
            && let Some((entry, responder)) = run.pop_front()
        {
            let Entry { log_id, payload } = entry;
            if applied.is_some_and(|applied| applied.index >= log_id.index) {
                return Err(io::Error::other(format!("log entry {log_id} was applied before")));
            }
            let mut answer = ApplyResponse::default();
            match payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(payload) => {
                    let context = ApplyInput {
                        at: position(&log_id),
                        members: &members,
                        entries: &chain,
                    };
                    let done = apply_payload(&mut working, context, &payload)?;
                    answer.replies = done.replies;
                    events.extend(done.events);
                    audited.extend(done.entries.iter().map(|entry| {
                        let key = keys::number(entry.sequence).to_vec();
                        Op::Put(Keyspace::Audit, key, machine::row::bytes(entry))
                    }));
                    chain.made.extend(done.entries);
                }
                EntryPayload::Membership(changed) => {
                    let changed = StoredMembership::new(Some(log_id), changed);
                    members = members_of(&changed);
                    membership = Some(changed);
                }
            }
            applied = Some(log_id);
            let chain = working.chain().map_err(io::Error::other)?;
            passed.push((log_id.index, chain.map_or([0; 32], |chain| chain.fingerprint())));
            answers.extend(responder.map(|responder| (responder, answer)));
        }
        let send = |(responder, answer): (ApplyResponder<Raft>, ApplyResponse)| {
            let applied_in = took();
            responder.send(ApplyResponse { applied_in, ..answer });
        };
        // The log has them durably, and their callers expect no more of this state than of a follower's. But an order, a trip or
        // an approval of the same run is known here first.
        let mut replies = answers.iter().map(|(_, answer)| answer.replies.as_slice());
        if replies.all(are_of_calls) && !events.iter().any(Event::is_followed) {
            answers.drain(..).for_each(send);
        }
        let mut changes = working.into_changes();
        // Rows first: what is written is taken in beside its change.
        let mut ops = StateDisk::ops(&mut changes);
        if !Bug::AuditOutsideBatch.is_planted() {
            ops.append(&mut audited);
        }
        ops.extend(applied.iter().flat_map(|applied| self.place(applied)));
        if let Some(membership) = &membership {
            let bytes = codec::encode_membership(membership);
            ops.push(Op::Put(Keyspace::StateMeta, keys::MEMBERSHIP.to_vec(), bytes));
            Point::MembershipComes.reached();
        }
        Point::BatchComes.reached();
        // Unsynced: the synced log brings the state forward again, and is not purged beyond what is durable.
        self.rows.disk.write(&ops, Durability::Unsynced)?;
        if Bug::AuditOutsideBatch.is_planted() {
            self.rows.disk.write(&audited, Durability::Unsynced)?;
        }
        Point::BatchWritten.reached();
        self.rows.take_in(changes, ops);
        self.applied = applied;
        if let Some(membership) = membership {
            Point::MembershipWritten.reached();
            self.membership = membership;
        }
        // First the progress: whoever has one of these finds what it says applied here.
        let progress = Progress::of(&*self.rows, applied).map_err(io::Error::other)?;
        self.live.publish(applied, progress, passed, events);
        answers.into_iter().for_each(send);
        Ok(())
    }

    /// Where the state is, and whether it is there ahead of the log's own disk.
    fn place(&mut self, applied: &LogId) -> impl Iterator<Item = Op> + use<> {
        let put = |key: &[u8], value| Op::Put(Keyspace::StateMeta, key.to_vec(), value);
        let missing = self.live.unwritten();
        let went_ahead = std::mem::replace(&mut self.went_ahead, applied.index >= missing);
        let ahead = if self.went_ahead {
            Some(put(keys::AHEAD_OF, keys::number(missing).to_vec()))
        } else {
            went_ahead.then(|| Op::Delete(Keyspace::StateMeta, keys::AHEAD_OF.to_vec()))
        };
        [put(keys::APPLIED, codec::encode_log_id(applied))]
            .into_iter()
            .chain(ahead)
    }

    async fn install(&mut self, data: SnapshotData) -> Result<(), StoreError> {
        let (home, archive, stop_at) = (Arc::clone(&self.home), self.archive.clone(), self.stop_install_at);
        let info = data.info().clone();
        let installed = self
            .work
            .run(move || snapshot::install(home.as_ref(), &archive, &data, stop_at))
            .await
            .map_err(StoreError::file("installing a snapshot"))?;
        let state = StateDisk::over(installed?, self.rows_max);
        injected_bugs::lose_a_table(state.disk.as_ref())?;
        self.rows = Arc::clone(&state);
        check_version(&self.rows)?;
        self.applied = info.applied;
        self.taken = info.applied.max(self.taken);
        self.membership = info.membership;
        let progress = Progress::of(&*self.rows, info.applied)
            .map_err(|fault| StoreError::Damaged(fault.to_string()))?;
        self.live.replace(state, info.applied, progress);
        self.archive.missing().map(drop)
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
        // The last run asks once more after the end, which not every stream bears.
        let mut entries = entries.fuse();
        let mut run: VecDeque<EntryResponder<Raft>> = VecDeque::new();
        loop {
            let mut bytes = run.iter().map(|(entry, _)| log_cache::size(entry)).sum();
            while run.len() < RUN_ENTRIES_MAX && bytes < RUN_BYTES_MAX {
                let Some(next) = entries.next().await else { break };
                let next = next?;
                bytes = log_cache::size(&next.0).saturating_add(bytes);
                run.push_back(next);
            }
            if run.is_empty() {
                return Ok(());
            }
            self.work.in_place(|| self.apply_run(&mut run))?;
            // Heartbeats are due while a long range is applied.
            tokio::task::yield_now().await;
        }
    }

    /// A snapshot that was built since openraft took one last; none otherwise, so that it never waits for a build nor
    /// ends with one. Only a start that found no snapshot for a purged log would force one: `missing` is there for that.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        if force {
            return Some(self.get_snapshot_builder().await);
        }
        let current = self.home.snapshot()?;
        let newer = current.info().applied > self.taken;
        newer.then(|| {
            self.taken = current.info().applied;
            SnapshotBuilder::of(Ok(current))
        })
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let (live, home) = (Arc::clone(&self.live), Arc::clone(&self.home));
        let built = self.work.run(move || snapshot::build(&live, home.as_ref())).await;
        let built = built.map_err(StoreError::file("building a snapshot"));
        SnapshotBuilder::of(built.and_then(|built| built))
    }

    async fn install_snapshot(&mut self, _meta: &SnapshotMeta, data: SnapshotData) -> Result<(), io::Error> {
        Ok(self.install(data).await?)
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        // The last of equals.
        let known = self.missing.clone().into_iter().chain(self.home.snapshot());
        Ok(known.max_by_key(|data| data.info().applied).map(|data| Snapshot {
            meta: data.info().meta(),
            snapshot: data,
        }))
    }
}

fn are_of_calls(replies: &[Reply]) -> bool {
    !replies.is_empty()
        && replies
            .iter()
            .all(|reply| matches!(reply, Reply::Verdict(_) | Reply::Settled(_)))
}

fn position(log_id: &LogId) -> Position {
    Position {
        term: log_id.leader_id.term,
        index: log_id.index,
    }
}

fn apply_payload(
    rows: &mut Overlay<'_, StateDisk>,
    context: ApplyInput<'_>,
    payload: &Payload,
) -> Result<machine::Applied, io::Error> {
    let place = format!("log entry {}: ", context.at.index);
    let batch = payload
        .decode()
        .map_err(|error| io::Error::other(StoreError::Damaged(format!("{place}{error}"))))?;
    machine::apply(rows, context, &batch).map_err(|fault| io::Error::other(StoreError::of(fault, &place)))
}

/// Nothing is applied, or answered, under a version of the rules that this binary lacks.
fn check_version(rows: &StateDisk) -> Result<(), StoreError> {
    let cluster = rows.cluster().map_err(|fault| StoreError::of(fault, ""))?;
    match cluster {
        Some(cluster) => machine::version::check(cluster.version).map_err(|fault| StoreError::of(fault, "")),
        None => Ok(()),
    }
}

/// The Raft ids of the voters and learners, in ascending order.
fn members_of(membership: &StoredMembership) -> Vec<u64> {
    membership
        .nodes()
        .map(|(id, _)| *id)
        .collect::<std::collections::BTreeSet<_>>()
        .into_iter()
        .collect()
}

/// The chain as a run finds it, and what the run has added.
struct RunEntries {
    state: Arc<StateDisk>,
    made: Vec<audit::Entry>,
}

impl RunEntries {
    fn over(state: Arc<StateDisk>) -> Self {
        Self {
            state,
            made: Vec::new(),
        }
    }
}

impl Entries for RunEntries {
    fn entries(&self, from: u64, to: u64) -> Result<Vec<audit::Entry>, Fault> {
        let fault = |error: &dyn fmt::Display| Fault::Storage(error.to_string());
        let (first, until) = (keys::number(from), keys::number(to.saturating_add(1)));
        let (mut found, mut broken) = (Vec::new(), None);
        let view = self.state.disk.view();
        let visit = view.visit(Keyspace::Audit, &first, Some(&until), &mut |_, value| {
            match codec::exact(value) {
                Ok(entry) => found.push(entry),
                Err(error) => broken = Some(fault(&error)),
            }
            broken.is_none()
        });
        visit.map_err(|error| fault(&error))?;
        found.extend(self.made.as_slice().entries(from, to)?);
        broken.map_or(Ok(found), Err)
    }
}

impl fmt::Debug for StateMachine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateMachine")
            .field("applied", &self.applied)
            .finish_non_exhaustive()
    }
}
