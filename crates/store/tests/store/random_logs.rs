//! Checks that the same log always gives the same state, regardless of the backend, restarts,
//! crashes and snapshots (invariant I8 in docs/internals/specification.md). The logs contain random
//! commands of every kind.

use std::collections::BTreeMap;
use std::ops::Range;

use haltgate_state_machine::reply::Reply;
use haltgate_state_machine::{Command, invariants};
use haltgate_store::{CrashSurvival, Entry, MemoryNode, Options, Payload, StateHash, Store};
use openraft::EntryPayload;
use openraft::RaftSnapshotBuilder;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use proptest::collection::vec;
use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use tempfile::TempDir;

use crate::fixture::{Backend, Rng, apply, entry, log_id, recover};
use crate::generator::{Generator, Rows};
use crate::log_batches::{batch, run};
use crate::seed::seed;
use crate::step::step;

const COMMANDS: usize = 100_000;
/// The number of commands in the test that uses a new seed each time.
const COMMANDS_WITH_FRESH_SEED: usize = 10_000;
/// The number of commands between two checks of the state machine's invariants.
const CHECK_INTERVAL: usize = 1_000;

#[tokio::test]
async fn random_log_with_fixed_seed_gives_the_same_state_everywhere() {
    let (log, accepted) = generate([7; 32], COMMANDS);
    println!("{accepted:#?}");
    let never_accepted: Vec<_> = KINDS
        .iter()
        .filter(|kind| !accepted.contains_key(*kind))
        .collect();
    assert!(never_accepted.is_empty(), "never accepted: {never_accepted:?}");
    assert_same_state_everywhere(&log).await;
}

#[tokio::test]
async fn random_log_with_fresh_seed_gives_the_same_state_everywhere() {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&seed().to_be_bytes());
    let (log, _) = generate(bytes, COMMANDS_WITH_FRESH_SEED);
    assert_same_state_everywhere(&log).await;
}

async fn assert_same_state_everywhere(log: &[Entry]) {
    let (first, snapshot) = apply_in_large_groups_with_restarts(log).await;
    assert_eq!(first.applied_index, last_index(log));
    assert_eq!(apply_in_small_groups_with_crashes(log).await, first);
    assert_eq!(apply_after_snapshot(log, snapshot).await, first);
    assert_eq!(replay_in_empty_directory(log).await, first);
}

/// Generates a random log. Also returns the number of accepted commands of each kind.
///
/// Each batch is applied to in-memory rows as it is generated, so that later commands can refer to
/// the sessions and approvals that earlier ones created.
fn generate(seed: [u8; 32], count: usize) -> (Vec<Entry>, BTreeMap<&'static str, usize>) {
    let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &seed);
    let mut runner = TestRunner::new_with_rng(Config::default(), rng);
    let steps = vec(step(), 1..9);
    let (mut rows, mut generator, mut now) = (Rows::new(), Generator::default(), 1_000_000_000);
    let (mut log, mut audit_entries) = (vec![entry(0)], Vec::new());
    let mut accepted = BTreeMap::new();
    let mut generated = 0;
    let mut commands = Generator::initial_commands(0);
    while generated < count {
        // Count only batches, and not the membership entry at index 0.
        let position = log.len() - 1;
        let batch = batch(position, now, commands);
        let applied = run(&mut rows, &audit_entries, position, &batch);
        audit_entries.extend(applied.entries);
        for (command, reply) in batch.commands.iter().zip(&applied.replies) {
            generator.learn(&rows, command, reply);
            if is_accepted(command, reply) {
                *accepted.entry(kind(command)).or_default() += 1;
            }
        }
        // Check the invariants every `CHECK_INTERVAL` commands and at the end.
        let checks = generated / CHECK_INTERVAL;
        generated += batch.commands.len();
        if generated / CHECK_INTERVAL > checks || generated >= count {
            assert_eq!(
                invariants::violations(&rows),
                Vec::<String>::new(),
                "after {generated} commands"
            );
        }
        log.push(Entry {
            log_id: log_id(last_index(&log) + 1),
            payload: EntryPayload::Normal(Payload::encode(&batch)),
        });
        let next = steps.new_tree(&mut runner).unwrap().current();
        commands = generator.commands(&rows, &audit_entries, &mut now, &next);
    }
    (log, accepted)
}

/// Applies the log to RocksDB in large groups, with restarts. Also returns a snapshot from halfway.
async fn apply_in_large_groups_with_restarts(log: &[Entry]) -> (StateHash, haltgate_store::SnapshotData) {
    let backend = Backend::Rocks(TempDir::new().unwrap());
    let mut store = backend.open();
    let mut snapshot = None;
    let quarter = log.len() / 4;
    for part in 1..=4 {
        let until = if part == 4 { log.len() } else { part * quarter };
        // Build the snapshot halfway. The builder must be dropped before the store is reopened.
        if part == 3 {
            let mut builder = store.state.try_create_snapshot_builder(true).await.unwrap();
            snapshot = Some(builder.build_snapshot().await.unwrap().snapshot);
        }
        apply_up_to(&mut store, log, until, |_| 500).await;
        assert_eq!(invariant_violations(&store), Vec::<String>::new());
        drop(store);
        store = backend.open();
    }
    // Apply any entries that the last restart lost.
    apply_up_to(&mut store, log, log.len(), |_| 500).await;
    (store.reader.state_hash().await.unwrap(), snapshot.unwrap())
}

/// Applies the log to the in-memory backend in small groups, with a small cache and power losses.
async fn apply_in_small_groups_with_crashes(log: &[Entry]) -> StateHash {
    let node = MemoryNode::new(1);
    let options = Options {
        rows_max: 16,
        ..Options::default()
    };
    let mut rng = Rng(7);
    let mut store = Store::in_memory(&node, options).unwrap();
    for round in 1..=8 {
        let until = if round == 8 {
            log.len()
        } else {
            log.len() / 8 * round
        };
        apply_up_to(&mut store, log, until, |_| 1 + rng.below(40)).await;
        if round % 2 == 0 {
            store.reader.flush().await.unwrap();
        }
        if round < 8 {
            drop(store);
            node.crash(CrashSurvival::Prefix(rng.below(1_000)));
            store = Store::in_memory(&node, options).unwrap();
        }
    }
    store.reader.state_hash().await.unwrap()
}

/// Installs a snapshot on RocksDB and applies the rest of the log.
async fn apply_after_snapshot(log: &[Entry], snapshot: haltgate_store::SnapshotData) -> StateHash {
    let backend = Backend::Rocks(TempDir::new().unwrap());
    let mut store = backend.open();
    let mut receiving = store.snapshots.receive(snapshot.info().clone()).unwrap();
    while receiving.next() < snapshot.info().chunks {
        receiving
            .chunk(snapshot.chunk(receiving.next()).unwrap())
            .unwrap();
    }
    let received = receiving.finish().await.unwrap();
    let meta = received.info().meta();
    store.state.install_snapshot(&meta, received).await.unwrap();
    let installed = store.reader.progress().borrow().applied_index;
    assert!(installed > 0 && installed < last_index(log));
    apply_up_to(&mut store, log, log.len(), |_| 100).await;
    assert_eq!(invariant_violations(&store), Vec::<String>::new());
    store.reader.state_hash().await.unwrap()
}

/// Stores only the log, and lets startup recovery apply it.
async fn replay_in_empty_directory(log: &[Entry]) -> StateHash {
    let backend = Backend::Rocks(TempDir::new().unwrap());
    let mut store = backend.open();
    for part in log.chunks(1_000) {
        store.log.blocking_append(part.to_vec()).await.unwrap();
    }
    drop(store);
    let mut store = backend.open();
    store
        .log
        .save_committed(Some(log_id(last_index(log))))
        .await
        .unwrap();
    recover(&mut store).await;
    store.reader.state_hash().await.unwrap()
}

/// Applies the remaining entries below `until`. `size` returns the size of each group.
async fn apply_up_to(store: &mut Store, log: &[Entry], until: usize, mut size: impl FnMut(usize) -> u64) {
    let mut next = next_index(store);
    while next < until {
        let end = (next + usize::try_from(size(next)).unwrap()).min(until);
        apply(store, slice(log, next..end)).await;
        next = end;
    }
}

fn last_index(log: &[Entry]) -> u64 {
    log.last().map_or(0, |entry| entry.log_id.index)
}

fn slice(log: &[Entry], range: Range<usize>) -> Vec<Entry> {
    log[range].to_vec()
}

fn next_index(store: &Store) -> usize {
    let applied = store.reader.at(|view| view.applied()).unwrap();
    applied.map_or(0, |id| usize::try_from(id.index).unwrap() + 1)
}

fn invariant_violations(store: &Store) -> Vec<String> {
    store.reader.at(|view| invariants::check(view)).unwrap().unwrap()
}

/// Returns whether a command took effect. `RecordAuthFailure` always does, regardless of its reply.
fn is_accepted(command: &Command, reply: &Reply) -> bool {
    matches!(command, Command::RecordAuthFailure(_))
        || !matches!(reply, Reply::Refused(_) | Reply::Reevaluate(_))
}

/// The kinds of commands that the log with the fixed seed must have accepted at least once.
const KINDS: [&str; 18] = [
    "Init",
    "Register",
    "PreExec",
    "PostExec",
    "RecordHeartbeats",
    "EndSession",
    "FireTimers",
    "ChangeBudget",
    "PutGuard",
    "Engage",
    "Release",
    "Session",
    "RegisterKey",
    "Seal",
    "RecordMembership",
    "RecordAuthFailure",
    "Decide",
    "Redeem",
];

fn kind(command: &Command) -> &'static str {
    match command {
        Command::Init(_) => "Init",
        Command::Register(_) => "Register",
        Command::Delegate(_) => "Delegate",
        Command::PreExec(_) => "PreExec",
        Command::PostExec(_) => "PostExec",
        Command::RecordHeartbeats(_) => "RecordHeartbeats",
        Command::EndSession(_) => "EndSession",
        Command::FireTimers => "FireTimers",
        Command::ChangeBudget(_) => "ChangeBudget",
        Command::PutGuard(_) => "PutGuard",
        Command::PutBundle(_) => "PutBundle",
        Command::ClearLabels(_) => "ClearLabels",
        Command::Engage(_) => "Engage",
        Command::Release(_) => "Release",
        Command::DetectorReport(_) => "DetectorReport",
        Command::CheckIn(_) => "CheckIn",
        Command::RequireCheckIn(_) => "RequireCheckIn",
        Command::Session(_) => "Session",
        Command::RegisterKey(_) => "RegisterKey",
        Command::RecordRetention(_) => "RecordRetention",
        Command::Seal(_) => "Seal",
        Command::RecordMembership(_) => "RecordMembership",
        Command::RecordAuthFailure(_) => "RecordAuthFailure",
        Command::Decide(_) => "Decide",
        Command::ForgetAnswer(_) => "ForgetAnswer",
        Command::RevealSecrets(_) => "RevealSecrets",
        Command::ViewArguments(_) => "ViewArguments",
        Command::EraseArguments(_) => "EraseArguments",
        Command::RenewHolds(_) => "RenewHolds",
        Command::Redeem(_) => "Redeem",
        Command::ActivateVersion(_) => "ActivateVersion",
        Command::ResetLatch(_) => "ResetLatch",
        Command::AbortCall(_) => "AbortCall",
        Command::ReconcileCall(_) => "ReconcileCall",
        Command::RetireKey(_) => "RetireKey",
        Command::SetRevocation(_) => "SetRevocation",
        Command::IssueCredential(_) => "IssueCredential",
        Command::RevokeCredential(_) => "RevokeCredential",
        Command::OpenConsole(_) => "OpenConsole",
        Command::TouchConsoleSession(_) => "TouchConsoleSession",
        Command::ChangeChannel(_) => "ChangeChannel",
        Command::AdvanceChannelCursor(_) => "AdvanceChannelCursor",
        Command::SetPriceTable(_) => "SetPriceTable",
        Command::SetIssuer(_) => "SetIssuer",
        Command::SignIn(_) => "SignIn",
        Command::SignOut(_) => "SignOut",
        Command::SuspendUser(_) => "SuspendUser",
        Command::UpdateLogin(_) => "UpdateLogin",
    }
}
