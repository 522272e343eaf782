//! Parses and rewrites the body of a request, with the help of the module of its API.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::history::History;
use crate::json::Json;
use crate::request::{
    CacheWrite, InvalidRequest, MODEL_MAX, Request, check_spelling, invalid, is_valid_name, list,
};
use crate::{
    Api, chat_completions, embeddings, estimate, generate_content, messages, responses, stored_objects,
};

/// The lowest output limit that leaves room for a short answer or a tool call.
const USEFUL_OUTPUT: u64 = 256;
/// The lowest output limit that leaves room for some reasoning before the answer.
const USEFUL_OUTPUT_WITH_REASONING: u64 = 1024;
/// The levels of a request that contain output limits. The deepest is `fallbacks[].thinking`.
const EDITED_LEVELS: usize = 4;

impl Request {
    /// Reads a request. `path` is the provider's own path, and `query` has no question mark.
    pub fn parse(api: Api, path: &str, query: &str, body: &[u8]) -> Result<Self, InvalidRequest> {
        let body_bytes = u64::try_from(body.len()).unwrap_or(u64::MAX);
        let body = Json::parse(body)?;
        let mut request = Request {
            api,
            model: body["model"].text().into_owned(),
            is_streamed: false,
            input_tokens: 0,
            input_tokens_max: None,
            stored_objects: stored_objects::referenced(&body),
            max_output_tokens: None,
            min_output_tokens: USEFUL_OUTPUT,
            candidates: 1,
            cache_write: CacheWrite::None,
            price_context: BTreeMap::new(),
            hosted_tools: Vec::new(),
            usage_details: BTreeMap::new(),
            tool_results: Vec::new(),
            history: (api != Api::Embeddings).then(|| Box::new(History::read(api, &body))),
            adds_usage_chunk: false,
            continues_stored_conversation: false,
            may_reason: false,
        };
        match api {
            Api::ChatCompletions => chat_completions::read_request(&mut request, &body),
            Api::Responses => responses::read_request(&mut request, &body),
            Api::Embeddings => embeddings::read_request(&mut request, &body),
            Api::Messages => messages::read_request(&mut request, &body),
            Api::GenerateContent => generate_content::read_request(&mut request, path, query, &body),
        }?;
        if !is_valid_name(&request.model, MODEL_MAX) {
            return Err(invalid("model", "the name of a model, of at most 256 bytes"));
        }
        check_spelling(&body, &["models"])?;
        if list(&body["models"], "models")?
            .iter()
            .any(|model| request.is_other_model(model))
        {
            return Err(InvalidRequest::Unsupported(
                "the hold covers only one model; remove `models`",
            ));
        }
        if !body["tools"].items().is_empty() {
            request.input_tokens += estimate::TOOL_INSTRUCTIONS;
        }
        if !request.hosted_tools.is_empty() {
            request.input_tokens += estimate::HOSTED_TOOL_INPUT;
        }
        if request.stored_objects.is_empty() && request.hosted_tools.is_empty() && !estimate::has_media(&body)
        {
            // The provider adds the allowances above to the text, and no token is shorter than a byte.
            request.input_tokens_max = Some(request.input_tokens + estimate::TEMPLATE + body_bytes);
        }
        request
            .stored_objects
            .extend(stored_objects::fine_tuned_models(&body));
        if api != Api::Embeddings {
            request.input_tokens += estimate::TEMPLATE + estimate::value(&body);
        }
        if request.may_reason {
            request.min_output_tokens = request.min_output_tokens.max(USEFUL_OUTPUT_WITH_REASONING);
        }
        request.min_output_tokens = request
            .min_output_tokens
            .min(request.max_output_tokens.unwrap_or(u64::MAX));
        Ok(request)
    }

    /// Returns the body to forward. It differs from `body` only in the output limit and the options
    /// needed to get usage.
    pub fn upstream_body(&self, body: Bytes, max_output_tokens: u64) -> Result<Bytes, InvalidRequest> {
        let set_limit = match self.api {
            Api::ChatCompletions => chat_completions::set_limit,
            Api::Responses => responses::set_limit,
            Api::Messages => messages::set_limit,
            Api::GenerateContent => generate_content::set_limit,
            Api::Embeddings => return Ok(body),
        };
        let keeps_limit = self.max_output_tokens.is_some_and(|own| own <= max_output_tokens);
        if keeps_limit && !self.adds_usage_chunk {
            return Ok(body);
        }
        let mut json = Json::parse_levels(&body, EDITED_LEVELS)?;
        if !keeps_limit {
            set_limit(&mut json, max_output_tokens);
        }
        if self.adds_usage_chunk {
            chat_completions::ask_for_usage(&mut json);
        }
        Ok(json.to_string().into())
    }
}
