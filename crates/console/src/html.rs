//! Pages as they are written. Names, notes and arguments come from agents and other people: each text is escaped, and what a
//! reader would not see is made visible, because nothing here writes a text otherwise.

use std::fmt::Write as _;

use wire::validate::{escape, is_visible};

/// Whole markup. It is made of texts and tags, never of a string that somebody else wrote.
#[derive(Debug, Clone, Default)]
pub struct Html(String);

impl Html {
    pub fn push(&mut self, more: impl Into<Self>) {
        self.0.push_str(&more.into().0);
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn into_string(self) -> String {
        self.0
    }

    /// A text whose line breaks and tabs stay: it stands where they show.
    pub fn lines(text: &str) -> Self {
        marked(text, |c| matches!(c, '\n' | '\t'))
    }

    /// JSON to be edited: what does not show is written as the escape that means the same.
    pub fn json_to_edit(text: &str) -> Self {
        let mut written = String::with_capacity(text.len());
        // A browser drops a first line break.
        written.push('\n');
        for c in text.chars() {
            plain(&mut written, c, matches!(c, '\n' | '\t'));
        }
        Self(written)
    }
}

/// Pieces, one after the other.
macro_rules! all {
    ($($piece:expr),* $(,)?) => {{
        let mut whole = $crate::html::Html::default();
        $(whole.push($piece);)*
        whole
    }};
}
pub(crate) use all;

impl From<&str> for Html {
    fn from(text: &str) -> Self {
        marked(text, |_| false)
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

impl From<Vec<Self>> for Html {
    fn from(pieces: Vec<Self>) -> Self {
        Self(pieces.into_iter().map(|piece| piece.0).collect())
    }
}

impl FromIterator<Self> for Html {
    fn from_iter<I: IntoIterator<Item = Self>>(pieces: I) -> Self {
        Self(pieces.into_iter().map(|piece| piece.0).collect())
    }
}

/// Characters that do not show stand out, so that nobody takes them for letters that were typed.
fn marked(text: &str, stays: impl Fn(char) -> bool) -> Html {
    let mut written = String::with_capacity(text.len());
    for c in text.chars() {
        if stays(c) || is_visible(c) {
            plain(&mut written, c, true);
        } else {
            written.push_str("<mark>");
            written.push_str(&escape(c));
            written.push_str("</mark>");
        }
    }
    Html(written)
}

fn plain(written: &mut String, c: char, stays: bool) {
    match c {
        '&' => written.push_str("&amp;"),
        '<' => written.push_str("&lt;"),
        '>' => written.push_str("&gt;"),
        '"' => written.push_str("&quot;"),
        '\'' => written.push_str("&#39;"),
        c if stays || is_visible(c) => written.push(c),
        c => written.push_str(&escape(c)),
    }
}

/// An element that is being opened.
#[derive(Debug)]
pub struct Tag {
    name: &'static str,
    opened: String,
}

pub fn tag(name: &'static str) -> Tag {
    Tag {
        name,
        opened: format!("<{name}"),
    }
}

impl Tag {
    /// Gives it an attribute. Addresses go by [`to`](Self::to).
    pub fn attr(mut self, attribute: &'static str, value: impl AsRef<str>) -> Self {
        self.opened.push(' ');
        self.opened.push_str(attribute);
        self.opened.push_str("=\"");
        for c in value.as_ref().chars() {
            plain(&mut self.opened, c, false);
        }
        self.opened.push('"');
        self
    }

    /// Gives it an attribute that has no value, where something holds.
    pub fn bool_attr(mut self, attribute: &'static str, holds: bool) -> Self {
        if holds {
            self.opened.push(' ');
            self.opened.push_str(attribute);
        }
        self
    }

    pub fn class(self, class: &'static str) -> Self {
        self.attr("class", class)
    }

    /// Where a link or a form leads: nowhere but to our own paths.
    pub fn to(self, address: &Address) -> Self {
        let attribute = if self.name == "form" { "action" } else { "href" };
        self.attr(attribute, &address.0)
    }

    pub fn children(self, inside: impl Into<Html>) -> Html {
        let Self { name, opened } = self;
        Html(format!("{opened}>{}</{name}>", inside.into().0))
    }

    /// An element that holds nothing, such as an input.
    pub fn void(self) -> Html {
        Html(self.opened + ">")
    }
}

/// One of the console's own addresses.
#[derive(Debug, Clone)]
pub struct Address(String);

/// `path` is as the router has it, without what varies.
pub fn at(path: &'static str) -> Address {
    Address(path.to_owned())
}

impl Address {
    pub fn part(mut self, part: &str) -> Self {
        self.0.push('/');
        self.encode(part);
        self
    }

    pub fn with(mut self, name: &'static str, value: &str) -> Self {
        self.0.push(if self.0.contains('?') { '&' } else { '?' });
        self.0.push_str(name);
        self.0.push('=');
        self.encode(value);
        self
    }

    fn encode(&mut self, text: &str) {
        for byte in text.bytes() {
            match byte {
                b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => {
                    self.0.push(byte.into())
                }
                // Writing into a string cannot fail.
                byte => drop(write!(self.0, "%{byte:02X}")),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Html, at, tag};

    #[test]
    fn no_text_is_markup_and_none_of_it_hides() {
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
        for (text, written) in rows {
            assert_eq!(Html::from(text).into_string(), written);
        }
        assert_eq!(
            Html::lines("a\n\u{200b}").into_string(),
            "a\n<mark>\\u200b</mark>"
        );
        let edited = Html::json_to_edit("{\"a\":\"</textarea>\u{202e}\"}").into_string();
        assert_eq!(edited, "\n{&quot;a&quot;:&quot;&lt;/textarea&gt;\\u202e&quot;}");
    }

    #[test]
    fn an_attribute_does_not_end_before_its_end() {
        let input = tag("input").attr("value", "\" onfocus=\"x\u{202e}").void();
        assert_eq!(
            input.into_string(),
            "<input value=\"&quot; onfocus=&quot;x\\u202e\">"
        );
        let address = at("/console/stop").part("../x").with("scope", "org/a&b=\"");
        assert_eq!(address.0, "/console/stop/..%2Fx?scope=org%2Fa%26b%3D%22");
    }
}
