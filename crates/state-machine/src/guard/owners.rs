//! Owned guards, which users without the operator role may edit.
//!
//! INVARIANT: an owned guard never loosens another guard or a default. It can have only the settings
//! that [`InOwnedGuard`] permits, and `guard::inheritance` uses them only to tighten.

use crate::row::guard::{Guard, InOwnedGuard, Setting, SettingSet};

const OPERATOR_SETTINGS: SettingSet = InOwnedGuard::Reserved.settings();
const OWNER_SETTINGS: SettingSet = InOwnedGuard::Editable.settings();

/// Returns the first setting that the guard must not have because it has owners.
pub fn forbidden_setting(guard: &Guard) -> Option<&'static Setting> {
    if guard.owners.is_empty() {
        return None;
    }
    guard
        .explicit_settings()
        .without(OWNER_SETTINGS.union(OPERATOR_SETTINGS))
        .iter()
        .next()
}

/// Returns whether two guards differ only in settings that an owner may change.
pub(crate) fn is_owner_edit(old: &Guard, new: &Guard) -> bool {
    let reserved = |guard: &Guard| guard.only(guard.explicit_settings().without(OWNER_SETTINGS));
    reserved(old) == reserved(new)
}
