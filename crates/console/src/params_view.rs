//! Renders a call's arguments as a tree and as raw JSON. Numbers keep their original spelling, so
//! approvers see exactly what the tool would receive.

use std::fmt;

use serde::de::{Deserializer as _, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use crate::html::{Html, html, tag};
use crate::widgets::code_block;

/// Renders the tree, which is easier to read, followed by the raw JSON.
pub fn render(json: &[u8]) -> Html {
    let Ok(text) = std::str::from_utf8(json) else {
        return tag("p").children("The parameters are not valid UTF-8.");
    };
    let value = serde_json::from_str::<&RawValue>(text).ok();
    let tree = value.map(|value| render_value(value.get()));
    // The raw JSON starts expanded only if it is short.
    html![
        tag("div").class("tree").children(tree),
        tag("details")
            .attr("id", "exact")
            .bool_attr("open", json.len() < 400)
            .children(html![
                tag("summary").children(format!("Raw JSON ({} bytes)", json.len())),
                code_block(text, "Raw JSON"),
            ]),
    ]
}

/// Renders one JSON value. The recursion is bounded because calls with more than 64 levels of
/// nesting are denied.
fn render_value(json: &str) -> Html {
    let mut reader = serde_json::Deserializer::from_str(json);
    let members = match json.trim_start().chars().next() {
        Some('{') => reader.deserialize_map(MemberVisitor),
        Some('[') => reader.deserialize_seq(MemberVisitor),
        Some('"') => return leaf("text", serde_json::from_str::<String>(json).unwrap_or_default()),
        _ => return leaf("plain", json.trim().to_owned()),
    };
    match members {
        Ok(members) if members.is_empty() => leaf("plain", json.split_whitespace().collect()),
        Ok(members) => {
            let member = |(name, value): (String, &str)| {
                tag("li").children(html![tag("b").children(name), " ", render_value(value)])
            };
            tag("ul").children(members.into_iter().map(member).collect::<Html>())
        }
        Err(_) => leaf("plain", json.to_owned()),
    }
}

fn leaf(class: &'static str, text: String) -> Html {
    tag("span").class(class).children(Html::lines(&text))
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
    use super::render;

    #[test]
    fn tree_preserves_numbers_and_escapes_markup() {
        let json = r#"{"a":1.0,"b":[{"<i>":"\u202e</pre>"},1e400],"c":{},"d":""}"#;
        let html = render(json.as_bytes()).into_string();
        for member in [
            "<b>a</b> <span class=\"plain\">1.0</span>",
            "<b>&lt;i&gt;</b> <span class=\"text\"><mark>\\u202e</mark>&lt;/pre&gt;</span>",
            "<b>2</b> <span class=\"plain\">1e400</span>",
            "<b>c</b> <span class=\"plain\">{}</span>",
        ] {
            assert!(html.contains(member), "{member} in {html}");
        }
        assert!(!html.contains("<i>"));
    }
}
