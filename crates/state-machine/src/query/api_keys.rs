//! Queries over API keys and service tokens.

use std::ops::ControlFlow;

use haltgate_decision::{CredentialId, OrganizationId, Timestamp};

use super::{List, Listed, Page, scan};
use crate::credential_check;
use crate::principal::Principal;
use crate::row::key::{token_index_range, user_credential_range};
use crate::row::{Credential, Fault, Key, Read as _, Rows};

/// A position in the list of API keys, which is ordered by organization.
pub type CredentialCursor = (OrganizationId, CredentialId);

/// Returns a credential if it is valid.
///
/// # Errors
/// Fails if the rows cannot be read.
pub fn credential<R: Rows>(rows: &R, id: &CredentialId) -> Result<Option<Credential>, Fault> {
    credential_at(rows, id, Timestamp::ZERO)
}

/// Returns a credential if it is valid both at `now` and at the log time.
///
/// # Errors
/// Fails if the rows cannot be read.
pub fn credential_at<R: Rows>(
    rows: &R,
    id: &CredentialId,
    now: Timestamp,
) -> Result<Option<Credential>, Fault> {
    let now = rows.cluster()?.map(|cluster| cluster.now.max(now));
    let Some((now, found)) = now.zip(rows.get::<Credential>(id)?) else {
        return Ok(None);
    };
    Ok(credential_check::is_valid(rows, &found, now)?.then_some(found))
}

/// Returns the personal keys of the user with this member identity.
///
/// # Errors
/// Fails if the rows cannot be read.
pub fn personal_keys<R: Rows>(rows: &R, member: &str) -> Result<Vec<(CredentialId, Credential)>, Fault> {
    let (first, last) = user_credential_range(member);
    let mut keys = Vec::new();
    for (key, _) in rows.scan(&first, &last, usize::MAX)? {
        if let Key::UserCredentialIndex(_, id) = key
            && let Some(found) = rows.get::<Credential>(&id)?.filter(Credential::is_personal_key)
        {
            keys.push((id, found));
        }
    }
    Ok(keys)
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
    // Merge both indexes. Besides a page, each scan can return the cursor and the next page's start.
    let mut cursors = Vec::new();
    for index in [Key::CredentialIndex, Key::PersonalKeyIndex] {
        let [first, last] = [from.clone(), last.clone()].map(|(organization, id)| index(organization, id));
        for (key, _) in rows.scan(&first, &last, page.limit.saturating_add(2))? {
            if let Key::CredentialIndex(organization, id) | Key::PersonalKeyIndex(organization, id) = key {
                cursors.push((organization, id));
            }
        }
    }
    cursors.retain(|cursor| page.after.as_ref() != Some(cursor));
    cursors.sort();
    let mut list = List::new(page.limit);
    for (organization, id) in cursors {
        let item = rows.get::<Credential>(&id)?.map(|found| (id.clone(), found));
        if list.push(item, (organization, id)).is_break() {
            break;
        }
    }
    Ok(list.listed())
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
