//! A log that an earlier release wrote gives the same state here, byte for byte: under its version of the rules this
//! binary behaves as that one did. One row that is written where it was not, or in other bytes, splits a cluster in
//! the middle of its upgrade.
//!
//! `cargo nextest run --workspace --run-ignored only -E "test(writes_a_log)"` writes `releases/N.cbor` for the newest version of this
//! release: once, when it is made.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test that breaks says where"
)]

#[path = "properties/generator.rs"]
mod generator;
#[path = "properties/log.rs"]
mod log;
#[path = "properties/lookup.rs"]
mod lookup;
#[path = "properties/names.rs"]
mod names;
#[path = "properties/rare_commands.rs"]
mod rare_commands;
#[path = "properties/step.rs"]
mod step;

use std::path::{Path, PathBuf};

use generator::{Cast, Rows};
use log::{batch, run};
use machine::row::Read as _;
use machine::{Batch, VERSION};
use proptest::collection::vec;
use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

const BATCHES: usize = 600;

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases")
}

/// The batches of a log, and what they came to: the chain's head and the digest of all changes.
type Log = (Vec<Batch>, Vec<u8>);

#[test]
fn logs_of_earlier_releases_give_the_state_that_they_gave() {
    let mut read = 0;
    for file in std::fs::read_dir(folder()).unwrap() {
        let path = file.unwrap().path();
        let (log, expected): Log = minicbor::decode(&std::fs::read(&path).unwrap()).unwrap();
        let (mut rows, mut chain) = (Rows::new(), Vec::new());
        for (place, batch) in log.iter().enumerate() {
            let applied = run(&mut rows, &chain, place, batch);
            chain.extend(applied.entries);
        }
        let came_to = rows.chain().unwrap().unwrap().fingerprint();
        assert_eq!(came_to.to_vec(), expected, "{}", path.display());
        read += 1;
    }
    assert!(read > 0, "no log of an earlier release");
}

#[test]
#[ignore = "writes a file of the repository"]
fn writes_a_log() {
    let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &[11; 32]);
    let mut runner = TestRunner::new_with_rng(Config::default(), rng);
    let steps = vec(step::step(), 1..5);
    let (mut rows, mut cast, mut now) = (Rows::new(), Cast::default(), 1_000_000_000);
    let (mut log, mut chain) = (Vec::new(), Vec::new());
    let mut commands = Cast::form(0);
    while log.len() < BATCHES {
        let batch = batch(log.len(), now, commands);
        let applied = run(&mut rows, &chain, log.len(), &batch);
        chain.extend(applied.entries);
        for (command, reply) in batch.commands.iter().zip(&applied.replies) {
            cast.learn(&rows, command, reply);
        }
        log.push(batch);
        let next = steps.new_tree(&mut runner).unwrap().current();
        commands = cast.commands(&rows, &chain, &mut now, &next);
        // The next release has to read every command of this one.
        commands.extend((log.len() % 4 == 0).then(|| rare_commands::seldom(log.len().try_into().unwrap())));
    }
    let came_to = rows.chain().unwrap().unwrap().fingerprint().to_vec();
    std::fs::create_dir_all(folder()).unwrap();
    std::fs::write(
        folder().join(format!("{VERSION}.cbor")),
        minicbor::to_vec((log, came_to)).unwrap(),
    )
    .unwrap();
}
