//! Request fingerprints, which detect the reuse of an idempotency key.
//!
//! The state machine stores a SHA-256 digest of each request together with its `request_id`. A
//! later request with the same ID is a retry if its digest is equal, and a conflict otherwise. The
//! digest covers the parsed values and not the protobuf bytes, so equivalent encodings of a request
//! have the same fingerprint.

use decision::{Digest, NanoUsd, RequestId};
use machine::command::Request;

use crate::validate::{ValidationError, id};

/// The domain separator of fingerprints.
///
/// Fingerprints are stored in the replicated state. If a release changes how they are computed, a
/// retry that spans the upgrade is rejected as a conflict.
const LABEL: &[u8] = b"haltgate request payload v1\n";

/// A builder for the bytes to hash, which are the length-prefixed fields of one request in a fixed
/// order. The `request_id` itself and PreExec's `approval_id` are not included.
pub(crate) struct Fingerprint(Vec<u8>);

impl Fingerprint {
    /// Starts a fingerprint for the given kind of request.
    pub fn new(rpc: &str) -> Self {
        Self(LABEL.to_vec()).text(rpc)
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
    pub fn pairs<'a>(self, pairs: impl Iterator<Item = (&'a String, &'a String)>) -> Self {
        let mut sorted: Vec<_> = pairs.collect();
        sorted.sort_unstable();
        let count = u64::try_from(sorted.len()).unwrap_or(u64::MAX);
        sorted
            .into_iter()
            .fold(self.number(count), |fingerprint, (key, value)| {
                fingerprint.text(key).text(value)
            })
    }

    fn digest(&self) -> Digest {
        Digest::sha256(&self.0)
    }
}

/// Parses an optional idempotency key. The fingerprint is computed only if there is a key.
pub(crate) fn request(
    text: &str,
    fingerprint: impl FnOnce() -> Fingerprint,
) -> Result<Option<Request>, ValidationError> {
    if text.is_empty() {
        return Ok(None);
    }
    required_request(text, fingerprint).map(Some)
}

/// Parses a required idempotency key and computes the request's fingerprint.
pub(crate) fn required_request(
    text: &str,
    fingerprint: impl FnOnce() -> Fingerprint,
) -> Result<Request, ValidationError> {
    Ok(Request {
        id: request_id(text)?,
        payload: fingerprint().digest(),
    })
}

/// Validates an idempotency key. RPCs that do not record their responses need no fingerprint.
///
/// # Errors
/// Fails unless the key has 1 to 64 visible ASCII characters.
pub fn request_id(text: &str) -> Result<RequestId, ValidationError> {
    id("request_id", RequestId::parse(text))
}
