//! Queries over API keys and service tokens.

use std::ops::ControlFlow;

use haltgate_decision::{CredentialId, OrganizationId};

use super::{List, Listed, Page, scan};
use crate::principal::Principal;
use crate::row::key::token_index_range;
use crate::row::{Credential, Fault, Key, Read as _, Rows};

/// A position in the list of API keys, which is ordered by organization.
pub type CredentialCursor = (OrganizationId, CredentialId);

/// Returns a credential unless it has expired.
///
/// # Errors
/// Fails if the rows cannot be read.
pub fn credential<R: Rows>(rows: &R, id: &CredentialId) -> Result<Option<Credential>, Fault> {
    let now = rows.cluster()?.map(|cluster| cluster.now);
    let found = rows.get::<Credential>(id)?;
    let is_current = |found: &Credential| now.is_some_and(|now| now < found.expires_at);
    if let Some(key) = found.as_ref().and_then(Credential::issuing_key)
        && !rows.get::<Credential>(key)?.as_ref().is_some_and(is_current)
    {
        return Ok(None);
    }
    Ok(found.filter(is_current))
}

/// Lists the API keys that the caller may access.
///
/// # Errors
/// Fails if the rows cannot be read.
pub fn credentials<R: Rows>(
    rows: &R,
    by: &Principal,
    page: Page<CredentialCursor>,
) -> Result<Listed<(CredentialId, Credential), CredentialCursor>, Fault> {
    let all = [
        (OrganizationId::below_all(), CredentialId::below_all()),
        (OrganizationId::above_all(), CredentialId::above_all()),
    ];
    // A caller that belongs to an organization gets only that organization's key range.
    let [first, last] = all.map(|(organization, id)| (by.organization.clone().unwrap_or(organization), id));
    // Clamp the cursor, so that a forged one cannot reach another tenant's rows.
    let from = match &page.after {
        Some(after) => after.clone().clamp(first, last.clone()),
        None => first,
    };
    let mut list = List::new(page.limit);
    scan(rows, index_key(from), &index_key(last), |key, _| {
        let Key::CredentialIndex(organization, id) = key else {
            return Ok(ControlFlow::Continue(()));
        };
        let cursor = (organization, id.clone());
        // The scan starts at the cursor, whose key was already listed on the previous page.
        let credential = match page.after.as_ref() == Some(&cursor) {
            true => None,
            false => rows.get::<Credential>(&id)?,
        };
        Ok(list.push(credential.map(|credential| (id, credential)), cursor))
    })?;
    Ok(list.listed())
}

fn index_key((organization, id): CredentialCursor) -> Key {
    Key::CredentialIndex(organization, id)
}

/// A position in the list of service tokens. The organization is empty for cluster-wide tokens.
pub type TokenCursor = (String, CredentialId);

/// Lists the service tokens that the caller may access.
///
/// # Errors
/// Fails if the rows cannot be read.
pub fn tokens<R: Rows>(
    rows: &R,
    by: &Principal,
    page: Page<TokenCursor>,
) -> Result<Listed<(CredentialId, Credential), TokenCursor>, Fault> {
    let (first, last) = token_index_range(by.organization.as_ref().map(OrganizationId::as_str));
    // Clamp the cursor, so that a forged one cannot reach another tenant's rows.
    let from = match page.after.clone() {
        Some((organization, id)) => Key::TokenIndex(organization, id).clamp(first, last.clone()),
        None => first,
    };
    let mut list = List::new(page.limit);
    scan(rows, from, &last, |key, _| {
        let Key::TokenIndex(organization, id) = key else {
            return Ok(ControlFlow::Continue(()));
        };
        let cursor = (organization, id.clone());
        let token = credential(rows, &id)?.filter(|_| page.after.as_ref() != Some(&cursor));
        Ok(list.push(token.map(|token| (id, token)), cursor))
    })?;
    Ok(list.listed())
}
