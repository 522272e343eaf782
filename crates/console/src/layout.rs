//! What all pages share: the head, what just happened, lists of facts, forms.

use axum::extract::Request;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use decision::NanoUsd;
use wire::rpc::Rpc;
use wire::{Code, RpcError};

use crate::auth::{Login, PageContext, random};
use crate::html::{Address, Html, Tag, all, at, tag};
use crate::{ICON, SCRIPT, STYLE};

/// Nothing of a page comes from elsewhere, is written into it, or stays in a cache.
const HEADERS: [(HeaderName, &str); 7] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; form-action 'self'; \
         frame-ancestors 'none'; base-uri 'none'",
    ),
    (header::CACHE_CONTROL, "no-store"),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::X_FRAME_OPTIONS, "DENY"),
    // Not "no-referrer": a form's Origin would be null.
    (header::REFERRER_POLICY, "same-origin"),
    (
        HeaderName::from_static("cross-origin-opener-policy"),
        "same-origin",
    ),
    (
        HeaderName::from_static("cross-origin-resource-policy"),
        "same-origin",
    ),
];

/// Around everything that the console answers, refusals too.
pub async fn security_headers(request: Request, next: Next) -> Response {
    let mut response = next.run(request).await;
    for (name, value) in HEADERS {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}

/// The pages that the head leads to: what each is called, where it is, and the RPC without which it has nothing to show.
const PAGES: [(&str, &str, Rpc); 7] = [
    ("Approvals", "/console/approvals", Rpc::ApprovalsList),
    ("Sessions", "/console/sessions", Rpc::SessionsList),
    ("Budgets", "/console/budgets", Rpc::BudgetsList),
    ("Guards", "/console/guards", Rpc::GuardsList),
    ("Audit", "/console/audit", Rpc::AuditStream),
    ("Cluster", "/console/cluster", Rpc::ClusterMembers),
    ("Keys", "/console/keys", Rpc::CredentialsList),
];

/// What came of an order, or why there is nothing to see.
#[derive(Debug)]
pub struct Notice {
    status: StatusCode,
    words: Html,
    is_good: bool,
}

impl Notice {
    pub fn done(words: impl Into<Html>) -> Self {
        Self {
            status: StatusCode::OK,
            words: words.into(),
            is_good: true,
        }
    }

    /// It was done, and somebody has to look all the same.
    pub fn warns(words: impl Into<Html>) -> Self {
        Self {
            is_good: false,
            ..Self::done(words)
        }
    }

    /// Of an order. One that the cluster did not answer may stand in its log all the same.
    pub fn not_done(lost: &'static str, failure: &RpcError) -> Self {
        match failure.code {
            Code::DaemonUnavailable => {
                Self::failed("NOT confirmed. It may still take effect: look again.", failure)
            }
            _ => Self::failed(lost, failure),
        }
    }

    /// The RPC's own words. `lost` says first what did not happen.
    pub fn failed(lost: &'static str, failure: &RpcError) -> Self {
        let code = format!(" ({})", failure.code.as_str());
        let field =
            Some(&failure.field).filter(|field| !field.is_empty() && !failure.message.starts_with(*field));
        let words = all![
            tag("strong").children(lost),
            " ",
            field.map(|field| format!("{field}: ")),
            &failure.message,
            tag("span").class("quiet").children(code),
        ];
        Self {
            status: gateway::status(failure.code),
            words,
            is_good: false,
        }
    }
}

/// How often the script looks again, seconds, beside what it is told.
#[derive(Debug, Clone, Copy)]
pub enum Refresh {
    /// When an approval changes.
    Told,
    Every(u8),
    /// It says what was: nothing changes it.
    Still,
}

impl PageContext {
    /// A whole page. `here` is a title of the head's list, or the page's own.
    pub fn page(
        &self,
        here: &'static str,
        live: Refresh,
        notice: Option<Notice>,
        body: Result<Html, RpcError>,
    ) -> Response {
        let (status, notice, body) = match (notice, body) {
            (notice, Ok(body)) => (
                notice.as_ref().map_or(StatusCode::OK, |notice| notice.status),
                notice,
                body,
            ),
            // What was ordered is said before what cannot be shown.
            (Some(notice), Err(_)) => (notice.status, Some(notice), Html::default()),
            (None, Err(failure)) => {
                let notice = Notice::failed("There is nothing to see.", &failure);
                (notice.status, Some(notice), Html::default())
            }
        };
        let told = notice.map(|notice| {
            let (role, class) = if notice.is_good {
                ("status", "notice good")
            } else {
                ("alert", "notice bad")
            };
            tag("p").attr("role", role).class(class).children(notice.words)
        });
        let (event, every) = match live {
            Refresh::Told => ("approvals", 0),
            Refresh::Every(seconds) => ("", seconds),
            Refresh::Still => ("", 0),
        };
        let region = tag("div")
            .attr("id", "live-region")
            .attr("data-on", event)
            .attr("data-every", every.to_string())
            .children(body);
        let main = tag("main")
            .attr("id", "main")
            .attr("tabindex", "-1")
            .children(all![told, region]);
        let is_live = !matches!(live, Refresh::Still);
        document(status, here, all![self.head(here, is_live), main])
    }

    fn head(&self, here: &str, is_live: bool) -> Html {
        let link = |name: &'static str, address: &'static str| {
            let link = tag("a").to(&at(address));
            let link = if name == here {
                link.attr("aria-current", "page")
            } else {
                link
            };
            tag("li").children(link.children(name))
        };
        let pages = PAGES.iter().filter(|(.., rpc)| self.may(*rpc));
        let links: Html = pages.map(|(name, address, _)| link(name, address)).collect();
        let stop = tag("a").class("to-stop").to(&at("/console/stop"));
        let stop = if here == STOP {
            stop.attr("aria-current", "page")
        } else {
            stop
        };
        let leave = (self.login() == Login::Browser).then(|| {
            let button = tag("button").class("plain").children("Sign out");
            self.form(&at("/console/sign-out"), button)
        });
        tag("header").children(all![
            tag("a")
                .class("skip")
                .attr("href", "#main")
                .children("Skip to the page"),
            tag("div").class("bar").children(all![
                tag("span").class("brand").children("Haltgate"),
                tag("nav")
                    .attr("aria-label", "Pages")
                    .children(tag("ul").children(links)),
                stop.children(STOP),
            ]),
            tag("div").class("who").children(all![
                tag("span").children(self.name()),
                leave,
                is_live.then(|| tag("span")
                    .attr("id", "live")
                    .attr("data-state", "off")
                    .children("Reload to see changes")),
            ]),
            tag("p")
                .attr("id", "said")
                .class("unseen")
                .attr("role", "status")
                .children(""),
        ])
    }

    /// A form that changes something: it has the token, and an id by which sending it twice does it once.
    pub fn form(&self, to: &Address, inside: impl Into<Html>) -> Html {
        let hidden = |name: &'static str, value: &str| {
            tag("input")
                .attr("type", "hidden")
                .attr("name", name)
                .attr("value", value)
                .void()
        };
        let id = random();
        let form = tag("form").attr("method", "post").to(to);
        form.children(all![
            hidden("form", &self.token),
            hidden("request_id", id.get(..32).unwrap_or(&id)),
            inside.into(),
        ])
    }
}

/// The title of the page that stops, and of every link to it.
pub const STOP: &str = "Stop agents";

pub fn document(status: StatusCode, title: &str, body: Html) -> Response {
    let head = all![
        tag("meta").attr("charset", "utf-8").void(),
        tag("meta")
            .attr("name", "viewport")
            .attr("content", "width=device-width, initial-scale=1")
            .void(),
        tag("meta")
            .attr("name", "color-scheme")
            .attr("content", "light dark")
            .void(),
        tag("title").children(format!("{title} · Haltgate")),
        tag("link").attr("rel", "stylesheet").to(&at(STYLE)).void(),
        tag("link").attr("rel", "icon").to(&at(ICON)).void(),
        tag("script")
            .attr("src", SCRIPT)
            .bool_attr("defer", true)
            .children(""),
    ];
    let html = tag("html")
        .attr("lang", "en")
        .children(all![tag("head").children(head), tag("body").children(body)]);
    let page = format!("<!doctype html>{}", html.into_string());
    let kind = HeaderValue::from_static("text/html; charset=utf-8");
    (status, [(header::CONTENT_TYPE, kind)], page).into_response()
}

// --- pieces of pages --------------------------------------------------------------------------------

/// Names and what they are, as a list of pairs.
pub fn facts<N: Into<Html>>(pairs: impl IntoIterator<Item = (N, Html)>) -> Html {
    let pairs = pairs.into_iter().filter(|(_, value)| !value.is_empty());
    let pair = |(name, value): (N, Html)| {
        tag("div").children(all![tag("dt").children(name), tag("dd").children(value)])
    };
    tag("dl")
        .class("facts")
        .children(pairs.map(pair).collect::<Html>())
}

/// A list of things that each have a page or a form of their own; a sentence where there is none.
pub fn rows(items: Vec<Html>, none: &'static str) -> Html {
    if items.is_empty() {
        return tag("p").class("none").children(none);
    }
    let items: Html = items.into_iter().map(|item| tag("li").children(item)).collect();
    tag("ul").class("rows").children(items)
}

/// A link to the next page of a list.
pub fn next(address: Address, token: &str) -> Option<Html> {
    let link = |token| {
        tag("a")
            .class("next")
            .to(&address.with("after", token))
            .children("Next page")
    };
    (!token.is_empty()).then(|| link(token))
}

/// An input with its name above it.
pub fn field(label: &'static str, input: Tag) -> Html {
    tag("label").children(all![tag("span").children(label), input.void()])
}

pub fn text(name: &'static str) -> Tag {
    tag("input")
        .attr("type", "text")
        .attr("name", name)
        .attr("autocomplete", "off")
}

/// The reason of an order: the audit log keeps it.
pub fn reason(label: &'static str, name: &'static str) -> Html {
    field(
        label,
        text(name).attr("maxlength", "1024").bool_attr("required", true),
    )
}

pub fn button(class: &'static str, label: impl Into<Html>) -> Html {
    tag("button").class(class).children(label)
}

/// What opens to show a form, so that a page of many actions is quiet.
pub fn folded(summary: impl Into<Html>, inside: impl Into<Html>) -> Html {
    tag("details").children(all![tag("summary").children(summary), inside.into()])
}

pub fn dollars(nanos: i64) -> Html {
    format!("${}", NanoUsd::new(nanos)).into()
}

/// A time, to the second.
pub fn time(nanos: i64) -> Html {
    let written = gateway::time(nanos).map(|at| {
        let words = at.replace('T', " ").replace('Z', " UTC");
        tag("time").attr("datetime", at).children(words)
    });
    written.into()
}

/// An RPC's answer without what it is about.
pub fn missing() -> RpcError {
    RpcError::new(Code::Internal, "the node answered nothing")
}
