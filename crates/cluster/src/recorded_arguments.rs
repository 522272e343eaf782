//! Records the arguments of calls, and finds and erases them on all nodes.
//!
//! The node that receives a call puts its arguments into a bounded queue and responds without
//! waiting. A background task redacts and stores them, and the other nodes copy the stored records
//! (see `replication`). The records bypass the Raft log, which cannot be erased on demand.
//!
//! An erasure is a tombstone in the replicated state. A node checks the tombstones before it stores
//! or returns a record, and deletes its matching records when it finds a new tombstone.
//!
//! INVARIANT: the check and the insertion hold the lock that an erasure takes, so a late copy
//! cannot bring an erased record back.
//!
//! The node that commits an approver's decision records the call again, in case the first node has
//! failed. Pending parameters have another store, because they are few, short-lived and secret,
//! whereas records are numerous, are kept for weeks and must be searchable.

mod replication;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use haltgate_decision::params::RECORDED_BYTES_MAX;
use haltgate_decision::params::secret::MarkedParams;
use haltgate_decision::{ApprovalId, Digest, DurationNs, SessionId, Timestamp, ToolName};
use haltgate_limits::{Permit, QuotaKey, QuotaPool};
use haltgate_protocol::proto::haltgate::peer::v1 as peer;
use haltgate_state_machine::recorded_call::{CallAttributes, CallQuery, RecordedCall, RedactedInputs, Stage};
use haltgate_state_machine::row::{Cluster, Erasure, Fault, Read as _, Session};
use haltgate_store::{Cursor, RECORDS_PER_BATCH, RecordedArguments, StoreError};
use parking_lot::Mutex;
use prost::bytes::Bytes;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::replica::Replica;
use crate::status::MemberStatus;
use crate::supervisor::Supervisor;
use crate::time::cluster_clock::ClusterClock;
use crate::transport::connection::TrafficClass;

/// The memory for queued arguments, in bytes. Calls with an approval have a separate queue of this
/// size, so that a flood of other calls cannot displace them.
const QUEUE_BYTES: usize = 32 << 20;
/// The approximate memory that a queued record needs in addition to its arguments, in bytes.
const QUEUED_RECORD_BYTES: usize = 512;
/// The number of blocking jobs that run at once. All jobs wait while an erasure rewrites the
/// database, and they must not fill Tokio's blocking pool, which Raft needs to apply log entries.
const BLOCKING_JOBS_MAX: usize = 4;
/// How long the writer collects records before it stores them in one transaction.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// How often the node checks for new erasures.
const ERASURE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the node deletes expired records, and retries an erasure that has failed.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
/// How long a query waits for a peer.
const FIND_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the node waits for the log entry of an erasure that a peer asks it to confirm.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// The arguments of a call before their redaction. See [`RecordedCall`] for the other fields.
#[expect(missing_debug_implementations, reason = "holds confidential call parameters")]
#[expect(missing_docs, reason = "`RecordedCall` documents the fields")]
pub struct NewRecord {
    pub session: SessionId,
    pub call_number: u64,
    pub tool: ToolName,
    pub stage: Stage,
    pub approval: Option<ApprovalId>,
    pub digest: Digest,
    pub params: MarkedParams,
    pub attributes: Option<CallAttributes>,
    pub purpose: Option<String>,
    pub called_at: Timestamp,
    pub retention: DurationNs,
    /// Removes the secrets from `params`, `attributes` and `purpose`, in the background. The caller
    /// supplies this function so that this crate does not depend on the inspectors.
    pub redact: fn(&MarkedParams, Option<CallAttributes>, &str) -> Option<RedactedInputs>,
}

/// The result of a query.
#[derive(Debug)]
pub struct FoundCalls {
    /// The calls, each with the approver's edit if there is one.
    pub calls: Vec<(RecordedCall, Option<RecordedCall>)>,
    /// The names of the nodes that did not respond.
    pub unreachable: Vec<String>,
}

/// Records, finds and erases the arguments of calls.
#[expect(missing_debug_implementations, reason = "holds confidential call parameters")]
pub struct ArgumentRecorder {
    replica: Arc<Replica>,
    clock: Arc<ClusterClock>,
    store: RecordedArguments,
    queue: Mutex<Vec<(NewRecord, Permit)>>,
    queued: Notify,
    approval_memory: Arc<QuotaPool>,
    other_memory: Arc<QuotaPool>,
    /// Held while records move from the queue to the store, so that a query cannot miss them.
    writing: Mutex<()>,
    blocking_jobs: Arc<Semaphore>,
    is_closed: watch::Sender<bool>,
    dropped: AtomicU64,
    evicted: AtomicU64,
}

impl ArgumentRecorder {
    /// Creates the recorder and starts its background tasks.
    pub(crate) fn start(
        replica: &Arc<Replica>,
        clock: &Arc<ClusterClock>,
        store: RecordedArguments,
        tasks: &Supervisor,
    ) -> Arc<Self> {
        let recorder = Arc::new(Self {
            replica: replica.clone(),
            clock: clock.clone(),
            store,
            queue: Mutex::default(),
            queued: Notify::new(),
            approval_memory: QuotaPool::new("recording_memory", QUEUE_BYTES),
            other_memory: QuotaPool::new("recording_memory", QUEUE_BYTES),
            writing: Mutex::default(),
            blocking_jobs: Arc::new(Semaphore::new(BLOCKING_JOBS_MAX)),
            is_closed: watch::Sender::default(),
            dropped: AtomicU64::new(0),
            evicted: AtomicU64::new(0),
        });
        tasks.spawn("the argument writer", recorder.clone().run_write_loop());
        tasks.spawn("the argument cleanup task", recorder.clone().run_cleanup_loop());
        // A store in memory belongs to a cluster with one member.
        if recorder.store.is_on_disk() && recorder.store.is_enabled() {
            tasks.spawn("the argument replication task", recorder.clone().run_copy_loop());
        }
        recorder
    }

    /// Queues arguments for recording, without waiting. They are dropped if `caller` has used up its
    /// share of the queue.
    pub fn record(&self, caller: &QuotaKey, record: NewRecord) {
        let memory = match record.approval {
            Some(_) => &self.approval_memory,
            None => &self.other_memory,
        };
        let parts = record.params.secrets.iter().map(String::len);
        let parts = parts.chain([record.params.json.len()]);
        let parts = parts.chain(record.attributes.as_ref().map(CallAttributes::size));
        let parts = parts.chain(record.purpose.as_ref().map(String::len));
        match memory.try_acquire(caller, parts.fold(QUEUED_RECORD_BYTES, usize::saturating_add)) {
            Some(permit) => {
                self.queue.lock().push((record, permit));
                self.queued.notify_one();
            }
            None => {
                memory.count_refusal();
                add(&self.dropped, 1);
            }
        }
    }

    /// Returns the pools that limit the memory of the queue.
    pub fn pools(&self) -> [Arc<QuotaPool>; 2] {
        [&self.approval_memory, &self.other_memory].map(Arc::clone)
    }

    /// Returns the matching calls from all reachable nodes. The caller must first perform a
    /// linearizable read, so that this node has applied all erasures.
    ///
    /// # Errors
    /// Fails if the replicated state cannot be read.
    pub async fn find(self: &Arc<Self>, query: &CallQuery) -> Result<FoundCalls, StoreError> {
        let others = self.replica.other_members();
        let remote = join_all(others.iter().map(|other| self.find_remote(other, query)));
        let (local, remote) = tokio::join!(self.find_local(query.clone()), remote);
        let local = local.inspect_err(|error| tracing::warn!(%error, "could not read recorded arguments"));
        let names = others.iter().map(|other| &other.member.name);
        let responses = names
            .zip(remote)
            .chain([(&self.replica.member().name, local.ok())]);
        let (mut records, mut unreachable) = (Vec::new(), Vec::new());
        for (name, response) in responses {
            match response {
                Some(found) => records.extend(found),
                None => unreachable.push(name.clone()),
            }
        }
        // A peer may not have applied the latest erasure yet.
        self.retain_current(&mut records)?;
        let calls = query.merge(records);
        Ok(FoundCalls { calls, unreachable })
    }

    /// Returns this node's records of the calls that received these verdicts. This blocks. The
    /// caller must first perform a linearizable read, so that this node has applied all erasures.
    ///
    /// # Errors
    /// Fails if the database or the replicated state cannot be read.
    pub fn for_verdicts(&self, verdicts: &[&haltgate_audit::Entry]) -> Result<Vec<RecordedCall>, StoreError> {
        self.write_queue();
        let mut records = self.store.for_verdicts(verdicts)?;
        self.retain_current(&mut records)?;
        Ok(records)
    }

    /// Returns the number of calls on this node that an erasure would apply to.
    ///
    /// # Errors
    /// Fails if the database fails.
    pub async fn count(self: &Arc<Self>, erasure: Erasure) -> Result<u64, StoreError> {
        self.blocking(move |recorder| {
            recorder.write_queue();
            recorder.store.count(&erasure)
        })
        .await
    }

    /// Waits until all nodes have carried out the erasure in the log entry `log_index`. Returns the
    /// names of the nodes that have not confirmed the erasure within `limit`.
    pub async fn confirm_erasure(self: &Arc<Self>, log_index: u64, limit: Duration) -> Vec<String> {
        let confirm = async |other: MemberStatus| {
            let request = peer::ConfirmErasureRequest {
                sender: self.replica.peers.sender(other.raft_id),
                log_index,
            };
            let mut client = self.replica.peers.client(&other.member, TrafficClass::Arguments);
            let response = timeout(limit, client.confirm_erasure(request)).await;
            (!matches!(response, Ok(Ok(_)))).then_some(other.member.name)
        };
        let remote = join_all(self.replica.other_members().into_iter().map(confirm));
        let (local, remote) = tokio::join!(timeout(limit, self.erase_through(log_index)), remote);
        let local = (!matches!(local, Ok(Ok(())))).then(|| self.replica.member().name.clone());
        remote.into_iter().chain([local]).flatten().collect()
    }

    /// Returns how many records were dropped and evicted since the previous call.
    pub fn take_losses(&self) -> [(&'static str, u64); 2] {
        [("dropped", &self.dropped), ("evicted", &self.evicted)]
            .map(|(cause, count)| (cause, count.swap(0, Ordering::Relaxed)))
    }

    /// Stores the queued records and ends the requests of peers that are waiting for more.
    pub(crate) async fn close(self: &Arc<Self>) {
        self.flush().await;
        self.is_closed.send_replace(true);
    }

    /// Returns this node's records that match a peer's query.
    pub(crate) async fn serve_find(
        self: &Arc<Self>,
        query: CallQuery,
    ) -> Result<peer::FindArgumentsResponse, StoreError> {
        let calls = query.merge(self.find_local(query.clone()).await?);
        let records = calls
            .into_iter()
            .flat_map(|(call, edit)| [Some(call), edit])
            .flatten();
        let records = records
            .map(|record| haltgate_state_machine::row::bytes(&record).into())
            .collect();
        Ok(peer::FindArgumentsResponse { records })
    }

    /// Waits until this node has applied a log entry, and then carries out all erasures.
    pub(crate) async fn erase_through(self: &Arc<Self>, log_index: u64) -> Result<(), StoreError> {
        let applied = self.replica.reader.wait_applied(log_index);
        if timeout(APPLY_TIMEOUT, applied).await.is_err() {
            return Err(StoreError::Io {
                operation: "waiting for the log entry of an erasure".to_owned(),
                source: io::ErrorKind::TimedOut.into(),
            });
        }
        self.blocking(Self::erase).await
    }

    async fn find_local(self: &Arc<Self>, query: CallQuery) -> Result<Vec<RecordedCall>, StoreError> {
        self.blocking(move |recorder| {
            recorder.write_queue();
            recorder.store.find(&query, recorder.now())
        })
        .await
    }

    async fn find_remote(&self, other: &MemberStatus, query: &CallQuery) -> Option<Vec<RecordedCall>> {
        let request = peer::FindArgumentsRequest {
            sender: self.replica.peers.sender(other.raft_id),
            query: haltgate_state_machine::row::bytes(query).into(),
        };
        let mut client = self.replica.peers.client(&other.member, TrafficClass::Arguments);
        let response = timeout(FIND_TIMEOUT, client.find_arguments(request)).await;
        Some(decode(&response.ok()?.ok()?.get_ref().records))
    }

    async fn run_write_loop(self: Arc<Self>) {
        loop {
            self.queued.notified().await;
            sleep(BATCH_DELAY).await;
            self.flush().await;
        }
    }

    async fn flush(self: &Arc<Self>) {
        let recorder = self.clone();
        if let Err(error) = self.replica.reader.run(move || recorder.write_queue()).await {
            tracing::error!(%error, "could not record the arguments of calls");
        }
    }

    /// Redacts and stores the queued records. This blocks.
    fn write_queue(&self) {
        let _writing = self.writing.lock();
        let mut queue = std::mem::take(&mut *self.queue.lock()).into_iter();
        while queue.len() > 0 {
            let batch = queue.by_ref().take(RECORDS_PER_BATCH);
            let records = Vec::from_iter(batch.filter_map(|(record, _permit)| self.redacted(record)));
            let count = records.len();
            if let Err(error) = self.insert(records, None) {
                tracing::warn!(%error, count, "could not record the arguments of calls");
                add(&self.dropped, count);
            }
        }
    }

    /// Converts a queued record to its stored form. Returns `None` if its session no longer exists
    /// or its arguments are not a JSON object.
    fn redacted(&self, new: NewRecord) -> Option<RecordedCall> {
        // The node has checked the session's owner for this call, so the row is rarely missing.
        let Ok(Some(session)) = self.replica.reader.cached().get::<Session>(&new.session) else {
            add(&self.dropped, 1);
            return None;
        };
        let inputs = (new.redact)(
            &new.params,
            new.attributes,
            new.purpose.as_deref().unwrap_or_default(),
        )?;
        Some(RecordedCall {
            organization: session.organization,
            agent: session.agent,
            session: new.session,
            call_number: new.call_number,
            tool: new.tool,
            stage: new.stage,
            approval: new.approval,
            digest: new.digest,
            params_json: inputs.params_json,
            truncated: inputs.truncated,
            called_at: new.called_at,
            expires_at: new.called_at.plus(new.retention),
            attributes: inputs.attributes,
            purpose: inputs.purpose,
        })
    }

    fn insert(&self, records: Vec<RecordedCall>, cursor: Option<Cursor>) -> Result<(), StoreError> {
        let evicted = self
            .store
            .insert(records, cursor, |records| self.retain_current(records))?;
        add(&self.evicted, evicted);
        Ok(())
    }

    /// Removes the records that have expired or been erased.
    fn retain_current(&self, records: &mut Vec<RecordedCall>) -> Result<(), StoreError> {
        let now = self.now();
        records.retain(|record| now < record.expires_at);
        let retained = self.replica.reader.at(|view| {
            if view.cluster()?.is_some_and(|cluster| cluster.erasures.is_some()) {
                for record in std::mem::take(records) {
                    let caller = (&record.organization, &record.agent, &record.session);
                    if !Erasure::covers(view, caller, record.called_at)? {
                        records.push(record);
                    }
                }
            }
            Ok(())
        });
        retained?.map_err(corrupt)
    }

    /// Deletes erased and expired records periodically, and whenever there is a new erasure.
    async fn run_cleanup_loop(self: Arc<Self>) {
        let (mut attempted, mut next_expiry) = ((None, false), Instant::now());
        loop {
            sleep(ERASURE_POLL_INTERVAL).await;
            let cluster = self.replica.reader.row::<Cluster>(&()).ok().flatten();
            let erasures = cluster.and_then(|cluster| cluster.erasures);
            // After a start, records can expire only once a majority has reported its clock.
            let inputs = (erasures, self.clock.log_time().is_some());
            if inputs == attempted && Instant::now() < next_expiry {
                continue;
            }
            (attempted, next_expiry) = (inputs, Instant::now() + EXPIRY_INTERVAL);
            let cleanup = self.blocking(|recorder| {
                let erased = recorder.erase();
                add(&recorder.evicted, recorder.store.expire(recorder.now())?);
                erased
            });
            if let Err(error) = cleanup.await {
                tracing::error!(%error, "could not delete erased or expired arguments; retrying in a minute");
            }
        }
    }

    /// Carries out all erasures that this node has applied. This blocks.
    fn erase(&self) -> Result<(), StoreError> {
        let read = self.replica.reader.at(|view| {
            let count = view.cluster()?.and_then(|cluster| cluster.erasures);
            count.map(|count| Ok((Erasure::all(view)?, count))).transpose()
        });
        match read?.map_err(corrupt)? {
            Some((erasures, count)) => self.store.erase(&erasures, count),
            None => Ok(()),
        }
    }

    /// Returns the log time. The local clock is not used, because a wrong one would delete records.
    fn now(&self) -> Timestamp {
        let applied = || self.replica.progress().log_time;
        self.clock.log_time().unwrap_or_else(applied)
    }

    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        job: impl FnOnce(&Self) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let recorder = self.clone();
        let permit = Arc::clone(&self.blocking_jobs).acquire_owned().await;
        let run = move || {
            // The job keeps its permit until it ends, even if the request has been canceled.
            let _permit = permit;
            job(&recorder)
        };
        self.replica.reader.run(run).await?
    }
}

/// Decodes the records from a peer, and skips those that are malformed or too large.
fn decode(records: &[Bytes]) -> Vec<RecordedCall> {
    let decoded = records
        .iter()
        .filter_map(|bytes| minicbor::decode::<RecordedCall>(bytes).ok());
    decoded
        .filter(|record| record.params_json.len() <= RECORDED_BYTES_MAX)
        .collect()
}

fn add(counter: &AtomicU64, count: usize) {
    counter.fetch_add(u64::try_from(count).unwrap_or(u64::MAX), Ordering::Relaxed);
}

fn corrupt(fault: Fault) -> StoreError {
    StoreError::Corrupt(fault.to_string())
}
