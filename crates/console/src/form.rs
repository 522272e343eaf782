//! What a form says. It is read here alone, and only where the request comes from a page of ours: nothing else changes anything.

use axum::Form;
use axum::extract::{FromRequest, FromRequestParts as _, Request};
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse as _, Response};
use decision::NanoUsd;
use wire::{Code, RpcError, ValidationError};

use crate::auth::PageContext;
use crate::layout::{Notice, Refresh};

#[derive(Debug)]
pub struct CsrfForm(Vec<(String, String)>);

impl CsrfForm {
    /// A field's text; empty where it is missing.
    pub fn text(&self, name: &str) -> String {
        let found = self.0.iter().find(|(known, _)| known == name);
        found.map_or(String::new(), |(_, text)| text.trim().to_owned())
    }

    /// Says whether a box was ticked.
    pub fn has(&self, name: &str) -> bool {
        self.0.iter().any(|(known, _)| known == name)
    }

    pub fn request_id(&self) -> String {
        self.text("request_id")
    }

    /// Dollars, as people write them.
    pub fn nanos(&self, name: &'static str) -> Result<i64, RpcError> {
        let text = self.text(name);
        let amount = text.trim_start_matches('$').parse::<NanoUsd>();
        let amount = amount.map_err(|error| RpcError::from(ValidationError::new(name, error.to_string())))?;
        Ok(amount.nanos())
    }
}

impl<S: Send + Sync> FromRequest<S> for CsrfForm {
    type Rejection = Response;

    async fn from_request(request: Request, state: &S) -> Result<Self, Response> {
        let (mut parts, body) = request.into_parts();
        let Ok(guest) = PageContext::from_request_parts(&mut parts, state).await;
        let refused = |failure: &RpcError| {
            let notice = Notice::failed("Nothing was done.", failure);
            guest.page("Refused", Refresh::Still, Some(notice), Ok("".into()))
        };
        if is_from_elsewhere(&parts.headers) {
            let why = "this order came from a page that is not the console's";
            return Err(refused(&RpcError::new(Code::PermissionDenied, why)));
        }
        let form = Form::<Vec<(String, String)>>::from_request(Request::from_parts(parts, body), state).await;
        let Form(fields) = form.map_err(|why| {
            let status = why.into_response().status();
            let failure = match status.as_u16() {
                413 => RpcError::new(Code::MessageTooLarge, "the form is too large"),
                _ => RpcError::new(Code::InvalidRequest, "this is no form of the console"),
            };
            refused(&failure)
        })?;
        let posted = Self(fields);
        if posted.text("form") != *guest.token {
            let why = "this form is of an earlier sign-in: load the page again, and repeat it";
            return Err(refused(&RpcError::new(Code::PermissionDenied, why)));
        }
        Ok(posted)
    }
}

/// What browsers say of where a request comes from. One that says nothing has the token to show.
fn is_from_elsewhere(headers: &HeaderMap) -> bool {
    let is = |name: &str, expected: &str| headers.get(name).is_none_or(|value| value == expected);
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let own = format!("https://{}", host.unwrap_or_default());
    !is("sec-fetch-site", "same-origin") || !is(header::ORIGIN.as_str(), &own)
}
