//! Tests of how much of a chain each kind of trust anchor authenticates.
//!
//! A trust anchor is information that the auditor obtained outside the log: a public key, the hash
//! of the first entry, or a checkpoint.
//!
//! The first entry of an audit chain is called the genesis. `anchored.to` is the last entry that
//! the anchors authenticate. In these tests, a chain is an (entries, seals) pair.

use std::collections::BTreeMap;

use haltgate_decision::value::time::Timestamp;

use super::{checkpoint_for, key_a, key_b};
use crate::canonical_encoding;
use crate::chain::{ChainHead, link};
use crate::crypto::keyring::KeyRing;
use crate::crypto::signer::{Signer, chain_id};
use crate::detail::Detail;
use crate::entry::Entry;
use crate::error::{ChainError, Error};
use crate::kind::Kind;
use crate::seal::{Seal, seal};
use crate::transparency::checkpoint::Checkpoint;
use crate::verify::{Start, TrustAnchor, Unsealed, Verified, Verifier};

const CHAIN_ID: &str = "chain-1";

fn chain(keys: [&Signer; 2], ranges: &[(usize, &Signer)]) -> (Vec<Entry>, Vec<Seal>) {
    chain_with_id(CHAIN_ID, keys, ranges)
}

/// Builds 12 entries as a cluster would. Entries 2 and 3 register the two keys. Each item of
/// `ranges` gives the last entry of a seal and its signer.
fn chain_with_id(id: &str, keys: [&Signer; 2], ranges: &[(usize, &Signer)]) -> (Vec<Entry>, Vec<Seal>) {
    let mut head = ChainHead::empty(id);
    let mut entries = Vec::new();
    for sequence in 1..=12_u64 {
        let time = Timestamp::from_nanos(1_700_000_000_000_000_000 + sequence);
        let entry = match sequence {
            1 => Entry::blank(Kind::Genesis, time),
            2 | 3 => Entry {
                detail: Detail::KeyRegistered {
                    public_key: keys[usize::from(sequence == 3)].public(),
                    node: "n".into(),
                },
                ..Entry::blank(Kind::KeyRegistered, time)
            },
            _ => Entry::blank(Kind::Verdict, time),
        };
        let linked = link(&head, entry);
        entries.push(linked.entry);
        head = linked.head;
    }
    let mut from = 0;
    let seals = ranges.iter().map(|(to, signer)| {
        let sealed = seal(signer, &entries[from..*to]).unwrap();
        from = *to;
        sealed
    });
    let seals = seals.collect();
    (entries, seals)
}

#[derive(Default)]
struct Anchors {
    keys: Vec<Signer>,
    genesis: Option<[u8; 32]>,
    checkpoint: Option<Checkpoint>,
}

fn verify((entries, seals): &(Vec<Entry>, Vec<Seal>), anchors: Anchors) -> Result<Verified, ChainError> {
    let mut ring = KeyRing::default();
    for key in anchors.keys {
        ring.trust(key.public(), "given").unwrap();
    }
    let mut verifier = Verifier::new(Start::Genesis, ring);
    if let Some(genesis) = anchors.genesis {
        verifier = verifier.pinned(genesis);
    }
    if let Some(checkpoint) = anchors.checkpoint {
        verifier = verifier.with_checkpoint(checkpoint);
    }
    for entry in entries {
        verifier.push_entry(entry)?;
        for seal in seals.iter().filter(|seal| seal.to == entry.sequence) {
            verifier.push_seal(seal)?;
        }
    }
    verifier.finish(Unsealed::Refuse)
}

#[test]
fn chain_without_anchors_is_consistent_but_not_authenticated() {
    let verified = verify(
        &chain(
            [&key_a(), &key_b()],
            &[(4, &key_a()), (8, &key_b()), (12, &key_a())],
        ),
        Anchors::default(),
    )
    .unwrap();
    assert_eq!((verified.anchored.to, verified.anchored.anchors.len()), (0, 0));
    // The ring contains the keys that the chain registers, each with its sequence number.
    let registered: Vec<_> = verified
        .ring
        .iter()
        .map(|key| (key.key_id.clone(), key.registered_at))
        .collect();
    let mut expected = vec![(key_a().key_id().to_owned(), 2), (key_b().key_id().to_owned(), 3)];
    expected.sort();
    assert_eq!(registered, expected);
}

#[test]
fn only_the_first_key_may_seal_before_its_registration() {
    // A busy cluster can write hundreds of entries before its first key is registered.
    let early = chain([&key_a(), &key_b()], &[(1, &key_a()), (12, &key_a())]);
    assert_eq!(verify(&early, Anchors::default()).unwrap().entries, 12);
    let second = chain([&key_a(), &key_b()], &[(2, &key_a()), (12, &key_b())]);
    let cause = Error::UnknownKey {
        key_id: key_b().key_id().to_owned(),
    };
    assert_eq!(
        verify(&second, Anchors::default()),
        Err(ChainError { sequence: 3, cause })
    );
}

#[test]
fn anchors_authenticate_the_entries_that_their_keys_seal() {
    let full = chain(
        [&key_a(), &key_b()],
        &[(4, &key_a()), (8, &key_b()), (12, &key_a())],
    );
    let key = |signer: Signer| TrustAnchor::Key(signer.key_id().to_owned());
    let genesis = Some(canonical_encoding::hash(&full.0[0]));
    let checkpoint_at = |size: usize| Some(checkpoint_for(&full.0[..size], &key_a()));
    // Each case has a name, the three kinds of anchors, the last authenticated entry, and the
    // anchors that are expected to match.
    let cases = [
        (
            "the key that sealed last",
            vec![key_a()],
            None,
            None,
            12,
            vec![(key(key_a()), 12)],
        ),
        // Key b sealed entries after the one that registers key a, so it authenticates key a too.
        (
            "the second key",
            vec![key_b()],
            None,
            None,
            12,
            vec![(key(key_b()), 8)],
        ),
        (
            "an unrelated key",
            vec![Signer::from_seed(&[9; 32])],
            None,
            None,
            0,
            vec![],
        ),
        // This chain ID is not derived from a key, so anyone who knows the first entry can extend
        // it.
        (
            "genesis",
            vec![],
            genesis,
            None,
            1,
            vec![(TrustAnchor::Genesis, 1)],
        ),
        (
            "a checkpoint",
            vec![],
            None,
            checkpoint_at(4),
            12,
            vec![(TrustAnchor::Checkpoint(4), 4)],
        ),
        (
            "a checkpoint before any key registration",
            vec![],
            None,
            checkpoint_at(1),
            1,
            vec![(TrustAnchor::Checkpoint(1), 1)],
        ),
    ];
    for (name, keys, genesis, checkpoint, expected_end, expected_anchors) in cases {
        let anchors = Anchors {
            keys,
            genesis,
            checkpoint,
        };
        let anchored = verify(&full, anchors).unwrap().anchored;
        assert_eq!(
            (anchored.to, anchored.anchors),
            (expected_end, BTreeMap::from_iter(expected_anchors)),
            "{name}"
        );
    }
}

#[test]
fn forgery_with_new_keys_is_rejected_or_not_authenticated() {
    let honest = chain(
        [&key_a(), &key_b()],
        &[(4, &key_a()), (8, &key_b()), (12, &key_a())],
    );
    let (forger, second_forger) = (Signer::from_seed(&[0xc; 32]), Signer::from_seed(&[0xd; 32]));
    let forged = chain([&forger, &second_forger], &[(4, &forger), (12, &second_forger)]);
    // The forgery is consistent, but the trusted key has sealed none of it.
    let trusted = Anchors {
        keys: vec![key_a()],
        ..Anchors::default()
    };
    assert_eq!(verify(&forged, trusted).unwrap().anchored.to, 0);
    // The forgery has the same genesis entry, which is public.
    let pinned = Anchors {
        genesis: Some(canonical_encoding::hash(&honest.0[0])),
        ..Anchors::default()
    };
    assert_eq!(verify(&forged, pinned).unwrap().anchored.to, 1);
    let other = Anchors {
        genesis: Some([7; 32]),
        ..Anchors::default()
    };
    let expected = Err(ChainError {
        sequence: 1,
        cause: Error::OtherGenesis,
    });
    assert_eq!(verify(&forged, other), expected);

    // The chain is rewritten after a checkpoint, and the forger's key seals its own registration.
    let mut entries = honest.0[..8].to_vec();
    let mut head = ChainHead {
        chain_id: CHAIN_ID.to_owned(),
        sequence: 8,
        hash: canonical_encoding::hash(&entries[7]),
    };
    for sequence in 9..=12 {
        let time = Timestamp::from_nanos(1_700_000_000_000_000_000 + sequence);
        let entry = Entry {
            detail: Detail::KeyRegistered {
                public_key: forger.public(),
                node: "n".into(),
            },
            ..Entry::blank(Kind::KeyRegistered, time)
        };
        let linked = link(&head, entry);
        entries.push(linked.entry);
        head = linked.head;
    }
    let checkpoint = || Anchors {
        checkpoint: Some(checkpoint_for(&honest.0[..8], &key_a())),
        ..Anchors::default()
    };
    let mut seals = honest.1[..2].to_vec();
    seals.push(seal(&forger, &entries[8..]).unwrap());
    let cause = Error::UnknownKey {
        key_id: forger.key_id().to_owned(),
    };
    let expected = Err(ChainError { sequence: 9, cause });
    assert_eq!(verify(&(entries.clone(), seals), checkpoint()), expected);
    // If the forger seals the whole chain again, only the entries up to the checkpoint are
    // authenticated.
    let resealed = vec![seal(&forger, &entries).unwrap()];
    assert_eq!(verify(&(entries, resealed), checkpoint()).unwrap().anchored.to, 8);
}

#[test]
fn genesis_hash_authenticates_the_bootstrap_key() {
    let (bootstrap_key, forger) = (key_a(), Signer::from_seed(&[0xc; 32]));
    let id = chain_id(&[7; 8], &bootstrap_key.public());
    let honest = chain_with_id(
        &id,
        [&bootstrap_key, &key_b()],
        &[(4, &bootstrap_key), (8, &key_b()), (12, &bootstrap_key)],
    );
    let forged = chain_with_id(&id, [&forger, &key_b()], &[(4, &forger), (12, &forger)]);
    // Both chains have the same first entry.
    let genesis = Some(canonical_encoding::hash(&honest.0[0]));
    assert_eq!(genesis, Some(canonical_encoding::hash(&forged.0[0])));
    for (chain, to) in [(&honest, 12), (&forged, 1)] {
        let anchors = Anchors {
            genesis,
            ..Anchors::default()
        };
        assert_eq!(verify(chain, anchors).unwrap().anchored.to, to);
    }
}
