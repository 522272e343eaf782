//! Queries over issuers.

use haltgate_decision::Keyword;

use crate::principal::IssuerRef;
use crate::row::issuer::ISSUERS_MAX;
use crate::row::key::issuer_range;
use crate::row::{
    Fault, Issuer, IssuerProposal, IssuerState, Key, Read as _, Row, Rows, SECOND_APPROVAL_TIMEOUT,
};

/// Returns all issuers with their revisions. `rows` must not change during the call.
///
/// # Errors
/// Fails if the rows cannot be read.
pub fn issuers<R: Rows>(rows: &R) -> Result<Vec<(IssuerRef, Issuer)>, Fault> {
    let (first, last) = issuer_range(Key::IssuerState);
    let mut all = Vec::new();
    for found in rows.scan(&first, &last, ISSUERS_MAX)? {
        if let (Key::IssuerState(name), Row::IssuerState(IssuerState { revision, .. })) = found
            && let Some(issuer) = rows.get::<Issuer>(&name)?
        {
            all.push((IssuerRef { name, revision }, issuer));
        }
    }
    Ok(all)
}

/// Returns the changes that a second admin can still confirm.
///
/// # Errors
/// Fails if the rows cannot be read.
pub fn issuer_proposals<R: Rows>(rows: &R) -> Result<Vec<(Keyword, IssuerProposal)>, Fault> {
    let now = rows.cluster()?.unwrap_or_default().now;
    let (first, last) = issuer_range(Key::IssuerProposal);
    let mut all = Vec::new();
    for found in rows.scan(&first, &last, ISSUERS_MAX)? {
        if let (Key::IssuerProposal(name), Row::IssuerProposal(proposal)) = found
            && now < proposal.requested.at.plus(SECOND_APPROVAL_TIMEOUT)
        {
            all.push((name, *proposal));
        }
    }
    Ok(all)
}
