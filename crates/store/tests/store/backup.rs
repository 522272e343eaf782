//! Backups: what is refused, and what a directory is after a restore.

use std::fs;
use std::path::{Path, PathBuf};

use audit::{Kind, Signer};
use decision::Timestamp;
use machine::command::{Principal, RegisterKey};
use machine::restore::Restore;
use machine::row::{Key, Read as _, Row, SessionStatus};
use machine::{Scope, invariants};
use sha2::{Digest as _, Sha256};
use store::{Backup, CHUNK_BYTES, Chunk, Options, Restoring, SnapshotData, Store, StoreError};

use crate::fixture::{SESSIONS, TempDir, apply, bulk, entries, member, recover};

/// Sessions besides the workload's: more than one step ends, and more than one chunk holds.
const MORE: u64 = 1_500;

async fn snapshot(dir: &TempDir) -> SnapshotData {
    let mut store = Store::open(&dir.path().join("old"), Options::default()).unwrap();
    apply(&mut store, entries(0..50)).await;
    apply(&mut store, vec![bulk(50, 1_000..1_000 + MORE)]).await;
    store.snapshots.build().await.unwrap()
}

fn written(dir: &TempDir, bytes: &[u8]) -> PathBuf {
    let file = dir.path().join("backup");
    fs::write(&file, bytes).unwrap();
    file
}

fn bytes_of(data: SnapshotData) -> Vec<u8> {
    data.file().flat_map(Result::unwrap).collect()
}

fn restore(backup: &Backup, into: &Path) -> Result<(), StoreError> {
    let order = Restore {
        chain_id: "cluster-b".to_owned(),
        by: Principal::of_cluster("cluster/restore/node-b"),
        justification: "fire".to_owned(),
        founder: RegisterKey {
            node: "b".to_owned(),
            public: Signer::from_seed(&[8; 32]).public(),
        },
        now: Timestamp::ZERO,
        backup: backup.digest(),
        revocations: Vec::new(),
        authorities: None,
    };
    Restoring::begin(into)?.finish(backup, &order, member("b"))
}

#[tokio::test]
async fn a_restored_directory_is_another_clusters_halted_and_without_a_session() {
    let dir = TempDir::new();
    let backup = Backup::open(&written(&dir, &bytes_of(snapshot(&dir).await))).unwrap();
    let new = dir.path().join("new");
    restore(&backup, &new).unwrap();
    for taken in [&new, &dir.path().join("old")] {
        let refused = restore(&backup, taken).unwrap_err().to_string();
        assert!(refused.contains("is not empty"), "{refused}");
    }

    let mut store = Store::open(&new, Options::default()).unwrap();
    recover(&mut store).await;
    assert_eq!(store.owner.identity().cluster_id, "cluster-b");
    assert_eq!(store.snapshots.current().unwrap().info().cluster_id, "cluster-b");
    let rows = store
        .reader
        .at(|view| invariants::rows_of(view))
        .unwrap()
        .unwrap();
    assert_eq!(invariants::broken(&rows), [""; 0]);
    assert!(rows.halt(&Scope::Global).unwrap().unwrap().engaged);
    let sessions = rows.iter().filter_map(|row| match row {
        (Key::Session(_), Row::Session(session)) => Some(session.status),
        _ => None,
    });
    let all = usize::try_from(SESSIONS + MORE).unwrap();
    assert_eq!(Vec::from_iter(sessions), vec![SessionStatus::Terminated; all]);
    let chain = store.reader.entries(1, usize::MAX).unwrap();
    let (last, before) = chain.split_last().unwrap();
    assert!(
        audit::chain::lead_to(before, last),
        "nothing is left of the old chain"
    );
    assert_eq!(
        last.sequence,
        store.reader.chain().unwrap().unwrap().head.sequence
    );
    assert_eq!(
        chain
            .iter()
            .filter(|entry| entry.kind == Kind::SessionEnded)
            .count(),
        all
    );
}

#[tokio::test]
async fn a_backup_that_is_cut_or_changed_anywhere_is_refused_in_words() {
    let dir = TempDir::new();
    let data = snapshot(&dir).await;
    assert!(data.info().chunks > 2);
    let whole = bytes_of(data);
    let frame = CHUNK_BYTES + 32;
    // All of the file's end, both sides of a chunk's, and some places within.
    let places = (whole.len() - 160..whole.len()).chain([0, 31, 32, frame - 1, frame, frame + 32]);
    let refused = |bytes: &[u8]| match Backup::open(&written(&dir, bytes)) {
        Err(StoreError::Backup { why, .. }) => why,
        other => unreachable!("{other:?}"),
    };
    for place in places.chain((1..8).map(|part| whole.len() / 8 * part)) {
        let cut = refused(&whole[..place]);
        assert!(cut.contains("cut short"), "{place}: {cut}");
        let mut flipped = whole.clone();
        flipped[place] ^= 1;
        refused(&flipped);
    }
    let swapped = [&whole[frame..2 * frame], &whole[..frame], &whole[2 * frame..]].concat();
    assert!(refused(&swapped).contains("not those that its end names"));
    assert!(refused(&whole[frame..]).contains("its end is damaged"));
    let newer = [&whole[..whole.len() - 2], b"2\n"].concat();
    assert!(refused(&newer).contains("newer format"));
}

#[tokio::test]
async fn a_backup_of_newer_rules_says_which_it_needs() {
    let dir = TempDir::new();
    let data = snapshot(&dir).await;
    let mut chunks = Vec::from_iter((0..data.info().chunks).map(|number| data.chunk(number).unwrap()));
    // The first record is the cluster's row, behind its tag, two lengths and its key.
    let Ok(Row::Cluster(mut cluster)) = minicbor::decode(&chunks[0].bytes[10..]) else {
        unreachable!()
    };
    cluster.version += 1;
    let row = machine::row::bytes(&Row::Cluster(cluster));
    chunks[0].bytes[10..10 + row.len()].copy_from_slice(&row);
    chunks[0].sha256 = Sha256::digest(&chunks[0].bytes).into();
    let mut info = data.info().clone();
    info.sha256 = Sha256::digest(Vec::from_iter(
        chunks.iter().flat_map(|chunk: &Chunk| chunk.sha256),
    ))
    .into();
    let store = Store::open(&dir.path().join("newer"), Options::default()).unwrap();
    let mut receiving = store.snapshots.receive(info).unwrap();
    chunks
        .into_iter()
        .for_each(|chunk| receiving.chunk(chunk).unwrap());
    let newer = bytes_of(receiving.finish().await.unwrap());
    let why = Backup::open(&written(&dir, &newer)).unwrap_err().to_string();
    let needs = format!("start a release that has version {}", machine::VERSION + 1);
    assert!(why.contains(&needs), "{why}");
}
