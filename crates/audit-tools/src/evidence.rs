//! Runs the queries of a compliance report over audit entries.

use std::collections::BTreeMap;
use std::ops::Range;

use haltgate_audit::{Entry, Kind};
use haltgate_decision::identity::PROBE_ORGANIZATION;
use haltgate_protocol::agent::nanoseconds;
use haltgate_terminal::output;
use serde::{Deserialize, Serialize};

use crate::error::ToolError;

/// The number of entries that are cited for one query. It bounds the size of a report.
const CITATIONS_MAX: usize = 1_000;
/// The number of entries that are shown from the start of the period. The last one is also shown.
const FIRST_SAMPLES: usize = 3;

/// A query in `evidence.toml`, which documents the fields.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Query {
    title: String,
    kinds: Vec<String>,
    verdict: Option<String>,
    reasons: Vec<String>,
    drill: bool,
}

impl Query {
    fn matches(&self, entry: &Entry) -> bool {
        self.kinds.iter().any(|kind| kind == entry.kind.as_str())
            && self
                .verdict
                .as_deref()
                .is_none_or(|wanted| entry.verdict.is_some_and(|verdict| verdict.as_str() == wanted))
            && (self.reasons.is_empty() || self.reasons.iter().any(|reason| reason == reason_code(entry)))
            && self.drill == (entry.organization_id == PROBE_ORGANIZATION)
    }
}

/// The result of one query.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Evidence {
    pub id: String,
    pub title: String,
    pub count: u64,
    /// The sequence numbers of the first entries.
    pub sequences: Vec<u64>,
    pub samples: Vec<Sample>,
}

/// An entry as a report shows it.
#[derive(Debug, Clone, Serialize)]
pub struct Sample {
    pub sequence: u64,
    pub time: String,
    pub kind: &'static str,
    pub actor: String,
    pub summary: String,
}

/// Collects the entries of a period that match each query.
#[derive(Debug, Clone, Default)]
pub struct Collector {
    period: Range<i64>,
    /// The only organization whose entries are evidence, if the report is limited to one.
    pub organization: Option<String>,
    /// The number of verdicts of that organization, or else of all, including those outside the period.
    pub verdicts: u64,
    /// Each query with its result so far and the entries for its samples.
    queries: Vec<(Query, Evidence, Vec<Entry>)>,
    /// The times of the first and the last entry, including those outside the period.
    pub log_times: Option<(i64, i64)>,
}

impl Collector {
    /// Creates a collector for the queries whose IDs `is_used` accepts.
    pub fn new(is_used: impl Fn(&String) -> bool, period: Range<i64>) -> Result<Self, ToolError> {
        let all: BTreeMap<String, Query> = toml::from_str(include_str!("../reports/evidence.toml"))
            .map_err(|error| ToolError::ReportDefinition(Box::new(error)))?;
        let mut queries = Vec::new();
        for (id, query) in all.into_iter().filter(|(id, _)| is_used(id)) {
            if let Some(kind) = query.kinds.iter().find(|kind| Kind::from_name(kind).is_none()) {
                return Err(ToolError::UnknownKind {
                    id,
                    kind: kind.to_owned(),
                });
            }
            let evidence = Evidence {
                id,
                title: query.title.clone(),
                ..Evidence::default()
            };
            queries.push((query, evidence, Vec::new()));
        }
        Ok(Self {
            period,
            queries,
            ..Self::default()
        })
    }

    pub fn push(&mut self, entry: &Entry) {
        let time = nanoseconds(entry.timestamp);
        self.log_times.get_or_insert((time, time)).1 = time;
        if self
            .organization
            .as_ref()
            .is_some_and(|id| *id != entry.organization_id)
        {
            return;
        }
        self.verdicts += u64::from(entry.kind == Kind::Verdict);
        for (query, evidence, samples) in &mut self.queries {
            if self.period.contains(&time) && query.matches(entry) {
                evidence.count += 1;
                if evidence.sequences.len() < CITATIONS_MAX {
                    evidence.sequences.push(entry.sequence);
                }
                samples.truncate(FIRST_SAMPLES);
                samples.push(entry.clone());
            }
        }
    }

    /// Returns the results. If `redact` is set, they have pseudonyms and no free text.
    pub fn finish(self, redact: bool) -> Vec<Evidence> {
        // Pseudonyms are numbers, because the hash of a name could be found by trying likely names.
        let mut pseudonyms = BTreeMap::new();
        let mut sample = |entry: &Entry| {
            let (class, mut actor) = match (entry.operator_id.as_str(), entry.agent_id.as_str()) {
                ("", "") => ("", String::new()),
                ("", agent) => ("agent", format!("org/{}/agent/{agent}", entry.organization_id)),
                (operator, _) => ("identity", operator.to_owned()),
            };
            if redact && !actor.is_empty() {
                let next = pseudonyms.len() + 1;
                actor = format!("{class}-{}", pseudonyms.entry(actor).or_insert(next));
            }
            Sample {
                sequence: entry.sequence,
                time: output::utc(entry.timestamp.nanos()),
                kind: entry.kind.as_str(),
                actor: output::one_line(&actor),
                summary: summary(entry, redact),
            }
        };
        let results = self.queries.into_iter();
        results
            .map(|(_, evidence, entries)| Evidence {
                samples: entries.iter().map(&mut sample).collect(),
                ..evidence
            })
            .collect()
    }
}

/// Describes an entry. A redacted description has no text that a user or an agent chose.
fn summary(entry: &Entry, redact: bool) -> String {
    let verdict = entry.verdict.map_or("", |verdict| verdict.as_str());
    let detail = format!("{:#}", entry.detail);
    let mut parts = match (redact, entry.kind) {
        (false, _) => vec![entry.tool_name.as_str(), verdict, &entry.reason, &detail],
        (true, Kind::Verdict | Kind::CircuitTripped | Kind::ApprovalDecided) => {
            vec![verdict, reason_code(entry)]
        }
        (true, _) => Vec::new(),
    };
    parts.retain(|part| !part.is_empty());
    output::one_line(&parts.join("; "))
}

/// Returns the reason without the name of the rule or scope that follows its colon.
fn reason_code(entry: &Entry) -> &str {
    entry.reason.split(':').next().unwrap_or_default()
}
