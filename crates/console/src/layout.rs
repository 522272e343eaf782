//! The parts that all pages share: the security headers, the page layout and notices.

use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use wire::rpc::Rpc;
use wire::{Code, RpcError};

use crate::auth::{Login, PageContext};
use crate::html::{Html, Tag, Url, html, tag, url};
use crate::widgets::{button, hidden, list_items, styled_link};
use crate::{ICON, SCRIPT, STYLE};

/// The security headers. The Content Security Policy (CSP) forbids inline and third-party resources
/// as a second defense against XSS. The headers also prevent framing (clickjacking), MIME sniffing
/// and caching.
const SECURITY_HEADERS: [(&str, &str); 7] = [
    ("content-security-policy", CONTENT_SECURITY_POLICY),
    ("cache-control", "no-store"),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
    // With "no-referrer", browsers would send `Origin: null` and forms would fail the CSRF check.
    ("referrer-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
];
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'";

/// Middleware that adds the CSP and the other security headers. It must wrap every console
/// response, including authentication errors.
pub async fn security_headers(request: Request, next: Next) -> Response {
    let mut response = next.run(request).await;
    let headers = response.headers_mut();
    for (name, value) in SECURITY_HEADERS {
        headers.insert(name, HeaderValue::from_static(value));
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

    /// Reports the result of a change. `failure_summary` introduces the error if the change failed.
    pub fn for_change(result: Result<impl Into<Html>, RpcError>, failure_summary: &'static str) -> Self {
        match result {
            Ok(message) => Self::success(message),
            Err(failure) => Self::change_failed(failure_summary, &failure),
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
        // Name the invalid field, unless the message already begins with its name.
        let field =
            Some(&failure.field).filter(|field| !field.is_empty() && !failure.message.starts_with(*field));
        let message = html![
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
        refresh: Refresh,
        notice: Option<Notice>,
        body: Result<Html, RpcError>,
    ) -> Response {
        let (notice, body) = match (notice, body) {
            (notice, Ok(body)) => (notice, body),
            // The result of an action is more important than an error in loading the page.
            (Some(notice), Err(_)) => (Some(notice), Html::default()),
            (None, Err(failure)) => {
                let notice = Notice::failed("This page could not be loaded.", &failure);
                (Some(notice), Html::default())
            }
        };
        let status = notice.as_ref().map_or(StatusCode::OK, |notice| notice.status);
        let banner = notice.map(|notice| {
            let (role, class) = if notice.is_success {
                ("status", "notice good")
            } else {
                ("alert", "notice bad")
            };
            tag("p").attr("role", role).class(class).children(notice.message)
        });
        let (event, interval_secs) = match refresh {
            Refresh::OnApprovalChange => ("approvals", 0),
            Refresh::Every(seconds) => ("", seconds),
            Refresh::Never => ("", 0),
        };
        // The script reads `data-on` and `data-every` to decide when to refresh this region. An
        // empty event name and an interval of 0 disable the respective trigger.
        let region = tag("div")
            .attr("id", "live-region")
            .attr("data-on", event)
            .attr("data-every", interval_secs.to_string())
            .children(body);
        let main = tag("main")
            .attr("id", "main")
            .attr("tabindex", "-1")
            .children(html![banner, region]);
        let is_live = !matches!(refresh, Refresh::Never);
        document(status, title, html![self.page_header(title, is_live), main])
    }

    /// Renders the navigation bar and the user's name. If `is_live` is set, the page refreshes
    /// itself, and the header also contains the connection indicator that the script updates.
    fn page_header(&self, title: &str, is_live: bool) -> Html {
        let nav_link = |link: Tag, name: &str, path| match name == title {
            true => link.to(&url(path)).attr("aria-current", "page").children(name),
            false => link.to(&url(path)).children(name),
        };
        let pages = NAV_LINKS.into_iter().filter(|(.., rpc)| self.can_call(*rpc));
        let links = list_items(pages.map(|(name, path, _)| nav_link(tag("a"), name, path)));
        let sign_out = (self.user.login == Login::Browser)
            .then(|| self.form(&url("/console/sign-out"), button("plain", "Sign out")));
        tag("header").children(html![
            styled_link("skip", &url("#main"), "Skip to main content"),
            tag("div").class("bar").children(html![
                tag("span").class("brand").children("Haltgate"),
                tag("nav")
                    .attr("aria-label", "Pages")
                    .children(tag("ul").children(links)),
                nav_link(tag("a").class("to-stop"), STOP_TITLE, "/console/stop"),
            ]),
            tag("div").class("user").children(html![
                tag("span").children(&self.user.name),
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
    pub fn form(&self, action: &Url, content: impl Into<Html>) -> Html {
        let form = tag("form").attr("method", "post").to(action);
        form.children(html![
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
    let meta = |name, content| tag("meta").attr("name", name).attr("content", content).void();
    let head = html![
        tag("meta").attr("charset", "utf-8").void(),
        meta("viewport", "width=device-width, initial-scale=1"),
        meta("color-scheme", "light dark"),
        tag("title").children(format!("{title} · Haltgate")),
        tag("link").attr("rel", "stylesheet").to(&url(STYLE)).void(),
        tag("link").attr("rel", "icon").to(&url(ICON)).void(),
        tag("script")
            .attr("src", SCRIPT)
            .bool_attr("defer", true)
            .children(""),
    ];
    let root = tag("html")
        .attr("lang", "en")
        .children(html![tag("head").children(head), tag("body").children(body)]);
    let page = format!("<!doctype html>{}", root.into_string());
    (status, [(header::CONTENT_TYPE, "text/html; charset=utf-8")], page).into_response()
}

/// Returns the error for an RPC response that lacks a required field.
pub fn incomplete_response() -> RpcError {
    RpcError::new(Code::Internal, "the node returned an incomplete response")
}
