//! Fuzz targets for the data that a node reads from clients, peers, storage and files.
//!
//! A target panics if it finds a bug, and returns `None` if the parser rejects the input. Results
//! that are assigned to `_` come from calls that only must not panic.

use std::fmt::Debug;
use std::path::Path;

use futures::FutureExt as _;
use haltgate_audit::transparency::merkle;
use haltgate_audit::transparency::witness::Inclusion;
use haltgate_audit::{Checkpoint, Detail, Entry, KeyRing, Start, Unsealed, Verifier, WitnessKey};
use haltgate_conversions::admin::normalize_revocation_key;
use haltgate_decision::Digest;
use haltgate_decision::identity::Identity;
use haltgate_protocol::audit_export::{Line, unhex_array};
use haltgate_protocol::proto::shackle::v1::PreExecRequest;
use haltgate_server::identity;
use haltgate_state_machine::command::Principal;
use haltgate_store::{Chunk, MemoryNode, Options, SnapshotInfo, Store};
use minicbor::{Decode, Encode};
use openraft::storage::RaftStateMachine as _;
use prost::Message as _;

/// Asserts that a value is unchanged after encoding and decoding. If it changed, a node would
/// diverge from its peers after a restart.
fn assert_round_trips<T: Encode<()> + for<'b> Decode<'b, ()> + PartialEq + Debug>(value: T) {
    assert_eq!(
        minicbor::decode::<T>(&haltgate_state_machine::row::bytes(&value)).unwrap(),
        value
    );
}

/// Parses a PreExec request, which an agent sends to ask whether a tool call may run.
pub fn pre_exec(bytes: &[u8]) -> Option<()> {
    let message = PreExecRequest::decode(bytes).ok()?;
    assert_round_trips(
        haltgate_conversions::agent::pre_exec(&message, Principal::cluster_wide("x"))
            .ok()?
            .call,
    );
    Some(())
}

/// Decodes a Raft log entry.
pub fn log_entry(bytes: &[u8]) -> Option<()> {
    if let openraft::EntryPayload::Normal(payload) = haltgate_store::decode_entry(bytes).ok()?.payload {
        assert_round_trips(payload.decode().ok()?);
    }
    Some(())
}

/// Decodes a command as a peer would forward it.
pub fn command(bytes: &[u8]) -> Option<()> {
    minicbor::decode::<haltgate_state_machine::Command>(bytes)
        .ok()
        .map(assert_round_trips)
}

/// Decodes a state row, or an audit entry as it is archived and sent between peers.
pub fn row(bytes: &[u8]) -> Option<()> {
    if let Ok(entry) = minicbor::decode::<Entry>(bytes) {
        interpret_entry(&entry);
        assert_round_trips(entry);
    }
    minicbor::decode::<haltgate_state_machine::row::Row>(bytes)
        .ok()
        .map(assert_round_trips)
}

/// Runs the code that interprets an audit entry, which must not panic.
fn interpret_entry(entry: &Entry) {
    _ = (
        Detail::from_canonical_bytes(&entry.detail.canonical_bytes()),
        format!("{:#}", entry.detail),
        haltgate_audit::facts::lines(entry),
        haltgate_audit::verdict_replay::recompute_verdict(entry),
    );
    _ = KeyRing::default().learn(entry);
}

/// Decodes the input as snapshot metadata. Also installs it as snapshot contents with matching
/// hashes, as a malicious peer could.
pub fn snapshot(bytes: &[u8]) -> Option<()> {
    if let Ok(info) = SnapshotInfo::decode(bytes) {
        assert_eq!(SnapshotInfo::decode(&info.encode()).unwrap(), info);
    }
    // The snapshot has one chunk, and its overall hash is the hash of the chunk's hash.
    let sha256 = *Digest::sha256(bytes).as_bytes();
    let info = SnapshotInfo {
        cluster_id: "c".to_owned(),
        applied: None,
        membership: Default::default(),
        chunks: 1,
        bytes: bytes.len().try_into().unwrap(),
        sha256: *Digest::sha256(&sha256).as_bytes(),
    };
    let mut store = Store::in_memory(&MemoryNode::new(1), Options::default()).unwrap();
    let mut receiving = store.snapshots.receive(info.clone()).unwrap();
    receiving
        .chunk(Chunk {
            number: 0,
            sha256,
            bytes: bytes.to_vec(),
        })
        .ok()?;
    let install = async {
        let data = receiving.finish().await.unwrap();
        store.state.install_snapshot(&info.meta(), data).await.ok()?;
        _ = store.reader.entries(1, 8);
        store.reader.state_hash().await.ok().map(drop)
    };
    install.now_or_never().unwrap()
}

/// Parses and verifies an audit log export, which may start at any entry.
pub fn export(bytes: &[u8]) -> Option<()> {
    let mut verifier = None;
    for line in str::from_utf8(bytes).ok()?.lines() {
        match serde_json::from_str(line).ok()? {
            Line::Entry(line) => {
                let entry = Entry::try_from(*line).ok()?;
                interpret_entry(&entry);
                let start = match entry.sequence {
                    1 => Start::Genesis,
                    sequence => Start::At { sequence },
                };
                verifier
                    .get_or_insert(Verifier::new(start, KeyRing::default()))
                    .push_entry(&entry)
                    .ok()?;
            }
            Line::Seal(line) => verifier.as_mut()?.push_seal(&line.try_into().ok()?).ok()?,
            Line::Key(line) => _ = unhex_array::<32>(&line.public_key, "public_key"),
        }
    }
    verifier?.finish(Unsealed::Allow).ok().map(drop)
}

/// Parses a node configuration file, including its guard.
pub fn config(bytes: &[u8]) -> Option<()> {
    let (text, unused_path) = (str::from_utf8(bytes).ok()?, Path::new("/nowhere"));
    let config = haltgate_server::Config::parse(text, unused_path, unused_path, std::iter::empty()).ok()?;
    _ = (config.raft_options(), config.members(), config.console_url());
    config.default_guard().ok().map(assert_round_trips)
}

/// Parses a certificate or a list of URI names. Checks that revoking an identity as the URI spells
/// it takes effect, because revocation compares identities as strings.
pub fn spiffe(bytes: &[u8]) -> Option<()> {
    _ = identity::from_certificate("d", bytes);
    _ = haltgate_server::identity::revocation_key::revocation_keys(bytes);
    let uris = str::from_utf8(bytes).ok()?.split(' ');
    let identity = Identity::from_uris("d", uris.clone()).ok()?.to_string();
    let mut paths = uris.filter_map(|uri| uri.strip_prefix("spiffe://d/"));
    assert!(
        paths.any(|path| normalize_revocation_key(path) == identity),
        "{identity}"
    );
    Some(())
}

/// Parses the input as a witness key, an inclusion proof and a checkpoint. Witness requests are
/// parsed in the same way as inclusion proofs.
pub fn checkpoint(bytes: &[u8]) -> Option<()> {
    let text = str::from_utf8(bytes).ok()?;
    _ = text.parse::<WitnessKey>();
    // No proof may verify for a made-up leaf. The consistency check only must not panic.
    if let Some(proof) = Inclusion::parse(text) {
        let tree = (proof.checkpoint.size, proof.checkpoint.root);
        assert!(!merkle::includes(tree, proof.index, b"made up", &proof.hashes));
        merkle::extends(tree, (proof.index, proof.checkpoint.head), &proof.hashes);
        assert_eq!(Inclusion::parse(&proof.to_string()), Some(proof));
    }
    let checkpoint = Checkpoint::parse(text).ok()?;
    assert_eq!(checkpoint.to_note().as_bytes(), bytes);
    Some(())
}
