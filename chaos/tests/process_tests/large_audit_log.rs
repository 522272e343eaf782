//! Measures how a long audit log affects the time to start, to build a snapshot and to join.
//!
//! Generating millions of entries with real calls would take too long. The test therefore stops the
//! nodes and writes the entries directly into their state databases. The column family `audit`
//! contains the entries, and `rows` contains the seals and other records.

#![expect(
    clippy::expect_used,
    reason = "a failure in a test helper should fail the test"
)]

use chaos::cluster::Cluster;
use haltgate_audit::{Entry, Kind, Signer};
use haltgate_decision::Digest;
use haltgate_state_machine::row::{Row, bytes};
use rocksdb::{IteratorMode, WriteBatch};

use crate::mass_expiry::{
    MANUAL_SNAPSHOTS, copy_database_to_others, database, measure_snapshots_and_rejoin, session_with_one_call,
    start_all,
};

/// The database key of the row that describes the end of the audit chain, and the key prefix of
/// seals (see `crates/store/src/db_keys.rs`). A seal contains the signature for a range of audit
/// entries.
const CHAIN: [u8; 1] = [2];
const SEAL: u8 = 14;
/// The number of audit entries that each seal signs.
const ENTRIES_PER_SEAL: u64 = 500;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement that takes ten minutes and about 10 GB; set ENTRIES to change its size"]
async fn measure_ten_million_audit_entries() {
    let entries = std::env::var("ENTRIES").map_or(10_000_000, |entries| {
        entries.parse().expect("the value should be a number")
    });
    let mut cluster = Cluster::launch(3, MANUAL_SNAPSHOTS);
    cluster.set_budget("org/acme", "1000.00");
    session_with_one_call(&cluster).await;
    cluster.wait_idle();
    cluster.terminate_all();
    extend_chain(&cluster, entries / ENTRIES_PER_SEAL);
    copy_database_to_others(&cluster, "state-1");
    println!(
        "{entries} entries: all nodes serve after {:?}",
        start_all(&mut cluster)
    );
    // Wait until the nodes have moved the entries out of their states.
    let (mut previous, mut sizes) = (None, [None; 3]);
    while previous.replace(sizes) != Some(sizes) {
        tokio::time::sleep(std::time::Duration::from_secs(30)).await;
        sizes = [0, 1, 2].map(|node| cluster.metric(node, "haltgate_audit_history_bytes"));
    }
    measure_snapshots_and_rejoin(&mut cluster).await;
}

/// Extends the first node's audit chain with copies of an existing verdict entry, and returns its
/// new length.
///
/// The function adds `seals` seals, each of which signs `ENTRIES_PER_SEAL` entries. The entries are
/// linked and signed as the node would do it.
pub fn extend_chain(cluster: &Cluster, seals: u64) -> u64 {
    let seed = std::fs::read_to_string(cluster.dir().join("data-1/audit.key"))
        .expect("the signing key should be readable");
    let signer = Signer::from_seed(
        Digest::from_hex(seed.trim())
            .expect("the signing key should be hexadecimal")
            .as_bytes(),
    );
    let state = database(cluster, "state-1");
    let entries = state.cf_handle("audit").expect("the column family should exist");
    let verdict = state
        .iterator_cf(entries, IteratorMode::Start)
        .filter_map(|record| minicbor::decode::<Entry>(&record.ok()?.1).ok())
        .find(|entry| entry.kind == Kind::Verdict);
    // Read the row that describes the end of the chain.
    let rows = state.cf_handle("rows").expect("the column family should exist");
    let chain = state
        .get_cf(rows, CHAIN)
        .ok()
        .flatten()
        .expect("the chain row should exist");
    let (Ok(Row::Chain(mut chain)), Some(verdict)) = (minicbor::decode(&chain), verdict) else {
        unreachable!("a cluster that has decided a call has a chain row and a verdict entry")
    };
    assert_eq!(chain.sealed_to, chain.head.sequence);
    // Append the copies, and write each range together with its seal. `frontier` is the Merkle tree
    // over the entries' hashes.
    for _ in 0..seals {
        let (mut batch, mut appended) = (WriteBatch::default(), Vec::new());
        for _ in 0..ENTRIES_PER_SEAL {
            // Different hashes keep the entries from compressing to almost nothing.
            let copy = Entry {
                tool_params_hash: chain.head.hash.to_vec(),
                ..verdict.clone()
            };
            let linked = haltgate_audit::link(&chain.head, copy);
            chain.frontier.push(&linked.head.hash);
            chain.head = linked.head;
            batch.put_cf(entries, linked.entry.sequence.to_be_bytes(), bytes(&linked.entry));
            appended.push(linked.entry);
        }
        let seal = haltgate_audit::seal(&signer, &appended).expect("the entries should be sealed");
        chain.sealed_to = seal.to;
        batch.put_cf(
            rows,
            [[SEAL].as_slice(), &seal.to.to_be_bytes()].concat(),
            bytes(&Row::Seal(seal)),
        );
        state.write(batch).expect("the write should succeed");
    }
    // Store the new end of the chain.
    let length = chain.head.sequence;
    state
        .put_cf(rows, CHAIN, bytes(&Row::Chain(chain)))
        .expect("the write should succeed");
    length
}
