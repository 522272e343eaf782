//! Sends the HTTP requests of the webhook and Slack transports.

use hyper::header::USER_AGENT;
use hyper::http::request::Builder;
use outbound::HttpClient;

use crate::error::ChannelError;

/// Sends a request and returns the response body. Any status other than 2xx is an error.
pub async fn send(client: &HttpClient, request: Builder, body: String) -> Result<Vec<u8>, ChannelError> {
    let request = request.header(USER_AGENT, concat!("haltgate/", env!("CARGO_PKG_VERSION")));
    let response = client.send(request.body(body.into_bytes())?).await?;
    match response.status().is_success() {
        true => Ok(response.into_body()),
        false => Err(ChannelError::Status(response.status())),
    }
}
