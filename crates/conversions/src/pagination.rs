//! Pagination of list RPCs. A page token identifies the last item of the previous page.

use std::str::FromStr;

use haltgate_decision::{IdError, OrganizationId};
use haltgate_protocol::validate::{ValidationError, reject};
pub use haltgate_state_machine::query::Page;

/// The page size that is used if a request specifies 0.
const PAGE_DEFAULT: u32 = 100;
/// The maximum number of items in a page. It is limited because a page is built in memory.
pub const PAGE_MAX: u32 = 1_000;

/// Parses the `page_size` and `page_token` of a list request.
///
/// # Errors
/// Fails if the size exceeds [`PAGE_MAX`] or the token is malformed.
pub fn page<T: FromStr>(size: u32, token: &str) -> Result<Page<T>, ValidationError> {
    parse(size, token, |token| token.parse().ok())
}

/// Parses a page size and a token of the form `ORGANIZATION/ID`, using `parse_id` to decode the ID.
///
/// # Errors
/// Fails if the size exceeds [`PAGE_MAX`] or the token is malformed.
pub fn organization_page<T>(
    size: u32,
    token: &str,
    parse_id: fn(&str) -> Result<T, IdError>,
) -> Result<Page<(OrganizationId, T)>, ValidationError> {
    parse(size, token, |token| {
        let (organization, id) = token.split_once('/')?;
        Some((OrganizationId::parse(organization).ok()?, parse_id(id).ok()?))
    })
}

pub(crate) fn parse<T>(
    size: u32,
    token: &str,
    parse_token: impl FnOnce(&str) -> Option<T>,
) -> Result<Page<T>, ValidationError> {
    parse_with_limits(size, PAGE_DEFAULT, PAGE_MAX, token, parse_token)
}

/// Parses a page size and a token for a list that has its own default and maximum page size.
pub(crate) fn parse_with_limits<T>(
    size: u32,
    default: u32,
    max: u32,
    token: &str,
    parse_token: impl FnOnce(&str) -> Option<T>,
) -> Result<Page<T>, ValidationError> {
    let limit = match size {
        0 => default,
        _ if size <= max => size,
        _ => return reject("page_size", format!("must be at most {max}")),
    };
    let after = match token {
        "" => None,
        token => Some(parse_token(token).ok_or_else(|| {
            ValidationError::new("page_token", "must be the next_page_token of an earlier response")
        })?),
    };
    Ok(Page {
        limit: usize::try_from(limit).unwrap_or(usize::MAX),
        after,
    })
}
