//! Sends the HTTP requests of the webhook and Slack transports.

use std::time::{Duration, SystemTime};

use haltgate_http_client::HttpClient;
use hyper::StatusCode;
use hyper::header::{RETRY_AFTER, USER_AGENT};
use hyper::http::request::Builder;

use crate::error::ChannelError;

/// The pause after status 429 without a valid `Retry-After` header.
const PAUSE_DEFAULT: Duration = Duration::from_secs(5);
/// The longest pause that a receiver can request. One wrong header must not suppress the
/// notifications about halts for hours.
const PAUSE_MAX: Duration = Duration::from_secs(15 * 60);

/// Sends a request and returns the response body. Any status other than 2xx is an error.
pub async fn send(client: &HttpClient, request: Builder, body: String) -> Result<Vec<u8>, ChannelError> {
    let request = request.header(USER_AGENT, concat!("haltgate/", env!("CARGO_PKG_VERSION")));
    let response = client.send(request.body(body.into_bytes())?).await?;
    let status = response.status();
    if status.is_success() {
        return Ok(response.into_body());
    }
    let retry_after = response
        .headers()
        .get(RETRY_AFTER)
        .and_then(|value| value.to_str().ok());
    Err(
        match requested_pause(status, retry_after.unwrap_or_default(), SystemTime::now()) {
            Some(pause) => ChannelError::Throttled { status, pause },
            None => ChannelError::Status(status),
        },
    )
}

/// Returns how long the channel must send nothing after a failed request. `Retry-After` contains a
/// number of seconds or a date (RFC 9110, section 10.2.3).
fn requested_pause(status: StatusCode, retry_after: &str, now: SystemTime) -> Option<Duration> {
    let seconds = retry_after.parse().ok().map(Duration::from_secs);
    let until_date = || {
        httpdate::parse_http_date(retry_after)
            .ok()?
            .duration_since(now)
            .ok()
    };
    let default = (status == StatusCode::TOO_MANY_REQUESTS).then_some(PAUSE_DEFAULT);
    seconds
        .or_else(until_date)
        .or(default)
        .map(|pause| pause.min(PAUSE_MAX))
}

#[cfg(test)]
mod tests {
    use super::{StatusCode, requested_pause};

    #[test]
    fn retry_after_is_parsed_and_limited() {
        let now = httpdate::parse_http_date("Mon, 05 Jan 2026 10:00:00 GMT").unwrap();
        for (status, header, seconds) in [
            (429, "20", Some(20)),
            (503, "Mon, 05 Jan 2026 10:01:30 GMT", Some(90)),
            (429, "18446744073709551615", Some(900)),
            (429, "", Some(5)),
            (429, "-1", Some(5)),
            (503, "Mon, 05 Jan 2026 09:00:00 GMT", None),
            (500, "", None),
        ] {
            let pause = requested_pause(StatusCode::from_u16(status).unwrap(), header, now);
            assert_eq!(pause.map(|pause| pause.as_secs()), seconds, "{status} {header}");
        }
    }
}
