//! Definitions for both the nodes and an LLM proxy: session keys and the form of a JWT.

/// The start of the session key for the requests that name no run. The ID of the API key follows.
pub const SESSION_KEY_PREFIX: &str = "proxy:";
/// The session key for those requests if they have a JWT or a personal key.
pub const IDENTITY_SESSION_KEY: &str = "proxy:default";
/// The encoded start of a JWT whose header is compact JSON.
pub const JWT_PREFIX: &str = "eyJ";

/// Returns whether a credential has the form of a signed JWT. Haltgate's own contain no dots.
pub fn is_jwt(credential: &str) -> bool {
    credential.starts_with(JWT_PREFIX) && credential.matches('.').count() == 2
}

/// Returns the session key to use with a credential that its holder can replace. It does not
/// depend on the credential, so a new one resets no limit or stop.
pub fn identity_session_key(requested: &str) -> &str {
    match requested.starts_with(SESSION_KEY_PREFIX) {
        true => IDENTITY_SESSION_KEY,
        false => requested,
    }
}
