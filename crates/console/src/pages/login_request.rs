//! The pages on which a user answers a request of the CLI to sign in or to confirm an action.

use axum::http::StatusCode;
use axum::response::Response;
use haltgate_protocol::RpcError;
use maud::html;

use crate::pages::sign_in::{issuer_buttons, standalone_page};
use crate::view::url::approval_url;
use crate::view::widgets::{PropertyList, Tone, banner, code_block, labeled};

/// The path at which a user types the code of `haltgate login`.
pub const CODE_PATH: &str = "/console/login";
/// The path of the links with which a user confirms an action.
pub const CONFIRM_PATH: &str = "/console/confirm";

/// The contents of [`request_page`].
#[derive(Debug)]
pub struct RequestPage<'a> {
    /// The code that the user's terminal shows.
    pub code: &'a str,
    /// The IP address that sent the request.
    pub address: &'a str,
    /// The IP address of the browser.
    pub browser_address: &'a str,
    /// The RPC and the details of the action to confirm, or `None` for a new login.
    pub action: Option<(&'a str, &'a [(String, String)])>,
    /// The name and the host of each issuer that the user can continue with.
    pub issuers: &'a [(&'a str, &'a str)],
    /// The value with which the links to the issuers show that they come from this page.
    pub proof: &'a str,
}

/// Returns the form for the code, with the reason why the previous one was refused.
pub fn code_page(failure: Option<&RpcError>) -> Response {
    let content = html! {
        h1 { "Sign in to the CLI" }
        @if let Some(failure) = failure { (banner(Tone::Bad, &failure.message)) }
        form method="post" action=(CODE_PATH) {
            (labeled("Code from your terminal", html! {
                input type="text" name="code" placeholder="XXXX-XXXX" required autofocus autocomplete="off" autocapitalize="characters";
            }))
            p { button.primary { "Continue" } }
        }
        p.quiet { "Never type a code that someone else gave you. That would sign them in with your name." }
    };
    standalone_page(status(failure), "Sign in", content)
}

/// Returns the page that describes a request and its sender.
pub fn request_page(page: &RequestPage<'_>) -> Response {
    let title = page
        .action
        .map_or("Allow this login?", |(method, _)| match method {
            "Approvals/Decide" => "Answer this approval request?",
            "Halts/Release" => "Release this halt?",
            "Credentials/Issue" => "Issue this API key?",
            "Credentials/Revoke" => "Revoke this service key?",
            "Detectors/Require" => "Change this detector's requirement?",
            "Issuers/Delete" => "Delete this issuer?",
            "Identities/Reinstate" => "Reinstate this identity?",
            "Issuers/Set" => "Trust this issuer?",
            _ => "Allow changes from the CLI?",
        });
    let mut properties = PropertyList::default().optional("Request", page.action.map(|(method, _)| method));
    for (name, text) in page.action.iter().flat_map(|(_, details)| *details) {
        let (initial, rest) = name.split_at_checked(1).unwrap_or_default();
        let value = html! {
            @if text.contains('\n') { (code_block(text)) } @else { (text) }
            // This page needs no sign-in, so it cannot show the arguments itself.
            @if name == "approval id" { " " a href=(approval_url(text)) { "See the arguments" } }
        };
        properties = properties.row(&format!("{}{rest}", initial.to_uppercase()), value);
    }
    let properties = properties
        .row("From the IP address", page.address)
        .row("Code", page.code);
    let content = html! {
        h1 { (title) }
        (properties)
        @if page.address != page.browser_address {
            (banner(Tone::Warning, html! { "This request came from a different IP address than your browser (" (page.browser_address) ")." }))
        }
        @if page.action.is_some() {
            p { "For the next 15 minutes, this login can also change budgets, guards and other settings, and resume runs." }
        } @else {
            p {
                "The machine at that address can then run agents in your name, and use your roles to read data and stop agents. "
                "Other changes need your confirmation in a browser."
            }
        }
        p { strong { "Continue only if you have just run the command, and your terminal shows this code." } }
        (issuer_buttons("Continue", page.issuers, page.proof))
    };
    standalone_page(StatusCode::OK, title, content)
}

/// Returns the last page that the browser shows for a request.
pub fn return_to_terminal(failure: Option<&RpcError>) -> Response {
    let content = html! {
        h1 { "Return to your terminal" }
        @match failure {
            Some(failure) => { (banner(Tone::Bad, &failure.message)) }
            None => { p { "It shows whether this succeeded. If you have stopped the command, run it again." } }
        }
    };
    standalone_page(status(failure), "Return to your terminal", content)
}

fn status(failure: Option<&RpcError>) -> StatusCode {
    failure.map_or(StatusCode::OK, |failure| haltgate_http_api::status(failure.code))
}
