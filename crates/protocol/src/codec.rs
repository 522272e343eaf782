//! A gRPC codec for messages that are already encoded.
//!
//! tonic's clients and servers are generic over the message types, so their code would be compiled
//! again for each of more than 100 unary RPCs. With this codec, all of them share one copy.

pub use prost::bytes::Bytes;
use prost::bytes::{Buf as _, BufMut as _};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Response, Status};

use crate::{Code, RpcError};

/// Sends and receives the protobuf encoding of any message.
#[derive(Debug, Clone, Copy)]
pub struct BytesCodec;

/// Encodes a request or a response for [`BytesCodec`].
pub fn encode(message: &impl prost::Message) -> Bytes {
    message.encode_to_vec().into()
}

/// Decodes a request that [`BytesCodec`] received.
///
/// # Errors
/// Returns `INVALID_REQUEST` if the bytes are not a valid `M`.
pub fn decode_request<M: prost::Message + Default>(request: Bytes) -> Result<M, RpcError> {
    M::decode(&*request).map_err(|error| RpcError::new(Code::InvalidRequest, error.to_string()))
}

/// Decodes a response that [`BytesCodec`] received, and keeps its metadata.
///
/// # Errors
/// Returns `INTERNAL` if the bytes are not a valid `M`.
pub fn decode_response<M: prost::Message + Default>(
    response: Response<Bytes>,
) -> Result<Response<M>, Status> {
    match M::decode(response.get_ref().as_ref()) {
        Ok(message) => Ok(response.map(|_| message)),
        Err(error) => Err(Status::internal(error.to_string())),
    }
}

impl Codec for BytesCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
