//! Decides whether a credential is valid. Commands, queries and tickets all use these rules.
//!
//! Changing an issuer does not update the credentials that derive from it, because there can be any
//! number of them. Each check compares revisions instead. An ordinary API key needs no further row.

use haltgate_decision::Timestamp;

use crate::principal::{IssuerRef, Principal};
use crate::row::{Credential, Fault, IssuerState, Read as _, Rows, User};

/// Returns whether a credential is valid, and so is the API key from which it was delegated.
pub(crate) fn is_valid(
    rows: &(impl Rows + ?Sized),
    credential: &Credential,
    now: Timestamp,
) -> Result<bool, Fault> {
    let is_current = |found: &Credential| -> Result<bool, Fault> {
        Ok(now < found.expires_at && is_trusted(rows, found, now)?)
    };
    if let Some(id) = credential.issuing_key()
        && !rows.get::<Credential>(id)?.map_or(Ok(false), |key| {
            is_current(&key).map(|is_current| is_current && !has_moved(&key, credential))
        })?
    {
        return Ok(false);
    }
    is_current(credential)
}

/// Returns whether the caller has presented a personal key.
pub(crate) fn has_personal_key(rows: &(impl Rows + ?Sized), by: &Principal) -> Result<bool, Fault> {
    let Some(id) = by.attribution().user.as_ref().and(by.credential.as_ref()) else {
        return Ok(false);
    };
    Ok(rows
        .get::<Credential>(id)?
        .is_some_and(|key| key.is_personal_key()))
}

/// Returns whether a personal key has a new agent or team since a credential was delegated from it.
fn has_moved(key: &Credential, delegated: &Credential) -> bool {
    let (new, old) = (&key.holder, &delegated.holder);
    key.is_personal_key() && (new.name != old.name || new.attribution().team != old.attribution().team)
}

/// Returns whether the issuer and the sign-in behind a credential, if it has any, are still valid.
pub(crate) fn is_trusted(
    rows: &(impl Rows + ?Sized),
    credential: &Credential,
    now: Timestamp,
) -> Result<bool, Fault> {
    let Some(origin) = &credential.user else {
        let issuer = credential.holder.issuer.as_deref();
        return issuer.map_or(Ok(true), |issuer| is_issuer_current(rows, issuer));
    };
    let state = rows.get::<IssuerState>(&origin.issuer.name)?;
    let Some((state, user)) = state.zip(rows.get::<User>(&origin.member)?) else {
        return Ok(false);
    };
    // Personal keys have no roles and are hard to replace, so they survive most changes.
    let oldest_revision = match credential.is_api_key() {
        true => state.first_trusted_revision,
        false => state.revision,
    };
    if origin.issuer.revision < oldest_revision {
        return Ok(false);
    }
    // The last sign-in may have used another client of the same provider.
    let latest = match user.issuer.name == origin.issuer.name {
        true => Some(state),
        false => rows.get::<IssuerState>(&user.issuer.name)?,
    };
    Ok(latest.is_some_and(|state| {
        user.issuer.revision >= state.claims_revision
            && state
                .sign_in_interval
                .is_some_and(|interval| now < user.sign_in_deadline(interval))
    }))
}

/// Returns whether an issuer exists and has this revision.
///
/// # Errors
/// Fails if the rows cannot be read.
pub(crate) fn is_issuer_current(rows: &(impl Rows + ?Sized), issuer: &IssuerRef) -> Result<bool, Fault> {
    let state = rows.get::<IssuerState>(&issuer.name)?;
    Ok(state.is_some_and(|state| state.revision == issuer.revision))
}
