//! OpenAI's Responses API.
//!
//! A stream shows a call up to four times: when its item is added, in fragments, when the item is
//! done, and in the final response. Different clients act on different copies. The filter
//! evaluates one complete copy and writes all the others from it.

use bytes::Bytes;
use haltgate_decision::NanoUsd;
use serde_json::json;
use sha2::{Digest as _, Sha256};

use crate::constants;
use crate::format::{self, Format, Progress, Stage};
use crate::history::id_digest;
use crate::invalid_response::InvalidResponse;
use crate::json::Json;
use crate::meter::Meter;
use crate::request::{self, InvalidRequest, MODEL_MAX, Request};
use crate::stream::event::Event;
use crate::tool::{self, CALLS_MAX, Encoding, Review, ToolResult};
use crate::usage::Usage;

const FIELDS: [&str; 8] = [
    "model",
    "input",
    "max_output_tokens",
    "max_tool_calls",
    "stream",
    "background",
    "tools",
    "service_tier",
];
/// The fields of other APIs with which llama-server overrides or multiplies the output limit.
const FOREIGN_LIMITS: [&str; 6] = [
    "n_predict",
    "max_tokens",
    "max_completion_tokens",
    "n",
    "n_cmpl",
    "best_of",
];
/// The fields that refer to input that is stored at the provider.
const STORED_INPUT_FIELDS: [&str; 3] = ["previous_response_id", "conversation", "prompt"];
/// The types of the items that a client never runs. The proxy treats every other type as a call,
/// unless it is the output of a call.
const PASSIVE_ITEMS: [&str; 18] = [
    "message",
    "reasoning",
    "compaction",
    "web_search_call",
    "file_search_call",
    "code_interpreter_call",
    "image_generation_call",
    "mcp_call",
    "mcp_list_tools",
    "mcp_approval_response",
    "clock_call",
    "program",
    "additional_tools",
    "reasoning_deadline",
    "current_time_reminder",
    "configuration_update",
    "search_results",
    "fetch_url_results",
];
/// The prefixes of the events that belong to those items, after `response.`.
const PASSIVE_EVENTS: [&str; 13] = [
    "output_text.",
    "content_part.",
    "refusal.",
    "reasoning",
    "audio.",
    "compaction.",
    "web_search_call.",
    "file_search_call.",
    "code_interpreter_call",
    "image_generation_call.",
    "mcp_call",
    "mcp_list_tools.",
    "shell_call_output",
];
const ITEM_ADDED: &str = "response.output_item.added";
const ITEM_DONE: &str = "response.output_item.done";
/// The start of OpenAI's error message for each kind of call without a result, and the type of the
/// item that supplies the result. The message continues with the ID of the call.
const MISSING_RESULT_ERRORS: [(&str, &str); 2] = [
    ("No tool output found for function call ", "function_call_output"),
    (
        "No tool output found for custom tool call ",
        "custom_tool_call_output",
    ),
];
/// The result that the model receives for such a call.
const MISSING_RESULT: &str = "This call has no result. The most likely reason is that Haltgate denied \
                              it, in which case it did not run.";

pub(crate) fn read_request(request: &mut Request, body: &Json) -> Result<(), InvalidRequest> {
    request::check_spelling(
        body,
        &[&FIELDS[..], &STORED_INPUT_FIELDS, &FOREIGN_LIMITS].concat(),
    )?;
    if let Some(field) = FOREIGN_LIMITS.into_iter().find(|field| body.has(field)) {
        return Err(request::invalid(
            field,
            "absent, because only `max_output_tokens` may set the amount of output",
        ));
    }
    request.read_openai_options(body, &body["reasoning"]["effort"])?;
    request.read_limit(&body["max_output_tokens"], "max_output_tokens")?;
    let input = body["input"].items();
    let is_reference = |item: &Json| {
        item["type"].text() == "item_reference" || (item.has("id") && !item.has("type") && !item.has("role"))
    };
    if STORED_INPUT_FIELDS.iter().any(|field| body.has(field)) || input.iter().any(is_reference) {
        request.has_unseen_input = true;
    }

    // The pro mode makes any number of attempts, and a compaction reads the input again.
    request.is_unbounded |= !matches!(&*body["reasoning"]["mode"].text(), "" | "standard");
    if body.has("context_management") {
        request.raise_context_reads(2);
    }
    request.continues_stored_conversation = body.has("previous_response_id") || body.has("conversation");

    // A stored prompt or agent can have any tools.
    request.may_call_client = ["prompt", "agent", "agent_reference"]
        .iter()
        .any(|field| body.has(field));
    request.is_unbounded |= request.may_call_client;

    let uses = request::positive_integer(&body["max_tool_calls"], "max_tool_calls")?;
    read_tools(request, &body["tools"], uses)?;
    for item in input {
        // Items such as `additional_tools` make more tools available.
        if matches!(&*item["type"].text(), "additional_tools" | "tool_search_output") {
            read_tools(request, &item["tools"], uses)?;
        }
    }

    let is_output = |item: &Json| item["type"].text().ends_with("_output");
    let is_from_model =
        |item: &Json| item["role"].text() == "assistant" || (item.has("call_id") && !is_output(item));
    let (_, rest) = tool::last_turn(input, is_from_model);
    for item in rest.iter().filter(|item| is_output(item)).take(CALLS_MAX) {
        let id = &item[if item.has("call_id") { "call_id" } else { "id" }];
        let call = input
            .iter()
            .rfind(|call| call["call_id"] == *id && !is_output(call));
        let is_error = item["status"].text() == "failed";
        request.tool_results.push(ToolResult::new(
            id,
            call.map(tool_name),
            &item["output"],
            is_error,
        ));
    }
    Ok(())
}

fn read_tools(request: &mut Request, tools: &Json, uses: Option<u64>) -> Result<(), InvalidRequest> {
    let mut tools = request::list(tools, "tools")?.iter();
    tools.try_for_each(|tool| read_tool(request, tool, uses))
}

pub(crate) fn read_tool(request: &mut Request, tool: &Json, uses: Option<u64>) -> Result<(), InvalidRequest> {
    let kind = tool["type"].text();
    let kind = request::without_version(&kind);
    request.may_call_client |= !matches!(kind, "web_search" | "file_search" | "code_interpreter");
    match kind {
        "function" | "custom" => {}
        "namespace" => read_tools(request, &tool["tools"], uses)?,
        "mcp" => request.add_mcp_server(&tool["server_label"])?,
        "shell" if !matches!(&*tool["environment"]["type"].text(), "" | "local") => {
            let fee = container_fee(request, "shell", &tool["environment"]);
            request.add_hosted_tool_with_fee("shell", uses, fee)?;
        }
        name @ "code_interpreter" => {
            let fee = container_fee(request, name, &tool["container"]);
            request.add_hosted_tool_with_fee(name, uses, fee)?;
        }
        "shell" | "local_shell" | "apply_patch" | "computer" | "computer_use" => {
            request.input_tokens += constants::BUILT_IN_TOOL;
        }
        "tool_search" | "video_read" if tool["execution"].text() == "client" => {}
        hosted => request.add_hosted_tool(hosted, uses)?,
    }
    Ok(())
}

/// Returns the fee for a tool's container, which is charged for each gigabyte of memory. A container
/// that is given by its ID has been paid for.
fn container_fee(request: &Request, tool: &str, container: &Json) -> NanoUsd {
    if container.as_str().is_some() || container["type"].text() == "container_reference" {
        return NanoUsd::ZERO;
    }
    let gigabytes = container["memory_limit"]
        .text()
        .trim_end_matches('g')
        .parse::<u8>();
    let fee = request.provider.tool_fee(tool).nanos();
    NanoUsd::new(fee.saturating_mul(gigabytes.unwrap_or(1).max(1).into()))
}

pub(crate) fn set_limit(body: &mut Json, limit: u64) {
    body.set("max_output_tokens", limit);
}

/// Adds a result to a Responses request if the provider's `error` says that a stored call has none.
/// Returns `None` for any other error.
///
/// The provider's copy of a response still has the calls that the proxy has denied, and it rejects
/// a request that continues that response without their results. The client cannot send them,
/// because it has never seen the calls. Reading the ID from the error needs no state, so it also
/// works if another proxy denied the call.
pub fn add_missing_tool_result(body: &[u8], error: &[u8]) -> Option<Bytes> {
    let error = Json::parse(error).ok()?;
    let message = error["error"]["message"].text();
    let (call_id, kind) = MISSING_RESULT_ERRORS
        .into_iter()
        .find_map(|(prefix, kind)| Some((message.strip_circumfix(prefix, '.')?, kind)))?;
    let mut body = Json::parse(body).ok()?;
    let mut input = match body.remove("input") {
        Json::Array(items) => items,
        Json::Null => Vec::new(),
        text => vec![Json::object().with("role", "user").with("content", text)],
    };
    // If the request mentions the call, either the client knows it or the result did not help.
    if input.iter().any(|item| item["call_id"].text() == call_id) {
        return None;
    }
    let result = Json::object().with("type", kind).with("call_id", call_id);
    input.insert(0, result.with("output", MISSING_RESULT));
    Some(body.with("input", Json::Array(input)).to_string().into())
}

#[derive(Default)]
pub(crate) struct Reader {
    /// Whether the provider sends `[DONE]` after the final event, as routers do.
    expects_done: bool,
    response_id: String,
    /// Whether the client has received an event.
    has_started: bool,
    /// The sequence number of the next event that the client receives, if the stream has numbers.
    next_sequence_number: Option<u64>,
    /// The number of items whose first event the client has received.
    items_sent: u64,
}

impl Format for Reader {
    fn read_body(&mut self, body: &Json, meter: &mut Meter) {
        if let Some(id) = body["id"].as_string().filter(|id| id.len() <= MODEL_MAX) {
            self.response_id = id;
        }
        let is_running = matches!(&*body["status"].text(), "queued" | "in_progress");
        // The ID becomes part of a path.
        let is_plain = |id: &String| {
            id.starts_with(char::is_alphanumeric)
                && id
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"_-=.".contains(&byte))
        };
        meter.running_id = Some(self.response_id.clone()).filter(|id| is_running && is_plain(id));
        meter.record_model(&body["model"]);
        meter.record_stored_objects(body);
        meter.response_id = id_digest(&body["id"]).or(meter.response_id);
        if body["service_tier"].text() != "auto" {
            meter.record_price_option("service_tier", &body["service_tier"]);
        }
        if !body["output"].items().is_empty() {
            meter.hosted_tool_uses.clear();
            for item in body["output"].items() {
                read_item(item, meter);
            }
            meter.record_all_output(&body["output"]);
        }
        if body.has("usage") {
            meter.record_usage(Usage::from_openai(&body["usage"], "input", "output"));
            meter.record_stated_cost(&body["usage"]);
        }
    }

    fn review_body(&self, body: &mut Json, review: &mut Review) -> Result<(), InvalidResponse> {
        format::list(&body["output"])?;
        for item in body.items_mut("output").iter_mut().filter(|item| is_call(item)) {
            self.review_item(item, review)?;
        }
        Ok(())
    }

    fn read_event(
        &mut self,
        event: &Event,
        progress: &mut Progress,
        meter: &mut Meter,
    ) -> Result<bool, InvalidResponse> {
        if progress.stage == Stage::MayEnd {
            progress.stage = Stage::Complete;
            return Ok(event.is_done());
        }
        let mut data = event.json()?;
        let kind = event.kind(&data)?;
        meter.record_output(&data["delta"]);
        if kind == ITEM_DONE {
            read_item(&data["item"], meter);
        }
        meter.may_reason |= data["item"]["type"].text() == "reasoning";
        if data.has("response") {
            self.read_body(&data["response"], meter);
        }
        let lists_call = format::list(&data["response"]["output"])?.iter().any(is_call);
        if matches!(kind.as_str(), "error" | "response.failed") || data.has("error") {
            if data["response"].has("usage") {
                progress.stage = Stage::Complete;
            }
            remove_calls(&mut data);
            data.remove("item");
            if let Some(number) = self.next_sequence_number {
                data.set("sequence_number", number);
            }
            progress.error = Some(event.with_data(&data));
            return Ok(false);
        }
        if is_final(&kind) {
            progress.stage = if self.expects_done {
                Stage::MayEnd
            } else {
                Stage::Complete
            };
        }
        let has_call = lists_call || is_call(&data["item"]) || is_fragment(&kind, &data);
        progress.has_call |= progress.checks_calls && has_call;
        if !progress.is_holding() {
            self.has_started = true;
            let next = data["sequence_number"]
                .as_u64()
                .map(|number| number.saturating_add(1));
            self.next_sequence_number = next.or(self.next_sequence_number);
            self.items_sent += u64::from(kind == ITEM_ADDED);
        }
        Ok(true)
    }

    fn review_events(&self, held: &[Event], review: &mut Review) -> Result<Vec<Event>, InvalidResponse> {
        let (held, done) = held.split_at(held.iter().position(Event::is_done).unwrap_or(held.len()));
        let mut calls = collect_calls(held)?;
        for call in &mut calls {
            self.review_item(&mut call.item, review)?;
        }
        let mut output = Output {
            events: Vec::new(),
            sequence_number: self.next_sequence_number,
        };
        let mut items = self.items_sent;
        for (position, event) in held.iter().enumerate() {
            let mut data = event.json()?;
            let kind = event.kind(&data)?;
            output.sequence_number = output.sequence_number.or(data["sequence_number"].as_u64());
            let index = data["output_index"].as_u64().unwrap_or(items);
            items += u64::from(kind == ITEM_ADDED);
            if let Some(call) = calls.iter().find(|call| call.added == Some(position)) {
                output.push_item(&call.item, index);
            } else if let Some(call) = calls.iter().find(|call| call.done == Some(position)) {
                if call.added.is_none() {
                    remove_calls(&mut data);
                    output.push(data.with("item", call.item.clone()));
                }
            } else if is_final(&kind) {
                for call in &calls {
                    let Some(index) = call.output_position else {
                        continue;
                    };
                    let place = data
                        .get_mut("response")
                        .and_then(|response| response.items_mut("output").get_mut(index));
                    if let Some(place) = place {
                        *place = call.item.clone();
                    }
                    // A client that prints text events should also show this denial.
                    if call.done.is_none() && call.added.is_none() && !is_call(&call.item) {
                        output.push_item(&call.item, items);
                        items += 1;
                    }
                }
                data.remove("item");
                output.push(data.with("type", kind.as_str()));
            } else if !is_fragment(&kind, &data) && !is_call(&data["item"]) {
                remove_calls(&mut data);
                output.push(data.with("type", kind.as_str()));
            }
        }
        output.events.extend_from_slice(done);
        Ok(output.events)
    }

    /// The SDKs raise an exception only for a top-level `error`. Codex ignores that field, and it
    /// stops and shows the message only for a failed response with the code `invalid_prompt`.
    fn error_event(&self, error: serde_json::Value) -> Event {
        let error = error.get("error").cloned().unwrap_or_default();
        let is_fault = error.get("type").is_some_and(|kind| kind == "api_error");
        let code = if is_fault {
            "server_error"
        } else {
            "invalid_prompt"
        };
        let response = json!({
            "id": self.response_id,
            "object": "response",
            "status": "failed",
            "output": [],
            "error": {"code": code, "message": error.get("message")},
        });
        let event = Json::object().with("type", "response.failed");
        let event = event.with("sequence_number", self.next_sequence_number.unwrap_or(0));
        Event::typed(&event.with("response", response).with("error", error))
    }

    /// Codex resets its idle timer for an event, but not for a comment. OpenAI's SDKs accept this
    /// event anywhere except at the start of a stream. It repeats the last sequence number, so that
    /// the numbers of the other events do not change.
    fn keep_alive(&self) -> Bytes {
        if !self.has_started {
            return format::KEEP_ALIVE_COMMENT.into();
        }
        let number = self.next_sequence_number.unwrap_or(0).saturating_sub(1);
        let data = json!({"type": "keepalive", "sequence_number": number});
        format!("event: keepalive\ndata: {data}\n\n").into()
    }
}

impl Reader {
    pub fn new(request: &Request) -> Self {
        Reader {
            expects_done: request.provider.is_router,
            ..Reader::default()
        }
    }

    /// Reviews a call, and replaces it with a message if it is denied.
    fn review_item(&self, item: &mut Json, review: &mut Review) -> Result<(), InvalidResponse> {
        let id = item["call_id"].as_string().or_else(|| item["id"].as_string());
        let name = tool_name(item);
        let denial = if let Some((key, encoding)) = arguments_field(item) {
            review.call(id, name, item, key, encoding)?
        } else {
            let mut fields = item.clone();
            for key in ["type", "id", "call_id", "status"] {
                fields.remove(key);
            }
            review.read_only_call(id, name, fields)?
        };
        if let Some(text) = denial {
            let digest = Sha256::digest(format!(
                "{} {} {}",
                self.response_id,
                item["id"],
                review.calls.len()
            ));
            let id: String = digest.iter().take(16).map(|byte| format!("{byte:02x}")).collect();
            *item = Json::object()
                .with("id", format!("msg_{id}").as_str())
                .with("type", "message")
                .with("role", "assistant")
                .with("status", "completed")
                .with("content", Json::Array(vec![text_part(text.as_str().into())]));
        }
        Ok(())
    }
}

/// Counts the hosted tools that are billed for each use.
fn read_item(item: &Json, meter: &mut Meter) {
    match &*item["type"].text() {
        "reasoning" => meter.may_reason = true,
        "code_interpreter_call" | "shell_call_output" => meter.record_container(&item["container_id"]),
        "file_search_call" => meter.record_hosted_tool_use("storage_searches"),
        // Opening a page and searching in it are free.
        "web_search_call" if matches!(&*item["action"]["type"].text(), "" | "search") => {
            meter.record_hosted_tool_use("web_searches")
        }
        _ => {}
    }
}

fn is_final(kind: &str) -> bool {
    matches!(kind, "response.completed" | "response.incomplete")
}

/// Returns whether the client might run an item, which is assumed for every unknown type.
fn is_call(item: &Json) -> bool {
    match &*item["type"].text() {
        _ if item.is_null() => false,
        "" => !item.has("role") || item.has("name"),
        "tool_search_call" | "video_read_call" | "video_metadata_call" => {
            item["execution"].text() != "server"
        }
        kind => !PASSIVE_ITEMS.contains(&kind) && !kind.ends_with("_output"),
    }
}

/// Returns whether an event might carry a part of a call, which is assumed for unknown events.
fn is_fragment(kind: &str, data: &Json) -> bool {
    let name = kind.trim_prefix("response.");
    !matches!(kind, ITEM_ADDED | ITEM_DONE)
        && !PASSIVE_EVENTS.iter().any(|prefix| name.starts_with(prefix))
        && [
            "output_index",
            "item_id",
            "call_id",
            "delta",
            "arguments",
            "input",
        ]
        .iter()
        .any(|key| data.has(key))
}

pub(crate) fn tool_name(item: &Json) -> String {
    let kind = item["type"].text();
    let name = item["name"].text();
    match &*kind {
        "function_call" | "custom_tool_call" => tool::qualified_name(&item["namespace"], &name),
        "mcp_approval_request" => format!("mcp__{}__{name}", item["server_label"].text()),
        _ => kind.trim_end_matches("_call").to_owned(),
    }
}

/// Returns the field that has all the arguments of a call, if there is one.
fn arguments_field(item: &Json) -> Option<(&'static str, Encoding)> {
    match &*item["type"].text() {
        "function_call" => Some(("arguments", Encoding::JsonText)),
        "custom_tool_call" => Some(("input", Encoding::FreeText)),
        "local_shell_call" | "shell_call" => Some(("action", Encoding::Object)),
        "computer_call" if !item.has("actions") => Some(("action", Encoding::Object)),
        "apply_patch_call" => Some(("operation", Encoding::Object)),
        "tool_search_call" => Some(("arguments", Encoding::Object)),
        "mcp_approval_request" => Some(("arguments", Encoding::ProviderText)),
        _ => None,
    }
}

fn remove_calls(event: &mut Json) {
    if let Some(Json::Array(items)) = event
        .get_mut("response")
        .and_then(|response| response.get_mut("output"))
    {
        items.retain(|item| !is_call(item));
    }
}

fn text_part(text: Json<'_>) -> Json<'_> {
    Json::object()
        .with("type", "output_text")
        .with("text", text)
        .with("annotations", json!([]))
        .with("logprobs", json!([]))
}

/// A call, and the positions of its copies in a stream.
#[derive(Default)]
struct Call<'a> {
    /// The copy from the item's last event, or else from the final response.
    item: Json<'a>,
    /// The positions of the item's first and last event among the held events.
    added: Option<usize>,
    done: Option<usize>,
    /// The position in the output of the final response.
    output_position: Option<usize>,
}

fn collect_calls(held: &[Event]) -> Result<Vec<Call<'_>>, InvalidResponse> {
    let mut calls: Vec<Call> = Vec::new();
    for (position, event) in held.iter().enumerate() {
        let mut data = event.json()?;
        let kind = event.kind(&data)?;
        let item = data.remove("item");
        if kind == ITEM_ADDED && is_call(&item) {
            calls.push(Call {
                item,
                added: Some(position),
                ..Call::default()
            });
        } else if kind == ITEM_DONE && is_call(&item) {
            match calls
                .iter_mut()
                .find(|call| call.done.is_none() && is_same_call(&call.item, &item))
            {
                Some(call) => (call.item, call.done) = (item, Some(position)),
                None => calls.push(Call {
                    item,
                    done: Some(position),
                    ..Call::default()
                }),
            }
        } else if is_final(&kind) {
            let items = data["response"]["output"].items().iter().enumerate();
            for (index, item) in items.filter(|(_, item)| is_call(item)).take(CALLS_MAX + 1) {
                match calls
                    .iter_mut()
                    .find(|call| call.output_position.is_none() && is_same_call(&call.item, item))
                {
                    Some(call) if call.done.is_some() => call.output_position = Some(index),
                    Some(call) => (call.item, call.output_position) = (item.clone(), Some(index)),
                    None => calls.push(Call {
                        item: item.clone(),
                        output_position: Some(index),
                        ..Call::default()
                    }),
                }
            }
        }
        if calls.len() > CALLS_MAX {
            return Err(InvalidResponse::TooLarge);
        }
    }
    if calls
        .iter()
        .any(|call| call.done.is_none() && call.output_position.is_none())
    {
        return Err(InvalidResponse::Malformed(
            "a tool call was started but never completed",
        ));
    }
    Ok(calls)
}

/// Some servers change the ID of an item between events, so the ID of the call takes precedence.
fn is_same_call(first: &Json, second: &Json) -> bool {
    let has_call_id = |item: &Json| !item["call_id"].text().is_empty();
    let key = if has_call_id(first) && has_call_id(second) {
        "call_id"
    } else {
        "id"
    };
    first[key].text() == second[key].text()
}

/// The events that replace the held ones, with consecutive sequence numbers.
struct Output {
    events: Vec<Event>,
    sequence_number: Option<u64>,
}

impl Output {
    fn push(&mut self, mut data: Json) {
        if let Some(number) = &mut self.sequence_number {
            data.set("sequence_number", *number);
            *number = number.saturating_add(1);
        }
        self.events.push(Event::typed(&data));
    }

    /// Writes all the events of an allowed call, or of the message that replaces a denied one.
    fn push_item(&mut self, item: &Json, index: u64) {
        let event = |kind: &str| Json::object().with("type", kind).with("output_index", index);
        let detail = |kind: &str| event(&format!("response.{kind}")).with("item_id", item["id"].clone());
        let mut first = item.clone();
        let details = match &*item["type"].text() {
            "message" => {
                first.set("content", json!([]));
                let part = item["content"].items().first().cloned().unwrap_or_default();
                let content = |kind| detail(kind).with("content_index", 0);
                let text = |kind, key| {
                    content(kind)
                        .with(key, part["text"].clone())
                        .with("logprobs", json!([]))
                };
                vec![
                    content("content_part.added").with("part", text_part("".into())),
                    text("output_text.delta", "delta"),
                    text("output_text.done", "text"),
                    content("content_part.done").with("part", part.clone()),
                ]
            }
            "function_call" => {
                first.set("arguments", "");
                let done = detail("function_call_arguments.done").with("name", item["name"].clone());
                vec![
                    detail("function_call_arguments.delta").with("delta", item["arguments"].clone()),
                    done.with("arguments", item["arguments"].clone()),
                ]
            }
            "custom_tool_call" => {
                first.set("input", "");
                vec![
                    detail("custom_tool_call_input.delta").with("delta", item["input"].clone()),
                    detail("custom_tool_call_input.done").with("input", item["input"].clone()),
                ]
            }
            _ => Vec::new(),
        };
        if first.has("status") {
            first.set("status", "in_progress");
        }
        self.push(event(ITEM_ADDED).with("item", first));
        for detail in details {
            self.push(detail);
        }
        self.push(event(ITEM_DONE).with("item", item.clone()));
    }
}
