//! The interface between the response filter and the module of each API.

use bytes::Bytes;

use crate::invalid_response::InvalidResponse;
use crate::json::Json;
use crate::meter::Meter;
use crate::stream::event::Event;
use crate::tool::Review;

pub(crate) const KEEP_ALIVE_COMMENT: &str = ": keep-alive\n\n";

/// The part of the filter that differs between APIs.
pub(crate) trait Format: Send + Sync {
    /// Reads the usage of a response that is not streamed.
    fn read_body(&mut self, body: &Json, meter: &mut Meter);

    /// Reviews the tool calls of a response that is not streamed, and replaces the denied ones.
    fn review_body(&self, body: &mut Json, review: &mut Review) -> Result<(), InvalidResponse>;

    /// Reads an event, and returns whether the client should receive it.
    fn read_event(
        &mut self,
        event: &Event,
        progress: &mut Progress,
        meter: &mut Meter,
    ) -> Result<bool, InvalidResponse>;

    /// Reviews the tool calls in the held events, and returns the events that replace them.
    fn review_events(&self, held: &[Event], review: &mut Review) -> Result<Vec<Event>, InvalidResponse>;

    /// Returns the event that carries `error`, which is in the provider's format.
    fn error_event(&self, error: serde_json::Value) -> Event {
        Event {
            name: None,
            data: error.to_string(),
        }
    }

    /// Returns bytes that every client ignores in a stream.
    fn keep_alive(&self) -> Bytes {
        KEEP_ALIVE_COMMENT.into()
    }
}

/// The stage that a response has reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    Generating,
    /// The model has stopped, but the stream needs further events to be valid.
    Stopped,
    /// The model has stopped, and the stream may end or continue.
    MayEnd,
    Complete,
}

#[derive(Debug)]
pub(crate) struct Progress {
    /// Whether tool calls need a verdict.
    pub checks_calls: bool,
    /// Whether a part of a tool call that needs a verdict has arrived.
    pub has_call: bool,
    pub stage: Stage,
    /// The error event with which the upstream ended the stream, without any tool call.
    pub error: Option<Event>,
}

impl Progress {
    pub fn is_holding(&self) -> bool {
        self.has_call || self.stage > Stage::Generating
    }

    /// Records an event as the error that ends the stream, if it is one, and returns whether the
    /// stream has failed. This is for the APIs whose events have no type. Their errors can also
    /// carry output at `output_key`, which is removed because it could contain a tool call.
    pub fn read_error(&mut self, event: &Event, data: &Json, output_key: &str) -> bool {
        if data.has("error") || event.name.as_deref() == Some("error") {
            let mut data = data.clone();
            let has_output = !data.remove(output_key).is_null();
            self.error = Some(if has_output {
                event.with_data(&data)
            } else {
                event.clone()
            });
        }
        self.error.is_some()
    }
}

/// Returns the elements of a list in a response. Any other value could hide a tool call from the
/// filter, although a lenient client would find it.
pub(crate) fn list<'a>(value: &'a Json<'a>) -> Result<&'a [Json<'a>], InvalidResponse> {
    value.as_list().ok_or(InvalidResponse::Malformed(
        "a field that must be an array has another type",
    ))
}
