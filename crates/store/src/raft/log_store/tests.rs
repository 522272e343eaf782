//! Tests for corrupt log entries, the log cache and chunked reads.

use openraft::EntryPayload;
use openraft::RaftLogReader;
use openraft::impls::leader_id_adv::LeaderId;
use openraft::storage::{IOFlushed, RaftLogStorage, RaftLogStorageExt};

use super::READ_BYTES_MAX;
use crate::data_dir::memory::MemoryNode;
use crate::db_keys;
use crate::error::StoreError;
use crate::format::codec;
use crate::format::type_config::{Entry, LogId, Payload};
use crate::kv::memory::CrashSurvival;
use crate::kv::{Durability, Keyspace, KvStore, Op};
use crate::store::{Options, Store};

fn entry(index: u64, byte: u8) -> Entry {
    let log_id = LogId {
        leader_id: LeaderId { term: 1, node_id: 1 },
        index,
    };
    Entry {
        log_id,
        payload: EntryPayload::Normal(Payload::from_bytes(vec![byte; 8])),
    }
}

/// Writes entries 0 to 9, applies `op` directly to the database, and reopens the store.
async fn reopen_with(op: Op) -> Result<Store, StoreError> {
    let node = MemoryNode::new(1);
    let mut store = Store::in_memory(&node, Options::default()).unwrap();
    store
        .log
        .blocking_append((0..10).map(|index| entry(index, 0)))
        .await
        .unwrap();
    node.log().attach().write(&[op], Durability::Synced).unwrap();
    Store::in_memory(&node, Options::default())
}

fn key(index: u64) -> Vec<u8> {
    db_keys::number(index).to_vec()
}

#[tokio::test]
async fn corrupt_or_missing_entry_is_reported_with_its_index() {
    let put = |index, value: Vec<u8>| Op::Put(Keyspace::LogEntries, key(index), value);
    let cases = [
        put(4, vec![0xff]),
        put(4, codec::encode_entry(&entry(5, 0))),
        put(4, [codec::encode_entry(&entry(4, 0)), vec![0]].concat()),
        Op::Delete(Keyspace::LogEntries, key(4)),
    ];
    for op in cases {
        let mut store = reopen_with(op).await.unwrap();
        let mut reader = store.log.get_log_reader().await;
        for error in [
            reader.try_get_log_entries(0..10).await,
            reader.limited_get_log_entries(4, 10).await,
        ] {
            let error = error.unwrap_err().to_string();
            assert!(error.contains("log entry 4"), "{error}");
        }
        assert_eq!(reader.try_get_log_entries(0..4).await.unwrap().len(), 4);
    }
    // Opening the log decodes the last entry, and compares the first entry with the purged log ID.
    assert!(
        reopen_with(put(9, vec![0xff]))
            .await
            .unwrap_err()
            .to_string()
            .contains("log entry 9")
    );
    let purged = codec::encode_log_id(&entry(3, 0).log_id);
    let error = reopen_with(Op::Put(Keyspace::LogMeta, db_keys::PURGED.to_vec(), purged))
        .await
        .unwrap_err();
    assert!(
        error
            .to_string()
            .contains("log entry 4 is missing; the first stored entry is 0"),
        "{error}"
    );
}

/// An entry that replaces a truncated one must stay cached until its own write has finished.
#[tokio::test]
async fn cache_evicts_only_written_entries() {
    let node = MemoryNode::new(1);
    let options = Options {
        log_memory_bytes: 0,
        ..Options::default()
    };
    let mut store = Store::in_memory(&node, options).unwrap();
    store
        .log
        .blocking_append((0..5).map(|index| entry(index, 0)))
        .await
        .unwrap();
    store.log.truncate_after(Some(entry(2, 0).log_id)).await.unwrap();
    node.log().stall();
    for index in 3..5 {
        store
            .log
            .append([entry(index, 1)], IOFlushed::noop())
            .await
            .unwrap();
    }
    let mut reader = store.log.get_log_reader().await;
    let read = reader.try_get_log_entries(2..9).await.unwrap();
    assert_eq!(read, [entry(2, 0), entry(3, 1), entry(4, 1)]);
    assert!(node.log().run_next_write());
    assert_eq!(reader.try_get_log_entries(2..9).await.unwrap(), read);
    node.log().resume();
    assert_eq!(reader.try_get_log_entries(2..9).await.unwrap(), read);

    node.crash(CrashSurvival::Nothing);
    let mut store = Store::in_memory(&node, options).unwrap();
    let mut reader = store.log.get_log_reader().await;
    assert_eq!(reader.try_get_log_entries(2..9).await.unwrap(), read);
}

#[tokio::test]
async fn stream_reads_multiple_chunks_in_order() {
    use futures::StreamExt;
    let node = MemoryNode::new(1);
    let mut store = Store::in_memory(
        &node,
        Options {
            log_memory_bytes: 0,
            ..Options::default()
        },
    )
    .unwrap();
    let large = |index| Entry {
        payload: EntryPayload::Normal(Payload::from_bytes(vec![7; READ_BYTES_MAX / 3])),
        ..entry(index, 0)
    };
    store.log.blocking_append((0..10).map(large)).await.unwrap();
    let mut reader = store.log.get_log_reader().await;
    let read: Vec<_> = reader
        .entries_stream(1..=8)
        .await
        .map(Result::unwrap)
        .collect()
        .await;
    assert_eq!(read, (1..9).map(large).collect::<Vec<_>>());
}
