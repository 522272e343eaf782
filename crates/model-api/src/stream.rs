//! Splits a stream into events, and encodes events again.

pub(crate) mod aws;
pub(crate) mod event;
mod json_array;
mod sse;

use self::aws::AwsCodec;
use self::event::Event;
use self::json_array::JsonArrayCodec;
use self::sse::SseCodec;
use crate::api::{Api, Family};
use crate::invalid_response::InvalidResponse;

#[derive(Debug)]
pub(crate) struct Codec {
    encoding: Encoding,
    /// The bytes that were read since the last event.
    pending: usize,
    /// The size of the largest event so far, complete or not. The decoder keeps that much memory.
    pub largest_event: usize,
}

#[derive(Debug)]
enum Encoding {
    Sse(SseCodec),
    Aws(AwsCodec),
    JsonArray(JsonArrayCodec),
}

impl Codec {
    pub fn new(family: Family, api: Api, is_json_array: bool) -> Self {
        Codec {
            encoding: match family {
                _ if is_json_array => Encoding::JsonArray(JsonArrayCodec::default()),
                Family::Bedrock => Encoding::Aws(AwsCodec::new(api != Api::Converse)),
                Family::OpenAi | Family::Anthropic | Family::Gemini => Encoding::Sse(SseCodec::new()),
            },
            pending: 0,
            largest_event: 0,
        }
    }

    /// Consumes `input` up to the end of the next event.
    pub fn read(&mut self, input: &mut &[u8]) -> Result<Option<Event>, InvalidResponse> {
        let available = input.len();
        let event = match &mut self.encoding {
            Encoding::Sse(codec) => codec.read(input)?,
            Encoding::Aws(codec) => codec.read(input)?,
            Encoding::JsonArray(codec) => codec.read(input)?,
        };
        self.pending += available - input.len();
        self.largest_event = self.largest_event.max(self.pending);
        if event.is_some() {
            self.pending = 0;
        }
        Ok(event)
    }

    /// Returns the bytes that complete a last event whose end the server has omitted.
    pub fn terminator(&self) -> &'static [u8] {
        match self.encoding {
            Encoding::Sse(_) => b"\n\n",
            Encoding::Aws(_) => b"",
            Encoding::JsonArray(_) => &[json_array::END],
        }
    }

    /// Encodes events that others will follow.
    pub fn write(&mut self, events: &[Event]) -> Vec<u8> {
        let output = self.encode(events);
        if let Encoding::JsonArray(codec) = &mut self.encoding {
            codec.has_written |= !events.is_empty();
        }
        output
    }

    /// Encodes the last events of the stream.
    pub fn write_last(&self, events: &[Event]) -> Vec<u8> {
        let mut output = self.encode(events);
        if matches!(self.encoding, Encoding::JsonArray(_)) {
            output.push(b']');
        }
        output
    }

    fn encode(&self, events: &[Event]) -> Vec<u8> {
        let mut output = Vec::new();
        for event in events {
            match &self.encoding {
                Encoding::Sse(codec) => codec.write(event, &mut output),
                Encoding::Aws(codec) => codec.write(event, &mut output),
                Encoding::JsonArray(codec) => codec.write(event, &mut output),
            }
        }
        output
    }
}
