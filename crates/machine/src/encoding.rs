//! How values rest on disk, and how they are hashed.

use std::convert::Infallible;

use decision::Digest;
use minicbor::{Decode, Encode};

/// Encodes a value as it rests on disk.
pub fn bytes<T: Encode<()>>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(256);
    append(value, &mut bytes);
    bytes
}

/// The same behind other bytes.
pub(crate) fn append<T: Encode<()>>(value: &T, bytes: &mut Vec<u8>) {
    #[expect(
        clippy::expect_used,
        reason = "derived encoders fail only where the writer does, this one never does"
    )]
    minicbor::encode(value, Growing(bytes)).expect("encoding into memory");
}

/// Most of what is written is one byte long: a header, or a small number with it.
struct Growing<'b>(&'b mut Vec<u8>);

impl minicbor::encode::Write for Growing<'_> {
    type Error = Infallible;

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        if let [byte] = bytes {
            self.0.push(*byte);
        } else {
            self.0.extend_from_slice(bytes);
        }
        Ok(())
    }
}

/// Bytes that are hashed and nothing else: a label, then of each field that is set its tag (1 byte), the length of its
/// value (4 bytes, big-endian) and the value. A field that is not set leaves no byte, so that one more kind of field
/// changes no digest that was made before; one that is never unset is put from a version of the rules on.
pub(crate) struct Canonical(Vec<u8>);

impl Canonical {
    pub fn of(label: &str) -> Self {
        Self(format!("{label}\n").into_bytes())
    }

    pub fn put<T: Encode<()>>(mut self, tag: u8, value: &T) -> Self {
        if !value.is_nil() {
            self.0.push(tag);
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

    /// Reads the field of a tag back from such bytes.
    pub fn field<'b, T: Decode<'b, ()>>(bytes: &'b [u8], tag: u8) -> Option<T> {
        let mut rest = bytes.splitn(2, |byte| *byte == b'\n').nth(1)?;
        while let Some(([found, length @ ..], behind)) = rest.split_first_chunk::<5>() {
            let length = usize::try_from(u32::from_be_bytes(*length)).ok()?;
            let (value, behind) = behind.split_at_checked(length)?;
            if *found == tag {
                return minicbor::decode(value).ok();
            }
            rest = behind;
        }
        T::nil()
    }
}

#[cfg(test)]
mod tests {
    use super::Canonical;

    #[test]
    fn what_is_not_set_leaves_no_byte() {
        let put = |later: Option<u32>| {
            Canonical::of("label")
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
