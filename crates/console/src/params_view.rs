//! Renders a call's arguments as a tree and as raw JSON. Numbers keep their original spelling, so
//! approvers see exactly what the tool would receive.

use std::fmt;

use serde::de::{Deserializer as _, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use crate::html::{Html, all, tag};

/// Renders the tree, which is easier to read, followed by the raw JSON.
pub fn render(json: &[u8]) -> Html {
    let Ok(text) = std::str::from_utf8(json) else {
        return tag("p").children("The parameters are not valid UTF-8.");
    };
    let tree = serde_json::from_str::<&RawValue>(text)
        .ok()
        .map(|value| node(value.get()));
    all![
        tag("div").class("tree").children(tree),
        tag("details")
            .attr("id", "exact")
            .bool_attr("open", json.len() < 400)
            .children(all![
                tag("summary").children(format!("Raw JSON ({} bytes)", json.len())),
                tag("pre")
                    .attr("tabindex", "0")
                    .attr("aria-label", "Raw JSON")
                    .children(Html::lines(text)),
            ]),
    ]
}

/// Renders one JSON value. The recursion is bounded because calls with more than 64 levels of
/// nesting are denied.
fn node(json: &str) -> Html {
    let mut reader = serde_json::Deserializer::from_str(json);
    let parts = match json.trim_start().chars().next() {
        Some('{') => reader.deserialize_map(Members),
        Some('[') => reader.deserialize_seq(Members),
        Some('"') => return leaf("text", serde_json::from_str::<String>(json).unwrap_or_default()),
        _ => return leaf("plain", json.trim().to_owned()),
    };
    match parts {
        Ok(parts) if parts.is_empty() => leaf("plain", json.split_whitespace().collect()),
        Ok(parts) => {
            let part = |(name, value): (String, &str)| {
                tag("li").children(all![tag("b").children(name), " ", node(value)])
            };
            tag("ul").children(parts.into_iter().map(part).collect::<Html>())
        }
        Err(_) => leaf("plain", json.to_owned()),
    }
}

fn leaf(class: &'static str, text: String) -> Html {
    tag("span").class(class).children(Html::lines(&text))
}

/// Collects an object's members or an array's items in order. Items are labeled with their
/// one-based position.
struct Members;

impl<'de> Visitor<'de> for Members {
    type Value = Vec<(String, &'de str)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object or an array")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut parts = Vec::new();
        while let Some((name, value)) = map.next_entry::<String, &'de RawValue>()? {
            parts.push((name, value.get()));
        }
        Ok(parts)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
        let mut parts = Vec::new();
        while let Some(value) = list.next_element::<&'de RawValue>()? {
            parts.push((parts.len().saturating_add(1).to_string(), value.get()));
        }
        Ok(parts)
    }
}

#[cfg(test)]
mod tests {
    use super::render;

    #[test]
    fn tree_preserves_numbers_and_escapes_markup() {
        let json = r#"{"a":1.0,"b":[{"<i>":"\u202e</pre>"},1e400],"c":{},"d":""}"#;
        let html = render(json.as_bytes()).into_string();
        for part in [
            "<b>a</b> <span class=\"plain\">1.0</span>",
            "<b>&lt;i&gt;</b> <span class=\"text\"><mark>\\u202e</mark>&lt;/pre&gt;</span>",
            "<b>2</b> <span class=\"plain\">1e400</span>",
            "<b>c</b> <span class=\"plain\">{}</span>",
        ] {
            assert!(html.contains(part), "{part} in {html}");
        }
        assert!(!html.contains("<i>"));
    }
}
