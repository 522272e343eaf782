//! Tests the database of recorded arguments: erasure, expiry, eviction and corruption.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use haltgate_decision::{AgentId, ApprovalId, Digest, OrganizationId, SessionId, Timestamp, ToolName};
use haltgate_state_machine::recorded_call::{CallQuery, RecordedCall, Stage};
use haltgate_state_machine::row::erasure::{Erasure, ErasureScope};
use haltgate_store::{Cursor, Options, RecordedArguments, Store};

fn open(dir: &Path, recorded_arguments_bytes: u64) -> RecordedArguments {
    let options = Options {
        recorded_arguments_bytes,
        min_free_bytes: Some(0),
        ..Options::with_cache(16 << 20)
    };
    Store::open(dir, options).unwrap().recorded_arguments
}

/// Returns a record whose arguments contain `<NAME>`, where `name` is also that of its organization,
/// agent and session. It is made at the time `number`, and expires 10,000 ns later.
fn record(name: &str, number: u64) -> RecordedCall {
    let padding = "x".repeat(usize::try_from(number * 37 % 900).unwrap());
    RecordedCall {
        organization: OrganizationId::parse(name).unwrap(),
        agent: AgentId::parse(name).unwrap(),
        session: SessionId::parse(name).unwrap(),
        call_number: number,
        tool: ToolName::parse("refund").unwrap(),
        stage: Stage::Allowed,
        approval: None,
        digest: Digest::sha256(b""),
        params_json: format!(r#"{{"a":"<{name}>{padding}"}}"#),
        truncated: false,
        called_at: Timestamp::from_nanos(number),
        expires_at: Timestamp::from_nanos(number + 10_000),
        attributes: None,
        purpose: None,
    }
}

fn insert(store: &RecordedArguments, records: impl IntoIterator<Item = RecordedCall>) -> usize {
    store
        .insert(records.into_iter().collect(), None, |_| Ok(()))
        .unwrap()
}

fn numbers(store: &RecordedArguments, name: &str) -> Vec<u64> {
    let query = CallQuery::After(SessionId::parse(name).unwrap(), 0);
    let found = store.find(&query, Timestamp::ZERO).unwrap();
    found.iter().map(|record| record.call_number).collect()
}

fn file_contents(dir: &Path) -> Vec<u8> {
    let files = std::fs::read_dir(dir.join("arguments")).unwrap();
    files
        .flat_map(|file| std::fs::read(file.unwrap().path()).unwrap())
        .collect()
}

fn is_on_disk(dir: &Path, name: &str) -> bool {
    String::from_utf8_lossy(&file_contents(dir)).contains(&format!("<{name}>"))
}

#[test]
fn erasure_removes_its_scope_from_the_files_and_keeps_the_rest() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), 64 << 20);
    let names = ["one", "two", "three", "kept"];
    insert(
        &store,
        (1..=150).flat_map(|number| names.map(|name| record(name, number))),
    );
    let [one, two, three, kept] = names.map(|name| record(name, 1));
    let scopes = [
        ErasureScope::Session(one.organization.clone(), one.session),
        ErasureScope::Agent(two.organization, two.agent),
        ErasureScope::Organization(three.organization),
    ];
    for ((count, scope), name) in (1..).zip(scopes).zip(names) {
        let erasure = Erasure {
            scope,
            until: Timestamp::MAX,
        };
        assert_eq!(store.count(&erasure).unwrap(), 150);
        assert!(is_on_disk(dir.path(), name));
        store.erase(&[erasure], count).unwrap();
        assert!(!is_on_disk(dir.path(), name), "{name}");
    }
    let by_age = Erasure {
        scope: ErasureScope::Global,
        until: Timestamp::from_nanos(148),
    };
    let foreign = Erasure {
        scope: ErasureScope::Session(one.organization, kept.session),
        until: Timestamp::MAX,
    };
    store.erase(&[by_age, foreign], 4).unwrap();
    drop(store);
    assert_eq!(numbers(&open(dir.path(), 64 << 20), "kept"), [149, 150]);
}

#[test]
fn erasure_without_matches_rewrites_the_file_only_after_a_deletion() {
    let dir = tempfile::tempdir().unwrap();
    let is_rewritten = |store: &RecordedArguments, count: u64| {
        let inode = || {
            std::fs::metadata(dir.path().join("arguments/calls.sqlite"))
                .unwrap()
                .ino()
        };
        let erasure = Erasure {
            scope: ErasureScope::Organization(record("old", 1).organization),
            until: Timestamp::ZERO,
        };
        let before = inode();
        store.erase(&[erasure], count).unwrap();
        inode() != before
    };
    let store = open(dir.path(), 64 << 20);
    insert(&store, [record("old", 1), record("new", 2)]);
    assert!(!is_rewritten(&store, 1));
    store.expire(Timestamp::from_nanos(10_001)).unwrap();
    drop(store);
    let store = open(dir.path(), 64 << 20);
    assert!(is_rewritten(&store, 2));
    assert!(!is_rewritten(&store, 3));
}

#[test]
fn expired_records_are_hidden_and_then_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), 64 << 20);
    insert(&store, [record("old", 1), record("new", 2)]);
    let (old, now) = (record("old", 1), Timestamp::from_nanos(10_001));
    assert_eq!(
        store
            .find(&CallQuery::Numbers(old.session, vec![1]), now)
            .unwrap(),
        []
    );
    store.expire(now).unwrap();
    assert!(!is_on_disk(dir.path(), "old") && is_on_disk(dir.path(), "new"));
}

#[test]
fn flood_evicts_neither_approvals_nor_a_smaller_organization() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), 256 << 10);
    let approval = ApprovalId::parse("apr_1").ok();
    insert(
        &store,
        [
            record("small", 1),
            RecordedCall {
                approval,
                ..record("large", 1)
            },
        ],
    );
    let batches = (1..20).map(|batch| (0..100).map(move |number| record("large", batch * 100 + number)));
    assert!(batches.map(|batch| insert(&store, batch)).sum::<usize>() > 1_000);
    store.expire(Timestamp::ZERO).unwrap();
    assert!(file_contents(dir.path()).len() <= 256 << 10);
    assert_eq!(numbers(&store, "small"), [1]);
    let large = numbers(&store, "large");
    assert!(large[0] == 1 && large[1] > 1_000, "{large:?}");
}

#[test]
fn repeated_call_keeps_the_masks_of_the_approval_request() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), 64 << 20);
    let call = |stage, number, params: &str| RecordedCall {
        stage,
        approval: ApprovalId::parse("apr_1").ok(),
        params_json: params.to_owned(),
        ..record("acme", number)
    };
    insert(
        &store,
        [
            call(Stage::Requested, 1, "<masked>"),
            call(Stage::Approved, 2, "<secret>"),
        ],
    );
    assert_eq!(numbers(&store, "acme"), [1, 2]);
    assert!(!is_on_disk(dir.path(), "secret"));
}

#[test]
fn late_approval_request_masks_the_repeated_call() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), 64 << 20);
    for (stage, number, params) in [
        (Stage::Approved, 2, "<secret>"),
        (Stage::Requested, 1, "<masked>"),
    ] {
        let call = RecordedCall {
            stage,
            approval: ApprovalId::parse("apr_1").ok(),
            params_json: params.to_owned(),
            ..record("acme", number)
        };
        insert(&store, [call]);
    }
    assert_eq!(numbers(&store, "acme"), [1, 2]);
    store.expire(Timestamp::ZERO).unwrap();
    assert!(is_on_disk(dir.path(), "masked") && !is_on_disk(dir.path(), "secret"));
}

#[test]
fn corrupt_database_is_discarded_and_positions_keep_increasing() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), 64 << 20);
    let cursor = Cursor {
        peer: u64::MAX,
        position: 7,
    };
    let duplicates = vec![record("acme", 1), record("acme", 1)];
    store.insert(duplicates, Some(cursor), |_| Ok(())).unwrap();
    assert_eq!(store.cursor(u64::MAX).unwrap(), 7);
    let [(position, _)] = <[_; 1]>::try_from(store.after(0).unwrap()).unwrap();
    drop(store);

    std::fs::write(dir.path().join("arguments/calls.sqlite"), [0xff; 8192]).unwrap();
    let store = open(dir.path(), 64 << 20);
    store.cursor(u64::MAX).unwrap_err();
    assert_eq!(store.cursor(u64::MAX).unwrap(), 0);
    insert(&store, [record("acme", 2)]);
    assert_eq!(store.after(position).unwrap().len(), 1);
}
