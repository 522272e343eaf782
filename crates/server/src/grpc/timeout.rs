//! Determines how long a handler may take from the timeout that the client set.

use std::time::Duration;

use tonic::codegen::http::HeaderMap;
use tonic::metadata::MetadataMap;

use crate::config::DEADLINE_MAX_MS;

/// The longest time from a request's headers to the response headers, including the time to receive
/// the message. A shorter client timeout takes precedence. Streams send their response headers
/// immediately.
pub const REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// Returns the timeout of the request that has this metadata.
pub fn request_timeout(metadata: &MetadataMap, default_ms: u64) -> Duration {
    handler_timeout(grpc_timeout(metadata.as_ref()), default_ms)
}

/// Returns the time that a handler may take. The client's timeout is capped, and shortened slightly
/// so that the response can still reach it. Without one, the default applies.
pub fn handler_timeout(requested: Option<Duration>, default_ms: u64) -> Duration {
    let max = Duration::from_millis(DEADLINE_MAX_MS);
    match requested {
        Some(requested) => {
            let margin = (requested / 10).min(Duration::from_millis(10));
            requested.saturating_sub(margin).min(max)
        }
        None => Duration::from_millis(default_ms),
    }
}

/// Returns the timeout that the client set, if any. The `grpc-timeout` header consists of up to
/// eight digits and a unit.
pub fn grpc_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let unit = text.chars().last()?;
    let digits = text.strip_suffix(unit)?;
    if digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let amount: u64 = digits.parse().ok()?;
    match unit {
        'H' => Some(Duration::from_secs(amount.saturating_mul(3_600))),
        'M' => Some(Duration::from_secs(amount.saturating_mul(60))),
        'S' => Some(Duration::from_secs(amount)),
        'm' => Some(Duration::from_millis(amount)),
        'u' => Some(Duration::from_micros(amount)),
        'n' => Some(Duration::from_nanos(amount)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tonic::metadata::MetadataMap;

    use super::request_timeout;

    #[test]
    fn client_timeout_is_capped_and_has_a_default() {
        let rows = [
            (None, Duration::from_secs(2)),
            (Some("1S"), Duration::from_millis(990)),
            (Some("250m"), Duration::from_millis(240)),
            (Some("50m"), Duration::from_millis(45)),
            (Some("100u"), Duration::from_micros(90)),
            (Some("0S"), Duration::ZERO),
            (Some("99999999H"), Duration::from_secs(60)),
            (Some("999999999S"), Duration::from_secs(2)),
            (Some("S"), Duration::from_secs(2)),
            (Some("+1S"), Duration::from_secs(2)),
            (Some("1s"), Duration::from_secs(2)),
            (Some(""), Duration::from_secs(2)),
        ];
        for (header, expected) in rows {
            let mut metadata = MetadataMap::new();
            if let Some(header) = header {
                metadata.insert("grpc-timeout", header.parse().unwrap());
            }
            assert_eq!(request_timeout(&metadata, 2_000), expected, "{header:?}");
        }
    }
}
