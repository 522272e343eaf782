//! Reads and writes server-sent events.
//!
//! The proxy decodes every event and encodes it again, which does not change the events of real
//! providers. It drops comments and unknown lines, because some clients parse them as JSON and the
//! filter has not inspected them.

use std::num::NonZeroUsize;

use sse_core::{SseDecoder, SseEvent};

use crate::invalid_response::{BUFFER_MAX, InvalidResponse};
use crate::json::Json;

/// The name of an event that has no `event` line.
const UNNAMED: &str = "message";

#[derive(Debug, Clone)]
pub(crate) struct Event {
    pub name: Option<String>,
    pub data: String,
}

impl Event {
    /// Creates an event with the name of this one and other data.
    pub fn with_data(&self, data: &Json) -> Self {
        Event {
            name: self.name.clone(),
            data: data.to_string(),
        }
    }

    /// Creates an event that is named after the `type` of its data.
    pub fn typed(data: &Json) -> Self {
        Event {
            name: data["type"].as_string(),
            data: data.to_string(),
        }
    }

    pub fn json(&self) -> Result<Json<'_>, InvalidResponse> {
        Ok(Json::parse(self.data.as_bytes())?)
    }

    /// Returns the type of the event. Some clients read it from the name and others from the data,
    /// so the two must agree.
    pub fn kind(&self, data: &Json) -> Result<String, InvalidResponse> {
        match (&self.name, data["type"].as_string()) {
            (Some(name), Some(kind)) if *name != kind => Err(InvalidResponse::Malformed(
                "the name of an event differs from its type",
            )),
            (_, Some(kind)) => Ok(kind),
            (name, None) => Ok(name.clone().unwrap_or_default()),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Codec {
    decoder: SseDecoder,
    /// The line ending of the upstream, once it is known.
    newline: Option<&'static str>,
    /// The bytes that were read since the last event.
    pending: usize,
    /// The size of the largest event so far, complete or not. The decoder keeps that much memory.
    pub largest_event: usize,
}

impl Codec {
    pub fn new() -> Self {
        let limit = NonZeroUsize::new(BUFFER_MAX).unwrap_or(NonZeroUsize::MIN);
        Codec {
            decoder: SseDecoder::with_limit(limit),
            newline: None,
            pending: 0,
            largest_event: 0,
        }
    }

    /// Consumes `input` up to the end of the next event.
    pub fn read(&mut self, input: &mut &[u8]) -> Result<Option<Event>, InvalidResponse> {
        let available = input.len();
        let event = self.decode(input)?;
        self.pending += available - input.len();
        self.largest_event = self.largest_event.max(self.pending);
        if event.is_some() {
            self.pending = 0;
        }
        Ok(event)
    }

    fn decode(&mut self, input: &mut &[u8]) -> Result<Option<Event>, InvalidResponse> {
        if self.newline.is_none() {
            let ending = input.iter().find(|byte| matches!(byte, b'\r' | b'\n'));
            self.newline = ending.map(|byte| if *byte == b'\r' { "\r\n" } else { "\n" });
        }
        while let Some(event) = self.decoder.next(input) {
            if let SseEvent::Message(event) = event.map_err(|_| InvalidResponse::TooLarge)?
                && !event.data.trim().is_empty()
            {
                let name = (event.event != UNNAMED).then(|| event.event.into_owned());
                return Ok(Some(Event {
                    name,
                    data: event.data,
                }));
            }
        }
        Ok(None)
    }

    pub fn write(&self, event: &Event, output: &mut String) {
        let newline = self.newline.unwrap_or("\n");
        if let Some(name) = &event.name {
            output.extend(["event: ", name, newline]);
        }
        // A line break in valid JSON is only white space, and some clients read only one line.
        output.push_str("data: ");
        output.extend(event.data.split('\n'));
        output.extend([newline, newline]);
    }
}
