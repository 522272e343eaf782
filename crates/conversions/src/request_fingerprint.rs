//! Request fingerprints, which detect the reuse of an idempotency key.
//!
//! The state machine stores a SHA-256 digest of each request together with its `request_id`. A
//! later request with the same ID is a retry if its digest is equal, and a conflict otherwise. The
//! digest covers the parsed values and not the protobuf bytes, so equivalent encodings of a request
//! have the same fingerprint.

use std::collections::{BTreeMap, HashMap};

use haltgate_decision::{Digest, NanoUsd, RequestId};
use haltgate_protocol::validate::{ValidationError, id};
use haltgate_state_machine::command::Request;

/// The domain separator of fingerprints.
///
/// Fingerprints are stored in the replicated state. If a release changes how they are computed, a
/// retry that spans the upgrade is rejected as a conflict.
const DOMAIN_SEPARATOR: &[u8] = b"haltgate request payload v1\n";

/// A builder for the bytes to hash, which are the length-prefixed fields of one request in a fixed
/// order. The `request_id` itself and PreExec's `approval_id` are not included.
pub(crate) struct Fingerprint(Vec<u8>);

impl Fingerprint {
    /// Starts a fingerprint for the given kind of request.
    pub fn new(rpc: &str) -> Self {
        Self(DOMAIN_SEPARATOR.to_vec()).text(rpc)
    }

    pub fn text(self, text: &str) -> Self {
        self.bytes(text.as_bytes())
    }

    pub fn bytes(mut self, bytes: &[u8]) -> Self {
        let length = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
        self.0.extend_from_slice(&length.to_be_bytes());
        self.0.extend_from_slice(bytes);
        self
    }

    /// Appends a named field only if it is not empty. A field that is added to a message in this
    /// way does not change the fingerprints of requests that omit it.
    pub fn optional_text(self, field: &str, text: &str) -> Self {
        match text {
            "" => self,
            text => self.text(field).text(text),
        }
    }

    pub fn number(self, number: u64) -> Self {
        self.bytes(&number.to_be_bytes())
    }

    pub fn flag(self, flag: bool) -> Self {
        self.number(u64::from(flag))
    }

    /// Appends an optional amount. An absent amount is distinct from 0.
    pub fn amount(self, amount: Option<NanoUsd>) -> Self {
        match amount {
            Some(amount) => self.bytes(&amount.nanos().to_be_bytes()),
            None => self.bytes(&[]),
        }
    }

    /// Appends the entries of a map, sorted by key so that the iteration order has no effect.
    pub fn pairs(self, pairs: &HashMap<String, String>) -> Self {
        let mut fingerprint = self.number(u64::try_from(pairs.len()).unwrap_or(u64::MAX));
        for (key, value) in BTreeMap::from_iter(pairs) {
            fingerprint = fingerprint.text(key).text(value);
        }
        fingerprint
    }

    /// Returns the digest of the fields.
    pub fn digest(self) -> Digest {
        Digest::sha256(&self.0)
    }

    /// Validates the idempotency key, and combines it with the digest of the fields.
    pub fn finish(self, idempotency_key: &str) -> Result<Request, ValidationError> {
        Ok(Request {
            id: request_id(idempotency_key)?,
            payload: self.digest(),
        })
    }
}

/// Parses an optional idempotency key. The fingerprint is computed only if there is a key.
pub(crate) fn optional_request(
    idempotency_key: &str,
    fingerprint: impl FnOnce() -> Fingerprint,
) -> Result<Option<Request>, ValidationError> {
    match idempotency_key {
        "" => Ok(None),
        key => fingerprint().finish(key).map(Some),
    }
}

/// Validates an idempotency key. RPCs that do not record their responses need no fingerprint.
///
/// # Errors
/// Fails unless the key has 1 to 64 visible ASCII characters.
pub fn request_id(text: &str) -> Result<RequestId, ValidationError> {
    id("request_id", RequestId::parse(text))
}
