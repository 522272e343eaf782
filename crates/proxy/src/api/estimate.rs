//! Estimates token counts without a tokenizer.
//!
//! The estimate sizes a hold, so it should be above the count of every common tokenizer, but not
//! far above it. A fixed number of bytes per token cannot do both: English has more than four, and
//! digits can have one. The estimate therefore charges by the class of each character.

use super::json::Json;

/// The allowance for a conversation, prompt or cache that is stored at the provider.
pub(super) const STORED_INPUT: u64 = 64_000;
/// The allowance for the results that hosted tools add to the input.
pub(super) const HOSTED_TOOL_INPUT: u64 = 16_000;
/// The allowance for the instructions that a provider adds to a request with tools.
pub(super) const TOOL_INSTRUCTIONS: u64 = 400;
/// The allowance for the definition of a tool that the provider supplies, such as a text editor.
pub(super) const BUILT_IN_TOOL: u64 = 1_500;
/// The allowance for a chat template, which can include a default system prompt.
pub(super) const TEMPLATE: u64 = 32;

/// An image at the highest resolution that the providers accept by default.
const IMAGE: u64 = 4_800;
/// About five minutes of audio.
const AUDIO: u64 = 10_000;
/// About ten pages of a PDF file.
const FILE: u64 = 30_000;
/// About three minutes of video.
const VIDEO: u64 = 60_000;
/// Encrypted reasoning is billed as the text that it contains, which base64 has made longer.
const ENCRYPTED_BYTES_PER_TOKEN: u64 = 5;

/// Estimates the tokens of any part of a request or a response.
pub(super) fn value(json: &Json) -> u64 {
    match json {
        Json::Null => 1,
        Json::Raw(raw) => text(json.as_str().as_deref().unwrap_or(raw)),
        Json::Array(items) => items.iter().map(|item| value(item) + 1).sum(),
        Json::Object(_) => media(json).unwrap_or_else(|| {
            let member = |(key, member): (&str, &Json)| match member.escaped() {
                Some(data) if is_encrypted(json, key) => length(data).div_ceil(ENCRYPTED_BYTES_PER_TOKEN),
                _ => text(key) + value(member) + 1,
            };
            json.members().map(member).sum()
        }),
    }
}

/// Estimates the tokens that the model generated for a part of a response. Unlike [`value`], it
/// does not count the names and identifiers that the API adds.
pub(super) fn output(json: &Json) -> u64 {
    match json {
        Json::Null => 0,
        // Rounding up would nearly double a stream that has one token in each event.
        Json::Raw(raw) => match text_cost(json.as_str().as_deref().unwrap_or(raw)) {
            0 => 0,
            cost => ((cost + 50) / 100).max(1),
        },
        Json::Array(items) => items.iter().map(output).sum(),
        Json::Object(_) => media(json).unwrap_or_else(|| {
            let member = |(key, member): (&str, &Json)| match key {
                "type" | "role" | "id" | "call_id" | "index" | "status" | "logprobs" => 0,
                "input" | "args" if member.is_object() => value(member),
                _ if is_encrypted(json, key) => 0,
                _ => output(member),
            };
            json.members().map(member).sum()
        }),
    }
}

fn is_encrypted(object: &Json, key: &str) -> bool {
    match key {
        "encrypted_content" | "encrypted_index" | "thoughtSignature" | "thought_signature" => true,
        "signature" => object.has("type"),
        "data" => matches!(
            &*object["type"].text(),
            "redacted_thinking" | "reasoning.encrypted"
        ),
        _ => false,
    }
}

/// Returns the allowance for an object that is an image, a recording or a file.
fn media(part: &Json) -> Option<u64> {
    let source = &part["source"];
    match &*part["type"].text() {
        "image" if source.is_object() => return Some(IMAGE),
        "document" if matches!(&*source["type"].text(), "base64" | "url" | "file") => return Some(FILE),
        "image_url" | "input_image" | "computer_screenshot" | "image_generation_call" => return Some(IMAGE),
        "input_audio" | "audio_url" => return Some(AUDIO),
        "input_video" | "video_url" => return Some(VIDEO),
        "input_file" => return Some(FILE),
        "file" if part["file"].is_object() => return Some(FILE),
        _ => {}
    }
    let keys = ["inlineData", "inline_data", "fileData", "file_data"];
    let blob = keys
        .into_iter()
        .map(|key| &part[key])
        .find(|blob| blob.is_object())?;
    let mime_type = blob["mimeType"]
        .as_str()
        .unwrap_or_else(|| blob["mime_type"].text());
    Some(match (mime_type.split('/').next(), blob["data"].escaped()) {
        (Some("image"), _) => IMAGE,
        (Some("audio"), _) => AUDIO,
        (Some("video"), _) => VIDEO,
        // The model reads the decoded text, so here the length does matter.
        (Some("text"), Some(data)) => length(data).div_ceil(3),
        _ => FILE,
    })
}

/// Estimates the tokens of a text.
pub(super) fn text(text: &str) -> u64 {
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
            '0'..='9' if previous == ' ' => 100 + word(piece),
            _ if end > 0 => word(piece),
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
fn word(word: &str) -> u64 {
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
