//! OpenAI's embeddings API, which has input but no output tokens.

use crate::estimate;
use crate::format::{Format, Progress};
use crate::invalid_response::InvalidResponse;
use crate::json::Json;
use crate::request::{InvalidRequest, Request, check_spelling, invalid};
use crate::sse::Event;
use crate::tool::Review;
use crate::usage::{Meter, Usage, count};

/// The levels of a response that contain the usage. The vectors below them are not parsed.
pub(crate) const LEVELS: usize = 2;
/// The tokens that mark the start and the end of each input.
const MARKERS: u64 = 2;

pub(crate) fn read_request(request: &mut Request, body: &Json) -> Result<(), InvalidRequest> {
    check_spelling(body, &["model", "input"])?;
    if !body.has("input") {
        return Err(invalid("input", "a string or an array"));
    }
    request.max_output_tokens = Some(0);
    request.input_tokens = input_tokens(&body["input"]);
    Ok(())
}

fn input_tokens(input: &Json) -> u64 {
    match input {
        Json::Array(items) => items.iter().map(input_tokens).sum::<u64>() + MARKERS,
        // The client has tokenized the text, and this is the ID of one token.
        _ if input.as_u64().is_some() => 1,
        _ => estimate::value(input) + MARKERS,
    }
}

pub(crate) struct Reader;

impl Format for Reader {
    fn read_body(&mut self, body: &Json, meter: &mut Meter) {
        let usage = &body["usage"];
        let tokens = count(
            &usage[if usage.has("prompt_tokens") {
                "prompt_tokens"
            } else {
                "total_tokens"
            }],
        );
        meter.record_model(&body["model"]);
        meter.record_usage(tokens.map(|input_tokens| Usage {
            input_tokens,
            ..Usage::default()
        }));
    }

    fn review_body(&self, _: &mut Json, _: &mut Review) -> Result<(), InvalidResponse> {
        Ok(())
    }

    fn read_event(&mut self, _: &Event, _: &mut Progress, _: &mut Meter) -> Result<bool, InvalidResponse> {
        Err(InvalidResponse::Malformed("embeddings cannot be streamed"))
    }

    fn review_events(&self, _: &[Event], _: &mut Review) -> Result<Vec<Event>, InvalidResponse> {
        Ok(Vec::new())
    }
}
