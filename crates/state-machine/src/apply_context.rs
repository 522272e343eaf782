//! The context in which commands are applied.
//!
//! Command handlers change the state only through an [`ApplyContext`]. It reads and writes rows,
//! schedules timers, checks authorization, stores replies for retries, appends audit entries and
//! generates deterministic random values.

use std::fmt;

use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::{
    CredentialId, DenyReason, Digest, OrganizationId, RequestId, SessionId, Timestamp, hex,
};

use crate::command::{Batch, Command, Principal, Request};
use crate::event::Event;
use crate::owner::Owner;
use crate::row::idempotency::REGISTRATION_CHECK_INTERVAL;
use crate::row::refusal::{AccessError, ConflictError, Refusal};
use crate::row::reply::{CommitPosition, Reply};
use crate::row::{
    Chain, Cluster, Fault, IdempotencyRecord, Key, LeaderTerm, REQUEST_RETENTION, Read, Record, Requester,
    Row, Rows, Session, StoredReply, Table, Timer,
};
use crate::row_overlay::RowsMut;
use crate::scope::Scope;
use crate::work_limit::{AUDIT_ENTRY_STEPS, COMMAND_STEPS_MAX};

/// The position of a batch in the Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// The Raft term.
    pub term: u64,
    /// The log index.
    pub index: u64,
}

/// Read access to existing audit entries, which is needed to verify seals.
pub trait Entries {
    /// Returns the entries with sequence numbers in `from..=to`, in order.
    fn entries(&self, from: u64, to: u64) -> Result<Vec<Entry>, Fault>;
}

/// The slice must be sorted by sequence number.
impl Entries for &[Entry] {
    fn entries(&self, from: u64, to: u64) -> Result<Vec<Entry>, Fault> {
        let start = self.partition_point(|entry| entry.sequence < from);
        let in_range = self.iter().skip(start).take_while(|entry| entry.sequence <= to);
        Ok(in_range.cloned().collect())
    }
}

/// The inputs of `apply` other than the rows and the batch.
#[derive(Clone, Copy)]
pub struct ApplyInput<'c> {
    /// The position of the batch in the log.
    pub at: Position,
    /// The Raft IDs of the voters and learners at that position, in ascending order.
    pub members: &'c [u64],
    /// The audit entries of all earlier batches.
    pub entries: &'c dyn Entries,
}

impl From<Position> for ApplyInput<'_> {
    /// Creates an input without members or earlier audit entries.
    fn from(at: Position) -> Self {
        const NONE: &[Entry] = &[];
        Self {
            at,
            members: &[],
            entries: &NONE,
        }
    }
}

impl fmt::Debug for ApplyInput<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ApplyInput")
            .field("at", &self.at)
            .field("members", &self.members)
            .finish_non_exhaustive()
    }
}

/// The reason why a command handler returned no regular reply.
#[derive(Debug)]
pub(crate) enum ApplyError {
    /// The command is refused. Every replica refuses it in the same way.
    Refused(Refusal),
    /// The node cannot continue and must stop.
    Fault(Fault),
}

impl<E: Into<Refusal>> From<E> for ApplyError {
    fn from(refusal: E) -> Self {
        Self::Refused(refusal.into())
    }
}

impl From<Fault> for ApplyError {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

pub(crate) type ApplyResult<T = Reply> = Result<T, ApplyError>;

/// The state of one batch while it is applied.
///
/// INVARIANT: a handler finishes all checks before it saves anything, because there is no rollback.
/// A refused command changes nothing, except that it counts toward its organization's disk share
/// and that an authorization failure adds an audit entry. A refused call can also have withdrawn the
/// approval requests of a released pause.
pub(crate) struct ApplyContext<'t> {
    pub rows: &'t mut dyn RowsMut,
    /// Whether the cluster is initialized.
    pub initialized: bool,
    pub cluster: Cluster,
    pub chain: Chain,
    input: ApplyInput<'t>,
    /// The random seed of the current command.
    seed: Digest,
    /// The node that authenticated the caller of the current command.
    authenticated_by_node: Option<&'t String>,
    /// The API key or console token that the caller presented, if any.
    credential: Option<&'t CredentialId>,
    /// Whether that credential's last use is old enough to be updated.
    pub is_last_use_outdated: bool,
    /// The number of random values that the current command has generated.
    random_count: u32,
    /// The audit entries that this batch has appended so far.
    entries: Vec<Entry>,
    /// Audit entries for side effects of the current command. They are appended after its own
    /// entries.
    deferred_entries: Vec<Entry>,
    events: Vec<Event>,
    /// The count at which the current command runs out of steps. A restore has no limit.
    step_limit: usize,
}

impl<'t> ApplyContext<'t> {
    /// Starts a batch by loading the cluster and chain rows, which `close` saves again.
    pub fn open(rows: &'t mut dyn RowsMut, input: ApplyInput<'t>) -> Result<Self, Fault> {
        rows.steps().reset();
        let cluster = rows.cluster()?;
        let initialized = cluster.is_some();
        let cluster = cluster.unwrap_or_default();
        let chain = match rows.chain()? {
            Some(chain) => chain,
            None if initialized => return Err(Fault::Missing(Box::new(Key::Chain))),
            None => Chain::empty(&cluster.chain_id),
        };
        Ok(Self {
            rows,
            initialized,
            cluster,
            chain,
            input,
            seed: Digest::sha256(&[]),
            authenticated_by_node: None,
            credential: None,
            is_last_use_outdated: false,
            random_count: 0,
            entries: Vec::new(),
            deferred_entries: Vec::new(),
            events: Vec::new(),
            step_limit: usize::MAX,
        })
    }

    /// Prepares for the command with the index `ordinal` in the batch. This advances log time,
    /// records the start of a new leader's term, and derives the command's random seed.
    pub fn begin(&mut self, batch: &'t Batch, ordinal: u64) {
        // INVARIANT: log time never moves backwards, even if a new leader's clock is behind.
        self.cluster.now = self.cluster.now.max(batch.proposed);
        let term = self.input.at.term;
        if self.cluster.leader_term.is_none_or(|leader| leader.term != term) {
            let since = self.cluster.now;
            self.cluster.leader_term = Some(LeaderTerm { term, since });
        }
        self.seed = Digest::sha256_parts(&[&batch.seed, &ordinal.to_be_bytes()]);
        self.random_count = 0;
        // Most commands append one entry.
        if ordinal == 0 {
            self.entries.reserve(batch.commands.len());
        }
        let index = usize::try_from(ordinal).unwrap_or(usize::MAX);
        self.authenticated_by_node = batch.authenticated_by_node.get(index).and_then(Option::as_ref);
        let by = batch.commands.get(index).and_then(Command::by);
        self.credential = by.and_then(|by| by.credential.as_ref());
    }

    /// Finishes the current command by appending its deferred audit entries.
    pub fn end(&mut self) {
        for entry in std::mem::take(&mut self.deferred_entries) {
            self.record(entry);
        }
    }

    /// Finishes the batch. Saves the cluster and chain rows, updates the digest of state changes,
    /// and returns the new audit entries and events.
    pub fn close(mut self) -> (Vec<Entry>, Vec<Event>) {
        if self.initialized {
            self.rows.put(Key::Cluster, Row::Cluster(self.cluster));
            self.chain.add_changes(self.rows.finish_batch());
            self.rows.put(Key::Chain, Row::Chain(self.chain));
        }
        (self.entries, self.events)
    }

    /// Returns the current log time.
    pub fn now(&self) -> Timestamp {
        self.cluster.now
    }

    /// Returns the active state machine version.
    pub fn version(&self) -> u32 {
        self.cluster.version
    }

    /// Returns the Raft IDs of the voters and learners, in ascending order.
    pub fn members(&self) -> &[u64] {
        self.input.members
    }

    /// Gives the current command its [steps](crate::work_limit), starting now.
    pub fn limit_steps(&mut self) {
        self.step_limit = self.rows.steps().get().saturating_add(COMMAND_STEPS_MAX);
    }

    /// Returns whether the command must leave the rest of its work to a later one. A loop does at
    /// least one item before it asks, so that it always makes progress.
    pub fn is_out_of_steps(&self) -> bool {
        // Deferred entries are not counted until they are recorded.
        let deferred = self.deferred_entries.len().saturating_mul(AUDIT_ENTRY_STEPS);
        self.rows.steps().get().saturating_add(deferred) >= self.step_limit
    }

    // Rows and timers.

    /// Loads a row as of the current log time, or returns `None` if it does not exist.
    pub fn find<T: Table>(&self, id: &T::Id) -> Result<Option<Record<T>>, Fault> {
        let found = self.rows.get::<T>(id)?;
        Ok(found.map(|row| Record::new(id.clone(), row.at(&self.cluster))))
    }

    /// Loads a row that another row refers to. Its absence is a fault.
    pub fn require<T: Table>(&self, id: &T::Id) -> Result<Record<T>, Fault> {
        self.find(id)?.ok_or_else(|| Fault::Missing(Box::new(T::key(id))))
    }

    /// Loads a row, or returns its default value if it does not exist.
    pub fn find_or_default<T: Table + Default>(&self, id: &T::Id) -> Result<Record<T>, Fault> {
        Ok(Record::new(id.clone(), self.rows.get(id)?.unwrap_or_default()))
    }

    pub fn save<T: Table>(&mut self, record: Record<T>) {
        self.rows.put(T::key(&record.id), record.row.into_row());
    }

    /// Saves a row, or deletes it if it equals the default value.
    pub fn save_unless_empty<T: Table + Default + PartialEq>(&mut self, record: Record<T>) {
        if record.row == T::default() {
            self.remove::<T>(&record.id);
        } else {
            self.save(record);
        }
    }

    pub fn remove<T: Table>(&mut self, id: &T::Id) {
        self.rows.delete(T::key(id));
    }

    /// Writes a key without a value, such as an index entry or a timer.
    pub fn put_key(&mut self, key: Key) {
        self.rows.put(key, Row::Empty);
    }

    pub fn delete_key(&mut self, key: Key) {
        self.rows.delete(key);
    }

    pub fn scan(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<(Key, Row)>, Fault> {
        Rows::scan(&*self.rows, from, until, limit)
    }

    pub fn schedule(&mut self, at: Timestamp, timer: Timer) {
        self.put_key(Key::Timer(at, timer));
    }

    pub fn cancel(&mut self, at: Timestamp, timer: Timer) {
        self.delete_key(Key::Timer(at, timer));
    }

    // Authorization.

    /// Loads a session. A session whose retention period is over is reported as not found, even if
    /// its rows have not been removed yet.
    pub fn session(&self, id: &SessionId) -> ApplyResult<Record<Session>> {
        let session = self.find::<Session>(id)?;
        let session = session.filter(|session| !session.is_past_retention(self.now()));
        Ok(session.ok_or(Refusal::SessionNotFound)?)
    }

    /// Loads a session, and checks that the caller may make requests for it.
    pub fn session_for_agent(&mut self, by: &Principal, id: &SessionId) -> ApplyResult<Record<Session>> {
        self.session_where(by, id, |session| session.is_usable_by(id, by))
    }

    /// Loads a session, and checks that the caller may access its organization.
    pub fn accessible_session(&mut self, by: &Principal, id: &SessionId) -> ApplyResult<Record<Session>> {
        self.session_where(by, id, |session| by.may_access(&session.organization))
    }

    /// Loads a session, and checks access to it with the given predicate.
    pub fn session_where(
        &mut self,
        by: &Principal,
        id: &SessionId,
        is_authorized: impl FnOnce(&Session) -> bool,
    ) -> ApplyResult<Record<Session>> {
        let session = self.session(id)?;
        if is_authorized(&session) {
            return Ok(session);
        }
        let error = AccessError::Scope(Scope::Session(id.clone()));
        Err(self.deny_as_not_found(by, &session.organization, error, Refusal::SessionNotFound))
    }

    /// Checks that the caller may access a scope. Returns the ID of the scope's organization for
    /// use in an audit entry, which is an empty string for the global scope.
    pub fn check_scope_access(&mut self, by: &Principal, scope: &Scope) -> ApplyResult<String> {
        let organization = match scope {
            Scope::Session(id) => Some(self.accessible_session(by, id)?.row.organization),
            scope => scope.organization().cloned(),
        };
        self.check_access(by, organization.as_ref(), || AccessError::Scope(scope.clone()))?;
        Ok(organization.map_or(String::new(), |id| id.to_string()))
    }

    /// Checks that the caller may access an organization. `None` denotes a cluster-wide
    /// resource, which requires a cluster-wide role.
    pub fn check_access(
        &mut self,
        by: &Principal,
        organization: Option<&OrganizationId>,
        error: impl FnOnce() -> AccessError,
    ) -> ApplyResult<()> {
        let is_allowed = match organization {
            None => by.organization.is_none(),
            Some(organization) => by.may_access(organization),
        };
        if is_allowed {
            return Ok(());
        }
        Err(self.permission_denied(by, error()))
    }

    /// Checks that a caller who may access the organization of `object` may also change it.
    pub fn check_owner(
        &mut self,
        by: &Principal,
        owner: Owner,
        object: impl fmt::Display,
    ) -> ApplyResult<()> {
        match owner.permits(by) {
            true => Ok(()),
            false => Err(self.permission_denied(by, AccessError::OwnedByCluster(object.to_string()))),
        }
    }

    /// Denies access to a resource of the organization `owner` and audits the attempt. A caller
    /// from another organization gets `not_found`, so that it cannot learn whether the resource
    /// exists.
    pub fn deny_as_not_found(
        &mut self,
        by: &Principal,
        owner: &OrganizationId,
        error: AccessError,
        not_found: Refusal,
    ) -> ApplyError {
        let denied = self.permission_denied(by, error);
        if !by.may_access(owner) {
            return not_found.into();
        }
        denied
    }

    /// Records an authorization failure in the audit log and returns the refusal. No rows of the
    /// target are changed.
    pub fn permission_denied(&mut self, by: &Principal, error: AccessError) -> ApplyError {
        self.record_denials(by, error, 0, 0)
    }

    /// Works like [`Self::permission_denied`], for an entry that also stands for further failures.
    /// See [`Detail::AccessDenied`].
    pub fn record_denials(
        &mut self,
        by: &Principal,
        error: AccessError,
        repeats: u64,
        others: u64,
    ) -> ApplyError {
        let mut entry = self.entry(Kind::AccessDenied);
        entry.operator_id.clone_from(&by.name);
        entry.detail = Detail::AccessDenied {
            message: error.to_string(),
            repeats,
            others,
        };
        entry.deny_reason = DenyReason::AuthFailed;
        // File the entry under the caller's organization, so that its auditors see the attempt.
        if let Some(organization) = &by.organization {
            organization.as_str().clone_into(&mut entry.organization_id);
        }
        self.record(entry);
        Refusal::PermissionDenied(error).into()
    }

    // Idempotency.

    /// Executes a request at most once. A retry gets the stored reply, or a conflict if its payload
    /// differs. A command without a request ID is always executed.
    ///
    /// The reply to a call or to its cost report is stored until that call is deleted. All other
    /// replies are stored for at most one day.
    pub fn idempotent<'r>(
        &mut self,
        requester: Requester,
        request: impl Into<Option<&'r Request>>,
        execute: impl FnOnce(&mut Self) -> ApplyResult,
    ) -> ApplyResult {
        let Some(request) = request.into() else {
            return execute(self);
        };
        let id = (requester, request.id.clone());
        if let Some(recorded) = self.find::<IdempotencyRecord>(&id)? {
            let StoredReply::Reply(reply) = recorded.row.reply_for(request)? else {
                return Err(request_id_reused(request).into());
            };
            return Ok(reply.into_replayed());
        }
        let before = self.chain.head.sequence;
        let reply = execute(self)?;
        // A command without an audit entry changed nothing, so a retry can simply run it again.
        if self.chain.head.sequence != before {
            self.store_reply(id, request, StoredReply::Reply(Box::new(reply.clone())));
        }
        Ok(reply)
    }

    /// Stores the reply to a request, so that a retry can receive it.
    pub fn store_reply(&mut self, id: (Requester, RequestId), request: &Request, reply: StoredReply) {
        if let (requester @ Requester::Identity(_), request_id) = &id {
            let delay = reply
                .registration()
                .map_or(REQUEST_RETENTION, |_| REGISTRATION_CHECK_INTERVAL);
            let until = self.now().plus(delay);
            self.schedule(until, Timer::RequestExpiry(requester.clone(), request_id.clone()));
        }
        let payload = request.payload;
        self.save(Record::new(id, IdempotencyRecord { payload, reply }));
    }

    /// Deletes a stored reply whose timer has fired. That of a registration is checked again later
    /// if its session still exists and its retention period is not over.
    pub fn expire_reply(&mut self, id: (Requester, RequestId)) -> Result<(), Fault> {
        let stored = self.rows.get::<IdempotencyRecord>(&id)?;
        if let Some(registered) = stored.as_ref().and_then(|stored| stored.reply.registration())
            && let end = registered.position.time.plus(REQUEST_RETENTION)
            && self.now() < end
            && self.rows.get::<Session>(&registered.session)?.is_some()
        {
            let next_check = self.now().plus(REGISTRATION_CHECK_INTERVAL).min(end);
            self.schedule(next_check, Timer::RequestExpiry(id.0, id.1));
        } else {
            self.remove::<IdempotencyRecord>(&id);
        }
        Ok(())
    }

    // Audit entries and events.

    /// Returns a blank audit entry at the current log time.
    pub fn entry(&self, kind: Kind) -> Entry {
        Entry::blank(kind, self.now())
    }

    /// Returns an audit entry for an admin command, with its caller, request ID and reason.
    pub fn admin_entry(&self, kind: Kind, by: &Principal, request: &Request, reason: &str) -> Entry {
        Entry {
            operator_id: by.name.clone(),
            request_id: request.id.as_str().to_owned(),
            reason: reason.to_owned(),
            ..self.entry(kind)
        }
    }

    /// Returns an audit entry for a session, with its organization and agent.
    pub fn session_entry(&self, kind: Kind, session: &Record<Session>) -> Entry {
        Entry {
            session_id: session.id.as_str().to_owned(),
            agent_id: session.agent.as_str().to_owned(),
            organization_id: session.organization.as_str().to_owned(),
            attribution: session.attribution.as_ref().map(ToString::to_string),
            ..self.entry(kind)
        }
    }

    /// Appends an entry to the audit chain and returns its sequence number. The entry is first
    /// completed with the log position and with how the caller was authenticated.
    pub fn record(&mut self, mut entry: Entry) -> u64 {
        self.rows.steps().add(
            AUDIT_ENTRY_STEPS
                + entry.attribution.as_ref().map_or(0, String::len)
                + entry.tool_name.len()
                + entry.facts.as_ref().map_or(0, |facts| facts.len()),
        );
        entry.log_term = self.input.at.term;
        entry.log_index = self.input.at.index;
        entry.authenticated_by_node = self.authenticated_by_node.cloned().unwrap_or_default();
        if let Some(credential) = self.credential {
            credential.as_str().clone_into(&mut entry.credential_id);
        }
        self.chain.head.append(&mut entry);
        // The frontier is the right edge of the Merkle tree over all entries.
        self.chain.frontier.push(&self.chain.head.hash);
        self.entries.push(entry);
        self.chain.head.sequence
    }

    /// Defers an entry until the current command has finished, so that a cause precedes its effect
    /// in the audit log.
    pub fn record_after(&mut self, entry: Entry) {
        self.deferred_entries.push(entry);
    }

    /// Returns the audit entries in `from..=to`, including those of this batch.
    pub fn entries(&self, from: u64, to: u64) -> Result<Vec<Entry>, Fault> {
        let mut found = self.input.entries.entries(from, to)?;
        found.extend(self.entries.as_slice().entries(from, to)?);
        Ok(found)
    }

    /// Returns the audit entries that this batch has appended so far.
    pub fn batch_entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Returns the sequence number of the next audit entry.
    pub fn next_sequence(&self) -> u64 {
        self.chain.head.sequence.saturating_add(1)
    }

    pub fn emit(&mut self, event: Event) {
        self.events.push(event);
    }

    /// Returns the commit position for a reply. `sequence` is 0 if the command has no audit entry.
    pub fn position(&self, sequence: u64) -> CommitPosition {
        CommitPosition {
            log_index: self.input.at.index,
            sequence,
            halt_epoch: self.cluster.halt_epoch,
            time: self.now(),
        }
    }

    // Random values. They are derived from the leader's seed, the command's index and a counter, so
    // every replica generates the same ones.

    pub fn random(&mut self) -> [u8; 32] {
        self.random_count = self.random_count.saturating_add(1);
        *Digest::sha256_parts(&[self.seed.as_bytes(), &self.random_count.to_be_bytes()]).as_bytes()
    }

    /// Generates an ID that consists of the prefix and 16 random bytes in hexadecimal.
    pub fn generate_id(&mut self, prefix: &str) -> String {
        let random = self.random();
        prefix.to_owned() + &hex(random.first_chunk::<16>().unwrap_or(&[0; 16]))
    }
}

impl IdempotencyRecord {
    /// Returns the stored reply, or a conflict if the request's payload differs from the original.
    pub(crate) fn reply_for(self, request: &Request) -> Result<StoredReply, Refusal> {
        if self.payload == request.payload {
            Ok(self.reply)
        } else {
            Err(request_id_reused(request))
        }
    }
}

pub(crate) fn request_id_reused(request: &Request) -> Refusal {
    ConflictError::RequestIdReused(request.id.clone()).into()
}
