//! Reads and writes a stream that is one JSON array, which Google sends unless the query has
//! `alt=sse`.
//!
//! This only finds the end of each element. The filter parses the element like any other event.

use super::event::Event;
use crate::invalid_response::{BUFFER_MAX, InvalidResponse};

/// A byte that JSON never contains. It marks the end of the input.
pub(super) const END: u8 = 0;

#[derive(Debug, Default)]
pub(crate) struct JsonArrayCodec {
    element: Vec<u8>,
    /// The number of open arrays and objects, including the stream's own array.
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
    /// Whether the client has received the start of the array.
    pub has_written: bool,
}

impl JsonArrayCodec {
    pub fn read(&mut self, input: &mut &[u8]) -> Result<Option<Event>, InvalidResponse> {
        while let Some(&byte) = input.split_off_first() {
            match (self.depth, byte) {
                (1.., END) => return Err(InvalidResponse::Truncated),
                (0, END) | (0 | 1, b' ' | b'\t' | b'\r' | b'\n') | (1, b',') => {}
                (0, b'[') => self.depth = 1,
                (1, b']') => self.depth = 0,
                (1, b'{') | (2.., _) => {
                    if self.element.len() >= BUFFER_MAX {
                        return Err(InvalidResponse::TooLarge);
                    }
                    self.push(byte);
                    if self.depth == 1 {
                        let data = String::from_utf8_lossy_owned(std::mem::take(&mut self.element));
                        return Ok(Some(Event { name: None, data }));
                    }
                }
                _ => {
                    return Err(InvalidResponse::Malformed(
                        "the stream is not an array of objects",
                    ));
                }
            }
        }
        Ok(None)
    }

    fn push(&mut self, byte: u8) {
        self.element.push(byte);
        match byte {
            _ if self.is_escaped => self.is_escaped = false,
            b'"' => self.is_in_string = !self.is_in_string,
            _ if self.is_in_string => self.is_escaped = byte == b'\\',
            b'{' | b'[' => self.depth += 1,
            b'}' | b']' => self.depth -= 1,
            _ => {}
        }
    }

    /// Appends an element to `output`, which has only the elements that the client has yet to
    /// receive.
    pub fn write(&self, event: &Event, output: &mut Vec<u8>) {
        let is_first = output.is_empty() && !self.has_written;
        output.extend_from_slice(if is_first { b"[" } else { b",\r\n" });
        output.extend_from_slice(event.data.as_bytes());
    }
}
