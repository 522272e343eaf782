//! Tests of the audit log verifier, and the sample chain that its submodules share.

use haltgate_decision::value::time::Timestamp;
use haltgate_decision::verdict::Verdict;

use super::{Start, Unsealed, Verified, Verifier};
use crate::canonical_encoding;
use crate::chain::{ChainHead, link};
use crate::crypto::keyring::KeyRing;
use crate::crypto::signer::Signer;
use crate::detail::Detail;
use crate::entry::Entry;
use crate::error::{ChainError, Error};
use crate::kind::Kind;
use crate::seal::{Seal, seal};
use crate::transparency::checkpoint::Checkpoint;
use crate::transparency::merkle::Frontier;

const CHAIN_ID: &str = "chain-1";

/// A chain of 12 entries. Entry 1 is the genesis, entries 2 and 3 register keys b and c, entry 5
/// retires key a, and the others are verdicts. Key a seals 1–3 and 4–5, key c seals 6–8, and key b
/// seals 9–10. Entries 11 and 12 are unsealed.
#[derive(Clone)]
struct Chain {
    entries: Vec<Entry>,
    seals: Vec<Seal>,
    checkpoint: Option<Checkpoint>,
}

fn key_a() -> Signer {
    Signer::from_seed(&[0xa; 32])
}

fn key_b() -> Signer {
    Signer::from_seed(&[0xb; 32])
}

fn key_c() -> Signer {
    Signer::from_seed(&[0xc; 32])
}

fn chain() -> Chain {
    let mut head = ChainHead::empty(CHAIN_ID);
    let mut entries = Vec::new();
    for sequence in 1..=12 {
        let time = Timestamp::from_nanos(1_700_000_000_000_000_000 + sequence);
        let entry = match sequence {
            1 => Entry::blank(Kind::Genesis, time),
            2 | 3 => Entry {
                detail: Detail::KeyRegistered {
                    public_key: if sequence == 2 { key_b() } else { key_c() }.public(),
                    node: "b".into(),
                },
                ..Entry::blank(Kind::KeyRegistered, time)
            },
            5 => Entry {
                detail: Detail::KeyRetired {
                    key_id: key_a().key_id().into(),
                },
                ..Entry::blank(Kind::KeyRetired, time)
            },
            _ => Entry {
                session_id: "s".into(),
                call_number: sequence,
                verdict: Some(Verdict::Allow),
                ..Entry::blank(Kind::Verdict, time)
            },
        };
        let linked = link(&head, entry);
        entries.push(linked.entry);
        head = linked.head;
    }
    let seals = vec![
        seal(&key_a(), &entries[..3]).unwrap(),
        seal(&key_a(), &entries[3..5]).unwrap(),
        seal(&key_c(), &entries[5..8]).unwrap(),
        seal(&key_b(), &entries[8..10]).unwrap(),
    ];
    Chain {
        entries,
        seals,
        checkpoint: None,
    }
}

fn checkpoint_for(entries: &[Entry], signer: &Signer) -> Checkpoint {
    let mut tree = Frontier::default();
    for entry in entries {
        tree.push(&canonical_encoding::hash(entry));
    }
    let last = entries.last().unwrap();
    let mut checkpoint = Checkpoint::new(
        CHAIN_ID,
        last.sequence,
        tree.root(),
        canonical_encoding::hash(last),
    )
    .unwrap();
    checkpoint.sign(signer);
    checkpoint
}

fn trusted_keys() -> KeyRing {
    let mut ring = KeyRing::default();
    ring.trust(key_a().public(), "a").unwrap();
    ring
}

fn verify(chain: &Chain) -> Result<Verified, ChainError> {
    verify_from(chain, Start::Genesis, trusted_keys(), Unsealed::Allow)
}

fn verify_from(
    chain: &Chain,
    start: Start,
    ring: KeyRing,
    unsealed: Unsealed,
) -> Result<Verified, ChainError> {
    let mut verifier = Verifier::new(start, ring);
    if let Some(checkpoint) = &chain.checkpoint {
        verifier = verifier.with_checkpoint(checkpoint.clone());
    }
    let mut seals = chain.seals.iter().peekable();
    for entry in &chain.entries {
        verifier.push_entry(entry)?;
        while let Some(seal) = seals.next_if(|seal| seal.to == entry.sequence) {
            verifier.push_seal(seal)?;
        }
    }
    for seal in seals {
        verifier.push_seal(seal)?;
    }
    verifier.finish(unsealed)
}

/// Renumbers and relinks the entries, as an attacker without a key could. Entry IDs and signatures
/// are unchanged.
fn relink(entries: &mut [Entry]) {
    let mut previous = [0; 32];
    for (entry, sequence) in entries.iter_mut().zip(1..) {
        entry.sequence = sequence;
        entry.previous_hash = previous;
        previous = canonical_encoding::hash(entry);
    }
}

fn chain_signature_error(from: u64, to: u64) -> Error {
    Error::ChainSignature { from, to }
}

fn unknown_key_error(signer: &Signer) -> Error {
    Error::UnknownKey {
        key_id: signer.key_id().to_owned(),
    }
}

#[test]
fn unmodified_chain_verifies_with_only_the_first_key() {
    let mut chain = chain();
    chain.checkpoint = Some(checkpoint_for(&chain.entries, &key_c()));
    let verified = verify(&chain).unwrap();
    assert_eq!(
        (verified.entries, verified.first, verified.last, verified.unsealed),
        (12, 1, 12, 2)
    );
    assert_eq!(verified.head.hash, canonical_encoding::hash(&chain.entries[11]));
    assert_eq!(verified.root, chain.checkpoint.map(|checkpoint| checkpoint.root));
    assert_eq!(verified.ring.iter().count(), 3);
}

#[test]
fn unsealed_tail_is_rejected_unless_allowed() {
    let mut chain = chain();
    let result = verify_from(&chain, Start::Genesis, trusted_keys(), Unsealed::Refuse);
    assert_eq!(
        result,
        Err(ChainError {
            sequence: 11,
            cause: Error::Unsealed { to: 12 }
        })
    );
    chain.entries.truncate(10);
    assert!(verify_from(&chain, Start::Genesis, trusted_keys(), Unsealed::Refuse).is_ok());
}

#[test]
fn seal_by_an_unregistered_untrusted_key_is_rejected() {
    let result = verify_from(&chain(), Start::Genesis, KeyRing::default(), Unsealed::Allow);
    assert_eq!(
        result,
        Err(ChainError {
            sequence: 1,
            cause: unknown_key_error(&key_a())
        })
    );
}

#[test]
fn partial_chain_verifies_from_a_trusted_head_or_sequence() {
    let full = chain();
    let ring = verify(&full).unwrap().ring;
    let mut tree = Frontier::default();
    for entry in &full.entries[..5] {
        tree.push(&canonical_encoding::hash(entry));
    }
    let head = ChainHead {
        chain_id: CHAIN_ID.into(),
        sequence: 5,
        hash: canonical_encoding::hash(&full.entries[4]),
    };
    let mut partial = Chain {
        entries: full.entries[5..].to_vec(),
        seals: full.seals[2..].to_vec(),
        checkpoint: Some(checkpoint_for(&full.entries, &key_c())),
    };
    let after_head = Start::After {
        head: head.clone(),
        tree: Some(tree),
    };
    let verified = verify_from(&partial, after_head.clone(), ring.clone(), Unsealed::Allow).unwrap();
    assert_eq!((verified.first, verified.last, verified.entries), (6, 12, 7));
    assert_eq!(
        verified.root,
        partial.checkpoint.as_ref().map(|checkpoint| checkpoint.root)
    );

    let wrong_start = Start::After {
        head: ChainHead {
            hash: [0; 32],
            ..head
        },
        tree: None,
    };
    let result = verify_from(&partial, wrong_start, ring.clone(), Unsealed::Allow);
    assert_eq!(
        result,
        Err(ChainError {
            sequence: 6,
            cause: Error::Unlinked
        })
    );

    // A checkpoint at the trusted head can be compared with it, but an older one cannot.
    partial.checkpoint = Some(checkpoint_for(&full.entries[..5], &key_a()));
    assert!(verify_from(&partial, after_head.clone(), ring.clone(), Unsealed::Allow).is_ok());
    partial.checkpoint = Some(checkpoint_for(&full.entries[..4], &key_a()));
    let result = verify_from(&partial, after_head.clone(), ring.clone(), Unsealed::Allow);
    assert_eq!(
        result,
        Err(ChainError {
            sequence: 4,
            cause: Error::CheckpointNotCompared { size: 4 }
        })
    );
    partial.checkpoint = None;

    // Verification can start in the middle of a seal, because the chain signature needs only the
    // last hash.
    partial.entries.remove(0);
    let verified = verify_from(&partial, Start::At { sequence: 7 }, ring.clone(), Unsealed::Allow).unwrap();
    assert_eq!((verified.first, verified.last, verified.root), (7, 12, None));
    let middle = ChainHead {
        chain_id: CHAIN_ID.into(),
        sequence: 6,
        hash: canonical_encoding::hash(&full.entries[5]),
    };
    let after_middle = Start::After {
        head: middle,
        tree: None,
    };
    let verified = verify_from(&partial, after_middle, ring.clone(), Unsealed::Allow).unwrap();
    assert_eq!((verified.first, verified.last, verified.root), (7, 12, None));
    let result = verify_from(&partial, after_head, ring.clone(), Unsealed::Allow);
    assert_eq!(
        result,
        Err(ChainError {
            sequence: 6,
            cause: Error::HeadTruncated { found: 7 }
        })
    );
    let result = verify_from(&partial, Start::Genesis, ring, Unsealed::Allow);
    assert_eq!(
        result,
        Err(ChainError {
            sequence: 1,
            cause: Error::HeadTruncated { found: 7 }
        })
    );
}

#[test]
fn first_error_is_returned_by_every_later_call() {
    let chain = chain();
    let mut verifier = Verifier::new(Start::Genesis, trusted_keys());
    let error = verifier.push_entry(&chain.entries[1]).unwrap_err();
    assert_eq!(verifier.push_entry(&chain.entries[0]), Err(error.clone()));
    assert_eq!(verifier.push_seal(&chain.seals[0]), Err(error.clone()));
    assert_eq!(verifier.finish(Unsealed::Allow), Err(error));
}

#[test]
fn seal_requires_a_linked_range_and_round_trips() {
    let chain = chain();
    let gap = [chain.entries[0].clone(), chain.entries[2].clone()];
    assert!(matches!(
        seal(&key_a(), &gap),
        Err(Error::InvalidSealRange { .. })
    ));
    assert!(matches!(seal(&key_a(), &[]), Err(Error::InvalidSealRange { .. })));
    let stored = minicbor::to_vec(&chain.seals[0]).unwrap();
    assert_eq!(minicbor::decode::<Seal>(&stored).unwrap(), chain.seals[0]);
}

#[test]
fn empty_input_is_rejected() {
    let head = ChainHead {
        chain_id: CHAIN_ID.into(),
        sequence: 5,
        hash: [0; 32],
    };
    let starts = [
        (Start::Genesis, 1),
        (Start::After { head, tree: None }, 6),
        (Start::At { sequence: 7 }, 7),
    ];
    for (start, sequence) in starts {
        let result = Verifier::new(start, trusted_keys()).finish(Unsealed::Allow);
        assert_eq!(
            result,
            Err(ChainError {
                sequence,
                cause: Error::Empty
            })
        );
    }
}

pub(crate) mod field_mutations;
mod tampering;
mod trust_anchors;
