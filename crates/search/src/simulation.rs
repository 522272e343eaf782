//! Selects the audit entries that a policy simulation reads.

use std::ops::Range;

use haltgate_audit::Kind;
use haltgate_conversions::audit_search::Filter;
use haltgate_policy_sim::{GUARD_KINDS, SESSION_KINDS};
use rusqlite::{Connection, params};

use crate::postings::{Matcher, blocks, filter_terms};
use crate::query::time_range;
use crate::{AuditIndex, IndexError, Log};

/// The maximum number of entries about sessions, which bounds the memory of a simulation.
const SESSION_ENTRIES_MAX: usize = 200_000;
/// The maximum number of entries of each kind that contain guards. Each can have 32 KiB.
const GUARD_ENTRIES_MAX: usize = 5_000;

/// The input of a policy simulation.
#[derive(Debug, Default)]
pub struct SimulationEntries {
    /// The sequence numbers of the entries, in ascending order.
    pub sequences: Vec<u64>,
    /// The first entry of the time range. Earlier entries only supply guards and session state.
    pub start: u64,
    /// Whether the oldest entries of the time range are missing.
    pub is_truncated: bool,
    /// Whether any entries that contain guards may be missing.
    pub lacks_guards: bool,
    /// The newest entry of the index.
    pub indexed: u64,
}

impl AuditIndex {
    /// Returns the entries that are needed to simulate the calls that match `filter`.
    ///
    /// # Errors
    /// Fails if the index or the log cannot be read.
    pub fn simulation_entries(
        &self,
        log: &impl Log,
        filter: &Filter,
    ) -> Result<SimulationEntries, IndexError> {
        self.query(|database| {
            let (connection, first) = (&database.connection, log.first()?);
            let Range { start, end } = time_range(database, log, filter)?;
            let oldest_session: i64 = connection.query_row(
                "SELECT coalesce(min(first_sequence), ?1) FROM sessions WHERE last_sequence >= ?1
                 AND (?2 IS NULL OR organization = ?2) AND (?3 IS NULL OR agent = ?3)",
                params![
                    start.cast_signed(),
                    filter.organization.as_ref().map(|id| id.as_str()),
                    filter.agent.as_ref().map(|id| id.as_str())
                ],
                |row| row.get(0),
            )?;
            let range = oldest_session.cast_unsigned().min(start).max(first)..end;
            let mut sequences = Vec::new();
            for kind in SESSION_KINDS {
                sequences.extend(newest(
                    connection,
                    filter,
                    *kind,
                    &range,
                    SESSION_ENTRIES_MAX + 1,
                )?);
            }
            // All kinds end at the same entry, so a session with a registration has no gaps.
            sequences.sort_unstable();
            let excess = sequences.len().saturating_sub(SESSION_ENTRIES_MAX);
            let last_omitted = sequences.drain(..excess).next_back();
            let mut lacks_guards = first > 1;
            for kind in GUARD_KINDS {
                // The default guard and the ceiling belong to no organization.
                let filter = if *kind == Kind::LimitsSet {
                    filter
                } else {
                    &Filter::default()
                };
                let found = newest(connection, filter, *kind, &(first..end), GUARD_ENTRIES_MAX)?;
                lacks_guards |= found.len() == GUARD_ENTRIES_MAX;
                sequences.extend(found);
            }
            sequences.sort_unstable();
            Ok(SimulationEntries {
                sequences,
                start,
                is_truncated: last_omitted >= Some(start) || first > 1 && start == first,
                lacks_guards,
                indexed: database.head.sequence,
            })
        })
    }
}

/// Returns the newest `max` matching entries of one kind.
fn newest(
    connection: &Connection,
    filter: &Filter,
    kind: Kind,
    range: &Range<u64>,
    max: usize,
) -> Result<Vec<u64>, IndexError> {
    let filter = Filter {
        kind: Some(kind),
        ..filter.clone()
    };
    let mut matcher = Matcher::new(connection, filter_terms(&filter))?;
    let mut found = Vec::new();
    for block in blocks(range).rev() {
        found.extend(matcher.matches(block, range)?.sequences(block).into_iter().rev());
        if found.len() >= max {
            break;
        }
    }
    found.truncate(max);
    Ok(found)
}
