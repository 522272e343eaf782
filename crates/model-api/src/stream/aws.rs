//! Reads and writes the binary event streams of Amazon Bedrock.
//!
//! The format is specified at <https://smithy.io/2.0/aws/amazon-eventstream.html>. `ConverseStream`
//! has one event in each message. `InvokeModelWithResponseStream` wraps each of the model's own
//! events in a message of the type `chunk`, as base64.

use aws_smithy_eventstream::frame::{read_message_from, write_message_to};
use aws_smithy_types::event_stream::{Header, HeaderValue, Message};
use base64ct::{Base64, Encoding as _};
use bytes::Bytes;
use serde_json::json;

use super::event::Event;
use crate::invalid_response::{BUFFER_MAX, InvalidResponse};
use crate::json::Json;

/// The name of an event that stands for an exception. Its data has the `code` and the `message`.
const ERROR: &str = "error";
/// The size of the length with which each message starts.
const LENGTH_BYTES: usize = 4;
const INVALID_MESSAGE: InvalidResponse =
    InvalidResponse::Malformed("a message of the event stream is invalid");

#[derive(Debug)]
pub(crate) struct AwsCodec {
    wraps_events: bool,
    /// The start of the next message.
    buffer: Vec<u8>,
}

impl AwsCodec {
    pub fn new(wraps_events: bool) -> Self {
        AwsCodec {
            wraps_events,
            buffer: Vec::new(),
        }
    }

    pub fn read(&mut self, input: &mut &[u8]) -> Result<Option<Event>, InvalidResponse> {
        while self.fill(LENGTH_BYTES, input) {
            let length = self.buffer.first_chunk().map(|bytes| u32::from_be_bytes(*bytes));
            let length = length.and_then(|length| usize::try_from(length).ok());
            let length = length.filter(|length| *length <= BUFFER_MAX);
            if !self.fill(length.ok_or(InvalidResponse::TooLarge)?, input) {
                break;
            }
            let message = read_message_from(self.buffer.as_slice()).map_err(|_| INVALID_MESSAGE)?;
            self.buffer.clear();
            if let Some(event) = self.to_event(&message)? {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }

    /// Moves bytes from `input` until the buffer has `length` bytes. Returns `false` if `input`
    /// ends first.
    fn fill(&mut self, length: usize, input: &mut &[u8]) -> bool {
        let missing = length.saturating_sub(self.buffer.len());
        let (taken, rest) = input.split_at(missing.min(input.len()));
        self.buffer.extend_from_slice(taken);
        *input = rest;
        taken.len() == missing
    }

    /// Converts a message. Returns `None` for one that does not wrap an event although it should.
    fn to_event(&self, message: &Message) -> Result<Option<Event>, InvalidResponse> {
        let header = |name: &str| {
            let header = message
                .headers()
                .iter()
                .find(|header| header.name().as_str() == name);
            Some(header?.value().as_string().ok()?.as_str())
        };
        if header(":message-type") != Some("event") {
            let payload = Json::parse(message.payload()).unwrap_or_default();
            let text = payload["message"]
                .as_string()
                .or_else(|| payload["Message"].as_string());
            let code = header(":exception-type").or(header(":error-code"));
            let text = text.as_deref().or(header(":error-message"));
            return Ok(Some(exception(
                code.unwrap_or_default(),
                text.unwrap_or_default(),
            )));
        }
        let (name, data) = match (self.wraps_events, header(":event-type").ok_or(INVALID_MESSAGE)?) {
            (false, name) => (Some(name.to_owned()), message.payload().to_vec()),
            (true, "chunk") => {
                let chunk = Json::parse(message.payload())?;
                (
                    None,
                    Base64::decode_vec(&chunk["bytes"].text()).map_err(|_| INVALID_MESSAGE)?,
                )
            }
            (true, _) => return Ok(None),
        };
        let data = String::from_utf8(data).map_err(|_| INVALID_MESSAGE)?;
        Ok(Some(Event { name, data }))
    }

    pub fn write(&self, event: &Event, output: &mut Vec<u8>) {
        match event.name.as_deref() {
            Some(ERROR) => {
                let data = event.json().unwrap_or_default();
                let payload = Json::object().with("message", data["message"].clone());
                write_message("exception", &data["code"].text(), payload.to_string(), output);
            }
            Some(name) if !self.wraps_events => write_message("event", name, event.data.clone(), output),
            _ => {
                let chunk = json!({"bytes": Base64::encode_string(event.data.as_bytes())});
                write_message("event", "chunk", chunk.to_string(), output);
            }
        }
    }
}

/// Returns the event for an exception. `code` is its type, such as `throttlingException`.
pub(crate) fn exception(code: &str, message: &str) -> Event {
    Event {
        name: Some(ERROR.to_owned()),
        data: json!({"code": code, "message": message}).to_string(),
    }
}

/// Returns an event of an unknown type, which the specification requires clients to ignore.
pub(crate) fn keep_alive() -> Bytes {
    let mut output = Vec::new();
    write_message("event", "keepAlive", "{}".to_owned(), &mut output);
    output.into()
}

/// Writes a message. `kind` is `event` or `exception`, and `name` is the type of the event or
/// exception.
fn write_message(kind: &str, name: &str, payload: String, output: &mut Vec<u8>) {
    let header = |name: String, value: &str| Header::new(name, HeaderValue::String(value.to_owned().into()));
    let headers = vec![
        header(format!(":{kind}-type"), name),
        header(":content-type".to_owned(), "application/json"),
        header(":message-type".to_owned(), kind),
    ];
    // This fails only for a header or a payload that is larger than any that can be read.
    let _ = write_message_to(&Message::new_from_parts(headers, payload), output);
}
