//! Fills a search index with generated audit entries, and fails if a query exceeds the target.
//!
//! The environment variable `ENTRIES` sets the size of the log. The index is a real file. The
//! entries are generated instead of being read from RocksDB, so the times exclude those reads: one
//! for each hit, about 25 for each end of a time range, and one for each indexed entry.

use std::error::Error;
use std::hint::black_box;
use std::time::{Duration, Instant};
use std::{env, fs};

use haltgate_conversions::audit_search;
use haltgate_protocol::agent::nanoseconds;
use haltgate_protocol::proto::haltgate::audit::v1 as proto;
use haltgate_protocol::proto::shackle::v1::Verdict;
use haltgate_search::{AuditIndex, SampleLog};

const ENTRIES_DEFAULT: u32 = 5_000_000;
const TARGET: Duration = Duration::from_millis(300);
/// Each query is reported with the slowest of this many runs.
const RUNS: usize = 5;

/// Filters with frequent values, with rare values, and with combinations that match nothing.
const SEARCHES: [&str; 15] = [
    "",
    "organization=org-3",
    "agent=agent-0 verdict=DENY",
    "agent=agent-0 model=model-0 until=middle",
    "session=ticket-4707",
    "reason=policy",
    "reason=policy:rule-29 tool=tool-40",
    "agent=agent-190 tool=tool-55 verdict=HITL",
    "tool=unknown",
    "session=unknown",
    "tool=tool-0 model=model-0",
    "verdict=ALLOW kind=settlement",
    "verdict=DENY reason=within_thresholds",
    "organization=org-1 agent=agent-0 since=middle",
    "organization=org-0 agent=agent-0 tool=tool-0 verdict=ALLOW reason=within_thresholds kind=settlement",
];

type BoxError = Box<dyn Error>;

fn main() -> Result<(), BoxError> {
    let entries = env::var("ENTRIES").ok().filter(|text| !text.is_empty());
    let entries = entries.map_or(Ok(ENTRIES_DEFAULT), |text| text.parse())?;
    let log = SampleLog {
        chain_id: "benchmark",
        seed: 1,
        length: u64::from(entries),
    };
    let parent = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let directory = parent.path().join("search");
    let index = AuditIndex::new(Some(directory.clone()));

    let started = cpu_time()?;
    (1..=log.length).for_each(|sequence| drop(black_box(log.generate(sequence))));
    let generated = cpu_time()?;
    while index.advance(&log, true)? {}
    let indexing = (cpu_time()? - generated).saturating_sub(generated - started);
    let bytes = fs::metadata(directory.join("index.db"))?.len();
    println!(
        "{entries} entries: {:.1?} of CPU time and {} bytes per entry",
        indexing / entries,
        bytes / log.length
    );

    let mut slowest = Duration::ZERO;
    let mut measure = |name: &str, query: &dyn Fn() -> Result<usize, BoxError>| {
        let (mut time, mut results) = (Duration::ZERO, 0);
        for _ in 0..RUNS {
            let started = Instant::now();
            results = query()?;
            time = time.max(started.elapsed());
        }
        println!("{time:>9.1?} {results:>4} results  {name}");
        slowest = slowest.max(time);
        Ok::<_, BoxError>(())
    };
    let middle = nanoseconds(SampleLog::time(log.length / 2));
    for filters in SEARCHES {
        let mut search = audit_search::search(&search_request(filters, middle)?)?;
        search.filter.sessions_only = true;
        measure(&format!("search {filters}"), &|| {
            Ok(index.search(&log, &search)?.hits.len())
        })?;
    }
    for scope in ["", "org/org-0", "org/org-0/agent/agent-0", "org/unknown"] {
        let request = audit_search::count_denials(&proto::AuditCountDenialsRequest {
            scope: scope.to_owned(),
            since_ns: 1,
            ..Default::default()
        })?;
        let deadline = Instant::now() + Duration::from_secs(3600);
        let count = || Ok(index.count_denials(&log, &request, deadline)?.reasons.len());
        measure(&format!("count denials {scope}"), &count)?;
    }
    for (query, organization) in [
        ("", ""),
        ("", "unknown"),
        ("ticket-4707", ""),
        ("t", ""),
        ("s", "org-0"),
    ] {
        let request = audit_search::find_sessions(&proto::AuditFindSessionsRequest {
            query: query.to_owned(),
            organization_id: organization.to_owned(),
            ..Default::default()
        })?;
        let name = format!("find sessions query={query} organization={organization}");
        measure(&name, &|| Ok(index.find_sessions(&request)?.sessions.len()))?;
    }
    if slowest > TARGET {
        return Err(format!("the slowest query took {slowest:.1?}, but the target is {TARGET:?}").into());
    }
    Ok(())
}

/// Builds a request from `NAME=VALUE` pairs. A time filter always has the value `middle`.
fn search_request(filters: &str, middle: i64) -> Result<proto::AuditSearchRequest, BoxError> {
    let mut request = proto::AuditSearchRequest::default();
    for (name, value) in filters.split(' ').filter_map(|filter| filter.split_once('=')) {
        match name {
            "since" => request.since_ns = middle,
            "until" => request.until_ns = middle,
            "organization" => request.organization_id = value.to_owned(),
            "agent" => request.agent_id = value.to_owned(),
            "session" => request.session = value.to_owned(),
            "tool" => request.tool = value.to_owned(),
            "model" => request.model = value.to_owned(),
            "reason" => request.reason = value.to_owned(),
            "kind" => request.kind = value.to_owned(),
            "verdict" => request.set_verdict(Verdict::from_str_name(value).ok_or("unknown verdict")?),
            _ => return Err(format!("unknown filter {name}").into()),
        }
    }
    Ok(request)
}

/// Returns the CPU time of this thread. It is available only on Linux.
fn cpu_time() -> Result<Duration, BoxError> {
    let statistics = fs::read_to_string("/proc/thread-self/schedstat")?;
    let nanos = statistics.split(' ').next().unwrap_or_default();
    Ok(Duration::from_nanos(nanos.parse()?))
}
