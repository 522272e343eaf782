//! The queries of the index.
//!
//! A search checks the organization of each entry that it reads from the log, so a damaged posting
//! list cannot reveal another tenant's entries. Log time never decreases, so a binary search
//! converts a time range to positions.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Instant;

use haltgate_audit::{Entry, Kind};
use haltgate_conversions::audit_search::{CountDenials, Filter, FindSessions, Search};
use haltgate_decision::{Timestamp, Verdict};
use haltgate_protocol::agent::nanoseconds;
use haltgate_protocol::proto::haltgate::audit::v1 as proto;
use prost::Message as _;
use rusqlite::{Connection, OptionalExtension as _, Statement, params};

use crate::database::{Call, Database, SELECT_CALL, SELECT_SESSION, Session};
use crate::postings::{self, BLOCK_ENTRIES, Field, Matcher, blocks, filter_terms};
use crate::{AuditIndex, IndexError, Log};

/// The number of blocks after which a page ends even if it is not full, so that a search of a very
/// long log does not delay other searches. They contain about 17 million entries.
const PAGE_BLOCKS_MAX: usize = 4096;
/// The size after which a page ends.
const PAGE_BYTES_MAX: usize = 1 << 20;
/// The number of different denial reasons that are counted. Some reasons contain a name that an
/// agent has chosen. Further ones count only toward the total.
const REASONS_MAX: usize = 10_000;
/// The number of pairs of a reason and an agent that are counted. Further ones count only toward
/// their reason.
const AGENT_COUNTS_MAX: usize = 100_000;
/// The number of agents that are returned for each reason.
const TOP_AGENTS: usize = 5;

pub const SELECT_DENIALS: &str = "SELECT value, offsets FROM postings WHERE block = ?1 AND field = ?2";
pub const SELECT_APPROVAL: &str = "SELECT approver, decision FROM approvals WHERE session = ?1 AND id = ?2";

/// The filters of [`find_sessions_sql`]. Both indexes of `sessions` contain these columns.
const SESSION_FILTERS: &str =
    "first_sequence < ?1 AND (?2 IS NULL OR organization = ?2) AND (?3 IS NULL OR agent = ?3)";

impl AuditIndex {
    /// Returns one page of the entries that match a filter.
    ///
    /// # Errors
    /// Fails if the index or the log cannot be read.
    pub fn search(&self, log: &impl Log, search: &Search) -> Result<proto::AuditSearchResponse, IndexError> {
        self.query(|database| {
            let (hits, last_examined) = search_page(database, log, search)?;
            Ok(proto::AuditSearchResponse {
                hits,
                next_page_token: last_examined.map(|last| last.to_string()).unwrap_or_default(),
                indexed_sequence: database.head.sequence,
                ..Default::default()
            })
        })
    }

    /// Counts DENY verdicts, or the calls that would have been blocked, by their reason.
    ///
    /// # Errors
    /// Fails if the index or the log cannot be read, or if `deadline` passes.
    pub fn count_denials(
        &self,
        log: &impl Log,
        request: &CountDenials,
        deadline: Instant,
    ) -> Result<proto::AuditCountDenialsResponse, IndexError> {
        self.query(|database| count_denials(database, log, request, deadline))
    }

    /// Returns one page of the sessions that match a request.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn find_sessions(
        &self,
        request: &FindSessions,
    ) -> Result<proto::AuditFindSessionsResponse, IndexError> {
        self.query(|database| find_sessions(database, request))
    }
}

/// Returns the hits of a page. If there may be more, this also returns the sequence number after
/// which the search continues.
fn search_page(
    database: &Database,
    log: &impl Log,
    search: &Search,
) -> Result<(Vec<proto::AuditSearchHit>, Option<u64>), IndexError> {
    let (connection, filter) = (&database.connection, &search.filter);
    let mut range = time_range(database, log, filter)?;
    let mut terms = filter_terms(filter);
    if let Some(session) = &filter.session {
        let Some((field, entries)) = resolve_session(connection, session.as_str(), filter)? else {
            return Ok((Vec::new(), None));
        };
        range = range.start.max(entries.start)..range.end.min(entries.end);
        terms.insert(0, (field, session.as_str()));
    }
    match search.page.after {
        Some(after) if search.oldest_first => range.start = range.start.max(after.saturating_add(1)),
        Some(after) => range.end = range.end.min(after),
        None => {}
    }
    let (mut matcher, mut builder) = (Matcher::new(connection, terms)?, HitBuilder::new(connection)?);
    let (mut hits, mut bytes, mut last_examined) = (Vec::new(), 0, None);
    let mut remaining = blocks(&range);
    for _ in 0..PAGE_BLOCKS_MAX {
        let next = match search.oldest_first {
            true => remaining.next(),
            false => remaining.next_back(),
        };
        let Some(block) = next else { break };
        let mut sequences = matcher.matches(block, &range)?.sequences(block);
        if !search.oldest_first {
            sequences.reverse();
        }
        for sequence in sequences {
            if hits.len() >= search.page.limit || bytes >= PAGE_BYTES_MAX {
                return Ok((hits, last_examined));
            }
            let hit = builder.build(&read_permitted(log, sequence, filter)?)?;
            bytes += hit.encoded_len();
            hits.push(hit);
            last_examined = Some(sequence);
        }
        last_examined = Some(match search.oldest_first {
            true => (block + 1) * BLOCK_ENTRIES - 1,
            false => block * BLOCK_ENTRIES,
        });
    }
    Ok((hits, last_examined.filter(|_| !remaining.is_empty())))
}

/// Reads an entry that the index has matched. The conditions that control access are checked again
/// on the entry itself, so that a damaged index cannot reveal another tenant's or user's entries.
fn read_permitted(log: &impl Log, sequence: u64, filter: &Filter) -> Result<Entry, IndexError> {
    let organization = filter.organization.as_ref();
    let entry = log.entry(sequence)?.filter(|entry| {
        let attribution = entry.attribution.as_deref().unwrap_or_default();
        let has_attribute = |wanted: &String| attribution.split(',').any(|pair| pair == wanted.as_str());
        organization.is_none_or(|organization| organization.as_str() == entry.organization_id)
            && !(filter.sessions_only && entry.session_id.is_empty())
            && filter.attributes.iter().all(has_attribute)
    });
    entry.ok_or_else(|| IndexError::Invalid(format!("entry {sequence} does not match its terms")))
}

/// Returns the indexed entries that are in the filter's time range. Log time never decreases, so a
/// binary search of the log finds them.
pub fn time_range(database: &Database, log: &impl Log, filter: &Filter) -> Result<Range<u64>, IndexError> {
    let end = database.head.sequence.saturating_add(1);
    let first = log.first()?.min(end);
    let first_at_or_after = |time: Timestamp| {
        let (mut low, mut high) = (first, end);
        while low < high {
            let middle = low.midpoint(high);
            match log.entry(middle)? {
                Some(entry) if entry.timestamp < time => low = middle + 1,
                Some(_) | None => high = middle,
            }
        }
        Ok::<_, IndexError>(low)
    };
    let start = filter.since.map_or(Ok(first), first_at_or_after)?;
    Ok(start..filter.until.map_or(Ok(end), first_at_or_after)?)
}

/// Returns the field that `session` is a value of, and the range that contains its entries. An ID
/// takes precedence, so that an agent cannot add entries to another session's results by using that
/// session's ID as a name.
fn resolve_session(
    connection: &Connection,
    session: &str,
    filter: &Filter,
) -> Result<Option<(Field, Range<u64>)>, IndexError> {
    let organization = filter.organization.as_ref().map(|id| id.as_str());
    for (field, column) in [(Field::SESSION_ID, "id"), (Field::SESSION_NAME, "name")] {
        let read = |row: &rusqlite::Row<'_>| Ok((row.get(0)?, row.get(1)?));
        let (first, last): (Option<i64>, Option<i64>) =
            connection.query_row(&session_range_sql(column), params![session, organization], read)?;
        if let (Some(first), Some(last)) = (first, last) {
            let range = first.cast_unsigned()..last.cast_unsigned().saturating_add(1);
            return Ok(Some((field, range)));
        }
    }
    Ok(None)
}

pub fn session_range_sql(column: &str) -> String {
    format!(
        "SELECT min(first_sequence), max(last_sequence) FROM sessions
         WHERE {column} = ?1 AND (?2 IS NULL OR organization = ?2)"
    )
}

/// Adds the information from related entries to an entry.
struct HitBuilder<'c> {
    select_session: Statement<'c>,
    select_call: Statement<'c>,
    select_approval: Statement<'c>,
}

impl<'c> HitBuilder<'c> {
    fn new(connection: &'c Connection) -> Result<Self, IndexError> {
        Ok(Self {
            select_session: connection.prepare(SELECT_SESSION)?,
            select_call: connection.prepare(SELECT_CALL)?,
            select_approval: connection.prepare(SELECT_APPROVAL)?,
        })
    }

    fn build(&mut self, entry: &Entry) -> Result<proto::AuditSearchHit, IndexError> {
        let mut hit = proto::AuditSearchHit {
            entry: Some(haltgate_protocol::audit::decoded_entry_message(entry, None)),
            model: postings::model(entry).to_owned(),
            model_call: postings::requested_model(entry).is_some(),
            ..Default::default()
        };
        let Some(session) = Session::load(&mut self.select_session, entry)? else {
            return Ok(hit);
        };
        if !entry.approval_id.is_empty() {
            let key = params![session.first_sequence, entry.approval_id];
            let decided = self
                .select_approval
                .query_row(key, |row| Ok((row.get(0)?, row.get(1)?)));
            (hit.approver, hit.approval_decision) = decided.optional()?.unwrap_or_default();
        }
        let is_allow = entry.verdict == Some(Verdict::Allow);
        if (is_allow || matches!(entry.kind, Kind::Settlement | Kind::HoldExpired))
            && let Some(call) = Call::load(&mut self.select_call, &session, entry.call_number)?
        {
            let elapsed_ms = call.finished_at.filter(|_| is_allow).and_then(|finished_at| {
                u64::try_from(finished_at.saturating_sub(nanoseconds(entry.timestamp)) / 1_000_000).ok()
            });
            let nonzero = |value: u64| (value > 0).then_some(value);
            hit.cost_nanos = Some(call.cost);
            hit.input_tokens = nonzero(call.input_tokens);
            hit.output_tokens = nonzero(call.output_tokens);
            hit.duration_ms = nonzero(call.duration_ms).or(elapsed_ms);
            hit.success = call.success;
            if hit.model.is_empty() {
                hit.model = call.model;
            }
        }
        hit.session_name = session.summary.name;
        Ok(hit)
    }
}

fn count_denials(
    database: &Database,
    log: &impl Log,
    request: &CountDenials,
    deadline: Instant,
) -> Result<proto::AuditCountDenialsResponse, IndexError> {
    let range = time_range(database, log, &request.filter)?;
    let mut matcher = Matcher::new(&database.connection, filter_terms(&request.filter))?;
    let mut select = database.connection.prepare(SELECT_DENIALS)?;
    let field = if request.observed {
        Field::OBSERVED
    } else {
        Field::DENIAL
    };
    let (mut counts, mut total) = (ReasonCounts::default(), 0);
    for block in blocks(&range) {
        if Instant::now() > deadline {
            return Err(IndexError::Deadline);
        }
        let in_scope = matcher.matches(block, &range)?;
        if in_scope.is_empty() {
            continue;
        }
        let mut rows = select.query(params![block.cast_signed(), field.0])?;
        while let Some(row) = rows.next()? {
            let (value, offsets): (String, Vec<u8>) = (row.get(0)?, row.get(1)?);
            let count = in_scope.intersect(&offsets)?.count();
            total += count;
            match Vec::from_iter(value.splitn(3, '\t')).as_slice() {
                _ if count == 0 => {}
                [agent, budget, reason] if request.observed => counts.add(reason, budget, Some(agent), count),
                _ => counts.add(&value, "", None, count),
            }
        }
    }
    let mut reasons = counts.into_messages();
    // The sort is stable, so reasons with equal counts stay in alphabetical order.
    reasons.sort_by_key(|reason| std::cmp::Reverse(reason.count));
    reasons.truncate(request.limit);
    Ok(proto::AuditCountDenialsResponse {
        reasons,
        total,
        indexed_sequence: database.head.sequence,
        ..Default::default()
    })
}

#[derive(Default)]
struct ReasonCounts {
    /// The total and the count of each agent, by reason and budget.
    by_reason: BTreeMap<(String, String), (u64, BTreeMap<String, u64>)>,
    agent_counts: usize,
}

impl ReasonCounts {
    fn add(&mut self, reason: &str, budget: &str, agent: Option<&str>, count: u64) {
        let key = (reason.to_owned(), budget.to_owned());
        if self.by_reason.len() >= REASONS_MAX && !self.by_reason.contains_key(&key) {
            return;
        }
        let (total, agents) = self.by_reason.entry(key).or_default();
        *total += count;
        let Some(agent) = agent else { return };
        if let Some(known) = agents.get_mut(agent) {
            *known += count;
        } else if self.agent_counts < AGENT_COUNTS_MAX {
            self.agent_counts += 1;
            agents.insert(agent.to_owned(), count);
        }
    }

    fn into_messages(self) -> Vec<proto::DenialCount> {
        let messages = self
            .by_reason
            .into_iter()
            .map(|((reason, budget), (count, agents))| {
                let mut agents = Vec::from_iter(
                    agents
                        .into_iter()
                        .map(|(agent, count)| proto::AgentCount { agent, count }),
                );
                agents.sort_by_key(|agent| std::cmp::Reverse(agent.count));
                agents.truncate(TOP_AGENTS);
                proto::DenialCount {
                    reason,
                    count,
                    budget,
                    agents,
                }
            });
        messages.collect()
    }
}

fn find_sessions(
    database: &Database,
    request: &FindSessions,
) -> Result<proto::AuditFindSessionsResponse, IndexError> {
    let before = request.page.after.and_then(|after| i64::try_from(after).ok());
    let query = request.query.as_ref().map(|query| query.as_str());
    // Names and IDs consist of visible ASCII characters, all of which sort before DEL.
    let last = query.map(|query| match request.exact {
        true => query.to_owned(),
        false => format!("{query}\x7f"),
    });
    let mut select = database
        .connection
        .prepare(&find_sessions_sql(query.is_some(), request.anywhere))?;
    let parameters = params![
        before.unwrap_or(i64::MAX),
        request.organization.as_ref().map(|id| id.as_str()),
        request.agent.as_ref().map(|id| id.as_str()),
        query,
        last,
        // One more row shows whether there is another page.
        i64::try_from(request.page.limit + 1).unwrap_or(i64::MAX),
    ];
    let rows = select.query_map(parameters, Session::from_row)?;
    let mut sessions = rows.collect::<Result<Vec<_>, _>>()?;
    let has_more = sessions.len() > request.page.limit;
    sessions.truncate(request.page.limit);
    let cursor = sessions.last().filter(|_| has_more);
    Ok(proto::AuditFindSessionsResponse {
        next_page_token: cursor
            .map(|last| last.first_sequence.to_string())
            .unwrap_or_default(),
        sessions: sessions.into_iter().map(|session| session.summary).collect(),
        indexed_sequence: database.head.sequence,
        ..Default::default()
    })
}

/// Returns the statement that lists sessions. With a query, the ID or the name must be between the
/// parameters 4 and 5. With `anywhere`, the name can instead contain parameter 4.
pub fn find_sessions_sql(has_query: bool, anywhere: bool) -> String {
    /// No index can find a part of a name, so only this many sessions are examined.
    const EXAMINED_MAX: u32 = 100_000;
    const NEWEST: &str = "ORDER BY first_sequence DESC LIMIT ?6";
    let matching = |column: &str| {
        format!(
            "SELECT * FROM (
                SELECT first_sequence FROM sessions INDEXED BY sessions_by_{column}
                WHERE {column} BETWEEN ?4 AND ?5 AND {SESSION_FILTERS} {NEWEST})"
        )
    };
    let containing = match anywhere {
        true => format!(
            " UNION ALL SELECT first_sequence FROM (
                SELECT first_sequence, name FROM sessions WHERE {SESSION_FILTERS}
                ORDER BY first_sequence DESC LIMIT {EXAMINED_MAX})
            WHERE instr(lower(name), lower(?4))"
        ),
        false => String::new(),
    };
    let condition = match has_query {
        true => format!(
            "first_sequence IN ({} UNION ALL {}{containing})",
            matching("id"),
            matching("name")
        ),
        false => SESSION_FILTERS.to_owned(),
    };
    format!("SELECT * FROM sessions WHERE {condition} {NEWEST}")
}
