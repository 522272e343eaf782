//! The usage of a response, in one convention for all APIs.

use std::collections::BTreeMap;

use haltgate_decision::NanoUsd;

use crate::constants;
use crate::json::Json;

/// The billed units of a response.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Usage {
    /// The model of the response, or else of the request.
    pub model: String,
    /// All input tokens, including cache reads and cache writes.
    pub input_tokens: u64,
    /// The input tokens that were read from the prompt cache.
    pub cache_read_tokens: u64,
    /// The input tokens that were written to the prompt cache.
    pub cache_write_tokens: u64,
    /// All output tokens, including reasoning.
    pub output_tokens: u64,
    /// The counts that have their own price, under the names that the price table uses.
    pub details: BTreeMap<String, u64>,
    /// The options that select a price, from the response or else from the request.
    pub price_context: BTreeMap<String, String>,
    /// The cost that the provider states in the response.
    pub stated_cost: Option<NanoUsd>,
    /// A cost in addition to that of the counts, which the price table does not have.
    pub fee: NanoUsd,
    /// Whether any count is an estimate.
    pub is_estimated: bool,
}

impl Usage {
    /// Adds to a count in `details`. Returns `None` if the value is malformed.
    pub(crate) fn add_detail(&mut self, key: &str, value: &Json) -> Option<()> {
        let count = count(value)?;
        if count > 0 {
            *self.details.entry(key.to_owned()).or_default() += count;
        }
        Some(())
    }

    /// Reads the usage of OpenAI's APIs, which differ in the words for input and output.
    pub(crate) fn from_openai(json: &Json, input: &str, output: &str) -> Option<Self> {
        let input_details = &json[&format!("{input}_tokens_details")];
        let output_details = &json[&format!("{output}_tokens_details")];
        let output_tokens = &json[&format!("{output}_tokens")];
        // Mistral, DeepSeek and Moonshot AI have their own names for cache reads.
        let reads = ["num_cached_tokens", "prompt_cache_hit_tokens", "cached_tokens"].map(|key| &json[key]);
        let reads = reads.into_iter().chain([&input_details["cached_tokens"]]);
        let mut usage = Usage {
            input_tokens: count(&json[&format!("{input}_tokens")])?,
            cache_read_tokens: reads
                .map(count)
                .try_fold(0, |most, count| Some(count?.max(most)))?,
            cache_write_tokens: count(&input_details["cache_write_tokens"])?
                .max(count(&input_details["cache_creation_input_tokens"])?),
            output_tokens: count(output_tokens)?,
            ..Usage::default()
        };
        // OpenRouter counts the same tokens as written and as read if one request does both.
        if let Some(unread) = usage.input_tokens.checked_sub(usage.cache_read_tokens)
            && usage.cache_write_tokens == usage.cache_read_tokens
        {
            usage.cache_write_tokens = usage.cache_write_tokens.min(unread);
        }
        // Some compatible servers count reasoning only in the total.
        if usage.input_tokens > 0 {
            let rest = count(&json["total_tokens"])?.saturating_sub(usage.input_tokens);
            usage.output_tokens = usage.output_tokens.max(rest);
        }
        // The price table has one unit for all cache writes that last an hour or more.
        let long_writes = &input_details["cache_write_tokens_details"]["ttl_12h_tokens"];
        usage.add_detail("cache_write_1h_tokens", long_writes)?;
        usage.add_detail("input_audio_tokens", &input_details["audio_tokens"])?;
        usage.add_detail("input_image_tokens", &input_details["image_tokens"])?;
        usage.add_detail("input_video_tokens", &input_details["video_tokens"])?;
        usage.add_detail("output_image_tokens", &output_details["image_tokens"])?;
        usage.add_detail("output_audio_tokens", &output_details["audio_tokens"])?;
        usage.add_detail("output_reasoning_tokens", &output_details["reasoning_tokens"])?;
        if let Some(reasoning) = usage
            .details
            .get_mut("output_reasoning_tokens")
            .filter(|_| json.has("total_tokens"))
        {
            // OpenRouter counts the reasoning with another tokenizer, so it can exceed the total.
            *reasoning = usage.output_tokens.min(*reasoning);
        }
        Some(usage)
    }
}

/// Reads a count. A missing one is zero, and a malformed one is `None`.
pub(crate) fn count(value: &Json) -> Option<u64> {
    if value.is_null() {
        Some(0)
    } else {
        value.as_u64().filter(|count| *count <= constants::COUNT_MAX)
    }
}
