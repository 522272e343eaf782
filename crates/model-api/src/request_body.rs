//! Parses and rewrites the body of a request, with the help of the module of its API.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use haltgate_decision::{AttributeValue, Digest, NanoUsd};

use crate::api::{Api, Family};
use crate::apis::media::{self, Form};
use crate::apis::{chat_completions, converse, embeddings, generate_content, messages, responses};
use crate::constants;
use crate::estimate::{self, Attachments};
use crate::history::History;
use crate::json::Json;
use crate::provider::{Cloud, Endpoint, OutputLimit};
use crate::request::{
    self, CacheWrite, InvalidRequest, MODEL_MAX, Request, check_spelling, invalid, is_valid_name, list,
};
use crate::stored_objects;
use crate::usage::Usage;

/// The levels of a request that contain output limits. The deepest is `fallbacks[].thinking`.
const EDITED_LEVELS: usize = 4;
/// The start of the name of one of OpenRouter's presets. It can follow the name of a model.
const PRESET: &str = "@preset/";
/// The name under which `allowed_tools` sees the tools that a request with a fixed price may use
/// without listing them, such as those of a stored assistant or in a batch's file.
const STORED_TOOLS: &str = "stored_tools";
/// Normalized keys that also count as [`STORED_TOOLS`]: a batch's input, and Cohere's connectors.
const OTHER_TOOL_SOURCES: [&str; 5] = [
    "inputfileid",
    "inputfiles",
    "inputconfig",
    "inputdataconfig",
    "connectors",
];

/// The properties of a metered request that do not depend on its body.
#[derive(Debug, Clone)]
pub struct RequestHead {
    /// The endpoint that the path selects.
    pub endpoint: Endpoint,
    /// The whole path at the provider.
    pub path: String,
    /// The headers that start with `x-amzn-bedrock-` or `x-vertex-ai-`, and are forwarded. Their names
    /// are in lowercase.
    pub cloud_headers: Vec<(String, String)>,
    /// The query, without the question mark.
    pub query: String,
    /// The value of the `Content-Type` header.
    pub content_type: String,
    /// The model of each deployment or inference profile whose name does not show it.
    pub deployments: Arc<BTreeMap<String, String>>,
    /// Whether the body must be forwarded unchanged, because a signature covers it.
    pub is_signed: bool,
}

/// The limits that the proxy writes into a request.
#[derive(Debug, Clone, Copy)]
pub struct Grant {
    /// The output limit, or `None` to leave the request's own.
    pub output_limit: Option<u64>,
    /// Whether a strict budget applies, so that the uses of hosted tools are limited too.
    pub is_strict: bool,
}

/// Returns the value of [`Request::stored_objects`] for the body of a free request.
///
/// # Errors
/// Fails if the body is not an acceptable JSON object.
pub fn referenced_objects(body: &[u8]) -> Result<Vec<Digest>, InvalidRequest> {
    let body = Json::parse(body)?;
    Ok([
        stored_objects::referenced(&body),
        stored_objects::fine_tuned_models(&body),
    ]
    .concat())
}

impl Request {
    /// Reads a request.
    ///
    /// # Errors
    /// Fails if the request is malformed, or uses a feature whose cost cannot be measured.
    pub fn parse(head: &RequestHead, bytes: &Bytes) -> Result<Self, InvalidRequest> {
        let api = head.endpoint.api;
        let form = match api {
            Api::Images | Api::Transcription => Form::parse(&head.content_type, bytes)?,
            _ => None,
        };
        let (body, files) = match form {
            Some(form) => (form.fields, form.files),
            None => (Json::parse(bytes)?, Vec::new()),
        };
        let mut request = Self::new(head, &body);
        match request.api {
            Api::ChatCompletions => chat_completions::read_request(&mut request, &body),
            Api::Completions => chat_completions::read_completion_request(&mut request, &body),
            Api::Responses | Api::Compaction => responses::read_request(&mut request, &body),
            Api::Embeddings if request.family == Family::Bedrock => {
                embeddings::read_bedrock_request(&mut request, &body)
            }
            Api::Embeddings => embeddings::read_request(&mut request, &body),
            Api::Images => media::read_images(&mut request, &body, &files),
            Api::Speech => media::read_speech(&mut request, &body),
            Api::Transcription => media::read_transcription(&mut request, &body, &files),
            Api::Messages => messages::read_request(&mut request, &body),
            Api::GenerateContent => generate_content::read_request(&mut request, &head.query, &body),
            Api::EmbedContent => embeddings::read_google_request(&mut request, &body),
            Api::Converse => converse::read_request(&mut request, &body),
            Api::FixedPrice => Err(InvalidRequest::Unsupported("its format is unknown")),
        }?;
        if !is_valid_name(&request.model, MODEL_MAX) {
            return Err(invalid("model", "the name of a model, of at most 256 bytes"));
        }
        request.read_router_options(&body)?;
        request.read_cloud_options(head);
        if request.unreported_usage.is_none() {
            request.estimate_input(&body);
        }
        request.add_fine_tuned_models(&body);
        request.choose_output_range();
        Ok(request)
    }

    /// Reads a request for which the operator has set a fixed price. `name` stands for the model if
    /// the request names none.
    ///
    /// # Errors
    /// Fails if `checks_tool_calls` is set and the response could have tool calls, because it is
    /// not read.
    pub fn with_fixed_price(
        head: &RequestHead,
        bytes: &Bytes,
        name: &str,
        price: NanoUsd,
        checks_tool_calls: bool,
    ) -> Result<Self, InvalidRequest> {
        let body = match Form::parse(&head.content_type, bytes)? {
            Some(form) => form.fields,
            None if bytes.is_empty() => Json::Null,
            None => Json::parse(bytes)?,
        };
        check_spelling(&body, &["model", "models", "plugins", "tools"])?;
        // At Mistral, a stored conversation keeps its tools.
        let is_conversation = name.contains("/conversations/");
        if checks_tool_calls && (offers_tools(&body) || is_conversation) {
            return Err(InvalidRequest::UncheckedTools);
        }
        let mut request = Self::new(head, &body);
        if head.endpoint.model.is_none() && media::model_name(&body).is_none() {
            name.clone_into(&mut request.model);
        }
        // A fixed price must not get around `allowed_models` and `allowed_tools`.
        let has_other_models = ["models", "fallbacks", "preset"]
            .iter()
            .any(|field| body.has(field))
            || preset_in(&request.model).is_some()
            || body["tools"]
                .items()
                .iter()
                .any(|tool| !generates_images(tool) && request.is_other_model(&tool["model"]))
            || body["providerOptions"]["gateway"].has("models");
        let has_router_tools = body.has("plugins")
            || request.model.to_lowercase().contains(":online")
            || offers_router_tool(&body)
            || body["input"].items().iter().any(offers_router_tool);
        if has_other_models || has_router_tools {
            return Err(InvalidRequest::Unsupported(
                "a fixed price does not cover further models or a router's presets, tools and plugins",
            ));
        }
        // The price covers the tools, so only their names are kept, for `allowed_tools`.
        let mut with_tools = request.clone();
        with_tools.find_hosted_tools(&body)?;
        if request.model.contains("-search-") {
            with_tools.add_hosted_tool_name("web_search")?;
        }
        if is_conversation {
            with_tools.add_hosted_tool_name(STORED_TOOLS)?;
        }
        request.hosted_tools = with_tools.hosted_tools;
        (request.api, request.fee, request.history) = (Api::FixedPrice, price, None);
        request.add_fine_tuned_models(&body);
        request.set_unreported_usage(Usage::default());
        request.choose_output_range();
        Ok(request)
    }

    /// Records the hosted tools at any depth of a request whose format is unknown, such as a batch.
    fn find_hosted_tools(&mut self, json: &Json) -> Result<(), InvalidRequest> {
        for (key, value) in json.members().filter(|(_, value)| !value.is_null()) {
            let mut items = value.as_list().unwrap_or(std::slice::from_ref(value)).iter();
            match &*normalize_key(key) {
                "tools" => items.try_for_each(|tool| self.read_tool_of_any_api(tool))?,
                "mcpservers" => items.try_for_each(|server| self.add_mcp_server(&server["name"]))?,
                "websearchoptions" => self.add_hosted_tool_name("web_search")?,
                // The keys of these objects are the caller's own names.
                "metadata" | "properties" => {}
                key => {
                    if has_stored_tools(key, value) || OTHER_TOOL_SOURCES.contains(&key) {
                        self.add_hosted_tool_name(STORED_TOOLS)?;
                    }
                    self.find_hosted_tools(value)?;
                }
            }
        }
        json.items()
            .iter()
            .try_for_each(|item| self.find_hosted_tools(item))
    }

    /// Reads a tool by the rules of the API that it resembles. An unknown kind counts as hosted.
    fn read_tool_of_any_api(&mut self, tool: &Json) -> Result<(), InvalidRequest> {
        check_spelling(tool, &["type"])?;
        let is_for_client = ["name", "function", "toolSpec", "cachePoint"]
            .iter()
            .any(|key| tool.has(key));
        match (tool.has("type"), self.family) {
            (false, Family::Gemini) => generate_content::read_tool(self, tool),
            (false, _) if tool.has("systemTool") => {
                self.add_hosted_tool_name(&tool["systemTool"]["name"].text())
            }
            _ if generates_images(tool) => self.add_hosted_tool_name("image_generation"),
            (true, Family::Anthropic | Family::Bedrock) if tool["type"].text() != "function" => {
                messages::read_tool(self, tool)
            }
            (true, _) => responses::read_tool(self, tool, None),
            (false, _) if is_for_client => Ok(()),
            (false, _) => generate_content::read_tool(self, tool),
        }
    }

    fn new(head: &RequestHead, body: &Json) -> Self {
        let Endpoint {
            provider,
            family,
            api,
            ..
        } = head.endpoint;
        let requested_name = match (&head.endpoint.model, body["model"].as_string()) {
            (Some(name), _) => name.clone(),
            (None, Some(name)) => name,
            // Without a model, OpenAI uses its cheapest one. The fallback price covers it.
            (None, None) if api == Api::Images => "dall-e-2".to_owned(),
            (None, None) => String::new(),
        };
        // An ARN ends with the ID of the model or of the inference profile.
        let id = match provider.cloud == Some(Cloud::Aws) && requested_name.starts_with("arn:") {
            true => requested_name.rsplit('/').next().unwrap_or_default(),
            false => &requested_name,
        };
        let resolved = [&*requested_name, id]
            .into_iter()
            .find_map(|name| head.deployments.get(name));
        let model = resolved.map_or(id, String::as_str).to_owned();
        // Bedrock's `invoke` takes the format of the model's vendor.
        let is_invoke =
            (family, api, head.endpoint.is_streamed) == (Family::Bedrock, Api::Messages, Some(false));
        let api = match is_invoke && embeddings::is_bedrock_request(&model, body) {
            true => Api::Embeddings,
            false => api,
        };
        let is_deployment = provider.cloud == Some(Cloud::Azure) && resolved.is_none();
        let has_limit_field = !head.is_signed && api != Api::Compaction && !api.is_embedding();
        Request {
            api,
            provider,
            family,
            ignores_response_model: family == Family::Bedrock
                && model.contains('.')
                && !requested_name.contains("prompt-router"),
            model,
            is_deployment,
            is_local: false,
            requested_name,
            end_user: [
                &body["safety_identifier"],
                &body["user"],
                &body["metadata"]["user_id"],
            ]
            .into_iter()
            .find_map(|id| AttributeValue::from_free_text(&id.as_str()?)),
            other_models: Vec::new(),
            warnings: BTreeSet::new(),
            is_streamed: head.endpoint.is_streamed.unwrap_or(false),
            is_background: false,
            may_call_client: false,
            is_json_array: false,
            input_tokens: 0,
            max_input_tokens: 0,
            has_unseen_input: false,
            context_reads: 0,
            is_unbounded: false,
            fee: NanoUsd::ZERO,
            tool_fees: BTreeMap::new(),
            unreported_usage: None,
            stored_objects: stored_objects::referenced(body),
            max_output_tokens: None,
            min_output_tokens: constants::USEFUL_OUTPUT,
            limit_field: match has_limit_field {
                true => provider.output_limit(&head.query),
                false => OutputLimit::None,
            },
            must_write_limit: false,
            candidates: 1,
            cache_write: CacheWrite::None,
            price_context: BTreeMap::new(),
            hosted_tools: Vec::new(),
            usage_details: BTreeMap::new(),
            tool_results: Vec::new(),
            history: api.is_chat().then(|| Box::new(History::read(api, body))),
            adds_usage_chunk: false,
            continues_stored_conversation: false,
            expects_plain_text: false,
            may_reason: false,
        }
    }

    fn add_fine_tuned_models(&mut self, body: &Json) {
        self.stored_objects
            .extend(stored_objects::fine_tuned_models(body));
        // The path can also name the model.
        let named = Json::object().with("model", self.requested_name.as_str());
        if named["model"] != body["model"] {
            self.stored_objects
                .extend(stored_objects::fine_tuned_models(&named));
        }
    }

    /// Completes the estimate of the input, and determines its maximum.
    fn estimate_input(&mut self, body: &Json) {
        let has_schema = constants::SCHEMA_FIELDS.iter().any(|field| body.has(field))
            || ["output_config", "text"]
                .iter()
                .any(|field| body[field].has("format"));
        if !body["tools"].items().is_empty() || has_schema {
            self.input_tokens += constants::TOOL_INSTRUCTIONS;
        }
        let mut attachments = Attachments::default();
        attachments.add(body);
        let model = self.model.to_lowercase();
        let is_listed = |parts: &[String]| parts.iter().any(|part| model.contains(part));
        let is_estimated = self.provider.is_router || is_listed(&self.provider.estimated_models);
        let adds_input = is_listed(&self.provider.unbounded_models)
            || constants::ADDED_INPUT_FIELDS.iter().any(|field| body.has(field));
        let has_tools_or_files = !self.hosted_tools.is_empty() || attachments.files > 0;
        self.has_unseen_input |= adds_input || has_tools_or_files || !self.stored_objects.is_empty();
        // A router's tools and file parser have their own prices.
        self.is_unbounded |= adds_input || (self.provider.is_router && has_tools_or_files);
        let may_have_media =
            attachments.files > 0 || attachments.has_unknown_part || !self.stored_objects.is_empty();
        self.raise_context_reads((self.has_unseen_input || may_have_media || is_estimated).into());
        // The cluster applies the price of each kind to the whole maximum, whatever the count is.
        let media = constants::MEDIA_INPUT.into_iter().filter(|_| may_have_media);
        self.usage_details.extend(media.map(|kind| (kind.to_owned(), 1)));
        if model.contains("gpt-4o-mini") {
            self.input_tokens += attachments.images * (constants::GPT_4O_MINI_IMAGE - constants::IMAGE);
        }
        self.max_input_tokens = self.input_tokens + constants::TEMPLATE + estimate::max_input_tokens(body);
        if !self.api.is_embedding() {
            self.input_tokens += constants::TEMPLATE + estimate::value(body);
        }
    }

    /// Reads the options with which a router searches the web or asks further models.
    fn read_router_options(&mut self, body: &Json) -> Result<(), InvalidRequest> {
        check_spelling(body, &["models"])?;
        let (tools, plugins) = (body["tools"].items(), body["plugins"].items());
        let mut has_uncovered_model = plugins.iter().any(|plugin| plugin["id"].text() == "fusion")
            || tools.iter().chain(body["input"].items()).any(offers_router_tool)
            || list(&body["models"], "models")?
                .iter()
                .chain(body["providerOptions"]["gateway"]["models"].items())
                .any(|model| self.is_other_model(model));
        for tool in tools {
            let model = &tool["parameters"]["model"];
            has_uncovered_model |=
                match request::without_version(&tool["type"].text()).strip_prefix("openrouter:") {
                    Some("fusion") => true,
                    Some(_) if !tool["parameters"]["tools"].items().is_empty() => true,
                    // The router would choose the model.
                    Some("advisor" | "subagent" | "image_generation") if model.is_null() => true,
                    Some(_) if self.is_other_model(model) => {
                        self.is_unbounded = true;
                        self.other_models.push(model.text().into_owned());
                        self.other_models.len() > 1
                    }
                    _ => false,
                };
        }
        if has_uncovered_model {
            return Err(InvalidRequest::Unsupported(
                "the hold cannot cover its other models or their tools; remove them from `models`, `tools` and `plugins`",
            ));
        }
        let is_search =
            |plugin: &Json| plugin["id"].text() == "web" && plugin["enabled"].as_bool() != Some(false);
        let names = || self.other_models.iter().chain([&self.model]);
        let searches =
            names().any(|name| name.to_lowercase().contains(":online")) || plugins.iter().any(is_search);
        let mut presets = Vec::from_iter(names().filter_map(|name| preset_in(name)));
        if self.provider.is_router && body.has("preset") {
            let name = body["preset"].text();
            presets.push(format!("{PRESET}{}", name.trim_prefix(PRESET)));
        }
        self.other_models
            .extend(presets.into_iter().filter(|name| *name != self.model));
        if searches && !self.usage_details.contains_key("web_searches") {
            self.add_hosted_tool("web_search", None)?;
            // The response states the cost of these searches, and not their number.
            self.usage_details.remove("web_searches");
        }
        Ok(())
    }

    /// Reads the parts of the path and the headers that raise the price at a cloud.
    fn read_cloud_options(&mut self, head: &RequestHead) {
        for (name, value) in &head.cloud_headers {
            if name == "x-amzn-bedrock-guardrailidentifier" {
                self.warnings.insert(constants::GUARDRAIL_WARNING);
            }
            let value = value.to_ascii_lowercase();
            for (header, option) in constants::PRICE_HEADERS {
                // A header must not cancel a more expensive option in the body.
                if name == header && ["optimized", "priority"].contains(&value.as_str()) {
                    self.price_context.insert(option.to_owned(), value.clone());
                }
            }
        }
        let is_regional =
            head.path.contains("/publishers/anthropic/") && !head.path.contains("/locations/global/");
        let name = format!("{}@", self.model);
        let has_one_price = constants::CLAUDE_WITHOUT_REGIONAL_PRICE
            .iter()
            .any(|start| name.starts_with(start));
        if is_regional && !has_one_price {
            self.warnings.insert(constants::REGIONAL_PRICE_WARNING);
        }
    }

    /// Sets the lowest output limit that the cluster may grant.
    fn choose_output_range(&mut self) {
        let name = self.model.rsplit('/').next().unwrap_or_default();
        self.may_reason &= !constants::GOOGLE_MODELS_WITHOUT_REASONING
            .iter()
            .any(|start| name.starts_with(start));
        if self.may_reason {
            self.min_output_tokens = self
                .min_output_tokens
                .max(constants::USEFUL_OUTPUT_WITH_REASONING);
        }
        // This API has no output limit, so a limit in the request does not bound the cost.
        if self.api == Api::Compaction {
            self.max_output_tokens = None;
        }
        self.adds_usage_chunk &= self.can_edit_body();
        match (self.max_output_tokens, self.can_edit_body()) {
            (Some(own), true) => self.min_output_tokens = self.min_output_tokens.min(own),
            (Some(own), false) => self.min_output_tokens = own,
            (None, true) => {}
            (None, false) => self.is_unbounded = true,
        }
    }

    /// Returns whether a response with this content type is a stream of events.
    pub fn is_event_stream(&self, content_type: Option<&str>) -> bool {
        let stream_type = match self.family {
            Family::Bedrock => "application/vnd.amazon.eventstream",
            Family::OpenAi | Family::Anthropic | Family::Gemini => "text/event-stream",
        };
        let has_type = content_type.map(|own| own.to_ascii_lowercase().starts_with(stream_type));
        self.api != Api::FixedPrice && (self.is_json_array || has_type.unwrap_or(self.is_streamed))
    }

    /// Returns the body to forward. It differs from `body` only in the limits on output and on
    /// hosted tools, and in the options needed to get usage.
    ///
    /// # Errors
    /// Fails if `body` is not the body that was parsed.
    pub fn upstream_body(&self, body: Bytes, grant: Grant) -> Result<Bytes, InvalidRequest> {
        let limit = grant
            .output_limit
            .map(|limit| limit.min(self.max_output_tokens.unwrap_or(u64::MAX)));
        let limit = limit.filter(|_| limit != self.max_output_tokens || self.must_write_limit);
        let limits_tools = grant.is_strict && !self.hosted_tools.is_empty();
        if !self.can_edit_body() || (limit.is_none() && !self.adds_usage_chunk && !limits_tools) {
            return Ok(body);
        }
        let mut json = Json::parse_levels(&body, EDITED_LEVELS)?;
        match (limit, self.api) {
            (None, _) => {}
            (Some(limit), Api::Responses) => responses::set_limit(&mut json, limit),
            (Some(limit), Api::Messages) => messages::set_limit(&mut json, limit),
            (Some(limit), Api::GenerateContent) => generate_content::set_limit(&mut json, limit),
            (Some(limit), Api::Converse) => converse::set_limit(&mut json, limit),
            (Some(limit), _) => chat_completions::set_limit(&mut json, limit, self.limit_field),
        }
        match self.api {
            Api::Messages if limits_tools => messages::limit_tool_uses(&mut json),
            Api::Responses if limits_tools => request::limit_tool_uses(&mut json, "max_tool_calls"),
            _ => {}
        }
        if self.adds_usage_chunk {
            chat_completions::ask_for_usage(&mut json);
        }
        Ok(json.to_string().into())
    }

    /// Returns whether the provider may bill a request that it has answered with an error status.
    pub fn may_be_billed(&self, status: u16, error: &[u8]) -> bool {
        let has_code = |code: &&str| String::from_utf8_lossy(error).contains(*code);
        let is_azure_rejection = status == 400 && self.provider.cloud == Some(Cloud::Azure);
        constants::TIMEOUT_STATUSES.contains(&status)
            || (is_azure_rejection && constants::AZURE_BILLED_ERRORS.iter().any(has_code))
    }

    /// Returns the grant with which to try again if the provider's `error` rejects an output limit
    /// that the proxy has added.
    ///
    /// The model cannot produce that much, so the original request is sent. A caller may be able to
    /// provoke such an error, so a strict budget instead tries the maximum that most errors state.
    pub fn grant_after_error(&self, grant: Grant, error: &[u8]) -> Option<Grant> {
        let error = String::from_utf8_lossy(error).to_lowercase().replace('_', "");
        let sent = grant.output_limit.filter(|_| self.max_output_tokens.is_none())?;
        if !constants::LIMIT_ERRORS.iter().any(|part| error.contains(part)) {
            return None;
        }
        let numbers = error
            .split(|c: char| !c.is_ascii_alphanumeric() && c != '-')
            .filter_map(|word| word.parse().ok());
        let stated = numbers
            .filter(|number| (constants::MODEL_OUTPUT_MIN..sent).contains(number))
            .max();
        // An error about the context gives the length of the prompt, but no maximum for the output.
        let stated = stated.filter(|_| !error.contains("context length"));
        let lower = stated.unwrap_or(sent / 2);
        (!grant.is_strict || lower >= self.min_output_tokens).then_some(Grant {
            output_limit: grant.is_strict.then_some(lower),
            ..grant
        })
    }
}

/// Returns whether a request, or one that it contains, offers a tool other than image generation.
fn offers_tools(json: &Json) -> bool {
    let is_offer = |(key, value): (&str, &Json)| match &*normalize_key(key) {
        "tools" | "functions" | "mcpservers" => !value
            .as_list()
            .is_some_and(|tools| tools.iter().all(generates_images)),
        key => has_stored_tools(key, value) || offers_tools(value),
    };
    json.members().any(is_offer) || json.items().iter().any(offers_tools)
}

/// Returns whether a member names a stored assistant, agent or prompt, which can have its own tools.
fn has_stored_tools(normalized_key: &str, value: &Json) -> bool {
    match normalized_key {
        "assistantid" | "agent" | "agentid" | "agentreference" | "preset" | "tooloutputs" => true,
        "model" => value.text().contains(PRESET),
        "prompt" => value.has("id"),
        _ => false,
    }
}

fn normalize_key(key: &str) -> String {
    key.to_lowercase().replace('_', "")
}

/// Returns whether the `tools` of `owner`, or those nested in them, include one of OpenRouter's.
fn offers_router_tool(owner: &Json) -> bool {
    let mut tools = owner["tools"].items().iter();
    tools.any(|tool| tool["type"].text().starts_with("openrouter:") || offers_router_tool(tool))
}

/// Returns the preset with which the name of a model ends, including its prefix.
fn preset_in(model: &str) -> Option<String> {
    let start = model.to_ascii_lowercase().find(PRESET)?;
    model.get(start..).map(str::to_owned)
}

fn generates_images(tool: &Json) -> bool {
    tool["type"].text() == "image_generation"
}
