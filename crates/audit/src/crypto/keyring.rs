//! The set of public keys that may sign an audit log.
//!
//! Key registrations and retirements are audit entries. A verifier can therefore start with one
//! trusted key and learn the others from the log. A retired key remains in the ring, because its
//! earlier signatures must still verify.

use std::collections::BTreeMap;

use base64ct::{Base64, Encoding as _};
use minicbor::{Decode, Encode};

use crate::crypto::signer::{is_valid_key, key_id, verifies};
use crate::detail::Detail;
use crate::entry::Entry;
use crate::error::Error;
use crate::kind::Kind;

/// The maximum number of keys for one chain, including retired keys. It allows several hundred
/// rotations for each node of a small cluster.
pub const KEYS_MAX: u64 = 4096;

/// The public keys that may sign a chain, indexed by key ID. The cluster stores one key ring in its
/// replicated state, and an auditor builds a separate one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct KeyRing {
    #[n(0)]
    keys: BTreeMap<String, PublicKey>,
}

haltgate_decision::stored! {
    /// A public key with its owner and the range of entries for which it is valid.
    pub struct PublicKey {
        /// The ID that [`key_id`] derives from the key.
        0 key_id: String,
        /// The Ed25519 public key.
        #[cbor(with = "minicbor::bytes")]
        1 public: [u8; 32],
        /// The node that has the private key.
        2 node: String,
        /// The sequence number of the entry that registered the key, or 0 if the key was supplied
        /// from outside the chain.
        3 registered_at: u64,
        /// The sequence number of the entry that retired the key. The key may not sign later
        /// entries.
        4 retired_at: Option<u64>,
    }
}

impl KeyRing {
    /// Adds a trusted key that was obtained outside the chain. Adding a key again is not an error.
    pub fn trust(&mut self, public: [u8; 32], node: impl Into<String>) -> Result<(), Error> {
        self.register(public, node, 0)
    }

    /// Applies the key registration or retirement that an entry records. Entries of other kinds are
    /// ignored.
    pub fn learn(&mut self, entry: &Entry) -> Result<(), Error> {
        match (entry.kind, &entry.detail) {
            (Kind::KeyRegistered, Detail::KeyRegistered { public_key, node }) => {
                self.register(*public_key, node, entry.sequence)
            }
            (Kind::KeyRetired, Detail::KeyRetired { key_id }) => self.retire(key_id, entry.sequence),
            (Kind::KeyRegistered | Kind::KeyRetired, _) => Err(Error::KeyChangeMalformed),
            _ => Ok(()),
        }
    }

    /// Registers a node's key at the given sequence number. On error, the ring is unchanged.
    pub fn register(
        &mut self,
        public: [u8; 32],
        node: impl Into<String>,
        sequence: u64,
    ) -> Result<(), Error> {
        self.insert(PublicKey {
            key_id: key_id(&public),
            public,
            node: node.into(),
            registered_at: sequence,
            retired_at: None,
        })
    }

    /// Retires a key so that it may not sign entries after `sequence`. Fails if the key is unknown
    /// or was retired at an earlier entry.
    pub fn retire(&mut self, key_id: &str, sequence: u64) -> Result<(), Error> {
        self.signing(key_id, sequence)?;
        if let Some(key) = self.keys.get_mut(key_id) {
            key.retired_at = Some(sequence);
        }
        Ok(())
    }

    /// Returns the key if it may sign the entries up to and including `to`. Fails if the key is
    /// unknown or was retired before that entry.
    pub fn signing(&self, key_id: &str, to: u64) -> Result<&PublicKey, Error> {
        let key = self.keys.get(key_id).ok_or_else(|| Error::UnknownKey {
            key_id: key_id.to_owned(),
        })?;
        match key.retired_at {
            Some(retired_at) if retired_at < to => Err(Error::RetiredKey {
                key_id: key_id.to_owned(),
                retired_at,
            }),
            _ => Ok(key),
        }
    }

    /// Iterates over the keys in key ID order.
    pub fn iter(&self) -> impl Iterator<Item = &PublicKey> {
        self.keys.values()
    }

    /// Adds a key, or updates a known one. Fails if the key is invalid or retired, if its ID
    /// belongs to another key, or if the ring is full.
    fn insert(&mut self, key: PublicKey) -> Result<(), Error> {
        if let Some(known) = self.keys.get(&key.key_id) {
            if known.public != key.public {
                return Err(Error::KeyIdTaken { key_id: key.key_id });
            }
            // Registering a known key again is allowed, unless the key has been retired.
            self.signing(&key.key_id, key.registered_at)?;
            // The key may have been trusted before its registration appeared in the log. Take the
            // node and sequence number from the registration, but keep any known retirement.
            if known.registered_at == 0 {
                let retired_at = known.retired_at;
                self.keys
                    .insert(key.key_id.clone(), PublicKey { retired_at, ..key });
            }
            return Ok(());
        }
        if u64::try_from(self.keys.len()).unwrap_or(u64::MAX) >= KEYS_MAX {
            return Err(Error::TooManyKeys { max: KEYS_MAX });
        }
        if !is_valid_key(&key.public) {
            return Err(Error::InvalidKey { key_id: key.key_id });
        }
        self.keys.insert(key.key_id.clone(), key);
        Ok(())
    }
}

impl PublicKey {
    pub(crate) fn verifies(&self, message: &[u8], signature: &[u8]) -> bool {
        verifies(&self.public, message, signature)
    }
}

/// Decodes padded Base64 that contains exactly `N` bytes.
pub(crate) fn from_base64<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut bytes = [0_u8; N];
    let length = Base64::decode(text, &mut bytes).ok()?.len();
    (length == N).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::{Detail, Entry, KeyRing, Kind};
    use crate::crypto::signer::Signer;
    use crate::error::Error;

    fn ring_with(signer: &Signer) -> KeyRing {
        let mut ring = KeyRing::default();
        ring.trust(signer.public(), "a").unwrap();
        ring
    }

    #[test]
    fn key_entry_with_the_wrong_detail_is_rejected() {
        let registration = Detail::KeyRegistered {
            public_key: Signer::from_seed(&[1; 32]).public(),
            node: "a".into(),
        };
        for (kind, detail) in [
            (Kind::KeyRegistered, Detail::Empty),
            (Kind::KeyRetired, registration),
        ] {
            let entry = Entry {
                detail,
                ..Entry::blank(kind, haltgate_decision::Timestamp::ZERO)
            };
            assert_eq!(KeyRing::default().learn(&entry), Err(Error::KeyChangeMalformed));
        }
    }

    #[test]
    fn retired_key_is_valid_only_up_to_its_retirement() {
        let (old, new) = (Signer::from_seed(&[1; 32]), Signer::from_seed(&[2; 32]));
        let mut ring = ring_with(&old);
        ring.register(new.public(), "a", 8).unwrap();
        ring.retire(old.key_id(), 9).unwrap();
        assert!(ring.signing(old.key_id(), 9).is_ok());
        let retired = Error::RetiredKey {
            key_id: old.key_id().into(),
            retired_at: 9,
        };
        assert_eq!(ring.signing(old.key_id(), 10).unwrap_err(), retired);
        assert_eq!(ring.register(old.public(), "a", 10), Err(retired));
        assert!(ring.signing(new.key_id(), 10).is_ok());
        let stored = minicbor::to_vec(&ring).unwrap();
        assert_eq!(minicbor::decode::<KeyRing>(&stored).unwrap(), ring);
    }

    #[test]
    fn weak_and_malformed_public_keys_are_rejected() {
        let mut identity = [0; 32];
        identity[0] = 1;
        for public in [[0; 32], identity] {
            let result = KeyRing::default().trust(public, "a");
            assert!(matches!(result, Err(Error::InvalidKey { .. })));
        }
    }
}
