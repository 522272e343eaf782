//! The query for [stored channels](crate::row::channel).

use std::ops::ControlFlow;

use haltgate_decision::OrganizationId;

use super::{List, Listed, Page, scan};
use crate::row::key::channel_range;
use crate::row::{Fault, Key, Row, Rows, StoredChannel};

/// Lists the channels that are limited to an organization, or all channels.
///
/// # Errors
/// Fails if the rows cannot be read.
pub fn channels<R: Rows>(
    rows: &R,
    organization: Option<&OrganizationId>,
    page: Page<String>,
) -> Result<Listed<StoredChannel, String>, Fault> {
    let (mut from, until) = channel_range(&organization.map_or(String::new(), |id| format!("org/{id}/")));
    if let Some(cursor) = &page.after {
        // A forged cursor must not reach another tenant's rows.
        from = Key::StoredChannel(cursor.clone()).clamp(from, until.clone());
    }
    let mut list = List::new(page.limit);
    scan(rows, from, &until, |key, row| {
        Ok(match (key, row) {
            (Key::StoredChannel(id), Row::StoredChannel(row)) if page.after.as_ref() != Some(&id) => {
                list.push(Some(*row), id)
            }
            _ => ControlFlow::Continue(()),
        })
    })?;
    Ok(list.listed())
}
