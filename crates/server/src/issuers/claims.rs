//! Maps the claims about a workload or a person to a Haltgate identity.
//!
//! The functions take a list of sources: the token and, if it was fetched, the userinfo response.
//! Each claim is read from the first source that has it.

use std::collections::{BTreeMap, BTreeSet};

use haltgate_decision::identity::{Identity, organization_id, parse_user_name};
use haltgate_decision::{AgentId, AttributeValue, Attribution, Digest, IdError, Keyword, OrganizationId};
use haltgate_state_machine::row::issuer::{DEFAULT_USER, Issuer, RoleRule, render};
use serde_json::Value;

use crate::issuers::jwt::{Claims, as_list};

/// The maximum number of characters of untrusted text in a message.
const QUOTE_CHARS_MAX: usize = 150;
/// The number of hexadecimal digits of the hash in a derived name. With 96 bits, an attacker cannot
/// find a second value that has the name of another agent or team.
const NAME_HASH_DIGITS: usize = 24;
/// The length of the readable part of a derived name, which then has at most 64 characters.
const NAME_PREFIX_CHARS_MAX: usize = 38;
/// The longest `sub` claim (OpenID Connect Core 1.0, section 2). Each sign-in stores it.
const SUBJECT_BYTES_MAX: usize = 255;

/// What an issuer says about a person.
#[derive(Debug)]
pub struct Person {
    pub subject: String,
    pub organization: OrganizationId,
    pub name: AttributeValue,
    pub agent: AgentId,
    pub team: Option<AttributeValue>,
    pub tags: BTreeMap<Keyword, AttributeValue>,
    pub roles: BTreeSet<String>,
}

/// The reason why the claims do not identify anyone. Untrusted text in the fields has passed
/// through [`sanitize`].
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    #[error(
        "the issuer did not send the claim `{0}`; an admin must add it there, or change the issuer's settings"
    )]
    Missing(String),
    #[error("the issuer has not verified the email address (`email_verified` is not true)")]
    UnverifiedEmail,
    #[error("the claim `{0}` must have exactly one value, but has {1}")]
    NotSingle(String, usize),
    #[error(
        "the claim `{0}` is \"{1}\", which is not permitted; an admin can add it to the issuer's `require`"
    )]
    NotPermitted(String, String),
    #[error("the claims map to \"{0}\", which is not a valid organization")]
    InvalidOrganization(String),
    #[error(
        "the claims map to \"{0}\", which is not a valid user name; an admin must choose another claim for the issuer's `user`"
    )]
    InvalidUser(String),
    #[error("no value of the claim `{0}` matches {1}; an admin can add one at the identity provider")]
    NoMatch(String, String),
    #[error("the claim `sub` is longer than {SUBJECT_BYTES_MAX} bytes")]
    LongSubject,
    #[error(transparent)]
    InvalidName(#[from] IdError),
}

/// Returns the agent, the team and the user of a workload.
pub fn workload(issuer: &Issuer, sources: &[Claims]) -> Result<(Identity, Attribution), ClaimError> {
    let (organization, agent) = permitted_agent(issuer, sources)?;
    let user = issuer
        .user
        .as_ref()
        .map(|template| user(template, sources, |text| AttributeValue::parse(text).ok()));
    let attribution = Attribution {
        user: user.transpose()?,
        ..team_and_tags(issuer, sources)?
    };
    Ok((Identity::Agent(organization, agent), attribution))
}

/// Returns the person that the claims of a login issuer describe.
pub fn person(issuer: &Issuer, sources: &[Claims]) -> Result<Person, ClaimError> {
    let (organization, agent) = permitted_agent(issuer, sources)?;
    let subject = subject(sources)?;
    let name = match issuer.login.as_ref().and_then(|login| login.names.get(&subject)) {
        Some(explicit) => explicit.clone(),
        None => user(issuer.user.as_deref().unwrap_or(DEFAULT_USER), sources, |text| {
            parse_user_name(text).ok()
        })?,
    };
    let is_match = |rule: &&RoleRule| {
        values(sources, &rule.claim).is_ok_and(|values| values.contains(&normalize(&rule.claim, &rule.value)))
    };
    let roles = issuer.roles().iter().filter(is_match);
    let Attribution { team, tags, .. } = team_and_tags(issuer, sources)?;
    Ok(Person {
        subject,
        organization,
        name,
        agent,
        team,
        tags,
        roles: roles.map(|rule| rule.role.clone()).collect(),
    })
}

/// Returns whether a claim is missing that could change the result of [`person`].
pub fn lacks_configured_claim(issuer: &Issuer, sources: &[Claims]) -> bool {
    let is_missing = |rule: &RoleRule| matches!(values(sources, &rule.claim), Err(ClaimError::Missing(_)));
    match person(issuer, sources) {
        Ok(_) => issuer.roles().iter().any(is_missing),
        Err(error) => matches!(error, ClaimError::Missing(_)),
    }
}

/// Escapes and truncates untrusted text for a page or the audit log, to prevent log injection and
/// spoofing with invisible characters.
pub fn sanitize(text: &str) -> String {
    text.escape_debug().take(QUOTE_CHARS_MAX).collect()
}

/// Returns the `sub` claim of a person.
pub fn subject(sources: &[Claims]) -> Result<String, ClaimError> {
    let subject = single_value(sources, "sub")?;
    (subject.len() <= SUBJECT_BYTES_MAX)
        .then_some(subject)
        .ok_or(ClaimError::LongSubject)
}

/// Checks the claims in the issuer's `require`.
pub fn check_required(issuer: &Issuer, sources: &[Claims]) -> Result<(), ClaimError> {
    for (claim, patterns) in &issuer.require {
        let values = values(sources, claim)?;
        let is_match = |pattern: &String| first_match(claim, pattern, &values).is_some();
        if !patterns.iter().any(is_match) {
            return Err(ClaimError::NotPermitted(
                claim.clone(),
                sanitize(&values.join(", ")),
            ));
        }
    }
    Ok(())
}

/// Checks the required claims, and returns the organization and the agent.
fn permitted_agent(issuer: &Issuer, sources: &[Claims]) -> Result<(OrganizationId, AgentId), ClaimError> {
    check_required(issuer, sources)?;
    let text = render(&issuer.organization, |field| field_value(sources, field))?;
    let organization =
        organization_id(&text).map_err(|_| ClaimError::InvalidOrganization(sanitize(&text)))?;
    Ok((organization, name(&issuer.agent, sources, AgentId::parse)?))
}

fn team_and_tags(issuer: &Issuer, sources: &[Claims]) -> Result<Attribution, ClaimError> {
    let value = |template: &String| name(template, sources, AttributeValue::parse);
    let tags = issuer
        .tags
        .iter()
        .map(|(tag, template)| Ok((tag.clone(), value(template)?)));
    Ok(Attribution {
        team: issuer.team.as_ref().map(value).transpose()?,
        user: None,
        tags: tags.collect::<Result<_, ClaimError>>()?,
    })
}

/// Renders the template of a user. An invalid name is refused, because operators could not halt a
/// user whose name differs from the one that they know.
fn user(
    template: &str,
    sources: &[Claims],
    parse: fn(&str) -> Option<AttributeValue>,
) -> Result<AttributeValue, ClaimError> {
    let text = render(template, |field| field_value(sources, field))?;
    parse(&text).ok_or_else(|| ClaimError::InvalidUser(sanitize(&text)))
}

/// Renders the template of an agent, a team or a tag.
///
/// A value that is not a valid name, such as `Data Science`, gets a name that is derived from its hash.
/// So does a value that looks like a derived name, so two values never have the same name.
fn name<T>(
    template: &str,
    sources: &[Claims],
    parse: fn(&str) -> Result<T, IdError>,
) -> Result<T, ClaimError> {
    let value = render(template, |field| field_value(sources, field))?;
    if !looks_derived(&value)
        && let Ok(name) = parse(&value)
    {
        return Ok(name);
    }
    let is_invalid = |c: char| !(c.is_ascii_alphanumeric() || matches!(c, '.' | '_'));
    let readable = value.trim_start_matches('.').replace(is_invalid, "-");
    let hash = haltgate_decision::hex(Digest::sha256(value.as_bytes()).as_bytes());
    Ok(parse(&format!(
        "{readable:.NAME_PREFIX_CHARS_MAX$}--{hash:.NAME_HASH_DIGITS$}"
    ))?)
}

fn looks_derived(name: &str) -> bool {
    name.rsplit_once("--").is_some_and(|(_, hash)| {
        hash.len() == NAME_HASH_DIGITS && hash.bytes().all(|byte| byte.is_ascii_hexdigit())
    })
}

/// Returns the value of a template's field, which is `CLAIM` or `CLAIM=PATTERN|PATTERN...`.
fn field_value(sources: &[Claims], field: &str) -> Result<String, ClaimError> {
    let Some((claim, patterns)) = field.split_once('=') else {
        return single_value(sources, field);
    };
    let mut values = values(sources, claim)?;
    // The `*` must match some text.
    values.retain(|value| {
        !patterns
            .split('|')
            .any(|pattern| pattern.contains('*') && pattern.replace('*', "") == *value)
    });
    let found = patterns
        .split('|')
        .find_map(|pattern| first_match(claim, pattern, &values));
    found
        .map(str::to_owned)
        .ok_or_else(|| ClaimError::NoMatch(claim.to_owned(), patterns.to_owned()))
}

/// Returns the value that equals a pattern, or the text that its `*` matches. Of several results,
/// this is the first in alphabetical order, because providers list groups in any order.
fn first_match<'v>(claim: &str, pattern: &str, values: &'v [String]) -> Option<&'v str> {
    let pattern = normalize(claim, pattern);
    let matched = |value: &'v String| match pattern.split_once('*') {
        Some((start, end)) => value.strip_circumfix(start, end),
        None => (*value == pattern).then_some(value.as_str()),
    };
    values.iter().filter_map(matched).min()
}

/// Converts an email address to lowercase. In other claims, such as a Git reference, a text with `@`
/// can be case-sensitive.
fn normalize(claim: &str, text: &str) -> String {
    match claim {
        "email" | "preferred_username" | "upn" => AttributeValue::normalize(text).into_owned(),
        _ => text.to_owned(),
    }
}

fn single_value(sources: &[Claims], claim: &str) -> Result<String, ClaimError> {
    match values(sources, claim)?.as_slice() {
        [value] => Ok(value.clone()),
        other => Err(ClaimError::NotSingle(claim.to_owned(), other.len())),
    }
}

/// Returns the values of a claim as text. Empty strings and objects are omitted.
fn values(sources: &[Claims], claim: &str) -> Result<Vec<String>, ClaimError> {
    let value = sources.iter().find_map(|source| lookup(source, claim));
    let value = value.ok_or_else(|| ClaimError::Missing(claim.to_owned()))?;
    if claim == "email" {
        check_verified(sources, value)?;
    }
    let to_text = |item: &Value| match item {
        Value::String(text) if !text.is_empty() => Some(normalize(claim, text)),
        Value::Bool(_) | Value::Number(_) => Some(item.to_string()),
        _ => None,
    };
    Ok(as_list(value).iter().filter_map(to_text).collect())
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

#[cfg(test)]
mod tests;
