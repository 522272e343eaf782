//! Checks that replaying a log written by an earlier release produces the same state, byte for
//! byte.
//!
//! Under a given state machine version, every binary must behave identically. A single extra or
//! differently encoded row would make the replicas diverge during a rolling upgrade.
//!
//! When you make a release, write `recorded_logs/N.cbor` for its newest state machine version N:
//!
//! ```sh
//! cargo nextest run --workspace --run-ignored only -E "test(record_log_for_current_version)"
//! ```

use std::path::PathBuf;

use haltgate_state_machine::row::Read as _;
use haltgate_state_machine::{Batch, VERSION};
use proptest::collection::vec;
use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use crate::generator::{Generator, Rows};
use crate::log_batches::{batch, run};
use crate::{rare_commands, step};

/// The number of batches in a recorded log.
const BATCHES: usize = 600;

fn directory() -> PathBuf {
    PathBuf::from("tests/recorded_logs")
}

/// The batches of a log and the fingerprint of the resulting state, which covers the head of the
/// audit chain and the digest of all changes.
type Log = (Vec<Batch>, Vec<u8>);

#[test]
fn logs_of_earlier_releases_replay_to_the_same_state() {
    let mut logs_replayed = 0;
    for file in std::fs::read_dir(directory()).unwrap() {
        let path = file.unwrap().path();
        let (log, expected): Log = minicbor::decode(&std::fs::read(&path).unwrap()).unwrap();
        let (mut rows, mut chain) = (Rows::new(), Vec::new());
        for (index, batch) in log.iter().enumerate() {
            let applied = run(&mut rows, &chain, index, batch);
            chain.extend(applied.entries);
        }
        let fingerprint = rows.chain().unwrap().unwrap().fingerprint();
        assert_eq!(fingerprint.to_vec(), expected, "{}", path.display());
        logs_replayed += 1;
    }
    assert!(logs_replayed > 0, "tests/recorded_logs contains no logs");
}

#[test]
#[ignore = "writes a file in the repository"]
fn record_log_for_current_version() {
    let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &[11; 32]);
    let mut runner = TestRunner::new_with_rng(Config::default(), rng);
    let steps = vec(step::step(), 1..5);
    let (mut rows, mut generator, mut now) = (Rows::new(), Generator::default(), 1_000_000_000);
    let (mut log, mut chain) = (Vec::new(), Vec::new());
    // The first batch initializes the cluster with test guard 0. Each later batch is generated from
    // one to four random steps.
    let mut commands = Generator::initial_commands(0);
    while log.len() < BATCHES {
        let batch = batch(log.len(), now, commands);
        let applied = run(&mut rows, &chain, log.len(), &batch);
        chain.extend(applied.entries);
        for (command, reply) in batch.commands.iter().zip(&applied.replies) {
            generator.learn(&rows, command, reply);
        }
        log.push(batch);
        let next = steps.new_tree(&mut runner).unwrap().current();
        commands = generator.commands(&rows, &chain, &mut now, &next);
        // Include the rare commands, because the next release must be able to decode every command.
        commands
            .extend((log.len() % 4 == 0).then(|| rare_commands::rare_command(log.len().try_into().unwrap())));
    }
    let fingerprint = rows.chain().unwrap().unwrap().fingerprint().to_vec();
    std::fs::create_dir_all(directory()).unwrap();
    std::fs::write(
        directory().join(format!("{VERSION}.cbor")),
        minicbor::to_vec((log, fingerprint)).unwrap(),
    )
    .unwrap();
}
