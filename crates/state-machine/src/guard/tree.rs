//! An index of the guards that depend on each named guard.
//!
//! A *branch* leads from the root of a guard tree to a leaf. The index orders the children of a
//! guard by the steps of the most expensive branch below them. One row per level therefore shows
//! whether a guard is in use, and whether a change makes any branch through it too expensive.

use std::collections::BTreeMap;

use haltgate_decision::facts::Mode;

use crate::guard::applicable_guards::{GUARD_DEPTH_MAX, ancestry};
use crate::row::{Fault, Guard, Key, Read as _, Row, Rows, SharedGuard};
use crate::row_overlay::{Overlay, RowsMut};
use crate::scope::GuardScope;

/// Returns the rows of a state that has only these guards.
pub fn rows_of(guards: impl IntoIterator<Item = (GuardScope, Guard)>) -> BTreeMap<Key, Row> {
    let (empty, mut rows) = (BTreeMap::new(), BTreeMap::new());
    let mut overlay = Overlay::over(&empty);
    for (scope, guard) in guards {
        // Reading these rows from memory cannot fail.
        let _never_fails = put(&mut overlay, &scope, guard.into());
    }
    overlay.for_each_change(|key, row, _| rows.extend(row.map(|row| (key, row))));
    rows
}

/// Writes a guard and updates this index and that of the guards that set shadow mode.
pub(crate) fn put(rows: &mut dyn RowsMut, scope: &GuardScope, guard: SharedGuard) -> Result<(), Fault> {
    let before = entries(rows, scope)?;
    if guard.mode == Mode::Shadow {
        rows.put(Key::ShadowGuard(scope.clone()), Row::Empty);
    } else if rows.read(&Key::ShadowGuard(scope.clone()))?.is_some() {
        rows.delete(Key::ShadowGuard(scope.clone()));
    }
    rows.put(Key::Guard(scope.clone()), Row::SharedGuard(guard));
    let after = entries(rows, scope)?;
    for (old, new) in before.into_iter().zip(after).filter(|(old, new)| old != new) {
        replace(rows, None, new)?;
        replace(rows, old, None)?;
    }
    Ok(())
}

/// Replaces an entry, and then the entries of the ancestors whose branches that changes.
fn replace(rows: &mut dyn RowsMut, mut old: Option<Key>, mut new: Option<Key>) -> Result<(), Fault> {
    for _ in 0..=GUARD_DEPTH_MAX {
        let Some(Key::GuardDependent(parent, ..)) =
            old.as_ref().or(new.as_ref()).filter(|_| old != new).cloned()
        else {
            break;
        };
        let [before, _] = entries(rows, &parent)?;
        if let Some(key) = old {
            rows.delete(key);
        }
        if let Some(key) = new {
            rows.put(key, Row::Empty);
        }
        let [after, _] = entries(rows, &parent)?;
        (old, new) = (before, after);
    }
    Ok(())
}

/// Returns the entries that a guard has under its parent and under its required guard.
pub(crate) fn entries(rows: &(impl Rows + ?Sized), scope: &GuardScope) -> Result<[Option<Key>; 2], Fault> {
    let Some(guard) = rows.guard(scope)? else {
        return Ok([None, None]);
    };
    let steps = guard.steps().total + steps_below(rows, scope)?;
    Ok(
        [(&guard.parent, steps), (&guard.required_guard, 0)].map(|(id, steps)| {
            let target = scope.with_name(id.as_ref()?)?;
            let rank = !u64::try_from(steps).unwrap_or(u64::MAX);
            (target != *scope).then(|| Key::GuardDependent(target, rank, scope.clone().into()))
        }),
    )
}

/// Returns the organization's most expensive guard that depends on `scope`, and its branch's steps.
pub(crate) fn first_dependent(
    rows: &(impl Rows + ?Sized),
    scope: &GuardScope,
) -> Result<Option<(GuardScope, usize)>, Fault> {
    let first = Key::GuardDependent(scope.clone(), 0, GuardScope::Default.into());
    let until = Key::GuardDependent(scope.clone(), u64::MAX, GuardScope::Ceiling.into());
    Ok(match rows.scan(&first, &until, 1)?.pop() {
        Some((Key::GuardDependent(_, rank, dependent), _)) => {
            usize::try_from(!rank).ok().map(|steps| (*dependent, steps))
        }
        _ => None,
    })
}

/// Returns the steps of the most expensive branch through `scope` if that scope had `guard`.
pub(crate) fn branch_steps(
    rows: &(impl Rows + ?Sized),
    scope: &GuardScope,
    guard: &SharedGuard,
) -> Result<usize, Fault> {
    let mut steps = guard.steps().total + steps_below(rows, scope)?;
    for (_, ancestor) in ancestry(rows, scope, guard.parent.as_ref())? {
        steps += ancestor.steps().total;
    }
    Ok(steps)
}

fn steps_below(rows: &(impl Rows + ?Sized), scope: &GuardScope) -> Result<usize, Fault> {
    Ok(first_dependent(rows, scope)?.map_or(0, |(_, steps)| steps))
}
