//! Tests of the data directory's lock, identity, format check and cleanup after a crash.

use std::fs;

use haltgate_store::{Options, Store, StoreError, Vote};
use openraft::storage::RaftLogStorage;
use tempfile::TempDir;

use crate::fixture::{append, apply, entries};

fn open(dir: &TempDir) -> Result<Store, StoreError> {
    Store::open(dir.path(), Options::default())
}

#[tokio::test]
async fn locked_directory_reports_the_process_id() {
    let dir = TempDir::new().unwrap();
    let store = open(&dir).unwrap();
    let error = open(&dir).unwrap_err();
    assert!(
        error
            .to_string()
            .contains(&format!("process {}", std::process::id())),
        "{error}"
    );
    // The directory stays locked until the last handle is dropped.
    let Store {
        log,
        state,
        reader,
        snapshots,
        history,
        pending_params,
        recorded_arguments,
        disk_monitor,
        identity,
    } = store;
    drop((
        state,
        reader,
        snapshots,
        history,
        pending_params,
        recorded_arguments,
        disk_monitor,
        identity,
    ));
    assert!(matches!(open(&dir), Err(StoreError::InUse { .. })));
    drop(log);
    open(&dir).unwrap();
}

#[tokio::test]
async fn identity_persists_and_cluster_id_is_set_once() {
    let dir = TempDir::new().unwrap();
    let store = open(&dir).unwrap();
    let original = store.identity.identity();
    assert_eq!(original.cluster_id, "");
    assert!(original.raft_id > 0 && original.created_at > 0);
    store.identity.set_cluster_id("a").unwrap();
    store.identity.set_cluster_id("a").unwrap();
    drop(store);
    let store = open(&dir).unwrap();
    let error = store.identity.set_cluster_id("b").unwrap_err();
    assert!(matches!(error, StoreError::OtherCluster { .. }), "{error}");
    let reopened = store.identity.identity();
    assert_eq!(
        (
            reopened.raft_id,
            reopened.created_at,
            reopened.cluster_id.as_str()
        ),
        (original.raft_id, original.created_at, "a")
    );
    assert_ne!(
        open(&TempDir::new().unwrap())
            .unwrap()
            .identity
            .identity()
            .raft_id,
        original.raft_id
    );
}

#[tokio::test]
async fn missing_identity_is_accepted_only_if_there_is_no_data() {
    let dir = TempDir::new().unwrap();
    drop(open(&dir).unwrap());
    // The databases are empty, so this looks like an interrupted first start.
    fs::remove_file(dir.path().join("IDENTITY")).unwrap();
    let mut store = open(&dir).unwrap();
    store.log.save_vote(&Vote::new(1, 1)).await.unwrap();
    drop(store);
    fs::remove_file(dir.path().join("IDENTITY")).unwrap();
    assert!(matches!(open(&dir), Err(StoreError::Corrupt(_))));

    let other = TempDir::new().unwrap();
    fs::write(other.path().join("unrelated.txt"), "text").unwrap();
    assert!(matches!(open(&other), Err(StoreError::Corrupt(_))));
}

#[tokio::test]
async fn missing_files_and_unsupported_formats_are_rejected() {
    let dir = TempDir::new().unwrap();
    drop(open(&dir).unwrap());
    let identity = dir.path().join("IDENTITY");
    let text = fs::read_to_string(&identity).unwrap();
    fs::write(&identity, text.replace("format=3", "format=4")).unwrap();
    assert!(matches!(
        open(&dir),
        Err(StoreError::NewerFormat {
            found: 4,
            supported: 3
        })
    ));
    fs::write(&identity, text.replace("format=3", "format=2")).unwrap();
    assert!(matches!(
        open(&dir),
        Err(StoreError::OlderFormat {
            found: 2,
            supported: 3
        })
    ));
    fs::write(&identity, "format=3\n").unwrap();
    assert!(matches!(open(&dir), Err(StoreError::Corrupt(_))));
    fs::write(&identity, &text).unwrap();
    // A missing log must not be recreated, because the node would forget its vote.
    fs::rename(dir.path().join("log"), dir.path().join("elsewhere")).unwrap();
    assert!(open(&dir).is_err());
    fs::remove_dir_all(dir.path().join("log")).unwrap();
    fs::rename(dir.path().join("elsewhere"), dir.path().join("log")).unwrap();
    // If a flipped bit makes CURRENT name another database, the real one must not be deleted.
    let current = dir.path().join("CURRENT");
    let text = fs::read_to_string(&current).unwrap();
    fs::write(&current, text.replace('1', "3")).unwrap();
    assert!(matches!(open(&dir), Err(StoreError::Corrupt(_))));
    fs::write(&current, text).unwrap();
    drop(open(&dir).unwrap());
    fs::remove_file(current).unwrap();
    assert!(matches!(open(&dir), Err(StoreError::Corrupt(_))));
}

#[tokio::test]
async fn unfinished_files_are_removed_at_startup() {
    let dir = TempDir::new().unwrap();
    let mut store = open(&dir).unwrap();
    append(&mut store, 0..9).await;
    apply(&mut store, entries(0..9)).await;
    let hash = store.reader.state_hash().await.unwrap();
    drop(store);
    let leftovers =
        ["state-2/000001.sst", "snapshot/0.part", "IDENTITY.part"].map(|name| dir.path().join(name));
    for leftover in &leftovers {
        fs::create_dir_all(leftover.parent().unwrap()).unwrap();
        fs::write(leftover, "half").unwrap();
    }
    let store = open(&dir).unwrap();
    assert_eq!(store.reader.state_hash().await.unwrap(), hash);
    assert!(!leftovers[0].exists() && !leftovers[1].exists());
}

#[tokio::test]
async fn new_volume_with_lost_and_found_counts_as_empty() {
    let dir = TempDir::new().unwrap();
    fs::create_dir(dir.path().join("lost+found")).unwrap();
    open(&dir).unwrap();
    assert!(dir.path().join("lost+found").exists());
}
