//! What a command may do: read and save rows, arm due work, record, remember its answer for a retry.

use std::fmt;

use audit::{Entry, Kind, Linked, link};
use decision::{CredentialId, DenyReason, Digest, OrganizationId, RequestId, SessionId, Timestamp, hex};

use crate::command::{Batch, Command, Principal, Request};
use crate::event::Event;
use crate::overlay::RowsMut;
use crate::row::reply::{CommitPosition, Refusal, Reply};
use crate::row::{
    Answer, Chain, Cluster, Fault, IdempotencyRecord, Key, LeaderTerm, REQUEST_KEPT, Read, Record, Requester,
    Row, Rows, Session, Table, Timer,
};
use crate::signed_command;

/// Where a batch stands in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    pub term: u64,
    pub index: u64,
}

/// Audit entries that were made before.
pub trait Entries {
    /// Those from one sequence up to another, both included, in order.
    fn entries(&self, from: u64, to: u64) -> Result<Vec<Entry>, Fault>;
}

/// In the order of their sequences.
impl Entries for [Entry] {
    fn entries(&self, from: u64, to: u64) -> Result<Vec<Entry>, Fault> {
        let start = self.partition_point(|entry| entry.sequence < from);
        let within = self.iter().skip(start).take_while(|entry| entry.sequence <= to);
        Ok(within.cloned().collect())
    }
}

/// What a batch is applied with, besides the rows.
#[derive(Clone, Copy)]
pub struct ApplyInput<'c> {
    pub at: Position,
    /// The Raft ids of the voters and learners there, in ascending order.
    pub members: &'c [u64],
    /// The entries of all batches before.
    pub entries: &'c dyn Entries,
}

impl From<Position> for ApplyInput<'_> {
    /// Where nobody is a member, and no entry can be read.
    fn from(at: Position) -> Self {
        const NONE: &[Entry] = &[];
        Self {
            at,
            members: &[],
            entries: &NONE,
        }
    }
}

impl Entries for &[Entry] {
    fn entries(&self, from: u64, to: u64) -> Result<Vec<Entry>, Fault> {
        (**self).entries(from, to)
    }
}

impl fmt::Debug for ApplyInput<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context")
            .field("at", &self.at)
            .field("members", &self.members)
            .finish_non_exhaustive()
    }
}

/// Why a command came to no answer of its own.
#[derive(Debug)]
pub(crate) enum ApplyError {
    /// It is not carried out, and every replica says so.
    Refused(Refusal),
    /// The node ends.
    Fault(Fault),
}

impl From<Refusal> for ApplyError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<Fault> for ApplyError {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

pub(crate) type ApplyResult<T = Reply> = Result<T, ApplyError>;

/// The commands of one batch at work on the rows, one after the other.
///
/// INVARIANT: a command saves nothing before its last refusal; entries of refusals apart, a refused one leaves no
/// trace.
pub(crate) struct ApplyContext<'t> {
    pub rows: &'t mut dyn RowsMut,
    /// The cluster was initialised.
    pub begun: bool,
    pub cluster: Cluster,
    pub chain: Chain,
    context: ApplyInput<'t>,
    /// Of the command that is carried out.
    seed: Digest,
    authenticated_by_node: Option<&'t String>,
    credential: Option<&'t CredentialId>,
    /// That a person signed it.
    pub proof: Option<String>,
    clock: Option<Timestamp>,
    minted: u32,
    entries: Vec<Entry>,
    /// Entries of what the command brought about; they follow its own.
    consequences: Vec<Entry>,
    events: Vec<Event>,
}

impl<'t> ApplyContext<'t> {
    pub fn open(rows: &'t mut dyn RowsMut, context: ApplyInput<'t>) -> Result<Self, Fault> {
        let found = rows.cluster()?;
        let begun = found.is_some();
        let cluster = found.unwrap_or_default();
        let chain = match rows.chain()? {
            Some(chain) => chain,
            None if begun => return Err(Fault::Missing(Key::Chain)),
            None => Chain::empty(&cluster.chain_id),
        };
        Ok(Self {
            rows,
            begun,
            cluster,
            chain,
            context,
            seed: Digest::sha256(&[]),
            authenticated_by_node: None,
            credential: None,
            proof: None,
            clock: None,
            minted: 0,
            entries: Vec::new(),
            consequences: Vec::new(),
            events: Vec::new(),
        })
    }

    /// Begins the next command of the batch.
    pub fn begin(&mut self, batch: &'t Batch, ordinal: u64) {
        // INVARIANT: log time never runs backwards, whatever the proposers' clocks do.
        self.cluster.now = self.cluster.now.max(batch.proposed);
        let term = self.context.at.term;
        if self.cluster.led.is_none_or(|led| led.term != term) {
            let since = self.cluster.now;
            self.cluster.led = Some(LeaderTerm { term, since });
        }
        self.seed = Digest::sha256(&[batch.seed.as_slice(), &ordinal.to_be_bytes()].concat());
        self.minted = 0;
        (self.proof, self.clock) = (None, batch.clock);
        let place = usize::try_from(ordinal).unwrap_or(usize::MAX);
        self.authenticated_by_node = batch.authenticated_by_node.get(place).and_then(Option::as_ref);
        let by = batch.commands.get(place).and_then(Command::by);
        self.credential = by.and_then(|by| by.credential.as_ref());
    }

    /// Ends a command.
    pub fn end(&mut self) {
        for entry in std::mem::take(&mut self.consequences) {
            self.record(entry);
        }
    }

    /// Saves what all commands share, once, with the digest of all changes; gives the entries and events they made.
    pub fn close(mut self) -> (Vec<Entry>, Vec<Event>) {
        if self.begun {
            self.rows.put(Key::Cluster, Row::Cluster(self.cluster));
            let mut changes = Vec::new();
            self.rows.append_changes(&mut changes);
            self.chain.state_moved(&changes);
            self.rows.put(Key::Chain, Row::Chain(self.chain));
        }
        (self.entries, self.events)
    }

    /// Log time at this command.
    pub fn now(&self) -> Timestamp {
        self.cluster.now
    }

    /// The same, but while that is ahead of the voters' clocks: then what they say.
    pub fn clock(&self) -> Timestamp {
        self.clock.map_or(self.now(), |clock| clock.min(self.now()))
    }

    /// The version of the rules that is active.
    pub fn version(&self) -> u32 {
        self.cluster.version
    }

    /// The Raft ids of the voters and learners, in ascending order.
    pub fn members(&self) -> &[u64] {
        self.context.members
    }

    // Rows.

    pub fn find<T: Table>(&self, id: &T::Id) -> Result<Option<Record<T>>, Fault> {
        let found = self.rows.get::<T>(id)?;
        Ok(found.map(|row| Record::new(id.clone(), row.at(&self.cluster))))
    }

    /// A row that another row says is there.
    pub fn require<T: Table>(&self, id: &T::Id) -> Result<Record<T>, Fault> {
        self.find(id)?.ok_or_else(|| Fault::Missing(T::key(id)))
    }

    /// A row, or what it is where nothing was written yet.
    pub fn find_or_default<T: Table + Default>(&self, id: &T::Id) -> Result<Record<T>, Fault> {
        Ok(Record::new(id.clone(), self.rows.get(id)?.unwrap_or_default()))
    }

    pub fn save<T: Table>(&mut self, record: Record<T>) {
        self.rows.put(T::key(&record.id), record.row.into_row());
    }

    /// Saves a row, or removes it where it says nothing.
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

    /// Writes a key that says it all.
    pub fn mark(&mut self, key: Key) {
        self.rows.put(key, Row::Mark);
    }

    pub fn unmark(&mut self, key: Key) {
        self.rows.delete(key);
    }

    pub fn scan(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<(Key, Row)>, Fault> {
        Rows::scan(&*self.rows, from, until, limit)
    }

    pub fn schedule(&mut self, at: Timestamp, work: Timer) {
        self.mark(Key::Due(at, work));
    }

    pub fn disarm(&mut self, at: Timestamp, work: Timer) {
        self.unmark(Key::Due(at, work));
    }

    // Reach.

    /// A session as it may still be named: some time after its end it is gone, however far its removal is.
    pub fn session(&self, id: &SessionId) -> ApplyResult<Record<Session>> {
        let there = |session: &Record<Session>| {
            let ended = session.ended_at;
            ended.is_none_or(|ended| self.now() < ended.plus(session.kept()))
        };
        Ok(self.find(id)?.filter(there).ok_or(Refusal::SessionNotFound)?)
    }

    /// The same, for whoever speaks for its agent.
    pub fn session_of_agent(&mut self, by: &Principal, id: &SessionId) -> ApplyResult<Record<Session>> {
        self.session_where(by, id, |it| by.speaks_for(&it.organization, &it.agent))
    }

    /// The same, for whoever's reach includes its organization.
    pub fn session_in_reach(&mut self, by: &Principal, id: &SessionId) -> ApplyResult<Record<Session>> {
        self.session_where(by, id, |it| by.reaches(&it.organization))
    }

    /// The same, where it is theirs.
    pub fn session_where(
        &mut self,
        by: &Principal,
        id: &SessionId,
        is_theirs: impl FnOnce(&Session) -> bool,
    ) -> ApplyResult<Record<Session>> {
        let session = self.session(id)?;
        if is_theirs(&session) {
            return Ok(session);
        }
        let what = format!("session/{id}");
        Err(self.deny_as_not_found(by, &session.organization, what, Refusal::SessionNotFound))
    }

    /// Without an organization, what is meant is the whole cluster's.
    pub fn reaches(
        &mut self,
        by: &Principal,
        organization: Option<&OrganizationId>,
        what: impl FnOnce() -> String,
    ) -> ApplyResult<()> {
        let within = match organization {
            None => by.organization.is_none(),
            Some(organization) => by.reaches(organization),
        };
        if within {
            return Ok(());
        }
        Err(self.permission_denied(by, what()))
    }

    /// Refuses what is another's. Of another organization nobody learns what it has: the answer is that of what is
    /// absent, and the record says what was asked for.
    pub fn deny_as_not_found(
        &mut self,
        by: &Principal,
        of: &OrganizationId,
        what: String,
        absent: Refusal,
    ) -> ApplyError {
        let stop = self.permission_denied(by, what);
        if !by.reaches(of) {
            return absent.into();
        }
        stop
    }

    /// Records a refusal of an identity: the victim's rows stay as they are.
    pub fn permission_denied(&mut self, by: &Principal, what: String) -> ApplyError {
        let mut entry = self.entry(Kind::AccessDenied);
        entry.operator_id.clone_from(&by.name);
        entry.detail.clone_from(&what);
        entry.deny_reason = DenyReason::AuthFailed;
        // Its own auditor sees what an identity tried.
        if let Some(own) = &by.organization {
            own.as_str().clone_into(&mut entry.organization_id);
        }
        self.record(entry);
        Refusal::PermissionDenied(what).into()
    }

    // Retries.

    /// Carries a request out once: one that comes again gets its answer again, or the conflict with what came first.
    /// An identity's answers are kept for a day, a session's as long as the call they are about.
    pub fn idempotent<'r>(
        &mut self,
        by: Requester,
        request: impl Into<Option<&'r Request>>,
        act: impl FnOnce(&mut Self) -> ApplyResult,
    ) -> ApplyResult {
        let Some(request) = request.into() else {
            return act(self);
        };
        let id = (by, request.id.clone());
        if let Some(recorded) = self.find::<IdempotencyRecord>(&id)? {
            let Answer::Reply(earlier) = recorded.row.answer_to(request)? else {
                return Err(used_for_another(request).into());
            };
            return Ok(earlier.again());
        }
        let before = self.chain.head.sequence;
        let reply = act(self)?;
        // What made no entry changed nothing: it needs no memory to come to the same answer.
        if self.chain.head.sequence == before {
            return Ok(reply);
        }
        self.remember(id, request, Answer::Reply(Box::new(reply.clone())));
        Ok(reply)
    }

    pub fn remember(&mut self, id: (Requester, RequestId), request: &Request, answer: Answer) {
        if let (by @ Requester::Identity(_), id) = &id {
            let until = self.now().plus(REQUEST_KEPT);
            self.schedule(until, Timer::RequestExpiry(by.clone(), id.clone()));
        }
        let payload = request.payload;
        self.save(Record::new(id, IdempotencyRecord { payload, answer }));
    }

    // The audit chain, and what is told.

    /// An entry to be filled in and recorded.
    pub fn entry(&self, kind: Kind) -> Entry {
        Entry::blank(kind, self.now())
    }

    /// The same about somebody's order: who gave it, why, and by which request.
    pub fn order(&self, kind: Kind, by: &Principal, request: &Request, reason: &str) -> Entry {
        Entry {
            operator_id: by.name.clone(),
            request_id: request.id.as_str().to_owned(),
            reason: reason.to_owned(),
            ..self.entry(kind)
        }
    }

    /// The same about a session, its owner filled in.
    pub fn entry_of(&self, kind: Kind, session: &Record<Session>) -> Entry {
        Entry {
            session_id: session.id.as_str().to_owned(),
            agent_id: session.agent.as_str().to_owned(),
            organization_id: session.organization.as_str().to_owned(),
            ..self.entry(kind)
        }
    }

    /// Links an entry to the chain; gives its sequence.
    pub fn record(&mut self, mut entry: Entry) -> u64 {
        entry.log_term = self.context.at.term;
        entry.log_index = self.context.at.index;
        self.authenticated_by_node
            .map_or(&String::new(), |name| name)
            .clone_into(&mut entry.authenticated_by_node);
        if let Some(credential) = self.credential {
            credential.as_str().clone_into(&mut entry.credential_id);
        }
        if self.proof.is_some() && signed_command::told(&entry).is_some() {
            entry.signed_command.clone_from(&self.proof);
        }
        let Linked { entry, head } = link(&self.chain.head, entry);
        self.chain.frontier.push(&head.hash);
        self.chain.head = head;
        self.entries.push(entry);
        self.chain.head.sequence
    }

    /// Records an entry behind those that the command has still to make: a cause stands before its effect.
    pub fn record_after(&mut self, entry: Entry) {
        self.consequences.push(entry);
    }

    /// Entries that stand, those of this batch included.
    pub fn entries(&self, from: u64, to: u64) -> Result<Vec<Entry>, Fault> {
        let mut found = self.context.entries.entries(from, to)?;
        found.extend(self.entries.as_slice().entries(from, to)?);
        Ok(found)
    }

    /// The sequence that the next recorded entry gets.
    pub fn next_sequence(&self) -> u64 {
        self.chain.head.sequence.saturating_add(1)
    }

    pub fn emit(&mut self, event: Event) {
        self.events.push(event);
    }

    /// Where an answer is made; with sequence 0 where the command makes no entry.
    pub fn place(&self, sequence: u64) -> CommitPosition {
        CommitPosition {
            log_index: self.context.at.index,
            sequence,
            halt_epoch: self.cluster.halt_epoch,
            time: self.now(),
        }
    }

    // Chance, alike on every replica: from the leader's seed, the command's place, a counter.

    pub fn random(&mut self) -> [u8; 32] {
        self.minted = self.minted.saturating_add(1);
        let source = [self.seed.as_bytes().as_slice(), &self.minted.to_be_bytes()].concat();
        *Digest::sha256(&source).as_bytes()
    }

    /// A new id: the prefix, and 16 bytes in hexadecimal.
    pub fn mint(&mut self, prefix: &str) -> String {
        let random = self.random();
        prefix.to_owned() + &hex(random.first_chunk::<16>().unwrap_or(&[0; 16]))
    }
}

impl IdempotencyRecord {
    /// The answer, where the request is the one it was given to.
    pub(crate) fn answer_to(self, request: &Request) -> Result<Answer, Refusal> {
        if self.payload == request.payload {
            Ok(self.answer)
        } else {
            Err(used_for_another(request))
        }
    }
}

pub(crate) fn used_for_another(request: &Request) -> Refusal {
    Refusal::Conflict(format!("request_id {} was used with another payload", request.id))
}
