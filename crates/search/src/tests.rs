//! Compares the index with a scan of a generated log, and checks that it recovers from damage.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use haltgate_audit::{Detail, Entry, Kind};
use haltgate_conversions::audit_search;
use haltgate_decision::Verdict;
use haltgate_protocol::agent::nanoseconds;
use haltgate_protocol::proto::haltgate::audit::v1::{
    AuditCountDenialsRequest, AuditFindSessionsRequest, AuditSearchRequest,
};
use haltgate_protocol::proto::shackle::v1 as shackle;
use haltgate_store::StoreError;

use crate::database::{Database, SELECT_CALL, SELECT_SESSION};
use crate::postings::{Field, SELECT_POSTINGS};
use crate::query::{SELECT_APPROVAL, SELECT_DENIALS, find_sessions_sql, session_range_sql};
use crate::{AHEAD_TIMEOUT, AuditIndex, IndexError, Log, SampleLog};

fn log(length: u64) -> SampleLog {
    SampleLog {
        chain_id: "chain",
        seed: 1,
        length,
    }
}

fn catch_up(index: &AuditIndex, log: &impl Log) {
    while index.advance(log, true).unwrap() {}
}

fn open(parent: &Path) -> AuditIndex {
    AuditIndex::new(Some(parent.join("search")))
}

/// Returns the sequence numbers of the hits on all pages.
fn search(index: &AuditIndex, log: &impl Log, mut request: AuditSearchRequest) -> Vec<u64> {
    let mut sequences = Vec::new();
    loop {
        let page = index
            .search(log, &audit_search::search(&request).unwrap())
            .unwrap();
        sequences.extend(page.hits.into_iter().map(|hit| hit.entry.unwrap().sequence));
        if page.next_page_token.is_empty() {
            return sequences;
        }
        request.page_token = page.next_page_token;
    }
}

fn by_organization() -> AuditSearchRequest {
    AuditSearchRequest {
        organization_id: "org-0".to_owned(),
        oldest_first: true,
        ..Default::default()
    }
}

/// Checks that the index is complete and belongs to `log`.
fn assert_matches(index: &AuditIndex, log: &SampleLog) {
    let expected = (1..=log.length).filter(|sequence| log.generate(*sequence).organization_id == "org-0");
    assert_eq!(search(index, log, by_organization()), Vec::from_iter(expected));
    assert_eq!(
        (index.status().sequence, index.status().problem),
        (log.length, None)
    );
}

#[test]
fn queries_agree_with_a_scan_of_the_log() {
    let index = AuditIndex::new(None);
    // The log grows in steps that end before, at and after the end of a block.
    for length in [1, 70, 4095, 4096, 4097, 9000] {
        catch_up(&index, &log(length));
    }
    let log = log(9000);
    let entries = log.entries(1, usize::MAX).unwrap();
    let time = |sequence| nanoseconds(SampleLog::time(sequence));
    let named = entries
        .iter()
        .find(|entry| matches!(&entry.detail, Detail::SessionOpened { session_key, .. } if session_key == "ticket-60"));
    let session = &named.unwrap().session_id;
    let decided = entries.iter().find(|entry| entry.kind == Kind::ApprovalDecided);
    let approval = &decided.unwrap().approval_id;
    let check = |set: &dyn Fn(&mut AuditSearchRequest), matches: &dyn Fn(&Entry) -> bool| {
        let mut request = AuditSearchRequest::default();
        set(&mut request);
        let matching = entries.iter().filter(|entry| matches(entry));
        let mut expected = Vec::from_iter(matching.map(|entry| entry.sequence));
        let count = expected.len();
        for oldest_first in [true, false] {
            (request.oldest_first, request.page_size) = (oldest_first, 37);
            assert_eq!(search(&index, &log, request.clone()), expected, "{request:?}");
            expected.reverse();
        }
        count
    };
    let counts = [
        check(
            &|request| (request.since_ns, request.until_ns) = (time(4000), time(4200)),
            &|entry| (4000..4200).contains(&entry.sequence),
        ),
        check(&|request| request.session = "ticket-60".into(), &|entry| {
            entry.session_id == *session
        }),
        check(&|request| request.session.clone_from(session), &|entry| {
            entry.session_id == *session
        }),
        check(&|request| request.approval_id.clone_from(approval), &|entry| {
            entry.approval_id == *approval
        }),
        check(&|request| request.reason = "policy".into(), &|entry| {
            entry.reason.starts_with("policy:")
        }),
        check(
            &|request| (request.model, request.kind) = ("model-3".into(), "verdict".into()),
            &|entry| entry.tool_name == "(model) model-3" && entry.kind == Kind::Verdict,
        ),
        check(
            &|request| (request.tool, request.verdict) = ("tool-1".into(), shackle::Verdict::Deny.into()),
            &|entry| entry.tool_name == "tool-1" && entry.verdict == Some(Verdict::Deny),
        ),
        check(
            &|request| {
                (request.agent_id, request.since_ns) = (entries[8999].agent_id.clone(), time(4096) + 1)
            },
            &|entry| entry.agent_id == entries[8999].agent_id && entry.sequence > 4096,
        ),
    ];
    assert!(!counts.contains(&0), "{counts:?}");
    check(&|request| request.session = "ticket".into(), &|_| false);
    check(&|request| request.since_ns = time(9001), &|_| false);
    check(
        &|request| (request.tool, request.model) = ("tool-0".into(), "model-0".into()),
        &|_| false,
    );

    let mut expected = BTreeMap::<String, u64>::new();
    for entry in &entries[99..8499] {
        if entry.verdict == Some(Verdict::Deny) && entry.organization_id == "org-1" {
            *expected.entry(entry.reason.clone()).or_default() += 1;
        }
    }
    let request = AuditCountDenialsRequest {
        scope: "org/org-1".to_owned(),
        since_ns: time(100),
        until_ns: time(8500),
        limit: 100,
        observed: false,
    };
    let request = audit_search::count_denials(&request).unwrap();
    let deadline = Instant::now() + Duration::from_secs(3600);
    let counted = index.count_denials(&log, &request, deadline).unwrap();
    assert!(expected.len() > 1 && counted.reasons.is_sorted_by(|a, b| a.count >= b.count));
    assert_eq!(counted.total, expected.values().sum::<u64>());
    let reasons = counted.reasons.into_iter().map(|row| (row.reason, row.count));
    assert_eq!(BTreeMap::from_iter(reasons), expected);
}

#[test]
fn sessions_are_found_by_prefix_and_have_totals() {
    let (index, log) = (AuditIndex::new(None), log(2600));
    catch_up(&index, &log);
    let find = |query: &str, exact| {
        let mut request = AuditFindSessionsRequest {
            query: query.to_owned(),
            exact,
            page_size: 4,
            ..Default::default()
        };
        let mut sessions = Vec::new();
        loop {
            let page = index
                .find_sessions(&audit_search::find_sessions(&request).unwrap())
                .unwrap();
            sessions.extend(page.sessions);
            if page.next_page_token.is_empty() {
                return sessions;
            }
            request.page_token = page.next_page_token;
        }
    };
    let names = Vec::from_iter(find("ticket-4", false).into_iter().map(|session| session.name));
    let expected = (40..50).rev().chain([4]).map(|number| format!("ticket-{number}"));
    assert_eq!(names, Vec::from_iter(expected));
    assert_eq!((find("", false).len(), find("ses_", false).len()), (100, 100));
    assert!(!find("ticket-50", true)[0].ended);

    let [session] = find("ticket-4", true).try_into().unwrap();
    assert_eq!(
        find(&session.session_id[..14], false),
        std::slice::from_ref(&session)
    );
    let mut entries = log.entries(1, usize::MAX).unwrap();
    entries.retain(|entry| entry.session_id == session.session_id);
    let charges = entries.iter().map(|entry| match entry.detail {
        Detail::Settled { charged, .. } => charged.nanos(),
        _ => 0,
    });
    let allowed = entries
        .iter()
        .filter(|entry| entry.verdict == Some(Verdict::Allow));
    assert!(session.ended);
    assert_eq!(session.cost_nanos, charges.sum::<i64>());
    assert_eq!(usize::try_from(session.allowed).unwrap(), allowed.count());
}

#[test]
fn index_continues_after_a_restart() {
    let parent = tempfile::tempdir().unwrap();
    catch_up(&open(parent.path()), &log(200));
    let index = open(parent.path());
    // After a crash, the log is shorter than the index until Raft has applied it again.
    assert!(!index.advance(&log(150), true).unwrap());
    assert!(search(&index, &log(150), by_organization()).is_empty());
    catch_up(&index, &log(300));
    assert_matches(&index, &log(300));
    assert_eq!(index.take_rebuilds(), 0);
}

#[test]
fn index_of_another_log_is_rebuilt() {
    let restored = SampleLog {
        chain_id: "restored",
        ..log(100)
    };
    let diverged = SampleLog { seed: 2, ..log(300) };
    for other in [restored, diverged, log(100)] {
        let parent = tempfile::tempdir().unwrap();
        catch_up(&open(parent.path()), &log(200));
        let index = open(parent.path());
        *index.ahead_since.lock() = Instant::now().checked_sub(AHEAD_TIMEOUT);
        assert!(matches!(index.advance(&other, true), Err(IndexError::Invalid(_))));
        catch_up(&index, &other);
        assert_matches(&index, &other);
    }
}

#[test]
fn damaged_file_is_rebuilt() {
    let damages: [fn(&mut Vec<u8>); 3] = [
        |bytes| bytes.fill(7),
        |bytes| bytes.truncate(bytes.len() / 2),
        // The first two pages contain the schema and the head, so only a search finds this damage.
        |bytes| bytes[8192..].fill(7),
    ];
    for damage in damages {
        let (parent, log) = (tempfile::tempdir().unwrap(), log(300));
        catch_up(&open(parent.path()), &log);
        let file = parent.path().join("search/index.db");
        let mut bytes = fs::read(&file).unwrap();
        damage(&mut bytes);
        fs::write(&file, bytes).unwrap();
        let index = open(parent.path());
        let _may_fail = index.advance(&log, true);
        let response = index.search(&log, &audit_search::search(&by_organization()).unwrap());
        assert_eq!(response.unwrap().indexed_sequence, 0);
        assert!(index.status().problem.is_some());
        let _may_fail = index.advance(&log, true);
        catch_up(&index, &log);
        assert_matches(&index, &log);
        assert_eq!(index.take_rebuilds(), 1);
    }
}

#[test]
fn wrong_posting_list_does_not_reveal_another_organization() {
    let (index, log) = (AuditIndex::new(None), log(100));
    catch_up(&index, &log);
    let damage = "UPDATE postings SET value = 'intruder' WHERE field = ?1 AND value = 'org-0'";
    let changed = index.query(|database| Ok(database.connection.execute(damage, [Field::ORGANIZATION.0])?));
    assert_eq!(changed.unwrap(), 1);
    let request = AuditSearchRequest {
        organization_id: "intruder".to_owned(),
        ..Default::default()
    };
    assert!(search(&index, &log, request).is_empty());
    assert!(matches!(index.advance(&log, true), Err(IndexError::Invalid(_))));
}

#[test]
fn full_disk_pauses_indexing_and_keeps_the_index_searchable() {
    let (parent, short, long) = (tempfile::tempdir().unwrap(), log(100), log(1000));
    let index = open(parent.path());
    catch_up(&index, &short);
    let before = search(&index, &short, by_organization());
    assert!(matches!(index.advance(&long, false), Err(IndexError::DiskLow)));
    // A limit on the number of pages makes SQLite fail as it does on a full disk.
    let limit_pages = |pages: u32| {
        let limit = format!("PRAGMA max_page_count = {pages}");
        index
            .query(|database| Ok(database.connection.execute_batch(&limit)?))
            .unwrap();
    };
    limit_pages(1);
    assert!(matches!(index.advance(&long, true), Err(IndexError::Io(_))));
    assert!(index.status().problem.is_some());
    assert_eq!(search(&index, &long, by_organization()), before);
    limit_pages(1_000_000);
    catch_up(&index, &long);
    assert_matches(&index, &long);
    assert_eq!(index.take_rebuilds(), 0);
}

/// The log of a node that has installed a snapshot, and has not fetched the entries 101 to 199 yet.
struct LogWithGap(SampleLog);

impl Log for LogWithGap {
    fn head(&self) -> Result<Option<(String, u64)>, StoreError> {
        self.0.head()
    }

    fn entry(&self, sequence: u64) -> Result<Option<Entry>, StoreError> {
        Ok(self.entries(sequence, 1)?.pop())
    }

    fn entries(&self, from: u64, max: usize) -> Result<Vec<Entry>, StoreError> {
        match from {
            ..=100 => log(100).entries(from, max),
            101..200 => Err(StoreError::NotBackfilled(from)),
            200.. => self.0.entries(from, max),
        }
    }
}

#[test]
fn index_waits_for_entries_that_a_snapshot_skipped() {
    let index = AuditIndex::new(None);
    catch_up(&index, &log(100));
    assert!(matches!(
        index.advance(&LogWithGap(log(300)), true),
        Err(IndexError::Log(_))
    ));
    assert_eq!(index.status().sequence, 100);
    catch_up(&index, &log(300));
    assert_matches(&index, &log(300));
    assert_eq!(index.take_rebuilds(), 0);
}

/// A log whose entries before the given one have been pruned.
struct PrunedLog(SampleLog, u64);

impl Log for PrunedLog {
    fn head(&self) -> Result<Option<(String, u64)>, StoreError> {
        self.0.head()
    }

    fn first(&self) -> Result<u64, StoreError> {
        Ok(self.1)
    }

    fn entry(&self, sequence: u64) -> Result<Option<Entry>, StoreError> {
        Ok(self.entries(sequence, 1)?.pop())
    }

    fn entries(&self, from: u64, max: usize) -> Result<Vec<Entry>, StoreError> {
        match from < self.1 {
            true => Err(StoreError::Pruned(from)),
            false => self.0.entries(from, max),
        }
    }
}

#[test]
fn index_drops_pruned_entries() {
    let row_counts = |index: &AuditIndex| {
        let database = index.database.lock();
        let connection = &database.as_ref().unwrap().connection;
        ["postings", "sessions", "calls"].map(|table| {
            let sql = format!("SELECT count(*) FROM {table}");
            connection
                .query_row(&sql, [], |row| row.get::<_, i64>(0))
                .unwrap()
        })
    };
    let (existing, new) = (AuditIndex::new(None), AuditIndex::new(None));
    catch_up(&existing, &log(20_000));
    let before = row_counts(&existing);
    let pruned = PrunedLog(log(20_000), 19_900);
    for index in [&existing, &new] {
        catch_up(index, &pruned);
        let found = search(index, &pruned, AuditSearchRequest::default());
        assert_eq!(found, Vec::from_iter((19_900..=20_000).rev()));
    }
    for (before, after) in before.into_iter().zip(row_counts(&existing)) {
        assert!(after < before / 2, "{after} of {before} rows remain");
    }
}

#[test]
fn statements_scan_no_tables() {
    let database = Database::open(None).unwrap();
    let built = [
        session_range_sql("id"),
        session_range_sql("name"),
        find_sessions_sql(true, false),
        find_sessions_sql(false, false),
    ];
    let fixed = [
        SELECT_POSTINGS,
        SELECT_DENIALS,
        SELECT_SESSION,
        SELECT_CALL,
        SELECT_APPROVAL,
    ];
    for sql in built.iter().map(String::as_str).chain(fixed) {
        let mut explain = database
            .connection
            .prepare(&format!("EXPLAIN QUERY PLAN {sql}"))
            .unwrap();
        let steps = explain.raw_query().mapped(|row| row.get::<_, String>(3));
        let steps: Vec<String> = steps.map(Result::unwrap).collect();
        let scans_table = |step: &String| step.starts_with("SCAN") && !step.contains("subquery");
        assert!(
            !steps.is_empty() && !steps.iter().any(scans_table),
            "{sql}: {steps:#?}"
        );
    }
}
