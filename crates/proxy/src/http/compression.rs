//! Decompresses a request body.

use std::cell::Cell;
use std::io::{self, Read};

use hyper::header::CONTENT_ENCODING;
use hyper::{HeaderMap, StatusCode};

use crate::failure::Failure;

/// The base 2 logarithm of the largest zstd window. RFC 9659 limits it to 8 MB for HTTP.
const ZSTD_WINDOW_LOG_MAX: u32 = 23;
/// The number of bytes that are decompressed before their memory is reserved.
const STEP_BYTES: u64 = 32 << 10;
/// How far the compressed input may be ahead of its output. It covers the decoders' buffers.
const INPUT_LEAD_MAX: usize = 512 << 10;

#[derive(Debug, Clone, Copy)]
pub enum Compression {
    Gzip,
    Deflate,
    Zstd,
}

impl Compression {
    /// Reads the `Content-Encoding` of a request. Returns `None` if the body is not compressed.
    pub fn from_headers(headers: &HeaderMap) -> Result<Option<Self>, Failure> {
        let values = headers.get_all(CONTENT_ENCODING).iter();
        let values = Vec::from_iter(values.map(|value| value.as_bytes().to_ascii_lowercase()));
        match values.join(&b',').as_slice() {
            b"" | b"identity" => Ok(None),
            b"gzip" | b"x-gzip" => Ok(Some(Self::Gzip)),
            b"deflate" => Ok(Some(Self::Deflate)),
            b"zstd" => Ok(Some(Self::Zstd)),
            _ => Err(Failure::new(
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                "unsupported_encoding",
                "The Haltgate proxy cannot read this content encoding. Use gzip, deflate, zstd or none.",
            )),
        }
    }

    /// Decompresses a body. `reserve` is called with the size of each part and with the total size so
    /// far, and can end the work.
    pub fn decompress(
        self,
        compressed: &[u8],
        mut reserve: impl FnMut(usize, usize) -> Result<(), Failure>,
    ) -> Result<Vec<u8>, Failure> {
        let invalid = |_| Failure::invalid_request("its body does not match its content encoding");
        let produced = Cell::new(0);
        let input = Input {
            bytes: compressed,
            consumed: 0,
            produced: &produced,
        };
        let mut reader: Box<dyn Read> = match self {
            Self::Gzip => Box::new(flate2::read::MultiGzDecoder::new(input)),
            Self::Deflate => Box::new(flate2::read::ZlibDecoder::new(input)),
            Self::Zstd => {
                let mut decoder = zstd::Decoder::new(input).map_err(invalid)?;
                decoder.window_log_max(ZSTD_WINDOW_LOG_MAX).map_err(invalid)?;
                Box::new(decoder)
            }
        };
        let mut bytes = Vec::new();
        loop {
            match reader
                .by_ref()
                .take(STEP_BYTES)
                .read_to_end(&mut bytes)
                .map_err(invalid)?
            {
                0 => return Ok(bytes),
                size => reserve(size, bytes.len())?,
            }
            produced.set(bytes.len());
        }
    }
}

/// Compressed input that fails if it is much longer than its output. Empty blocks would otherwise
/// take CPU time without ever reaching the size limit.
struct Input<'a> {
    bytes: &'a [u8],
    consumed: usize,
    produced: &'a Cell<usize>,
}

impl Read for Input<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.consumed > self.produced.get() + INPUT_LEAD_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        self.bytes.read(buffer).inspect(|size| self.consumed += size)
    }
}

#[cfg(test)]
mod tests {
    use super::Compression;

    #[test]
    fn stream_of_empty_blocks_is_rejected() {
        let deflate = |blocks| {
            [
                &[0x78, 0x9c],
                &*[0, 0, 0, 0xff, 0xff].repeat(blocks),
                &[3, 0, 0, 0, 0, 1],
            ]
            .concat()
        };
        let decompress = |blocks| Compression::Deflate.decompress(&deflate(blocks), |_, _| Ok(()));
        assert!(decompress(10).is_ok() && decompress(200_000).is_err());
    }
}
