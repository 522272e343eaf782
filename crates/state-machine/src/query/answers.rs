//! Lists [remembered answers](crate::row::answer).

use std::ops::ControlFlow;

use super::{List, Listed, Page, scan};
use crate::principal::Principal;
use crate::row::answer::{Answer, AnswerId};
use crate::row::key::answer_range;
use crate::row::{Fault, Key, Row, Rows};

/// Lists the answers that the caller may access.
pub fn answers<R: Rows>(
    rows: &R,
    by: &Principal,
    page: Page<AnswerId>,
) -> Result<Listed<(AnswerId, Answer), AnswerId>, Fault> {
    let (mut first, last) = answer_range(by.organization.as_ref(), "");
    if let Some(id) = page.after.clone() {
        // A forged cursor must not reach another tenant's rows.
        first = first.max(Key::Answer(id));
    }
    let mut list = List::new(page.limit);
    scan(rows, first, &last, |key, row| {
        Ok(match (key, row) {
            (Key::Answer(id), Row::Answer(answer)) if page.after.as_ref() != Some(&id) => {
                list.push(Some((id.clone(), *answer)), id)
            }
            _ => ControlFlow::Continue(()),
        })
    })?;
    Ok(list.listed())
}
