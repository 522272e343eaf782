//! Amazon Bedrock's Converse API, which serves the models of all vendors in one format.
//!
//! A content block has no `type`. It is an object with one member, such as `text` or `toolUse`.

use std::collections::BTreeSet;

use haltgate_decision::NanoUsd;
use serde_json::json;

use super::messages;
use crate::constants;
use crate::format::{self, Format, Progress, Stage};
use crate::invalid_response::InvalidResponse;
use crate::json::Json;
use crate::meter::Meter;
use crate::request::{self, InvalidRequest, Request};
use crate::stream::event::Event;
use crate::tool::{CALLS_MAX, Encoding, Review, ToolResult};
use crate::usage::{Usage, count};

/// The member whose fields Bedrock passes on to the model.
const MODEL_FIELDS: &str = "additionalModelRequestFields";
const FIELDS: [&str; 5] = [
    "messages",
    "inferenceConfig",
    "toolConfig",
    "serviceTier",
    MODEL_FIELDS,
];
/// The members of [`MODEL_FIELDS`] with which a request turns reasoning on.
const REASONING_FIELDS: [&str; 4] = [
    "thinking",
    "reasoning_config",
    "reasoningConfig",
    "reasoning_effort",
];
const INDEX: &str = "contentBlockIndex";

pub(crate) fn read_request(request: &mut Request, body: &Json) -> Result<(), InvalidRequest> {
    request::check_spelling(body, &FIELDS)?;
    let (config, fields) = (&body["inferenceConfig"], &body[MODEL_FIELDS]);
    request::check_object(config, "inferenceConfig")?;
    request::check_spelling(config, &["maxTokens"])?;
    request.read_limit(&config["maxTokens"], "maxTokens")?;
    if sets_amount_of_output(fields) || fields.members().any(|(_, nested)| sets_amount_of_output(nested)) {
        return Err(request::invalid(
            MODEL_FIELDS,
            "an object that sets no output limit and no number of responses; use `inferenceConfig.maxTokens`",
        ));
    }
    request.cache_write = request::cache_control(body);
    request.read_price_option(&body["serviceTier"]["type"], "service_tier")?;
    request.read_price_option(&body["performanceConfig"]["latency"], "latency")?;
    if body.has("guardrailConfig") {
        request.warnings.insert(constants::GUARDRAIL_WARNING);
    }
    request.may_reason = REASONING_FIELDS.iter().any(|field| fields.has(field));
    for field in constants::THINKING_FIELDS {
        messages::read_thinking(request, &fields[field])?;
    }
    messages::read_tools(request, fields)?;
    for tool in request::list(&body["toolConfig"]["tools"], "tools")? {
        if tool.has("systemTool") {
            let name = tool["systemTool"]["name"].text();
            request.add_hosted_tool(&name, None)?;
            if request.provider.tool_fee(&name) == NanoUsd::ZERO {
                request.warnings.insert(constants::SYSTEM_TOOL_WARNING);
            }
        }
    }

    let (turn, rest) = request::split_messages(body)?;
    let blocks = rest.iter().flat_map(|message| message["content"].items());
    let results = blocks
        .map(|block| &block["toolResult"])
        .filter(|result| result.is_object());
    for result in results.take(CALLS_MAX) {
        let id = &result["toolUseId"];
        let call = calls(turn).find(|call| call["toolUseId"] == *id);
        let name = call.and_then(|call| call["name"].as_string());
        let is_error = result["status"].text() == "error";
        request
            .tool_results
            .push(ToolResult::new(id, name, &result["content"], is_error));
    }
    Ok(())
}

/// Returns whether an object has one of the many vendors' fields that could override `maxTokens`.
fn sets_amount_of_output(object: &Json) -> bool {
    object.members().any(|(key, _)| {
        let key = key.to_lowercase().replace('_', "");
        (key.starts_with("max") && (key.contains("token") || key.contains("len")))
            || matches!(key.as_str(), "n" | "numgenerations" | "numresults")
    })
}

/// Returns the tool calls in a message.
pub(crate) fn calls<'a>(message: &'a Json<'a>) -> impl Iterator<Item = &'a Json<'a>> {
    let blocks = message["content"].items().iter();
    blocks
        .map(|block| &block["toolUse"])
        .filter(|call| call.is_object())
}

pub(crate) fn set_limit(body: &mut Json, limit: u64) {
    let config = body["inferenceConfig"].clone().with("maxTokens", limit);
    body.set("inferenceConfig", config);
    body.get_mut(MODEL_FIELDS)
        .into_iter()
        .for_each(|fields| messages::lower_thinking(fields, limit));
}

pub(crate) struct Reader {
    has_hosted_tools: bool,
    has_usage: bool,
    /// The blocks that may receive fragments of a tool's input.
    blocks_with_input: BTreeSet<Option<u64>>,
}

/// A streamed use of a tool that is being assembled.
struct ToolUse<'a> {
    /// The event that starts the block.
    start: Json<'a>,
    /// The input so far, still escaped.
    input: String,
}

impl Reader {
    pub fn new(request: &Request) -> Self {
        Reader {
            has_hosted_tools: !request.hosted_tools.is_empty(),
            has_usage: false,
            blocks_with_input: BTreeSet::new(),
        }
    }

    /// Returns whether a block, or the start of one, is a call that the client might run.
    fn is_call(&self, block: &Json) -> bool {
        let is_hosted = self.has_hosted_tools && block["toolUse"]["type"].text() == "server_tool_use";
        block.has("toolUse") && !is_hosted
    }

    /// Returns the calls in the held events, and the events in which only their starts remain.
    fn assemble<'a>(&self, held: &'a [Event]) -> Result<(Vec<ToolUse<'a>>, Vec<&'a Event>), InvalidResponse> {
        let (mut calls, mut rest) = (Vec::<ToolUse>::new(), Vec::new());
        for event in held {
            let data = event.json()?;
            let is_same_block = |call: &&mut ToolUse| call.start[INDEX] == data[INDEX];
            match (event.name.as_deref(), calls.iter_mut().rfind(is_same_block)) {
                (Some("contentBlockStart"), Some(_)) => {
                    return Err(InvalidResponse::Malformed(
                        "two content blocks have the same index",
                    ));
                }
                (Some("contentBlockDelta"), Some(call)) => {
                    call.input.extend(data["delta"]["toolUse"]["input"].escaped());
                }
                (Some("contentBlockStop"), Some(_)) => {}
                _ => {
                    if self.is_call(&data["start"]) {
                        let input = String::new();
                        calls.push(ToolUse { start: data, input });
                    }
                    rest.push(event);
                }
            }
        }
        Ok((calls, rest))
    }
}

impl Format for Reader {
    fn read_body(&mut self, body: &Json, meter: &mut Meter) {
        for block in body["output"]["message"]["content"].items() {
            read_block(block, meter);
        }
        // A prompt router chooses the model.
        meter.record_model(&body["trace"]["promptRouter"]["invokedModelId"]);
        meter.record_price_option("service_tier", &body["serviceTier"]["type"]);
        meter.record_price_option("latency", &body["performanceConfig"]["latency"]);
        if body.has("usage") {
            self.has_usage = true;
            meter.record_usage(read_usage(&body["usage"]));
        }
    }

    fn review_body(&self, body: &mut Json, review: &mut Review) -> Result<(), InvalidResponse> {
        format::list(&body["output"]["message"]["content"])?;
        let Some(message) = body
            .get_mut("output")
            .and_then(|output| output.get_mut("message"))
        else {
            return Ok(());
        };
        let blocks = message.items_mut("content").iter_mut();
        let mut places = Vec::from_iter(blocks.filter(|block| self.is_call(block)));
        let mut replacements = Vec::new();
        for place in &mut places {
            let mut call = place.remove("toolUse");
            let (id, name) = (call["toolUseId"].as_string(), call["name"].text().into_owned());
            replacements.push(
                match review.call(id, name, &mut call, "input", Encoding::Object)? {
                    Some(denial) => Json::object().with("text", denial.as_str()),
                    None => Json::object().with("toolUse", call),
                },
            );
        }
        // When the client sends the message back, some models expect the calls to follow the text.
        replacements.sort_by_key(|block| block.has("toolUse"));
        let has_only_denials = replacements.last().is_some_and(|block| !block.has("toolUse"));
        for (place, block) in places.into_iter().zip(replacements) {
            *place = block;
        }
        if has_only_denials {
            stop_without_calls(body);
        }
        Ok(())
    }

    fn read_event(
        &mut self,
        event: &Event,
        progress: &mut Progress,
        meter: &mut Meter,
    ) -> Result<bool, InvalidResponse> {
        let data = event.json()?;
        let (name, index) = (event.name.as_deref().unwrap_or_default(), data[INDEX].as_u64());
        // Some clients ignore the name of an event, and look only at its data.
        let is_misplaced = (data.has("start") && name != "contentBlockStart")
            || (data["delta"].has("toolUse")
                && (name != "contentBlockDelta" || !self.blocks_with_input.contains(&index)));
        if progress.checks_calls && is_misplaced {
            return Err(InvalidResponse::Malformed(
                "a fragment of a tool call belongs to no call",
            ));
        }
        match name {
            "error" => {
                progress.error = Some(event.clone());
                return Ok(false);
            }
            "contentBlockStart" if data["start"].has("toolUse") => {
                self.blocks_with_input.insert(index);
                if self.blocks_with_input.len() > CALLS_MAX {
                    return Err(InvalidResponse::TooLarge);
                }
                progress.has_call |= progress.checks_calls && self.is_call(&data["start"]);
            }
            "contentBlockDelta" => read_block(&data["delta"], meter),
            "messageStop" => progress.stage = Stage::MayEnd,
            "metadata" => self.read_body(&data, meter),
            _ => {}
        }
        if progress.stage == Stage::MayEnd && self.has_usage {
            progress.stage = Stage::Complete;
        }
        Ok(true)
    }

    /// Writes each call in one piece where a call started, and removes the original fragments.
    fn review_events(&self, held: &[Event], review: &mut Review) -> Result<Vec<Event>, InvalidResponse> {
        let (calls, rest) = self.assemble(held)?;
        let mut replacements = Vec::new();
        for call in calls {
            let tool = &call.start["start"]["toolUse"];
            if tool.has("input") {
                return Err(InvalidResponse::Malformed("the start of a tool call has input"));
            }
            let (id, name) = (tool["toolUseId"].as_string(), tool["name"].text().into_owned());
            let mut input = Json::object().with("input", Json::from_escaped(&call.input));
            replacements.push(
                match review.call(id, name, &mut input, "input", Encoding::JsonText)? {
                    Some(denial) => (None, json!({"text": denial}).into()),
                    None => (Some(call.start), Json::object().with("toolUse", input)),
                },
            );
        }
        replacements.sort_by_key(|(start, _)| start.is_some());
        let has_allowed_call = replacements.iter().any(|(start, _)| start.is_some());

        let (mut replacements, mut events) = (replacements.into_iter(), Vec::new());
        for event in rest {
            let mut data = event.json()?;
            if self.is_call(&data["start"]) {
                let (start, delta) = replacements.next().unwrap_or_default();
                let mut push = |name: &str, own: Json| {
                    let (name, data) = (
                        Some(name.to_owned()),
                        own.with(INDEX, data[INDEX].to_static()).to_string(),
                    );
                    events.push(Event { name, data });
                };
                start
                    .into_iter()
                    .for_each(|start| push("contentBlockStart", start));
                push("contentBlockDelta", Json::object().with("delta", delta));
                push("contentBlockStop", Json::object());
            } else if data.has("stopReason") && !has_allowed_call {
                stop_without_calls(&mut data);
                events.push(event.with_data(&data));
            } else {
                events.push(event.clone());
            }
        }
        Ok(events)
    }
}

fn read_block(block: &Json, meter: &mut Meter) {
    meter.may_reason |= block.has("reasoningContent");
    meter.has_started_paid_tool |= constants::SYSTEM_TOOL_OUTPUT.iter().any(|key| block.has(key));
    if !block.has("toolResult") {
        meter.record_output(block);
    }
}

/// Reads the usage, in which `inputTokens` leaves out the cache.
fn read_usage(json: &Json) -> Option<Usage> {
    let reads = count(&json["cacheReadInputTokens"])?;
    let writes = count(&json["cacheWriteInputTokens"])?;
    let mut usage = Usage {
        input_tokens: count(&json["inputTokens"])? + reads + writes,
        cache_read_tokens: reads,
        cache_write_tokens: writes,
        output_tokens: count(&json["outputTokens"])?,
        ..Usage::default()
    };
    for detail in json["cacheDetails"].items() {
        let key = match &*detail["ttl"].text() {
            "5m" => "cache_write_5m_tokens",
            _ => "cache_write_1h_tokens",
        };
        usage.add_detail(key, &detail["inputTokens"])?;
    }
    Some(usage)
}

fn stop_without_calls(response: &mut Json) {
    if response["stopReason"].text() == "tool_use" {
        response.set("stopReason", "end_turn");
    }
}
