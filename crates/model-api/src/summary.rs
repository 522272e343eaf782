//! Recognizes the summary with which a client replaces its history.
//!
//! The client asks the model for the summary, and quotes it in its next request. The longest new
//! sentence of the model's answer therefore connects the two requests.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use haltgate_decision::Digest;

use crate::json::Json;

/// Shorter sentences are too common to identify a summary.
const SENTENCE_BYTES_MIN: usize = 24;
/// The number of a request's sentences that are kept.
const SENTENCES_MAX: usize = 1_024;
/// The number of bytes that are examined at the start of each text.
const TEXT_BYTES_MAX: usize = 128 << 10;

/// The text of a model's answer.
#[derive(Default)]
pub struct Answer(String);

impl Answer {
    /// Returns the size of the text in bytes.
    pub(crate) fn size(&self) -> usize {
        self.0.len()
    }

    /// Appends the text in a part of a response.
    pub(crate) fn push(&mut self, output: &Json) {
        for_each_text(output, &mut |text| {
            let room = TEXT_BYTES_MAX.saturating_sub(self.0.len());
            self.0.push_str(start(text, room));
        });
    }

    /// Returns the digest of the longest sentence that is not `known` from the request. A sentence
    /// that the model has copied from a prompt would join all conversations with that prompt.
    pub fn new_sentence(&self, known: &[Digest]) -> Option<Digest> {
        // Claude Code discards the analysis that precedes this tag.
        let summary = self.0.rsplit("<summary>").next()?;
        longest_first(summary).find(|sentence| !known.contains(sentence))
    }
}

/// Leaves out the text, so that it cannot reach a log.
impl std::fmt::Debug for Answer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Answer").finish_non_exhaustive()
    }
}

/// Returns the digests of the sentences in a history. The longest sentence of each text comes
/// first, then the second longest, and so on, so that long instructions cannot displace a summary.
pub(crate) fn sentences(entries: &[Json]) -> Vec<Digest> {
    let mut ranked = BTreeSet::new();
    for (age, entry) in entries.iter().rev().enumerate() {
        for_each_text(entry, &mut |text| {
            for (rank, sentence) in longest_first(start(text, TEXT_BYTES_MAX)).enumerate() {
                ranked.insert((rank, age, *sentence.as_bytes()));
                // Once a sentence is dropped, the rest of its text would be too.
                if ranked.len() > SENTENCES_MAX
                    && ranked
                        .pop_last()
                        .is_some_and(|last| (last.0, last.1) == (rank, age))
                {
                    break;
                }
            }
        });
    }
    ranked
        .into_iter()
        .map(|(_, _, bytes)| Digest::new(bytes))
        .collect()
}

fn longest_first(text: &str) -> impl Iterator<Item = Digest> {
    let pieces = text.split(['\n', '.', ':', '<', '>', '[', ']']).map(str::trim);
    let mut found = Vec::from_iter(pieces.filter(|piece| piece.len() >= SENTENCE_BYTES_MIN));
    found.sort_by_key(|sentence| Reverse(sentence.len()));
    found
        .into_iter()
        .map(|sentence| Digest::sha256(sentence.as_bytes()))
}

fn start(text: &str, bytes: usize) -> &str {
    text.get(..text.floor_char_boundary(bytes)).unwrap_or_default()
}

/// Visits the texts in a message of any API, except for reasoning and tool results.
fn for_each_text(value: &Json, visit: &mut dyn FnMut(&str)) {
    if let Some(text) = value.as_str() {
        visit(&text);
    }
    for item in value.items() {
        for_each_text(item, visit);
    }
    let is_excluded = matches!(&*value["type"].text(), "reasoning" | "tool_result")
        || value["role"].text() == "tool"
        || value["thought"].as_bool() == Some(true);
    if value.is_object() && !is_excluded {
        for key in ["content", "parts", "text"] {
            for_each_text(&value[key], visit);
        }
    }
}
