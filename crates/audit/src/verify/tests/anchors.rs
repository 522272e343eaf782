//! What vouches for a chain from outside it, and how far.

use std::collections::BTreeMap;

use super::{a, b, checkpoint_of};
use crate::canonical;
use crate::chain::{ChainHead, link};
use crate::crypto::keyring::{KeyChange, KeyRing};
use crate::crypto::signer::{Signer, chain_id};
use crate::entry::{Entry, Kind};
use crate::error::{ChainError, Error};
use crate::seal::{Seal, seal};
use crate::transparency::checkpoint::Checkpoint;
use crate::verify::{Start, TrustAnchor, Unsealed, Verified, Verifier};
use decision::value::time::Timestamp;

const CHAIN: &str = "chain-1";

fn chain(keys: [&Signer; 2], ranges: &[(usize, &Signer)]) -> (Vec<Entry>, Vec<Seal>) {
    chain_of(CHAIN, keys, ranges)
}

/// Entries 1 to 12 as a cluster makes them: 2 registers the first key, 3 the second. Each range is sealed by one of them.
fn chain_of(name: &str, keys: [&Signer; 2], ranges: &[(usize, &Signer)]) -> (Vec<Entry>, Vec<Seal>) {
    let mut head = ChainHead::empty(name);
    let mut entries = Vec::new();
    for sequence in 1..=12_u64 {
        let time = Timestamp::from_nanos(1_700_000_000_000_000_000 + sequence);
        let entry = match sequence {
            1 => Entry::blank(Kind::Genesis, time),
            2 | 3 => Entry {
                detail: KeyChange::register(keys[usize::from(sequence == 3)].public(), "n").to_string(),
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
struct Known {
    keys: Vec<Signer>,
    genesis: Option<[u8; 32]>,
    checkpoint: Option<Checkpoint>,
}

fn verify((entries, seals): &(Vec<Entry>, Vec<Seal>), known: Known) -> Result<Verified, ChainError> {
    let mut ring = KeyRing::default();
    for key in known.keys {
        ring.trust(key.public(), "given").unwrap();
    }
    let mut verifier = Verifier::new(Start::Genesis, ring);
    if let Some(genesis) = known.genesis {
        verifier = verifier.pinned(genesis);
    }
    if let Some(checkpoint) = known.checkpoint {
        verifier = verifier.against(checkpoint);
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
fn a_chain_by_itself_is_whole_and_nobody_vouches_for_it() {
    let verified = verify(
        &chain([&a(), &b()], &[(4, &a()), (8, &b()), (12, &a())]),
        Known::default(),
    )
    .unwrap();
    assert_eq!((verified.vouched.to, verified.vouched.by.len()), (0, 0));
    // The keys are those that the chain registers, each with its place.
    let registered: Vec<_> = verified
        .ring
        .iter()
        .map(|key| (key.key_id.clone(), key.registered_at))
        .collect();
    let mut expected = vec![(a().key_id().to_owned(), 2), (b().key_id().to_owned(), 3)];
    expected.sort();
    assert_eq!(registered, expected);
}

#[test]
fn the_first_key_may_seal_before_it_is_registered_and_no_other_may() {
    // A busy cluster has made hundreds of entries when its first key is registered.
    let early = chain([&a(), &b()], &[(1, &a()), (12, &a())]);
    assert_eq!(verify(&early, Known::default()).unwrap().entries, 12);
    let second = chain([&a(), &b()], &[(2, &a()), (12, &b())]);
    let what = Error::UnknownKey {
        key_id: b().key_id().to_owned(),
    };
    assert_eq!(
        verify(&second, Known::default()),
        Err(ChainError { sequence: 3, what })
    );
}

#[test]
fn what_is_given_vouches_for_all_that_its_keys_seal() {
    let whole = chain([&a(), &b()], &[(4, &a()), (8, &b()), (12, &a())]);
    let key = |signer: Signer| TrustAnchor::Key(signer.key_id().to_owned());
    let genesis = Some(canonical::hash(&whole.0[0]));
    let of = |size: usize| Some(checkpoint_of(&whole.0[..size], &a()));
    let rows = [
        (
            "the key that sealed last",
            vec![a()],
            None,
            None,
            12,
            vec![(key(a()), 12)],
        ),
        // b has sealed the entry that registers a.
        ("the other one", vec![b()], None, None, 12, vec![(key(b()), 8)]),
        (
            "a stranger's",
            vec![Signer::from_seed(&[9; 32])],
            None,
            None,
            0,
            vec![],
        ),
        // A chain of an earlier release, which is named after no key: whoever knows its first entry can go on from it.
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
            of(4),
            12,
            vec![(TrustAnchor::Checkpoint(4), 4)],
        ),
        (
            "one before any key",
            vec![],
            None,
            of(1),
            1,
            vec![(TrustAnchor::Checkpoint(1), 1)],
        ),
    ];
    for (name, keys, genesis, checkpoint, to, by) in rows {
        let known = Known {
            keys,
            genesis,
            checkpoint,
        };
        let vouched = verify(&whole, known).unwrap().vouched;
        assert_eq!((vouched.to, vouched.by), (to, BTreeMap::from_iter(by)), "{name}");
    }
}

#[test]
fn a_forgery_with_own_keys_is_broken_or_not_vouched_for() {
    let honest = chain([&a(), &b()], &[(4, &a()), (8, &b()), (12, &a())]);
    let (c, d) = (Signer::from_seed(&[0xc; 32]), Signer::from_seed(&[0xd; 32]));
    let forged = chain([&c, &d], &[(4, &c), (12, &d)]);
    // Whole, and with a key of the honest chain at hand: it seals nothing here.
    let given = Known {
        keys: vec![a()],
        ..Known::default()
    };
    assert_eq!(verify(&forged, given).unwrap().vouched.to, 0);
    // The same genesis entry, which is no secret.
    let pinned = Known {
        genesis: Some(canonical::hash(&honest.0[0])),
        ..Known::default()
    };
    assert_eq!(verify(&forged, pinned).unwrap().vouched.to, 1);
    let other = Known {
        genesis: Some([7; 32]),
        ..Known::default()
    };
    let refused = Err(ChainError {
        sequence: 1,
        what: Error::OtherGenesis,
    });
    assert_eq!(verify(&forged, other), refused);

    // Rewritten behind a checkpoint: the forger's key is registered and sealed by itself alone.
    let mut entries = honest.0[..8].to_vec();
    let mut head = ChainHead {
        chain_id: CHAIN.to_owned(),
        sequence: 8,
        hash: canonical::hash(&entries[7]),
    };
    for sequence in 9..=12 {
        let time = Timestamp::from_nanos(1_700_000_000_000_000_000 + sequence);
        let entry = Entry {
            detail: KeyChange::register(c.public(), "n").to_string(),
            ..Entry::blank(Kind::KeyRegistered, time)
        };
        let linked = link(&head, entry);
        entries.push(linked.entry);
        head = linked.head;
    }
    let checkpoint = || Known {
        checkpoint: Some(checkpoint_of(&honest.0[..8], &a())),
        ..Known::default()
    };
    let mut seals = honest.1[..2].to_vec();
    seals.push(seal(&c, &entries[8..]).unwrap());
    let what = Error::UnknownKey {
        key_id: c.key_id().to_owned(),
    };
    let refused = Err(ChainError { sequence: 9, what });
    assert_eq!(verify(&(entries.clone(), seals), checkpoint()), refused);
    // Or all of it sealed anew: then the checkpoint speaks for its own entries, and nothing for the rest.
    let anew = vec![seal(&c, &entries).unwrap()];
    assert_eq!(verify(&(entries, anew), checkpoint()).unwrap().vouched.to, 8);
}

#[test]
fn who_knows_a_chains_name_or_first_entry_knows_its_founders_key() {
    let (founder, forger) = (a(), Signer::from_seed(&[0xc; 32]));
    let name = chain_id(&[7; 8], &founder.public());
    let honest = chain_of(
        &name,
        [&founder, &b()],
        &[(4, &founder), (8, &b()), (12, &founder)],
    );
    let forged = chain_of(&name, [&forger, &b()], &[(4, &forger), (12, &forger)]);
    // The same first entry in both.
    let genesis = Some(canonical::hash(&honest.0[0]));
    assert_eq!(genesis, Some(canonical::hash(&forged.0[0])));
    for (chain, to) in [(&honest, 12), (&forged, 1)] {
        let known = Known {
            genesis,
            ..Known::default()
        };
        assert_eq!(verify(chain, known).unwrap().vouched.to, to);
    }
}
