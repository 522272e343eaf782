//! Request IDs, attempt tokens and nonces.

use haltgate_decision::{AttemptToken, RequestId};
use uuid::Uuid;

/// Generates a request ID, which is a UUIDv7. It is an idempotency key, so every retry of a request
/// must use the same ID.
pub fn request_id() -> String {
    Uuid::now_v7().to_string()
}

/// Generates the request ID of a call, which is a [timed ID](RequestId::TIMED_PREFIX).
pub fn call_id() -> String {
    // A UUIDv7 starts with the time in the required format.
    format!("{}{}", RequestId::TIMED_PREFIX, Uuid::now_v7().simple())
}

/// Generates a random token for one attempt to execute a call. The attempt's own retries repeat it,
/// which lets the cluster tell them from the requests of a restarted process.
pub fn attempt_token() -> String {
    Uuid::new_v4().to_string()
}

/// Generates the attempt token of a [relay](AttemptToken::RELAY_PREFIX).
pub fn relay_token() -> String {
    format!("{}{}", AttemptToken::RELAY_PREFIX, Uuid::new_v4())
}

/// Generates a random nonce. It is never 0, which means "missing" in the protocol.
///
/// # Panics
/// Panics if the operating system's random source fails.
pub fn nonce() -> u64 {
    // The fixed version and variant bits are at different positions in the two halves, so all 64
    // bits of the result are random.
    let (high, low) = Uuid::new_v4().as_u64_pair();
    (high ^ low).max(1)
}

#[cfg(test)]
mod tests {
    use super::{RequestId, Uuid, call_id, request_id};

    #[test]
    fn cluster_reads_the_time_of_a_call_id() {
        let id = call_id();
        let uuid = Uuid::parse_str(id.strip_prefix(RequestId::TIMED_PREFIX).unwrap()).unwrap();
        let (seconds, _) = uuid.get_timestamp().unwrap().to_unix();
        let time = RequestId::parse(&id).unwrap().time().unwrap();
        assert_eq!(time.nanos() / 1_000_000_000, seconds);
    }

    #[test]
    fn request_ids_are_distinct_v7_uuids() {
        let (one, two) = (request_id(), request_id());
        assert_ne!(one, two);
        let parts: Vec<&str> = one.split('-').collect();
        assert_eq!(
            parts.iter().map(|part| part.len()).collect::<Vec<_>>(),
            [8, 4, 4, 4, 12]
        );
        assert!(parts[2].starts_with('7'), "{one}");
    }
}
