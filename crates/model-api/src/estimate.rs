//! Estimates token counts without a tokenizer.
//!
//! The estimate sizes a hold, so it should be above the count of every common tokenizer, but not
//! far above it. A fixed number of bytes per token cannot do both: English has more than four, and
//! digits can have one. The estimate therefore charges by the class of each character.

use crate::json::Json;

/// The allowance for a conversation, prompt or cache that is stored at the provider.
pub(crate) const STORED_INPUT: u64 = 64_000;
/// The allowance for the results that hosted tools add to the input.
pub(crate) const HOSTED_TOOL_INPUT: u64 = 16_000;
/// The allowance for the instructions that a provider adds to a request with tools or an output
/// schema. The longest in the recordings have about 800 tokens.
pub(crate) const TOOL_INSTRUCTIONS: u64 = 1_000;
/// The allowance for the definition of a tool that the provider supplies, such as a text editor.
pub(crate) const BUILT_IN_TOOL: u64 = 1_500;
/// The allowance for a chat template, which can include a default system prompt.
pub(crate) const TEMPLATE: u64 = 96;

/// The allowance for an image at the highest resolution that the providers accept by default.
pub(crate) const IMAGE: u64 = 4_800;
/// The tokens that GPT-4o mini counts for such an image, so that it costs as much as with GPT-4o.
pub(crate) const GPT_4O_MINI_IMAGE: u64 = 48_169;
/// The allowance for a recording, which covers about five minutes.
const AUDIO: u64 = 10_000;
/// The allowance for a file, which covers about ten pages of a PDF file.
const FILE: u64 = 30_000;
/// The allowance for a video, which covers about three minutes.
const VIDEO: u64 = 60_000;
/// One second of streamed audio has 64,000 bytes in base64, and is billed as about 32 tokens.
const AUDIO_BYTES_PER_TOKEN: u64 = 2_000;
/// Encrypted reasoning is billed as the text that it contains, which base64 has made longer.
const ENCRYPTED_BYTES_PER_TOKEN: u64 = 5;

/// The members that lead to the parts of a message. Elsewhere, such as in a schema or in the
/// arguments of a call, the model reads an object as text even if it looks like an image.
const CONTENT_KEYS: [&str; 19] = [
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
/// The types of the parts of a message that contain only text or further parts.
const TEXT_PARTS: [&str; 9] = [
    "input_text",
    "output_text",
    "reasoning_text",
    "redacted_thinking",
    "refusal",
    "text",
    "thinking",
    "tool_result",
    "tool_use",
];
/// The same for the Converse API, in which the only member of a part is its type.
const CONVERSE_TEXT_PARTS: [&str; 6] = [
    "cachePoint",
    "json",
    "reasoningContent",
    "text",
    "toolResult",
    "toolUse",
];
/// The members that have the data, the URL or the ID of an image, a recording or a file.
const PAYLOAD_KEYS: [&str; 6] = ["data", "url", "file_id", "file_data", "fileUri", "file_uri"];

/// Estimates the tokens of a request, or of a part of its messages.
pub(crate) fn value(json: &Json) -> u64 {
    let member = |(key, member): (&str, &Json)| match member.escaped() {
        Some(data) if is_encrypted(json, key) => length(data).div_ceil(ENCRYPTED_BYTES_PER_TOKEN),
        // In a block with a type, `input` has the arguments of a call.
        None if key == "input" && !json.has("type") => text(key) + value(member) + 1,
        _ => media(json, key).unwrap_or_else(|| match CONTENT_KEYS.contains(&key) {
            true => text(key) + value(member) + 1,
            false => literal_member((key, member)),
        }),
    };
    match json {
        Json::Array(items) => items.iter().map(|item| value(item) + 1).sum(),
        Json::Object(_) => json.members().map(member).sum(),
        Json::Null | Json::Raw(_) => literal(json),
    }
}

/// Estimates the tokens of a value that the model reads entirely as text.
fn literal(json: &Json) -> u64 {
    match json {
        Json::Null => 1,
        Json::Raw(raw) => text(json.as_str().as_deref().unwrap_or(raw)),
        Json::Array(items) => items.iter().map(|item| literal(item) + 1).sum(),
        Json::Object(_) => json.members().map(literal_member).sum(),
    }
}

fn literal_member((key, member): (&str, &Json)) -> u64 {
    text(key) + literal(member) + 1
}

/// Estimates the tokens that the model generated for a part of a response. Unlike [`value`], it
/// does not count the names and identifiers that the API adds.
pub(crate) fn output(json: &Json) -> u64 {
    match json {
        Json::Null => 0,
        // Rounding up would nearly double a stream that has one token in each event.
        Json::Raw(raw) => match text_cost(json.as_str().as_deref().unwrap_or(raw)) {
            0 => 0,
            cost => ((cost + 50) / 100).max(1),
        },
        Json::Array(items) => items.iter().map(output).sum(),
        Json::Object(_) => {
            let member = |(key, member): (&str, &Json)| match key {
                "type" | "role" | "id" | "call_id" | "index" | "status" | "logprobs" => 0,
                "input" | "args" if member.is_object() => literal(member),
                "audio" if member.has("data") => {
                    let data = member["data"].escaped().unwrap_or_default();
                    length(data).div_ceil(AUDIO_BYTES_PER_TOKEN) + output(&member["transcript"])
                }
                _ if is_encrypted(json, key) => 0,
                _ => media(json, key).unwrap_or_else(|| output(member)),
            };
            json.members().map(member).sum()
        }
    }
}

fn is_encrypted(object: &Json, key: &str) -> bool {
    match key {
        "encrypted_content" | "encrypted_index" | "thoughtSignature" | "thought_signature"
        | "redactedContent" => true,
        "signature" => object.has("type"),
        "data" => matches!(
            &*object["type"].text(),
            "redacted_thinking" | "reasoning.encrypted"
        ),
        _ => false,
    }
}

/// Returns whether a request has a part that is not known to be text, such as an image or a file.
pub(crate) fn has_media(json: &Json) -> bool {
    let is_unknown = |part: &Json| {
        !TEXT_PARTS.contains(&&*part["type"].text())
            && part.members().any(|(key, _)| !CONVERSE_TEXT_PARTS.contains(&key))
    };
    json["content"].items().iter().any(is_unknown)
        || json.items().iter().any(has_media)
        || json
            .members()
            .any(|(key, member)| media(json, key).is_some() || has_media(member))
}

/// The images, recordings and files in a request.
#[derive(Default)]
pub(crate) struct Attachments {
    /// The number of images. Providers scale an image down, so its tokens have a bound.
    pub images: u64,
    /// Whether there is any other attachment.
    pub has_unbounded: bool,
}

impl Attachments {
    pub fn add(&mut self, json: &Json) {
        json.items().iter().for_each(|item| self.add(item));
        for (key, member) in json.members() {
            match allowance(json, key) {
                // An image in its original resolution is not scaled down.
                Some(IMAGE)
                    if [json, member]
                        .iter()
                        .all(|part| part["detail"].text() != "original") =>
                {
                    self.images += 1
                }
                Some(_) => self.has_unbounded = true,
                None => self.add(member),
            }
        }
    }
}

/// Estimates a member of `part` that is an image, a recording or a file. The allowance replaces
/// only the payload, and everything next to the payload counts as text.
fn media(part: &Json, key: &str) -> Option<u64> {
    let allowance = allowance(part, key)?;
    let is_payload = |(key, value): &(&str, &Json)| {
        (PAYLOAD_KEYS.contains(key) && value.escaped().is_some())
            || (*key == "source" && is_converse_file(value))
    };
    let text = part[key].members().filter(|member| !is_payload(member));
    Some(allowance + text.map(literal_member).sum::<u64>())
}

fn is_converse_file(source: &Json) -> bool {
    source.members().count() == 1 && (source.has("bytes") || source.has("s3Location"))
}

/// Returns the allowance for a member of `part`, if it is an image, a recording or a file.
fn allowance(part: &Json, key: &str) -> Option<u64> {
    let member = &part[key];
    if !member.is_object() && member.escaped().is_none() {
        return None;
    }
    let is_converse = is_converse_file(&member["source"]);
    Some(match (&*part["type"].text(), key) {
        ("", "image") if is_converse => IMAGE,
        ("", "audio") if is_converse => AUDIO,
        ("", "document") if is_converse => FILE,
        ("", "video") if is_converse => VIDEO,
        ("document_url", "document_url") => FILE,
        ("image", "source")
        | ("image_url" | "input_image" | "computer_screenshot", "image_url" | "file_id")
        | ("image_generation_call", "result") => IMAGE,
        ("document", "source") if matches!(&*member["type"].text(), "base64" | "url" | "file") => FILE,
        ("input_audio" | "audio_url", "input_audio" | "audio_url") => AUDIO,
        ("input_video" | "video_url", "input_video" | "video_url") => VIDEO,
        ("input_file", "file_data" | "file_url" | "file_id") | ("file", "file") => FILE,
        (_, "inlineData" | "inline_data" | "fileData" | "file_data") if member.is_object() => {
            blob_allowance(member)
        }
        _ => return None,
    })
}

/// Returns the allowance for a file in Gemini's format.
fn blob_allowance(blob: &Json) -> u64 {
    let mime_type = blob["mimeType"]
        .as_str()
        .unwrap_or_else(|| blob["mime_type"].text());
    match (mime_type.split('/').next(), blob["data"].escaped()) {
        (Some("image"), _) => IMAGE,
        (Some("audio"), _) => AUDIO,
        (Some("video"), _) => VIDEO,
        // The model reads the decoded text, so here the length does matter.
        (Some("text"), Some(data)) => length(data).div_ceil(3),
        _ => FILE,
    }
}

/// Estimates the tokens of a text.
pub(crate) fn text(text: &str) -> u64 {
    text_cost(text).div_ceil(100)
}

/// Returns the cost of a text, in hundredths of a token.
fn text_cost(text: &str) -> u64 {
    let mut cost = 0;
    let mut rest = text;
    let mut previous = '\n';
    while let Some(next) = rest.chars().next() {
        let end = rest
            .bytes()
            .position(|byte| !byte.is_ascii_alphanumeric())
            .unwrap_or(rest.len());
        let (piece, tail) = rest.split_at(end.max(next.len_utf8()));
        cost += match next {
            // A space is part of the word that follows it, but not of a number.
            '0'..='9' if previous == ' ' => 100 + word_cost(piece),
            _ if end > 0 => word_cost(piece),
            ' ' if previous == ' ' => 15,
            ' ' if previous == '\n' => 60,
            ' ' => 0,
            _ if next.is_ascii() && next == previous => 50,
            _ if next.is_ascii_punctuation() && previous.is_ascii_punctuation() => 70,
            _ => match next.len_utf8() {
                1 | 2 => 100,
                3 => 200,
                _ => 400,
            },
        };
        previous = next;
        rest = tail;
    }
    cost
}

/// Returns the cost of a run of ASCII letters and digits, in hundredths of a token.
fn word_cost(word: &str) -> u64 {
    let mut cost = 0;
    let mut previous = b'0';
    let mut letters = 0;
    let mut consonants = 0;
    for byte in word.bytes() {
        let starts_token = byte.is_ascii_digit()
            || previous.is_ascii_digit()
            || (byte.is_ascii_uppercase() && previous.is_ascii_lowercase());
        if starts_token {
            (letters, consonants) = (0, 0);
        }
        letters += 1;
        consonants = if b"aeiouy".contains(&byte.to_ascii_lowercase()) {
            0
        } else {
            consonants + 1
        };
        // Long words and long runs of consonants are unlikely to be in the vocabulary.
        cost += match letters {
            1 => 100,
            _ if letters > 12 || consonants > 3 => 70,
            _ if byte.is_ascii_uppercase() => 45,
            2..=4 => 0,
            _ => 28,
        };
        previous = byte;
    }
    let looks_random = word.len() >= 6 && word.bytes().any(|byte| byte.is_ascii_digit());
    if looks_random {
        cost.max(length(word) * 92)
    } else {
        cost
    }
}

fn length(text: &str) -> u64 {
    u64::try_from(text.len()).unwrap_or(u64::MAX)
}
