//! The CBOR encoding of stored values, and a canonical encoding for hashing.
//!
//! Field numbers are declared on the Rust types. They are never reused, and new fields are
//! optional. Storing protobuf would need a second set of types, and conversions that can easily
//! omit a field.

use haltgate_decision::Digest;
use minicbor::{Decode, Encode};

/// Encodes a value in its on-disk format.
pub fn bytes<T: Encode<()>>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(256);
    append(value, &mut bytes);
    bytes
}

/// Appends the on-disk encoding of a value to `bytes`.
pub fn append<T: Encode<()>>(value: &T, bytes: &mut Vec<u8>) {
    #[expect(
        clippy::expect_used,
        reason = "a derived encoder fails only if its writer fails, and this writer is infallible"
    )]
    minicbor::encode(value, VecWriter(bytes)).expect("encoding into memory should not fail");
}

/// Returns the size of a value's on-disk encoding, in bytes.
pub(crate) fn encoded_len<T: Encode<()>>(value: &T) -> u64 {
    let mut counter = ByteCounter(0);
    // A derived encoder fails only if its writer fails, and this writer is infallible.
    let _never_fails = minicbor::encode(value, &mut counter);
    u64::try_from(counter.0).unwrap_or(u64::MAX)
}

/// A writer that only counts bytes.
struct ByteCounter(usize);

impl minicbor::encode::Write for ByteCounter {
    type Error = !;

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> Result<(), !> {
        self.0 = self.0.saturating_add(bytes.len());
        Ok(())
    }
}

/// A writer with a fast path for single bytes. Most CBOR writes are one header byte.
struct VecWriter<'b>(&'b mut Vec<u8>);

impl minicbor::encode::Write for VecWriter<'_> {
    type Error = !;

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> Result<(), !> {
        if let [byte] = bytes {
            self.0.push(*byte);
        } else {
            self.0.extend_from_slice(bytes);
        }
        Ok(())
    }
}

/// A canonical encoding of a record, for hashing.
///
/// It consists of a label and a newline, followed by the tag (1 byte), length (4 bytes, big-endian)
/// and CBOR value of each field. Fields that are `None` are omitted, so adding an optional field
/// does not change existing digests. Adding a required field needs a new state machine version.
pub(crate) struct Canonical(Vec<u8>);

impl Canonical {
    pub fn new(label: &str) -> Self {
        Self(format!("{label}\n").into_bytes())
    }

    /// Appends a field, unless its value is `None`.
    pub fn put<T: Encode<()>>(mut self, tag: u8, value: &T) -> Self {
        if !value.is_nil() {
            self.0.push(tag);
            // Reserve four bytes for the length, and fill them in once the value has been encoded.
            let before = self.0.len();
            self.0.extend([0; 4]);
            append(value, &mut self.0);
            if let Some((length, value)) = self.0.split_at_mut(before).1.split_first_chunk_mut() {
                *length = u32::try_from(value.len()).unwrap_or(u32::MAX).to_be_bytes();
            }
        }
        self
    }

    pub fn digest(&self) -> Digest {
        Digest::sha256(&self.0)
    }

    pub fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    /// Decodes the field with this tag from a canonical encoding. The result is `None` if the
    /// field is absent or the data is corrupt.
    pub fn field<'b, T: Decode<'b, ()>>(bytes: &'b [u8], tag: u8) -> Option<T> {
        // Skip the label, which ends at the first newline.
        let mut rest = bytes.splitn(2, |byte| *byte == b'\n').nth(1)?;
        while let Some(([found, length @ ..], tail)) = rest.split_first_chunk::<5>() {
            let length = usize::try_from(u32::from_be_bytes(*length)).ok()?;
            let (value, tail) = tail.split_at_checked(length)?;
            if *found == tag {
                return minicbor::decode(value).ok();
            }
            rest = tail;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::Canonical;

    #[test]
    fn unset_fields_are_omitted() {
        let put = |later: Option<u32>| {
            Canonical::new("label")
                .put(0, &7_u32)
                .put(1, &later)
                .put(2, &"x")
                .0
        };
        assert_eq!(
            put(None),
            b"label\n\x00\x00\x00\x00\x01\x07\x02\x00\x00\x00\x02\x61x"
        );
        assert_eq!(
            put(Some(1)),
            b"label\n\x00\x00\x00\x00\x01\x07\x01\x00\x00\x00\x01\x01\x02\x00\x00\x00\x02\x61x"
        );
    }
}
