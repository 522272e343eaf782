//! The parts that all pages share: security headers, the page layout, notices and form widgets.

use axum::extract::Request;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use decision::NanoUsd;
use wire::rpc::Rpc;
use wire::{Code, RpcError};

use crate::auth::{Login, PageContext};
use crate::html::{Html, Tag, Url, all, tag, url};
use crate::{ICON, SCRIPT, STYLE};

/// The security headers. The Content Security Policy (CSP) forbids inline and third-party resources
/// as a second defense against XSS. The headers also prevent framing (clickjacking), MIME sniffing
/// and caching.
const SECURITY_HEADERS: [(HeaderName, &str); 7] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; form-action 'self'; \
         frame-ancestors 'none'; base-uri 'none'",
    ),
    (header::CACHE_CONTROL, "no-store"),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::X_FRAME_OPTIONS, "DENY"),
    // With "no-referrer", browsers would send `Origin: null` and forms would fail the CSRF check.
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

/// Middleware that adds the CSP and the other security headers. It must wrap every console
/// response, including authentication errors.
pub async fn security_headers(request: Request, next: Next) -> Response {
    let mut response = next.run(request).await;
    for (name, value) in SECURITY_HEADERS {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}

/// The navigation links: the title, the path, and the RPC that a user must be permitted to call to
/// see the link.
const NAV_LINKS: [(&str, &str, Rpc); 7] = [
    ("Approvals", "/console/approvals", Rpc::ApprovalsList),
    ("Sessions", "/console/sessions", Rpc::SessionsList),
    ("Budgets", "/console/budgets", Rpc::BudgetsList),
    ("Guards", "/console/guards", Rpc::GuardsList),
    ("Audit", "/console/audit", Rpc::AuditStream),
    ("Cluster", "/console/cluster", Rpc::ClusterMembers),
    ("API keys", "/console/keys", Rpc::CredentialsList),
];

/// A banner that reports the result of an action or an error in loading the page.
#[derive(Debug)]
pub struct Notice {
    status: StatusCode,
    message: Html,
    is_success: bool,
}

impl Notice {
    pub fn success(message: impl Into<Html>) -> Self {
        Self {
            status: StatusCode::OK,
            message: message.into(),
            is_success: true,
        }
    }

    /// Creates a notice for an action that succeeded but needs the user's attention.
    pub fn warning(message: impl Into<Html>) -> Self {
        Self {
            is_success: false,
            ..Self::success(message)
        }
    }

    /// Creates a notice for a failed change. If the cluster was unavailable, the change may still
    /// be committed, so the notice reports an unknown result.
    pub fn change_failed(summary: &'static str, failure: &RpcError) -> Self {
        match failure.code {
            Code::DaemonUnavailable => Self::failed(
                "NOT confirmed. The change may still take effect; reload the page to check.",
                failure,
            ),
            _ => Self::failed(summary, failure),
        }
    }

    /// Creates an error notice. `summary` states what failed and is followed by the RPC's error
    /// message.
    pub fn failed(summary: &'static str, failure: &RpcError) -> Self {
        let code = format!(" ({})", failure.code.as_str());
        let field =
            Some(&failure.field).filter(|field| !field.is_empty() && !failure.message.starts_with(*field));
        let message = all![
            tag("strong").children(summary),
            " ",
            field.map(|field| format!("{field}: ")),
            &failure.message,
            tag("span").class("quiet").children(code),
        ];
        Self {
            status: gateway::status(failure.code),
            message,
            is_success: false,
        }
    }
}

/// Determines when the script refreshes a page.
#[derive(Debug, Clone, Copy)]
pub enum Refresh {
    /// Refresh when an approval request changes.
    OnApprovalChange,
    /// Refresh at this interval, in seconds.
    Every(u8),
    /// Never refresh automatically.
    Never,
}

impl PageContext {
    /// Renders a complete page. If `title` matches a navigation link, that link is marked as
    /// current.
    pub fn page(
        &self,
        title: &'static str,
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
            // The result of an action is more important than an error in loading the page.
            (Some(notice), Err(_)) => (notice.status, Some(notice), Html::default()),
            (None, Err(failure)) => {
                let notice = Notice::failed("This page could not be loaded.", &failure);
                (notice.status, Some(notice), Html::default())
            }
        };
        let banner = notice.map(|notice| {
            let (role, class) = if notice.is_success {
                ("status", "notice good")
            } else {
                ("alert", "notice bad")
            };
            tag("p").attr("role", role).class(class).children(notice.message)
        });
        let (event, every) = match live {
            Refresh::OnApprovalChange => ("approvals", 0),
            Refresh::Every(seconds) => ("", seconds),
            Refresh::Never => ("", 0),
        };
        let region = tag("div")
            .attr("id", "live-region")
            .attr("data-on", event)
            .attr("data-every", every.to_string())
            .children(body);
        let main = tag("main")
            .attr("id", "main")
            .attr("tabindex", "-1")
            .children(all![banner, region]);
        let is_live = !matches!(live, Refresh::Never);
        document(status, title, all![self.page_header(title, is_live), main])
    }

    fn page_header(&self, title: &str, is_live: bool) -> Html {
        let link = |name: &'static str, target: &'static str| {
            let link = tag("a").to(&url(target));
            let link = if name == title {
                link.attr("aria-current", "page")
            } else {
                link
            };
            tag("li").children(link.children(name))
        };
        let pages = NAV_LINKS.iter().filter(|(.., rpc)| self.can_call(*rpc));
        let links: Html = pages.map(|(name, target, _)| link(name, target)).collect();
        let stop = tag("a").class("to-stop").to(&url("/console/stop"));
        let stop = if title == STOP_TITLE {
            stop.attr("aria-current", "page")
        } else {
            stop
        };
        let sign_out = (self.login() == Login::Browser).then(|| {
            let button = tag("button").class("plain").children("Sign out");
            self.form(&url("/console/sign-out"), button)
        });
        tag("header").children(all![
            tag("a")
                .class("skip")
                .attr("href", "#main")
                .children("Skip to main content"),
            tag("div").class("bar").children(all![
                tag("span").class("brand").children("Haltgate"),
                tag("nav")
                    .attr("aria-label", "Pages")
                    .children(tag("ul").children(links)),
                stop.children(STOP_TITLE),
            ]),
            tag("div").class("user").children(all![
                tag("span").children(self.name()),
                sign_out,
                is_live.then(|| tag("span")
                    .attr("id", "live")
                    .attr("data-state", "off")
                    .children("Reload to see changes")),
            ]),
            tag("p")
                .attr("id", "announcer")
                .class("visually-hidden")
                .attr("role", "status")
                .children(""),
        ])
    }

    /// Renders a POST form with the CSRF token and an idempotency key, so that submitting it twice
    /// has the effect only once.
    pub fn form(&self, to: &Url, content: impl Into<Html>) -> Html {
        let form = tag("form").attr("method", "post").to(to);
        form.children(all![
            hidden("form", &self.csrf_token),
            hidden("request_id", uuid::Uuid::new_v4().simple().to_string()),
            content.into(),
        ])
    }
}

/// The title of the kill switch page and of the links to it.
pub const STOP_TITLE: &str = "Stop agents";

/// Wraps a body in an HTML document.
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
        tag("link").attr("rel", "stylesheet").to(&url(STYLE)).void(),
        tag("link").attr("rel", "icon").to(&url(ICON)).void(),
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

/// Renders labeled values as a description list. Empty values are omitted.
pub fn property_list<N: Into<Html>>(pairs: impl IntoIterator<Item = (N, Html)>) -> Html {
    let pairs = pairs.into_iter().filter(|(_, value)| !value.is_empty());
    let pair = |(name, value): (N, Html)| {
        tag("div").children(all![tag("dt").children(name), tag("dd").children(value)])
    };
    tag("dl")
        .class("facts")
        .children(pairs.map(pair).collect::<Html>())
}

/// Renders a list of items, or `empty_text` if there are none.
pub fn rows(items: Vec<Html>, empty_text: &'static str) -> Html {
    if items.is_empty() {
        return tag("p").class("none").children(empty_text);
    }
    let items: Html = items.into_iter().map(|item| tag("li").children(item)).collect();
    tag("ul").class("rows").children(items)
}

/// Renders a link to the next page of a list, if there is one.
pub fn next_page_link(target: Url, token: &str) -> Option<Html> {
    let link = |token| {
        tag("a")
            .class("next")
            .to(&target.query("after", token))
            .children("Next page")
    };
    (!token.is_empty()).then(|| link(token))
}

/// Renders an input with its label.
pub fn field(label: &'static str, input: Tag) -> Html {
    tag("label").children(all![tag("span").children(label), input.void()])
}

/// Renders a hidden input.
pub fn hidden(name: &'static str, value: impl AsRef<str>) -> Html {
    tag("input")
        .attr("type", "hidden")
        .attr("name", name)
        .attr("value", value)
        .void()
}

/// Starts a submit button that sets the form's `act` field.
pub fn action_button(action: &'static str) -> Tag {
    tag("button").attr("name", "act").attr("value", action)
}

/// Starts a text input.
pub fn text(name: &'static str) -> Tag {
    tag("input")
        .attr("type", "text")
        .attr("name", name)
        .attr("autocomplete", "off")
}

/// Renders a required input for the reason or justification that the audit log records.
pub fn reason_field(label: &'static str, name: &'static str) -> Html {
    field(
        label,
        text(name).attr("maxlength", "1024").bool_attr("required", true),
    )
}

pub fn button(class: &'static str, label: impl Into<Html>) -> Html {
    tag("button").class(class).children(label)
}

/// Renders a collapsed section, which keeps pages with many forms compact.
pub fn collapsible(summary: impl Into<Html>, content: impl Into<Html>) -> Html {
    tag("details").children(all![tag("summary").children(summary), content.into()])
}

pub fn dollars(nanos: i64) -> Html {
    format!("${}", NanoUsd::new(nanos)).into()
}

/// Renders a UTC time with a precision of one second.
pub fn time(nanos: i64) -> Html {
    let element = gateway::time(nanos).map(|at| {
        let message = at.replace('T', " ").replace('Z', " UTC");
        tag("time").attr("datetime", at).children(message)
    });
    element.into()
}

/// Returns the error for an RPC response that lacks a required field.
pub fn incomplete_response() -> RpcError {
    RpcError::new(Code::Internal, "the node returned an incomplete response")
}
