//! Haltgate's tamper-evident audit log.
//!
//! This crate defines audit entries and how they are hashed, signed and verified. It performs no
//! I/O and reads no clock or random source, so every replica computes the same bytes and an auditor
//! can verify an export without access to the cluster.
//!
//! Three mechanisms protect the log (see section 16 of `docs/internals/specification.md`):
//!
//! 1. Every replica calls [`link`] to append an [`Entry`]. Each entry contains the hash of the
//!    previous one, so the entries form a hash chain.
//! 2. In the background, the leader signs ranges of entries, which produces a [`Seal`]. A seal has
//!    one signature over the hash of its last entry, which covers all earlier entries through the
//!    links.
//! 3. The nodes sign a [`Checkpoint`], which contains the root of a Merkle tree over all entries. A
//!    checkpoint that is stored outside the cluster reveals truncation and rewriting.
//!
//! A [`Verifier`] checks all three against the public keys in a [`KeyRing`].
//!
//! Formats and checks that an offline auditor needs belong here. The choice of what to record
//! belongs in `state-machine`, storage in `store`, the export file in `protocol`, and the index in
//! `search`.
//!
//! # Example
//!
//! This example appends three entries, seals and verifies them, and then detects a modification.
//!
//! ```
//! use haltgate_audit::{ChainHead, Entry, Error, KeyRing, Kind, Signer, Start, Unsealed, Verifier};
//! use haltgate_decision::Timestamp;
//!
//! // Append three entries to a new chain.
//! let mut head = ChainHead::empty("example");
//! let mut entries = Vec::new();
//! for (nanos, kind) in [(1, Kind::Genesis), (2, Kind::Verdict), (3, Kind::Settlement)] {
//!     let linked = haltgate_audit::link(&head, Entry::blank(kind, Timestamp::from_nanos(nanos)));
//!     entries.push(linked.entry);
//!     head = linked.head;
//! }
//!
//! // Sign them. A real node generates its seed randomly.
//! let signer = Signer::from_seed(&[7; 32]);
//! let seal = haltgate_audit::seal(&signer, &entries)?;
//!
//! // An auditor needs only the public key.
//! let mut keys = KeyRing::default();
//! keys.trust(signer.public(), "node-1")?;
//! let verify = |entries: &[Entry]| {
//!     let mut verifier = Verifier::new(Start::Genesis, keys.clone());
//!     for entry in entries {
//!         verifier.push_entry(entry)?;
//!     }
//!     verifier.push_seal(&seal)?;
//!     verifier.finish(Unsealed::Refuse)
//! };
//! assert_eq!(verify(&entries)?.entries, 3);
//!
//! // The verifier identifies the entry that was modified.
//! entries[1].reason = "forged".to_owned();
//! let error = verify(&entries).unwrap_err();
//! assert_eq!((error.sequence, error.cause), (2, Error::Altered));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![deny(missing_docs)]
pub mod canonical_encoding;
pub mod chain;
pub mod detail;
pub mod entry;
pub mod error;
pub mod facts;
pub mod guard_bundle;
pub mod kind;
pub mod seal;
pub mod ticket;
pub mod verdict_replay;
pub mod verify;

mod cbor_array;
pub mod crypto;
pub mod transparency;

pub use chain::{ChainHead, Linked, link};
pub use crypto::keyring::{KeyRing, PublicKey};
pub use crypto::signer::Signer;
pub use detail::Detail;
pub use entry::Entry;
pub use error::{ChainError, Error};
pub use kind::Kind;
pub use seal::{EntrySignature, Seal, SealedRange, seal};
pub use ticket::Ticket;
pub use transparency::checkpoint::Checkpoint;
pub use transparency::merkle::Frontier;
pub use transparency::signed_note::WitnessKey;
pub use verify::{AnchoredRange, Start, TrustAnchor, Unsealed, Verified, Verifier};
