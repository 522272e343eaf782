//! Reads and writes server-sent events.
//!
//! The proxy decodes every event and encodes it again, which does not change the events of real
//! providers. It drops comments and unknown lines, because some clients parse them as JSON and the
//! filter has not inspected them.

use std::num::NonZeroUsize;

use sse_core::{SseDecoder, SseEvent};

use super::event::Event;
use crate::invalid_response::{BUFFER_MAX, InvalidResponse};

/// The name of an event that has no `event` line.
const UNNAMED: &str = "message";

#[derive(Debug)]
pub(crate) struct SseCodec {
    decoder: SseDecoder,
    /// The line ending of the upstream, once it is known.
    newline: Option<&'static str>,
}

impl SseCodec {
    pub fn new() -> Self {
        let limit = NonZeroUsize::new(BUFFER_MAX).unwrap_or(NonZeroUsize::MIN);
        SseCodec {
            decoder: SseDecoder::with_limit(limit),
            newline: None,
        }
    }

    pub fn read(&mut self, input: &mut &[u8]) -> Result<Option<Event>, InvalidResponse> {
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

    pub fn write(&self, event: &Event, output: &mut Vec<u8>) {
        let newline = self.newline.unwrap_or("\n");
        let mut write = |text: &str| output.extend_from_slice(text.as_bytes());
        if let Some(name) = &event.name {
            ["event: ", name, newline].into_iter().for_each(&mut write);
        }
        // A line break in valid JSON is only white space, and some clients read only one line.
        write("data: ");
        event.data.split('\n').chain([newline, newline]).for_each(write);
    }
}
