//! Adds entries to the index.

use std::collections::hash_map::Entry as MapEntry;

use foldhash::HashMap;
use haltgate_audit::facts::{Map as _, Usage};
use haltgate_audit::{ChainHead, Detail, Entry, Kind};
use haltgate_decision::Verdict;
use haltgate_protocol::agent::nanoseconds;
use haltgate_protocol::proto::haltgate::audit::v1::AuditSession;
use rusqlite::{Connection, params};

use crate::database::{Call, Database, SELECT_CALL, SELECT_SESSION, Session};
use crate::postings::{BLOCK_ENTRIES, Field, Term, encode_offset, entry_terms, observed_values};
use crate::{IndexError, Log};

/// The maximum number of entries in one transaction. Each transaction rewrites the pages of all
/// active sessions, so larger ones save CPU time and disk writes. These entries need about 12 MiB of
/// memory, and a search waits about 100 ms for them to be written.
const BATCH_ENTRIES: u64 = 4 * BLOCK_ENTRIES;
/// The number of entries that are read at once. It is small because an entry can contain a guard.
const READ_ENTRIES: u64 = 64;

const APPEND_POSTINGS: &str = "
    INSERT INTO postings VALUES (?1, ?2, ?3, ?4)
    ON CONFLICT DO UPDATE SET offsets = CAST(offsets || excluded.offsets AS BLOB)";
const SAVE_SESSION: &str = "
    INSERT INTO sessions VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12, ?13)
    ON CONFLICT DO UPDATE SET
        last_sequence = ?2, last_time = ?8, ended = ?9, allowed = ?10, denied = ?11, cost = ?12";
const SAVE_CALL: &str = "REPLACE INTO calls VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10)";
const SAVE_APPROVAL: &str = "REPLACE INTO approvals VALUES (?1, ?2, ?3, ?4)";

/// The sessions of a batch, by ID and organization.
type Sessions<'e> = HashMap<(&'e str, &'e str), Session>;

/// Consecutive entries that are indexed together.
pub struct Batch {
    entries: Vec<Entry>,
    /// The last of the entries.
    head: ChainHead,
}

impl Batch {
    /// Reads entries from the start of `from..=newest`. Returns `None` if there are none.
    pub fn read(log: &impl Log, from: u64, newest: u64) -> Result<Option<Self>, IndexError> {
        let end = (from / BLOCK_ENTRIES * BLOCK_ENTRIES + BATCH_ENTRIES).min(newest + 1);
        let mut entries = Vec::with_capacity(usize::try_from(end.saturating_sub(from)).unwrap_or(0));
        let (mut head, mut next) = (None, from);
        while next < end {
            let max = usize::try_from(READ_ENTRIES.min(end - next)).unwrap_or(1);
            let read = match log.entries(next, max) {
                // The next batch reports the error, so that these entries are indexed first.
                Err(_) if head.is_some() => break,
                read => read?,
            };
            let Some(last) = read.last() else { break };
            (next, head) = (last.sequence + 1, Some(ChainHead::at(last)));
            for mut entry in read {
                // Guards are large, and the index does not use them.
                if entry.guard_body().is_some() {
                    entry.facts = None;
                }
                entries.push(entry);
            }
        }
        Ok(head.map(|head| Self { entries, head }))
    }

    /// Adds the entries to the database in one transaction.
    pub fn write(&self, database: &mut Database) -> Result<(), IndexError> {
        let transaction = database.connection.transaction()?;
        let sessions = self.update_sessions(&transaction)?;
        for block in self.entries.chunk_by(|a, b| block_of(a) == block_of(b)) {
            append_postings(&transaction, block, &sessions)?;
        }
        save_sessions(&transaction, sessions)?;
        transaction.execute(
            "UPDATE head SET chain_id = ?1, sequence = ?2, hash = ?3",
            params![
                self.head.chain_id,
                self.head.sequence.cast_signed(),
                self.head.hash
            ],
        )?;
        transaction.commit()?;
        database.head = self.head.clone();
        Ok(())
    }

    /// Writes the calls and approvals of the batch, and returns its updated sessions.
    fn update_sessions(&self, connection: &Connection) -> Result<Sessions<'_>, IndexError> {
        let mut select_session = connection.prepare(SELECT_SESSION)?;
        let mut select_call = connection.prepare(SELECT_CALL)?;
        let mut save_call = connection.prepare(SAVE_CALL)?;
        let mut save_approval = connection.prepare(SAVE_APPROVAL)?;
        let mut sessions = Sessions::default();
        for entry in self.entries.iter().filter(|entry| !entry.session_id.is_empty()) {
            let session = match sessions.entry(session_key(entry)) {
                MapEntry::Occupied(known) => known.into_mut(),
                MapEntry::Vacant(unknown) => {
                    let stored = Session::load(&mut select_session, entry)?;
                    // An entry without an agent can name a session that never existed.
                    if stored.is_none() && entry.agent_id.is_empty() {
                        continue;
                    }
                    unknown.insert(stored.unwrap_or_else(|| new_session(entry)))
                }
            };
            update_session(session, entry);
            let key = session.first_sequence;
            match entry.kind {
                Kind::Settlement | Kind::HoldExpired => {
                    let earlier =
                        Call::load(&mut select_call, session, entry.call_number)?.unwrap_or_default();
                    let other_calls = session.summary.cost_nanos.saturating_sub(earlier.cost);
                    let call = add_report(earlier, entry);
                    session.summary.cost_nanos = other_calls.saturating_add(call.cost);
                    save_call.execute(params![
                        key,
                        entry.call_number.cast_signed(),
                        call.cost,
                        call.input_tokens.cast_signed(),
                        call.output_tokens.cast_signed(),
                        call.duration_ms.cast_signed(),
                        call.success,
                        call.model,
                        call.finished_at,
                        entry.sequence.cast_signed(),
                    ])?;
                }
                Kind::ApprovalDecided => {
                    save_approval.execute(params![
                        key,
                        entry.approval_id,
                        entry.operator_id,
                        entry.reason
                    ])?;
                }
                _ => {}
            }
        }
        Ok(sessions)
    }
}

/// Adds entries, which must belong to one block, to the posting lists of their terms.
fn append_postings(
    connection: &Connection,
    entries: &[Entry],
    sessions: &Sessions<'_>,
) -> Result<(), IndexError> {
    let observed = Vec::from_iter(entries.iter().map(observed_values));
    let mut lists: HashMap<Term<'_>, Vec<u8>> = HashMap::default();
    for (entry, observed) in entries.iter().zip(&observed) {
        let observed = observed.iter().map(|value| (Field::OBSERVED, value.as_str()));
        let name = sessions
            .get(&session_key(entry))
            .map(|session| session.summary.name.as_str());
        let name = name
            .filter(|name| !name.is_empty())
            .map(|name| (Field::SESSION_NAME, name));
        for term in entry_terms(entry).chain(name).chain(observed) {
            lists
                .entry(term)
                .or_default()
                .extend(encode_offset(entry.sequence));
        }
    }
    // Writing in key order keeps the lists of one field on adjacent pages.
    let mut lists = Vec::from_iter(lists);
    lists.sort_unstable_by_key(|(term, _)| *term);
    let block = entries.first().map_or(0, block_of).cast_signed();
    let mut append = connection.prepare(APPEND_POSTINGS)?;
    for ((field, value), offsets) in lists {
        append.execute(params![block, field.0, value, offsets])?;
    }
    Ok(())
}

fn block_of(entry: &Entry) -> u64 {
    entry.sequence / BLOCK_ENTRIES
}

fn session_key(entry: &Entry) -> (&str, &str) {
    (&entry.session_id, &entry.organization_id)
}

/// Returns the session whose first entry is `entry`. Only a registration contains the name.
fn new_session(entry: &Entry) -> Session {
    let name = match &entry.detail {
        Detail::SessionOpened { session_key, .. } => session_key.clone(),
        _ => String::new(),
    };
    Session {
        first_sequence: entry.sequence.cast_signed(),
        last_sequence: entry.sequence.cast_signed(),
        summary: AuditSession {
            session_id: entry.session_id.clone(),
            name,
            organization_id: entry.organization_id.clone(),
            agent_id: entry.agent_id.clone(),
            attribution: entry.attribution.clone().unwrap_or_default(),
            first_activity_ns: nanoseconds(entry.timestamp),
            last_activity_ns: nanoseconds(entry.timestamp),
            ..AuditSession::default()
        },
    }
}

fn update_session(session: &mut Session, entry: &Entry) {
    session.last_sequence = entry.sequence.cast_signed();
    let summary = &mut session.summary;
    if matches!(
        entry.kind,
        Kind::SessionResumed | Kind::Verdict | Kind::Settlement
    ) {
        summary.last_activity_ns = nanoseconds(entry.timestamp);
    }
    summary.ended |= entry.kind == Kind::SessionEnded;
    match entry.verdict {
        Some(Verdict::Allow) => summary.allowed = summary.allowed.saturating_add(1),
        Some(Verdict::Deny) => summary.denied = summary.denied.saturating_add(1),
        Some(Verdict::Hitl) | None => {}
    }
}

fn save_sessions(connection: &Connection, sessions: Sessions<'_>) -> Result<(), IndexError> {
    let mut sessions = Vec::from_iter(sessions.into_values());
    sessions.sort_unstable_by_key(|session| session.first_sequence);
    let mut save = connection.prepare(SAVE_SESSION)?;
    for session in sessions {
        let summary = session.summary;
        save.execute(params![
            session.first_sequence,
            session.last_sequence,
            summary.session_id,
            summary.name,
            summary.organization_id,
            summary.agent_id,
            summary.first_activity_ns,
            summary.last_activity_ns,
            summary.ended,
            summary.allowed.cast_signed(),
            summary.denied.cast_signed(),
            summary.cost_nanos,
            summary.attribution,
        ])?;
    }
    Ok(())
}

/// Adds a settlement or an expired hold to its call. The charge in such an entry is the total of
/// the call, but its tokens are those of one report.
fn add_report(mut call: Call, entry: &Entry) -> Call {
    if let Detail::Settled { charged, .. } | Detail::Expired { charged, .. } = &entry.detail {
        call.cost = charged.nanos();
    }
    let usage = Usage::from_entry(entry).unwrap_or_default();
    call.input_tokens = call.input_tokens.saturating_add(usage.tokens_in);
    call.output_tokens = call.output_tokens.saturating_add(usage.tokens_out);
    call.duration_ms = call.duration_ms.max(usage.duration_ms);
    if !usage.model.is_empty() {
        usage.model.clone_into(&mut call.model);
    }
    if usage.success.is_some() {
        call.success = usage.success;
        call.finished_at = Some(nanoseconds(entry.timestamp));
    }
    call
}
