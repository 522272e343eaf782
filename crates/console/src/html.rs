//! A small HTML builder that prevents cross-site scripting (XSS).
//!
//! Names, notes and arguments come from agents and other users, and are untrusted. A string can
//! become [`Html`] only through escaping, and tag and attribute names must be static. Invisible and
//! bidirectional control characters are displayed as escapes, so that they cannot mislead an
//! approver.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use wire::validate::{escape, is_visible};

/// The characters to percent-encode in a URL: all except the unreserved characters of RFC 3986.
const URL_ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// A well-formed HTML fragment in which all text is escaped.
#[derive(Debug, Clone, Default)]
pub struct Html(String);

impl Html {
    pub fn push(&mut self, content: impl Into<Self>) {
        self.0.push_str(&content.into().0);
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn into_string(self) -> String {
        self.0
    }

    /// Escapes text but preserves line breaks and tabs, for preformatted elements.
    pub fn lines(text: &str) -> Self {
        escape_and_mark(text, |c| matches!(c, '\n' | '\t'))
    }

    /// Escapes JSON or TOML for a `textarea`. Invisible characters become `\uXXXX` escapes.
    pub fn editable(text: &str) -> Self {
        let mut output = String::with_capacity(text.len());
        // Browsers drop the first line break in a `textarea`.
        output.push('\n');
        for c in text.chars() {
            push_escaped(&mut output, c, matches!(c, '\n' | '\t'));
        }
        Self(output)
    }
}

/// Concatenates values that convert into [`Html`].
macro_rules! html {
    ($($piece:expr),* $(,)?) => {{
        let mut fragment = $crate::html::Html::default();
        $(fragment.push($piece);)*
        fragment
    }};
}
pub(crate) use html;

impl From<&str> for Html {
    fn from(text: &str) -> Self {
        escape_and_mark(text, |_| false)
    }
}

impl From<String> for Html {
    fn from(text: String) -> Self {
        text.as_str().into()
    }
}

impl From<&String> for Html {
    fn from(text: &String) -> Self {
        text.as_str().into()
    }
}

impl From<u64> for Html {
    fn from(number: u64) -> Self {
        Self(number.to_string())
    }
}

impl<T: Into<Self>> From<Option<T>> for Html {
    fn from(piece: Option<T>) -> Self {
        piece.map(Into::into).unwrap_or_default()
    }
}

impl FromIterator<Self> for Html {
    fn from_iter<I: IntoIterator<Item = Self>>(pieces: I) -> Self {
        Self(pieces.into_iter().map(|piece| piece.0).collect())
    }
}

/// Escapes text and highlights the escapes of invisible characters, so that they are distinct from
/// a literal backslash sequence.
fn escape_and_mark(text: &str, preserve: impl Fn(char) -> bool) -> Html {
    let mut output = String::with_capacity(text.len());
    for c in text.chars() {
        if preserve(c) || is_visible(c) {
            push_escaped(&mut output, c, true);
        } else {
            output.push_str("<mark>");
            output.push_str(&escape(c));
            output.push_str("</mark>");
        }
    }
    Html(output)
}

fn push_escaped(output: &mut String, c: char, preserve: bool) {
    match c {
        '&' => output.push_str("&amp;"),
        '<' => output.push_str("&lt;"),
        '>' => output.push_str("&gt;"),
        '"' => output.push_str("&quot;"),
        '\'' => output.push_str("&#39;"),
        c if preserve || is_visible(c) => output.push(c),
        c => output.push_str(&escape(c)),
    }
}

/// A builder for an HTML element.
#[derive(Debug)]
pub struct Tag {
    name: &'static str,
    start_tag: String,
}

/// Starts an element with the given tag name.
pub fn tag(name: &'static str) -> Tag {
    Tag {
        name,
        start_tag: format!("<{name}"),
    }
}

impl Tag {
    /// Adds an attribute with an escaped value. Use [`to`](Self::to) for URLs.
    pub fn attr(mut self, attribute: &'static str, value: impl AsRef<str>) -> Self {
        self.start_tag.push(' ');
        self.start_tag.push_str(attribute);
        self.start_tag.push_str("=\"");
        for c in value.as_ref().chars() {
            push_escaped(&mut self.start_tag, c, false);
        }
        self.start_tag.push('"');
        self
    }

    /// Adds a boolean attribute if `enabled` is true.
    pub fn bool_attr(mut self, attribute: &'static str, enabled: bool) -> Self {
        if enabled {
            self.start_tag.push(' ');
            self.start_tag.push_str(attribute);
        }
        self
    }

    /// Marks a form control as required.
    pub fn required(self) -> Self {
        self.bool_attr("required", true)
    }

    pub fn class(self, class: &'static str) -> Self {
        self.attr("class", class)
    }

    /// Sets the target of a link or form. The type restricts it to the console's own paths.
    pub fn to(self, target: &Url) -> Self {
        let attribute = if self.name == "form" { "action" } else { "href" };
        self.attr(attribute, &target.0)
    }

    /// Completes the element with the given content.
    pub fn children(self, content: impl Into<Html>) -> Html {
        let Self { name, start_tag } = self;
        Html(format!("{start_tag}>{}</{name}>", content.into().0))
    }

    /// Completes a void element, such as `input`, which has no content or end tag.
    pub fn void(self) -> Html {
        Html(self.start_tag + ">")
    }
}

/// A relative URL within the console.
#[derive(Debug, Clone)]
pub struct Url(String);

/// Starts a URL from the static part of a route.
pub fn url(path: &'static str) -> Url {
    Url(path.to_owned())
}

impl Url {
    /// Appends a percent-encoded path segment.
    pub fn segment(self, segment: &str) -> Self {
        let segment = utf8_percent_encode(segment, URL_ESCAPED);
        Self(format!("{}/{segment}", self.0))
    }

    /// Appends a query parameter with a percent-encoded value.
    pub fn query(self, name: &'static str, value: &str) -> Self {
        let separator = if self.0.contains('?') { '&' } else { '?' };
        let value = utf8_percent_encode(value, URL_ESCAPED);
        Self(format!("{}{separator}{name}={value}", self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::{Html, tag, url};

    #[test]
    fn text_is_escaped_and_invisible_characters_are_marked() {
        let rows = [
            (
                "<script>alert(1)</script>",
                "&lt;script&gt;alert(1)&lt;/script&gt;",
            ),
            (
                "\"><img onerror='x'>",
                "&quot;&gt;&lt;img onerror=&#39;x&#39;&gt;",
            ),
            ("a\u{202e}b", "a<mark>\\u202e</mark>b"),
            ("a\0\u{2066}", "a<mark>\\u0000</mark><mark>\\u2066</mark>"),
            ("a\nb", "a<mark>\\u000a</mark>b"),
            ("Zoë 支付 🙂", "Zoë 支付 🙂"),
        ];
        for (text, output) in rows {
            assert_eq!(Html::from(text).into_string(), output);
        }
        assert_eq!(
            Html::lines("a\n\u{200b}").into_string(),
            "a\n<mark>\\u200b</mark>"
        );
        let edited = Html::editable("{\"a\":\"</textarea>\u{202e}\"}").into_string();
        assert_eq!(edited, "\n{&quot;a&quot;:&quot;&lt;/textarea&gt;\\u202e&quot;}");
    }

    #[test]
    fn attribute_values_and_urls_are_escaped() {
        let input = tag("input").attr("value", "\" onfocus=\"x\u{202e}").void();
        assert_eq!(
            input.into_string(),
            "<input value=\"&quot; onfocus=&quot;x\\u202e\">"
        );
        let target = url("/console/stop").segment("../x").query("scope", "org/a&b=\"");
        assert_eq!(target.0, "/console/stop/..%2Fx?scope=org%2Fa%26b%3D%22");
    }
}
