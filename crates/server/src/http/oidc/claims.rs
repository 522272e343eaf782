//! Maps the claims about a user to a Haltgate identity.
//!
//! The functions take a list of sources: the ID token and, if it was fetched, the userinfo response.
//! Each claim is read from the first source that has it.

use std::collections::BTreeSet;

use haltgate_decision::{AgentId, Digest};
use serde_json::Value;

use crate::config::OidcSection;
use crate::config::oidc::ClaimMapping;
use crate::http::oidc::id_token::Claims;
use crate::identity::{Identity, IdentityError};

/// The maximum number of characters of untrusted text in a message. Every valid identity path fits.
const QUOTE_CHARS_MAX: usize = 150;
/// The number of hexadecimal digits of the hash in a derived name. With 96 bits, an attacker cannot
/// find a second value that has another user's name.
const NAME_HASH_DIGITS: usize = 24;
/// The length of the readable part of a derived name, which then has at most 64 characters.
const NAME_PREFIX_CHARS_MAX: usize = 38;

/// The reason why the claims do not identify a user. Untrusted text in the fields has passed
/// through [`sanitize`].
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    #[error("the identity provider did not send the claim `{0}`")]
    Missing(String),
    #[error("the identity provider has not verified your email address (`email_verified` is not true)")]
    UnverifiedEmail,
    #[error("the claim `{0}` is not a string or a list of strings")]
    WrongType(String),
    #[error("the claim `{0}` is empty")]
    Empty(String),
    #[error("the claim `{0}` has {1} values instead of one")]
    SeveralValues(String, usize),
    #[error("no mapping matches the claim `{0}`, which contains \"{1}\"")]
    NoMatch(String, String),
    #[error(
        "your claims are not mapped to a Haltgate role: {0}; check `console.oidc.claims`, \
         `console.oidc.role_mappings` and `console.oidc.scopes`"
    )]
    Unmapped(String),
    #[error("cannot determine your user name: {0}; check `name` in `console.oidc.claims`")]
    Name(Box<ClaimError>),
    #[error("your claims map to \"{0}\", which is not a valid user: {1}")]
    InvalidUser(String, IdentityError),
}

/// Returns the user that the claims identify.
pub fn map_claims(section: &OidcSection, sources: &[Claims]) -> Result<Identity, ClaimError> {
    let name = || {
        let value = single_value(sources, &section.claims.name);
        value
            .map(user_name)
            .map_err(|error| ClaimError::Name(Box::new(error)))
    };
    // Only the first matching mapping applies, so a user cannot choose between two identities.
    let mapping = section
        .role_mappings
        .iter()
        .find(|mapping| is_match(mapping, sources));
    let path = match (mapping, &section.claims.organization, &section.claims.role) {
        (Some(mapping), ..) if mapping.needs_name() => mapping.identity_path(&name()?),
        (Some(mapping), ..) => mapping.identity_path(""),
        (None, Some(organization), Some(role)) => {
            let value = |claim: &str| {
                single_value(sources, claim).map_err(|error| unmapped(section, sources, Some(error)))
            };
            format!("org/{}/{}/{}", value(organization)?, value(role)?, name()?)
        }
        (None, ..) => return Err(unmapped(section, sources, None)),
    };
    Identity::parse_user(&path).map_err(|error| ClaimError::InvalidUser(sanitize(&path), error))
}

/// Returns whether a claim is missing that could change the result of [`map_claims`].
pub fn lacks_configured_claim(section: &OidcSection, sources: &[Claims]) -> bool {
    let is_missing = |claim: &String| matches!(values(sources, claim), Err(ClaimError::Missing(_)));
    let names = &section.claims;
    for mapping in &section.role_mappings {
        if is_missing(&mapping.claim) {
            return true;
        }
        if is_match(mapping, sources) {
            return mapping.needs_name() && is_missing(&names.name);
        }
    }
    names
        .organization
        .iter()
        .chain(&names.role)
        .chain([&names.name])
        .any(is_missing)
}

/// Escapes and truncates untrusted text for a page or the audit log, to prevent log injection and
/// spoofing with invisible characters.
pub fn sanitize(text: &str) -> String {
    text.escape_debug().take(QUOTE_CHARS_MAX).collect()
}

fn is_match(mapping: &ClaimMapping, sources: &[Claims]) -> bool {
    values(sources, &mapping.claim).is_ok_and(|values| values.contains(&mapping.value.as_str()))
}

/// Explains why no mapping matched. `fallback` is the reason why the `claims` setting did not apply.
fn unmapped(section: &OidcSection, sources: &[Claims], fallback: Option<ClaimError>) -> ClaimError {
    let claims = BTreeSet::from_iter(section.role_mappings.iter().map(|mapping| &mapping.claim));
    let errors = claims.into_iter().map(|claim| match values(sources, claim) {
        Ok(values) => ClaimError::NoMatch(claim.clone(), sanitize(&values.join(", "))),
        Err(error) => error,
    });
    let reasons = Vec::from_iter(errors.chain(fallback).map(|error| error.to_string()));
    ClaimError::Unmapped(reasons.join("; "))
}

/// Returns the user name for the value of the name claim.
///
/// A value that is not a valid name, such as `auth0|123`, gets a name that is derived from its hash.
/// So does a value that looks like a derived name, so two values never have the same name.
fn user_name(value: &str) -> String {
    let looks_derived = value.rsplit_once("--").is_some_and(|(_, hash)| {
        hash.len() == NAME_HASH_DIGITS && hash.bytes().all(|byte| byte.is_ascii_hexdigit())
    });
    if AgentId::parse(value).is_ok() && !looks_derived {
        return value.to_owned();
    }
    let readable = value.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    let hash = haltgate_decision::hex(Digest::sha256(value.as_bytes()).as_bytes());
    format!("{readable:.NAME_PREFIX_CHARS_MAX$}--{hash:.NAME_HASH_DIGITS$}")
}

fn single_value<'c>(sources: &'c [Claims], claim: &str) -> Result<&'c str, ClaimError> {
    match values(sources, claim)?.as_slice() {
        [] | [""] => Err(ClaimError::Empty(claim.to_owned())),
        [value] => Ok(*value),
        several => Err(ClaimError::SeveralValues(claim.to_owned(), several.len())),
    }
}

/// Returns the string values of a claim.
fn values<'c>(sources: &'c [Claims], claim: &str) -> Result<Vec<&'c str>, ClaimError> {
    let value = sources.iter().find_map(|source| lookup(source, claim));
    let value = value.ok_or_else(|| ClaimError::Missing(claim.to_owned()))?;
    if claim == "email" {
        check_verified(sources, value)?;
    }
    match value {
        Value::String(value) => Ok(vec![value.as_str()]),
        Value::Array(values) => Ok(values.iter().filter_map(Value::as_str).collect()),
        _ => Err(ClaimError::WrongType(claim.to_owned())),
    }
}

/// Checks that the provider has verified an email address. `email_verified` counts only in a source
/// that contains the same address. Some providers send it as a string.
fn check_verified(sources: &[Claims], email: &Value) -> Result<(), ClaimError> {
    let mut with_address = sources.iter().filter(|source| source.get("email") == Some(email));
    match with_address.find_map(|source| source.get("email_verified")) {
        Some(Value::Bool(true)) => Ok(()),
        Some(Value::String(text)) if text == "true" => Ok(()),
        Some(_) => Err(ClaimError::UnverifiedEmail),
        None => Err(ClaimError::Missing("email_verified".to_owned())),
    }
}

/// Finds a claim by its name or by a path such as `realm_access.roles`. A name can itself contain
/// dots, as in `https://acme.example/roles`, so the whole name is tried first and then each split.
fn lookup<'c>(claims: &'c Claims, path: &str) -> Option<&'c Value> {
    claims.get(path).filter(|value| !value.is_null()).or_else(|| {
        path.match_indices('.').find_map(|(dot, _)| {
            let (name, rest) = path.split_at_checked(dot)?;
            lookup(claims.get(name)?.as_object()?, rest.strip_prefix('.')?)
        })
    })
}
