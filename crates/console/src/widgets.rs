//! The HTML components that several pages use: links, lists, form controls and formatted values.

use decision::NanoUsd;

use crate::html::{Html, Tag, Url, html, tag, url};

pub fn paragraph(class: &'static str, content: impl Into<Html>) -> Html {
    tag("p").class(class).children(content)
}

/// Renders a summary sentence. Screen readers announce it when a live update changes it.
pub fn live_summary(class: &'static str, text: &str) -> Html {
    tag("p").class(class).attr("data-announce", text).children(text)
}

pub fn link(target: &Url, label: impl Into<Html>) -> Html {
    tag("a").to(target).children(label)
}

/// Renders a link with a CSS class.
pub fn styled_link(class: &'static str, target: &Url, label: impl Into<Html>) -> Html {
    tag("a").class(class).to(target).children(label)
}

/// Renders a link to the next page of a list, if there is one.
pub fn next_page_link(target: Url, token: &str) -> Option<Html> {
    (!token.is_empty()).then(|| styled_link("next", &target.query("after", token), "Next page"))
}

/// A builder for a description list of labeled values.
#[derive(Debug)]
pub struct PropertyList(Html);

/// Starts an empty [`PropertyList`].
pub fn property_list() -> PropertyList {
    PropertyList(Html::default())
}

impl PropertyList {
    /// Adds a labeled value, unless the value is empty.
    pub fn row(mut self, label: &str, value: impl Into<Html>) -> Self {
        let value: Html = value.into();
        if !value.is_empty() {
            let pair = html![tag("dt").children(label), tag("dd").children(value)];
            self.0.push(tag("div").children(pair));
        }
        self
    }
}

impl From<PropertyList> for Html {
    fn from(list: PropertyList) -> Self {
        tag("dl").class("facts").children(list.0)
    }
}

/// Renders a list of items, or `empty_text` if there are none.
pub fn rows(items: impl IntoIterator<Item = Html>, empty_text: &'static str) -> Html {
    match list_items(items) {
        items if items.is_empty() => paragraph("none", empty_text),
        items => tag("ul").class("rows").children(items),
    }
}

/// Wraps each item in an `li` element.
pub fn list_items(items: impl IntoIterator<Item = impl Into<Html>>) -> Html {
    items.into_iter().map(|item| tag("li").children(item)).collect()
}

/// Renders a collapsed section, which keeps pages with many forms compact.
pub fn collapsible(summary: impl Into<Html>, content: impl Into<Html>) -> Html {
    tag("details").children(html![tag("summary").children(summary), content])
}

/// Renders preformatted text that can be scrolled with the keyboard. `label` names it for screen
/// readers.
pub fn code_block(text: &str, label: &str) -> Html {
    let block = tag("pre").attr("tabindex", "0").attr("aria-label", label);
    block.children(Html::lines(text))
}

/// Renders a section that contains a form. `label` names it for screen readers.
pub fn form_section(label: &str, content: Html) -> Html {
    let section = tag("section").class("decide").attr("aria-label", label);
    section.children(content)
}

/// Renders a GET form that filters the list at `path`.
pub fn search_form(path: &'static str, fields: Html) -> Html {
    let form = tag("form").attr("role", "search").class("search").to(&url(path));
    form.children(html![fields, tag("button").children("Filter")])
}

/// Renders a form control with its label.
pub fn labeled(label: &'static str, control: Html) -> Html {
    tag("label").children(html![tag("span").children(label), control])
}

/// Completes an `input` element and renders it with its label.
pub fn field(label: &'static str, input: Tag) -> Html {
    labeled(label, input.void())
}

/// Starts an `input` element of the given type.
pub fn input(input_type: &'static str, name: &'static str) -> Tag {
    tag("input").attr("type", input_type).attr("name", name)
}

/// Starts a text input.
pub fn text_input(name: &'static str) -> Tag {
    input("text", name).attr("autocomplete", "off")
}

/// Renders a hidden input.
pub fn hidden(name: &'static str, value: impl AsRef<str>) -> Html {
    input("hidden", name).attr("value", value).void()
}

/// Starts a required input for the reason or justification that the audit log records.
pub fn reason_input(name: &'static str) -> Tag {
    text_input(name).attr("maxlength", "1024").required()
}

/// Renders a checkbox that submits the value `yes`, followed by its label.
pub fn checkbox(name: &'static str, is_checked: bool, label: &'static str) -> Html {
    let checkbox = input("checkbox", name).attr("value", "yes");
    let content = html![checkbox.bool_attr("checked", is_checked).void(), " ", label];
    tag("label").class("checkbox").children(content)
}

/// Renders a drop-down list. Each option consists of a value and its label.
pub fn select(name: &'static str, options: &[(&str, &str)], selected: &str) -> Html {
    let options = options.iter().map(|&(value, label)| {
        let option = tag("option").attr("value", value);
        option.bool_attr("selected", value == selected).children(label)
    });
    tag("select")
        .attr("name", name)
        .children(Html::from_iter(options))
}

/// Starts a text area with the given number of rows.
pub fn text_area(name: &'static str, rows: u8) -> Tag {
    tag("textarea").attr("name", name).attr("rows", rows.to_string())
}

/// Renders a text area for editing JSON or TOML.
pub fn code_editor(name: &'static str, rows: u8, content: Html) -> Html {
    let area = text_area(name, rows).attr("spellcheck", "false");
    area.class("code").children(content)
}

pub fn button(class: &'static str, label: impl Into<Html>) -> Html {
    tag("button").class(class).children(label)
}

/// Starts a submit button that sets the form's `act` field.
pub fn action_button(action: &'static str) -> Tag {
    tag("button").attr("name", "act").attr("value", action)
}

/// Renders an amount that is given in billionths of a dollar.
pub fn dollars(nanos: i64) -> Html {
    format!("${}", NanoUsd::new(nanos)).into()
}

/// Renders a UTC time with a precision of one second. Returns `None` if `nanos` is 0, which means
/// that the time is not set.
pub fn time(nanos: i64) -> Option<Html> {
    let timestamp = gateway::time(nanos)?;
    let text = timestamp.replace('T', " ").replace('Z', " UTC");
    Some(tag("time").attr("datetime", timestamp).children(text))
}
