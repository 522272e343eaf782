//! Makes invisible characters visible.
//!
//! Names, notes and arguments come from agents and other users, and are untrusted. `maud` escapes
//! their markup, but a bidirectional override or a zero-width character could still mislead an
//! approver. Every page passes through [`reveal`] after it is rendered, so a template cannot forget
//! this step.

use haltgate_protocol::validate::{escape, is_visible};

/// The elements in which line breaks and tabs are displayed as they are.
const MULTILINE_ELEMENTS: [&str; 3] = ["pre", "samp", "textarea"];
/// The elements that cannot contain a `mark` element. `text` is an SVG element.
const TEXT_ONLY_ELEMENTS: [&str; 4] = ["option", "text", "textarea", "title"];

/// Replaces each invisible character with a `\uXXXX` escape. If HTML permits it, the escape is
/// highlighted, so that it is distinct from a literal backslash sequence.
///
/// The input must come from `maud`, which escapes `<` and `>` in text and in attribute values.
/// Those two characters therefore occur only as the delimiters of tags. The elements that are
/// listed above must not have child elements.
pub fn reveal(html: &str) -> String {
    let mut output = String::with_capacity(html.len());
    for piece in html.split_inclusive('<') {
        let (tag, text) = piece.split_at(piece.find('>').unwrap_or_default());
        let element = tag.split(' ').next().unwrap_or_default();
        push_text(&mut output, tag, false, false);
        let is_multiline = MULTILINE_ELEMENTS.contains(&element);
        let can_highlight = !TEXT_ONLY_ELEMENTS.contains(&element);
        push_text(&mut output, text, is_multiline, can_highlight);
    }
    output
}

fn push_text(output: &mut String, text: &str, is_multiline: bool, can_highlight: bool) {
    for c in text.chars() {
        if matches!(c, ' '..='~') || is_multiline && matches!(c, '\n' | '\t') || is_visible(c) {
            output.push(c);
        } else if can_highlight {
            output.extend(["<mark>", &escape(c), "</mark>"]);
        } else {
            output.push_str(&escape(c));
        }
    }
}

#[cfg(test)]
mod tests {
    use maud::html;

    use super::reveal;

    #[test]
    fn invisible_characters_are_escaped_in_every_context() {
        let text = "><a\n\u{202e}é";
        let rows = [
            (
                html! { p { (text) } },
                "<p>&gt;&lt;a<mark>\\u000a</mark><mark>\\u202e</mark>é</p>",
            ),
            (
                html! { pre.code { (text) } "\n" },
                "<pre class=\"code\">&gt;&lt;a\n<mark>\\u202e</mark>é</pre><mark>\\u000a</mark>",
            ),
            (
                html! { textarea { (text) } },
                "<textarea>&gt;&lt;a\n\\u202eé</textarea>",
            ),
            (
                html! { title { (text) } },
                "<title>&gt;&lt;a\\u000a\\u202eé</title>",
            ),
            (
                html! { input value=(text); "\0" },
                "<input value=\"&gt;&lt;a\\u000a\\u202eé\"><mark>\\u0000</mark>",
            ),
        ];
        for (markup, expected) in rows {
            assert_eq!(reveal(&markup.into_string()), expected);
        }
    }
}
