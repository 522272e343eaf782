//! Tests that the verifier detects each kind of tampering and reports the affected entry.
//!
//! The tests modify the sample chain of 12 entries that [`Chain`] describes. It has four seals
//! (signatures of ranges of entries), which cover the entries 1–3, 4–5, 6–8 and 9–10. Entry 5
//! retires the first signing key.

use super::{
    CHAIN_ID, Chain, chain, chain_signature_error, checkpoint_for, key_a, key_c, relink, unknown_key_error,
    verify,
};
use crate::crypto::signer::Signer;
use crate::detail::Detail;
use crate::entry::Entry;
use crate::error::{ChainError, Error};
use crate::kind::Kind;
use crate::seal::{SealedRange, seal};
use crate::transparency::checkpoint::Checkpoint;
use crate::verify::tests::field_mutations::MUTATIONS;

#[test]
fn modified_field_is_reported_at_its_entry() {
    let original = chain();
    // The positions include the start, middle and end of a seal and of the chain. The checkpoint
    // protects the unsealed entries.
    for position in [1_usize, 2, 3, 4, 6, 7, 8, 9, 10, 11, 12] {
        for (name, _, mutate) in MUTATIONS {
            let mut chain = original.clone();
            chain.checkpoint = Some(checkpoint_for(&original.entries, &key_c()));
            mutate(&mut chain.entries[position - 1]);
            let error = verify(&chain).unwrap_err();
            assert_eq!(
                error.sequence,
                u64::try_from(position).unwrap(),
                "{name} of {position}: {error}"
            );
        }
    }
}

#[test]
fn modified_sealed_entry_is_detected_without_a_checkpoint() {
    let original = chain();
    for position in 1..=10_usize {
        for (name, _, mutate) in MUTATIONS {
            let mut chain = original.clone();
            mutate(&mut chain.entries[position - 1]);
            let error = verify(&chain).unwrap_err();
            assert_eq!(
                error.sequence,
                u64::try_from(position).unwrap(),
                "{name} of {position}: {error}"
            );
        }
    }
}

#[test]
fn tampering_is_reported_at_the_affected_entry() {
    // Each case has a name, a modification, and the expected sequence number and cause of the
    // error.
    type Tamper = fn(&mut Chain);
    let cases: &[(&str, Tamper, u64, Error)] = &[
        (
            "entry removed",
            |chain| drop(chain.entries.remove(6)),
            7,
            Error::Missing { found: 8 },
        ),
        (
            "entries swapped",
            |chain| chain.entries.swap(5, 6),
            6,
            Error::Missing { found: 7 },
        ),
        (
            "entry repeated",
            |chain| chain.entries.insert(7, chain.entries[6].clone()),
            8,
            Error::Misplaced { found: 7 },
        ),
        (
            "entry inserted",
            |chain| {
                let forged = Entry {
                    sequence: 7,
                    ..chain.entries[5].clone()
                };
                chain.entries.insert(6, forged);
            },
            8,
            Error::Misplaced { found: 7 },
        ),
        (
            "inserted, later ones renumbered",
            |chain| {
                chain.entries.insert(6, chain.entries[5].clone());
                relink(&mut chain.entries);
            },
            8,
            chain_signature_error(6, 8),
        ),
        (
            "first entries removed",
            |chain| drop(chain.entries.drain(..3)),
            1,
            Error::HeadTruncated { found: 4 },
        ),
        (
            "all entries removed",
            |chain| {
                chain.entries.clear();
                chain.seals.clear();
            },
            1,
            Error::Empty,
        ),
        (
            "truncated within a sealed range",
            |chain| chain.entries.truncate(7),
            8,
            Error::SealBeyondEntries { to: 8 },
        ),
        (
            "seal removed",
            |chain| drop(chain.seals.remove(1)),
            4,
            Error::SealNotContiguous { from: 6 },
        ),
        (
            "seals swapped",
            |chain| chain.seals.swap(1, 2),
            4,
            Error::SealNotContiguous { from: 6 },
        ),
        (
            "seal repeated",
            |chain| chain.seals.insert(1, chain.seals[0].clone()),
            4,
            Error::SealNotContiguous { from: 1 },
        ),
        (
            "seal over fewer entries",
            |chain| chain.seals[2].to = 7,
            7,
            chain_signature_error(6, 7),
        ),
        (
            "chain signature flipped",
            |chain| chain.seals[2].chain_signature[0] ^= 1,
            8,
            chain_signature_error(6, 8),
        ),
        (
            "signature taken from another seal of the same key",
            |chain| chain.seals[1].chain_signature = chain.seals[0].chain_signature,
            5,
            chain_signature_error(4, 5),
        ),
        (
            "sealed by an unknown key",
            |chain| {
                chain.seals[2] = seal(&Signer::from_seed(&[9; 32]), &chain.entries[5..8]).unwrap();
            },
            6,
            unknown_key_error(&Signer::from_seed(&[9; 32])),
        ),
        (
            "sealed by an unknown key under a known key ID",
            |chain| {
                chain.seals[2] = seal(&Signer::from_seed(&[9; 32]), &chain.entries[5..8]).unwrap();
                chain.seals[2].key_id = key_c().key_id().to_owned();
            },
            8,
            chain_signature_error(6, 8),
        ),
        (
            "sealed by a key after its retirement",
            |chain| {
                chain.seals[2] = seal(&key_a(), &chain.entries[5..8]).unwrap();
            },
            6,
            Error::RetiredKey {
                key_id: key_a().key_id().to_owned(),
                retired_at: 5,
            },
        ),
        (
            "sealed across its own retirement",
            |chain| {
                chain.seals[1] = seal(&key_a(), &chain.entries[3..8]).unwrap();
                chain.seals.remove(2);
            },
            8,
            Error::RetiredKey {
                key_id: key_a().key_id().to_owned(),
                retired_at: 5,
            },
        ),
        (
            "sealed by a key that is registered within the same sealed range",
            |chain| {
                let attacker = Signer::from_seed(&[9; 32]);
                chain.entries[3].kind = Kind::KeyRegistered;
                chain.entries[3].detail = Detail::KeyRegistered {
                    public_key: attacker.public(),
                    node: "n".into(),
                };
                relink(&mut chain.entries);
                chain.seals[1] = seal(&attacker, &chain.entries[3..5]).unwrap();
            },
            4,
            unknown_key_error(&Signer::from_seed(&[9; 32])),
        ),
    ];
    for (name, tamper, sequence, cause) in cases {
        let mut chain = chain();
        tamper(&mut chain);
        assert_eq!(
            verify(&chain),
            Err(ChainError {
                sequence: *sequence,
                cause: cause.clone()
            }),
            "{name}"
        );
    }
}

#[test]
fn chain_signature_detects_relinking() {
    for (name, _, mutate) in MUTATIONS {
        let mut changed = chain();
        mutate(&mut changed.entries[6]);
        relink(&mut changed.entries);
        let (sequence, cause) = match *name {
            // Relinking reverts these two changes.
            "sequence" | "previous_hash" => continue,
            "chain_id" => (
                7,
                Error::OtherChain {
                    found: format!("{CHAIN_ID}x"),
                },
            ),
            _ => (8, chain_signature_error(6, 8)),
        };
        assert_eq!(verify(&changed), Err(ChainError { sequence, cause }), "{name}");
    }

    // Remove an entry, relink the rest, and shift the ranges to match.
    let mut shortened = chain();
    shortened.entries.remove(6);
    relink(&mut shortened.entries);
    shortened.seals[2].to = 7;
    shortened.seals[3].from = 8;
    shortened.seals[3].to = 9;
    assert_eq!(
        verify(&shortened),
        Err(ChainError {
            sequence: 7,
            cause: chain_signature_error(6, 7)
        })
    );

    // Remove an entire sealed range.
    let mut without_range = chain();
    without_range.entries.drain(5..8);
    relink(&mut without_range.entries);
    without_range.seals.remove(2);
    without_range.seals[2].from = 6;
    without_range.seals[2].to = 7;
    assert_eq!(
        verify(&without_range),
        Err(ChainError {
            sequence: 7,
            cause: chain_signature_error(6, 7)
        })
    );
}

#[test]
fn external_checkpoint_detects_truncation_and_rollback() {
    let stored = checkpoint_for(&chain().entries, &key_c());
    let resigned = |mut checkpoint: Checkpoint| {
        checkpoint.signatures.clear();
        checkpoint.sign(&key_c());
        checkpoint
    };
    let attacker = Signer::from_seed(&[9; 32]);
    // Each case has a name, a modification, a checkpoint, and the expected sequence number and
    // cause of the error.
    type Tamper = fn(&mut Chain);
    let cases: &[(&str, Tamper, Checkpoint, u64, Error)] = &[
        (
            "truncated at the end of a sealed range",
            |chain| chain.entries.truncate(10),
            stored.clone(),
            11,
            Error::TailTruncated { size: 12 },
        ),
        (
            "unsealed tail rewritten",
            |chain| {
                chain.entries[10].detail = Detail::Note {
                    note: "forged".into(),
                };
                relink(&mut chain.entries);
            },
            stored.clone(),
            12,
            Error::CheckpointHead { size: 12 },
        ),
        (
            "checkpoint whose size does not match its head hash",
            |_| {},
            resigned(Checkpoint {
                size: 11,
                ..stored.clone()
            }),
            11,
            Error::CheckpointHead { size: 11 },
        ),
        (
            "other root",
            |_| {},
            resigned(Checkpoint {
                root: [0; 32],
                ..stored.clone()
            }),
            12,
            Error::CheckpointRoot { size: 12 },
        ),
        (
            "checkpoint changed",
            |_| {},
            Checkpoint {
                head: [0; 32],
                ..stored.clone()
            },
            12,
            Error::CheckpointSignature {
                key_id: key_c().key_id().to_owned(),
            },
        ),
        (
            "other chain",
            |_| {},
            Checkpoint {
                chain_id: "other".into(),
                ..stored.clone()
            },
            12,
            Error::CheckpointChain {
                found: "other".into(),
            },
        ),
        (
            "signed by an unknown key",
            |_| {},
            checkpoint_for(&chain().entries, &attacker),
            12,
            Error::CheckpointUnsigned,
        ),
        (
            "signed by a key that was retired",
            |_| {},
            checkpoint_for(&chain().entries, &key_a()),
            12,
            Error::CheckpointUnsigned,
        ),
    ];
    for (name, tamper, checkpoint, sequence, cause) in cases {
        let mut chain = chain();
        tamper(&mut chain);
        chain.checkpoint = Some(checkpoint.clone());
        assert_eq!(
            verify(&chain),
            Err(ChainError {
                sequence: *sequence,
                cause: cause.clone()
            }),
            "{name}"
        );
    }
    // A correct checkpoint is accepted even if the chain has grown since it was signed.
    for size in [1, 5, 8, 12] {
        let signer = if size <= 5 { key_a() } else { key_c() };
        let mut chain = chain();
        chain.checkpoint = Some(checkpoint_for(&chain.entries[..size], &signer));
        assert!(verify(&chain).is_ok(), "checkpoint of {size}");
    }
}

#[test]
fn entry_is_signed_only_if_it_matches_its_seal() {
    let chain = chain();
    let keys = verify(&chain).unwrap().ring;
    let (seal, entries) = (&chain.seals[2], &chain.entries[5..8]);
    let range = SealedRange::verify(seal, &keys, entries.to_vec()).unwrap();
    let signature = range.sign_entry(&key_c(), &entries[0]).unwrap();
    let key = keys.signing(&signature.key_id, 6).unwrap();
    assert!(signature.verifies(key, &entries[0]));
    assert!(!signature.verifies(key, &entries[1]));
    assert_eq!(range.sign_entry(&key_c(), &chain.entries[8]), None);
    assert!(SealedRange::verify(seal, &keys, entries[1..].to_vec()).is_err());
    for position in 0..entries.len() {
        for (name, _, mutate) in MUTATIONS {
            let mut changed = entries.to_vec();
            mutate(&mut changed[position]);
            assert_eq!(range.sign_entry(&key_c(), &changed[position]), None, "{name}");
            assert!(SealedRange::verify(seal, &keys, changed).is_err(), "{name}");
        }
    }
}
