//! What a long audit chain costs a start, a snapshot and a node that joins.

#![expect(
    clippy::expect_used,
    reason = "what goes wrong in a test's helper fails the test"
)]

use audit::{Entry, Kind, Signer};
use chaos::cluster::Cluster;
use decision::Digest;
use machine::row::{Row, bytes};
use rocksdb::{IteratorMode, WriteBatch};

use crate::mass_expiry::{
    SNAPSHOTS_BY_HAND, called_session, database, hand_on, snapshots_and_a_join, start_all,
};

/// The key of the chain's row, and the first byte of a seal's (`store/src/keys.rs`).
const CHAIN: [u8; 1] = [2];
const SEAL: u8 = 14;
/// Entries under one seal, and the seals that stay with the state: as many as ever do.
const SEALED: u64 = 500;
const RECENT: u64 = 64;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "prints times; takes ten minutes and some 10 GB; `ENTRIES` says another number"]
async fn measure_ten_million_audit_entries() {
    let entries = std::env::var("ENTRIES").map_or(10_000_000, |entries| entries.parse().expect("the value should be a number"));
    let mut cluster = Cluster::form(3, SNAPSHOTS_BY_HAND);
    cluster.fund("org/acme", "1000.00");
    called_session(&cluster).await;
    cluster.wait_idle();
    (0..3).for_each(|node| cluster.kill(node));
    lengthen(&cluster, entries / SEALED, RECENT);
    hand_on(&cluster, "state-1");
    hand_on(&cluster, "archive");
    println!(
        "{entries} entries: all nodes serve after {:?}",
        start_all(&mut cluster)
    );
    snapshots_and_a_join(&mut cluster).await;
}

/// Continues the first node's chain by so many seals over copies of its verdict, linked, signed and archived as it would, but for
/// the recent ones. Gives its length.
pub fn lengthen(cluster: &Cluster, seals: u64, recent: u64) -> u64 {
    let seed = std::fs::read_to_string(cluster.dir().join("data-1/audit.key")).expect("its key");
    let signer = Signer::from_seed(Digest::from_hex(seed.trim()).expect("digits").as_bytes());
    let (state, archive) = (database(cluster, "state-1"), database(cluster, "archive"));
    let mut verdict = None;
    for name in ["audit", "rows"] {
        let [from, to] = [&state, &archive].map(|db| db.cf_handle(name).expect("a family"));
        let records = state
            .iterator_cf(from, IteratorMode::Start)
            .map(|record| record.expect("a record"));
        for (key, value) in records.filter(|(key, _)| name == "audit" || key.starts_with(&[SEAL])) {
            let entry = minicbor::decode::<Entry>(&value).ok();
            verdict = verdict.or(entry.filter(|entry| entry.kind == Kind::Verdict));
            archive.put_cf(to, &key, value).expect("it is archived");
            state.delete_cf(from, key).expect("it goes");
        }
    }
    let rows = state.cf_handle("rows").expect("the rows");
    let chain = state.get_cf(rows, CHAIN).ok().flatten().expect("a chain");
    let (Ok(Row::Chain(mut chain)), Some(verdict)) = (minicbor::decode(&chain), verdict) else {
        unreachable!("a cluster that has decided a call has both")
    };
    assert_eq!(chain.sealed_to, chain.head.sequence);
    for left in (0..seals).rev() {
        let db = if left < recent { &state } else { &archive };
        let [entries, rows] = ["audit", "rows"].map(|name| db.cf_handle(name).expect("a family"));
        let (mut batch, mut made) = (WriteBatch::default(), Vec::new());
        for _ in 0..SEALED {
            let linked = audit::link(&chain.head, verdict.clone());
            chain.frontier.push(&linked.head.hash);
            chain.head = linked.head;
            batch.put_cf(entries, linked.entry.sequence.to_be_bytes(), bytes(&linked.entry));
            made.push(linked.entry);
        }
        let seal = audit::seal(&signer, &made).expect("a range");
        chain.sealed_to = seal.to;
        batch.put_cf(
            rows,
            [[SEAL].as_slice(), &seal.to.to_be_bytes()].concat(),
            bytes(&Row::Seal(seal)),
        );
        db.write(batch).expect("it is written");
    }
    let length = chain.head.sequence;
    state
        .put_cf(rows, CHAIN, bytes(&Row::Chain(chain)))
        .expect("it is written");
    for name in ["audit", "rows"] {
        archive
            .flush_cf(archive.cf_handle(name).expect("a family"))
            .expect("tables");
    }
    length
}
