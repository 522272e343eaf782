//! Tests that a witness cosigns only checkpoints that extend the previous one, and tests of the
//! text format of inclusion proofs.

use super::WitnessError::{Inconsistent, Malformed, OtherChain, SizeMismatch, Unsigned};
use super::{Inclusion, Witness, WitnessError, request};
use crate::transparency::merkle::Prover;
use crate::{ChainHead, Checkpoint, Entry, Frontier, KeyRing, Kind, Signer, WitnessKey, link};

fn signer(number: u8) -> Signer {
    Signer::from_seed(&[number; 32])
}

/// Builds a request for a log with one entry per character of `entries`. `old` is the size that the
/// request claims for the witness's latest checkpoint, and `keys` lists the numbers of the signing
/// keys.
fn build_request(old: u64, entries: &str, keys: &[u8]) -> String {
    let size = entries.len().try_into().unwrap();
    let mut prover = Prover::consistency(old, size, Frontier::default());
    entries.bytes().for_each(|byte| prover.push(&[byte]));
    let mut checkpoint = Checkpoint::new("c", size, prover.tree().root(), [0; 32]).unwrap();
    checkpoint.signatures = keys
        .iter()
        .map(|key| checkpoint.signed_by(&signer(*key)))
        .collect();
    request(old, &prover.proof(&checkpoint.root).unwrap(), &checkpoint)
}

/// Sends a request to a witness that requires two nodes. Keys 2 and 3 belong to the same node, and
/// key 4 is retired.
fn send_to_witness(latest: Option<&Checkpoint>, request: &str) -> Result<Checkpoint, WitnessError> {
    let mut keys = KeyRing::default();
    for (key, node) in [(1, "a"), (2, "b"), (3, "b"), (4, "c")] {
        keys.trust(signer(key).public(), node).unwrap();
    }
    keys.retire(signer(4).key_id(), 100).unwrap();
    let key = WitnessKey::new("w", signer(9).public()).unwrap();
    Witness {
        key,
        signer: signer(9),
        chain_id: "c".to_owned(),
        signers: 2,
    }
    .add(&keys, latest, request, 7)
}

#[test]
fn witness_cosigns_only_consistent_checkpoints() {
    let signers = &[1, 2];
    let latest = send_to_witness(None, &build_request(0, "abc", signers)).unwrap();
    let valid = build_request(3, "abcde", signers);
    let padded = |hashes| request(3, &vec![[0; 32]; hashes], &latest);
    let mut other_head = Checkpoint::new("c", 3, latest.root, [1; 32]).unwrap();
    signers.iter().for_each(|key| other_head.sign(&signer(*key)));
    for (case, request, expected) in [
        ("an extension", valid.clone(), Ok(5)),
        ("the same checkpoint", build_request(3, "abc", signers), Ok(3)),
        ("a fork", build_request(3, "abXde", signers), Err(Inconsistent)),
        (
            "a fork of equal size",
            build_request(3, "abX", signers),
            Err(Inconsistent),
        ),
        ("another head", request(3, &[], &other_head), Err(Inconsistent)),
        (
            "a fork from an earlier size",
            build_request(2, "abXde", signers),
            Err(SizeMismatch(3)),
        ),
        (
            "a fork from size zero",
            build_request(0, "Xbcde", signers),
            Err(SizeMismatch(3)),
        ),
        (
            "a rollback",
            build_request(2, "ab", signers),
            Err(SizeMismatch(3)),
        ),
        (
            "a rollback from the current size",
            build_request(3, "ab", signers),
            Err(Malformed),
        ),
        ("one key twice", build_request(3, "abcd", &[1, 1]), Err(Unsigned)),
        ("one node twice", build_request(3, "abcd", &[2, 3]), Err(Unsigned)),
        ("a retired key", build_request(3, "abcd", &[1, 4]), Err(Unsigned)),
        ("an unknown key", build_request(3, "abcd", &[1, 5]), Err(Unsigned)),
        ("a modified size", valid.replace("\n5\n", "\n6\n"), Err(Unsigned)),
        ("another log", valid.replace("haltgate/", "x/"), Err(OtherChain)),
        ("a leading zero", valid.replace("old ", "old 0"), Err(Malformed)),
        ("surplus hashes", padded(63), Err(Inconsistent)),
        ("too many hashes", padded(64), Err(Malformed)),
    ] {
        assert_eq!(
            send_to_witness(Some(&latest), &request).map(|cosigned| cosigned.size),
            expected,
            "{case}"
        );
    }
}

#[test]
fn unknown_signatures_do_not_displace_the_cosignature() {
    let many_keys = Vec::from_iter(1..=64);
    assert_eq!(
        send_to_witness(None, &build_request(0, "a", &many_keys)).unwrap(),
        send_to_witness(None, &build_request(0, "a", &[1, 2])).unwrap()
    );
}

#[test]
fn inclusion_proof_matches_golden_text_and_proves_one_entry() {
    let blank = Entry::blank(Kind::Genesis, haltgate_decision::Timestamp::from_nanos(1));
    let first = link(&ChainHead::empty("c"), blank);
    let mut prover = Prover::inclusion(0, 2);
    prover.push(&first.head.hash);
    prover.push(&[]);
    let mut checkpoint = Checkpoint::new("c", 2, prover.tree().root(), [0; 32]).unwrap();
    checkpoint.sign(&signer(1));
    for (extra, line) in [("", ""), ("abc", "extra YWJj\n")] {
        let hashes = prover.proof(&checkpoint.root).unwrap();
        let proof = Inclusion {
            extra: extra.into(),
            index: 0,
            hashes,
            checkpoint: checkpoint.clone(),
        };
        let text = format!(
            "c2sp.org/tlog-proof@v1\n{line}index 0\nbjQLnP+zepicpUTmu3gKLHiQHT+zNzh2hRGjBhevoB0=\n\n{}",
            checkpoint.to_note()
        );
        assert_eq!(proof.to_string(), text);
        assert!(proof.proves(&first.entry));
        assert!(!proof.proves(&Entry {
            call_number: 1,
            ..first.entry.clone()
        }));
        assert_eq!(Inclusion::parse(&text), Some(proof));
    }
}
