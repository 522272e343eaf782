//! Owned guards, which users without the operator role may edit.
//!
//! INVARIANT: an owned guard never loosens another guard or a default. It can have only the settings
//! that this module lists, and `guard::inheritance` uses them only to tighten.

use crate::guard::run_limits::{LAYERED_SETTINGS, MERGED_SETTINGS};
use crate::row::guard::{Guard, Setting, SettingSet};

/// The settings of an owned guard that only an operator may change. They grant access, or can
/// exempt a call from the rules and limits of lower guards.
const OPERATOR_SETTINGS: SettingSet = SettingSet::of(&[
    Setting::owners,
    Setting::agents,
    Setting::parent,
    Setting::budget,
    Setting::policy_keys,
    Setting::ticket_ttl,
    Setting::tools,
    Setting::workspace,
    Setting::polling_tools,
    Setting::ignore_subagents,
]);

/// The settings that an owner may change.
const OWNER_SETTINGS: SettingSet = MERGED_SETTINGS
    .union(LAYERED_SETTINGS)
    .union(SettingSet::of(&[
        Setting::version,
        Setting::levels,
        Setting::evidence_keys,
        Setting::evidence_tools,
    ]))
    .without(OPERATOR_SETTINGS);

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
