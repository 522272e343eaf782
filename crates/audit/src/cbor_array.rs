//! A CBOR codec that packs a list of fixed-size byte arrays into one byte string, which avoids a
//! header for each element.

use minicbor::bytes::ByteSlice;
use minicbor::decode::Error as DecodeError;
use minicbor::encode::{Error as EncodeError, Write};
use minicbor::{Decoder, Encoder};

pub(crate) fn encode<C, W: Write, const N: usize>(
    items: &[[u8; N]],
    encoder: &mut Encoder<W>,
    _: &mut C,
) -> Result<(), EncodeError<W::Error>> {
    encoder.bytes(items.as_flattened())?.ok()
}

pub(crate) fn decode<C, const N: usize>(
    decoder: &mut Decoder<'_>,
    _: &mut C,
) -> Result<Vec<[u8; N]>, DecodeError> {
    let bytes: &ByteSlice = decoder.decode()?;
    let (items, []) = bytes.as_chunks::<N>() else {
        let message = "byte string length is not a multiple of the element size";
        return Err(DecodeError::message(message));
    };
    Ok(items.to_vec())
}
