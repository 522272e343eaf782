//! Queries over API keys and logins.

use std::ops::ControlFlow;

use haltgate_decision::{CredentialId, OrganizationId, Timestamp};

use super::{List, Listed, Page, scan};
use crate::credential_check;
use crate::principal::Principal;
use crate::row::key::key_index_range;
use crate::row::{Credential, Fault, Key, Read as _, Rows};

/// A position in the list of API keys: the organization, the group and the ID.
pub type CredentialCursor = (String, String, CredentialId);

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

/// Lists the API keys that the caller may access. A member has access only to their personal keys.
///
/// # Errors
/// Fails if the rows cannot be read.
pub fn credentials<R: Rows>(
    rows: &R,
    by: &Principal,
    page: Page<CredentialCursor>,
) -> Result<Listed<(CredentialId, Credential), CredentialCursor>, Fault> {
    let organization = by.organization.as_ref().map(OrganizationId::as_str);
    let (first, last) = key_index_range(organization, by.is_member().then_some(&by.name));
    // Clamp the cursor, so that a forged one cannot reach another tenant's rows.
    let from = match page.after.clone() {
        Some((organization, group, id)) => Key::KeyIndex(organization, group, id).clamp(first, last.clone()),
        None => first,
    };
    let mut list = List::new(page.limit);
    scan(rows, from, &last, |key, _| {
        let Key::KeyIndex(organization, group, id) = key else {
            return Ok(ControlFlow::Continue(()));
        };
        let cursor = (organization, group, id.clone());
        let found = rows
            .get::<Credential>(&id)?
            .filter(|_| page.after.as_ref() != Some(&cursor));
        Ok(list.push(found.map(|found| (id, found)), cursor))
    })?;
    Ok(list.listed())
}
