//! Renders a call's arguments as a tree, as raw JSON or as a summary. Numbers keep their original
//! spelling, so approvers see exactly what the tool would receive.

use std::fmt;

use maud::{Markup, html};
use serde::de::{Deserializer as _, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use crate::view::widgets::code_block;

/// The most arguments that a summary shows.
const SUMMARY_MEMBERS_MAX: usize = 4;
/// The most characters of one name or value that a summary shows.
const SUMMARY_CHARACTERS_MAX: usize = 160;

/// Renders the tree, which is easier to read, followed by the raw JSON.
pub fn render(json: &[u8]) -> Markup {
    let Ok(text) = std::str::from_utf8(json) else {
        return html! { p { "The arguments are not valid UTF-8." } };
    };
    let value = serde_json::from_str::<&RawValue>(text).ok();
    html! {
        @if let Some(value) = value { div.tree { (render_value(value.get())) } }
        // Recorded arguments that were truncated are not valid JSON, so they have no tree.
        details open[value.is_none()] {
            summary { "Raw JSON (" (json.len()) " bytes)" }
            (code_block(text))
        }
    }
}

/// Renders the first few arguments for a row of a list. It states whether it leaves something out,
/// so that an agent cannot hide the end of a command from a reader of the list.
pub fn summary(json: &[u8]) -> Markup {
    let text = String::from_utf8_lossy(json);
    let members = serde_json::Deserializer::from_str(&text).deserialize_map(MemberVisitor);
    let Ok(members) = members else {
        return html! { span.arguments { span { (shortened(&text)) } } };
    };
    let omitted = members.len().saturating_sub(SUMMARY_MEMBERS_MAX);
    html! {
        span.arguments {
            @for (name, value) in members.iter().take(SUMMARY_MEMBERS_MAX) {
                @let string = serde_json::from_str::<String>(value).ok();
                span { span.key { (shortened(name)) } " " (shortened(string.as_deref().unwrap_or(value))) } " "
            }
            @if members.is_empty() { span.omitted { "No arguments" } }
            @if omitted > 0 { span.omitted { "and " (omitted) " more" } }
        }
    }
}

/// Returns whether [`summary`] shows all of the arguments.
pub fn fits_summary(json: &[u8]) -> bool {
    let fits = |text: &str| text.len() <= SUMMARY_CHARACTERS_MAX;
    let members = serde_json::Deserializer::from_slice(json).deserialize_map(MemberVisitor);
    members.is_ok_and(|members| {
        members.len() <= SUMMARY_MEMBERS_MAX && members.iter().all(|(name, value)| fits(name) && fits(value))
    })
}

fn shortened(text: &str) -> Markup {
    let shown = String::from_iter(text.chars().take(SUMMARY_CHARACTERS_MAX));
    let omitted = text.chars().skip(SUMMARY_CHARACTERS_MAX).count();
    html! {
        samp { (shown) }
        @if omitted > 0 { "… " span.omitted { "and " (omitted) " more characters" } }
    }
}

/// Renders one JSON value. The recursion is bounded because calls with more than 64 levels of
/// nesting are denied.
fn render_value(json: &str) -> Markup {
    let mut reader = serde_json::Deserializer::from_str(json);
    let members = match json.trim_start().chars().next() {
        Some('{') => reader.deserialize_map(MemberVisitor),
        Some('[') => reader.deserialize_seq(MemberVisitor),
        Some('"') => {
            return leaf(
                "string",
                &serde_json::from_str::<String>(json).unwrap_or_default(),
            );
        }
        _ => return leaf("literal", json.trim()),
    };
    match members {
        Ok(members) if members.is_empty() => leaf("literal", &String::from_iter(json.split_whitespace())),
        Ok(members) => html! {
            ul { @for (name, value) in members { li { b { (name) } " " (render_value(value)) } } }
        },
        Err(_) => leaf("literal", json),
    }
}

fn leaf(class: &'static str, text: &str) -> Markup {
    html! { samp class=(class) { (text) } }
}

/// Collects an object's members or an array's items in order. Items are labeled with their
/// one-based position.
struct MemberVisitor;

impl<'de> Visitor<'de> for MemberVisitor {
    type Value = Vec<(String, &'de str)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object or an array")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut members = Vec::new();
        while let Some((name, value)) = map.next_entry::<String, &'de RawValue>()? {
            members.push((name, value.get()));
        }
        Ok(members)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
        let mut members = Vec::new();
        while let Some(value) = list.next_element::<&'de RawValue>()? {
            members.push((members.len().saturating_add(1).to_string(), value.get()));
        }
        Ok(members)
    }
}

#[cfg(test)]
mod tests {
    use super::{fits_summary, render, summary};

    #[test]
    fn tree_preserves_numbers_and_escapes_markup() {
        let json = r#"{"a":1.0,"b":[{"<i>":"</pre>"},1e400],"c":{},"d":""}"#;
        let html = render(json.as_bytes()).into_string();
        for member in [
            "<b>a</b> <samp class=\"literal\">1.0</samp>",
            "<b>&lt;i&gt;</b> <samp class=\"string\">&lt;/pre&gt;</samp>",
            "<b>2</b> <samp class=\"literal\">1e400</samp>",
            "<b>c</b> <samp class=\"literal\">{}</samp>",
        ] {
            assert!(html.contains(member), "{member} in {html}");
        }
        assert!(!html.contains("<i>"));
    }

    #[test]
    fn summary_states_what_it_leaves_out() {
        let long = format!(r#"{{"command":"{}; hidden"}}"#, "x".repeat(160));
        for (json, note) in [
            (long.as_str(), "and 8 more characters"),
            (r#"{"a":1,"b":2,"c":3,"d":4,"e":5}"#, "and 1 more"),
        ] {
            assert!(summary(json.as_bytes()).0.contains(note), "{json}");
            assert!(!fits_summary(json.as_bytes()));
        }
        assert!(fits_summary(br#"{"amount":1250}"#));
    }
}
