//! Parses the `scope` field of a request.

use std::str::FromStr;

use haltgate_protocol::validate::{ValidationError, reject};
use haltgate_state_machine::{InvalidScope, Scope};

/// Parses the `scope` field of a request as a halt scope, a guard scope or a scope ID.
pub fn parse_scope<T: FromStr<Err = InvalidScope>>(text: &str) -> Result<T, ValidationError> {
    T::from_str(text).map_err(|error| ValidationError::new("scope", error.to_string()))
}

/// Parses the scope of a list of sessions or runs, which is an organization, an agent or empty.
pub fn owner_scope(text: &str) -> Result<Option<Scope>, ValidationError> {
    if text.is_empty() {
        return Ok(None);
    }
    match parse_scope(text)? {
        scope @ (Scope::Organization(_) | Scope::Agent(..)) => Ok(Some(scope)),
        Scope::Global
        | Scope::Session(_)
        | Scope::Guard(..)
        | Scope::Run(_)
        | Scope::Team(..)
        | Scope::User(..) => reject("scope", "must be org/ORG, org/ORG/agent/AGENT, or empty"),
    }
}
