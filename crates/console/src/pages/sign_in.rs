//! Coming in and going out.

use axum::extract::{RawQuery, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Redirect, Response};
use gateway::{RequestMeta, RpcClient};
use wire::proto::haltgate::admin::v1 as admin;
use wire::{Code, RpcError};

use crate::auth::{Login, PageContext, cookie, sign_in, sign_out};
use crate::form::CsrfForm;
use crate::html::{Html, all, at, tag};
use crate::layout::{Notice, Refresh, document};

/// Where links lead that `haltgate console` makes.
pub const ENTER: &str = "/console/enter";
const LINK: &str = "link=";
/// Where whoever signs people in is asked. A link, no form: those lead nowhere but to our own pages.
pub const PROVIDER: &str = "/console/oidc";

/// What a link says, where a request opens one.
pub fn link(uri: &Uri) -> Option<&str> {
    let query = uri.query().filter(|_| uri.path() == ENTER)?;
    query.split('&').find_map(|pair| pair.strip_prefix(LINK))
}

/// Opens a browser's session. Whoever serves the paths has found the link's owner, as it finds everybody.
pub async fn enter(
    State(cluster): State<RpcClient>,
    method: Method,
    headers: HeaderMap,
    RawQuery(query): RawQuery,
    guest: PageContext,
    asked: RequestMeta,
) -> Response {
    let secret = query
        .as_deref()
        .and_then(|query| query.strip_prefix(LINK))
        .unwrap_or_default();
    if secret.is_empty() || guest.login() == Login::Certificate {
        return Redirect::to("/console/approvals").into_response();
    }
    // A link that another site followed would sign its reader in as somebody else, and one that a preview opened is used up.
    let is = |name, value| headers.get(name).is_some_and(|said| said == value);
    let is_by_hand = !is("sec-fetch-site", "cross-site") && !is("sec-fetch-site", "same-site");
    // Nor does one that came from a chat take the place of whoever is signed in here.
    let replaces = is("sec-fetch-site", "none") && cookie(&headers).is_some();
    if method != Method::GET || !is_by_hand || replaces || headers.contains_key("sec-purpose") {
        let go_on = tag("a").class("button").to(&at(ENTER).with("link", secret));
        let words = all![
            tag("h1").children("Open the console?"),
            tag("p").children(format!("This link signs you in as {}.", guest.name())),
            tag("p").children(go_on.children("Sign in")),
        ];
        return lone(StatusCode::OK, "Sign in", words);
    }
    match cluster
        .ask(&asked, admin::CredentialsOpenConsoleRequest::default())
        .await
    {
        Ok(opened) => {
            let mut response = Redirect::to("/console/approvals").into_response();
            sign_in(&mut response, &opened.secret);
            response
        }
        Err(failure) => strangers(&failure, None),
    }
}

/// Ends the session of this browser.
pub async fn leave(
    State(cluster): State<RpcClient>,
    guest: PageContext,
    asked: RequestMeta,
    _: CsrfForm,
) -> Response {
    match cluster
        .ask(&asked, admin::CredentialsLeaveConsoleRequest {})
        .await
    {
        Ok(_) => {
            let words = all![
                tag("h1").children("Signed out"),
                tag("p").children(tag("a").to(&at("/console")).children("Sign in again")),
            ];
            let mut response = lone(StatusCode::OK, "Signed out", words);
            sign_out(&mut response);
            response
        }
        Err(failure) => {
            let notice = Notice::failed("You are still signed in.", &failure);
            guest.page("Sign out", Refresh::Still, Some(notice), Ok(Html::default()))
        }
    }
}

/// Goes on to a link of whom a provider has named. From a page of ours: the session's cookie does not go with a browser that
/// comes from elsewhere.
pub fn go_on(secret: &str) -> Response {
    let link = tag("a").class("button").to(&at(ENTER).with("link", secret));
    let words = all![
        tag("h1").children("Signing in"),
        tag("p").children(link.children("Open the console")),
    ];
    let mut response = lone(StatusCode::OK, "Sign in", words);
    if let Ok(at_once) = HeaderValue::try_from(format!("0; url={ENTER}?{LINK}{secret}")) {
        response.headers_mut().insert(header::REFRESH, at_once);
    }
    response
}

/// Has a browser ask again that another site's link has led here, such as a channel's: it came without the session's cookie.
/// Once: then its address has a query. Another site fills in no form that way.
pub fn from_elsewhere(request: &Parts) -> Option<Response> {
    let path = request.uri.path();
    let is_link =
        request.method == Method::GET && request.uri.query().is_none() && path.starts_with("/console");
    if !is_link || request.headers.get("sec-fetch-site")? != "cross-site" {
        return None;
    }
    let at_once = HeaderValue::try_from(format!("0; url={path}?from=elsewhere")).ok()?;
    let link = tag("a").class("button").to(&at("/console"));
    let words = all![
        tag("h1").children("One moment"),
        tag("p").children(link.children("Open the console")),
    ];
    let mut response = lone(StatusCode::UNAUTHORIZED, "One moment", words);
    response.headers_mut().insert(header::REFRESH, at_once);
    Some(response)
}

/// The page of whoever is not known. `provider` is the host of whoever signs people in, where somebody does.
pub fn strangers(failure: &RpcError, provider: Option<&str>) -> Response {
    let by_provider = provider.map(|host| {
        let link = tag("a").class("button").to(&at(PROVIDER));
        tag("p").children(link.children(format!("Sign in with {host}")))
    });
    let words = all![
        tag("h1").children("Sign in"),
        tag("p")
            .class("notice bad")
            .attr("role", "alert")
            .children(&failure.message),
        by_provider,
        how(),
    ];
    lone(gateway::status(failure.code), "Sign in", words)
}

fn how() -> Html {
    all![
        tag("p").children("On a machine that has your certificate, run this, and open the link that it prints within a minute:"),
        tag("pre").children("haltgate console"),
        tag("p").children("A browser that has your client certificate needs no link to look and to stop: choose it when the browser asks, and reload."),
    ]
}

pub async fn nowhere(guest: PageContext, uri: Uri) -> Response {
    let failure = RpcError::new(Code::NotFound, format!("the console has no page {}", uri.path()));
    guest.page("No such page", Refresh::Still, None, Err(failure))
}

fn lone(status: StatusCode, title: &str, words: Html) -> Response {
    document(
        status,
        title,
        tag("main").attr("id", "main").class("lone").children(words),
    )
}
