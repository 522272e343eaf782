//! What all pages share: the head, what just happened, lists of facts, forms.

use axum::extract::Request;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use decision::NanoUsd;
use wire::rpc::Rpc;
use wire::{Code, Failure};

use crate::auth::{Guest, Login, random};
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
pub async fn dressed(request: Request, next: Next) -> Response {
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
    pub fn not_done(lost: &'static str, failure: &Failure) -> Self {
        match failure.code {
            Code::DaemonUnavailable => {
                Self::failed("NOT confirmed. It may still take effect: look again.", failure)
            }
            _ => Self::failed(lost, failure),
        }
    }

    /// The RPC's own words. `lost` says first what did not happen.
    pub fn failed(lost: &'static str, failure: &Failure) -> Self {
        let code = format!(" ({})", failure.code.word());
        let field =
            Some(&failure.field).filter(|field| !field.is_empty() && !failure.message.starts_with(*field));
        let words = all![
            tag("strong").holds(lost),
            " ",
            field.map(|field| format!("{field}: ")),
            &failure.message,
            tag("span").class("quiet").holds(code),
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
pub enum Live {
    /// When an approval changes.
    Told,
    Every(u8),
    /// It says what was: nothing changes it.
    Still,
}

impl Guest {
    /// A whole page. `here` is a title of the head's list, or the page's own.
    pub fn page(
        &self,
        here: &'static str,
        live: Live,
        notice: Option<Notice>,
        body: Result<Html, Failure>,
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
            tag("p").is("role", role).class(class).holds(notice.words)
        });
        let (event, every) = match live {
            Live::Told => ("approvals", 0),
            Live::Every(seconds) => ("", seconds),
            Live::Still => ("", 0),
        };
        let region = tag("div")
            .is("id", "live-region")
            .is("data-on", event)
            .is("data-every", every.to_string())
            .holds(body);
        let main = tag("main")
            .is("id", "main")
            .is("tabindex", "-1")
            .holds(all![told, region]);
        let is_live = !matches!(live, Live::Still);
        document(status, here, all![self.head(here, is_live), main])
    }

    fn head(&self, here: &str, is_live: bool) -> Html {
        let link = |name: &'static str, address: &'static str| {
            let link = tag("a").to(&at(address));
            let link = if name == here {
                link.is("aria-current", "page")
            } else {
                link
            };
            tag("li").holds(link.holds(name))
        };
        let pages = PAGES.iter().filter(|(.., rpc)| self.may(*rpc));
        let links: Html = pages.map(|(name, address, _)| link(name, address)).collect();
        let stop = tag("a").class("to-stop").to(&at("/console/stop"));
        let stop = if here == STOP {
            stop.is("aria-current", "page")
        } else {
            stop
        };
        let leave = (self.login() == Login::Browser).then(|| {
            let button = tag("button").class("plain").holds("Sign out");
            self.form(&at("/console/sign-out"), button)
        });
        tag("header").holds(all![
            tag("a")
                .class("skip")
                .is("href", "#main")
                .holds("Skip to the page"),
            tag("div").class("bar").holds(all![
                tag("span").class("brand").holds("Haltgate"),
                tag("nav").is("aria-label", "Pages").holds(tag("ul").holds(links)),
                stop.holds(STOP),
            ]),
            tag("div").class("who").holds(all![
                tag("span").holds(self.name()),
                leave,
                is_live.then(|| tag("span")
                    .is("id", "live")
                    .is("data-state", "off")
                    .holds("Reload to see changes")),
            ]),
            tag("p")
                .is("id", "said")
                .class("unseen")
                .is("role", "status")
                .holds(""),
        ])
    }

    /// A form that changes something: it has the token, and an id by which sending it twice does it once.
    pub fn form(&self, to: &Address, inside: impl Into<Html>) -> Html {
        let hidden = |name: &'static str, value: &str| {
            tag("input")
                .is("type", "hidden")
                .is("name", name)
                .is("value", value)
                .alone()
        };
        let id = random();
        let form = tag("form").is("method", "post").to(to);
        form.holds(all![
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
        tag("meta").is("charset", "utf-8").alone(),
        tag("meta")
            .is("name", "viewport")
            .is("content", "width=device-width, initial-scale=1")
            .alone(),
        tag("meta")
            .is("name", "color-scheme")
            .is("content", "light dark")
            .alone(),
        tag("title").holds(format!("{title} · Haltgate")),
        tag("link").is("rel", "stylesheet").to(&at(STYLE)).alone(),
        tag("link").is("rel", "icon").to(&at(ICON)).alone(),
        tag("script").is("src", SCRIPT).has("defer", true).holds(""),
    ];
    let html = tag("html")
        .is("lang", "en")
        .holds(all![tag("head").holds(head), tag("body").holds(body)]);
    let page = format!("<!doctype html>{}", html.into_string());
    let kind = HeaderValue::from_static("text/html; charset=utf-8");
    (status, [(header::CONTENT_TYPE, kind)], page).into_response()
}

// --- pieces of pages --------------------------------------------------------------------------------

/// Names and what they are, as a list of pairs.
pub fn facts<N: Into<Html>>(pairs: impl IntoIterator<Item = (N, Html)>) -> Html {
    let pairs = pairs.into_iter().filter(|(_, value)| !value.is_empty());
    let pair =
        |(name, value): (N, Html)| tag("div").holds(all![tag("dt").holds(name), tag("dd").holds(value)]);
    tag("dl").class("facts").holds(pairs.map(pair).collect::<Html>())
}

/// A list of things that each have a page or a form of their own; a sentence where there is none.
pub fn rows(items: Vec<Html>, none: &'static str) -> Html {
    if items.is_empty() {
        return tag("p").class("none").holds(none);
    }
    let items: Html = items.into_iter().map(|item| tag("li").holds(item)).collect();
    tag("ul").class("rows").holds(items)
}

/// A link to the next page of a list.
pub fn next(address: Address, token: &str) -> Option<Html> {
    let link = |token| {
        tag("a")
            .class("next")
            .to(&address.with("after", token))
            .holds("Next page")
    };
    (!token.is_empty()).then(|| link(token))
}

/// An input with its name above it.
pub fn field(label: &'static str, input: Tag) -> Html {
    tag("label").holds(all![tag("span").holds(label), input.alone()])
}

pub fn text(name: &'static str) -> Tag {
    tag("input")
        .is("type", "text")
        .is("name", name)
        .is("autocomplete", "off")
}

/// The reason of an order: the audit log keeps it.
pub fn reason(label: &'static str, name: &'static str) -> Html {
    field(label, text(name).is("maxlength", "1024").has("required", true))
}

pub fn button(class: &'static str, label: impl Into<Html>) -> Html {
    tag("button").class(class).holds(label)
}

/// What opens to show a form, so that a page of many actions is quiet.
pub fn folded(summary: impl Into<Html>, inside: impl Into<Html>) -> Html {
    tag("details").holds(all![tag("summary").holds(summary), inside.into()])
}

pub fn dollars(nanos: i64) -> Html {
    format!("${}", NanoUsd::new(nanos)).into()
}

/// A time, to the second.
pub fn time(nanos: i64) -> Html {
    let written = gateway::time(nanos).map(|at| {
        let words = at.replace('T', " ").replace('Z', " UTC");
        tag("time").is("datetime", at).holds(words)
    });
    written.into()
}

/// An RPC's answer without what it is about.
pub fn missing() -> Failure {
    Failure::new(Code::Internal, "the node answered nothing")
}
