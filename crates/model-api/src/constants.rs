//! The allowances and the lists of fields with which requests and responses are estimated.
//!
//! An *allowance* is the number of tokens that is assumed for input or output of unknown size.

// Input.

/// The allowance for files, stored input and the results of hosted tools, which is charged if the
/// provider reports no usage.
pub const UNSEEN_INPUT_CHARGED: u64 = 10_000;
/// The allowance for the instructions that a provider adds to a request with tools or an output
/// schema. The longest in the recordings have about 800 tokens.
pub const TOOL_INSTRUCTIONS: u64 = 1_000;
/// The allowance for the definition of a tool that the provider supplies, such as a text editor.
pub const BUILT_IN_TOOL: u64 = 1_500;
/// The allowance for a chat template, which can include a default system prompt.
pub const TEMPLATE: u64 = 96;
/// The allowance for an image at the highest resolution that the providers accept by default.
pub const IMAGE: u64 = 4_800;
/// The tokens that GPT-4o mini counts for such an image, so that it costs as much as with GPT-4o.
pub const GPT_4O_MINI_IMAGE: u64 = 48_169;
/// One second of streamed audio has 64,000 bytes in base64, and is billed as about 32 tokens.
pub const AUDIO_BYTES_PER_TOKEN: u64 = 2_000;
/// Encrypted reasoning is billed as the text that it contains, which base64 has made longer.
pub const ENCRYPTED_BYTES_PER_TOKEN: u64 = 5;
/// The members that lead to the parts of a message. Elsewhere, such as in a schema or in the
/// arguments of a call, the model reads an object as text even if it looks like an image.
pub const CONTENT_KEYS: [&str; 19] = [
    "messages",
    "contents",
    "content",
    "parts",
    "output",
    "source",
    "system",
    "systemInstruction",
    "system_instruction",
    "functionResponse",
    "function_response",
    "citations",
    "reasoning_details",
    "thinking_blocks",
    "tool_calls",
    "extra_content",
    "google",
    "toolResult",
    "reasoningContent",
];
/// The types of the parts of a message that contain only text or further parts. In the Converse API,
/// the only member of a part is its type.
pub const TEXT_PARTS: [&str; 14] = [
    "cachePoint",
    "input_text",
    "json",
    "output_text",
    "reasoningContent",
    "reasoning_text",
    "redacted_thinking",
    "refusal",
    "text",
    "thinking",
    "toolResult",
    "toolUse",
    "tool_result",
    "tool_use",
];
/// The kinds of input that can cost more than text. A file can contain any of them.
pub const MEDIA_INPUT: [&str; 3] = ["input_audio_tokens", "input_image_tokens", "input_video_tokens"];
/// The members that have the data, the URL or the ID of an image, a recording or a file.
pub const PAYLOAD_KEYS: [&str; 6] = ["data", "url", "file_id", "file_data", "fileUri", "file_uri"];
/// The fields, other than `tools`, in which a request gives schemas for the model's output.
pub const SCHEMA_FIELDS: [&str; 5] = [
    "functions",
    "outputConfig",
    "output_format",
    "response_format",
    "toolConfig",
];
/// The fields with which OpenRouter and Azure add search results and files to the input.
pub const ADDED_INPUT_FIELDS: [&str; 3] = ["plugins", "preset", "data_sources"];
/// The tokens that mark the start and the end of each input.
pub const EMBEDDING_MARKERS: u64 = 2;

// Output limits.

/// The output limit that is assumed for a request that has none. No current model produces more.
pub const LONGEST_OUTPUT: u64 = 128_000;
/// The lowest output limit that leaves room for a short answer or a tool call.
pub const USEFUL_OUTPUT: u64 = 256;
/// The lowest output limit that leaves room for some reasoning before the answer.
pub const USEFUL_OUTPUT_WITH_REASONING: u64 = 1024;
/// Parts of the errors with which providers reject an output limit, in lowercase without
/// underscores.
pub const LIMIT_ERRORS: [&str; 5] = [
    "maxtokens",
    "maxcompletiontokens",
    "maxoutputtokens",
    "maximum tokens",
    "context length",
];
/// The lowest maximum output of a model. A lower number in an error is something else, like a
/// status.
pub const MODEL_OUTPUT_MIN: u64 = 512;
/// The most tokens that are kept for the answer when a thinking budget is lowered.
pub const ANSWER_RESERVE: u64 = 8192;
/// The spellings of the output limit. OpenAI's reasoning models accept only the first.
pub const CHAT_LIMIT_FIELDS: [&str; 2] = ["max_completion_tokens", "max_tokens"];
/// The fields that multiply the output, including those of llama-server and vLLM.
pub const CANDIDATE_FIELDS: [&str; 3] = ["n", "n_cmpl", "best_of"];
/// Parts of the names of OpenAI's models for legacy completions.
pub const COMPLETION_MODELS: [&str; 3] = ["turbo-instruct", "davinci-002", "babbage-002"];
/// The output limit of those models for a request that has none.
pub const COMPLETION_LIMIT_DEFAULT: u64 = 16;
/// The lowest thinking budget that Claude accepts. The output limit must be above the budget.
pub const CLAUDE_THINKING_BUDGET_MIN: u64 = 1024;
/// The fields with a thinking budget for Claude. Only Amazon Bedrock has the second one.
pub const THINKING_FIELDS: [&str; 2] = ["thinking", "reasoning_config"];
/// The lowest thinking budget that every Gemini model accepts.
pub const GEMINI_THINKING_BUDGET_MIN: u64 = 512;

// Tools and prices.

/// The uses of a hosted tool that a hold covers if the request does not limit them.
pub const TOOL_USES_DEFAULT: u64 = 5;
/// The rounds of hosted tools after which a provider pauses a response, or usually has finished it.
pub const TOOL_ROUNDS_MAX: u64 = 10;
/// The tools that Anthropic defines and the client runs. Every other type is a hosted tool.
pub const ANTHROPIC_CLIENT_TOOLS: [&str; 7] = [
    "bash",
    "text_editor",
    "computer",
    "computer_toolset",
    "browser_toolset",
    "memory",
    "wait",
];
/// The options of the Messages API that select a price.
pub const PRICE_OPTIONS: [&str; 3] = ["service_tier", "speed", "inference_geo"];
/// The headers that select a price at a cloud, each with the name of its option.
pub const PRICE_HEADERS: [(&str, &str); 3] = [
    ("x-vertex-ai-llm-shared-request-type", "service_tier"),
    ("x-amzn-bedrock-performanceconfig-latency", "latency"),
    ("x-amzn-bedrock-service-tier", "service_tier"),
];
/// The members of a block of the Converse API that show that a system tool has run.
pub const SYSTEM_TOOL_OUTPUT: [&str; 3] = ["toolResult", "citation", "citationsContent"];
/// The starts of the names of the Claude models that cost the same in all regions of Vertex AI.
pub const CLAUDE_WITHOUT_REGIONAL_PRICE: [&str; 4] = [
    "claude-3",
    "claude-sonnet-4@",
    "claude-opus-4@",
    "claude-opus-4-1@",
];

// Warnings about charges that differ from the bill.

/// The warning for a request whose output is estimated.
pub const ESTIMATE_WARNING: &str = "a model request ended without its usage, so it is charged an \
    estimate; compare the spend with the provider's usage page if this happens often";
pub const GUARDRAIL_WARNING: &str = "budgets do not count the fees for Amazon Bedrock's guardrails, \
    which depend on the guardrail's policies; to allow for them, raise the model's price with \
    prices.model_prices in a guard";
pub const SYSTEM_TOOL_WARNING: &str = "budgets do not count any fee for Amazon Bedrock's system tools \
    other than nova_grounding; to refuse such tools, leave them out of allowed_tools";
pub const REGIONAL_PRICE_WARNING: &str = "Vertex AI bills 10% more than the list price for Claude \
    outside the location `global`; budgets count this only if you set the higher price with \
    prices.model_prices in a guard";

// Images and audio.

/// The tokens that are held for an image. One of high quality has up to 6,240 at the usual sizes.
pub const IMAGE_TOKENS_HELD: u64 = 8_000;
/// The tokens that are charged for an image without usage. At the fallback price, they cost as much
/// as the most expensive image of DALL·E.
pub const IMAGE_TOKENS_UNREPORTED: u64 = 1_600;
/// The audio tokens for one character of speech. Ordinary English has about 1.4.
pub const SPEECH_TOKENS_PER_CHARACTER: u64 = 2;
/// The bytes per second that are assumed for compressed audio, which is 16 kbit/s.
pub const AUDIO_BYTES_PER_SECOND: u64 = 2_000;
pub const AUDIO_TOKENS_PER_SECOND: u64 = 17;
pub const TRANSCRIPT_TOKENS_PER_SECOND: u64 = 6;

// Stored objects. These keys are in lowercase, without underscores.

/// The members that name a stored object.
pub const REFERENCE_KEYS: [&str; 23] = [
    "apikeysecret",
    "cachedcontent",
    "comparisonresponseid",
    "container",
    "containerid",
    "conversation",
    "datastore",
    "fileid",
    "fileids",
    "filesearchstorenames",
    "fileuri",
    "indexname",
    "memorystorename",
    "previousmessageid",
    "previousrequestid",
    "previousresponseid",
    "projectconnectionid",
    "ragcorpora",
    "ragcorpus",
    "skillid",
    "threadid",
    "tunnelid",
    "vectorstoreids",
];
/// The members whose value is an object with the `id` of a stored object.
pub const KEYS_WITH_ID: [&str; 6] = ["audio", "container", "conversation", "prompt", "thread", "voice"];
/// The members whose value is an object, each with the key in it that names a stored object.
pub const NESTED_REFERENCES: [(&str, &str); 3] = [
    ("agentreference", "name"),
    // Vertex AI can send a stored secret or a service account's token to this endpoint.
    ("externalapi", "endpoint"),
    ("vertexaisearch", "engine"),
];
/// The members that contain the caller's own data, in which any key can occur.
pub const DATA_KEYS: [&str; 14] = [
    "args",
    "clientmetadata",
    "inputexamples",
    "inputschema",
    "json",
    "metadata",
    "outputschema",
    "parameters",
    "parametersjsonschema",
    "response",
    "responsejsonschema",
    "responseschema",
    "schema",
    "tooluse",
];

// Responses.

/// The starts of the names of Google's models that cannot reason.
pub const GOOGLE_MODELS_WITHOUT_REASONING: [&str; 3] = ["gemini-1.", "gemini-2.0", "gemma-3"];
/// The usual speed of hosted models, from which output that the proxy cannot see is estimated.
pub const OUTPUT_PER_SECOND: u64 = 100;
/// The usual time before a model's first token, in milliseconds.
pub const FIRST_TOKEN_MILLIS: u64 = 1_000;
/// The tokens that a provider is assumed to generate before it detects a closed stream.
pub const UNDELIVERED_OUTPUT: u64 = 32;
/// The HTTP statuses with which a provider or its gateway stops waiting for a model. The model may
/// still finish, so the request is charged like one whose connection was lost.
pub const TIMEOUT_STATUSES: [u16; 3] = [408, 504, 524];
/// The codes of the errors with status 400 for which Azure bills the input, according to its FAQ.
pub const AZURE_BILLED_ERRORS: [&str; 2] = ["content_filter", "context_length_exceeded"];
/// The highest count that is plausible. It also keeps sums of counts from overflowing.
pub const COUNT_MAX: u64 = 1_000_000_000;
